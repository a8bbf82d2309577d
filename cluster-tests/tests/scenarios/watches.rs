//! Watches and long polls deliver every change once and in order, from any revision and on any
//! node.

mod compaction;
mod damaged_history;
mod falling_behind;
mod limits;
mod long_polls;
mod resuming;
mod slow_readers;
mod waiting;

use std::ops::RangeInclusive;
use std::time::Duration;

use cluster_tests::client::{Client, instance};
use cluster_tests::metrics::Metrics;
use cluster_tests::wait::until;
use cluster_tests::watch::{Form, Interest, Line, Listener, Stream, WatchHistory};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::timeout;

/// Timeout for the next line of a stream.
const LINE_TIMEOUT: Duration = Duration::from_secs(20);

/// Timeout for a stream to reach a revision. Nodes write initial states and read their history at
/// low priority, which is very slow on a busy machine.
const REACHED_WITHIN: Duration = Duration::from_secs(120);

/// Returns the next line; panics if none arrives.
async fn next(stream: &mut Stream) -> Line {
    match stream.next_within(LINE_TIMEOUT).await {
        Some(Ok(line)) => line,
        Some(Err(end)) => panic!("the stream ended: {end:?}"),
        None => panic!("no line came within {LINE_TIMEOUT:?}"),
    }
}

/// Reads until the listener has all events up to `revision` (returns true), or until the node ends
/// the stream (returns false).
async fn listen_up_to(stream: &mut Stream, listener: &mut Listener, revision: u64) -> bool {
    let listening = async {
        while listener.upto().is_none_or(|upto| upto < revision) {
            if listener.is_over() {
                return false;
            }
            match stream.next().await {
                Ok(line) => listener.take(line),
                Err(end) => {
                    listener.ended(&end);
                    return false;
                }
            }
        }
        true
    };
    match timeout(REACHED_WITHIN, listening).await {
        Ok(complete) => complete,
        Err(_) => {
            panic!("no complete revision after {:?} within {REACHED_WITHIN:?}", listener.upto())
        }
    }
}

/// Waits until a node has written a revision to its history on disk. Tests that let a node keep
/// only very few recent changes in memory (a tiny watch cache) call this before they write more.
/// Otherwise, on a busy disk, the node could drop a change from memory before it is in the history.
async fn written_to_history(client: &Client, node: u64, revision: u64) {
    until("the history has the revision", LINE_TIMEOUT, async || {
        let metrics = Metrics::of(&client.at(node)).await.map_err(|e| e.to_string())?;
        let written = metrics.sum("roster_history_revision", &[]).unwrap_or_default();
        if written >= revision as f64 { Ok(()) } else { Err(format!("{written}, not {revision}")) }
    })
    .await;
}

/// Starts a client that watches everything and records it; returns once the initial state is
/// complete.
pub async fn reference(client: &Client, node: u64, watch_history: &WatchHistory) -> Reference {
    let (stream, listener) = watch_from_snapshot(client, node).await;
    let upto = watch::Sender::new(u64::MAX);
    let task = tokio::spawn(read_all(stream, listener, watch_history.clone(), upto.subscribe()));
    Reference { upto, task }
}

/// A running watch of all changes, started by [`reference()`]. It records the changes, so that a
/// test can compare other watches with it.
pub struct Reference {
    upto: watch::Sender<u64>,
    task: JoinHandle<()>,
}

impl Reference {
    /// Reads up to this revision and ends the watch.
    pub async fn ends_at(self, revision: u64) {
        self.upto.send_replace(revision);
        self.task.await.expect("the reader did not panic");
    }
}

async fn read_all(
    mut stream: Stream,
    mut listener: Listener,
    watch_history: WatchHistory,
    mut upto: watch::Receiver<u64>,
) {
    loop {
        tokio::select! {
            line = stream.next() => listener.take(line.expect("the stream goes on")),
            changed = upto.changed() => {
                changed.expect("its test goes on");
                let upto = *upto.borrow();
                assert!(listen_up_to(&mut stream, &mut listener, upto).await, "it ended early");
                return watch_history.record(listener);
            }
        }
    }
}

/// Opens a watch of everything after a revision.
async fn watch_after(client: &Client, node: u64, after: u64) -> (Stream, Listener) {
    let at = client.at(node);
    let stream = Stream::open(&at, &format!("from={after}"), Form::Lines).await;
    let stream = stream.unwrap_or_else(|e| panic!("node {node} from {after}: {e}"));
    (stream, Listener::new(format!("node {node}"), Interest::all(), Some(after)))
}

/// Opens a watch of everything and reads the initial state.
async fn watch_from_snapshot(client: &Client, node: u64) -> (Stream, Listener) {
    let mut stream = Stream::open(&client.at(node), "", Form::Lines).await.expect("a stream");
    let mut listener = Listener::new(format!("node {node}"), Interest::all(), None);
    while listener.upto().is_none() {
        listener.take(next(&mut stream).await);
    }
    (stream, listener)
}

/// Opens one watch from each of these revisions. The node must deliver all changes up to the end of
/// the range, or reject because its history is compacted. Returns the number of rejections.
async fn resume_from_each_revision(
    client: &Client,
    node: u64,
    revisions: RangeInclusive<u64>,
    watch_history: &WatchHistory,
) -> usize {
    let last = *revisions.end();
    let mut rejected = 0;
    for from in revisions {
        match Stream::open(&client.at(node), &format!("from={from}"), Form::Lines).await {
            Ok(mut stream) => {
                let who = format!("node {node} from {from}");
                let mut listener = Listener::new(who, Interest::all(), Some(from));
                if !listen_up_to(&mut stream, &mut listener, last).await {
                    assert!(
                        listener.is_compacted(),
                        "the stream ended, but not because of compaction"
                    );
                    rejected += 1;
                }
                watch_history.record(listener);
            }
            Err(failed) => {
                assert_eq!((failed.status(), failed.code()), (Some(410), "compacted"), "{failed}");
                rejected += 1;
            }
        }
    }
    rejected
}

/// Registers or updates `count` instances in one log entry, each with `bytes` of metadata.
async fn put_many(
    client: &Client,
    node: u64,
    app: &str,
    count: usize,
    bytes: usize,
    round: usize,
) -> u64 {
    let padding = format!("{round:08}{}", "x".repeat(bytes));
    let items: Vec<Value> = (0..count)
        .map(|i| {
            json!({"op": "register", "app": app, "id": format!("i{i}"), "ip": "192.0.2.1",
                   "port": 1, "ttl": "10m", "metadata": {"text": padding}})
        })
        .collect();
    let key = format!("{app}-{round}");
    let body = json!({"items": items});
    let put = client.at(node).post_once("/v1/instances:batch", &key, &body).await.expect("put");
    put.json()["revision"].as_u64().expect("a revision")
}

/// Registers an instance; returns the revision.
async fn register(client: &Client, node: u64, app: &str, id: &str) -> u64 {
    client.at(node).register(app, id, "10m").await.expect("registered").revision.0
}

async fn deregister(client: &Client, node: u64, app: &str, id: &str) -> u64 {
    client.at(node).delete(&instance(app, id)).await.expect("gone").revision
}

/// Returns true if the line is the `put` of this instance.
fn is_put_of(line: &Line, id: &str) -> bool {
    matches!(line, Line::Event(e) if e.str_field("event") == "put" && e.str_field("kind") == "instance" && e.str_field("id") == id)
}
