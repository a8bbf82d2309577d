//! Tests of snapshot triggers, damaged snapshots, and snapshots from a faulty sender.

use std::fs;
use std::time::Duration;

use cluster_tests::client::instance;
use cluster_tests::cluster::{Cluster, READY_WITHIN};
use cluster_tests::faults::flip_a_bit;
use cluster_tests::wait::until;
use cluster_tests::{apply, simulated};
use roster_wire::instance::RegisteredView;
use roster_world::Socket;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, sleep};

use crate::{connect, newest_snapshot, newest_snapshot_file, three_nodes};

/// The test writes few but large entries, so only their size can trigger the snapshot.
#[apply(simulated)]
async fn a_snapshot_is_written_after_a_number_of_bytes() {
    let cluster = three_nodes().nodes(1).set("--snapshot-every-mib", 1).start().await;
    let snapshots = cluster.data_dir(1).join("snapshots");
    let first = newest_snapshot(&snapshots);
    let client = cluster.client();
    let build = "x".repeat(10_000);
    let body = json!({"ip": "192.0.2.1", "port": 1, "ttl": "10m", "metadata": {"build": build}});
    for i in 0..50 {
        client.at(1).put(&instance("pay", &format!("i{i}")), &body).await.expect("registered");
    }
    assert_eq!(newest_snapshot(&snapshots), first, "half a MiB is not enough");
    for i in 50..120 {
        client.at(1).put(&instance("pay", &format!("i{i}")), &body).await.expect("registered");
    }
    until("there is a snapshot", READY_WITHIN, async || {
        if newest_snapshot(&snapshots) > first { Ok(()) } else { Err("there is none") }
    })
    .await;
}

/// The next snapshot is due only when the log has grown by the size of the last snapshot, even if
/// `--snapshot-every-mib` is smaller. Otherwise a cluster with a large state would spend most of
/// its time writing snapshots.
#[apply(simulated)]
async fn the_next_snapshot_of_a_large_state_waits_for_as_much_log() {
    const INSTANCES: u64 = 700;
    let cluster = three_nodes().nodes(1).set("--snapshot-every-mib", 1).start().await;
    let snapshots = cluster.data_dir(1).join("snapshots");
    let client = cluster.client();
    let build = "x".repeat(10_000);
    let body = json!({"ip": "192.0.2.1", "port": 1, "ttl": "10m", "metadata": {"build": build}});
    let register = async |i: u64| {
        let registered = client.at(1).put(&instance("pay", &format!("i{i}")), &body).await;
        registered.expect("registered").parse::<RegisteredView>().revision.0
    };
    // Only writes trigger a snapshot, so keep writing while waiting for one.
    let write_until_snapshot_after = async |revision: u64| loop {
        if let Some(newest) = newest_snapshot(&snapshots).filter(|newest| *newest > revision) {
            break newest;
        }
        let written = register(0).await - revision;
        assert!(written < 20 * INSTANCES, "no snapshot after {written} writes");
    };
    let mut last = 0;
    for i in 0..INSTANCES {
        last = register(i).await;
    }
    let of_all = write_until_snapshot_after(last).await;
    let writes = write_until_snapshot_after(of_all).await - of_all;
    assert!(writes > INSTANCES / 2, "the next snapshot came after only {writes} writes");
}

/// A leader postpones purging log entries while it is sending them to a follower.
#[apply(simulated)]
async fn a_leader_keeps_working_while_a_frozen_follower_delays_its_purges() {
    let plan = three_nodes().snapshot_every(100).set("--snapshot-every-mib", 1);
    let cluster = plan.set("--election-timeout", "5s").start().await;
    let (leader, followers) = cluster.leader_and_followers().await;
    cluster.pause(followers[0]);
    let client = cluster.client();
    for (writes, bytes, pause_ms) in [(150, 1, 0), (100, 100_000, 50)] {
        for i in 0..writes {
            let body = json!({"value": i.to_string() + &"x".repeat(bytes)});
            client.at(leader).put("/v1/apps/pay/documents/rules", &body).await.expect("written");
            sleep(Duration::from_millis(pause_ms)).await;
        }
    }
    cluster.resume_node(followers[0]);
    cluster.converged().await;
    assert!(cluster.runs(leader), "{}", cluster.last_log(leader));
}

#[apply(simulated)]
async fn a_leader_replaces_its_damaged_snapshot_for_a_new_node() {
    let mut cluster = three_nodes().nodes(1).start().await;
    cluster.client().at(1).register("pay", "a", "10m").await.expect("registered");
    let file = newest_snapshot_file(&cluster.data_dir(1).join("snapshots")).expect("a snapshot");
    flip_a_bit(&file, fs::read(&file).expect("its bytes").len() / 2);

    let added = cluster.join(1);
    cluster.ready().await;
    cluster.client().at(added).get(&instance("pay", "a")).await.expect("it has the state");
    let log = cluster.last_log(1);
    assert!(log.contains("it has changed since it was written"), "{log}");
}

/// A node receives one snapshot at a time, so a sender that died must not block the next one.
#[apply(simulated)]
async fn a_sender_that_stops_in_the_middle_times_out() {
    let cluster = three_nodes().nodes(1).start().await;
    let mut dead = send_snapshot(&cluster, "expect: 100-continue\r\n", b"2\r\n\x00\x00\r\n").await;
    // The node responds with `100 Continue` when it is ready for the body. From then on, it accepts
    // no other snapshot.
    assert_eq!(read_response(&mut dead).await, "HTTP/1.1 100 Continue\r\n\r\n");
    let mut other = send_snapshot(&cluster, "", b"2\r\n\x00\x00\r\n0\r\n\r\n").await;
    assert!(
        read_response(&mut other).await.starts_with("HTTP/1.1 503"),
        "two snapshots are received at once"
    );
    let begun = Instant::now();
    let gave_up = read_response(&mut dead).await;
    assert!(gave_up.starts_with("HTTP/1.1 408"), "{gave_up}");
    assert!(begun.elapsed() > Duration::from_secs(5), "a slow sender was not given enough time");
    let mut other = send_snapshot(&cluster, "", b"2\r\n\x00\x00\r\n0\r\n\r\n").await;
    let rejected = read_response(&mut other).await;
    assert!(
        rejected.starts_with("HTTP/1.1 400") && rejected.contains("header is truncated"),
        "{rejected}"
    );
}

/// Starts to send a snapshot to node 1, as a node of its cluster would.
async fn send_snapshot(cluster: &Cluster, expect: &str, body: &[u8]) -> Box<dyn Socket> {
    let identity = fs::read(cluster.data_dir(1).join("identity.json")).expect("it has one");
    let identity: Value = serde_json::from_slice(&identity).expect("it is whole");
    let string_of = |value: &Value| value.as_str().expect("a string").to_owned();
    let id = string_of(&identity["cluster"]["id"]);
    let disk = string_of(&identity["disk_id"]);
    let peer = cluster.peer(1);
    let mut stream = connect(peer).await.expect("it takes connections");
    let head = format!(
        "POST /raft/snapshot HTTP/1.1\r\nhost: {peer}\r\nroster-cluster: {id}\r\nroster-from: 9\r\n\
         roster-from-disk: x\r\nroster-to-disk: {disk}\r\n{expect}transfer-encoding: chunked\r\n\r\n"
    );
    stream.write_all(&[head.as_bytes(), body].concat()).await.expect("sent");
    stream
}

async fn read_response(stream: &mut Box<dyn Socket>) -> String {
    let mut bytes = vec![0; 4096];
    let length = stream.read(&mut bytes).await.expect("a response");
    String::from_utf8_lossy(&bytes[..length]).into_owned()
}
