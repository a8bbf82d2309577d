//! A compact form of [`Profile`], needed because the catalogue can hold a million profiles. A
//! profile with 200 bytes of metadata takes 257 bytes instead of 1,005, which saves 71 MiB at
//! 100,000 instances.
//!
//! A profile's string fields are concatenated into two packed strings, each field prefixed by its
//! length. One packed string, the `Shape`, contains the fields that most instances of an app have
//! in common (version, zone, metadata keys) and is shared between them. The other contains the
//! rest. Readers use the accessors of [`PackedProfile`] and need not know the format.
//!
//! The log, snapshots and the history store these strings as they are (`encoded.rs`), so a profile
//! is packed once and never converted again.

mod encoded;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use serde::{Serialize, Serializer};
use smol_str::SmolStr;

use crate::health::{CheckResult, CheckStatus, Health, HealthStatus};

/// Maximum number of [`Shape`]s that an app caches so that its instances can share them. An app
/// needs one shape per combination of version, zone and metadata keys, so a small cache is enough.
/// When the cache is full, the oldest shape is dropped from it. This does not affect the profiles
/// that already use that shape.
const SHAPES_MAX: usize = 16;

/// Maximum size in bytes of a cached [`Shape`]. A shape can stay in the cache after no instance
/// uses it any more. It then counts against no quota, so its size must be bounded.
const SHAPE_BYTES_MAX: usize = 1024;

/// Estimated memory of an alias or a tag in bytes, excluding the string itself.
const ITEM_BYTES: usize = 24;

/// The description of an instance: its address, metadata, health and so on. The API limits its
/// strings to `TEXT_BYTES_MAX` bytes.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Profile {
    pub ip: SmolStr,
    /// The instance's port, or 0 if it has none. The REST API accepts 0 to 65,535. The type is
    /// `u32` because third-party protocols may accept larger numbers.
    pub port: u32,
    pub hostname: SmolStr,
    pub version: SmolStr,
    pub zone: SmolStr,
    /// The instance's relative share of shards and ring keys, 1 to `WEIGHT_MAX`.
    pub weight: u16,
    pub metadata: Arc<BTreeMap<SmolStr, SmolStr>>,
    /// Opaque bytes, base64 in JSON.
    pub payload: Vec<u8>,
    pub health: Health,
    /// Additional names under which third-party clients can look up the instance, such as a Eureka
    /// VIP address. To register the instance, a token needs permission for each alias as well as
    /// for the app's name.
    pub aliases: Vec<SmolStr>,
    /// Labels without a value. Their order and any duplicates are preserved.
    pub tags: Vec<SmolStr>,
    /// The results of the instance's named checks. `None` if it does not report them, which differs
    /// from reporting that it has none.
    pub checks: Option<Vec<CheckResult>>,
}

/// A [`Profile`] that takes little memory. Immutable.
#[derive(Clone, PartialEq)]
pub struct PackedProfile {
    shape: Arc<Shape>,
    /// Port, weight, ip, hostname, then the metadata values in the order of their keys.
    own: Box<str>,
    rare: Option<Box<Rare>>,
}

/// The fields of a profile that many instances have in common, packed into one string. The string
/// contains the version, the zone and the sorted metadata keys, in that order.
#[derive(Debug, PartialEq, Eq)]
struct Shape(Box<str>);

/// Profile fields that few instances use. They are stored behind a pointer to keep
/// [`PackedProfile`] small.
#[derive(Clone, Debug, Default, PartialEq)]
struct Rare {
    payload: Box<[u8]>,
    health: Health,
    aliases: Box<[SmolStr]>,
    tags: Box<[SmolStr]>,
    checks: Option<Box<[CheckResult]>>,
}

impl PackedProfile {
    pub fn port(&self) -> u32 {
        Reader(&self.own).number()
    }

    /// Returns the instance's relative share of shards and ring keys, 1 to `WEIGHT_MAX`.
    pub fn weight(&self) -> u16 {
        let mut reader = Reader(&self.own);
        reader.number();
        reader.number() as u16
    }

    pub fn ip(&self) -> &str {
        self.own_strings().string()
    }

    pub fn hostname(&self) -> &str {
        let mut reader = self.own_strings();
        reader.string();
        reader.string()
    }

    pub fn version(&self) -> &str {
        Reader(&self.shape.0).string()
    }

    pub fn zone(&self) -> &str {
        let mut reader = Reader(&self.shape.0);
        reader.string();
        reader.string()
    }

    pub fn metadata(&self) -> Metadata<'_> {
        let mut keys = Reader(&self.shape.0);
        let mut values = self.own_strings();
        for reader in [&mut keys, &mut values] {
            reader.string();
            reader.string();
        }
        Metadata { keys, values }
    }

    /// Opaque bytes.
    pub fn payload(&self) -> &[u8] {
        self.rare.as_ref().map_or(&[], |rare| &rare.payload)
    }

    /// See [`Profile::aliases`].
    pub fn aliases(&self) -> &[SmolStr] {
        self.rare.as_ref().map_or(&[], |rare| &rare.aliases)
    }

    /// See [`Profile::tags`].
    pub fn tags(&self) -> &[SmolStr] {
        self.rare.as_ref().map_or(&[], |rare| &rare.tags)
    }

    /// See [`Profile::checks`].
    pub fn checks(&self) -> Option<&[CheckResult]> {
        self.rare.as_ref()?.checks.as_deref()
    }

    /// Returns whether one of the named checks has a warning.
    pub fn has_warning(&self) -> bool {
        self.checks().is_some_and(|all| all.iter().any(|it| it.status == CheckStatus::Warning))
    }

    pub fn health(&self) -> &Health {
        static HEALTHY: Health =
            Health { status: HealthStatus::Healthy, detail: SmolStr::new_static("") };
        self.rare.as_ref().map_or(&HEALTHY, |rare| &rare.health)
    }

    /// Returns the health, unless it is the default.
    pub fn reported_health(&self) -> Option<&Health> {
        Some(self.health()).filter(|health| **health != Health::default())
    }

    /// Returns the two strings into which the profile's fields are packed. The first contains the
    /// version, zone and metadata keys, and can be shared between instances. The second contains
    /// all other fields except the payload.
    pub(crate) fn strings(&self) -> [&str; 2] {
        [&self.shape.0, &self.own]
    }

    /// Converts this back into a [`Profile`].
    pub fn unpacked(&self) -> Profile {
        Profile {
            ip: self.ip().into(),
            port: self.port(),
            hostname: self.hostname().into(),
            version: self.version().into(),
            zone: self.zone().into(),
            weight: self.weight(),
            metadata: Arc::new(self.metadata().map(|(k, v)| (k.into(), v.into())).collect()),
            payload: self.payload().into(),
            health: self.health().clone(),
            aliases: self.aliases().into(),
            tags: self.tags().into(),
            checks: self.checks().map(Vec::from),
        }
    }

    /// Returns the approximate size in bytes, including the strings shared with other profiles.
    pub fn memory_bytes(&self) -> usize {
        let items = self.aliases().iter().chain(self.tags());
        let items: usize = items.map(|item| ITEM_BYTES + item.len()).sum();
        let checks = self.checks().unwrap_or_default().iter().map(CheckResult::fixed_bytes);
        let rare = self.payload().len() + self.message_bytes() + items + checks.sum::<usize>();
        self.shape.0.len() + self.own.len() + rare
    }

    /// Returns the size of the health's detail and of the checks' outputs, which change with the
    /// instance's health.
    pub(crate) fn message_bytes(&self) -> usize {
        let outputs = self.checks().unwrap_or_default().iter().map(|check| check.output.len());
        self.health().detail.len() + outputs.sum::<usize>()
    }

    fn of(shape: Arc<Shape>, own: impl Into<Box<str>>, rare: Rare) -> Self {
        Self { shape, own: own.into(), rare: (rare != Rare::default()).then(|| Box::new(rare)) }
    }

    fn own_strings(&self) -> Reader<'_> {
        let mut reader = Reader(&self.own);
        reader.number();
        reader.number();
        reader
    }
}

/// The borrowed fields of a [`Profile`], so that a [`PackedProfile`] can be made without creating a
/// [`Profile`] first.
pub struct Fields<'a, M> {
    pub ip: &'a str,
    pub port: u32,
    pub hostname: &'a str,
    pub version: &'a str,
    pub zone: &'a str,
    pub weight: u16,
    /// Keys and values, sorted by key, without duplicates.
    pub metadata: M,
    pub payload: &'a [u8],
    pub health: Health,
    pub aliases: &'a [SmolStr],
    pub tags: &'a [SmolStr],
    pub checks: Option<Vec<CheckResult>>,
}

impl<'a, M: Iterator<Item = (&'a str, &'a str)> + Clone> From<Fields<'a, M>> for PackedProfile {
    fn from(fields: Fields<'a, M>) -> Self {
        let Fields {
            ip,
            port,
            hostname,
            version,
            zone,
            weight,
            metadata,
            payload,
            health,
            aliases,
            tags,
            checks,
        } = fields;
        let mut entries = 0;
        let mut keys = 0;
        let mut values = 0;
        for (key, value) in metadata.clone() {
            entries += 1;
            keys += key.len();
            values += value.len();
        }
        // Reserve two bytes per length prefix or number: values below 64 take one byte, and most
        // others take two.
        let mut shape =
            Writer::with_capacity(version.len() + zone.len() + keys + 2 * (2 + entries));
        shape.string(version);
        shape.string(zone);
        let mut own = Writer::with_capacity(ip.len() + hostname.len() + values + 2 * (6 + entries));
        own.number(port);
        own.number(weight.into());
        own.string(ip);
        own.string(hostname);
        for (key, value) in metadata {
            shape.string(key);
            own.string(value);
        }
        let rare = Rare {
            payload: payload.into(),
            health,
            aliases: aliases.into(),
            tags: tags.into(),
            checks: checks.map(Box::from),
        };
        Self::of(Arc::new(Shape(shape.0.into())), own.0, rare)
    }
}

impl From<&Profile> for PackedProfile {
    fn from(profile: &Profile) -> Self {
        Self::from(Fields {
            ip: &profile.ip,
            port: profile.port,
            hostname: &profile.hostname,
            version: &profile.version,
            zone: &profile.zone,
            weight: profile.weight,
            metadata: profile.metadata.iter().map(|(k, v)| (k.as_str(), v.as_str())),
            payload: &profile.payload,
            health: profile.health.clone(),
            aliases: &profile.aliases,
            tags: &profile.tags,
            checks: profile.checks.clone(),
        })
    }
}

impl From<Profile> for PackedProfile {
    fn from(profile: Profile) -> Self {
        Self::from(&profile)
    }
}

impl Default for PackedProfile {
    fn default() -> Self {
        Profile::default().into()
    }
}

impl fmt::Debug for PackedProfile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.unpacked().fmt(f)
    }
}

/// The user-defined metadata of an instance: an iterator over keys and values, sorted by key.
#[derive(Clone, Copy)]
pub struct Metadata<'a> {
    keys: Reader<'a>,
    values: Reader<'a>,
}

impl<'a> Metadata<'a> {
    pub fn get(self, key: &str) -> Option<&'a str> {
        let mut entries = self;
        entries.find(|(candidate, _)| *candidate == key).map(|(_, value)| value)
    }
}

impl<'a> Iterator for Metadata<'a> {
    type Item = (&'a str, &'a str);

    fn next(&mut self) -> Option<Self::Item> {
        (!self.keys.is_at_end()).then(|| (self.keys.string(), self.values.string()))
    }
}

impl Serialize for Metadata<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        // msgpack needs the number of entries first.
        use serde::ser::SerializeMap;
        let mut map = serializer.serialize_map(Some(self.count()))?;
        for (key, value) in *self {
            map.serialize_entry(key, value)?;
        }
        map.end()
    }
}

/// An app's cache of recent shapes. A shape is the part of a profile that many instances have in
/// common (version, zone, metadata keys), and the cache lets them share one allocation for it.
#[derive(Clone, Debug, Default)]
pub struct Shapes(Arc<Vec<Arc<Shape>>>);

impl Shapes {
    /// Deduplicates the profile's shape (version, zone, metadata keys) to save memory. If an equal
    /// shape is cached, the profile uses the cached copy. Otherwise its shape is added to the
    /// cache.
    pub fn share(&mut self, profile: &mut PackedProfile) {
        // Fast path: consecutively decoded profiles often point to the cached shape already.
        if self.0.iter().any(|cached| Arc::ptr_eq(cached, &profile.shape)) {
            return;
        }
        if let Some(cached) = self.0.iter().find(|cached| **cached == profile.shape) {
            profile.shape = cached.clone();
            return;
        }
        if profile.shape.0.len() <= SHAPE_BYTES_MAX {
            self.keep_newest(SHAPES_MAX - 1);
            Arc::make_mut(&mut self.0).push(profile.shape.clone());
        }
    }

    /// Drops all but the newest `count` entries from this cache. Used so that an app's cache never
    /// has more entries than the app has instances.
    pub fn keep_newest(&mut self, count: usize) {
        if let Some(surplus @ 1..) = self.0.len().checked_sub(count) {
            Arc::make_mut(&mut self.0).drain(..surplus);
        }
    }
}

/// Number of value bits per character of a varint. Varints consist of ASCII characters, so that the
/// packed string stays valid UTF-8. The seventh bit tells whether another character follows.
const DIGIT_BITS: u32 = 6;
const CONTINUATION_BIT: u8 = 1 << DIGIT_BITS;

/// Encodes numbers and strings into one string. Numbers are written as varints with [`DIGIT_BITS`]
/// bits per character, lowest bits first. Strings are prefixed with their length.
struct Writer(String);

impl Writer {
    fn with_capacity(bytes: usize) -> Self {
        Self(String::with_capacity(bytes))
    }

    fn number(&mut self, mut number: u32) {
        while number >= CONTINUATION_BIT.into() {
            self.0.push(char::from(CONTINUATION_BIT | (number as u8 & (CONTINUATION_BIT - 1))));
            number >>= DIGIT_BITS;
        }
        self.0.push(char::from(number as u8));
    }

    fn string(&mut self, string: &str) {
        // The length fits a `u32`: strings come from commands or snapshot blocks, and both are far
        // smaller than 4 GiB.
        self.number(u32::try_from(string.len()).expect("strings are shorter than 4 GiB"));
        self.0.push_str(string);
    }
}

/// Reads the values that a [`Writer`] wrote, in the order in which they were written.
#[derive(Clone, Copy)]
struct Reader<'a>(&'a str);

impl<'a> Reader<'a> {
    /// Reads a number. Returns 0 if there is none, which cannot happen, since profiles are
    /// validated when they are decoded.
    fn number(&mut self) -> u32 {
        self.next_number().unwrap_or_default()
    }

    fn string(&mut self) -> &'a str {
        self.next_string().unwrap_or_default()
    }

    /// Reads a variable-length integer. Returns `None` if the remaining input does not start with a
    /// valid integer.
    fn next_number(&mut self) -> Option<u32> {
        let mut number = 0;
        let mut shift = 0;
        for (at, byte) in self.0.bytes().enumerate() {
            let digit = u32::from(byte & (CONTINUATION_BIT - 1));
            if !byte.is_ascii() || digit.leading_zeros() < shift {
                return None;
            }
            number |= digit << shift;
            shift += DIGIT_BITS;
            if byte & CONTINUATION_BIT == 0 {
                self.0 = &self.0[at + 1..];
                let as_written = digit > 0 || at == 0;
                return as_written.then_some(number);
            }
        }
        None
    }

    fn next_string(&mut self) -> Option<&'a str> {
        let length = self.next_number()? as usize;
        let (string, rest) = self.0.split_at_checked(length)?;
        self.0 = rest;
        Some(string)
    }

    fn is_at_end(&self) -> bool {
        self.0.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Generates strings, possibly empty, whose length prefixes take one, two or three bytes.
    fn string() -> impl Strategy<Value = SmolStr> {
        let lengths = prop_oneof![8 => 0..40_usize, 1 => 60..70_usize, 1 => 4_090..4_100_usize];
        (lengths, prop_oneof![Just('x'), Just('应'), Just('\u{7f}'), Just('@')])
            .prop_map(|(length, character)| std::iter::repeat_n(character, length).collect())
    }

    fn profile() -> impl Strategy<Value = Profile> {
        let strings = (string(), string(), string(), string());
        let metadata = proptest::collection::btree_map(string(), string(), 0..6);
        let payload = proptest::collection::vec(any::<u8>(), 0..9);
        let health = (proptest::sample::select(&HealthStatus::ALL), string());
        let health =
            proptest::option::of(health.prop_map(|(status, string)| Health::new(status, string)));
        let aliases = prop::collection::vec("[A-Z]{1,4}".prop_map(SmolStr::from), 0..2);
        let lists = (aliases, prop::collection::vec(string(), 0..2));
        (strings, any::<u32>(), any::<u16>(), metadata, payload, health, lists).prop_map(
            |((ip, hostname, version, zone), port, weight, metadata, payload, health, lists)| {
                Profile {
                    ip,
                    port,
                    hostname,
                    version,
                    zone,
                    weight,
                    metadata: Arc::new(metadata),
                    payload,
                    aliases: lists.0,
                    tags: lists.1,
                    checks: health.as_ref().filter(|_| weight % 2 == 0).map(|it| {
                        let check =
                            CheckResult { output: it.detail.clone(), ..CheckResult::default() };
                        vec![check; usize::from(weight % 3)]
                    }),
                    health: health.unwrap_or_default(),
                }
            },
        )
    }

    proptest! {
        #[test]
        fn packing_and_encoding_preserve_a_profile(profile in profile()) {
            let packed = PackedProfile::from(&profile);
            prop_assert_eq!(&packed.unpacked(), &profile);
            for (key, value) in profile.metadata.iter() {
                prop_assert_eq!(packed.metadata().get(key), Some(value.as_str()));
            }
            prop_assert_eq!(
                serde_json::to_string(&packed.metadata()).expect("encodes"),
                serde_json::to_string(&profile.metadata).expect("encodes")
            );
            let bytes = rmp_serde::to_vec_named(&packed).expect("encodes");
            prop_assert_eq!(
                &bytes,
                &rmp_serde::to_vec(&packed).expect("encodes"),
                "the state hash is computed from these bytes"
            );
            let read: PackedProfile = rmp_serde::from_slice(&bytes).expect("decodes");
            prop_assert_eq!(&read, &packed);
            let read: PackedProfile =
                rmp_serde::from_read(bytes.as_slice()).expect("decodes what it cannot borrow");
            prop_assert_eq!(read, packed);
        }

        /// Checksums catch a damaged log, but a malformed profile can have a valid checksum, for
        /// example if a faulty peer sent it. Decoding such a profile must not panic.
        #[test]
        fn any_input_decodes_to_a_valid_profile_or_an_error(
            shape in "[\\x00\\x01\\x02@abü]{0,8}", own in "[\\x00\\x01\\x02@abü]{0,10}"
        ) {
            let bytes = rmp_serde::to_vec(&(shape, own, serde_bytes::ByteBuf::new()));
            let read = rmp_serde::from_slice::<PackedProfile>(&bytes.expect("encodes"));
            if let Ok(read) = read {
                prop_assert_eq!(PackedProfile::from(read.unpacked()), read);
            }
        }
    }

    fn of_version(version: usize, build: usize) -> PackedProfile {
        let metadata = BTreeMap::from([("build".into(), format!("{build}").into())]);
        let version = format!("{version}").into();
        Profile { version, metadata: Arc::new(metadata), ..Profile::default() }.into()
    }

    #[test]
    fn instances_share_the_strings_that_they_have_in_common() {
        let mut shapes = Shapes::default();
        let mut packed: Vec<_> = (0..10).map(|build| of_version(1, build)).collect();
        packed.iter_mut().for_each(|profile| shapes.share(profile));
        let first = &packed[0].shape;
        assert!(packed.iter().all(|profile| Arc::ptr_eq(&profile.shape, first)));
        assert!(packed.iter().enumerate().all(|(build, profile)| {
            profile.metadata().get("build") == Some(build.to_string().as_str())
        }));
    }

    #[test]
    fn profiles_stay_intact_when_an_app_has_more_shapes_than_are_remembered() {
        let mut shapes = Shapes::default();
        for build in 0..2 {
            for version in 0..SHAPES_MAX + 5 {
                let mut profile = of_version(version, build);
                shapes.share(&mut profile);
                assert_eq!(profile, of_version(version, build));
                assert!(shapes.0.len() <= SHAPES_MAX);
            }
        }
    }

    #[test]
    fn instances_and_sessions_stay_small_in_memory() {
        use crate::catalog::{Instance, Session};
        assert!(size_of::<Instance>() <= 64, "{} bytes", size_of::<Instance>());
        // A session of a single instance stores that instance's app and id within these 72 bytes,
        // which saves an index from sessions to instances.
        assert!(size_of::<Session>() <= 72, "{} bytes", size_of::<Session>());
    }
}
