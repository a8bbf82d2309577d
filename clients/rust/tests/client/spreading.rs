//! Clients with the same endpoints spread over the nodes, and do so again after a failover.

use std::time::Duration;

use roster_client::{Call, Client, Options};
use serde_json::json;
use simulator::{apply, simulated};
use tokio::time::sleep;

use scripted_node::{Action, Scripted, client, endpoints, fast_options, problem};

fn success() -> Action {
    Action::ApiResponse(200, json!({}))
}

fn always(action: fn() -> Action) -> Action {
    Action::Always(Box::new(action))
}

async fn call(client: &Client) {
    client.send(Call::get("/v1/apps".into())).await.expect("a response");
}

#[apply(simulated)]
async fn clients_with_one_list_use_all_of_its_nodes() {
    let start = || Scripted::on([("/v1/apps", vec![always(success)])]);
    let nodes = [&start().await, &start().await, &start().await];
    for _ in 0..90 {
        let options = Options { shuffle_endpoints: true, ..fast_options() };
        call(&Client::with(&endpoints(&nodes), options).expect("a client")).await;
    }
    let calls = nodes.map(|node| node.received_with("/v1/apps").len());
    assert!(calls.iter().all(|count| *count >= 5), "{calls:?}");
}

#[apply(simulated)]
async fn a_client_returns_to_its_first_node_once_that_is_ready() {
    let starting = || problem(503, "not-ready", "none");
    let first = Scripted::on([
        ("/readyz", vec![starting(), always(success)]),
        ("/v1/apps", vec![starting(), always(success)]),
    ])
    .await;
    let second = Scripted::on([("/v1/apps", vec![always(success)])]).await;
    let client = client(&[&first, &second]);
    for _ in 0..125 {
        call(&client).await;
        sleep(Duration::from_secs(1)).await;
    }
    let requests = first.lines();
    let expected = ["GET /v1/apps", "GET /readyz", "GET /readyz", "GET /v1/apps"];
    assert_eq!(requests[..4.min(requests.len())], expected);
}
