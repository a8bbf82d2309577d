//! Nodes with a wrong data directory or address: they do not vote, and they report why.

use std::fs;
use std::time::Duration;

use cluster_tests::cluster::{Cluster, READY_WITHIN};
use cluster_tests::faults::{copy_dir, files_in};
use cluster_tests::wait::{holds_throughout, until};
use cluster_tests::{apply, simulated};
use roster_wire::cluster::Role;

use crate::{three_nodes, wait_for_reason, wait_until_voter};

/// Checks that the node `wrong` does not vote. One voter is killed, so that there would be a
/// majority only with the vote of `wrong`.
async fn does_not_vote(cluster: &mut Cluster, wrong: u64) {
    let killed = cluster.leader_except(&[wrong]).await;
    let other = 6 - wrong - killed;
    cluster.kill(killed);
    let client = cluster.client().with_timeout(Duration::from_secs(1));
    holds_throughout("no node becomes the leader", Duration::from_secs(3), async || {
        for node in [other, wrong] {
            let status = client.at(node).node().await.map_err(|e| e.to_string())?;
            if status.role == Role::Leader {
                return Err(format!("{status:?}"));
            }
        }
        Ok(())
    })
    .await;
    cluster.start(killed, &[]);
    cluster.leader_except(&[wrong]).await;
}

fn warnings(cluster: &Cluster, node: u64, of: &str) -> usize {
    let log = cluster.last_log(node);
    log.lines().filter(|line| line.contains("\"WARN\"") && line.contains(of)).count()
}

#[apply(simulated)]
async fn a_node_with_the_data_of_another_cluster_does_not_vote_and_reports_why() {
    let mut cluster = three_nodes().start().await;
    let id_of = async |cluster: &Cluster| {
        cluster.client().at(1).node().await.expect("its status").cluster_id.expect("an id")
    };
    let foreign_id = id_of(&cluster).await;
    let foreign = cluster.data_dir(2).with_extension("old");
    cluster.kill_all();
    fs::rename(cluster.data_dir(2), &foreign).expect("it is moved");
    cluster.wipe(1);
    cluster.wipe(3);
    cluster.start_all();
    cluster.ready().await;
    let own_id = id_of(&cluster).await;
    cluster.kill(2);
    cluster.wipe(2);
    fs::rename(foreign, cluster.data_dir(2)).expect("it is moved");
    cluster.start(2, &[]);
    let client = cluster.client();
    wait_for_reason(&client, 2, &["cluster: this node rejects node", &own_id, &foreign_id]).await;
    does_not_vote(&mut cluster, 2).await;
    wait_for_reason(&client, 2, &["cluster: this node rejects node"]).await;
    // The other nodes serve requests, and log the problem only once.
    for node in [1, 3] {
        client.at(node).register("pay", "i1", "1m").await.expect("the node accepts writes");
        client.at(node).ready().await.expect("it is ready");
        let warning_count = warnings(&cluster, node, "node 2 at");
        assert!(warning_count <= 1, "node {node} logged it {warning_count} times");
    }
    assert!(warnings(&cluster, 2, "rejects node 1") <= 1);
    assert!(warnings(&cluster, 2, "rejects node") >= 1);
}

/// A healthy cluster must not lose a voter because another node has a wrong `--cluster` list.
#[tokio::test]
async fn a_running_node_cannot_be_replaced() {
    let mut cluster = three_nodes().start().await;
    // A second process claims to be node 2 with a replaced disk. Its `--cluster` list has the real
    // nodes 1 and 3, but its own address for node 2.
    let mut stranger = three_nodes().set_at(2, "--replace-disk", true).prepare();
    let list = format!(
        "{},{},{}",
        entry(&cluster.list(), 1),
        entry(&stranger.list(), 2),
        entry(&cluster.list(), 3)
    );
    let before = cluster.client().at(1).get("/v1/cluster").await.expect("a response").json();
    stranger.start_with_setting(2, "--cluster", &list);
    let foreign_client = stranger.client();
    wait_for_reason(
        &foreign_client,
        2,
        &["the leader, cannot add this node", "node 2 is running at", "stop it first"],
    )
    .await;
    cluster.ready().await;
    let after = cluster.client().at(1).get("/v1/cluster").await.expect("a response").json();
    for at in [0, 1, 2] {
        assert_eq!(before["nodes"][at]["peer"], after["nodes"][at]["peer"]);
    }

    // Once the old node is down, the new one takes its place, at another address.
    let peer = entry(&stranger.list(), 2);
    cluster.kill(2);
    wait_until_voter(&cluster.client(), 1, 2).await;
    until("the new node is ready", READY_WITHIN, async || foreign_client.at(2).ready().await).await;
    let after = cluster.client().at(1).get("/v1/cluster").await.expect("a response").json();
    assert_eq!(format!("2={}", after["nodes"][1]["peer"].as_str().expect("an address")), peer);
}

fn entry(list: &str, id: u64) -> String {
    let start = format!("{id}=");
    list.split(',').find(|entry| entry.starts_with(&start)).expect("it is listed").to_owned()
}

#[apply(simulated)]
async fn a_node_reports_a_changed_address_as_an_error() {
    let mut cluster = three_nodes().start().await;
    let client = cluster.client();
    for (flag, recorded) in [
        ("--advertise-api", cluster.api(2).to_string()),
        ("--advertise-peer", entry(&cluster.list(), 2).replace("2=", "")),
    ] {
        cluster.stop(2).await;
        cluster.start(2, &[flag, "127.0.0.1:9"]);
        wait_for_reason(&client, 2, &["cluster: ", flag, &recorded, "127.0.0.1:9"]).await;
        until("the node logs the error", READY_WITHIN, async || {
            let log = cluster.last_log(2);
            let is_logged = log.lines().any(|l| l.contains("\"ERROR\"") && l.contains(flag));
            if is_logged { Ok(()) } else { Err(log) }
        })
        .await;
    }
    cluster.stop(2).await;
    cluster.start(2, &[]);
    cluster.ready().await;
}

#[tokio::test]
async fn copies_of_the_disks_at_other_addresses_do_not_touch_the_original_cluster() {
    let mut cluster = three_nodes().start().await;
    cluster.client().at(1).register("pay", "a", "10m").await.expect("registered");
    let mut copies = three_nodes().prepare();
    cluster.kill_all();
    for id in cluster.ids() {
        copy_dir(cluster.data_dir(id), copies.data_dir(id));
    }
    cluster.start_all();
    cluster.ready().await;

    copies.start_all();
    let client = copies.client();
    for id in copies.ids() {
        wait_for_reason(&client, id, &["--advertise-peer", &cluster.peer(id).to_string()]).await;
        let at = client.at(id);
        let deleted = at.delete("/v1/apps/pay?cascade=true").await;
        let read = at.get("/v1/apps/pay?consistency=stale").await;
        let renewed = at.put("/v1/apps/pay/instances/a/heartbeat", &serde_json::json!({})).await;
        for response in [deleted, read, renewed] {
            assert_eq!(response.expect_err("a copy serves nothing").code(), "not-ready");
        }
    }
    assert_eq!(cluster.client().at(1).list("pay").await.expect("it still exists").1.len(), 1);
}

#[tokio::test]
async fn emptied_nodes_that_are_called_as_members_create_no_cluster() {
    let mut cluster = three_nodes().start().await;
    let first_three = cluster.ids();
    let later = [cluster.join(1), cluster.join(1)];
    cluster.ready().await;
    let client = cluster.client();
    client.at(1).put("/v1/cluster/voters", &serde_json::json!({"count": 5})).await.expect("set");
    for id in later {
        wait_until_voter(&client, 1, id).await;
    }
    client.at(1).register("pay", "a", "10m").await.expect("registered");
    cluster.converged().await;
    for id in &first_three {
        cluster.kill(*id);
        cluster.wipe(*id);
    }
    first_three.iter().for_each(|id| cluster.start(*id, &[]));
    for id in &first_three {
        wait_for_reason(&client, *id, &["treats them as members", "--restore"]).await;
    }

    // Follow that advice.
    cluster.kill_all();
    let dir = tempfile::tempdir().expect("a directory");
    let [to, from] = [dir.path(), cluster.data_dir(4)].map(|it| it.display().to_string());
    let made = cluster.run(&["backup", &to, "--data-dir", &from]).await;
    assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
    let backup = files_in(dir.path()).remove(0).display().to_string();
    first_three.iter().for_each(|id| cluster.start(*id, &["--restore", &backup]));
    cluster.ready().await;
    assert_eq!(client.at(2).list("pay").await.expect("it is restored").1.len(), 1);
}
