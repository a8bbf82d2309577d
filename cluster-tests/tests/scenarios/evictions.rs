//! An evicted or deregistered instance is removed exactly once on all nodes, together with its
//! shard.

use std::time::Duration;

use cluster_tests::client::{CallError, NodeClient};
use cluster_tests::history::{History, Sent, logged_removals, wait_for_removals};
use cluster_tests::load::{Load, Shape};
use cluster_tests::seed::Seed;
use cluster_tests::wait::until;
use cluster_tests::{apply, simulated};
use tokio::time::Instant;

use crate::three_nodes;

const TTL: Duration = Duration::from_secs(2);

#[apply(simulated)]
async fn a_silent_instance_is_evicted_with_its_shard_in_one_revision() {
    let mut seed = Seed::from_env("a_silent_instance");
    let cluster = three_nodes().start().await;
    let client = cluster.client();
    let history = History::new();
    let (_, followers) = cluster.leader_and_followers().await;
    let shape = Shape {
        app: "pay".into(),
        writers: 0,
        readers: 0,
        renewers: 3,
        renewer_ttl: TTL,
        lockers: 0,
    };
    let others = Load::start(&client, &history, &shape, &mut seed);

    let at = client.at(followers[0]);
    let mut sent = Sent::now();
    let registered = at.register("pay", "stops", "2s").await.expect("registered");
    let incarnation = history.registered(&registered, sent);
    for _ in 0..5 {
        sent = Sent::now();
        at.heartbeat("pay", "stops", registered.incarnation).await.expect("renewed");
        history.renewed(&incarnation, sent);
    }
    assert_eq!(read_presence(&client.at(1), "stops").await.expect("read").1, (true, true));

    // No further heartbeats. Each node is polled for the instance and its shard.
    let limit = TTL + Duration::from_secs(1);
    let mut gone_at = Vec::new();
    for node in cluster.ids() {
        let at = client.at(node);
        until("it is gone", limit.saturating_sub(sent.at.elapsed()), async || match read_presence(
            &at, "stops",
        )
        .await
        {
            Ok((_, (true, true))) => Err("it is there".to_owned()),
            Ok((revision, (false, false))) => {
                gone_at.push(revision);
                Ok(())
            }
            Ok((revision, half)) => panic!(
                "only the instance or only its shard is left at revision {revision}: {half:?}"
            ),
            Err(failed) => Err(failed.to_string()),
        })
        .await;
    }
    println!("evicted on all nodes {} ms after the last heartbeat", sent.at.elapsed().as_millis());
    assert!(sent.at.elapsed() >= TTL, "S4: evicted within its TTL");

    others.stop().await;
    cluster.converged().await;
    let removals = wait_for_removals(&cluster, cluster.ids().len()).await;
    assert_eq!(removals.len(), cluster.ids().len(), "one line per node: {removals:?}");
    assert!(
        removals.iter().all(|d| d.incarnation == incarnation && d.reason == "expired"),
        "{removals:?}"
    );
    let removed_at = removals[0].revision;
    assert!(gone_at.iter().all(|seen| *seen >= removed_at), "{gone_at:?} before {removed_at}");
    history.check(&cluster).await;
}

/// Returns a revision, and whether the instance and its shard exist at that revision. Retries the
/// two reads until both return the same revision.
async fn read_presence(at: &NodeClient<'_>, id: &str) -> Result<(u64, (bool, bool)), CallError> {
    loop {
        let (first, instances) = at.list("pay").await?;
        let (second, shards) = at.shards("pay").await?;
        if first == second {
            let instance = instances.iter().any(|instance| instance.id == id);
            let shard = shards.iter().any(|shard| shard.instance == id);
            return Ok((first, (instance, shard)));
        }
    }
}

#[apply(simulated)]
async fn a_deregistered_instance_disappears_with_its_shard_and_is_not_evicted_later() {
    let cluster = three_nodes().start().await;
    let client = cluster.client();
    let (leader, followers) = cluster.leader_and_followers().await;
    let registered = client.at(leader).register("pay", "leaves", "2s").await.expect("registered");
    let path = format!(
        "{}?incarnation={}",
        cluster_tests::client::instance("pay", "leaves"),
        registered.incarnation
    );
    let left = client.at(followers[0]).delete(&path).await.expect("left");
    for node in cluster.ids() {
        let (revision, presence) = read_presence(&client.at(node), "leaves").await.expect("read");
        assert!(revision >= left.revision);
        assert_eq!(presence, (false, false), "node {node}");
    }
    // Repeating the deregistration has no effect. The instance then registers again, and must not
    // be evicted when the TTL of its first registration runs out.
    let again = client.at(followers[1]).delete(&path).await.expect_err("is rejected");
    assert_eq!(again.code(), "unknown-instance");
    let next = client.at(leader).register("pay", "leaves", "1m").await.expect("registered again");
    assert!(next.incarnation > registered.incarnation);
    let ttl_over = Instant::now() + Duration::from_secs(3);
    until("the first incarnation's TTL is over", Duration::from_secs(5), async || {
        let (_, presence) = read_presence(&client.at(leader), "leaves").await.expect("read");
        assert_eq!(presence, (true, true), "the new incarnation was evicted");
        if Instant::now() > ttl_over { Ok(()) } else { Err("not yet") }
    })
    .await;
    let removals = logged_removals(&cluster);
    assert_eq!(removals.len(), cluster.ids().len(), "{removals:?}");
    assert!(removals.iter().all(|d| d.revision == left.revision), "{removals:?}");
}
