//! The keys that a request looks up on a hash ring. A key is an arbitrary byte string, and one
//! request may contain thousands of keys.

use std::fmt::Write as _;

use serde::de::{DeserializeSeed, Error, SeqAccess, Visitor};
use serde::ser::SerializeSeq;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::scalar::Base64;

/// A list of ring keys in request order, stored in a single buffer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Keys {
    bytes: Vec<u8>,
    /// The end offset of each key in the buffer.
    ends: Vec<usize>,
}

impl Keys {
    /// Generates the keys `probe-0`, `probe-1` and so on.
    pub fn probes(count: usize) -> Self {
        let mut keys = Self::default();
        let mut probe = String::new();
        for n in 0..count {
            probe.clear();
            // Writing to memory cannot fail.
            let _ = write!(probe, "probe-{n}");
            keys.push(probe.as_bytes());
        }
        keys
    }

    pub fn len(&self) -> usize {
        self.ends.len()
    }

    pub fn is_empty(&self) -> bool {
        self.ends.is_empty()
    }

    pub fn iter(&self) -> impl Iterator<Item = &[u8]> {
        let begins = std::iter::once(0).chain(self.ends.iter().copied());
        begins.zip(&self.ends).map(|(begin, end)| &self.bytes[begin..*end])
    }

    /// Appends a key.
    pub fn push(&mut self, key: &[u8]) {
        self.bytes.extend_from_slice(key);
        self.ends.push(self.bytes.len());
    }
}

impl<K: AsRef<[u8]>> FromIterator<K> for Keys {
    fn from_iter<I: IntoIterator<Item = K>>(each: I) -> Self {
        let mut keys = Self::default();
        each.into_iter().for_each(|key| keys.push(key.as_ref()));
        keys
    }
}

/// Serializes as an array of strings. A key that is not UTF-8 is written as a byte string, which
/// only MessagePack supports.
impl Serialize for Keys {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut array = serializer.serialize_seq(Some(self.len()))?;
        for key in self.iter() {
            match str::from_utf8(key) {
                Ok(text) => array.serialize_element(text)?,
                Err(_) => array.serialize_element(serde_bytes::Bytes::new(key))?,
            }
        }
        array.end()
    }
}

/// Parses an array of strings. In MessagePack, the elements may also be byte strings.
impl<'de> Deserialize<'de> for Keys {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Array;
        impl<'de> Visitor<'de> for Array {
            type Value = Keys;

            fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str("an array of keys")
            }

            fn visit_seq<A: SeqAccess<'de>>(self, mut array: A) -> Result<Keys, A::Error> {
                let mut keys = Keys::default();
                while array.next_element_seed(Next(&mut keys))?.is_some() {}
                Ok(keys)
            }
        }
        deserializer.deserialize_seq(Array)
    }
}

/// A deserializer seed that appends the next array element to `Keys` without allocating a string
/// for it.
struct Next<'a>(&'a mut Keys);

impl<'de> DeserializeSeed<'de> for Next<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl Visitor<'_> for Next<'_> {
    type Value = ();

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("a string or a byte array")
    }

    fn visit_str<E: Error>(self, key: &str) -> Result<(), E> {
        self.visit_bytes(key.as_bytes())
    }

    fn visit_bytes<E: Error>(self, key: &[u8]) -> Result<(), E> {
        self.0.push(key);
        Ok(())
    }
}

/// A ring key in a response. It is given as `key` if it is valid UTF-8, and as `key_base64`
/// otherwise.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct KeyView {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key_base64: Option<Base64>,
}

impl KeyView {
    pub fn new(key: &[u8]) -> Self {
        match str::from_utf8(key) {
            Ok(text) => Self { key: Some(text.into()), key_base64: None },
            Err(_) => Self { key: None, key_base64: Some(Base64(key.into())) },
        }
    }
}
