//! Shard sets: every shard has exactly one worker.

mod failures;
mod handoff;
mod mass;
mod rollouts;
mod spreading;

use std::collections::BTreeMap;
use std::time::Duration;

use cluster_tests::client::NodeClient;
use cluster_tests::cluster::READY_WITHIN;
use cluster_tests::sets::{counts, shards};
use cluster_tests::wait::until;
use roster_wire::assignment::SetShardView;

/// Timeout for shards to be assigned and moved.
const PLANNED_WITHIN: Duration = Duration::from_secs(60);

/// Waits until every shard has a holder, and no handover or release is pending.
async fn wait_until_assigned(at: &NodeClient<'_>, set: &str, shards: usize, workers: usize) {
    until("all shards are assigned", PLANNED_WITHIN, async || {
        let now = counts(at, set).await.map_err(|e| e.to_string())?;
        let moving = now.pending + now.unassigned + now.deleted;
        let is_done =
            (now.shards, now.assigned, now.workers, moving) == (shards, shards, workers, 0);
        if is_done { Ok(()) } else { Err(format!("{now:?}")) }
    })
    .await;
}

/// Counts the shards of each worker.
fn loads(shards: &[SetShardView]) -> BTreeMap<&str, usize> {
    let mut loads = BTreeMap::new();
    for holder in shards.iter().filter_map(|shard| shard.holder.as_deref()) {
        *loads.entry(holder).or_default() += 1;
    }
    loads
}

/// Returns true if all workers hold the same number of shards, give or take one.
fn are_balanced(shards: &[SetShardView], workers: usize) -> bool {
    let loads = loads(shards);
    let least = shards.len() / workers;
    let most = shards.len().div_ceil(workers);
    loads.len() == workers && loads.values().all(|load| (least..=most).contains(load))
}

/// Returns the shards of a set by id. Waits for a leader if there is none.
async fn by_id(at: &NodeClient<'_>, set: &str) -> BTreeMap<String, SetShardView> {
    let shards = until("the shards are listed", READY_WITHIN, async || shards(at, set).await).await;
    shards.into_iter().map(|shard| (shard.shard.clone(), shard)).collect()
}
