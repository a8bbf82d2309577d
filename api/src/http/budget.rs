//! What the requests of each token hold on this node, and the limits for it. Their costly work counts
//! against its allowance, see [`Work`].
//!
//! A request makes a `Claim` for whatever it holds for longer than a moment. A claim is rejected if
//! the token, or the node as a whole, has reached its limit. So the last claim may exceed a limit,
//! and no request is too large to pass alone.

mod allowance;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::RwLock;
use roster_probes::sometimes;
use roster_registry::access::Token;
use roster_registry::catalog::Catalog;
use roster_registry::command::{Command, Rejection};
use roster_registry::limits::{
    QUOTA_BYTES_DEFAULT, QUOTA_OBJECTS_DEFAULT, QUOTA_SHARD_SETS_DEFAULT, TOKENS_MAX,
};
use roster_registry::names::TokenName;
use roster_registry::quota::Quota;

use self::allowance::Allowance;
pub use self::allowance::Work;
use crate::error::ApiError;
use crate::http::options::NodeLimits;
use crate::http::weak_map::WeakMap;

/// By default, a token may use one in this many parts of what the node has.
const PARTS: u64 = 4;

/// Bytes that the heartbeats and deregistrations of all tokens together may have in flight.
const PRIORITY_BYTES_MAX: u64 = 64 << 20;

/// Bytes of each kind that a token may have in flight even if others have filled the node.
const RESERVED_BYTES: u64 = 64 << 10;

/// Bytes that the responses to requests without an account may have in flight.
const REJECTIONS_BYTES_MAX: u64 = 16 << 20;

/// Something that requests hold on a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Resource {
    Connections,
    Watches,
    /// Bytes of requests and answers.
    Traffic,
    /// Bytes of heartbeats and deregistrations, which no quota and no other request may keep out.
    Priority,
}

/// The amount in use of each [`Resource`].
#[derive(Default)]
struct Gauges([AtomicU64; 4]);

impl Gauges {
    fn of(&self, resource: Resource) -> &AtomicU64 {
        &self.0[resource as usize]
    }
}

/// The use of one token on this node.
struct Account {
    own: Gauges,
    of_node: Arc<Gauges>,
    limits: NodeLimits,
    /// The claims for memory that several requests hold together, by its address.
    shared: WeakMap<u64, Claim>,
    allowance: Allowance,
}

impl Account {
    fn new(of_node: Arc<Gauges>, limits: NodeLimits) -> Arc<Self> {
        Arc::new(Self {
            own: Gauges::default(),
            of_node,
            limits,
            shared: WeakMap::default(),
            allowance: Allowance::default(),
        })
    }
}

/// The accounts of all callers of this node.
pub(crate) struct Accounts {
    of_tokens: RwLock<HashMap<TokenName, Arc<Account>>>,
    /// For callers of an open node.
    of_anybody: Arc<Account>,
    /// For the admin socket, which other callers cannot fill.
    of_socket: Arc<Account>,
}

impl Accounts {
    pub fn new(limits: NodeLimits) -> Self {
        let [of_anybody, of_socket] = [(); 2].map(|()| Account::new(Arc::default(), limits));
        Self { of_tokens: RwLock::default(), of_anybody, of_socket }
    }

    pub fn of_anybody(&self) -> Budget {
        Budget { account: self.of_anybody.clone(), token: None }
    }

    pub fn of_socket(&self) -> Budget {
        Budget { account: self.of_socket.clone(), token: None }
    }

    pub fn of_token(&self, name: &TokenName, token: &Arc<Token>) -> Budget {
        let known = self.of_tokens.read().get(name).cloned();
        let account = known.unwrap_or_else(|| {
            let mut accounts = self.of_tokens.write();
            if accounts.len() > TOKENS_MAX {
                accounts.retain(|_, account| Arc::strong_count(account) > 1);
            }
            let new = || Account::new(self.of_anybody.of_node.clone(), self.of_anybody.limits);
            accounts.entry(name.clone()).or_insert_with(new).clone()
        });
        Budget { account, token: Some((name.clone(), token.clone())) }
    }
}

/// A caller's account, with the quotas that its token had when the request began.
#[derive(Clone)]
pub struct Budget {
    account: Arc<Account>,
    token: Option<(TokenName, Arc<Token>)>,
}

/// An amount of a resource that is in use until the claim is dropped.
pub(crate) struct Claim {
    account: Arc<Account>,
    resource: Resource,
    amount: u64,
}

impl Drop for Claim {
    fn drop(&mut self) {
        for gauges in [&self.account.own, &self.account.of_node] {
            gauges.of(self.resource).fetch_sub(self.amount, Ordering::Relaxed);
        }
    }
}

impl Budget {
    /// Creates the budget for the responses to requests that need no token, or were rejected.
    pub fn for_rejections() -> Self {
        let limits = NodeLimits { bytes_in_flight: REJECTIONS_BYTES_MAX, ..NodeLimits::default() };
        Self { account: Account::new(Arc::default(), limits), token: None }
    }

    /// Returns the token's limit; `None` if there is none.
    pub fn quota(&self, quota: Quota) -> Option<u64> {
        let limits = &self.account.limits;
        let default = match quota {
            Quota::Objects => QUOTA_OBJECTS_DEFAULT,
            Quota::Bytes => QUOTA_BYTES_DEFAULT,
            Quota::ShardSets => QUOTA_SHARD_SETS_DEFAULT,
            Quota::Connections => limits.connections.div_ceil(PARTS),
            Quota::Watches => limits.watches.div_ceil(PARTS),
            Quota::BytesInFlight => limits.bytes_in_flight / PARTS,
            Quota::WorkPercent => 100 / PARTS,
        };
        self.token.as_ref()?.1.quota(quota, default)
    }

    /// Returns how much of a resource the token uses now.
    pub(crate) fn used(&self, resource: Resource) -> u64 {
        self.account.own.of(resource).load(Ordering::Relaxed)
    }

    /// Fails if the token or the node has reached its limit for `resource`. `wanted` matters only on
    /// a full node, which still has [`RESERVED_BYTES`] for each token.
    pub(crate) fn check_room(&self, resource: Resource, wanted: usize) -> Result<(), ApiError> {
        self.check_quota(resource)?;
        if self.token.is_some() && self.used(resource) + wanted as u64 <= RESERVED_BYTES {
            return Ok(());
        }
        let of_node = self.account.of_node.of(resource).load(Ordering::Relaxed);
        match resource {
            Resource::Priority if of_node >= PRIORITY_BYTES_MAX => Err(too_many_heartbeats()),
            Resource::Traffic if of_node >= self.account.limits.bytes_in_flight => {
                Err(ApiError::overloaded(
                    "the requests and answers on their way have reached this node's limit \
                     (--max-in-flight-mib); try another node, or try again later",
                ))
            }
            // The node's limits for connections and watches are checked where they are opened.
            _ => Ok(()),
        }
    }

    /// Fails if the token has reached its own limit for `resource`.
    pub(crate) fn check_quota(&self, resource: Resource) -> Result<(), ApiError> {
        let quota = match resource {
            Resource::Connections => Quota::Connections,
            Resource::Watches => Quota::Watches,
            Resource::Traffic | Resource::Priority => Quota::BytesInFlight,
        };
        let Some(limit) = self.quota(quota) else { return Ok(()) };
        match (resource, self.used(resource)) {
            (Resource::Priority, used) if used < PRIORITY_BYTES_MAX / PARTS => Ok(()),
            (Resource::Priority, _) => Err(too_many_heartbeats()),
            (_, used) if used < limit => Ok(()),
            _ => Err(self.reached(quota)),
        }
    }

    /// Rejects a command that would store more although the state has reached the node's limit.
    pub fn check_state(&self, catalog: &Catalog, command: &Command) -> Result<(), ApiError> {
        let limit = self.limits().state_bytes;
        if catalog.usage().bytes >= limit && catalog.would_grow(command, self.token_name()) {
            return Err(ApiError::state_is_full(limit));
        }
        Ok(())
    }

    fn reached(&self, quota: Quota) -> ApiError {
        sometimes!("a token reached a quota of a node");
        match self.token.as_ref().zip(self.quota(quota)) {
            Some(((token, _), limit)) => {
                Rejection::QuotaReached { token: token.clone(), quota, limit }.into()
            }
            None => ApiError::overloaded("this node is busy; try again later"),
        }
    }

    /// Claims an amount, unless the token or the node has reached its limit.
    pub(crate) fn claim(&self, resource: Resource, amount: usize) -> Result<Claim, ApiError> {
        self.check_room(resource, amount)?;
        Ok(self.claim_anyway(resource, amount))
    }

    pub(crate) fn claim_anyway(&self, resource: Resource, amount: usize) -> Claim {
        let amount = amount as u64;
        for gauges in [&self.account.own, &self.account.of_node] {
            gauges.of(resource).fetch_add(amount, Ordering::Relaxed);
        }
        Claim { account: self.account.clone(), resource, amount }
    }

    /// Claims bytes that count only once, however many of the token's requests hold them. `key`
    /// identifies them.
    pub(crate) fn claim_shared(&self, resource: Resource, key: u64, bytes: usize) -> Arc<Claim> {
        self.account.shared.get_or_make(key, || self.claim_anyway(resource, bytes))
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

fn too_many_heartbeats() -> ApiError {
    ApiError::overloaded("too many heartbeats are on their way at once; try another node")
}
