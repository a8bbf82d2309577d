//! Builds the commands that release shards or report them ready, and the results for each shard.

use roster_probes::limit;
use roster_registry::command::{ReadyShards, Rejection, Release, ReleasedBy, SHARD_SETTINGS_SINCE};
use roster_registry::limits::{COMMAND_BYTES_MAX, SHARD_ERROR_BYTES_MAX};
use roster_registry::names::{InstanceId, Revision, ShardId, ShardSetName};
use roster_wire::assignment::{ReleasedView, Releasing};
use roster_wire::batch::ItemFailed;
use serde::Serialize;
use smol_str::SmolStr;

use crate::error::ApiError;

/// Bytes to reserve in each log entry for the fields other than the shards, such as the names of
/// the shard set and of the worker.
const OVERHEAD_BYTES: usize = 4 * 1024;

/// Returns the commands that release `shards`. A cluster that cannot record errors yet gets none,
/// so that the shards are released nevertheless.
pub fn release_commands(
    set: &ShardSetName,
    by: &ReleasedBy,
    shards: Vec<Releasing>,
    cluster_version: u32,
) -> Vec<Release> {
    let items = shards.into_iter().map(|Releasing { shard, fencing_token, error }| {
        let error = error.filter(|_| cluster_version >= SHARD_SETTINGS_SINCE);
        let error = error.map(|error| (shard.clone(), one_line(&error)));
        ((shard, Revision(fencing_token.0)), error)
    });
    let command = |items: Vec<_>| {
        let (shards, errors): (_, Vec<_>) = items.into_iter().unzip();
        let errors = errors.into_iter().flatten().collect();
        Release { set: set.clone(), by: by.clone(), shards, errors }
    };
    entries(items).into_iter().map(command).collect()
}

/// Returns the commands that report `worker` ready for `shards` after `delay_ms`.
pub fn ready_commands(
    set: &ShardSetName,
    worker: &InstanceId,
    shards: Vec<(ShardId, Revision)>,
    delay_ms: u64,
) -> Vec<ReadyShards> {
    let command =
        |shards| ReadyShards { set: set.clone(), worker: worker.clone(), shards, delay_ms };
    entries(shards.into_iter()).into_iter().map(command).collect()
}

/// Truncates a worker's error, and replaces its control characters with spaces.
fn one_line(error: &str) -> SmolStr {
    let start = &error[..error.floor_char_boundary(SHARD_ERROR_BYTES_MAX)];
    start.chars().map(|c| if c.is_control() { ' ' } else { c }).collect()
}

/// Splits the items of a request into groups that each fit into one log entry. Always returns at
/// least one group, which may be empty.
fn entries<T: Serialize>(items: impl Iterator<Item = T>) -> Vec<Vec<T>> {
    let mut entries = vec![Vec::new()];
    let mut bytes = OVERHEAD_BYTES;
    for item in items {
        let item_bytes = rmp_serde::to_vec_named(&item).map_or(COMMAND_BYTES_MAX, |b| b.len());
        match entries.last_mut() {
            Some(entry) if entry.is_empty() || bytes + item_bytes <= limit!(COMMAND_BYTES_MAX) => {
                entry.push(item);
            }
            _ => {
                entries.push(vec![item]);
                bytes = OVERHEAD_BYTES;
            }
        }
        bytes += item_bytes;
    }
    entries
}

pub(crate) fn released_view(
    shard: &ShardId,
    result: Result<Result<(), Rejection>, ItemFailed>,
) -> ReleasedView {
    let mut view = ReleasedView { shard: shard.as_str().into(), ..ReleasedView::default() };
    let failed = match result {
        Ok(Ok(())) => return view,
        Ok(Err(rejection)) => {
            if let Rejection::StaleToken { current, holder } = &rejection {
                view.holder = Some(holder.as_ref().map(ToString::to_string));
                view.fencing_token = Some(*current);
            }
            ItemFailed::from(&ApiError::from(rejection))
        }
        Err(failed) => failed,
    };
    view.code = Some(failed.code);
    view.detail = Some(failed.detail);
    view.outcome = Some(failed.outcome);
    view
}
