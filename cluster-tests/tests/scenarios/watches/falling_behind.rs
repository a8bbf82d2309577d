//! Tests of watches on a node that was paused. In one test, the pause is so long that the node has
//! to catch up from a snapshot.

use std::time::Duration;

use cluster_tests::cluster::{Cluster, READY_WITHIN};
use cluster_tests::wait::until;
use cluster_tests::watch::{Form, Interest, Listener, Stream, WatchHistory};
use cluster_tests::{apply, simulated};

use super::{listen_up_to, reference, register, resume_from_each_revision, watch_from_snapshot};
use crate::{newest_snapshot, three_nodes};

/// Number of snapshots that the leader writes during the follower's first pause. The number doubles
/// with each further pause.
const SNAPSHOTS_MISSED: usize = 5;

/// Number of writes between two checks for a new snapshot.
const WRITES_AT_ONCE: usize = 20;

/// Maximum number of pauses to make a node catch up from a snapshot. The node needs a snapshot only
/// if it has missed more entries than the leader's log keeps.
const SLEEPS_MAX: usize = 5;

#[apply(simulated)]
async fn watchers_of_a_node_that_skipped_to_a_snapshot_learn_that_they_missed_events() {
    let cluster = three_nodes().snapshot_every(40).start().await;
    let client = cluster.client();
    let watch_history = WatchHistory::new();
    let (writer, followers) = cluster.leader_and_followers().await;
    let asleep = followers[0];
    let awake = followers[1];
    let before = register(&client, writer, "pay", "before").await;
    cluster.converged().await;
    let reference = reference(&client, awake, &watch_history).await;
    let mut watches = Vec::new();
    for (query, interest) in [
        ("", Interest::all()),
        ("&restart=initial-state", Interest::all()),
        ("&app=pay", Interest::app("pay")),
        ("&app=idle", Interest::app("idle")),
    ] {
        // Watches that do not accept stale data are ended when the node is paused.
        let query = format!("from={before}{query}&consistency=stale");
        let stream = Stream::open(&client.at(asleep), &query, Form::Lines).await.expect("a stream");
        watches.push((stream, Listener::new(query, interest, Some(before))));
    }

    sleeps_until_it_needs_a_snapshot(&cluster, asleep, writer).await;
    let idle = register(&client, writer, "idle", "a").await;
    let after = register(&client, writer, "pay", "after").await;
    cluster.converged().await;
    reference.ends_at(after).await;

    for (mut stream, mut listener) in watches {
        let upto = if listener.run().interest == Interest::app("idle") { idle } else { after };
        if !listen_up_to(&mut stream, &mut listener, upto).await {
            assert!(listener.is_compacted(), "the stream ended, but not because of compaction");
        }
        watch_history.record(listener);
    }
    // A new watch from any of these revisions must either deliver all later changes or be rejected
    // as `compacted`.
    let rejected = resume_from_each_revision(&client, asleep, before..=after, &watch_history).await;
    println!("{rejected} of {} revisions were rejected", after - before + 1);
    let checked = watch_history.check();
    assert!(checked.covered.1 >= after, "{checked:?}");
}

/// Pauses and resumes the node `asleep`, for longer each time, until it has to catch up from a
/// snapshot. A short pause may not be enough, because the leader does not purge log entries that it
/// is still sending to the node.
async fn sleeps_until_it_needs_a_snapshot(cluster: &Cluster, asleep: u64, writer: u64) {
    let client = cluster.client();
    let received = || cluster.last_log(asleep).matches("snapshot received").count();
    // The node may already have received the cluster's first snapshot at startup. Count only later
    // snapshots.
    let first = received();
    for sleep in 0..SLEEPS_MAX {
        cluster.pause(asleep);
        let mut last = 0;
        for _ in 0..SNAPSHOTS_MISSED << sleep {
            last = write_until_there_is_another_snapshot(cluster, writer).await;
        }
        cluster.resume_node(asleep);
        until("it has caught up", READY_WITHIN, async || {
            let applied = client.at(asleep).node().await.map_err(|e| e.to_string())?.applied;
            if applied >= last { Ok(()) } else { Err(format!("{applied} of {last}")) }
        })
        .await;
        if received() > first {
            return println!("caught up from a snapshot after pause {}", sleep + 1);
        }
    }
    panic!("the node never needed a snapshot");
}

/// Writes until the node has a new snapshot; returns the last revision.
async fn write_until_there_is_another_snapshot(cluster: &Cluster, writer: u64) -> u64 {
    let client = cluster.client();
    let snapshots = cluster.data_dir(writer).join("snapshots");
    let before = newest_snapshot(&snapshots);
    until("there is another snapshot", READY_WITHIN, async || {
        let mut last = 0;
        for i in 0..WRITES_AT_ONCE {
            let app = ["pay", "orders"][i % 2];
            last = register(&client, writer, app, &format!("i{i}")).await;
        }
        if newest_snapshot(&snapshots) > before { Ok(last) } else { Err("there is none") }
    })
    .await
}

#[apply(simulated)]
async fn watchers_of_a_briefly_paused_node_get_every_event() {
    let cluster = three_nodes().start().await;
    let client = cluster.client();
    let watch_history = WatchHistory::new();
    let (writer, followers) = cluster.leader_and_followers().await;
    let reference = reference(&client, writer, &watch_history).await;
    let (mut stream, mut listener) = watch_from_snapshot(&client, followers[0]).await;
    cluster.pause(followers[0]);
    let mut last = 0;
    for i in 0..50 {
        last = register(&client, writer, "pay", &format!("i{i}")).await;
    }
    let quiet = stream.next_within(Duration::from_millis(100)).await;
    assert!(quiet.is_none(), "a paused node sent {quiet:?}");
    cluster.resume_node(followers[0]);
    assert!(listen_up_to(&mut stream, &mut listener, last).await, "the stream ended");
    reference.ends_at(last).await;
    assert_eq!(listener.run().revisions.len(), 50);
    watch_history.record(listener);
    watch_history.check();
}
