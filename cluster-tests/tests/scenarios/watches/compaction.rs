//! Compaction: a watch whose next changes are no longer retained reports this, and never skips
//! changes silently.

use cluster_tests::cluster::{Plan, READY_WITHIN};
use cluster_tests::wait::until;
use cluster_tests::watch::{Form, Interest, Line, Listener, Stream, WatchHistory};
use cluster_tests::{apply, simulated};

use super::{listen_up_to, next, put_many, reference, register};
use crate::three_nodes;

/// Number of recent changes that a node keeps in memory for watches: the smallest allowed setting.
const CACHE_SIZE: usize = 64;

/// Number of log entries to write. Their events are far larger than a connection's buffers and the
/// watch cache.
const ENTRIES: usize = 30;

/// Number of instances per log entry, and bytes of metadata per instance. Together they come close
/// to the size limit of an entry.
const INSTANCES: usize = 15;
const BYTES: usize = 15_000;

fn small_watch_cache() -> Plan {
    three_nodes()
        .set("--watch-cache-size", CACHE_SIZE)
        .set("--watch-cache-mib", 1)
        .set("--history-mib", 0)
}

#[apply(simulated)]
async fn a_watch_from_a_compacted_revision_is_rejected_or_gets_the_initial_state() {
    let cluster = small_watch_cache().start().await;
    let client = cluster.client();
    let old = register(&client, 1, "pay", "old").await;
    let mut newest = old;
    for i in 0..2 * CACHE_SIZE {
        newest = register(&client, 1, "pay", &format!("i{i}")).await;
    }
    cluster.converged().await;
    for node in cluster.ids() {
        let at = client.at(node);
        let rejected = Stream::open(&at, &format!("from={old}"), Form::Lines).await.err();
        let rejected = rejected.expect("it is compacted");
        assert_eq!((rejected.status(), rejected.code()), (Some(410), "compacted"), "{rejected}");
        let restart_from = rejected.problem().body["restart_from"].as_u64().expect("a revision");
        assert!(restart_from >= newest, "from {restart_from} on it would be rejected again");

        for form in [Form::Lines, Form::Sse] {
            let query = format!("from={old}&restart=initial-state");
            let mut stream = Stream::open(&at, &query, form).await.expect("a stream");
            let mut listener = Listener::new(format!("node {node}"), Interest::all(), Some(old));
            let first = next(&mut stream).await;
            assert!(matches!(first, Line::Compacted { .. }), "{first:?}");
            listener.take(first);
            assert!(listen_up_to(&mut stream, &mut listener, newest).await);
            let initial_events = &listener.snapshots()[0].events;
            let instances = initial_events.iter().filter(|e| e["kind"] == "instance").count();
            assert_eq!(instances, 1 + 2 * CACHE_SIZE, "node {node}");
        }
    }
}

#[apply(simulated)]
async fn a_stalled_watch_ends_with_an_announcement_when_its_events_are_compacted() {
    let cluster = small_watch_cache().start().await;
    let client = cluster.client();
    let (writer, followers) = cluster.leader_and_followers().await;
    let watched = followers[0];
    let first = put_many(&client, writer, "pay", INSTANCES, BYTES, 0).await;
    let watch_history = WatchHistory::new();
    let reference = reference(&client, writer, &watch_history).await;

    let address = cluster.api(watched);
    let mut ending = Stream::open_small(address, &format!("from={first}&wait=1m")).await;
    let query = format!("from={first}&wait=1m&restart=initial-state");
    let mut restarting = Stream::open_small(address, &query).await;
    for round in 1..ENTRIES {
        put_many(&client, writer, "pay", INSTANCES, BYTES, round).await;
    }
    let last = register(&client, writer, "pay", "last").await;
    cluster.converged().await;

    let mut listener = Listener::new("the ended one", Interest::all(), Some(first));
    assert!(
        !listen_up_to(&mut ending, &mut listener, last).await,
        "the stream should have been compacted"
    );
    assert!(listener.is_compacted());
    watch_history.record(listener);

    let mut listener = Listener::new("the restarted one", Interest::all(), Some(first));
    assert!(listen_up_to(&mut restarting, &mut listener, last).await, "the stream ended");
    assert_eq!(listener.snapshots().len(), 1, "there was no second initial state");
    let list = client.at(watched).get("/v1/apps/pay/instances?limit=10000").await.expect("listed");
    watch_history.listed(watched, "pay", &list.json());
    // The stream continues after the initial state.
    let end = register(&client, writer, "pay", "end").await;
    assert!(listen_up_to(&mut restarting, &mut listener, end).await, "the stream ended");
    watch_history.record(listener);
    reference.ends_at(end).await;
    let checked = watch_history.check();
    assert!(checked.lists == 1 && checked.snapshots == 2, "{checked:?}");
    assert!(checked.covered.1 >= end, "{checked:?}");
}

/// The history is truncated while a watch reads it.
#[apply(simulated)]
async fn truncating_the_history_never_hides_events_from_a_running_watch() {
    let cluster = three_nodes()
        .set("--watch-cache-size", CACHE_SIZE)
        // So large that only the number of changes limits the cache.
        .set("--watch-cache-mib", 512)
        .set("--history-retention", "1s")
        .start()
        .await;
    let client = cluster.client();
    let (writer, followers) = cluster.leader_and_followers().await;
    let watched = followers[0];
    let first = put_many(&client, writer, "pay", INSTANCES, BYTES, 0).await;
    let watch_history = WatchHistory::new();
    let reference = reference(&client, writer, &watch_history).await;
    for round in 1..ENTRIES {
        put_many(&client, writer, "pay", INSTANCES, BYTES, round).await;
    }
    cluster.converged().await;
    let address = cluster.api(watched);
    let mut streams = Vec::new();
    for query in ["", "&restart=initial-state"] {
        let from = first + streams.len() as u64;
        let stream = Stream::open_small(address, &format!("from={from}{query}")).await;
        streams.push((
            stream,
            Listener::new(format!("from {from}{query}"), Interest::all(), Some(from)),
        ));
    }
    let mut last = 0;
    until("the oldest revision is compacted", READY_WITHIN, async || {
        last = register(&client, writer, "pay", "more").await;
        match Stream::open(&client.at(watched), &format!("from={first}"), Form::Lines).await {
            Err(rejected) if rejected.code() == "compacted" => Ok(()),
            Err(other) => panic!("{other}"),
            Ok(_) => Err("it is available"),
        }
    })
    .await;
    for (mut stream, mut listener) in streams {
        let all = listen_up_to(&mut stream, &mut listener, last).await;
        assert!(all || listener.is_end_announced(), "the stream ended unannounced");
        watch_history.record(listener);
    }
    reference.ends_at(last).await;
    watch_history.check();
}
