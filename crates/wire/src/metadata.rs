//! The metadata of an instance.

use std::fmt;

use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use smol_str::SmolStr;

/// A map of strings, sorted by key. If a key is given several times, its last value wins. In JSON,
/// entries whose value is null are ignored.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Metadata(Vec<(SmolStr, SmolStr)>);

impl Metadata {
    /// Returns the value of a key.
    pub fn get(&self, key: &str) -> Option<&str> {
        self.iter().find(|(name, _)| *name == key).map(|(_, value)| value)
    }

    /// Returns the keys with their values, in the order of the keys.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> + Clone {
        self.0.iter().map(|(key, value)| (key.as_str(), value.as_str()))
    }

    fn sorted(mut entries: Vec<(SmolStr, SmolStr)>) -> Self {
        if !entries.is_sorted_by(|(one, _), (next, _)| one < next) {
            // After reversing and a stable sort, the last entry of each key comes first, and
            // `dedup` keeps it.
            entries.reverse();
            entries.sort_by(|(one, _), (other, _)| one.cmp(other));
            entries.dedup_by(|(later, _), (earlier, _)| later == earlier);
        }
        Self(entries)
    }
}

impl<K: Into<SmolStr>, V: Into<SmolStr>> FromIterator<(K, V)> for Metadata {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(entries: I) -> Self {
        Self::sorted(entries.into_iter().map(|(key, value)| (key.into(), value.into())).collect())
    }
}

impl Serialize for Metadata {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.iter())
    }
}

impl<'de> Deserialize<'de> for Metadata {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Entries;

        impl<'de> Visitor<'de> for Entries {
            type Value = Metadata;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a map")
            }

            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Metadata, A::Error> {
                let mut entries = Vec::new();
                while let Some((key, value)) = map.next_entry::<SmolStr, Option<SmolStr>>()? {
                    entries.extend(value.map(|value| (key, value)));
                }
                Ok(Metadata::sorted(entries))
            }
        }

        deserializer.deserialize_map(Entries)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    fn read(json: &str) -> Metadata {
        serde_json::from_str(json).expect("an object of strings")
    }

    proptest! {
        #[test]
        fn entries_equal_those_of_a_sorted_map(
            pairs in prop::collection::vec(("[ab\\\\\"\n应]{0,2}", "[c\\\\\"\n用]{0,2}"), 0..8)
        ) {
            let members: Vec<_> = pairs
                .iter()
                .map(|(name, value)| format!("{}:{}", quoted(name), quoted(value)))
                .collect();
            let json = format!("{{{}}}", members.join(","));
            let expected: BTreeMap<_, _> = pairs.into_iter().collect();
            let entries = read(&json);
            let found = entries.iter().map(|(name, value)| (name.to_owned(), value.to_owned()));
            prop_assert!(found.eq(expected), "{json}");
        }
    }

    fn quoted(text: &str) -> String {
        serde_json::to_string(text).expect("a string")
    }
}
