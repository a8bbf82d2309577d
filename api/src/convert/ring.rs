//! Validates ring requests, and builds the response to a simulated ring change.

use std::collections::{BTreeMap, BTreeSet};

use roster_registry::command::{Condition, PutRing};
use roster_registry::limits::{
    RING_KEY_BYTES_MAX, RING_KEYS_MAX, RING_REPLICAS_MAX, RING_SEED_MAX,
};
use roster_registry::names::{AppName, InstanceId};
use roster_registry::ring::{Joined, Ring};
use roster_wire::keys::{KeyView, Keys};
use roster_wire::ring::{
    Joiner, KeyMoved, OwnersOfKey, RingBody, SimulateBody, SimulatedView, WorkerShare,
};
use roster_wire::scalar::Integer;

use super::scalar::weight;
use crate::error::{ApiError, Invalid};

/// Maximum number of workers that may join or leave in one simulation (a dry run of a ring change).
/// Larger requests fail with `too-large`.
pub(crate) const SIMULATED_MAX: usize = 10_000;

/// Maximum number of moved keys listed in the result of a simulated ring change. Any further moved
/// keys are counted but not listed.
const MOVES_MAX: usize = 1_000;

pub(crate) fn put_ring(
    body: RingBody,
    app: AppName,
    condition: Condition,
) -> Result<PutRing, Invalid> {
    let Integer(seed) = body.seed.unwrap_or_default();
    if seed > RING_SEED_MAX {
        return Err(Invalid::new("seed", format!("must be 0 to {RING_SEED_MAX}")));
    }
    let replicas = body.replicas.map_or(Ok(1), |Integer(number)| replicas(number))?;
    Ok(PutRing { app, seed, replicas, condition })
}

/// Checks that `replicas`, the number of workers that hold each key, is in the allowed range.
pub(crate) fn replicas(number: u64) -> Result<u8, Invalid> {
    u8::try_from(number)
        .ok()
        .filter(|replicas| (1..=RING_REPLICAS_MAX).contains(replicas))
        .ok_or_else(|| Invalid::new("replicas", format!("must be 1 to {RING_REPLICAS_MAX}")))
}

/// Returns a copy of the ring with the simulated change applied. The workers in `body.leave` are
/// removed first, and then the workers in `body.join` are added.
pub(crate) fn ring_after(body: &SimulateBody, ring: &Ring) -> Result<Ring, ApiError> {
    let leave = body.leave.as_deref().unwrap_or_default();
    let join = body.join.as_deref().unwrap_or_default();
    let named = leave.len() + join.len();
    if named > SIMULATED_MAX {
        let detail = format!("the request lists {named} workers; the limit is {SIMULATED_MAX}");
        return Err(ApiError::too_large(detail));
    }
    let mut after = ring.clone();
    for id in leave {
        if !after.leave(id) {
            let why = format!("contains {id:?}, which is not on the ring or is listed twice");
            return Err(Invalid::new("leave", why).into());
        }
    }
    for Joiner { id, weight: named } in join {
        if after.join(id, weight(*named)?) == Joined::Full {
            let why =
                format!("contains {id:?}, whose weight would exceed the ring's total weight limit");
            return Err(Invalid::new("join", why).into());
        }
    }
    Ok(after)
}

/// The ring either before or after a simulated change, together with the owner of each examined
/// key.
pub(crate) struct Side<'a> {
    pub ring: &'a Ring,
    pub owners: Vec<OwnersOfKey>,
}

impl Side<'_> {
    /// Returns the owner of each key. If the ring is empty, every item is `None`.
    fn owners(&self) -> impl Iterator<Item = Option<&str>> {
        self.owners.iter().map(|of_key| of_key.owners.first().map(InstanceId::as_str))
    }

    fn weights(&self) -> BTreeMap<&str, u16> {
        self.ring.workers().map(|(id, weight)| (id.as_str(), weight)).collect()
    }

    /// Returns the number of keys that each worker owns.
    fn owned(&self) -> BTreeMap<&str, usize> {
        let mut owned = BTreeMap::new();
        for id in self.owners().flatten() {
            *owned.entry(id).or_insert(0) += 1;
        }
        owned
    }
}

/// Builds the response to a simulated ring change by comparing each key's owner before and after
/// the change. The moved keys are listed only if `listed` is true, which means that the client
/// supplied the keys.
pub(crate) fn simulated_view(
    keys: &Keys,
    listed: bool,
    before: &Side<'_>,
    after: &Side<'_>,
) -> SimulatedView {
    let owners = keys.iter().zip(before.owners().zip(after.owners()));
    let changes: Vec<_> = owners.filter(|(_, (from, to))| from != to).collect();
    let moved = changes.len();
    let shown = changes.into_iter().take(if listed { MOVES_MAX } else { 0 });
    let moves = shown.map(|(key, (from, to))| KeyMoved {
        key: KeyView::new(key),
        from: from.map(Into::into),
        to: to.map(Into::into),
    });
    let moves: Vec<_> = moves.collect();
    SimulatedView {
        epoch: before.ring.epoch(),
        keys: keys.len(),
        moved,
        moves_omitted: moved - moves.len(),
        moves,
        workers: worker_shares(keys.len(), before, after),
    }
}

/// Returns each worker's weight and share of the keys before and after a simulated ring change,
/// sorted by worker id. Includes the workers that join or leave.
fn worker_shares(keys: usize, before: &Side<'_>, after: &Side<'_>) -> Vec<WorkerShare> {
    let weights = (before.weights(), after.weights());
    let owned = (before.owned(), after.owned());
    let share = |owned: &BTreeMap<&str, usize>, id| {
        owned.get(id).map_or(0.0, |count| *count as f64 / keys as f64)
    };
    let ids: BTreeSet<&str> = weights.0.keys().chain(weights.1.keys()).copied().collect();
    ids.into_iter()
        .map(|id| WorkerShare {
            id: id.into(),
            weight_before: weights.0.get(id).copied().unwrap_or(0),
            weight_after: weights.1.get(id).copied().unwrap_or(0),
            share_before: share(&owned.0, id),
            share_after: share(&owned.1, id),
        })
        .collect()
}

/// Checks the number of keys and the length of each.
pub(crate) fn keys_within_limits(keys: &Keys) -> Result<(), ApiError> {
    if keys.len() > RING_KEYS_MAX {
        let detail = format!("the request has {} keys; the limit is {RING_KEYS_MAX}", keys.len());
        return Err(ApiError::too_large(detail));
    }
    keys.iter().try_for_each(key_within_limit).map_err(ApiError::from)
}

/// Checks the length of a key.
pub(crate) fn key_within_limit(key: &[u8]) -> Result<(), Invalid> {
    if key.len() > RING_KEY_BYTES_MAX {
        let why = format!("is {} bytes long; the limit is {RING_KEY_BYTES_MAX}", key.len());
        return Err(Invalid::new("key", why));
    }
    Ok(())
}
