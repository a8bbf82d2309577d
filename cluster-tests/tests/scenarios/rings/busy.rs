//! Rings whose members join, leave, drain, expire and change their weight while nodes fail.

use std::collections::BTreeMap;
use std::time::Duration;

use cluster_tests::churn::{APPS, Churn};
use cluster_tests::client::{Client, NodeClient, instance};
use cluster_tests::cluster::{Cluster, READY_WITHIN};
use cluster_tests::history::History;
use cluster_tests::rings::{RingHistory, RingReaders, epoch_of};
use cluster_tests::seed::Seed;
use cluster_tests::wait::until;
use cluster_tests::watch::{EventRun, Form, Interest, Listener, Stream, WatchHistory};
use cluster_tests::{apply, simulated};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::{enable_ring, owners_by, same_everywhere};
use crate::watches::reference;
use crate::{newest_snapshot, three_nodes};

const QUIET: &str = "quiet";

/// Number of ring changes (epochs) that the test waits for between two node failures.
const EPOCHS_BETWEEN: usize = 12;

/// Number of log entries between two snapshots. Nodes also purge their log in batches of at least
/// this many entries.
const SNAPSHOT_EVERY: u64 = 20;

/// Maximum number of times that the test crashes a node to make it catch up from a snapshot. One
/// crash may not be enough, because the leader may still have the missed entries.
const DEATHS_MAX: u32 = 5;

/// Number of entries that a node keeps in its Raft log although its snapshot already covers them.
const LOG_RETAINED: u64 = SNAPSHOT_EVERY / 5;

/// Limits after which `RotatingWatch` moves to the next node: a number of received lines, or a time
/// without any line.
const LINES_BEFORE_A_HOP: usize = 7;
const HOPS_WITHOUT_A_LINE_FOR: Duration = Duration::from_millis(100);

/// Pause after a node rejected a watch.
const PAUSE: Duration = Duration::from_millis(5);

#[apply(simulated)]
async fn every_ring_epoch_has_one_assignment_on_all_nodes_despite_failures() {
    let mut seed = Seed::from_env("every_ring_epoch_has_one_assignment");
    let plan = three_nodes().snapshot_every(SNAPSHOT_EVERY);
    let mut cluster = plan.start().await;
    let client = cluster.client();
    let watch_history = WatchHistory::new();
    let ring_history = RingHistory::new();
    let (leader, followers) = cluster.leader_and_followers().await;
    let steady = followers[0];
    let behind = followers[1];
    let snapshots = cluster.data_dir(leader).join("snapshots");
    let first = newest_snapshot(&snapshots);
    let mut begun = 0;
    for app in APPS {
        client.at(leader).put(&format!("/v1/apps/{app}"), &json!({})).await.expect("made");
        begun = enable_ring(&client.at(leader), app).await;
    }
    create_ring_with_vacant_slots(&client.at(leader)).await;
    let reference = reference(&client, steady, &watch_history).await;
    let rotating_watch = RotatingWatch::start(&client, &watch_history, begun);
    let readers = RingReaders::start(&client, &ring_history, &APPS, 3, &mut seed);
    let churn = Churn::start(&client, &watch_history, 4, &mut seed);

    wait_for_new_epochs(&ring_history).await;
    until("the leader has a new snapshot to start with", READY_WITHIN, async || {
        let newest = newest_snapshot(&snapshots);
        if newest > first { Ok(()) } else { Err(format!("{newest:?}")) }
    })
    .await;
    cluster.kill(leader);
    wait_for_new_epochs(&ring_history).await;
    cluster.start(leader, &[]);
    cluster.ready().await;
    dies_until_it_needs_a_snapshot(&mut cluster, behind, &[leader, steady], &ring_history).await;
    wait_for_new_epochs(&ring_history).await;

    churn.stop().await;
    readers.stop().await;
    the_nodes_agree(&cluster, &client).await;
    let newest = check_order_of_vacant_slots(&cluster, &client).await;
    the_nodes_agree(&cluster, &client).await;

    let received = rotating_watch.ends_at(newest).await;
    check_epoch_events(&ring_history, &received);
    reference.ends_at(newest).await;
    let checked = watch_history.check();
    assert!(checked.covered.1 >= newest, "{checked:?}");
    println!("{} responses about rings compared", ring_history.responses());
}

async fn wait_for_new_epochs(ring_history: &RingHistory) {
    let count = || APPS.iter().map(|app| ring_history.epochs(app).len()).sum::<usize>();
    let wanted = count() + EPOCHS_BETWEEN;
    until("rings change", Duration::from_secs(30), async || {
        let seen = count();
        if seen >= wanted { Ok(()) } else { Err(format!("{seen} of {wanted} epochs")) }
    })
    .await;
}

/// Waits until these nodes have a snapshot so new that they can purge all current entries from
/// their Raft logs.
async fn wait_for_log_truncation(cluster: &Cluster, nodes: &[u64]) {
    let client = cluster.client();
    for node in nodes {
        let now = client.at(*node).node().await.expect("it responds").applied;
        let dir = cluster.data_dir(*node).join("snapshots");
        until("the node has a newer snapshot", READY_WITHIN, async || {
            let newest = newest_snapshot(&dir);
            if newest > Some(now + LOG_RETAINED + SNAPSHOT_EVERY) {
                Ok(())
            } else {
                Err(format!("{newest:?}"))
            }
        })
        .await;
    }
}

/// Crashes a node until it has to catch up from a snapshot. One crash may not be enough, because
/// the leader keeps the entries that it was just sending to the node.
async fn dies_until_it_needs_a_snapshot(
    cluster: &mut Cluster,
    node: u64,
    others: &[u64],
    ring_history: &RingHistory,
) {
    let client = cluster.client();
    for death in 1..=DEATHS_MAX {
        cluster.kill(node);
        wait_for_new_epochs(ring_history).await;
        wait_for_log_truncation(cluster, others).await;
        let missed = client.at(others[0]).node().await.expect("it responds").applied;
        cluster.start(node, &[]);
        until("it has caught up", READY_WITHIN, async || {
            let applied = client.at(node).node().await.map_err(|e| e.to_string())?.applied;
            if applied >= missed { Ok(()) } else { Err(format!("{applied} of {missed}")) }
        })
        .await;
        if cluster.last_log(node).contains("snapshot received") {
            println!("caught up from a snapshot after crash {death}");
            return cluster.ready().await;
        }
    }
    panic!("the node never needed a snapshot");
}

async fn the_nodes_agree(cluster: &Cluster, client: &Client) {
    for app in APPS {
        same_everywhere(client, &cluster.ids(), app).await;
    }
    let history = History::new();
    cluster.converged().await.iter().for_each(|status| history.saw_state(status));
}

/// Creates a ring that no other task changes. A member holds one slot of the ring per unit of
/// weight. Three members then leave, which vacates their slots in this order: the four of z3, the
/// three of z1 and the two of z2.
async fn create_ring_with_vacant_slots(at: &NodeClient<'_>) {
    for (id, weight) in [("z0", 2), ("z1", 3), ("z2", 2), ("z3", 4)] {
        at.put(&instance(QUIET, id), &body_with_weight(weight)).await.expect("registered");
    }
    enable_ring(at, QUIET).await;
    for id in ["z3", "z1", "z2"] {
        at.delete(&instance(QUIET, id)).await.expect("left");
    }
}

/// Checks that snapshots preserve the order in which the ring's slots (one per unit of weight) were
/// vacated. The API does not show this order, but a new member fills vacant slots in it. So this
/// registers a member and checks its slots. Returns the revision of that change.
async fn check_order_of_vacant_slots(cluster: &Cluster, client: &Client) -> u64 {
    let before = same_everywhere(client, &cluster.ids(), QUIET).await;
    assert_eq!(before["slots"], json!([0, 0, -1, -1, -1, -1, -1, -1, -1, -1, -1]));
    let at = client.at(cluster.leader().await);
    let joined = at.put(&instance(QUIET, "a"), &body_with_weight(5)).await.expect("registered");
    let after = same_everywhere(client, &cluster.ids(), QUIET).await;
    assert_eq!(
        epoch_of(&after),
        joined.revision,
        "the epoch is not the revision of the registration"
    );
    assert_eq!(after["slots"], json!([1, 1, 0, -1, -1, -1, -1, 0, 0, 0, 0]));
    joined.revision
}

fn body_with_weight(weight: u16) -> Value {
    json!({"ip": "192.0.2.1", "port": 1, "ttl": "10m", "weight": weight})
}

/// Checks that the watch reported every epoch that any reader saw, exactly once. Also checks that
/// the owners returned by the nodes match those computed from the ring descriptions.
fn check_epoch_events(ring_history: &RingHistory, run: &EventRun) {
    ring_history.record_run(run);
    ring_history.for_each_epoch(|description, named| {
        for (key, owners) in named {
            let computed = owners_by(description, &[(*key).to_owned()]);
            let copies = owners.as_array().expect("owners").len();
            let computed: Vec<_> = computed[0]["owners"].as_array().expect("owners").clone();
            let epoch = epoch_of(description);
            assert_eq!(owners.as_array(), Some(&computed[..copies].to_vec()), "{key} at {epoch}");
        }
    });
    let mut epochs = 0;
    for app in APPS {
        for epoch in ring_history.epochs(app).into_iter().filter(|epoch| *epoch > run.after) {
            let events = run.revisions.get(&epoch).into_iter().flatten();
            let of_app = events.filter(|event| event["app"] == app).count();
            assert_eq!(of_app, 1, "{of_app} events for epoch {epoch} of {app}");
            epochs += 1;
        }
    }
    println!("the roaming watch reported {epochs} epochs");
}

/// A watch of all rings that moves from node to node.
struct RotatingWatch {
    upto: watch::Sender<u64>,
    task: JoinHandle<EventRun>,
}

impl RotatingWatch {
    fn start(client: &Client, watch_history: &WatchHistory, after: u64) -> Self {
        let upto = watch::Sender::new(u64::MAX);
        let rotating_task = RotatingTask {
            client: client.clone(),
            watch_history: watch_history.clone(),
            received: EventRun {
                who: "the roaming watch".into(),
                interest: Interest { kinds: ["ring".to_owned()].into(), ..Interest::default() },
                after,
                upto: after,
                revisions: BTreeMap::new(),
            },
        };
        let task = tokio::spawn(rotating_task.run(upto.subscribe()));
        Self { upto, task }
    }

    /// Waits until the watch has reached this revision; returns all of its events.
    async fn ends_at(self, revision: u64) -> EventRun {
        self.upto.send_replace(revision);
        let received = timeout(READY_WITHIN, self.task).await.expect("it gets there");
        received.expect("the watch did not panic")
    }
}

struct RotatingTask {
    client: Client,
    watch_history: WatchHistory,
    received: EventRun,
}

impl RotatingTask {
    async fn run(mut self, upto: watch::Receiver<u64>) -> EventRun {
        let mut nodes = self.client.ids().into_iter().cycle();
        while self.received.upto < *upto.borrow() {
            let node = nodes.next().expect("they come again");
            let from = self.received.upto;
            let interest = self.received.interest.clone();
            let query = format!("wait=2s&from={from}{}", interest.query());
            match Stream::open(&self.client.at(node), &query, Form::Lines).await {
                Ok(stream) => {
                    let listener = Listener::new(format!("node {node}"), interest, Some(from));
                    self.read_stream(stream, listener).await;
                }
                // The node is down, or it was restored from a snapshot and is missing earlier
                // changes.
                Err(_) => sleep(PAUSE).await,
            }
        }
        self.received
    }

    async fn read_stream(&mut self, mut stream: Stream, mut listener: Listener) {
        for _ in 0..LINES_BEFORE_A_HOP {
            match stream.next_within(HOPS_WITHOUT_A_LINE_FOR).await {
                Some(Ok(line)) => listener.take(line),
                Some(Err(end)) => {
                    listener.ended(&end);
                    break;
                }
                None => break,
            }
        }
        for run in listener.clone().into_observations().0 {
            self.received.revisions.extend(run.revisions);
            self.received.upto = run.upto;
        }
        self.watch_history.record(listener);
    }
}
