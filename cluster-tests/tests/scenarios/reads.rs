//! Linearizable reads on all nodes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use cluster_tests::client::instance;
use cluster_tests::cluster::READY_WITHIN;
use cluster_tests::history::{History, Sent};
use cluster_tests::wait::until;
use cluster_tests::{apply, simulated};
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::task::JoinSet;

use crate::{connect, three_nodes};

#[apply(simulated)]
async fn a_registration_is_immediately_readable_on_all_nodes() {
    let cluster = three_nodes().start().await;
    let client = cluster.client();
    let mut revision = 0;
    for round in 0..20 {
        for writer in cluster.ids() {
            let id = format!("{writer}-{round}");
            let registered =
                client.at(writer).register("pay", &id, "1m").await.expect("registered");
            assert!(registered.revision.0 > revision, "a later write has a higher revision");
            revision = registered.revision.0;
            for reader in cluster.ids() {
                let (read_at, listed) = client.at(reader).list("pay").await.expect("listed");
                let found = listed.iter().find(|instance| instance.id == id);
                let found = found.unwrap_or_else(|| panic!("node {reader} does not list {id}"));
                assert_eq!(found.incarnation, registered.incarnation);
                assert!(
                    read_at >= revision,
                    "node {reader} went back from {revision} to {read_at}"
                );
                revision = read_at;
            }
        }
    }
    let states = cluster.converged().await;
    assert!(states.iter().all(|state| state.state_hash == states[0].state_hash), "{states:?}");
}

/// Nodes apply the log at different times. Every response, even a 404, has to show the result of all
/// writes up to the revision that it names.
#[apply(simulated)]
async fn responses_of_all_nodes_match_their_revisions() {
    const INSTANCES: usize = 4;
    const ROUNDS: usize = 100;
    let cluster = three_nodes().start().await;
    let client = cluster.client();
    let history = History::new();
    let over = Arc::new(AtomicBool::new(false));
    let mut readers = JoinSet::new();
    for node in cluster.ids() {
        let client = client.clone();
        let history = history.clone();
        let over = over.clone();
        readers.spawn(async move {
            for number in (0..INSTANCES).cycle() {
                if over.load(Ordering::Relaxed) {
                    return;
                }
                let read = history.read(&client, node, "pay", &format!("i{number}")).await;
                read.unwrap_or_else(|e| panic!("node {node}: {e}"));
            }
        });
    }
    let mut writers = JoinSet::new();
    for number in 0..INSTANCES {
        let client = client.clone();
        let history = history.clone();
        let nodes = cluster.ids();
        writers.spawn(async move {
            let id = format!("i{number}");
            for round in 0..ROUNDS {
                let at = client.at(nodes[(number + round) % nodes.len()]);
                let sent = Sent::now();
                let registered = at.register("pay", &id, "10m").await.expect("registered");
                history.will_deregister(&history.registered(&registered, sent));
                at.delete(&instance("pay", &id)).await.expect("deregistered");
            }
        });
    }
    writers.join_all().await;
    over.store(true, Ordering::Relaxed);
    readers.join_all().await;
    history.check(&cluster).await;
}

#[apply(simulated)]
async fn a_stopping_node_keeps_receiving_writes_until_it_has_served_its_reads() {
    let mut cluster = three_nodes().start().await;
    let (leader, followers) = cluster.leader_and_followers().await;
    let client = cluster.client();
    let address = cluster.api(followers[0]);
    for path in ["/v1/apps/pay", "/v1/apps/pay/ring"] {
        client.at(leader).put(path, &json!({})).await.expect("created");
    }

    // This read has a body, so the test can keep it unfinished while the node begins to stop.
    let body = r#"{"keys":["k"]}"#;
    let head = format!(
        "POST /v1/apps/pay/ring/owners HTTP/1.1\r\nhost: {address}\r\nexpect: 100-continue\r\n\
         content-length: {}\r\n\r\n",
        body.len()
    );
    let mut read = connect(address).await.expect("connected");
    read.write_all(head.as_bytes()).await.expect("sent");
    read.read_u8().await.expect("the node asks for the body");
    let finish_read = async {
        until("the node accepts no connections", READY_WITHIN, async || {
            connect(address).await.err().ok_or("it still does")
        })
        .await;
        client.at(leader).register("pay", "newest", "1m").await.expect("registered");
        read.write_all(body.as_bytes()).await.expect("sent");
        let mut response = String::new();
        read.read_to_string(&mut response).await.expect("a response");
        response
    };
    let ((), response) = tokio::join!(cluster.stop(followers[0]), finish_read);
    assert!(response.contains("200 OK") && response.contains("newest"), "{response}");
}
