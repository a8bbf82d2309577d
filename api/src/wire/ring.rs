//! Rings and the owners of keys.

use std::collections::{BTreeMap, BTreeSet};

use roster_registry::catalog::Instance;
use roster_registry::command::{Condition, PutRing};
use roster_registry::limits::{RING_REPLICAS_MAX, RING_SEED_MAX};
use roster_registry::names::{AppName, InstanceId, Revision};
use roster_registry::ring::{Description, Joined, Ring};
use serde::{Deserialize, Serialize, Serializer};
use utoipa::ToSchema;

use super::keys::{KeyView, Keys};
use super::scalar::{Integer, weight};
use crate::error::{ApiError, Invalid};
use crate::openapi::schemas::{Name, Replicas, Seed, Weight};

/// Maximum number of workers that may join or leave in one simulation (a dry run of a ring change).
/// Larger requests fail with `too-large`.
pub(crate) const SIMULATED_MAX: usize = 10_000;

/// Maximum number of moved keys that a dry run of a ring change lists. The rest are only counted.
const MOVES_MAX: usize = 1_000;

/// The settings of a ring. Fields that are left out get their default values.
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(examples(json!({"seed": 0, "replicas": 2})))]
pub(crate) struct RingBody {
    #[schema(value_type = Option<Seed>)]
    seed: Option<Integer<u64>>,
    #[schema(value_type = Option<Replicas>)]
    replicas: Option<Integer<u64>>,
}

impl RingBody {
    pub fn into_command(self, app: AppName, condition: Condition) -> Result<PutRing, Invalid> {
        let Integer(seed) = self.seed.unwrap_or_default();
        if seed > RING_SEED_MAX {
            return Err(Invalid::new("seed", format!("must be 0 to {RING_SEED_MAX}")));
        }
        let replicas = self.replicas.map_or(Ok(1), |Integer(number)| replicas(number))?;
        Ok(PutRing { app, seed, replicas, condition })
    }
}

/// Checks that `replicas`, the number of workers that hold each key, is in the allowed range.
pub(crate) fn replicas(number: u64) -> Result<u8, Invalid> {
    u8::try_from(number)
        .ok()
        .filter(|replicas| (1..=RING_REPLICAS_MAX).contains(replicas))
        .ok_or_else(|| Invalid::new("replicas", format!("must be 1 to {RING_REPLICAS_MAX}")))
}

/// The answer to a change of a ring.
#[derive(Serialize, ToSchema)]
pub(crate) struct RingChanged<'a> {
    pub app: &'a str,
    /// The revision of the ring's last change. Absent if the ring was deleted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub epoch: Option<u64>,
    pub revision: u64,
}

/// The description of a ring, from which clients compute owners. All numbers are integers below
/// 2^53.
#[derive(ToSchema)]
#[expect(dead_code, reason = "it is the schema of `Description`")]
pub(crate) struct RingDescription {
    /// The version of this format.
    v: u64,
    /// The version of the algorithm that assigns keys.
    kind: String,
    /// The app's name.
    group: String,
    /// The revision of the ring's last change, or 0 if it has never changed.
    epoch: u64,
    /// The seed for hashing keys and ids.
    seed: u64,
    /// The default number of workers that hold a key, including its owner.
    replicas: u64,
    /// Ids and weights of the workers, in the order of ids.
    workers: Vec<(String, u64)>,
    /// The worker in each slot, as an index into `workers`, or -1 for a vacant slot. Keys are
    /// hashed to slots, and a worker holds as many slots as its weight.
    slots: Vec<i64>,
    /// Instances that are up but not on the ring, because adding them would exceed the ring's limit
    /// on total weight.
    #[schema(required = false)]
    left_out: Vec<String>,
}

/// The description of a ring, from which clients compute owners.
#[derive(Serialize, ToSchema)]
pub(crate) struct RingView<'a> {
    #[serde(flatten)]
    #[schema(value_type = RingDescription)]
    pub description: Description,
    /// Instances that are up but not on the ring, because adding them would exceed the ring's limit
    /// on total weight.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub left_out: Vec<&'a str>,
}

/// The owners of one key.
#[derive(Serialize, ToSchema)]
pub(crate) struct OwnersView<'a> {
    epoch: u64,
    #[serde(flatten)]
    key: KeyView<'a>,
    owners: Vec<OwnerView<'a>>,
}

/// An owner of a key.
#[derive(Serialize, ToSchema)]
pub(crate) struct OwnerView<'a> {
    id: &'a str,
    ip: &'a str,
    port: u32,
    incarnation: u64,
}

impl<'a> OwnersView<'a> {
    pub fn new(epoch: Revision, key: &'a [u8], owners: Vec<OwnerView<'a>>) -> Self {
        Self { epoch: epoch.0, key: KeyView::new(key), owners }
    }
}

impl<'a> OwnerView<'a> {
    pub fn new(id: &'a InstanceId, instance: &'a Instance) -> Self {
        let profile = &instance.profile;
        let incarnation = instance.incarnation.0;
        Self { id: id.as_str(), ip: profile.ip(), port: profile.port(), incarnation }
    }
}

/// The keys whose owners are requested.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct OwnersBody {
    pub keys: Keys,
    /// Number of owners per key. Defaults to the ring's `replicas`.
    #[schema(value_type = Option<Replicas>)]
    pub replicas: Option<Integer<u64>>,
    /// The epoch (revision of the ring's last change) that the caller expects. If the ring has
    /// another one, the request fails with 409 `stale-epoch`.
    #[schema(value_type = Option<u64>)]
    pub epoch: Option<Integer<u64>>,
}

/// The owners of several keys, in the order of the keys.
#[derive(Serialize, ToSchema)]
pub(crate) struct OwnersList<'a> {
    pub epoch: u64,
    #[schema(value_type = Vec<OwnersOfKey>)]
    pub results: Owners<'a>,
}

/// The owners of one key, in the response to a lookup of several keys.
#[derive(Serialize, ToSchema)]
struct OwnersOfKey<'a> {
    /// Instance ids: the owner, then the workers that hold copies.
    owners: &'a [&'a str],
}

/// The owners of several keys in one vector. Each key has the same number of owners.
#[derive(Default)]
pub(crate) struct Owners<'a> {
    ids: Vec<&'a str>,
    keys: usize,
}

impl<'a> Owners<'a> {
    pub fn with_capacity(keys: usize, replicas: usize) -> Self {
        Self { ids: Vec::with_capacity(keys * replicas), keys: 0 }
    }

    /// Looks up the next key. All calls must use the same ring and number of replicas, so that each
    /// key gets the same number of owners.
    pub fn look_up(&mut self, ring: &'a Ring, key: &[u8], replicas: usize) {
        self.keys += 1;
        match replicas {
            1 => self.ids.extend(ring.owner(key).map(|id| id.as_str())),
            _ => self.ids.extend(ring.owners(key, replicas).into_iter().map(|id| id.as_str())),
        }
    }

    /// Returns the owners of each key.
    pub fn each(&self) -> impl ExactSizeIterator<Item = &[&'a str]> {
        let of_each = self.ids.len().checked_div(self.keys).unwrap_or(0);
        (0..self.keys).map(move |n| &self.ids[n * of_each..(n + 1) * of_each])
    }
}

impl Serialize for Owners<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.each().map(|owners| OwnersOfKey { owners }))
    }
}

/// The workers that would leave and join, and the keys to examine (10,000 generated ones if left
/// out).
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct SimulateBody {
    #[schema(value_type = Option<Vec<Name>>)]
    leave: Option<Vec<InstanceId>>,
    join: Option<Vec<Joiner>>,
    pub keys: Option<Keys>,
}

/// A worker that would join.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct Joiner {
    #[schema(value_type = Name)]
    id: InstanceId,
    #[schema(value_type = Option<Weight>)]
    weight: Option<Integer<u64>>,
}

impl SimulateBody {
    /// Returns a copy of the ring on which the workers in `leave` have left and then those in
    /// `join` have joined.
    pub fn after(&self, ring: &Ring) -> Result<Ring, ApiError> {
        let leave = self.leave.as_deref().unwrap_or_default();
        let join = self.join.as_deref().unwrap_or_default();
        let named = leave.len() + join.len();
        if named > SIMULATED_MAX {
            let detail = format!("{named} workers are over the limit of {SIMULATED_MAX}");
            return Err(ApiError::too_large(detail));
        }
        let mut after = ring.clone();
        for id in leave {
            if !after.leave(id) {
                let why = format!("names {id:?}, which is not on the ring or is listed twice");
                return Err(Invalid::new("leave", why).into());
            }
        }
        for Joiner { id, weight: named } in join {
            if after.join(id, weight(*named)?) == Joined::Full {
                let why = format!("names {id:?}, for which the ring has not enough slots");
                return Err(Invalid::new("join", why).into());
            }
        }
        Ok(after)
    }
}

/// The result of a dry run: the keys that would move.
#[derive(Serialize, ToSchema)]
pub(crate) struct SimulatedView<'a> {
    epoch: u64,
    /// Number of keys examined.
    keys: usize,
    /// Number of keys whose owner would change.
    moved: usize,
    moves: Vec<KeyMoved<'a>>,
    /// Number of moved keys that are not in `moves`. `moves` lists at most 1,000 keys, and none if
    /// the request named no keys.
    moves_left_off: usize,
    workers: Vec<WorkerShare<'a>>,
}

/// A key whose owner would change.
#[derive(Serialize, ToSchema)]
struct KeyMoved<'a> {
    #[serde(flatten)]
    key: KeyView<'a>,
    #[schema(required)]
    from: Option<&'a str>,
    #[schema(required)]
    to: Option<&'a str>,
}

/// A worker's weight and its share of the examined keys, before and after the simulated change. The
/// weight is 0 while the worker is not on the ring.
#[derive(Serialize, ToSchema)]
struct WorkerShare<'a> {
    id: &'a str,
    weight_before: u16,
    weight_after: u16,
    share_before: f64,
    share_after: f64,
}

/// One side of a simulation (before or after the change): the ring, and the owners of the examined
/// keys on it.
pub(crate) struct Side<'a> {
    pub ring: &'a Ring,
    pub owners: Owners<'a>,
}

impl<'a> Side<'a> {
    fn weights(&self) -> BTreeMap<&'a str, u16> {
        self.ring.workers().map(|(id, weight)| (id.as_str(), weight)).collect()
    }

    /// Returns the number of keys that each worker owns.
    fn owned(&self) -> BTreeMap<&'a str, usize> {
        let mut owned = BTreeMap::new();
        for id in self.owners.each().filter_map(|owners| owners.first()) {
            *owned.entry(*id).or_insert(0) += 1;
        }
        owned
    }
}

impl<'a> SimulatedView<'a> {
    /// Compares the owners before and after the change. Individual moves are listed only if
    /// `listed` is true, which means that the client supplied the keys.
    pub fn new(keys: &'a Keys, listed: bool, before: &Side<'a>, after: &Side<'a>) -> Self {
        let owners = before.owners.each().zip(after.owners.each());
        let moves = keys.iter().zip(owners).filter_map(|(key, (from, to))| {
            let (from, to) = (from.first().copied(), to.first().copied());
            (from != to).then(|| KeyMoved { key: KeyView::new(key), from, to })
        });
        let mut moves: Vec<_> = moves.collect();
        let moved = moves.len();
        moves.truncate(if listed { MOVES_MAX } else { 0 });
        Self {
            epoch: before.ring.epoch().0,
            keys: keys.len(),
            moved,
            moves_left_off: moved - moves.len(),
            moves,
            workers: worker_shares(keys.len(), before, after),
        }
    }
}

/// Returns the shares of all workers that are on the ring before or after the change, in the order
/// of their ids.
fn worker_shares<'a>(keys: usize, before: &Side<'a>, after: &Side<'a>) -> Vec<WorkerShare<'a>> {
    let weights = (before.weights(), after.weights());
    let owned = (before.owned(), after.owned());
    let share = |owned: &BTreeMap<&str, usize>, id| {
        owned.get(id).map_or(0.0, |count| *count as f64 / keys as f64)
    };
    let ids: BTreeSet<&'a str> = weights.0.keys().chain(weights.1.keys()).copied().collect();
    ids.into_iter()
        .map(|id| WorkerShare {
            id,
            weight_before: weights.0.get(id).copied().unwrap_or(0),
            weight_after: weights.1.get(id).copied().unwrap_or(0),
            share_before: share(&owned.0, id),
            share_after: share(&owned.1, id),
        })
        .collect()
}
