//! Validation of documents, the JSON values that clients store in an app.

use roster_registry::limits::{DOCUMENT_BYTES_MAX, DOCUMENT_DEPTH_MAX};
use serde_json::Value;

use crate::error::{ApiError, Invalid};
use crate::http::extract::Content;

/// The request body that writes a document. It must be JSON that common parsers accept.
///
/// Documents are embedded in list responses and watch streams. If a client's parser rejected one
/// document, the client could not read the rest of the response either.
pub(crate) struct DocumentBody(String);

impl DocumentBody {
    /// Parses a request body, which may be any JSON value.
    pub fn of(content: &Content) -> Result<Self, ApiError> {
        content.expect_json()?;
        if content.bytes.len() > DOCUMENT_BYTES_MAX {
            return Err(ApiError::too_large(format!(
                "the document is {} bytes; the limit is {DOCUMENT_BYTES_MAX}",
                content.bytes.len()
            )));
        }
        Self::read(&content.bytes)
    }

    fn read(bytes: &[u8]) -> Result<Self, ApiError> {
        let text = str::from_utf8(bytes)
            .map_err(|e| ApiError::malformed(format!("the body is not valid UTF-8: {e}")))?;
        if depth(text) > DOCUMENT_DEPTH_MAX {
            let why = format!("is nested deeper than {DOCUMENT_DEPTH_MAX} levels");
            return Err(Invalid::new("value", why).into());
        }
        serde_json::from_str::<Value>(text)
            .map_err(|e| ApiError::malformed(format!("the body is not valid JSON: {e}")))?;
        Ok(Self(without_whitespace(text)))
    }

    /// Returns the document without whitespace between tokens, and thus on a single line.
    pub fn into_string(self) -> String {
        self.0
    }
}

/// Removes whitespace between tokens.
fn without_whitespace(json: &str) -> String {
    let mut strings = Strings::default();
    json.chars().filter(|c| strings.advance(*c) || !matches!(c, ' ' | '\t' | '\n' | '\r')).collect()
}

/// Returns the maximum nesting of arrays and objects.
fn depth(json: &str) -> usize {
    let mut strings = Strings::default();
    let mut depth = 0_usize;
    let mut deepest = 0;
    for c in json.chars().filter(|c| !strings.advance(*c)) {
        match c {
            '[' | '{' => depth += 1,
            ']' | '}' => depth = depth.saturating_sub(1),
            _ => {}
        }
        deepest = deepest.max(depth);
    }
    deepest
}

/// Tracks which characters of a JSON document are inside string literals.
#[derive(Default)]
struct Strings {
    inside: bool,
    escaped: bool,
}

impl Strings {
    /// Returns true if the next character belongs to a string. The closing quote counts as part of
    /// the string, the opening one does not.
    fn advance(&mut self, next: char) -> bool {
        let inside = self.inside;
        if next == '"' && !self.escaped {
            self.inside = !inside;
        }
        self.escaped = inside && next == '\\' && !self.escaped;
        inside
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn stored(json: &str) -> String {
        DocumentBody::read(json.as_bytes())
            .unwrap_or_else(|e| panic!("{json}: {e:?}"))
            .into_string()
    }

    #[test]
    fn only_whitespace_between_tokens_is_removed() {
        for (sent, compact) in [
            (" { \"b\" : 1.0 ,\r\n\t\"a\" : [ 1E2 , -0 ] } ", "{\"b\":1.0,\"a\":[1E2,-0]}"),
            ("\" a\\\" \\\\\" ", "\" a\\\" \\\\\""),
            ("{\"a\": 1, \"a\": 2}", "{\"a\":1,\"a\":2}"),
            ("12345678901234567890123 ", "12345678901234567890123"),
            ("\"\\u000a \u{2028}é\"", "\"\\u000a \u{2028}é\""),
            ("\nnull\n", "null"),
        ] {
            assert_eq!(stored(sent), compact);
        }
    }

    #[test]
    fn documents_that_common_parsers_reject_are_rejected() {
        let nested = |levels: usize| "[".repeat(levels) + &"]".repeat(levels);
        stored(&nested(DOCUMENT_DEPTH_MAX));
        stored(&format!("\"{}\"", "[".repeat(1000)));
        for wrong in [
            "",
            " ",
            "{",
            "{} {}",
            "nul",
            "01",
            "\"\n\"",
            "\"\\ud800\"",
            "1e999",
            "[1,]",
            "\u{feff}1",
            &nested(DOCUMENT_DEPTH_MAX + 1),
            &"[".repeat(100_000),
        ] {
            assert!(DocumentBody::read(wrong.as_bytes()).is_err(), "{wrong:.20}");
        }
        assert!(DocumentBody::read(b"\"\xff\"").is_err());
    }

    fn any_json() -> impl Strategy<Value = Value> {
        let leaf = prop_oneof![
            Just(Value::Null),
            any::<bool>().prop_map(Value::from),
            any::<i64>().prop_map(Value::from),
            any::<f64>().prop_map(Value::from),
            any::<String>().prop_map(Value::from),
            "[ \\\\\"\n\t{}]{0,6}".prop_map(Value::from),
        ];
        leaf.prop_recursive(4, 32, 4, |inner| {
            let members = prop::collection::btree_map(any::<String>(), inner.clone(), 0..4);
            prop_oneof![
                prop::collection::vec(inner, 0..4).prop_map(Value::from),
                members.prop_map(|members| Value::Object(members.into_iter().collect())),
            ]
        })
    }

    proptest! {
        /// However the input is formatted, the stored document equals serde_json's compact
        /// encoding.
        #[test]
        fn a_document_keeps_its_value_and_fits_on_one_line(value in any_json()) {
            let pretty = serde_json::to_string_pretty(&value).expect("encodes");
            let compact = stored(&pretty);
            prop_assert_eq!(&compact, &serde_json::to_string(&value).expect("encodes"));
            prop_assert!(!compact.contains(['\n', '\r']));
            prop_assert_eq!(&stored(&compact), &compact);
        }
    }
}
