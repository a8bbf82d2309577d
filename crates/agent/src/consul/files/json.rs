//! JSON with offsets. `serde_json` tells none, but a raw value points into the text.

use std::collections::BTreeMap;
use std::fmt;

use serde::Deserializer;
use serde::de::{MapAccess, Visitor};
use serde_json::Value;
use serde_json::value::RawValue;

use super::tree::{Node, Shape};
use crate::file::At;

/// Parses a file. Of equal keys the last counts, and the others are added to `repeated`.
pub(super) fn parse(text: &str, repeated: &mut Vec<At<String>>) -> Result<Node, At<String>> {
    if text.trim().is_empty() {
        return Ok(Node { at: 0, shape: Shape::Plain(Value::Null) });
    }
    // Unlike a raw value, a `Value` is limited to 128 levels, and its errors have the file's lines.
    let top = serde_json::from_str::<Value>(text).and_then(|_| node(text, text.trim(), repeated));
    top.map_err(|e| {
        let before = text.split_inclusive('\n').take(e.line().saturating_sub(1));
        let problem = e.to_string().replace(&format!(" at line {}", e.line()), " in");
        (before.map(str::len).sum(), format!("this is not JSON: {problem}"))
    })
}

/// `part` is one value within `text`.
fn node(text: &str, part: &str, repeated: &mut Vec<At<String>>) -> serde_json::Result<Node> {
    let shape = if part.starts_with('{') {
        let mut fields = BTreeMap::new();
        for (key, raw) in serde_json::Deserializer::from_str(part).deserialize_map(Entries)? {
            let earlier = fields.insert(key.clone(), node(text, raw.get(), repeated)?);
            repeated.extend(earlier.map(|earlier| (earlier.at, key)));
        }
        Shape::Object(fields.into_iter().collect())
    } else if part.starts_with('[') {
        let items = serde_json::from_str::<Vec<&RawValue>>(part)?.into_iter();
        Shape::List(items.map(|raw| node(text, raw.get(), repeated)).collect::<Result<_, _>>()?)
    } else {
        Shape::Plain(serde_json::from_str(part)?)
    };
    Ok(Node { at: part.as_ptr().addr() - text.as_ptr().addr(), shape })
}

/// Keeps the entries of an object that have equal keys.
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
