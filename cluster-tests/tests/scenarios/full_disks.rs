//! Nearly full disks. A node rejects writes when its free disk space falls below
//! `--disk-reserve-mib`.

use std::time::Duration;

use cluster_tests::client::{CallError, Client};
use cluster_tests::cluster::Cluster;
use cluster_tests::history::History;
use cluster_tests::load::{Load, Shape};
use cluster_tests::seed::Seed;
use cluster_tests::wait::{holds_throughout, until};
use cluster_tests::{apply, simulated};
use reqwest::Method;
use serde_json::{Value, json};

use crate::{newest_snapshot, three_nodes, wait_for_reason};

/// Returns the active alarms as seen by a node.
async fn alarms(client: &Client, node: u64) -> Vec<Value> {
    let view = client.at(node).get("/v1/cluster").await.expect("a response").json();
    view["alarms"].as_array().expect("a list").clone()
}

#[apply(simulated)]
async fn a_node_with_a_nearly_full_disk_rejects_writes_and_recovers_automatically() {
    let mut seed = Seed::from_env("a_nearly_full_disk");
    let cluster = three_nodes().start().await;
    let client = cluster.client();
    let newest_of = |node| newest_snapshot(&cluster.data_dir(node).join("snapshots"));
    let first = newest_of(1);
    let history = History::new();
    let shape = Shape {
        app: "pay".into(),
        writers: 1,
        readers: 0,
        renewers: 3,
        renewer_ttl: Duration::from_secs(3),
        lockers: 0,
    };
    let load = Load::start(&client, &history, &shape, &mut seed);
    let long_timeout_client = client.with_timeout(Duration::from_secs(60));
    let watch = long_timeout_client.at(1).request(Method::GET, "/v1/watch?app=orders");
    let watch = long_timeout_client.at(1).begin(watch).await.expect("it begins");
    let leader_id = cluster.leader().await;
    println!("filling the disk of node 1; the leader is node {leader_id}");

    cluster.disk(1).set_full(true);
    until("node 1 rejects writes", Duration::from_secs(5), async || {
        match client.at(1).register("pay", "rejected", "1m").await {
            Ok(_) => Err("a write was accepted".to_owned()),
            Err(e) if e.code() == "read-only" => {
                assert!(e.status() == Some(503) && !e.is_unknown(), "{e}");
                assert!(e.problem().detail.contains("--disk-reserve-mib"), "{e}");
                Ok(())
            }
            Err(e) => Err(e.to_string()),
        }
    })
    .await;
    let not_ready = client.at(1).ready().await.expect_err("it is not ready");
    assert!(not_ready.problem().detail.contains("disk"), "{not_ready}");
    for node in [1, 2, 3] {
        // Search for `disk-full` among the alarms, since there may be others: if node 1 was the
        // leader, the cluster may have no new leader yet.
        let alarms = alarms(&client, node).await;
        let full = alarms.iter().find(|alarm| alarm["code"] == "disk-full");
        let detail = full.and_then(|full| full["detail"].as_str()).unwrap_or_default();
        assert!(detail.starts_with("node 1 "), "node {node} reports {alarms:?}");
    }

    // Node 1 writes a snapshot so that it can shorten its log.
    until("node 1 has a snapshot", Duration::from_secs(10), async || {
        if newest_of(1) > first { Ok(()) } else { Err("no snapshot") }
    })
    .await;
    for node in [2, 3] {
        assert_eq!(newest_of(node), first, "a snapshot was due anyway");
    }

    // The other nodes accept writes. Node 1 is no longer the leader, but serves reads and
    // heartbeats.
    until("another node is the leader", Duration::from_secs(10), async || {
        match client.at(2).node().await.map_err(|e| e.to_string())?.leader {
            Some(leader) if leader != "1" => Ok(()),
            leader => Err(format!("the leader is {leader:?}")),
        }
    })
    .await;
    for i in 0..20 {
        let at = client.at(2 + i % 2);
        until("the others accept writes", Duration::from_secs(5), async || {
            at.register("orders", &format!("i{i}"), "10m").await
        })
        .await;
    }
    heartbeats(&client, "orders", "i1").await;
    let (_, listed) = client.at(2).list("orders").await.expect("listed");
    assert_eq!(listed.len(), 20);
    // Node 1 cannot store these writes until it has space. It rejects linearizable reads
    // immediately, instead of letting them wait for the writes.
    let rejected = client.at(1).list("orders").await.expect_err("it is missing them");
    assert_eq!((rejected.status(), rejected.code()), (Some(503), "not-ready"), "{rejected}");
    let checks = client.at(1).get("/readyz?verbose").await.expect_err("it is not ready");
    assert!(checks.problem().detail.contains("[-] caught_up: "), "{checks}");
    let watched = watch.text().await.expect("it ends");
    assert!(watched.contains(r#""event":"bye""#), "{watched}");
    let rejected = client.at(1).get("/v1/watch").await.expect_err("it has nothing to send");
    assert_eq!(rejected.code(), "not-ready", "{rejected}");

    cluster.disk(1).set_full(false);
    until("node 1 accepts writes again", Duration::from_secs(10), async || {
        client.at(1).ready().await?;
        client.at(1).register("pay", "taken", "1m").await
    })
    .await;
    load.stop().await;
    let (_, listed) = client.at(1).list("orders").await.expect("listed");
    assert_eq!(listed.len(), 20, "node 1 is missing writes");
    history.check(&cluster).await;
}

async fn heartbeats(client: &Client, app: &str, id: &str) {
    let (_, listed) = client.at(2).list(app).await.expect("listed");
    let live = listed.iter().find(|instance| instance.id == id).expect("it is there");
    client.at(1).heartbeat(app, id, live.incarnation).await.expect("renewed through node 1");
}

#[apply(simulated)]
async fn without_disk_space_on_a_majority_every_node_rejects_writes_and_names_the_full_disks() {
    // The nodes' request timeout is longer than the client's. So a request that the nodes leave
    // waiting, instead of rejecting it, times out at the client and fails the test.
    let mut cluster = three_nodes().set("--request-timeout", "1m").start().await;
    let client = cluster.client();
    let registered = client.at(3).register("pay", "silent", "4s").await.expect("registered");
    let writer = tokio::spawn(write_until_rejected(client.clone()));
    println!("filling the disks of nodes 1 and 2; the leader is node {}", cluster.leader().await);

    [1, 2].into_iter().for_each(|id| cluster.disk(id).set_full(true));
    until("no node is ready", Duration::from_secs(10), async || {
        for node in [1, 2, 3] {
            match client.at(node).ready().await {
                Err(e) if e.problem().detail.contains("disk: ") => {}
                ready => return Err(format!("node {node}: {ready:?}")),
            }
        }
        Ok(())
    })
    .await;
    let interrupted = writer.await.expect("it ends");
    assert!(["read-only", "timeout"].contains(&interrupted.code()), "{interrupted}");
    let reported = alarms(&client, 3).await;
    let codes: Vec<_> = reported.iter().map(|alarm| alarm["code"].clone()).collect();
    assert_eq!(json!(codes), json!(["read-only", "disk-full", "disk-full"]), "{reported:?}");
    let why = reported[0]["detail"].as_str().expect("a string");
    assert!(why.contains("no disk space on nodes 1 and 2"), "{why}");
    for node in [1, 2, 3] {
        // A node needs a moment to learn that the disks of other nodes are full.
        until(&format!("node {node} reports the same"), Duration::from_secs(10), async || {
            let here = alarms(&client, node).await;
            if here == reported { Ok(()) } else { Err(format!("{here:?}")) }
        })
        .await;
        let rejected =
            client.at(node).register("pay", "rejected", "1m").await.expect_err("rejected");
        assert_eq!((rejected.status(), rejected.code()), (Some(503), "read-only"), "{rejected}");
        assert!(!rejected.is_unknown(), "{rejected}");
        // Reads still succeed, except on a node that is missing the last changes because its disk
        // was too full to store them.
        if let Err(e) = client.at(node).list("pay").await {
            let why = e.problem().detail.clone();
            assert!(node != 3 && e.code() == "not-ready" && why.contains("its disk is"), "{e}");
        }
    }

    // All nodes fail their readiness check, so a load balancer might deliver no heartbeats. Hence
    // TTLs must not run out meanwhile: the instance `silent` sends no heartbeat for longer than its
    // TTL, and must still be registered when writes resume.
    client
        .at(1)
        .heartbeat("pay", "silent", registered.incarnation)
        .await
        .expect("heartbeats continue");
    holds_throughout("nothing is written", Duration::from_secs(5), async || {
        match client.at(3).register("pay", "rejected", "1m").await {
            Ok(_) => Err("a write was accepted".to_owned()),
            Err(_) => Ok(()),
        }
    })
    .await;
    [1, 2].into_iter().for_each(|id| cluster.disk(id).set_full(false));
    until("writes succeed", Duration::from_secs(10), async || {
        client.at(3).register("pay", "taken", "1m").await
    })
    .await;
    until("a heartbeat succeeds, so it was not evicted", Duration::from_secs(10), async || {
        client.at(3).heartbeat("pay", "silent", registered.incarnation).await
    })
    .await;
    wait_until_healthy(&mut cluster).await;
}

/// Registers one instance after the other, until a write fails.
async fn write_until_rejected(client: Client) -> CallError {
    for i in 0_u64.. {
        if let Err(e) = client.at(3).register("orders", &format!("i{i}"), "10m").await {
            return e;
        }
    }
    unreachable!("the numbers do not end")
}

/// Waits until every node is ready and reports no alarm.
async fn wait_until_healthy(cluster: &mut Cluster) {
    cluster.ready().await;
    let client = cluster.client();
    until("all alarms are over", Duration::from_secs(10), async || {
        for node in client.ids() {
            match alarms(&client, node).await {
                none if none.is_empty() => {}
                some => return Err(format!("node {node}: {some:?}")),
            }
        }
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn a_node_compares_its_reserve_with_the_free_space_of_its_real_disk() {
    let mut cluster = three_nodes().nodes(1).start().await;
    cluster.stop(1).await;
    let disk = rustix::fs::statvfs(cluster.data_dir(1)).expect("a file system");
    let twice_its_size = (disk.f_blocks * disk.f_frsize) >> 19;
    cluster.start(1, &["--disk-reserve-mib", &twice_its_size.to_string()]);
    wait_for_reason(&cluster.client(), 1, &["its disk is nearly full"]).await;
}
