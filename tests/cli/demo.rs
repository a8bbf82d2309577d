//! `roster demo` on a temporary cluster and on a running one.

use std::process::Stdio;
use std::time::Duration;

use roster_client::{Call, Client};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};

use crate::responses;
use crate::run::{Cluster, Running, within};
use scripted_node::{Action, Scripted, endpoints};

/// Timeout for the whole demo. Generous, because it takes up to 30 s even on an idle machine.
const LIMIT: Duration = Duration::from_secs(90);

#[tokio::test]
async fn the_demo_succeeds_and_leaves_nothing_behind() {
    let run = Command::new(env!("CARGO_BIN_EXE_roster"))
        .args(["demo", "--own-cluster", "--instances", "12", "--workers", "3", "--duration", "2s"])
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .output();
    let run = tokio::time::timeout(LIMIT, run).await.expect("in time").expect("it starts");
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let out = text(&run.stdout);
    let error = text(&run.stderr);
    assert!(run.status.success(), "{out}{error}");
    assert!(out.contains("A cluster of 3 nodes was started"), "{out}");
    assert!(out.contains("processing all 7 remaining shards"), "{out}");
    assert!(out.contains("Shards moved: "), "{out}");
    assert_eq!(out.matches("expired: no heartbeat for").count(), 5, "{out}");
    assert!(
        out.contains("For 2s the demo keeps generating changes; see http://127.0.0.1:"),
        "{out}"
    );
    assert!(out.contains("caches form a ring"), "{out}");
    assert!(out.contains("crashes each worker until it is quarantined"), "{out}");
    assert!(out.contains("Everything that the demo created has been deleted."), "{out}");
}

fn roster(arguments: &[&str]) -> Child {
    Command::new(env!("CARGO_BIN_EXE_roster"))
        .args(arguments)
        .env_remove("ROSTER_ENDPOINT")
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .expect("it starts")
}

/// Reads the output up to a line that contains `text`, then closes the output.
async fn read_up_to(process: &mut Child, text: &str) {
    let mut lines = BufReader::new(process.stdout.take().expect("its output")).lines();
    let found = async {
        while let Some(line) = lines.next_line().await.expect("text") {
            if line.contains(text) {
                return;
            }
        }
        panic!("the output ended before {text:?}");
    };
    within(text, found).await;
}

#[tokio::test]
async fn a_demo_whose_output_is_closed_exits_quietly_and_cleans_up() {
    let cluster = Cluster::start(1).await;
    let endpoint = cluster.endpoints();
    let few = ["--instances", "10", "--workers", "2"];
    let mut demo = roster(&[["demo", "--endpoint", &endpoint].as_slice(), &few].concat());
    read_up_to(&mut demo, "A cluster of 1 nodes was found").await;
    let ended = within("its end", demo.wait_with_output()).await.expect("a status");
    let error = String::from_utf8_lossy(&ended.stderr);
    assert!(ended.status.success() && error.is_empty(), "{error}");
    let client = Client::new(&endpoint).expect("a client");
    for (path, list) in [("/v1/apps", "apps"), ("/v1/instances", "instances")] {
        let response = client.send(Call::get(path.into())).await.expect("a list");
        let left: Value = response.json().expect("JSON");
        assert_eq!(left[list], json!([]), "left behind");
    }
    cluster.stop().await;
}

#[tokio::test]
async fn the_demo_calls_nodes_in_containers_at_their_published_ports() {
    let member = responses::member("1", json!({"api": "roster-1:7400"}));
    let cluster = responses::cluster(json!({"nodes": [member]}));
    let node = Scripted::on([("/v1/cluster", vec![Action::ApiResponse(200, cluster)])]).await;
    let published = endpoints(&[&node]);
    let mut demo = Running::start(&["demo"], &published);
    let found = demo.line_with("was found").await;
    assert!(found.contains(&published), "{found}");
}
