//! Follows the advice of `roster diagnose` and `roster cluster show`, as an operator would. The
//! tests take the commands and flags from that output.

use std::fs;

use cluster_tests::cluster::{Cluster, READY_WITHIN};
use cluster_tests::ports;
use cluster_tests::wait::until;
use futures::future::join_all;
use serde_json::json;
use tempfile::TempDir;

use crate::{three_nodes, wait_until_voter};

/// Waits until both commands give this advice, and returns their combined output.
async fn advised(cluster: &Cluster, advice: &str) -> String {
    until(&format!("both commands say {advice:?}"), READY_WITHIN, async || {
        let dir = TempDir::new().expect("a directory");
        let file = dir.path().join("diagnosis.json").display().to_string();
        let mut printed = String::new();
        for command in [&["diagnose", "--out", &file][..], &["cluster", "show"]] {
            let text = String::from_utf8(cluster.run(command).await.stdout).expect("UTF-8");
            if !text.contains(advice) {
                return Err(text);
            }
            printed += &text;
        }
        Ok(printed)
    })
    .await
}

/// Finds the first string in backticks that starts with `start`, and splits it into words.
fn quoted<'a>(advice: &'a str, start: &str) -> Vec<&'a str> {
    let (_, rest) = advice.split_at(advice.find(&format!("`{start}")).expect(advice) + 1);
    rest.split('`').next().expect(advice).split(' ').collect()
}

/// Runs a command that begins with `roster`, and returns its output.
async fn run(cluster: &Cluster, command: &[&str]) -> String {
    let output = cluster.run(&command[1..]).await;
    assert!(output.status.success(), "{command:?}: {output:?}");
    String::from_utf8(output.stdout).expect("UTF-8")
}

/// Starts a cluster with one instance, which is replicated to all nodes.
async fn with_an_instance() -> Cluster {
    let cluster = three_nodes().start().await;
    cluster.client().at(1).register("pay", "a", "10m").await.expect("registered");
    cluster.converged().await;
    cluster
}

/// Checks that all nodes work and have the instance, and that there is no more advice.
async fn assert_fixed(cluster: &mut Cluster) {
    cluster.ready().await;
    for id in cluster.ids() {
        wait_until_voter(&cluster.client(), id, id).await;
        let (_, listed) = cluster.client().at(id).list("pay").await.expect("listed");
        assert_eq!(listed.len(), 1, "at node {id}");
    }
    let dir = TempDir::new().expect("a directory");
    until("no problem is found", READY_WITHIN, async || {
        let file = dir.path().join("diagnosis.json");
        let text = run(cluster, &["roster", "diagnose", "--out", &file.to_string_lossy()]).await;
        fs::remove_file(file).expect("it was written");
        if text.starts_with("Writes succeed.\n\nNo problems") { Ok(()) } else { Err(text) }
    })
    .await;
}

#[tokio::test]
async fn one_node_is_started_again_with_its_disk_or_with_a_new_one() {
    let mut cluster = with_an_instance().await;
    cluster.kill(2);
    advised(&cluster, "restart it, with `--replace-disk` if its disk was lost").await;
    cluster.start(2, &[]);
    assert_fixed(&mut cluster).await;

    cluster.kill(2);
    cluster.wipe(2);
    let advice = advised(&cluster, "restart it, with `--replace-disk` if its disk was lost").await;
    // A service manager starts the node before the operator does.
    cluster.start(2, &[]);
    let waiting = advised(&cluster, "is permanently lost, start with --replace-disk").await;
    assert!(!waiting.contains("firewall"), "{waiting}");
    cluster.stop(2).await;
    cluster.start(2, &quoted(&advice, "--"));
    assert_fixed(&mut cluster).await;
}

#[tokio::test]
async fn one_of_two_stopped_nodes_is_started_and_the_other_one_can_then_be_replaced() {
    let mut cluster = with_an_instance().await;
    cluster.kill(1);
    cluster.kill(2);
    cluster.wipe(2);
    let advice = advised(&cluster, "start 1 more of the voters with their existing data").await;
    assert!(!advice.contains("--replace-disk"), "{advice}");
    cluster.start(1, &[]);
    let advice = advised(&cluster, "restart it, with `--replace-disk` if its disk was lost").await;
    cluster.start(2, &quoted(&advice, "--"));
    assert_fixed(&mut cluster).await;
}

#[tokio::test]
async fn a_cluster_that_lost_two_disks_is_restored_from_the_third() {
    const REMEDY: &str = "back up a node that still has its data";
    let mut cluster = with_an_instance().await;
    for id in [1, 2] {
        cluster.kill(id);
        cluster.wipe(id);
    }
    let advice = advised(&cluster, REMEDY).await;
    assert!(!advice.contains("--replace-disk"), "{advice}");

    // The nodes return with empty disks, with or without the flag. Both suggest the same remedy.
    cluster.start(1, &["--replace-disk"]);
    cluster.start(2, &[]);
    for id in [1, 2] {
        until("the node names the remedy", READY_WITHIN, async || {
            let rejected = cluster.client().at(id).ready().await.expect_err("it has no data");
            let log = cluster.last_log(id);
            let is_named = rejected.to_string().contains(REMEDY) && log.contains(REMEDY);
            if is_named { Ok(()) } else { Err(rejected) }
        })
        .await;
    }
    let advice = advised(&cluster, "the disk is empty on node 1 and node 2").await;
    assert!(!advice.contains("--replace-disk") && !advice.contains("firewall"), "{advice}");

    for id in cluster.ids() {
        cluster.stop(id).await;
    }
    let dir = TempDir::new().expect("a directory");
    let backups = dir.path().to_string_lossy();
    let data = cluster.data_dir(3).to_string_lossy();
    let command = quoted(&advice, "roster backup").into_iter().map(|word| match word {
        "BACKUPS" => &backups,
        "DATA" => &data,
        word => word,
    });
    let printed = run(&cluster, &command.collect::<Vec<_>>()).await;
    let file = printed.lines().next().expect("the path");
    cluster.ids().into_iter().for_each(|id| cluster.wipe(id));
    cluster.start(1, &[quoted(&advice, "--restore FILE")[0], file]);
    cluster.start(2, &[]);
    cluster.start(3, &[]);
    assert_fixed(&mut cluster).await;
}

#[tokio::test]
async fn one_of_two_empty_nodes_is_started_with_its_misplaced_directory() {
    let mut cluster = with_an_instance().await;
    let elsewhere = cluster.data_dir(1).with_file_name("elsewhere");
    cluster.kill(1);
    cluster.kill(2);
    fs::rename(cluster.data_dir(1), &elsewhere).expect("it is moved");
    cluster.wipe(2);
    cluster.start(1, &[]);
    cluster.start(2, &["--replace-disk"]);
    advised(&cluster, "start that node with its original directory").await;
    cluster.stop(1).await;
    cluster.wipe(1);
    fs::rename(&elsewhere, cluster.data_dir(1)).expect("it is moved back");
    cluster.start(1, &[]);
    assert_fixed(&mut cluster).await;
}

#[tokio::test]
async fn the_network_is_repaired_when_it_is_blamed() {
    let mut cluster = with_an_instance().await;
    // To the other nodes, a node that listens on another port looks as if it were behind a
    // firewall.
    let elsewhere = ports::free(cluster.peer(3).ip(), 1)[0].to_string();
    cluster.stop(3).await;
    cluster.start_with_setting(3, "--peer-listen", &elsewhere);
    advised(&cluster, &format!("whether a firewall blocks {}", cluster.peer(3))).await;
    cluster.stop(3).await;
    cluster.start(3, &[]);
    assert_fixed(&mut cluster).await;
}

#[tokio::test]
async fn an_address_that_clients_do_not_reach_is_changed() {
    let mut cluster = three_nodes().prepare();
    let wrong = ports::free(cluster.api(3).ip(), 1)[0].to_string();
    cluster.start(1, &[]);
    cluster.start(2, &[]);
    cluster.start(3, &["--advertise-api", &wrong]);
    cluster.ready().await;
    cluster.client().at(1).register("pay", "a", "10m").await.expect("registered");
    // The command is given only the address of node 1, and discovers the others.
    let first = cluster.api(1).to_string();
    let advice = run(&cluster, &["roster", "cluster", "show", "--endpoint", &first]).await;
    assert!(advice.contains("firewall") && advice.contains("empty data"), "{advice}");
    cluster.stop(3).await;
    cluster.wipe(3);
    cluster.start(3, &quoted(&advice, "--"));
    assert_fixed(&mut cluster).await;
    let advice = run(&cluster, &["roster", "cluster", "show", "--endpoint", &first]).await;
    assert!(!advice.contains("--advertise-api"), "{advice}");
}

#[tokio::test]
async fn a_drained_node_is_resumed() {
    let mut cluster = with_an_instance().await;
    until("the node may be drained", READY_WITHIN, async || {
        let output = cluster.run(&["node", "drain", "2"]).await;
        if output.status.success() { Ok(()) } else { Err(format!("{output:?}")) }
    })
    .await;
    let advice = advised(&cluster, "this node is drained").await;
    run(&cluster, &quoted(&advice, "roster node resume")).await;
    assert_fixed(&mut cluster).await;
}

#[tokio::test]
async fn shards_without_a_worker_get_one_that_is_resumed() {
    let mut cluster = with_an_instance().await;
    let client = cluster.client();
    let at = client.at(1);
    at.register("work", "w", "10m").await.expect("registered");
    run(&cluster, &["roster", "instance", "drain", "work", "w"]).await;
    let set = json!({"workers": "work", "apps": ["pay"]});
    at.put("/v1/shard-sets/poll", &set).await.expect("created");
    advised(&cluster, "back into service (roster instance resume)").await;
    run(&cluster, &["roster", "instance", "resume", "work", "w"]).await;
    until("the shard is assigned", READY_WITHIN, async || {
        let set = at.get("/v1/shard-sets/poll").await.expect("read").json();
        if set["counts"]["assigned"] == 1 { Ok(()) } else { Err(set) }
    })
    .await;
    assert_fixed(&mut cluster).await;
}

#[tokio::test]
async fn instances_that_are_really_gone_are_evicted_on_request() {
    let cluster = three_nodes().set("--self-preservation-evict-within", "24h").start().await;
    let client = cluster.client();
    let at = client.at(1);
    let ids = Vec::from_iter((0..40).map(|i| format!("i{i}")));
    join_all(ids.iter().map(|id| at.register("gone", id, "5s"))).await;
    let advice = advised(&cluster, "If they are really gone").await;
    let command = quoted(&advice, "roster cluster evictions allow").into_iter();
    let command: Vec<_> = command.map(|word| if word == "APP" { "gone" } else { word }).collect();
    run(&cluster, &command).await;
    until("all are evicted", READY_WITHIN, async || {
        let (_, listed) = at.list("gone").await.expect("listed");
        if listed.is_empty() { Ok(()) } else { Err(listed.len()) }
    })
    .await;
}

#[tokio::test]
async fn a_cluster_that_has_lost_two_of_five_nodes_says_so_until_they_are_removed() {
    let mut cluster = three_nodes().start().await;
    let added = [cluster.join(1), cluster.join(1)];
    cluster.ready().await;
    assert!(cluster.run(&["node", "voters", "5"]).await.status.success());
    for id in added {
        wait_until_voter(&cluster.client(), 1, id).await;
    }
    let ends_with = async |cluster: &Cluster, code: i32| {
        until("`roster cluster show` has its exit code", READY_WITHIN, async || {
            let shown = cluster.run(&["cluster", "show"]).await;
            let error = String::from_utf8_lossy(&shown.stderr).into_owned();
            if shown.status.code() == Some(code) { Ok(error) } else { Err(format!("{shown:?}")) }
        })
        .await
    };
    cluster.stop(5).await;
    ends_with(&cluster, 0).await;
    cluster.stop(4).await;
    let error = ends_with(&cluster, 1).await;
    assert!(error.contains("nodes 4 and 5") && error.contains("roster node remove"), "{error}");

    for id in ["5", "4"] {
        let removed = cluster.run(&["node", "remove", id, "--yes"]).await;
        assert!(removed.status.success(), "{removed:?}");
    }
    ends_with(&cluster, 0).await;

    cluster.start(4, &[]);
    let (_, log) = cluster.ends(4, READY_WITHIN).await;
    assert!(log.trim_end().ends_with(r#"start it with an empty one"}"#), "{log}");
    cluster.wipe(4);
    cluster.start(4, &[]);
    cluster.ready().await;
}
