//! Access control: tokens with their grants, and the grants that each command needs.
//!
//! Grants do not distinguish between apps, shard sets, locks and elections: a grant for `pay`
//! applies to every object named `pay`. The keys of the key-value store have grants of their own,
//! and no other grant but `admin *` covers them (invariant S33).

use std::fmt;
use std::hash::Hasher;
use std::str::FromStr;
use std::sync::Arc;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use roster_probes::sometimes;
use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher24;
use smol_str::SmolStr;

use crate::command::{BatchItem, Command, CoveredApps, Rejection, ReleasedBy};
use crate::kv::{KeyFilter, KeyRange};
use crate::names::{AppName, Revision, SessionId, TokenName};
use crate::quota::{Quota, Quotas};

/// The level of access that a grant gives. Each level includes the levels before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Level {
    /// Read and watch.
    Read,
    /// Register, send heartbeats, and hold shards and locks.
    Join,
    /// Change settings, and act on the instances, shards and locks of other clients.
    Operate,
    /// Manage tokens and nodes. This level cannot be restricted to a name or prefix, so it is
    /// always written as `admin *`.
    Admin,
}

impl Level {
    const ALL: [Self; 4] = [Self::Read, Self::Join, Self::Operate, Self::Admin];

    /// Returns the level as it is written in a grant.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Join => "join",
            Self::Operate => "operate",
            Self::Admin => "admin",
        }
    }
}

/// The access that a grant gives to keys. `Write` includes `Read`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum KeyAccess {
    Read,
    /// Write, delete and hold keys, and open sessions.
    Write,
}

impl KeyAccess {
    /// Returns the access as it is written in a grant.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Read => "read-keys",
            Self::Write => "write-keys",
        }
    }
}

/// What a grant permits: the first word of the grant.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Permission {
    Names(Level),
    Keys(KeyAccess),
}

impl Permission {
    fn parse(word: &str) -> Option<Self> {
        let keys = [KeyAccess::Read, KeyAccess::Write].map(Self::Keys);
        Level::ALL.map(Self::Names).into_iter().chain(keys).find(|it| it.as_str() == word)
    }

    fn as_str(self) -> &'static str {
        match self {
            Self::Names(level) => level.as_str(),
            Self::Keys(access) => access.as_str(),
        }
    }
}

/// A permission to access apps, shard sets, locks and elections, or else keys. It consists of an access level and
/// either a name or a name prefix. For example, `join pay` grants the access level `join` for the
/// name `pay`, and `join pay-*` grants it for all names that start with `pay-`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "SmolStr", into = "SmolStr")]
pub struct Grant {
    permission: Permission,
    /// A full name, or a prefix if `is_prefix` is set.
    name: SmolStr,
    /// True if the grant applies to all names that begin with `name`. Such a grant is written with
    /// a trailing `*`, as in `pay-*`.
    is_prefix: bool,
}

impl Grant {
    /// Returns the grant that permits everything: `admin *`.
    pub fn of_everything() -> Self {
        Self {
            permission: Permission::Names(Level::Admin),
            name: SmolStr::default(),
            is_prefix: true,
        }
    }

    fn has_level(&self, level: Level) -> bool {
        matches!(self.permission, Permission::Names(own) if own >= level)
    }

    fn has_key_access(&self, access: KeyAccess) -> bool {
        match self.permission {
            Permission::Names(level) => level == Level::Admin,
            Permission::Keys(own) => own >= access,
        }
    }

    fn covers_range(&self, range: &KeyRange) -> bool {
        self.covers(range.start()) && (self.is_prefix || matches!(range, KeyRange::Key(_)))
    }

    fn covers(&self, name: &str) -> bool {
        if self.is_prefix { name.starts_with(&*self.name) } else { *name == *self.name }
    }

    fn covers_in_any_case(&self, name: &str) -> bool {
        let compared = if self.is_prefix { name.get(..self.name.len()) } else { Some(name) };
        compared.is_some_and(|it| it.eq_ignore_ascii_case(&self.name))
    }

    fn covers_all(&self) -> bool {
        self.is_prefix && self.name.is_empty()
    }
}

/// The reason why a string could not be parsed as a grant.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidGrant {
    #[error("{0:?} is not a grant; expected an access level and a name, such as \"join pay-*\"")]
    NoPattern(SmolStr),
    #[error("{0:?} does not begin with read, join, operate, admin, read-keys or write-keys")]
    UnknownLevel(SmolStr),
    #[error("{0:?} has a * that is not at the end")]
    InnerStar(SmolStr),
    #[error("{0:?} contains an invalid name: {1}")]
    InvalidName(SmolStr, crate::names::InvalidName),
    #[error("{0:?} is invalid: admin can only be granted for all names, as \"admin *\"")]
    AdminOfSome(SmolStr),
}

impl FromStr for Grant {
    type Err = InvalidGrant;

    fn from_str(text: &str) -> Result<Self, InvalidGrant> {
        let (level_name, pattern) =
            text.split_once(' ').ok_or_else(|| InvalidGrant::NoPattern(text.into()))?;
        let permission = Permission::parse(level_name);
        let permission = permission.ok_or_else(|| InvalidGrant::UnknownLevel(text.into()))?;
        let (name, is_prefix) = match pattern.strip_suffix('*') {
            Some(prefix) => (prefix, true),
            None => (pattern, false),
        };
        if name.contains('*') {
            return Err(InvalidGrant::InnerStar(text.into()));
        }
        if !(is_prefix && name.is_empty()) {
            AppName::check(name).map_err(|why| InvalidGrant::InvalidName(text.into(), why))?;
            if permission == Permission::Names(Level::Admin) {
                return Err(InvalidGrant::AdminOfSome(text.into()));
            }
        }
        Ok(Self { permission, name: name.into(), is_prefix })
    }
}

impl TryFrom<SmolStr> for Grant {
    type Error = InvalidGrant;

    fn try_from(text: SmolStr) -> Result<Self, InvalidGrant> {
        text.parse()
    }
}

impl From<Grant> for SmolStr {
    fn from(grant: Grant) -> Self {
        smol_str::format_smolstr!("{grant}")
    }
}

impl fmt::Display for Grant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} {}{}",
            self.permission.as_str(),
            self.name,
            if self.is_prefix { "*" } else { "" }
        )
    }
}

impl fmt::Debug for Grant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{self}\"")
    }
}

/// The grants of a caller.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Grants(pub Vec<Grant>);

/// The set of names that a caller may read. List requests and watches that have no name filter
/// return only objects with these names. The default is all names.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Readable(Option<Arc<[Grant]>>);

impl Readable {
    /// Returns the names that `grants` cover. Their permissions are dropped, so that raising or
    /// lowering one does not count as a change.
    fn of<'a>(grants: impl Iterator<Item = &'a Grant>) -> Self {
        let permission = Permission::Names(Level::Read);
        Self(Some(grants.map(|grant| Grant { permission, ..grant.clone() }).collect()))
    }

    pub fn is_all(&self) -> bool {
        self.0.is_none()
    }

    pub fn covers(&self, name: &str) -> bool {
        self.0.as_ref().is_none_or(|grants| grants.iter().any(|grant| grant.covers(name)))
    }

    /// Returns whether `name` is readable in at least one letter case.
    pub fn covers_in_any_case(&self, name: &str) -> bool {
        self.0.as_ref().is_none_or(|grants| grants.iter().any(|it| it.covers_in_any_case(name)))
    }
}

/// The reason why a caller is not authorized, usually a grant that it does not have.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Missing {
    #[error("it needs the grant {:?}", format!("{} {name}", .level.as_str()))]
    ForName { level: Level, name: SmolStr },
    #[error("it needs the grant \"{} *\"", .0.as_str())]
    ForAll(Level),
    /// The caller needs a grant with at least this access level, but has none. It does not matter
    /// which names the grant covers.
    #[error("it needs a grant with the access level \"{}\"", .0.as_str())]
    ForSome(Level),
    #[error("it needs the grant {:?}", format!("{} {range}", .access.as_str()))]
    ForKeys { access: KeyAccess, range: KeyRange },
    #[error("its grants changed while the request was in progress; retry the request")]
    Changed,
    #[error("only the leader may propose this command")]
    LeaderOnly,
}

impl Grants {
    /// Returns the grants of a caller that may do everything.
    pub fn of_everything() -> Self {
        Self(vec![Grant::of_everything()])
    }

    /// Checks that the caller has at least `level` access to the app, shard set, lock or election
    /// `name`.
    pub fn require(&self, level: Level, name: &str) -> Result<(), Missing> {
        if self.0.iter().any(|grant| grant.has_level(level) && grant.covers(name)) {
            Ok(())
        } else {
            Err(Missing::ForName { level, name: name.into() })
        }
    }

    /// Checks that the caller has the `join` grant for `app` and for each of the instance's
    /// aliases.
    pub fn require_for_instance(&self, app: &AppName, aliases: &[SmolStr]) -> Result<(), Missing> {
        self.require(Level::Join, app.as_str())?;
        aliases.iter().try_for_each(|alias| self.require(Level::Join, alias))
    }

    /// Checks that the caller has at least `level` access to all names, i.e. a grant for `*`.
    pub fn require_for_all(&self, level: Level) -> Result<(), Missing> {
        if self.0.iter().any(|grant| grant.has_level(level) && grant.covers_all()) {
            Ok(())
        } else {
            Err(Missing::ForAll(level))
        }
    }

    /// Returns the set of object names, such as app names, that the caller has permission to read.
    /// Fails if the set is empty.
    pub fn readable(&self) -> Result<Readable, Missing> {
        self.require_for_some(Level::Read)?;
        let is_all = self.require_for_all(Level::Read).is_ok();
        let grants = self.0.iter().filter(|grant| grant.has_level(Level::Read));
        Ok(if is_all { Readable::default() } else { Readable::of(grants) })
    }

    /// Returns whether any grant is specifically for keys.
    pub(crate) fn has_key_grants(&self) -> bool {
        self.0.iter().any(|grant| matches!(grant.permission, Permission::Keys(_)))
    }

    /// Checks that the caller has `access` to all keys in a range.
    pub fn require_for_keys(&self, access: KeyAccess, range: &KeyRange) -> Result<(), Missing> {
        if self.0.iter().any(|grant| grant.has_key_access(access) && grant.covers_range(range)) {
            Ok(())
        } else {
            Err(Missing::ForKeys { access, range: range.clone() })
        }
    }

    /// Returns the filter for the keys in a range that the caller may read. Fails if it may read
    /// none, so that a missing grant does not look like an empty range.
    pub fn readable_keys(&self, range: KeyRange) -> Result<KeyFilter, Missing> {
        let Err(missing) = self.require_for_keys(KeyAccess::Read, &range) else {
            return Ok(KeyFilter::all(range));
        };
        let is_within =
            |grant: &&Grant| grant.has_key_access(KeyAccess::Read) && range.contains(&grant.name);
        let mut within = self.0.iter().filter(is_within).peekable();
        within.peek().ok_or(missing)?;
        Ok(KeyFilter { readable: Readable::of(within), range })
    }

    /// Like [`Self::require_readable`], for keys.
    pub fn require_readable_keys(&self, keys: &KeyFilter) -> Result<(), Missing> {
        if self.readable_keys(keys.range.clone())? == *keys {
            Ok(())
        } else {
            Err(Missing::Changed)
        }
    }

    /// Checks that the caller may attach something to a session: an instance, a lock or a key.
    pub fn require_for_sessions(&self) -> Result<(), Missing> {
        let writes_keys = self.0.iter().any(|grant| grant.has_key_access(KeyAccess::Write));
        if writes_keys { Ok(()) } else { self.require_for_some(Level::Join) }
    }

    /// Checks that these grants still give read access to exactly the names in `names`.
    ///
    /// A running list request or watch uses this check to stop when its token's permissions change.
    /// Otherwise the results could include objects that have become forbidden, or omit objects that
    /// have become readable.
    pub fn require_readable(&self, names: &Readable) -> Result<(), Missing> {
        if self.readable()? == *names { Ok(()) } else { Err(Missing::Changed) }
    }

    /// Checks that the caller has at least one grant (permission) with access level `level` or
    /// higher, regardless of what the grant applies to.
    pub fn require_for_some(&self, level: Level) -> Result<(), Missing> {
        if self.0.iter().any(|grant| grant.has_level(level)) {
            Ok(())
        } else {
            Err(Missing::ForSome(level))
        }
    }
}

impl Command {
    /// Checks that a caller with these grants may propose the command. Renewing or closing a
    /// session needs no grant: the full session id is a secret, and knowing it is sufficient.
    pub fn authorize(&self, grants: &Grants) -> Result<(), Missing> {
        use Level::{Admin, Join, Operate, Read};
        match self {
            Self::PutApp(c) => grants.require(Operate, c.app.as_str()),
            Self::DeleteApp(c) => grants.require(Operate, c.app.as_str()),
            Self::Register(c) => grants.require_for_instance(&c.key.app, c.profile.aliases()),
            Self::Patch(c) => grants.require(Join, c.key.app.as_str()),
            Self::Deregister(c) => {
                let level = if c.by_operator { Operate } else { Join };
                grants.require(level, c.key.app.as_str())
            }
            Self::PutOverride(c) => grants.require(Operate, c.key.app.as_str()),
            Self::ClearOverride(c) => grants.require(Operate, c.key.app.as_str()),
            Self::PutDocument(c) => grants.require(Operate, c.app.as_str()),
            Self::DeleteDocument(c) => grants.require(Operate, c.app.as_str()),
            Self::PutRing(c) => grants.require(Operate, c.app.as_str()),
            Self::DeleteRing(c) => grants.require(Operate, c.app.as_str()),
            Self::CompactRing(c) => grants.require(Operate, c.app.as_str()),
            Self::PutShardSet(c) => {
                grants.require(Operate, c.set.as_str())?;
                grants.require(Operate, c.config.workers.as_str())?;
                // The workers of the set see the instances of these apps, so the caller must be
                // allowed to read those apps.
                match &c.config.apps {
                    CoveredApps::All => grants.require_for_all(Read),
                    CoveredApps::Apps(apps) => {
                        apps.iter().try_for_each(|app| grants.require(Read, app.as_str()))
                    }
                }
            }
            Self::DeleteShardSet(c) => grants.require(Operate, c.set.as_str()),
            Self::Release(c) => {
                let level = match c.by {
                    ReleasedBy::Worker(_) => Join,
                    ReleasedBy::Operator => Operate,
                };
                grants.require(level, c.set.as_str())
            }
            Self::ReadyShards(c) => grants.require(Join, c.set.as_str()),
            Self::MoveShards(c) => grants.require(Operate, c.set.as_str()),
            Self::RetryShards(c) => grants.require(Operate, c.set.as_str()),
            Self::OpenSession(_) => grants.require_for_sessions(),
            Self::Transact(c) => c.operations.iter().try_for_each(|operation| {
                let access = if operation.is_write() { KeyAccess::Write } else { KeyAccess::Read };
                grants.require_for_keys(access, &operation.range())
            }),
            Self::ForgetHost(c) if c.by_operator => grants.require_for_all(Operate),
            // The state machine checks that the host is the token's own.
            Self::RegisterHost(_) | Self::ForgetHost(_) => grants.require_for_some(Join),
            Self::CloseSession(_) => Ok(()),
            Self::AcquireLock(c) => grants.require(Join, c.lock.name.as_str()),
            Self::LeaveQueue(c) => grants.require(Join, c.lock.name.as_str()),
            Self::ReleaseLock(c) => grants.require(Join, c.lock.name.as_str()),
            Self::BreakLock(c) => grants.require(Operate, c.lock.name.as_str()),
            Self::Batch(c) => c.items.iter().try_for_each(|item| item.authorize(grants)),
            Self::PutEvictionOverride(c) => match c.scope.app() {
                Some(app) => grants.require(Operate, app.as_str()),
                None => grants.require_for_all(Operate),
            },
            Self::ClearEvictionOverride(c) => match c.scope.app() {
                Some(app) => grants.require(Operate, app.as_str()),
                None => grants.require_for_all(Operate),
            },
            Self::DrainHost(_) | Self::ResumeHost(_) | Self::TransferHost(_) => {
                grants.require_for_all(Operate)
            }
            Self::PutToken(_)
            | Self::DeleteToken(_)
            | Self::RaiseClusterVersion(_)
            | Self::SetVoters(_) => grants.require_for_all(Admin),
            Self::Rebalance(_)
            | Self::SetCosts(_)
            | Self::Evict(_)
            | Self::Tick
            | Self::Suspect(_)
            | Self::SetSelfPreservation(_) => Err(Missing::LeaderOnly),
        }
    }
}

impl BatchItem {
    /// Checks that a caller with these grants may propose the item.
    pub fn authorize(&self, grants: &Grants) -> Result<(), Missing> {
        let (level, key) = match self {
            Self::Register(c) => {
                return grants.require_for_instance(&c.key.app, c.profile.aliases());
            }
            Self::Deregister(c) if c.by_operator => (Level::Operate, &c.key),
            Self::Deregister(c) => (Level::Join, &c.key),
            Self::Displace(c) => (Level::Join, &c.key),
        };
        grants.require(level, key.app.as_str())
    }
}

/// A token's grants and its valid secrets. The token's name is its key in [`Access::tokens`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token {
    pub grants: Grants,
    pub quotas: Quotas,
    /// A human-readable note; may be empty.
    pub note: SmolStr,
    /// The secrets that are valid, oldest first: at most `TOKEN_SECRETS_MAX`.
    pub secrets: Vec<Secret>,
    /// The revision of the token's last change, used as its `ETag`.
    pub revision: Revision,
    /// The revision at which the token was last restricted, meaning that its grants were replaced
    /// or one of its secrets was invalidated immediately. Commands that were authorized before this
    /// revision are rejected.
    pub restricted_at: Revision,
    /// The most recently expired secret. It grants no access, and is retained only so that a client
    /// that presents it gets a specific error.
    pub expired: Option<Secret>,
}

/// The token of the client that sent a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Author {
    /// The token's name, or `local` for callers that use a node's admin socket and so need no
    /// token.
    pub name: TokenName,
    /// The token's revision at the time when the node authorized the command. The state machine
    /// rejects the command if the token's permissions were replaced or one of its secrets was
    /// invalidated after this revision (see [`Token::restricted_at`]).
    pub known_at: Revision,
}

/// The name that identifies callers on a node's admin socket, for example as the author of a
/// change. No token can have this name.
pub const LOCAL: &str = "local";

/// One of a token's secrets, which a client presents to authenticate. A token has several valid
/// secrets during a rotation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Secret {
    pub digest: Digest,
    /// The leader's wall-clock time when the secret was created, in milliseconds since 1970. Only
    /// for display.
    pub created_at_ms: u64,
    /// The time at which the secret expires, in milliseconds of cluster time. `None` if it never
    /// expires.
    pub expires_at_ms: Option<u64>,
    /// The time at which the secret expires, according to the leader's wall clock. A node rejects
    /// the secret once its own wall clock has passed this time.
    ///
    /// This check is needed in addition to `expires_at_ms`, which is measured in cluster time.
    /// Cluster time stops during an outage, and between a backup and its restore.
    pub expires_wall_ms: Option<u64>,
}

/// The SHA-256 hash of the full token string, `rst_<name>_<secret>`, that a client sends. Nodes
/// store only this hash.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Digest(pub [u8; 32]);

impl fmt::Debug for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:02x}{:02x}…", self.0[0], self.0[1])
    }
}

impl Token {
    /// Returns the token's limit for `quota`, or `default` if no limit was set. A token with the
    /// grant `admin *` is exempt from default limits, because it could raise them anyway.
    pub fn quota(&self, quota: Quota, default: u64) -> Option<u64> {
        let has_defaults = || self.grants.require_for_all(Level::Admin).is_err();
        self.quotas.get(&quota).copied().or_else(|| has_defaults().then_some(default))
    }

    /// Adds a secret. Earlier secrets stay valid for at most `overlap_ms`, and only the newest
    /// `limit` secrets are kept. Returns whether an earlier secret became invalid immediately.
    ///
    /// `now` is the current time on two clocks: cluster time, which advances only while there is a
    /// leader, and the wall clock.
    pub(crate) fn rotate(
        &mut self,
        secret: Secret,
        now: (u64, u64),
        overlap_ms: u64,
        limit: usize,
    ) -> bool {
        let (cluster_ms, wall_ms) = now;
        let count = self.secrets.len();
        if overlap_ms == 0 {
            self.secrets.clear();
        }
        let shorten = |expiry: &mut Option<u64>, now_ms: u64| {
            *expiry = Some(expiry.unwrap_or(u64::MAX).min(now_ms.saturating_add(overlap_ms)));
        };
        for earlier in &mut self.secrets {
            shorten(&mut earlier.expires_at_ms, cluster_ms);
            shorten(&mut earlier.expires_wall_ms, wall_ms);
        }
        self.secrets.push(secret);
        let surplus = self.secrets.len().saturating_sub(limit);
        self.secrets.drain(..surplus);
        self.secrets.len() <= count
    }

    /// Returns the earliest [`Secret::expires_at_ms`] of the token's secrets; `None` if none
    /// expires.
    pub(crate) fn due_ms(&self) -> Option<u64> {
        self.secrets.iter().filter_map(|secret| secret.expires_at_ms).min()
    }
}

impl Access {
    /// Rejects a command that was authorized with an outdated token. This happens if the token was
    /// revoked or restricted, but the authorizing node had not applied that change yet. See
    /// [`Token::restricted_at`].
    pub(crate) fn confirm(&self, author: &Author) -> Result<(), Rejection> {
        let is_unchanged = |token: &Arc<Token>| token.restricted_at <= author.known_at;
        let token = self.tokens.get(&author.name);
        if author.name.as_str() == LOCAL || token.is_some_and(is_unchanged) {
            Ok(())
        } else {
            sometimes!("a token was revoked while its write was in flight");
            Err(Rejection::TokenRestricted(author.name.clone()))
        }
    }
}

/// All tokens, and the key that signs session ids. Every node also keeps a copy in a file, so that
/// it can authenticate heartbeats before its state is loaded.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Access {
    pub tokens: OrdMap<TokenName, Arc<Token>>,
    /// The key that signs session ids. `None` in a backup, and on a node that has no state yet.
    pub session_key: Option<SessionKey>,
}

impl Access {
    /// Returns whether this differs from `before` at most by further tokens. Takes time in proportion
    /// to the difference, if this was derived from `before`.
    pub fn only_adds_to(&self, before: &Self) -> bool {
        self.session_key == before.session_key
            && before.tokens.diff(&self.tokens).all(|it| matches!(it, DiffItem::Add(..)))
    }
}

/// The key with which the cluster signs session ids, so that nobody can guess one.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionKey([u8; 16]);

impl SessionKey {
    /// Creates a key from random bytes.
    pub fn new(random: [u8; 16]) -> Self {
        Self(random)
    }

    /// Returns the signature of a session's number. A full session id consists of the number and
    /// this signature.
    pub fn sign(&self, session: SessionId) -> u64 {
        let mut hasher = SipHasher24::new_with_key(&self.0);
        hasher.write(&session.0.to_le_bytes());
        hasher.finish()
    }
}

impl fmt::Debug for SessionKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SessionKey")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn grants(texts: &[&str]) -> Grants {
        Grants(texts.iter().map(|text| text.parse().expect(text)).collect())
    }

    #[test]
    fn a_grant_covers_its_names_and_the_levels_below() {
        let grants = grants(&["join pay-*", "read cart"]);
        for (level, name, is_allowed) in [
            (Level::Join, "pay-a", true),
            (Level::Read, "pay-", true),
            (Level::Operate, "pay-a", false),
            (Level::Read, "pay", false),
            (Level::Read, "cart", true),
            (Level::Join, "cart", false),
            (Level::Read, "cart-2", false),
        ] {
            assert_eq!(grants.require(level, name).is_ok(), is_allowed, "{level:?} {name}");
        }
        assert!(grants.require_for_all(Level::Read).is_err());
        assert!(grants.require_for_some(Level::Join).is_ok());
        assert!(grants.require_for_some(Level::Operate).is_err());
        assert!(Grants::of_everything().require_for_all(Level::Admin).is_ok());
    }

    #[test]
    fn an_invalid_grant_is_rejected_and_quoted() {
        for wrong in
            ["", "pay", "write pay", "read ", "read a*b", "admin pay", "admin pay*", "Read *"]
        {
            let error = wrong.parse::<Grant>().expect_err(wrong).to_string();
            assert!(error.contains(&format!("{wrong:?}")), "{error}");
        }
        for right in ["read *", "join a b", "operate pay-*", "admin *"] {
            assert_eq!(right.parse::<Grant>().expect(right).to_string(), right);
        }
    }

    #[test]
    fn a_rotated_token_keeps_its_earlier_secret_for_the_overlap_only() {
        let secret = |byte| Secret {
            digest: Digest([byte; 32]),
            created_at_ms: 0,
            expires_at_ms: None,
            expires_wall_ms: None,
        };
        let mut token = Token {
            grants: Grants::default(),
            quotas: Quotas::new(),
            note: SmolStr::default(),
            secrets: vec![secret(1)],
            revision: Revision(1),
            restricted_at: Revision(1),
            expired: None,
        };
        token.rotate(secret(2), (1_000, 5_000), 60_000, 2);
        let ends: Vec<_> = token.secrets.iter().map(|secret| secret.expires_at_ms).collect();
        assert_eq!(ends, [Some(61_000), None]);
        token.rotate(secret(3), (2_000, 6_000), 90_000, 2);
        let retained: Vec<_> = token.secrets.iter().map(|secret| secret.digest.0[0]).collect();
        assert_eq!(retained, [2, 3], "only the newest secrets are kept");
        token.rotate(secret(4), (3_000, 7_000), 0, 2);
        assert_eq!(token.secrets, [secret(4)]);
    }
}
