//! Serialization of a [`PackedProfile`], the compact form of an instance's address, metadata and
//! other data.
//!
//! A profile is encoded as a tuple. The first elements are the two packed strings and the payload,
//! exactly as they are in memory. Health, aliases, tags and checks follow, unless they have their
//! default values. Decoding validates the strings, and rejects extra tuple elements that a newer version of
//! Roster may add.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;

use serde::de::{DeserializeSeed, Error, IgnoredAny, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_bytes::{ByteBuf, Bytes};

use super::{PackedProfile, Rare, Reader, Shape};
use crate::health::{CheckResult, Health};

/// Minimum number of tuple elements in an encoded [`PackedProfile`]. The required elements are a
/// string with the fields that many instances share, a string with the per-instance fields, and the
/// payload.
const PARTS: usize = 3;

impl Serialize for PackedProfile {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let [shape, own] = self.strings();
        let payload = Bytes::new(self.payload());
        let Health { status, detail } = self.health();
        let health = (status, detail);
        if let Some(checks) = self.checks() {
            let checks = Vec::from_iter(checks.iter().map(|check| {
                let CheckResult { id, name, kind, status, notes, output, is_of_host } = check;
                (id, name, kind, status, notes, output, is_of_host)
            }));
            return (shape, own, payload, health, self.aliases(), self.tags(), checks)
                .serialize(serializer);
        }
        match (self.reported_health(), self.aliases(), self.tags()) {
            (None, [], []) => (shape, own, payload).serialize(serializer),
            (Some(_), [], []) => (shape, own, payload, health).serialize(serializer),
            (_, aliases, []) => (shape, own, payload, health, aliases).serialize(serializer),
            (_, aliases, tags) => {
                (shape, own, payload, health, aliases, tags).serialize(serializer)
            }
        }
    }
}

impl<'de> Deserialize<'de> for PackedProfile {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_tuple(PARTS, Parts)
    }
}

struct Parts;

impl<'de> Visitor<'de> for Parts {
    type Value = PackedProfile;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a tuple with an instance's address, metadata and payload")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut parts: A) -> Result<PackedProfile, A::Error> {
        let missing = |part| A::Error::invalid_length(part, &Self);
        let shape = parts.next_element_seed(ShapeSeed)?.ok_or_else(|| missing(0))?;
        let own: Box<str> = parts.next_element()?.ok_or_else(|| missing(1))?;
        let payload: ByteBuf = parts.next_element()?.ok_or_else(|| missing(2))?;
        let health = parts.next_element()?.unwrap_or_default();
        let aliases = parts.next_element()?.unwrap_or_default();
        let tags = parts.next_element()?.unwrap_or_default();
        let checks = parts.next_element()?;
        if parts.next_element::<IgnoredAny>()?.is_some() {
            return Err(A::Error::custom("a profile has more elements than this binary supports"));
        }
        check(&shape.0, &own).ok_or_else(|| A::Error::custom("not a packed profile"))?;
        Ok(PackedProfile::of(
            shape,
            own,
            Rare { payload: payload.into_vec().into(), health, aliases, tags, checks },
        ))
    }
}

/// Decodes a [`Shape`]: a profile's version, zone and metadata keys. Most profiles have the same
/// shape as one decoded shortly before, so each thread caches recent shapes and shares them.
struct ShapeSeed;

/// Number of recently decoded [`Shape`]s that each thread caches for reuse.
const SHAPES_PER_THREAD: usize = 8;

thread_local! {
    static SHAPES: RefCell<VecDeque<Arc<Shape>>> = const { RefCell::new(VecDeque::new()) };
}

impl<'de> DeserializeSeed<'de> for ShapeSeed {
    type Value = Arc<Shape>;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Arc<Shape>, D::Error> {
        deserializer.deserialize_str(self)
    }
}

impl Visitor<'_> for ShapeSeed {
    type Value = Arc<Shape>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a string with an instance's version, zone and metadata keys")
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<Arc<Shape>, E> {
        SHAPES.with_borrow_mut(|shapes| {
            if let Some(cached) = shapes.iter().find(|cached| *cached.0 == *text) {
                return Ok(cached.clone());
            }
            let shape = Arc::new(Shape(text.into()));
            shapes.truncate(SHAPES_PER_THREAD - 1);
            shapes.push_front(shape.clone());
            Ok(shape)
        })
    }
}

/// Validates the two encoded strings of a [`PackedProfile`]. `shape` holds the fields that many
/// instances have in common, and `own` holds the fields that are specific to one instance.
///
/// Returns `Some` if no field is truncated, the metadata keys are sorted and unique, each key has a
/// value, and there are no trailing bytes.
fn check(shape: &str, own: &str) -> Option<()> {
    let mut shape = Reader(shape);
    let mut own = Reader(own);
    let _version = shape.next_string()?;
    let _zone = shape.next_string()?;
    let _port = own.next_number()?;
    let weight = own.next_number()?;
    u16::try_from(weight).ok()?;
    let _ip = own.next_string()?;
    let _hostname = own.next_string()?;
    let mut last = None;
    while !shape.is_at_end() {
        let key = shape.next_string()?;
        let _value = own.next_string()?;
        if last.is_some_and(|last| last >= key) {
            return None;
        }
        last = Some(key);
    }
    own.is_at_end().then_some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(parts: impl Serialize) -> Result<PackedProfile, String> {
        let bytes = rmp_serde::to_vec(&parts).expect("encodes");
        rmp_serde::from_slice(&bytes).map_err(|e| e.to_string())
    }

    /// The shared string of a packed profile: version "2", no zone, metadata keys "a" and "b".
    const SHAPE: &str = "\x012\0\x01a\x01b";
    /// The per-instance string of a packed profile: port 80, weight 1, ip "i", no hostname,
    /// metadata values "3" and "4".
    const OWN: &str = "\x50\x01\x01\x01i\0\x013\x014";

    #[test]
    fn profiles_decoded_in_a_row_share_a_shape() {
        // Decode more different shapes than the thread's cache holds, each twice in a row.
        for round in 0..SHAPES_PER_THREAD + 4 {
            let shape = format!("\x01{}\0\x01a\x01b", char::from(b'A' + round as u8));
            let [one, other] = [0; 2].map(|_| read((&shape, OWN, Bytes::new(b""))));
            let one = one.expect("decodes");
            let other = other.expect("decodes");
            assert!(Arc::ptr_eq(&one.shape, &other.shape));
            assert_eq!(*one.shape.0, *shape);
        }
        assert_eq!(SHAPES.with_borrow(VecDeque::len), SHAPES_PER_THREAD);
    }

    #[test]
    fn elements_that_a_later_version_appends_are_rejected() {
        let payload = Bytes::new(b"p");
        let health = ("starting", "");
        read((SHAPE, OWN, payload, health, ["A"], ["t"], "more"))
            .expect_err("it has an extra element");
        let read = read((SHAPE, OWN, payload, health, ["A"], ["t"])).expect("decodes");
        assert_eq!((read.port(), read.weight(), read.ip(), read.version()), (80, 1, "i", "2"));
        assert_eq!(read.metadata().collect::<Vec<_>>(), [("a", "3"), ("b", "4")]);
        assert_eq!(read.payload(), b"p");
        assert_eq!(read.aliases(), ["A"]);
        assert_eq!(read.tags(), ["t"]);
    }

    #[test]
    fn malformed_profiles_are_rejected() {
        let none = Bytes::new(b"");
        for (shape, own, what) in [
            ("", OWN, "no version"),
            ("\x012", OWN, "no zone"),
            ("\x012\0\x01a", OWN, "a value without a key"),
            ("\x012\0\x01a\x01b\x01c", OWN, "a key without a value"),
            ("\x012\0\x01b\x01a", OWN, "keys out of order"),
            ("\x012\0\x01a\x01a", OWN, "a key twice"),
            ("\x012\0\x01a\x02b", OWN, "a key that is cut short"),
            ("\x012\0\x01a\x01ü", OWN, "a key that ends within a character"),
            (SHAPE, "\x50", "no weight"),
            (SHAPE, "\x50\x01\x40\x40\x40\x01i\0\x013\x014", "a weight beyond the largest"),
            (SHAPE, "\x40\x40\x40\x40\x40\x04\x01\x01i\0\x013\x014", "a port beyond the largest"),
            (SHAPE, "\x50\x01\x01i\0\x013\x014\0", "something left over"),
            (SHAPE, "\x50\x01\x01i\0\x013", "a value that is not there"),
        ] {
            let error = read((shape, own, none)).expect_err(what);
            assert!(error.contains("not a packed profile"), "{what}: {error}");
        }
        assert!(read((SHAPE, OWN)).is_err_and(|e| e.contains("invalid length 2")));
        assert!(read(SHAPE).is_err_and(|e| e.contains("invalid type")));
    }
}
