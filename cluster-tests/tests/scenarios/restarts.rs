//! Crashes of all nodes, and clean stops.

use std::io::Write;
use std::net::TcpStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, SystemTime};

use cluster_tests::client::{CallError, Client};
use cluster_tests::cluster::Cluster;
use cluster_tests::history::{History, Sent, wait_for_removals};
use cluster_tests::wait::until;
use cluster_tests::{apply, simulated};
use futures::future::join_all;
use roster_wire::instance::RegisteredView;
use serde_json::Value;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::three_nodes;

const TTL: Duration = Duration::from_secs(3);
const INSTANCES: usize = 30;

#[apply(simulated)]
async fn instances_survive_a_crash_of_all_nodes_and_get_a_full_ttl() {
    let mut cluster = three_nodes().snapshot_every(20).start().await;
    let client = cluster.client();
    let history = History::new();
    // Register all instances at the same time, so that none expires before the crash.
    let registered: Vec<RegisteredView> = join_all((0..INSTANCES).map(async |i| {
        let at = client.at(cluster.ids()[i % 3]);
        let sent = Sent::now();
        let one = at.register("pay", &format!("i{i}"), "3s").await.expect("registered");
        history.registered(&one, sent);
        one
    }))
    .await;
    let (revision, _) = client.at(2).list("pay").await.expect("listed");

    cluster.kill_all();
    sleep(TTL).await;
    cluster.start_all();
    cluster.ready().await;

    for node in cluster.ids() {
        let (read_at, listed) = client.at(node).list("pay").await.expect("listed");
        assert!(read_at >= revision, "S2: node {node} went back from {revision} to {read_at}");
        let missing = history.missing(&listed);
        assert!(missing.is_empty(), "S7: node {node} has lost {missing:?}");
    }
    let write = client.at(3).register("pay", "after", "1m").await.expect("registered");
    assert!(write.revision.0 > revision, "S2: a write went back");

    // One half resumes its heartbeats, the other stays silent.
    let (live, silent) = registered.split_at(INSTANCES / 2);
    until("the silent half is evicted", TTL * 3, async || {
        heartbeat_all(&client, &history, live).await;
        let (_, listed) = client.at(1).list("pay").await.map_err(|e| e.to_string())?;
        let left = listed.iter().filter(|i| silent.iter().any(|s| s.id == i.id)).count();
        if left == 0 { Ok(()) } else { Err(format!("{left} are left")) }
    })
    .await;
    cluster.converged().await;
    let removed = wait_for_removals(&cluster, silent.len() * 3).await;
    assert_eq!(removed.len(), silent.len() * 3, "S6: {removed:?}");
    let ttls_began = first_leader_at(&cluster);
    for removal in &removed {
        let survived_for = removal.at.duration_since(ttls_began).unwrap_or_default();
        assert!(survived_for >= TTL, "S4: {removal:?} only {survived_for:?} after the restart");
    }
    let (_, listed) = client.at(1).list("pay").await.expect("listed");
    assert_eq!(listed.len(), live.len() + 1);
    history.check(&cluster).await;
}

/// Returns the time at which the first of the running processes began to accept heartbeats.
fn first_leader_at(cluster: &Cluster) -> SystemTime {
    let logs: String = cluster.ids().into_iter().map(|id| cluster.last_log(id)).collect();
    let leads = logs.lines().filter(|line| line.contains("now the leader and accepts heartbeats"));
    let time = |line| {
        let line: Value = serde_json::from_str(line).expect("a log line");
        humantime::parse_rfc3339(line["timestamp"].as_str().expect("a string")).expect("a time")
    };
    leads.map(time).min().expect("a node leads")
}

async fn heartbeat_all(client: &Client, history: &History, instances: &[RegisteredView]) {
    for (i, one) in instances.iter().enumerate() {
        let node = 1 + i as u64 % 3;
        let incarnation = cluster_tests::history::Incarnation {
            app: one.app.clone(),
            id: one.id.clone(),
            incarnation: one.incarnation.0,
        };
        let sent = Sent::now();
        let response = client.at(node).heartbeat(&one.app, &one.id, one.incarnation).await;
        response.unwrap_or_else(|e| panic!("{incarnation:?} at node {node}: {e}"));
        history.renewed(&incarnation, sent);
    }
}

/// One SIGTERM is enough, even with open client connections and without a majority.
#[tokio::test]
async fn a_node_exits_cleanly_after_sigterm() {
    let mut cluster = three_nodes().start().await;
    let client = cluster.client();
    client.at(1).register("pay", "i1", "1m").await.expect("registered");
    let mut idle = Vec::new();
    for id in cluster.ids() {
        let mut half = TcpStream::connect(cluster.api(id)).expect("it takes connections");
        half.write_all(b"GET /v1/apps HTTP/1.1\r\nhost: x\r\n").expect("sent");
        idle.extend([half, TcpStream::connect(cluster.api(id)).expect("it takes connections")]);
    }
    let (leader, followers) = cluster.leader_and_followers().await;
    // Stop a follower, then the leader, and then the last node, which has no majority.
    let order = [followers[0], leader, followers[1]];
    for id in order {
        cluster.stop(id).await;
    }
    for id in order {
        let log = cluster.last_log(id);
        let errors: Vec<_> = log.lines().filter(|line| line.contains("\"ERROR\"")).collect();
        assert!(errors.is_empty(), "node {id} ({order:?} stopped): {errors:#?}");
        assert!(log.contains("\"stopped\""), "node {id} did not exit cleanly:\n{log}");
    }
    drop(idle);
}

const CLEAN_STOPS: usize = 4;
const WRITERS_PER_NODE: usize = 8;

/// The leader transfers its leadership before it closes its connections, so every write that a
/// follower forwards gets a response from the old or the new leader.
#[apply(simulated)]
async fn a_clean_leader_stop_leaves_no_forwarded_write_with_an_unknown_outcome() {
    let mut cluster = three_nodes().start().await;
    let client = cluster.client();
    let written = Arc::new(AtomicUsize::new(0));
    for stop in 1..=CLEAN_STOPS {
        let (leader, followers) = cluster.leader_and_followers().await;
        let over = Arc::new(AtomicBool::new(false));
        let mut writers = JoinSet::new();
        for node in followers {
            for writer in 0..WRITERS_PER_NODE {
                let app = format!("stop{stop}-node{node}-writer{writer}");
                let work = write_until(client.clone(), node, app, written.clone(), over.clone());
                writers.spawn(work);
            }
        }
        wait_for_progress(&written).await;
        cluster.stop(leader).await;
        wait_for_progress(&written).await;
        over.store(true, Ordering::Relaxed);
        for failed in writers.join_all().await.into_iter().flatten() {
            assert!(!failed.is_unknown(), "stop {stop}: {failed}");
        }
        cluster.start(leader, &[]);
        cluster.ready().await;
    }
    println!("{} acknowledged writes", written.load(Ordering::Relaxed));
}

/// Writes one registration after the other; returns the errors.
async fn write_until(
    client: Client,
    node: u64,
    app: String,
    written: Arc<AtomicUsize>,
    over: Arc<AtomicBool>,
) -> Vec<CallError> {
    let mut failed = Vec::new();
    for number in 0.. {
        if over.load(Ordering::Relaxed) {
            break;
        }
        match client.at(node).register(&app, &format!("i{number}"), "1m").await {
            Ok(_) => drop(written.fetch_add(1, Ordering::Relaxed)),
            Err(why) => failed.push(why),
        }
    }
    failed
}

/// Waits until some writes that began after this call are acknowledged. Each writer may already
/// have one write in flight, so this waits for twice as many writes as there are writers.
async fn wait_for_progress(written: &AtomicUsize) {
    let wanted = written.load(Ordering::Relaxed) + 4 * WRITERS_PER_NODE;
    until("further writes are acknowledged", Duration::from_secs(20), async || {
        match written.load(Ordering::Relaxed) {
            now if now >= wanted => Ok(()),
            now => Err(format!("{now} of {wanted}")),
        }
    })
    .await;
}
