//! `roster diagnose`: the causes that it finds, and the file that it writes.

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::responses;
use crate::run::{Cluster, Ended, Running, ended, out};
use scripted_node::{Action, Scripted, endpoints, unused_address};

/// Runs `roster diagnose`. Returns its exit code and output, and the content of the file it writes.
async fn diagnosed(nodes: &str) -> (Ended, Value) {
    let dir = TempDir::new().expect("a directory");
    let file = dir.path().join("diagnosis.json");
    let ended = ended(&["diagnose", "--out", file.to_str().expect("text")], nodes).await;
    let text = std::fs::read_to_string(&file).unwrap_or_else(|e| panic!("{e}: {ended:?}"));
    (ended, serde_json::from_str(&text).expect("JSON"))
}

#[tokio::test]
async fn a_dead_node_is_the_first_cause_and_the_file_has_the_responses_of_the_others() {
    let cluster = Cluster::start(3).await;
    let all = cluster.endpoints();
    let register = ["instance", "register", "pay", "a", "--ttl", "10m", "--metadata", "key=canary"];
    out(&register, &all).await;
    let file = TempDir::new().expect("a directory").path().join("no-directory/file");
    let (healthy, _) = diagnosed(&all).await;
    assert!(healthy.out.starts_with("Writes succeed."), "{healthy:?}");
    let rejected = ended(&["diagnose", "--out", file.to_str().expect("text")], &all).await;
    assert_eq!(rejected.code, Some(1), "{rejected:?}");

    cluster.kill(2);
    // Waits for a leader: this command succeeds as soon as there is one.
    out(&["app", "list"], &cluster.nodes[0]).await;
    // `roster diagnose` needs only one address to find the other nodes.
    let (ended, file) = diagnosed(&cluster.nodes[0]).await;
    assert_eq!(ended.code, Some(0), "{ended:?}");
    let cause = format!("1. node 3 at {} does not respond: ", cluster.nodes[2]);
    assert!(ended.out.starts_with("Writes succeed.") && ended.out.contains(&cause), "{ended:?}");
    for node in &file["nodes"].as_array().expect("nodes")[..2] {
        let responses = &node["responses"];
        assert_eq!(responses["/v1/node/diagnostics"]["settings"]["election_timeout"], "250ms");
        assert!(responses["/v1/node/diagnostics"]["log"].is_array());
        assert!(responses["/metrics"].to_string().contains("roster_build_info"), "{responses}");
        assert!(responses["/readyz?verbose"].to_string().contains("[+] disk ok"), "{responses}");
    }
    let changes = file["events"].as_array().expect("events");
    assert!(changes.iter().any(|change| change["id"] == "a"), "{changes:?}");
    assert!(!file.to_string().contains("canary"), "metadata may be secret");
    cluster.stop().await;
}

#[tokio::test]
async fn without_any_response_the_addresses_are_the_cause() {
    let (ended, file) = diagnosed(&unused_address().to_string()).await;
    assert_eq!(ended.code, Some(5), "{ended:?}");
    assert!(ended.out.contains("1. No node responds: ") && ended.out.contains("--endpoint"));
    assert_eq!(file["causes"].as_array().map(Vec::len), Some(1), "{file}");
}

#[tokio::test]
async fn a_frozen_node_is_waited_for_only_once() {
    let frozen = Scripted::on([("/", vec![Action::Always(Box::new(|| Action::Silence))])]).await;
    let (ended, file) = diagnosed(&endpoints(&[&frozen])).await;
    assert!(ended.out.contains("1. No node responds: "), "{ended:?}");
    assert!(file["nodes"][0]["responses"]["/readyz?verbose"]["error"].is_string(), "{file}");
    let requests = Vec::from_iter(frozen.received().into_iter().map(|request| request.line));
    let is_later = |it: &String| it.contains("diagnostics") || it.contains("events");
    assert!(!requests.iter().any(is_later), "{requests:?}");
}

#[tokio::test]
async fn alarms_clocks_and_unstable_instances_are_causes() {
    let node = async |id: &str, time: &str| {
        let member = |id| responses::member(id, json!({"role": "follower", "version": "0.1.0"}));
        let alarm =
            |code| json!({"code": code, "since": "2026-11-21T20:36:17.350Z", "detail": code});
        let cluster = responses::cluster(json!({
            "can_upgrade": true, "nodes": [member("1"), member("2")],
            "alarms": [alarm("slow-network"), alarm("no-workers"), alarm("read-only")],
        }));
        let event = |revision: u64| {
            json!({"event": "delete", "kind": "instance", "revision": revision, "app": "pay",
                   "id": "flapping", "reason": "expired"})
        };
        let events = json!({"events": [event(9), event(7), event(5)], "next_cursor": null,
                            "covered": [[1, 9]], "first_revision": 1});
        let diagnostics = json!({"time": time, "settings": {}, "log": []});
        let status = responses::node(id, json!({}));
        let always = |response: Value| {
            vec![Action::Always(Box::new(move || Action::ApiResponse(200, response.clone())))]
        };
        Scripted::on([
            ("/v1/node/diagnostics", always(diagnostics)),
            ("/v1/node", always(status)),
            ("/v1/cluster", always(cluster)),
            ("/v1/events", always(events)),
            ("/", always(json!("ok"))),
        ])
        .await
    };
    let first = node("1", "2026-11-21T20:36:17.350Z").await;
    let second = node("2", "2026-11-21T20:46:17.350Z").await;
    let (ended, file) = diagnosed(&endpoints(&[&first, &second])).await;
    let causes = file["causes"].as_array().expect("causes").iter().map(Value::to_string);
    let causes: Vec<_> = causes.collect();
    let expected = [
        "read-only (since",
        "no-workers (since",
        "slow-network (since",
        "Instance flapping of app pay was recently evicted 3 times",
        " s ahead of the clock of ",
        "cluster upgrade",
    ];
    assert_eq!(causes.len(), expected.len(), "{causes:?}");
    for (cause, part) in causes.iter().zip(expected) {
        assert!(cause.contains(part), "{part}: {causes:?}");
    }
    assert!(
        ended.out.contains("3. slow-network") && ended.out.contains("lists 3 more"),
        "{ended:?}"
    );
}

#[tokio::test]
async fn the_agent_explains_its_path_to_the_nodes_and_each_instance_of_an_app() {
    let cluster = Cluster::start(1).await;
    let node = cluster.endpoints();
    let run = async |line: &str| out(&Vec::from_iter(line.split(' ')), &node).await;
    for (id, version) in [("good", 1), ("canary", 2), ("repaired", 1), ("left", 1)] {
        run(&format!(
            "instance register pay {id} --persistent --ip 192.0.2.1 --port 80 --version {version}"
        ))
        .await;
    }
    run("app split pay 1=100").await;
    run("instance maintenance pay repaired --reason disk").await;
    run("instance deregister pay left").await;

    let dead = unused_address();
    let line =
        "agent --hostname h --ip 192.0.2.9 --listen 127.0.0.1:0 --dns 127.0.0.1:0 --dns-app cart";
    let mut agent = Running::start(&Vec::from_iter(line.split(' ')), &format!("{node},{dead}"));
    let serving = agent.error_with("serving Consul").await;
    let (_, listen) = serving.split_once("address=").expect("an address");
    agent.error_with("serving DNS").await;
    let dir = TempDir::new().expect("a directory");
    let file = dir.path().join("diagnosis.json");
    let report = run(&format!("diagnose pay --agent {listen} --out {}", file.display())).await;
    for expected in [
        &format!("PROBLEM  http://{dead}: unreachable"),
        &format!("ok       http://{node}: node 1 is ready"),
        "warning  nodes: 1 of 2 addresses are ready",
        "warning  address: services are registered with 192.0.2.9, which is not an address of",
        "warning  DNS: the app has no DNS records. Add --dns-app pay",
        "ok       good: gets 100% of the calls at 192.0.2.1 port 80",
        "warning  canary: no calls: the app's split gives no share to its version \"2\"",
        "warning  repaired: no calls: an operator set it or its host to maintenance",
        "left: no calls: it was removed at",
    ] {
        assert!(report.contains(expected), "{expected:?} is not in:\n{report}");
    }
    cluster.stop().await;
}
