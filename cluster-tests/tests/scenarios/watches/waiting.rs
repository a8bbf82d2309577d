//! Watches at nodes that lag behind, stop or crash. They wait, or resume at another node.

use std::time::Duration;

use cluster_tests::client::Client;
use cluster_tests::cluster::READY_WITHIN;
use cluster_tests::wait::until;
use cluster_tests::watch::{Form, Interest, Line, Listener, Stream, WatchHistory};
use cluster_tests::{apply, simulated};

use super::{
    LINE_TIMEOUT, is_put_of, listen_up_to, next, register, watch_after, watch_from_snapshot,
};
use crate::{newest_snapshot, three_nodes};

/// Number of log entries after which node 1 writes a snapshot. Snapshots are staggered, so node 2
/// waits for one more entry and node 3 for two more.
const SNAPSHOT_EVERY: u64 = 10;

/// A client can only know revisions that its cluster has reached, so a higher revision must come
/// from another cluster that ran at the same addresses. The node responds with `compacted` instead
/// of waiting for that revision, which makes the client start over.
#[apply(simulated)]
async fn a_revision_that_the_cluster_has_not_reached_is_immediately_reported_as_compacted() {
    let mut cluster = three_nodes().start().await;
    let client = cluster.client();
    let now = register(&client, 1, "pay", "first").await;
    cluster.converged().await;
    let is_current =
        |revision: Option<u64>| revision.is_some_and(|r| (now..now + 1_000).contains(&r));
    let from = now + 1_000;
    for node in cluster.ids() {
        let query = format!("from={from}&wait=10m");
        let rejected = Stream::open(&client.at(node), &query, Form::Lines).await.err();
        let rejected = rejected.expect("it is not there");
        assert_eq!((rejected.status(), rejected.code()), (Some(410), "compacted"), "{rejected}");
        assert!(is_current(rejected.problem().body["restart_from"].as_u64()), "{rejected:?}");
    }

    // Without a majority, node 1 cannot find out whether the cluster has reached revision `from`.
    // So it waits for that revision and times out.
    cluster.kill(2);
    cluster.kill(3);
    let query = format!("from={from}&wait=200ms&consistency=stale");
    let rejected = Stream::open(&client.at(1), &query, Form::Lines).await.err();
    let rejected = rejected.expect("it does not come");
    assert_eq!((rejected.status(), rejected.code()), (Some(504), "timeout"), "{rejected}");
    assert!(is_current(rejected.problem().body["revision"].as_u64()), "{rejected:?}");
}

#[apply(simulated)]
async fn a_watch_at_a_node_that_lags_behind_waits_for_its_revision() {
    let cluster = three_nodes().start().await;
    let client = cluster.client();
    let (leader, followers) = cluster.leader_and_followers().await;
    let behind = followers[0];
    cluster.pause(behind);
    let mut from = 0;
    for i in 0..200 {
        from = register(&client, leader, "pay", &format!("i{i}")).await;
    }
    let stream = tokio::spawn(open(client.clone(), behind, format!("from={from}&wait=10s")));
    cluster.resume_node(behind);
    let mut stream = stream.await.expect("it did not panic");
    let after = register(&client, leader, "pay", "after").await;
    let mut listener = Listener::new(format!("node {behind}"), Interest::all(), Some(from));
    assert!(listen_up_to(&mut stream, &mut listener, after).await);
    let received: Vec<_> = listener.run().revisions.keys().copied().collect();
    assert_eq!(received, [after]);
}

async fn open(client: Client, node: u64, query: String) -> Stream {
    Stream::open(&client.at(node), &query, Form::Lines).await.expect("a stream")
}

/// If the snapshot contains all log entries, the node has none to apply after the restart. So a
/// watch must not wait for one.
#[apply(simulated)]
async fn a_node_restarted_from_a_complete_snapshot_serves_watches_immediately() {
    let mut cluster = three_nodes().set("--snapshot-every", SNAPSHOT_EVERY).start().await;
    let client = cluster.client();
    let (leader, followers) = cluster.leader_and_followers().await;
    let node = followers[0];
    let snapshots = cluster.data_dir(node).join("snapshots");
    let due_after = SNAPSHOT_EVERY + node - 1;
    let mut written = 0;
    until("the snapshot contains all applied entries", READY_WITHIN, async || {
        let newest = newest_snapshot(&snapshots).expect("a cluster begins with one");
        let applied = client.at(node).node().await.map_err(|e| e.to_string())?.applied;
        match applied.max(written) - newest {
            0 => return Ok(()),
            // Enough entries were written to trigger the next snapshot. Only wait for it: a further
            // write could come too late to be included.
            new if new >= due_after => {}
            _ => written = register(&client, leader, "pay", "i").await,
        }
        Err(format!("{newest} of {applied}"))
    })
    .await;
    cluster.stop(node).await;
    cluster.start(node, &[]);
    cluster.ready().await;
    let applied = client.at(node).node().await.expect("it responds").applied;
    let query = format!("from={applied}&wait=100ms");
    drop(Stream::open(&client.at(node), &query, Form::Lines).await.expect("the watch starts"));
}

#[apply(simulated)]
async fn invalid_watch_parameters_are_rejected_immediately() {
    let cluster = three_nodes().nodes(1).start().await;
    let client = cluster.client();
    for (query, code) in [
        ("from=-1", "invalid-from"),
        ("from=x", "invalid-from"),
        ("kind=instances", "invalid-kind"),
        ("wait=11m", "invalid-wait"),
        ("restart=list", "invalid-restart"),
        ("form=1", "unknown-field"),
    ] {
        let rejected = Stream::open(&client.at(1), query, Form::Lines).await.err();
        let rejected = rejected.unwrap_or_else(|| panic!("{query} was accepted"));
        assert_eq!((rejected.status(), rejected.code()), (Some(400), code), "{query}: {rejected}");
    }
}

#[apply(simulated)]
async fn a_stopping_node_ends_its_watches_and_another_node_resumes_them() {
    let mut cluster = three_nodes().start().await;
    let client = cluster.client();
    let (leader, followers) = cluster.leader_and_followers().await;
    let watch_history = WatchHistory::new();
    for stopped in [followers[0], leader] {
        let others: Vec<_> = cluster.ids().into_iter().filter(|id| *id != stopped).collect();
        let (mut reference, mut reference_listener) = watch_from_snapshot(&client, others[0]).await;
        let (mut stream, mut listener) = watch_from_snapshot(&client, stopped).await;
        let before = register(&client, others[1], "pay", &format!("before-{stopped}")).await;
        assert!(listen_up_to(&mut stream, &mut listener, before).await);

        cluster.stop(stopped).await;
        while let Some(Ok(line)) = stream.next_within(LINE_TIMEOUT).await {
            listener.take(line);
        }
        assert!(listener.is_over(), "the end was not announced");
        let position = listener.upto().expect("it has a position");
        watch_history.record(listener);

        cluster.leader().await;
        let after = register(&client, others[1], "pay", &format!("after-{stopped}")).await;
        let (mut resumed, mut listener) = watch_after(&client, others[1], position).await;
        assert!(listen_up_to(&mut resumed, &mut listener, after).await);
        assert!(listen_up_to(&mut reference, &mut reference_listener, after).await);
        watch_history.record(listener);
        watch_history.record(reference_listener);
        cluster.start(stopped, &[]);
        cluster.ready().await;
    }
    watch_history.check();
}

/// The test acts like a browser's `EventSource`, which sends `Last-Event-ID` when it reconnects.
#[apply(simulated)]
async fn after_a_crash_of_the_watched_node_last_event_id_resumes_at_another() {
    let mut cluster = three_nodes().start().await;
    let client = cluster.client();
    let (writer, followers) = cluster.leader_and_followers().await;
    let watched = followers[0];
    let third = followers[1];
    let mut stream = Stream::open(&client.at(watched), "", Form::Sse).await.expect("a stream");
    let mut listener = Listener::new(format!("node {watched}"), Interest::all(), None);
    while listener.upto().is_none() {
        listener.take(next(&mut stream).await);
    }
    let seen = register(&client, writer, "pay", "seen").await;
    let mut delivered = false;
    while listener.upto() < Some(seen) {
        let line = next(&mut stream).await;
        delivered |= is_put_of(&line, "seen");
        listener.take(line);
    }
    assert!(delivered, "no event for a registration at another node");

    cluster.kill(watched);
    let mut missed = Vec::new();
    for i in 0..20 {
        missed.push(register(&client, writer, "pay", &format!("missed-{i}")).await);
    }
    // Read the events that the node had sent before it died.
    while let Some(Ok(line)) = stream.next_within(Duration::from_secs(1)).await {
        listener.take(line);
    }
    let last_id = listener.upto().expect("it has a position");
    let resumed = Stream::open_after(&client.at(third), "", Form::Sse, Some(last_id)).await;
    let mut resumed = resumed.expect("a stream");
    let mut listener = Listener::new(format!("node {third}"), Interest::all(), Some(last_id));
    assert!(listen_up_to(&mut resumed, &mut listener, missed[19]).await);
    let received: Vec<_> = listener.run().revisions.keys().copied().collect();
    missed.retain(|revision| *revision > last_id);
    assert_eq!(received, missed, "not exactly the missed events");

    // `Last-Event-ID` takes precedence over `from`, which a browser resends from the first request.
    let again = Stream::open_after(&client.at(third), "from=1", Form::Sse, Some(missed[18])).await;
    let line = next(&mut again.expect("a stream")).await;
    assert!(matches!(&line, Line::Event(e) if e.revision == missed[19]), "{line:?}");
}
