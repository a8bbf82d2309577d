//! Shards move between workers step by step; invalid releases are rejected.

use cluster_tests::client::{Client, NodeClient, instance};
use cluster_tests::cluster::Cluster;
use cluster_tests::sets::{put_set, release, shards, view};
use cluster_tests::wait::{holds_throughout, until};
use cluster_tests::{apply, simulated};
use roster_client::Revision;
use roster_wire::assignment::HeldShard;
use roster_wire::error::Code;
use std::time::Duration;

use super::{PLANNED_WITHIN, wait_until_assigned};
use crate::three_nodes;

const SET: &str = "poll";
const SHARDS: usize = 4;

/// Creates a set with one worker that holds all shards.
async fn one_worker(cluster: &Cluster, client: &Client) -> Vec<HeldShard> {
    let at = client.at(cluster.leader().await);
    at.register("fetchers", "old", "10m").await.expect("registered");
    put_set(&at, SET, "fetchers", &["pay"]).await;
    for i in 0..SHARDS {
        at.register("pay", &format!("t{i}"), "10m").await.expect("registered");
    }
    wait_until_assigned(&at, SET, SHARDS, 1).await;
    view(&at, SET, "old").await.expect("a view").shards
}

/// Waits until a worker is asked to release exactly `count` of its shards; returns these shards.
async fn wait_for_revocation(at: &NodeClient<'_>, worker: &str, count: usize) -> Vec<HeldShard> {
    until("shards are being revoked", PLANNED_WITHIN, async || {
        let view = view(at, SET, worker).await.map_err(|e| e.to_string())?;
        let revoked: Vec<_> = view.shards.iter().filter(|held| held.revoking).cloned().collect();
        if revoked.len() == count { Ok(revoked) } else { Err(format!("{view:?}")) }
    })
    .await
}

#[apply(simulated)]
async fn a_new_worker_gets_shards_only_after_their_release() {
    let cluster = three_nodes().start().await;
    let client = cluster.client();
    let first = one_worker(&cluster, &client).await;
    let (leader, followers) = cluster.leader_and_followers().await;
    let at = client.at(followers[0]);
    at.register("fetchers", "new", "10m").await.expect("registered");
    let revoked = wait_for_revocation(&at, "old", SHARDS / 2).await;
    holds_throughout(
        "the new worker gets no shard early",
        Duration::from_millis(300),
        async || {
            let new = view(&client.at(leader), SET, "new").await.map_err(|e| e.to_string())?;
            if new.shards.is_empty() { Ok(()) } else { Err(format!("{new:?}")) }
        },
    )
    .await;

    // Release three shards: one with an old fencing token, one that the worker does not hold, and
    // one with its valid fencing token.
    let good = &revoked[0];
    let late = &revoked[1];
    let releases = [
        (&*late.shard, Revision(late.fencing_token.0 - 1)),
        ("pay/none", Revision(1)),
        (&*good.shard, good.fencing_token),
    ];
    let results = release(&client.at(followers[1]), SET, "old", &releases).await.expect("results");
    assert_eq!(results.len(), 3, "{results:?}");
    assert_eq!(results[0].code, Some(Code::StaleToken), "{results:?}");
    assert_eq!(results[0].holder, Some(Some("old".into())), "{results:?}");
    assert_eq!(results[0].fencing_token, Some(late.fencing_token), "{results:?}");
    assert!(results[1].code.is_some(), "{results:?}");
    assert!(results[2].code.is_none(), "{results:?}");
    for node in cluster.ids() {
        let at = client.at(node);
        let new = view(&at, SET, "new").await.expect("a view").shards;
        assert_eq!(new.len(), 1, "node {node}");
        assert!(new[0].shard == good.shard && new[0].fencing_token > good.fencing_token, "{new:?}");
        let old = view(&at, SET, "old").await.expect("a view").shards;
        assert_eq!(old.len(), SHARDS - 1, "node {node}");
        assert!(old.contains(late), "node {node}: {old:?}");
        let unchanged = first.iter().filter(|held| old.contains(held)).count();
        assert_eq!(unchanged, SHARDS / 2, "the remaining shards changed: {old:?}");
    }
    // Repeating the release changes nothing: the shard has a new holder.
    let again =
        release(&at, SET, "old", &[(&good.shard, good.fencing_token)]).await.expect("results");
    assert_eq!(again[0].code, Some(Code::StaleToken), "{again:?}");
    assert_eq!(again[0].holder, Some(Some("new".into())), "{again:?}");
}

#[apply(simulated)]
async fn a_deleted_shard_remains_until_its_worker_releases_it() {
    let cluster = three_nodes().start().await;
    let client = cluster.client();
    one_worker(&cluster, &client).await;
    let (leader, followers) = cluster.leader_and_followers().await;
    let at = client.at(followers[0]);
    at.delete(&instance("pay", "t0")).await.expect("it leaves");
    let revoked = wait_for_revocation(&client.at(leader), "old", 1).await;
    assert_eq!(revoked[0].shard, "pay/t0");
    for node in cluster.ids() {
        let listed = shards(&client.at(node), SET).await.expect("shards");
        let deleted: Vec<_> =
            listed.iter().filter(|s| s.deleted).map(|s| s.shard.as_str()).collect();
        assert_eq!(deleted, ["pay/t0"], "node {node}");
    }
    release(&at, SET, "old", &[("pay/t0", revoked[0].fencing_token)]).await.expect("results");
    wait_until_assigned(&client.at(leader), SET, SHARDS - 1, 1).await;
}

#[apply(simulated)]
async fn the_app_of_a_sets_workers_cannot_be_deleted_while_the_set_is_there() {
    let cluster = three_nodes().start().await;
    let client = cluster.client();
    one_worker(&cluster, &client).await;
    let (leader, followers) = cluster.leader_and_followers().await;
    for node in [leader, followers[0]] {
        let rejected = client.at(node).delete("/v1/apps/fetchers?cascade=true").await;
        let rejected = rejected.expect_err("it is in use");
        assert_eq!((rejected.status(), rejected.code()), (Some(409), "app-in-use"), "{rejected}");
        assert!(
            rejected.problem().detail.contains(SET),
            "the error does not name the shard set: {rejected}"
        );
    }
    wait_until_assigned(&client.at(leader), SET, SHARDS, 1).await;
    client.at(followers[1]).delete(&format!("/v1/shard-sets/{SET}")).await.expect("deleted");
    client.at(leader).delete("/v1/apps/fetchers?cascade=true").await.expect("deleted");
}
