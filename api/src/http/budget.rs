//! Tracks the resources that each token's requests hold on this node, and enforces the token's
//! quotas. Expensive operations, such as searches, have separate limits (see [`Work`]).
//!
//! A request makes a `Claim` for every resource that it holds for more than a moment. A claim is
//! rejected only if the token, or the node as a whole, has already reached its limit. The size of
//! the new claim is not considered, so usage can overshoot the limit by one claim. This lets even a
//! very large request succeed when it runs alone.

mod allowance;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::RwLock;
use roster_probes::sometimes;
use roster_registry::access::{Access, Token};
use roster_registry::catalog::Catalog;
use roster_registry::command::{Command, Rejection};
use roster_registry::names::TokenName;
use roster_registry::quota::Quota;
use roster_util::weak_map::WeakMap;

use self::allowance::Allowance;
pub use self::allowance::Work;
use crate::error::ApiError;
use crate::http::node_limits::NodeLimits;

/// Divisor for the default quotas: a token may use `1 / PARTS` of each of the node's limits.
const PARTS: u64 = 4;

/// Limit on the in-flight bytes of priority requests, such as heartbeats and deregistrations,
/// across all tokens.
const PRIORITY_BYTES_MAX: u64 = 64 << 20;

/// Number of in-flight bytes that a token can always use, even if other tokens have exhausted the
/// node's limit. Ordinary requests and priority requests each have a reserve of this size.
const RESERVED_BYTES: u64 = 64 << 10;

/// Limit on the in-flight bytes of responses that cannot be charged to a caller, such as
/// authentication errors.
const REJECTIONS_BYTES_MAX: u64 = 16 << 20;

/// The memory in bytes that counts as one watch. A watch with a larger filter counts as several.
pub(crate) const WATCH_BYTES: usize = 64 << 10;

/// A limited resource that requests hold on a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Resource {
    Connections,
    Watches,
    /// In-flight bytes of requests and responses that do not have priority.
    Traffic,
    /// In-flight bytes of priority requests, such as heartbeats and deregistrations. These bytes
    /// are counted separately, so that priority requests still succeed when ordinary traffic has
    /// used up the quota.
    Priority,
    /// In-flight bytes of health changes, acknowledgements, drains and watches for which `Traffic`
    /// had no room. It has the same limits as `Priority`. These requests can be large or wait for
    /// long, so they must not compete with heartbeats.
    Reserve,
}

impl Resource {
    /// Returns the resource that `quota` limits, if it is one that requests hold.
    fn of(quota: Quota) -> Option<Self> {
        match quota {
            Quota::Connections => Some(Self::Connections),
            Quota::Watches => Some(Self::Watches),
            Quota::BytesInFlight => Some(Self::Traffic),
            Quota::Objects | Quota::Bytes | Quota::ShardSets | Quota::WorkPercent => None,
        }
    }
}

/// The amount in use of each [`Resource`].
#[derive(Default)]
struct Gauges([AtomicU64; 5]);

impl Gauges {
    fn of(&self, resource: Resource) -> &AtomicU64 {
        &self.0[resource as usize]
    }
}

/// The resource usage of one token on this node.
struct Account {
    own: Gauges,
    of_node: Arc<Gauges>,
    limits: NodeLimits,
    /// Memory reservations for buffers that are shared by several requests. The key is the buffer's
    /// address.
    shared: WeakMap<u64, Claim>,
    allowance: Allowance,
}

impl Account {
    fn new(of_node: Arc<Gauges>, limits: NodeLimits) -> Self {
        Self {
            own: Gauges::default(),
            of_node,
            limits,
            shared: WeakMap::default(),
            allowance: Allowance::default(),
        }
    }
}

/// Tracks how much of this node's resources each caller uses.
pub struct Accounts {
    /// The account of each token, retained between requests until [`Self::of_valid_tokens`] finds
    /// that the token is gone.
    of_tokens: RwLock<BTreeMap<TokenName, Arc<Account>>>,
    /// The accounts that are in use by requests in flight. An account that has left `of_tokens` is
    /// taken from this map if it is still here. This ensures that a token never has two accounts.
    in_use: WeakMap<TokenName, Account>,
    /// Tracks the resource usage of unauthenticated callers, if the node does not require tokens.
    of_anybody: Arc<Account>,
    /// The account for the admin socket. It has its own limits, which other callers cannot exhaust.
    of_socket: Arc<Account>,
}

impl fmt::Debug for Accounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Accounts").field("limits", self.limits()).finish_non_exhaustive()
    }
}

impl Accounts {
    pub fn new(limits: NodeLimits) -> Self {
        let of_anybody = Arc::new(Account::new(Arc::default(), limits));
        let of_socket = Arc::new(Account::new(Arc::default(), limits));
        Self { of_tokens: RwLock::default(), in_use: WeakMap::default(), of_anybody, of_socket }
    }

    pub fn limits(&self) -> &NodeLimits {
        &self.of_anybody.limits
    }

    /// Returns how much of `quota` all callers use together, for those quotas that are a share of
    /// one of the [`NodeLimits`].
    pub fn used_by_all(&self, quota: Quota) -> u64 {
        let of_node = &self.of_anybody.of_node;
        Resource::of(quota).map_or(0, |resource| of_node.of(resource).load(Ordering::Relaxed))
    }

    /// Returns the budget of each token in `access` that has sent a request to this node, and drops
    /// the accounts of other tokens.
    pub fn of_valid_tokens(&self, access: &Access) -> Vec<(TokenName, Budget)> {
        let accounts = self.of_tokens.read().clone();
        let mut budgets = Vec::new();
        for (name, account) in accounts {
            match access.tokens.get(&name) {
                Some(token) => {
                    let token = Some((name.clone(), token.clone()));
                    budgets.push((name, Budget { account, token }));
                }
                None => drop(self.of_tokens.write().remove(&name)),
            }
        }
        budgets
    }

    pub fn of_anybody(&self) -> Budget {
        Budget { account: self.of_anybody.clone(), token: None }
    }

    pub fn of_socket(&self) -> Budget {
        Budget { account: self.of_socket.clone(), token: None }
    }

    pub fn of_token(&self, name: &TokenName, token: &Arc<Token>) -> Budget {
        let existing = self.of_tokens.read().get(name).cloned();
        let account = existing.unwrap_or_else(|| {
            let mut accounts = self.of_tokens.write();
            let new = || Account::new(self.of_anybody.of_node.clone(), self.of_anybody.limits);
            let account = self.in_use.get_or_insert_with(name.clone(), new);
            accounts.insert(name.clone(), account.clone());
            account
        });
        Budget { account, token: Some((name.clone(), token.clone())) }
    }
}

/// A caller's resource usage and quotas. The quotas are those that the caller's token had when the
/// request began.
#[derive(Clone)]
pub struct Budget {
    account: Arc<Account>,
    token: Option<(TokenName, Arc<Token>)>,
}

/// A guard that reserves an amount of a resource. Dropping the guard releases that amount.
pub(crate) struct Claim {
    account: Arc<Account>,
    resource: Resource,
    amount: u64,
}

impl Claim {
    pub fn amount(&self) -> usize {
        self.amount as usize
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        for gauges in [&self.account.own, &self.account.of_node] {
            gauges.of(self.resource).fetch_sub(self.amount, Ordering::Relaxed);
        }
    }
}

impl Budget {
    /// Creates the shared budget for responses that cannot be charged to a token. These are the
    /// responses to rejected requests, and to requests that need no token.
    pub fn for_rejections() -> Self {
        let limits = NodeLimits { bytes_in_flight: REJECTIONS_BYTES_MAX, ..NodeLimits::default() };
        Self { account: Arc::new(Account::new(Arc::default(), limits)), token: None }
    }

    /// Returns the token's limit for a quota that each node enforces, or `None` if it is unlimited.
    pub fn quota(&self, quota: Quota) -> Option<u64> {
        let limits = &self.account.limits;
        let default = match quota {
            Quota::Objects | Quota::Bytes | Quota::ShardSets => return None,
            Quota::Connections => limits.connections.div_ceil(PARTS),
            Quota::Watches => limits.watches.div_ceil(PARTS),
            Quota::BytesInFlight => limits.bytes_in_flight / PARTS,
            Quota::WorkPercent => 100 / PARTS,
        };
        self.token.as_ref()?.1.quota(quota, default)
    }

    /// Returns the token's use of a quota that each node enforces.
    pub fn use_of(&self, quota: Quota) -> u64 {
        match Resource::of(quota) {
            Some(resource) => self.used(resource),
            None if quota == Quota::WorkPercent => self.used_work_percent(),
            None => 0,
        }
    }

    /// Returns how much of a resource the token currently uses.
    pub(crate) fn used(&self, resource: Resource) -> u64 {
        self.account.own.of(resource).load(Ordering::Relaxed)
    }

    /// Fails if the token or the node has reached its limit for `resource`.
    ///
    /// Each token has a small reserve. If the node is at its limit, the check still passes as long
    /// as the token's usage plus the `wanted` amount is at most [`RESERVED_BYTES`].
    pub(crate) fn check_capacity(&self, resource: Resource, wanted: usize) -> Result<(), ApiError> {
        self.check_quota(resource)?;
        if self.token.is_some() && self.used(resource) + wanted as u64 <= RESERVED_BYTES {
            return Ok(());
        }
        let of_node = self.account.of_node.of(resource).load(Ordering::Relaxed);
        match resource {
            Resource::Priority if of_node >= PRIORITY_BYTES_MAX => Err(too_many_heartbeats()),
            Resource::Reserve if of_node >= PRIORITY_BYTES_MAX => Err(node_is_full()),
            Resource::Traffic if of_node >= self.account.limits.bytes_in_flight => {
                Err(node_is_full())
            }
            // The node's limits for connections and watches are checked where they are opened.
            _ => Ok(()),
        }
    }

    pub(crate) fn has_capacity(&self, resource: Resource, wanted: usize) -> bool {
        self.check_capacity(resource, wanted).is_ok()
    }

    /// Fails if the token has reached its own limit for `resource`.
    pub(crate) fn check_quota(&self, resource: Resource) -> Result<(), ApiError> {
        let quota = match resource {
            Resource::Connections => Quota::Connections,
            Resource::Watches => Quota::Watches,
            Resource::Traffic | Resource::Priority | Resource::Reserve => Quota::BytesInFlight,
        };
        let Some(limit) = self.quota(quota) else { return Ok(()) };
        match (resource, self.used(resource)) {
            (Resource::Priority | Resource::Reserve, used) if used < PRIORITY_BYTES_MAX / PARTS => {
                Ok(())
            }
            (Resource::Priority, _) => Err(too_many_heartbeats()),
            (Resource::Reserve, _) => Err(self.reached(quota)),
            (_, used) if used < limit => Ok(()),
            _ => Err(self.reached(quota)),
        }
    }

    /// Rejects a command that would grow the state if the state has already reached this node's
    /// size limit.
    pub fn check_state(&self, catalog: &Catalog, command: &Command) -> Result<(), ApiError> {
        let limit = self.limits().state_bytes;
        if catalog.usage().bytes >= limit && catalog.would_grow(command, self.token_name()) {
            return Err(ApiError::state_is_full(limit));
        }
        Ok(())
    }

    /// Returns the error for a token that has reached `quota`.
    pub(crate) fn reached(&self, quota: Quota) -> ApiError {
        sometimes!("a token reached a quota of a node");
        match self.token.as_ref().zip(self.quota(quota)) {
            Some(((token, _), limit)) => {
                Rejection::QuotaReached { token: token.clone(), quota, limit }.into()
            }
            None => ApiError::overloaded("this node is busy; try again later"),
        }
    }

    /// Claims `amount` of a resource. Fails if the token or the node has reached its limit.
    pub(crate) fn claim(&self, resource: Resource, amount: usize) -> Result<Claim, ApiError> {
        self.check_capacity(resource, amount)?;
        Ok(self.claim_anyway(resource, amount))
    }

    /// Claims a watch for a drain. If the token has none left, claims a watch's memory from the
    /// reserve instead. Drains may use only half of it, since they need acknowledgements to complete.
    pub(crate) fn claim_drain(&self) -> Result<Claim, ApiError> {
        self.claim(Resource::Watches, 1).or_else(|full| {
            let has_room = self.used(Resource::Reserve) < PRIORITY_BYTES_MAX / PARTS / 2;
            if has_room { self.claim(Resource::Reserve, WATCH_BYTES) } else { Err(full) }
        })
    }

    /// Returns the resource that has room for `bytes` of a watch's changes. Watches carry health
    /// changes to callers, so they may use the reserve, but only a quarter: they may never be read.
    pub(crate) fn resource_for_watch(&self, bytes: usize) -> Option<Resource> {
        if self.has_capacity(Resource::Traffic, bytes) {
            return Some(Resource::Traffic);
        }
        let has_room = self.used(Resource::Reserve) < PRIORITY_BYTES_MAX / PARTS / 4;
        (has_room && self.has_capacity(Resource::Reserve, bytes)).then_some(Resource::Reserve)
    }

    /// Claims `count` further watches for a watch that needs the memory of several. Fails if the
    /// token or the node has reached its limit, unless `count` is 0.
    pub(crate) fn claim_extra_watches(&self, count: usize) -> Result<Claim, ApiError> {
        if count > 0 {
            self.check_quota(Resource::Watches)?;
            let of_node = self.account.of_node.of(Resource::Watches).load(Ordering::Relaxed);
            if of_node >= self.account.limits.watches {
                return Err(ApiError::overloaded(
                    "the open watches have reached this node's limit (--max-watchers); try another \
                     node, or watch fewer apps",
                ));
            }
        }
        Ok(self.claim_anyway(Resource::Watches, count))
    }

    pub(crate) fn claim_anyway(&self, resource: Resource, amount: usize) -> Claim {
        let amount = amount as u64;
        for gauges in [&self.account.own, &self.account.of_node] {
            gauges.of(resource).fetch_add(amount, Ordering::Relaxed);
        }
        Claim { account: self.account.clone(), resource, amount }
    }

    /// Counts a buffer of size `bytes` against the access token's quota. Several requests with this
    /// token may share the buffer, but it is counted only once. `key` identifies the buffer.
    pub(crate) fn claim_shared(&self, resource: Resource, key: u64, bytes: usize) -> Arc<Claim> {
        self.account.shared.get_or_insert_with(key, || self.claim_anyway(resource, bytes))
    }

    fn allowance(&self) -> &Allowance {
        &self.account.allowance
    }

    fn limits(&self) -> &NodeLimits {
        &self.account.limits
    }

    fn token_name(&self) -> Option<&TokenName> {
        self.token.as_ref().map(|(name, _)| name)
    }
}

fn node_is_full() -> ApiError {
    ApiError::overloaded(
        "in-flight requests and responses have reached this node's limit (--max-in-flight-mib); \
         try another node, or try again later",
    )
}

fn too_many_heartbeats() -> ApiError {
    ApiError::overloaded("too many heartbeats are in flight; try another node")
}
