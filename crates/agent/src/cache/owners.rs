//! The targets that have a single owner: the shards of sets that route keys, and elections.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU32;
use std::sync::Arc;

use roster_client::Revision;
use roster_registry::limits::SHARD_SETS_MAX;
use roster_registry::names::{AppName, InstanceId, ShardSetName};
use serde::{Deserialize, Serialize};

/// Maximum number of shards in a set that xDS routes to. A gRPC channel needs a cluster for each
/// shard, and its work for a rollout grows with the square of their number. With 256, Go and Node
/// apply a list seconds after they have acknowledged it. The owners in larger sets are not cached.
pub(crate) const ROUTED_SHARDS_MAX: u32 = 64;

/// The owners that belong to one cached name.
#[derive(Default, PartialEq)]
pub(crate) struct Owners {
    pub(super) key_routes: BTreeMap<AppName, KeyRoutes>,
    pub leader: Option<Leader>,
}

impl Owners {
    /// Returns the owners in a set whose workers are the instances of `app`.
    pub fn of_set(&self, app: &AppName, set: &ShardSetName) -> Option<&ShardOwners> {
        self.key_routes.get(app)?.0.get(set).map(Arc::as_ref)
    }
}

/// The owners of the shards of one set.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct ShardOwners {
    /// The number of shards in the set.
    pub count: NonZeroU32,
    /// The worker that holds each shard, even if it is about to release it.
    pub holders: BTreeMap<u32, InstanceId>,
}

/// The sets that route keys to the instances of one app. The cache learns of a set from its
/// assignments. It keeps a set whose shards have lost their holders, because calls need their routes
/// in order to wait for the next ones.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct KeyRoutes(BTreeMap<ShardSetName, Arc<ShardOwners>>);

impl KeyRoutes {
    pub(super) fn assign(
        &mut self,
        set: ShardSetName,
        count: NonZeroU32,
        shard: u32,
        worker: InstanceId,
    ) {
        if self.0.len() > SHARD_SETS_MAX {
            // Some of them must have been deleted.
            self.0.retain(|_, owners| !owners.holders.is_empty());
        }
        let empty = || Arc::new(ShardOwners { count, holders: BTreeMap::new() });
        let owners = Arc::make_mut(self.0.entry(set).or_insert_with(empty));
        owners.count = count;
        if count.get() <= ROUTED_SHARDS_MAX {
            owners.holders.insert(shard, worker);
        }
    }

    pub(super) fn unassign(&mut self, set: &ShardSetName, shard: u32) {
        if let Some(owners) = self.0.get_mut(set) {
            Arc::make_mut(owners).holders.remove(&shard);
        }
    }

    /// Adds the sets of `before` that have no assignment in a new initial state.
    pub(super) fn keep_sets_of(&mut self, before: &Self) {
        for (set, owners) in &before.0 {
            let empty = || Arc::new(ShardOwners { count: owners.count, holders: BTreeMap::new() });
            self.0.entry(set.clone()).or_insert_with(empty);
        }
    }
}

/// The leader of an election.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Leader {
    /// The value that the leader has published.
    pub value: String,
    pub fencing_token: Revision,
}

impl Leader {
    /// Reads the value as `HOST` or `HOST:PORT`. The host is not validated.
    pub fn host_and_port(&self) -> (String, Option<u16>) {
        if let Ok(address) = self.value.parse::<SocketAddr>() {
            return (address.ip().to_string(), Some(address.port()));
        }
        match self.value.rsplit_once(':') {
            Some((host, port))
                if self.value.parse::<IpAddr>().is_err()
                    && let Ok(port) = port.parse() =>
            {
                (host.into(), Some(port))
            }
            Some(_) | None => (self.value.clone(), None),
        }
    }
}
