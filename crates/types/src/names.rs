//! Names and numbers that identify objects. Each is validated once, when it is parsed, and has a
//! type of its own, so that no two kinds can be confused.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use smol_str::{SmolStr, StrExt};

use crate::limits::{ID_BYTES_MAX, SHARD_ID_BYTES_MAX, TOKEN_NAME_BYTES_MAX};

/// The reason why a string is not a valid id.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidName {
    #[error("must not be empty")]
    Empty,
    #[error("is {0} bytes long; the limit is {ID_BYTES_MAX}")]
    TooLong(usize),
    #[error("is {0} bytes long; the limit for a shard id is {SHARD_ID_BYTES_MAX}")]
    ShardIdTooLong(usize),
    #[error("has a control character at byte {0}")]
    Control(usize),
    #[error("must not be `.` or `..`, which cannot be part of a URL")]
    Dots,
    #[error("is not a number")]
    NotANumber,
    #[error("must be 1 to {TOKEN_NAME_BYTES_MAX} characters: a to z, 0 to 9 and -")]
    NotATokenName,
}

/// Checks the rules that apply to every id: 1 to [`ID_BYTES_MAX`] bytes of UTF-8, no control
/// characters.
fn check(text: &str) -> Result<(), InvalidName> {
    if text.len() > ID_BYTES_MAX {
        return Err(InvalidName::TooLong(text.len()));
    }
    check_characters(text)
}

/// Checks the length and the characters of a shard id. The length limit is large enough for an
/// escaped app name followed by an instance id.
fn check_shard_id(text: &str) -> Result<(), InvalidName> {
    if text.len() > SHARD_ID_BYTES_MAX {
        return Err(InvalidName::ShardIdTooLong(text.len()));
    }
    check_characters(text)
}

/// Checks the name of a key. A transaction could otherwise create a key that clients cannot address.
fn check_key(text: &str) -> Result<(), InvalidName> {
    if matches!(text, "." | "..") { Err(InvalidName::Dots) } else { check(text) }
}

/// Checks a token's name. The name is embedded in the token string that clients send, so only a few
/// characters are allowed.
fn check_token_name(text: &str) -> Result<(), InvalidName> {
    let is_allowed = |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-');
    if (1..=TOKEN_NAME_BYTES_MAX).contains(&text.len()) && text.bytes().all(is_allowed) {
        Ok(())
    } else {
        Err(InvalidName::NotATokenName)
    }
}

fn check_characters(text: &str) -> Result<(), InvalidName> {
    if text.is_empty() {
        return Err(InvalidName::Empty);
    }
    // Fast path: printable ASCII, as nearly all names are.
    if text.bytes().all(|byte| matches!(byte, b' '..=b'~')) {
        return Ok(());
    }
    match text.char_indices().find(|(_, c)| c.is_control()) {
        Some((at, _)) => Err(InvalidName::Control(at)),
        None => Ok(()),
    }
}

/// Compares strings as [`str`] does, but eight bytes at a time. Most names differ within their
/// first sixteen bytes, and for so few bytes this is faster than a call to `memcmp`.
fn order(a: &str, b: &str) -> Ordering {
    let mut a = a.as_bytes();
    let mut b = b.as_bytes();
    while let (Some((first, rest)), Some((other, other_rest))) =
        (a.split_first_chunk::<8>(), b.split_first_chunk::<8>())
    {
        if first != other {
            return u64::from_be_bytes(*first).cmp(&u64::from_be_bytes(*other));
        }
        a = rest;
        b = other_rest;
    }
    // Zero padding makes "a" and "a\0" compare as equal, so the length breaks ties.
    first_eight(a).cmp(&first_eight(b)).then(a.len().cmp(&b.len()))
}

/// The first eight bytes as a big-endian number, padded with zeros.
fn first_eight(bytes: &[u8]) -> u64 {
    let at_end = 64 - 8 * bytes.len().min(8);
    if let Some(first) = bytes.first_chunk::<8>() {
        u64::from_be_bytes(*first)
    } else if let (Some(first), Some(last)) = (bytes.first_chunk::<4>(), bytes.last_chunk::<4>()) {
        // With 4 to 7 bytes, the first and the last four overlap. The overlapping bytes are the
        // same in both halves, so the OR leaves them intact.
        u64::from(u32::from_be_bytes(*first)) << 32 | u64::from(u32::from_be_bytes(*last)) << at_end
    } else {
        bytes.iter().fold(0, |word, byte| word << 8 | u64::from(*byte)).unbounded_shl(at_end as u32)
    }
}

macro_rules! name {
    ($(#[$doc:meta])* $name:ident) => {
        name! { $(#[$doc])* $name, check }
    };
    ($(#[$doc:meta])* $name:ident, $check:ident) => {
        $(#[$doc])*
        #[derive(Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
        #[serde(try_from = "SmolStr")]
        pub struct $name(SmolStr);

        impl $name {
            pub fn new(text: impl Into<SmolStr>) -> Result<Self, InvalidName> {
                Self::try_from(text.into())
            }

            pub fn as_str(&self) -> &str {
                &self.0
            }

            /// Returns the name that sorts before all others. It is a single space, the lowest
            /// character allowed in a name.
            pub fn lowest() -> Self {
                Self(SmolStr::new_static(" "))
            }

            /// Checks that a string is a valid name, without allocating.
            pub fn check(text: &str) -> Result<(), InvalidName> {
                $check(text)
            }
        }

        impl TryFrom<SmolStr> for $name {
            type Error = InvalidName;

            fn try_from(text: SmolStr) -> Result<Self, InvalidName> {
                $check(&text).map(|()| Self(text))
            }
        }

        impl FromStr for $name {
            type Err = InvalidName;

            fn from_str(text: &str) -> Result<Self, InvalidName> {
                Self::new(text)
            }
        }

        impl From<$name> for SmolStr {
            fn from(name: $name) -> SmolStr {
                name.0
            }
        }

        impl Ord for $name {
            fn cmp(&self, other: &Self) -> Ordering {
                order(&self.0, &other.0)
            }
        }

        impl PartialOrd for $name {
            fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
                Some(self.cmp(other))
            }
        }

        impl Borrow<str> for $name {
            fn borrow(&self) -> &str {
                &self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }

        /// Writes the name in quotes, as in `app "pay"`. Messages to clients use this format.
        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Debug::fmt(self.as_str(), f)
            }
        }
    };
}

name! {
    /// The name of an app: a set of instances with a common policy.
    AppName
}

impl AppName {
    /// Returns the form in which names are compared when case is ignored: ASCII letters become
    /// lower case.
    #[must_use]
    pub fn folded(&self) -> Self {
        if self.0.bytes().any(|byte| byte.is_ascii_uppercase()) {
            Self(self.0.to_ascii_lowercase_smolstr())
        } else {
            self.clone()
        }
    }

    /// Returns the name with its ASCII letters in upper case, as Eureka's clients write it.
    #[must_use]
    pub fn upper_case(&self) -> Self {
        Self(self.0.to_ascii_uppercase_smolstr())
    }
}

name! {
    /// The id of an instance within its app.
    InstanceId
}

name! {
    /// The name of a document within its app.
    DocumentName
}

name! {
    /// The name of a key in the key-value store. By convention, `/` separates its parts.
    KeyName, check_key
}

name! {
    /// The value of an `Idempotency-Key` header. A POST that is retried with the same key takes
    /// effect only once.
    IdempotencyKey
}

name! {
    /// The name of a host, as reported by its agents.
    HostName
}

impl HostName {
    /// Returns the name in lower case. DNS ignores the case of host names.
    #[must_use]
    pub fn folded(&self) -> Self {
        Self(self.0.to_ascii_lowercase_smolstr())
    }
}

/// Returns the instance id for a service that an agent registers. Service ids are unique only
/// within one agent, so the agent's name (`hostname`) is appended to make the id unique.
pub fn id_on_host(service_id: &str, hostname: &str) -> String {
    format!("{service_id}@{hostname}")
}

/// Extracts the service id from an instance id built by [`id_on_host`]. Returns `None` if the
/// instance was not registered by an agent.
pub fn service_id<'a>(id: &'a str, hostname: &str) -> Option<&'a str> {
    id.strip_suffix(hostname).filter(|_| !hostname.is_empty())?.strip_suffix('@')
}

name! {
    /// The name of a shard set.
    ShardSetName
}

name! {
    /// The name of a lock or an election.
    LockName
}

name! {
    /// The name of a token. It has 1 to [`TOKEN_NAME_BYTES_MAX`] characters, which must be
    /// lower-case ASCII letters, digits or `-`.
    TokenName, check_token_name
}

name! {
    /// The id of a shard, 1 to [`SHARD_ID_BYTES_MAX`] bytes long. A shard that represents an
    /// instance has the id `<app>/<instance>` (see [`InstanceKey::shard_id`]). For a static shard,
    /// the id is its name.
    ShardId, check_shard_id
}

impl TokenName {
    /// Returns true for the name `anonymous`. Callers without a token have the grants of the token
    /// with this name.
    pub fn is_anonymous(&self) -> bool {
        *self == Self::anonymous()
    }

    pub fn anonymous() -> Self {
        Self(SmolStr::new_static("anonymous"))
    }
}

impl From<&InstanceKey> for ShardId {
    fn from(key: &InstanceKey) -> Self {
        // No check is needed: the escaped names are within the limit and have no control
        // characters.
        Self(key.shard_id().into())
    }
}

impl From<u32> for ShardId {
    fn from(number: u32) -> Self {
        Self(number.to_string().into())
    }
}

impl ShardId {
    /// Returns the instance that this shard represents, or `None` if the id does not have the
    /// format produced by [`InstanceKey::shard_id`].
    pub fn key(&self) -> Option<InstanceKey> {
        let (app, id) = self.0.split_once('/')?;
        let app = app.replace("%2F", "/").replace("%25", "%");
        let key = InstanceKey::new(app.parse().ok()?, id.parse().ok()?);
        // Each instance has exactly one shard id: other ways to escape the app are not accepted.
        (key.shard_id() == self.as_str()).then_some(key)
    }
}

macro_rules! number {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(
            Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
        )]
        pub struct $name(pub u64);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }

        impl FromStr for $name {
            type Err = InvalidName;

            fn from_str(text: &str) -> Result<Self, InvalidName> {
                // `parse` accepts a leading `+`, but a number may only be written in one way.
                match text.parse() {
                    Ok(number) if !text.starts_with('+') => Ok(Self(number)),
                    _ => Err(InvalidName::NotANumber),
                }
            }
        }
    };
}

number! {
    /// The Raft log index of the entry that made a change. One entry may make many changes.
    Revision
}

number! {
    /// Identifies one lifetime of an instance by the [`Revision`] at which it was registered.
    /// Incarnations are unique and ordered.
    Incarnation
}

number! {
    /// The number that identifies a session. The state machine assigns it from a counter, and never
    /// reuses it.
    SessionId
}

impl From<Revision> for Incarnation {
    fn from(revision: Revision) -> Self {
        Self(revision.0)
    }
}

/// The id of a cluster node.
pub type NodeId = u64;

/// Identifies an instance by its app and id.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct InstanceKey {
    pub app: AppName,
    pub id: InstanceId,
}

impl InstanceKey {
    pub fn new(app: AppName, id: InstanceId) -> Self {
        Self { app, id }
    }

    /// Returns the id of this instance's shard, `<app>/<instance>`. Any `%` or `/` in the app name
    /// is escaped as `%25` or `%2F`, so the first `/` always separates the two parts.
    pub fn shard_id(&self) -> String {
        let app = self.app.as_str();
        if app.contains(['%', '/']) {
            format!("{}/{}", app.replace('%', "%25").replace('/', "%2F"), self.id)
        } else {
            format!("{app}/{}", self.id)
        }
    }
}

impl fmt::Display for InstanceKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.app, self.id)
    }
}

/// Locks and elections have separate namespaces: the same name can be used for both.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum LockKind {
    Lock,
    Election,
}

impl LockKind {
    /// Returns the name that the API uses for this kind: `lock` or `election`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Lock => "lock",
            Self::Election => "election",
        }
    }
}

impl fmt::Display for LockKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// Identifies a lock or an election.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LockKey {
    pub kind: LockKind,
    pub name: LockName,
}

impl LockKey {
    pub fn new(kind: LockKind, name: LockName) -> Self {
        Self { kind, name }
    }
}

/// Formats the key for messages to clients, such as `lock "backup"`.
impl fmt::Display for LockKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {:?}", self.kind, self.name)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// A map keyed by names can be searched with a plain `&str`, so names must sort exactly as
        /// strings do.
        #[test]
        fn names_sort_as_strings_do(
            both in "[ab\u{e9}]{0,20}",
            a in "[ -~\u{e9}\u{5fdc}]{1,20}",
            b in "[ -~\u{e9}\u{5fdc}]{1,20}",
        ) {
            for (a, b) in [(a.clone(), b), (a.clone(), String::new()), (a.clone(), a)] {
                let strings = [format!("{both}{a}"), format!("{both}{b}x")];
                let names = strings.clone().map(|text| AppName::new(text).expect("a name"));
                prop_assert_eq!(names[0].cmp(&names[1]), strings[0].cmp(&strings[1]));
                prop_assert_eq!(names[1].cmp(&names[0]), strings[1].cmp(&strings[0]));
                prop_assert_eq!(names[0].cmp(&names[0].clone()), Ordering::Equal);
            }
        }
    }

    /// `order` compares eight bytes at a time, so test the lengths around multiples of eight.
    #[test]
    fn names_sort_as_strings_do_at_every_length() {
        let strings: Vec<String> = (0..=17)
            .map(|length| "x".repeat(length))
            .flat_map(|x| ["a", "x", "z", "\u{e9}", "ax", "\u{e9}x"].map(|end| format!("{x}{end}")))
            .collect();
        for a in &strings {
            for b in &strings {
                let name = |text: &str| AppName::new(text).expect("a name");
                assert_eq!(name(a).cmp(&name(b)), a.cmp(b), "{a:?} and {b:?}");
            }
        }
    }

    #[test]
    fn an_id_is_one_to_1024_bytes_without_control_characters() {
        assert!(AppName::new("pay/eu 应用").is_ok());
        assert!(AppName::new("x".repeat(1024)).is_ok());
        assert_eq!(AppName::new(""), Err(InvalidName::Empty));
        assert_eq!(AppName::new("x".repeat(1025)), Err(InvalidName::TooLong(1025)));
        assert_eq!(AppName::new("a\u{7}b"), Err(InvalidName::Control(1)));
    }

    #[test]
    fn serde_rejects_an_invalid_id() {
        let bytes = rmp_serde::to_vec("a\nb").expect("encodes");
        assert!(rmp_serde::from_slice::<InstanceId>(&bytes).is_err());
    }

    #[test]
    fn a_shard_id_escapes_the_app_so_that_it_is_unambiguous() {
        let key = |app: &str, id: &str| {
            InstanceKey::new(app.parse().expect("app"), id.parse().expect("id")).shard_id()
        };
        assert_eq!(key("pay", "10.0.0.1:8719"), "pay/10.0.0.1:8719");
        assert_eq!(key("a/b%c", "d/e"), "a%2Fb%25c/d/e");
        assert_ne!(key("a/b", "c"), key("a", "b/c"));
    }

    #[test]
    fn a_shard_id_can_be_parsed_back_to_its_instance() {
        for (app, id) in
            [("pay", "10.0.0.1:8719"), ("a/b%c", "d/e"), ("%2F", "%25"), ("%252F", "x")]
        {
            let key = InstanceKey::new(app.parse().expect("app"), id.parse().expect("id"));
            let shard = ShardId::from(&key);
            assert_eq!(shard.as_str(), key.shard_id());
            assert_eq!(shard.key(), Some(key));
        }
    }

    #[test]
    fn an_invalid_shard_id_has_no_instance() {
        for text in ["pay", "/x", "pay/", "a%2fb/x", "a%/x", "%41/x"] {
            let shard: ShardId = text.parse().expect("a shard id");
            assert_eq!(shard.key(), None, "{text}");
        }
    }

    #[test]
    fn the_longest_app_and_instance_names_fit_into_a_shard_id() {
        let key = InstanceKey::new(
            "/".repeat(ID_BYTES_MAX).parse().expect("app"),
            "x".repeat(ID_BYTES_MAX).parse().expect("id"),
        );
        let shard = ShardId::from(&key);
        assert_eq!(shard.as_str().len(), SHARD_ID_BYTES_MAX);
        assert_eq!(shard.as_str().parse(), Ok(shard.clone()));
        let longer = format!("{shard}x");
        assert_eq!(ShardId::new(longer), Err(InvalidName::ShardIdTooLong(SHARD_ID_BYTES_MAX + 1)));
    }
}
