//! Documents of apps: they are replicated, survive restarts and snapshots, and support conditional
//! writes with `If-Match`.

use std::net::IpAddr;

use cluster_tests::client::Client;
use cluster_tests::cluster::{Cluster, READY_WITHIN};
use cluster_tests::wait::until;
use cluster_tests::{apply, simulated};
use serde_json::{Value, json};

use crate::{newest_snapshot, three_nodes};

const DOCUMENTS: &str = "/v1/apps/pay/documents";
const FLOW: &str = "/v1/apps/pay/documents/flow";

/// Number of times that two writers race to update one document.
const RACES: u64 = 20;

#[apply(simulated)]
async fn documents_survive_a_crash_of_all_nodes() {
    let mut cluster = three_nodes().snapshot_every(20).start().await;
    let client = cluster.client();
    let newest_of = |node| newest_snapshot(&cluster.data_dir(node).join("snapshots"));
    let first = newest_of(1);
    let policy = json!({"remove_when_empty_after": "1s"});
    client.at(1).put("/v1/apps/pay", &policy).await.expect("made");
    for i in 0..30 {
        let path = format!("{DOCUMENTS}/rules-{i}");
        let value = json!({"qps": i, "resource": "x".repeat(1000)});
        client.at(1 + i % 3).put(&path, &value).await.expect("written");
    }
    until("every node has a snapshot", READY_WITHIN, async || {
        let without = |id: &u64| newest_of(*id) <= first;
        match cluster.ids().into_iter().find(without) {
            Some(id) => Err(format!("node {id} has none")),
            None => Ok(()),
        }
    })
    .await;
    client.at(2).delete(&format!("{DOCUMENTS}/rules-7")).await.expect("deleted");
    client.at(3).put(&format!("{FLOW}?by=ops"), &json!([1.5])).await.expect("written");
    let before = documents(&client, 1).await;
    assert_eq!(before.len(), 30);

    cluster.kill_all();
    cluster.start_all();
    cluster.ready().await;

    for node in cluster.ids() {
        assert_eq!(documents(&client, node).await, before, "node {node}");
    }
    let flow = client.at(1).get(FLOW).await.expect("read").json();
    assert_eq!((&flow["value"], &flow["by"]), (&json!([1.5]), &"ops".into()));
    let other = client.at(2).get(&format!("{DOCUMENTS}/rules-3")).await.expect("read").json();
    let by: IpAddr = other["by"].as_str().and_then(|by| by.parse().ok()).expect("an address");
    assert!(by.is_loopback(), "{by}");
    same_state(&cluster).await;

    // The app has never had an instance, so it is removed once its documents are deleted.
    for document in &before {
        let name = document["name"].as_str().expect("a name");
        client.at(1).delete(&format!("{DOCUMENTS}/{name}")).await.expect("deleted");
    }
    until("the empty app is gone", READY_WITHIN, async || {
        match client.at(2).get("/v1/apps/pay").await {
            Err(gone) if gone.code() == "unknown-app" => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
}

#[apply(simulated)]
async fn of_two_writers_with_the_same_etag_exactly_one_succeeds() {
    let cluster = three_nodes().start().await;
    let client = cluster.client();
    client.at(1).put(FLOW, &json!({"qps": 0})).await.expect("written");
    for race in 1..=RACES {
        let seen = client.at(1 + race % 3).get(FLOW).await.expect("read");
        let tag = seen.etag.expect("a single object has one");
        let write = async |writer: u64| {
            let value = json!({"race": race, "writer": writer});
            (writer, client.at(1 + (race + writer) % 3).put_if(FLOW, &tag, &value).await)
        };
        let responses: [_; 2] = tokio::join!(write(0), write(1)).into();
        let won: Vec<_> =
            responses.iter().filter_map(|(w, a)| Some((*w, a.as_ref().ok()?))).collect();
        let [(winner, response)] = won.as_slice() else { panic!("race {race}: {responses:?}") };
        for (_, lost) in responses.iter().filter(|(writer, _)| writer != winner) {
            let lost = lost.as_ref().expect_err("only one wins");
            assert_eq!((lost.status(), lost.code()), (Some(412), "precondition-failed"));
        }
        for node in cluster.ids() {
            let now = client.at(node).get(FLOW).await.expect("read").json();
            assert_eq!(now["value"], json!({"race": race, "writer": winner}), "node {node}");
            assert_eq!(now["revision"], response.revision);
        }
    }
    same_state(&cluster).await;
}

/// Returns all documents (a linearizable read).
async fn documents(client: &Client, node: u64) -> Vec<Value> {
    let list = client.at(node).get(DOCUMENTS).await.expect("listed").json();
    list["documents"].as_array().expect("documents").clone()
}

async fn same_state(cluster: &Cluster) {
    let nodes = cluster.converged().await;
    let hashes: Vec<_> = nodes.iter().map(|node| &node.state_hash).collect();
    assert!(hashes.iter().all(|hash| *hash == hashes[0]), "S9: {hashes:?}");
}
