//! Helper functions that call the shard set API.

use roster_client::Revision;
use roster_wire::assignment::{
    ReleaseBody, ReleaseView, ReleasedView, Releasing, SetShardView, WorkerView,
};
use roster_wire::list::SetShardList;
use roster_wire::scalar::Integer;
use roster_wire::shard_set::{CountsView, ShardSetBody, ShardSetView};

use crate::client::{ApiResponse, CallError, NodeClient};

/// Creates or replaces a shard set.
pub async fn put_set(at: &NodeClient<'_>, set: &str, workers: &str, apps: &[&str]) -> ApiResponse {
    let body = ShardSetBody {
        apps: Some(apps.iter().copied().map(Into::into).collect()),
        ..ShardSetBody::new(workers.parse().expect("an app"))
    };
    at.put(&format!("/v1/shard-sets/{set}"), &body).await.expect("the set is made")
}

/// Lists all shards, including deleted ones that a worker has not released yet.
pub async fn shards(at: &NodeClient<'_>, set: &str) -> Result<Vec<SetShardView>, CallError> {
    let path = format!("/v1/shard-sets/{set}/shards?deleted=true&limit=10000");
    let list: SetShardList = at.get(&path).await?.parse();
    assert_eq!(list.next_cursor, None, "the list should fit on one page");
    Ok(list.shards)
}

pub async fn counts(at: &NodeClient<'_>, set: &str) -> Result<CountsView, CallError> {
    Ok(at.get(&format!("/v1/shard-sets/{set}")).await?.parse::<ShardSetView>().counts)
}

pub async fn view(at: &NodeClient<'_>, set: &str, worker: &str) -> Result<WorkerView, CallError> {
    Ok(at.get(&format!("/v1/shard-sets/{set}/workers/{worker}")).await?.parse())
}

/// Releases shards on behalf of a worker; returns one result per shard.
pub async fn release(
    at: &NodeClient<'_>,
    set: &str,
    worker: &str,
    shards: &[(&str, Revision)],
) -> Result<Vec<ReleasedView>, CallError> {
    let shards = shards.iter().map(|(shard, fencing_token)| Releasing {
        shard: shard.parse().expect("a shard"),
        fencing_token: Integer(fencing_token.0),
        error: None,
    });
    let body = ReleaseBody { shards: shards.collect() };
    let path = format!("/v1/shard-sets/{set}/workers/{worker}/release");
    let response = at.send(at.request(reqwest::Method::POST, &path).json(&body)).await?;
    Ok(response.parse::<ReleaseView>().results)
}
