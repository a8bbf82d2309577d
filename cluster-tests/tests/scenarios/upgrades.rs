//! Nodes of two releases in one cluster (invariant S24). In the simulation, the other release is
//! this code with a higher supported cluster version. `cargo xtask upgrade COMMIT` runs real
//! processes of an earlier commit.

use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use cluster_tests::client::CallResult;
use cluster_tests::client_in_order;
use cluster_tests::cluster::{BackgroundProcess, Cluster, Plan, READY_WITHIN};
use cluster_tests::history::History;
use cluster_tests::load::{Load, Shape};
use cluster_tests::seed::Seed;
use cluster_tests::simulation::NextRelease;
use cluster_tests::wait::until;
use cluster_tests::{apply, simulated};
use reqwest::Method;
use roster_client::{Call, Client, Error, Incarnation, LockSettings, Registration};
use roster_registry::command::{CLUSTER_VERSION, EncodedCommand, Proposal, Stamp};
use roster_storage::disk::LOG_DIR;
use roster_storage::history::OPENINGS_MAX;
use roster_storage::raft_types::{Entry, EntryPayload};
use roster_storage::volume::{FileSystem, Volume};
use roster_wire::cluster::ClusterView;
use serde_json::json;
use tokio::time::sleep;

use crate::{newest_snapshot, three_nodes, wait_for_reason};

async fn view(cluster: &Cluster, at: u64) -> ClusterView {
    cluster.client().at(at).get("/v1/cluster").await.expect("a response").parse()
}

async fn raise_cluster_version(cluster: &Cluster, at: u64) -> CallResult {
    let client = cluster.client();
    client.at(at).send(client.at(at).request(Method::POST, "/v1/cluster/upgrade")).await
}

async fn restart(cluster: &mut Cluster, next: &NextRelease, id: u64, has_next: bool) {
    cluster.stop(id).await;
    next.set(id, has_next);
    cluster.start(id, &[]);
}

/// Waits until a node stops because it is too old, and checks that it then works with the next
/// release, on the same disk.
async fn needs_next_release(cluster: &mut Cluster, next: &NextRelease, id: u64, data: &str) {
    let (status, log) = cluster.ends(id, READY_WITHIN).await;
    assert_eq!(status.code(), Some(2), "a service manager should not restart it:\n{log}");
    let error = log.lines().last().unwrap_or_default();
    let writer = format!("(cluster version {}). This binary is", CLUSTER_VERSION + 1);
    for part in [
        data,
        &writer,
        &format!("(cluster version {CLUSTER_VERSION}), which cannot"),
        "use the version",
    ] {
        assert!(error.contains(part), "{part:?} is not in: {error}");
    }
    next.set(id, true);
    cluster.start(id, &[]);
    cluster.ready().await;
    assert!(!cluster.data_dir(id).join("set-aside").exists());
}

/// Writes until a node has a new snapshot and has had time to purge its log.
async fn write_past_a_snapshot(cluster: &Cluster, at: u64) {
    let newest = || newest_snapshot(&cluster.data_dir(at).join("snapshots"));
    for _ in 0..2 {
        let before = newest();
        while newest() == before {
            cluster.client().at(at).put("/v1/apps/pay", &json!({})).await.expect("written");
        }
    }
}

#[apply(simulated)]
async fn the_cluster_version_is_raised_once_all_nodes_support_it_and_rollback_works_until_then() {
    let next = NextRelease::on([]);
    let mut cluster = three_nodes().start().await;
    for (id, has_next) in [(1, true), (2, true), (1, false), (3, true)] {
        restart(&mut cluster, &next, id, has_next).await;
        cluster.ready().await;
        let written = format!("{id}-{has_next}");
        cluster.client().at(id).register("pay", &written, "1h").await.expect("registered");
    }
    for via in [1, 3] {
        let rejected =
            raise_cluster_version(&cluster, via).await.expect_err("node 1 was downgraded");
        assert!(rejected.problem().detail.contains("node 1 runs Roster"), "{rejected}");
    }
    assert!(!view(&cluster, 3).await.can_upgrade);

    restart(&mut cluster, &next, 1, true).await;
    cluster.ready().await;
    assert!(view(&cluster, 3).await.can_upgrade);
    raise_cluster_version(&cluster, 3).await.expect("all nodes have it");
    cluster.converged().await;
    assert_eq!(view(&cluster, 1).await.cluster_version, CLUSTER_VERSION + 1);
    assert_eq!(cluster.client().at(1).list("pay").await.expect("listed").1.len(), 4);
}

/// Retries a call to a starting node until it gives a definite response, which must be a rejection.
async fn first_rejection(call: impl AsyncFn() -> CallResult) -> String {
    loop {
        let rejected = call().await.expect_err("it is not allowed");
        if rejected.status().is_some_and(|status| status < 500) {
            return rejected.problem().detail.clone();
        }
        sleep(Duration::from_millis(1)).await;
    }
}

#[apply(simulated)]
async fn a_node_that_does_not_know_the_members_yet_raises_no_version_and_leaves_no_single_voter() {
    NextRelease::on([1, 3, 4, 5]);
    let mut cluster = three_nodes().start().await;
    let new = cluster.join(1);
    let why = first_rejection(async || raise_cluster_version(&cluster, new).await).await;
    assert!(why.contains("node 2 runs Roster"), "{why}");
    let new = cluster.join(1);
    let client = cluster.client();
    let one = json!({"count": 1});
    let why = first_rejection(async || client.at(new).put("/v1/cluster/voters", &one).await).await;
    assert!(why.contains("--shrink"), "{why}");
}

#[apply(simulated)]
async fn a_node_that_has_no_state_yet_does_not_ask_for_an_upgrade() {
    let mut cluster = three_nodes().start().await;
    let new = cluster.join(1);
    let client = cluster.client();
    let budget = json!({"min_available": 1});
    while let Err(error) = client.at(new).put("/v1/apps/pay", &budget).await {
        assert!(error.status().is_none_or(|status| status >= 500), "{error}");
        sleep(Duration::from_millis(1)).await;
    }
}

#[apply(simulated)]
async fn a_node_that_has_missed_the_joining_of_an_old_one_does_not_raise_the_cluster_version() {
    let next = NextRelease::on([2, 3]);
    let mut cluster = three_nodes().start().await;
    restart(&mut cluster, &next, 1, true).await;
    cluster.ready().await;
    let (leader, followers) = cluster.leader_and_followers().await;
    cluster.stop(followers[0]).await;
    let old = cluster.join(leader);
    until("it has joined", READY_WITHIN, async || {
        cluster.client().at(old).ready().await.map_err(|e| e.to_string())
    })
    .await;
    cluster.start(followers[0], &[]);
    let why = first_rejection(async || raise_cluster_version(&cluster, followers[0]).await).await;
    assert!(why.contains("node 4 runs Roster"), "{why}");
}

#[apply(simulated)]
async fn a_node_downgraded_too_late_stops_at_its_log_or_its_snapshot_and_keeps_its_data() {
    let next = NextRelease::on([2, 3]);
    let mut cluster = three_nodes().snapshot_every(100).start().await;
    assert_eq!(
        view(&cluster, 2).await.cluster_version,
        CLUSTER_VERSION,
        "a new cluster has the lowest cluster version"
    );
    restart(&mut cluster, &next, 1, true).await;
    cluster.ready().await;
    raise_cluster_version(&cluster, 1).await.expect("all nodes have it");
    cluster.converged().await;

    restart(&mut cluster, &next, 2, false).await;
    needs_next_release(&mut cluster, &next, 2, "log entry").await;
    write_past_a_snapshot(&cluster, 2).await;
    restart(&mut cluster, &next, 2, false).await;
    needs_next_release(&mut cluster, &next, 2, ".roster was written by").await;
}

#[apply(simulated)]
async fn a_downgraded_node_that_missed_the_new_cluster_version_stops_at_the_leaders_snapshot() {
    let next = NextRelease::on([2, 3]);
    let mut cluster = three_nodes().snapshot_every(100).start().await;
    restart(&mut cluster, &next, 1, true).await;
    cluster.ready().await;
    let (leader, followers) = cluster.leader_and_followers().await;
    let via = followers[0];
    let behind = followers[1];
    cluster.network().cut([(leader, behind)]);
    raise_cluster_version(&cluster, via).await.expect("that node reaches all others");
    cluster.kill(behind);
    write_past_a_snapshot(&cluster, leader).await;
    cluster.network().cut([]);
    next.set(behind, false);
    cluster.start(behind, &[]);
    needs_next_release(&mut cluster, &next, behind, "the leader's snapshot").await;
}

#[apply(simulated)]
async fn a_node_that_does_not_support_the_cluster_version_cannot_join() {
    NextRelease::on([1, 2, 3]);
    let mut cluster = three_nodes().start().await;
    let old = cluster.join(1);
    wait_for_reason(
        &cluster.client(),
        old,
        &["upgrade that node to the release that the other nodes run"],
    )
    .await;
    assert_eq!(view(&cluster, 1).await.nodes.len(), 3);
}

#[tokio::test]
async fn starts_that_fail_at_an_unknown_entry_do_not_count_against_the_history() {
    let mut cluster = three_nodes().nodes(1).start().await;
    cluster.stop(1).await;
    let dir = cluster.data_dir(1).to_owned();
    let (log, _) = FileSystem.open_log(&dir.join(LOG_DIR), Default::default()).expect("opened");
    let mut log_id = log.marks().last.expect("it has entries");
    log_id.index += 1;
    let command = EncodedCommand::from_bytes(b"\x01\xa3New"[..].into());
    let payload = EntryPayload::Normal(Proposal { stamp: Stamp::default(), command });
    let appended = log.append(vec![Entry { log_id, payload }]).and_then(|()| log.commit(log_id));
    appended.and_then(|()| log.write()).and_then(|()| log.wait_until_written()).expect("written");
    drop(log);
    for _ in 0..=OPENINGS_MAX {
        cluster.start(1, &[]);
        let (status, log) = cluster.ends(1, READY_WITHIN).await;
        assert!(status.code() == Some(2) && log.contains("unknown variant `New`"), "{log}");
        assert!(!dir.join("history.opening").exists());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_and_an_agent_are_upgraded_and_downgraded_one_by_one_without_a_failed_call() {
    let new = Path::new(env!("CARGO_BIN_EXE_roster-under-test"));
    let old = std::env::var_os("ROSTER_OLD_BINARY").unwrap_or_else(|| new.into());
    let old = Path::new(&old);
    let mut cluster = Plan::new(old).start().await;
    let mut agent = start_agent(&cluster, "first");
    let incarnation = incarnation_of(&cluster, "web").await;
    let history = History::new();
    let shape = Shape {
        app: "pay".into(),
        writers: 2,
        readers: 2,
        renewers: 10,
        renewer_ttl: Duration::from_secs(3),
        lockers: 2,
    };
    let seed = &mut Seed::from_env("upgrades");
    let load = Load::start(&cluster.client(), &history, &shape, seed);
    let ends = AtomicBool::new(false);
    let calls = calls(client_in_order(&cluster.endpoints(0)), &ends);
    let rolls = async {
        for (binary, added) in [(new, "second"), (old, "third"), (new, "fourth")] {
            roll(&mut cluster, binary, &history).await;
            drop(agent);
            agent = start_agent(&cluster, added);
            incarnation_of(&cluster, added).await;
            assert_eq!(incarnation_of(&cluster, "web").await, incarnation, "{}", agent.log());
        }
        ends.store(true, Ordering::Relaxed);
    };
    let (calls, ()) = tokio::join!(calls, rolls);
    println!("{} calls succeeded", calls.expect("no call fails"));
    load.stop().await;

    let upgraded = cluster.run(&["cluster", "upgrade"]).await;
    assert!(upgraded.status.success(), "{upgraded:?}");
    cluster.converged().await;
    assert_eq!(view(&cluster, 1).await.cluster_version, CLUSTER_VERSION);
    history.check(&cluster).await;
}

/// Starts an agent of the version that the nodes were last started with. Its services are `web`
/// and `other`.
fn start_agent(cluster: &Cluster, other: &str) -> BackgroundProcess {
    let [file, data] = ["agent.toml", "agent"].map(|name| cluster.dir().join(name));
    let services = ["web", other].map(|name| format!("[[service]]\nname = '{name}'\n"));
    fs::write(&file, services.concat()).expect("it is written");
    let [file, data] = [&file, &data].map(|path| path.to_str().expect("UTF-8"));
    cluster.spawn(&["agent", "--no-listen", "--ttl", "1m", "--file", file, "--data-dir", data])
}

async fn incarnation_of(cluster: &Cluster, app: &str) -> Incarnation {
    until("the agent's service is up", READY_WITHIN, async || {
        let (_, listed) = cluster.client().at(1).list(app).await.map_err(|e| e.to_string())?;
        let up = listed.iter().find(|it| it.state == "up");
        up.map(|it| it.incarnation).ok_or_else(|| format!("{listed:?}"))
    })
    .await
}

/// Restarts all nodes with another version, one after the other, the leader last.
async fn roll(cluster: &mut Cluster, binary: &Path, history: &History) {
    cluster.use_binary(binary);
    let (leader, mut nodes) = cluster.leader_and_followers().await;
    nodes.push(leader);
    for id in nodes {
        cluster.stop(id).await;
        cluster.start(id, &[]);
        cluster.ready().await;
        for status in cluster.converged().await {
            history.saw_state(&status);
        }
    }
}

/// Sends calls of several kinds until `ends` is set or a call fails. Returns how many it sent.
async fn calls(client: Client, ends: &AtomicBool) -> Result<usize, Error> {
    let instance = Registration { ip: "192.0.2.1".into(), port: 1, ..Registration::default() };
    let mut count = 0;
    while !ends.load(Ordering::Relaxed) {
        client.register("orders", &format!("i{}", count % 10), &instance).await?;
        client.send(Call::get("/v1/apps/orders/instances".into())).await?;
        let rules = Call::put("/v1/apps/orders/documents/rules".into());
        client.send(rules.json(&json!({ "count": count }))?).await?;
        client.lock("db", &LockSettings::default()).await?.release().await?;
        count += 5;
    }
    Ok(count)
}
