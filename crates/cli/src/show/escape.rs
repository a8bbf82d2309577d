//! Escapes text for terminals.

use std::fmt::Write as _;

/// Escapes everything that a terminal would interpret or that could mislead a reader: control
/// characters, line breaks, text direction marks and invisible characters. They are written like
/// `\u{1b}`, and backslashes are doubled.
pub fn escaped(text: &str) -> String {
    let mut safe = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '\'' | '"' => safe.push(c),
            _ => safe.extend(c.escape_debug()),
        }
    }
    safe
}

/// Makes JSON safe to print on a terminal. Escapes the same characters as [`escaped`], but uses
/// JSON escape sequences, so that the result still parses to the same value.
pub fn escaped_json(json: &str) -> String {
    let mut safe = String::with_capacity(json.len());
    for c in json.chars() {
        let is_printable = matches!(c, '\n' | '\'' | '"' | '\\') || c.escape_debug().len() == 1;
        if is_printable {
            safe.push(c);
        } else {
            for unit in c.encode_utf16(&mut [0; 2]) {
                // Writing to a String cannot fail.
                let _ = write!(safe, "\\u{unit:04x}");
            }
        }
    }
    safe
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    #[test]
    fn json_for_a_terminal_keeps_its_meaning_and_has_no_control_characters() {
        let json = "{\"a\\n\":\"\u{9b}31m\u{202e}\u{e0001}应 'é\\\\\"}";
        let safe = escaped_json(json);
        assert_eq!(safe, r#"{"a\n":"\u009b31m\u202e\udb40\udc01应 'é\\"}"#);
        let same = |text: &str| serde_json::from_str::<Value>(text).expect("JSON");
        assert_eq!(same(&safe), same(json));
    }

    #[test]
    fn control_characters_are_escaped() {
        assert_eq!(escaped("a\u{1b}[31mb\r\nc\u{9b}d"), r"a\u{1b}[31mb\r\nc\u{9b}d");
        assert_eq!(escaped("a\u{202e}b\u{2028}c\u{200b}"), r"a\u{202e}b\u{2028}c\u{200b}");
        assert_eq!(escaped("pay \"eu\" 应用 é"), "pay \"eu\" 应用 é");
        assert_eq!(escaped(r"a\nb"), r"a\\nb", "must differ from an escaped line break");
    }
}
