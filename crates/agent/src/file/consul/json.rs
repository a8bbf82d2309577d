//! Parses JSON and records the byte offset of each value. `serde_json` does not report offsets, so
//! they are computed from raw values, which point into the input.

use std::collections::BTreeMap;
use std::fmt;

use serde::Deserializer;
use serde::de::{MapAccess, Visitor};
use serde_json::Value;
use serde_json::value::RawValue;

use super::tree::{Node, NodeKind};
use crate::file::content::At;

/// Parses a JSON file. If a key occurs more than once, the last value wins and the earlier
/// occurrences are added to `duplicates`.
pub(super) fn parse(text: &str, duplicates: &mut Vec<At<String>>) -> Result<Node, At<String>> {
    if text.trim().is_empty() {
        return Ok(Node { at: 0, kind: NodeKind::Plain(Value::Null) });
    }
    // Parse as a `Value` first: unlike a raw value, it limits nesting to 128 levels, and its errors
    // have line numbers relative to the file.
    let top = serde_json::from_str::<Value>(text).and_then(|_| node(text, text.trim(), duplicates));
    top.map_err(|e| {
        let before = text.split_inclusive('\n').take(e.line().saturating_sub(1));
        let problem = e.to_string().replace(&format!(" at line {}", e.line()), " in");
        (before.map(str::len).sum(), format!("this is not JSON: {problem}"))
    })
}

/// Parses `part`, which must be a subslice of `text` that contains one JSON value.
fn node(text: &str, part: &str, duplicates: &mut Vec<At<String>>) -> serde_json::Result<Node> {
    let kind = if part.starts_with('{') {
        let mut fields = BTreeMap::new();
        for (key, raw) in serde_json::Deserializer::from_str(part).deserialize_map(Entries)? {
            let earlier = fields.insert(key.clone(), node(text, raw.get(), duplicates)?);
            duplicates.extend(earlier.map(|earlier| (earlier.at, key)));
        }
        NodeKind::Object(fields.into_iter().collect())
    } else if part.starts_with('[') {
        let items = serde_json::from_str::<Vec<&RawValue>>(part)?.into_iter();
        NodeKind::List(
            items.map(|raw| node(text, raw.get(), duplicates)).collect::<Result<_, _>>()?,
        )
    } else {
        NodeKind::Plain(serde_json::from_str(part)?)
    };
    Ok(Node { at: part.as_ptr().addr() - text.as_ptr().addr(), kind })
}

/// A visitor that collects all entries of an object, including duplicate keys.
struct Entries;

impl<'de> Visitor<'de> for Entries {
    type Value = Vec<(String, &'de RawValue)>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Self::Value, A::Error> {
        std::iter::from_fn(|| entries.next_entry().transpose()).collect()
    }
}
