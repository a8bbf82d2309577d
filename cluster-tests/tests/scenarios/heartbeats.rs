//! Heartbeat batches, sent to any node.

use std::time::Duration;

use cluster_tests::client::{CallError, NodeClient};
use cluster_tests::wait::until;
use cluster_tests::{apply, simulated};
use reqwest::Method;
use serde_json::{Value, json};

use crate::three_nodes;

const JSON: &str = "application/json";
const MSGPACK: &str = "application/msgpack";

/// Sends a batch of heartbeats with the content type `kind`. Returns the raw body of the answer.
async fn heartbeat(node: NodeClient<'_>, kind: &str, body: Vec<u8>) -> Result<Vec<u8>, CallError> {
    let request = node.request(Method::POST, "/v1/heartbeats");
    let response = node.begin(request.header("content-type", kind).body(body)).await?;
    assert_eq!(response.headers()["content-type"], kind);
    assert!(response.headers().contains_key("roster-revision"));
    Ok(response.bytes().await.expect("a body").to_vec())
}

async fn heartbeat_json(node: NodeClient<'_>, body: &Value) -> Result<Value, CallError> {
    let answer = heartbeat(node, JSON, body.to_string().into_bytes()).await?;
    Ok(serde_json::from_slice(&answer).expect("JSON"))
}

async fn heartbeat_msgpack(node: NodeClient<'_>, body: &Value) -> Result<Value, CallError> {
    let answer = heartbeat(node, MSGPACK, rmp_serde::to_vec_named(body).expect("encodes")).await?;
    Ok(rmp_serde::from_slice(&answer).expect("msgpack"))
}

#[apply(simulated)]
async fn every_node_answers_a_batch_alike_in_both_encodings() {
    let cluster = three_nodes().start().await;
    let client = cluster.client();
    let (leader, _) = cluster.leader_and_followers().await;
    let registered = client.at(leader).register("pay", "a", "30s").await.expect("registers");
    client.at(leader).register("pay \"eu\"", "b", "10m").await.expect("registers");
    let (incarnation, session) = (registered.incarnation, registered.session);
    let body = json!({"sessions": [session, "77"], "instances": [
        {"app": "pay", "id": "a"},
        {"app": "pay \"eu\"", "id": "b", "incarnation": null},
        {"app": "pay", "id": "a", "incarnation": incarnation.0 + 1},
        {"app": "pay", "id": "z"},
        {"app": "none", "id": "z"},
    ]});
    let expected = json!({"renewed": 3, "heartbeat_interval": "10s", "failed": [
        {"session": "77", "code": "unknown-session",
            "detail": "there is no session 77; open a new one"},
        {"app": "pay", "id": "a", "incarnation": incarnation, "code": "stale-incarnation",
            "detail": format!("replaced by incarnation {incarnation}; do not register again")},
        {"app": "pay", "id": "z", "code": "unknown-instance",
            "detail": "there is no such live instance; register it again"},
        {"app": "none", "id": "z", "code": "unknown-app",
            "detail": "there is no app \"none\"; register the instance again"},
    ]});
    for node in cluster.ids() {
        assert_eq!(
            heartbeat_json(client.at(node), &body).await.expect("answers"),
            expected,
            "{node}"
        );
        assert_eq!(heartbeat_msgpack(client.at(node), &body).await.expect("answers"), expected);
    }
    for wrong in [json!({"sessions": [1]}), json!({"more": []}), json!({"instances": [{"id": ""}]})]
    {
        let mut errors = Vec::new();
        for node in cluster.ids() {
            let failed =
                heartbeat_json(client.at(node), &wrong).await.expect_err("an invalid batch");
            assert_eq!(failed.status(), Some(400), "{failed:?}");
            assert!(!failed.is_unknown(), "{failed:?}");
            errors.push((failed.code().to_owned(), failed.problem().detail.clone()));
        }
        assert!(errors.iter().all(|one| *one == errors[0]), "{errors:?}");
    }
}

#[apply(simulated)]
async fn batches_sent_to_any_node_renew_the_leases() {
    let cluster = three_nodes().start().await;
    let client = cluster.client();
    let (leader, _) = cluster.leader_and_followers().await;
    client.at(leader).register("pay", "a", "10m").await.expect("registers");
    let body = json!({"instances": [{"app": "pay", "id": "a"}]});
    let heard = async || {
        let seen = client.at(leader).get("/v1/apps/pay/instances/a").await.expect("is there");
        seen.json()["last_heartbeat"].as_str().expect("a time").to_owned()
    };
    for node in cluster.ids() {
        let before = heard().await;
        until("the leader has received the heartbeat", Duration::from_secs(10), async || {
            let answer = heartbeat_msgpack(client.at(node), &body).await.expect("answers");
            assert_eq!(answer["renewed"], 1, "{answer}");
            let now = heard().await;
            // Timestamps of the same format sort as text.
            if now > before { Ok(()) } else { Err(now) }
        })
        .await;
    }
}
