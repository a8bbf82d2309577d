//! Clients that do not read their watches cost a node little memory. Later they get all events, or
//! learn that they missed some.

use cluster_tests::cluster::Plan;
use cluster_tests::watch::{Interest, Listener, Stream, WatchHistory};
use cluster_tests::{apply, simulated};
use futures::future::join_all;

use super::{listen_up_to, put_many, reference, register, written_to_history};
use crate::three_nodes;

const READERS: usize = 8;

const MIB: u64 = 1 << 20;

/// The test with many stalled watchers writes `ENTRIES` log entries. Each updates `INSTANCES`
/// instances with `BYTES` of metadata each. Together, their events are many times larger than what
/// a node keeps in memory for its watchers.
const ENTRIES: usize = 64;
const INSTANCES: usize = 15;
const BYTES: usize = 15_000;

/// Numbers of large and of small changes in the tests with a single slow client. The large changes
/// fill the buffers of the client's connection. In one test, the small changes then overflow the
/// node's in-memory cache of recent changes, so the watch has to continue from the history on disk.
const LARGE_CHANGES: usize = 18;
const SMALL_CHANGES: usize = 96;
const AT_ONCE: usize = 48;

/// Limit for the memory that all slow clients together may cost a node.
const EXTRA_BYTES_MAX: u64 = 6 * MIB;

/// A watcher's queue holds a sixteenth of the watch cache: here, a few of the large changes.
fn small_queues() -> Plan {
    three_nodes().set("--watch-cache-mib", 16)
}

#[tokio::test]
async fn stalled_watchers_cost_little_memory_and_learn_that_they_missed_events() {
    let cluster = three_nodes().set("--watch-cache-mib", 1).set("--history-mib", 0).start().await;
    let client = cluster.client();
    let watch_history = WatchHistory::new();
    let (writer, followers) = cluster.leader_and_followers().await;
    let watched = followers[0];
    let unwatched = followers[1];
    let mut first = 0;
    for round in 0..3 {
        first = put_many(&client, writer, "pay", INSTANCES, BYTES, round).await;
    }
    cluster.converged().await;
    let reference = reference(&client, writer, &watch_history).await;
    let mut readers = Vec::new();
    for _ in 0..READERS {
        readers.push(Stream::open_small(cluster.api(watched), &format!("from={first}")).await);
    }
    for round in 3..ENTRIES {
        put_many(&client, writer, "pay", INSTANCES, BYTES, round).await;
    }
    let end = register(&client, writer, "pay", "end").await;
    cluster.converged().await;

    let memory = async |node| client.at(node).node().await.expect("status").memory_bytes;
    let with = memory(watched).await;
    let without = memory(unwatched).await;
    println!(
        "memory with {READERS} stalled watchers: {} MiB, without: {} MiB, after {} MiB of changes",
        with / MIB,
        without / MIB,
        (ENTRIES * INSTANCES * BYTES) as u64 / MIB
    );
    assert!(
        with <= without + EXTRA_BYTES_MAX,
        "{with} bytes with stalled watchers, {without} without"
    );

    let mut complete = 0;
    for (number, mut stream) in readers.into_iter().enumerate() {
        let mut listener = Listener::new(format!("reader {number}"), Interest::all(), Some(first));
        if listen_up_to(&mut stream, &mut listener, end).await {
            complete += 1;
        } else {
            assert!(listener.is_end_announced(), "the stream ended unannounced");
        }
        watch_history.record(listener);
    }
    println!("{complete} of {READERS} received everything");
    reference.ends_at(end).await;
    assert!(watch_history.check().covered.1 >= end);
}

#[apply(simulated)]
async fn a_watcher_that_resumes_reading_in_time_gets_everything_from_the_cache() {
    resume_reading_in_time(small_queues().set("--history-mib", 0), false).await;
}

#[apply(simulated)]
async fn a_watcher_that_resumes_reading_in_time_gets_everything_from_the_history() {
    resume_reading_in_time(small_queues().set("--watch-cache-size", 64), true).await;
}

async fn resume_reading_in_time(plan: Plan, has_history: bool) {
    let cluster = plan.start().await;
    let client = cluster.client();
    let watch_history = WatchHistory::new();
    let (writer, followers) = cluster.leader_and_followers().await;
    let first = put_many(&client, writer, "pay", INSTANCES, BYTES, 0).await;
    let reference = reference(&client, writer, &watch_history).await;
    let address = cluster.api(followers[0]);
    let mut stream = Stream::open_small(address, &format!("from={first}&wait=10s")).await;
    for round in 1..=LARGE_CHANGES {
        put_many(&client, writer, "pay", INSTANCES, BYTES, round).await;
    }
    // Write concurrently to finish quickly: a node closes a watch whose client reads nothing for
    // ten seconds.
    let mut end = 0;
    for _ in 0..SMALL_CHANGES / AT_ONCE {
        let ids: Vec<_> = (0..AT_ONCE).map(|n| format!("small-{n}")).collect();
        let changes = ids.iter().map(|id| register(&client, writer, "orders", id));
        end = join_all(changes).await.into_iter().max().expect("some").max(end);
        if has_history {
            written_to_history(&client, followers[0], end).await;
        }
    }
    let mut listener = Listener::new("the slow reader", Interest::all(), Some(first));
    assert!(listen_up_to(&mut stream, &mut listener, end).await, "the node ended the stream");
    assert_eq!(listener.run().revisions.len(), LARGE_CHANGES + SMALL_CHANGES);
    watch_history.record(listener);
    reference.ends_at(end).await;
    watch_history.check();
}
