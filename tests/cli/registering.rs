//! `roster instance register`: with --keep-alive, and many instances from a file.

use std::fmt::Write as _;

use rustix::process::Signal;
use serde_json::{Value, json};

use crate::run::{Running, ended, out};
use scripted_node::{Action, Scripted, endpoints, problem};

fn registered() -> Action {
    let response = json!({
        "app": "pay", "id": "a", "incarnation": 2, "session": "1", "ttl": "60s",
        "heartbeat_interval": "20s", "revision": 2,
    });
    Action::ApiResponse(201, response)
}

#[tokio::test]
async fn a_keep_alive_instance_is_deregistered_when_the_command_is_stopped() {
    let deleted = json!({"app": "pay", "id": "a", "incarnation": 2, "revision": 3});
    let node = Scripted::on([
        ("GET /v1/apps/pay/instances/a", vec![problem(404, "unknown-app", "none")]),
        ("PUT /v1/apps/pay/instances/a", vec![registered()]),
        ("DELETE", vec![Action::ApiResponse(200, deleted)]),
    ]);
    let node = node.await;
    let arguments = ["instance", "register", "pay", "a", "--port", "80", "--keep-alive"];
    let mut keep = Running::start(&arguments, &endpoints(&[&node]));
    let output = keep.line_with("is registered").await;
    assert!(output.contains("pay/a") && output.contains("Ctrl-C deregisters it"), "{output}");
    assert_eq!(keep.signal(Signal::INT).await, Some(0));
    let lines = node.lines();
    assert_eq!(
        lines.last().map(String::as_str),
        Some("DELETE /v1/apps/pay/instances/a?incarnation=2")
    );
}

/// Returns the result of a successful batch item.
fn done() -> Value {
    json!({"app": "pay", "id": "a", "incarnation": 2, "revision": 9})
}

fn results(items: &[Value]) -> Action {
    Action::ApiResponse(200, json!({"results": items, "revision": 9}))
}

fn file(text: &str) -> tempfile::NamedTempFile {
    let file = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(file.path(), text).expect("written");
    file
}

#[tokio::test]
async fn a_file_is_sent_in_batches_of_5000_lines() {
    let mut text = String::new();
    for number in 0..7_000 {
        writeln!(text, r#"{{"app":"pay","id":"i{number}","ttl":"10m"}}"#).expect("text");
    }
    let file = file(&text);
    let node = Scripted::start([results(&vec![done(); 5_000]), results(&vec![done(); 2_000])]);
    let node = node.await;
    let path = file.path().display().to_string();
    let output = out(&["instance", "register", "--file", &path], &endpoints(&[&node])).await;
    assert_eq!(output, "7000 instances were registered\n");
    let sent: Vec<usize> = node
        .received()
        .iter()
        .map(|request| {
            let body: Value = serde_json::from_str(&request.body).expect("JSON");
            assert_eq!(body["items"][0]["op"], "register");
            body["items"].as_array().expect("items").len()
        })
        .collect();
    assert_eq!(sent, [5_000, 2_000]);
}

#[tokio::test]
async fn rejected_lines_are_reported_and_all_others_registered() {
    let file = file(
        "{\"app\":\"pay\",\"id\":\"a\"}\n\nno JSON\n{\"app\":\"pay\"}\n{\"app\":\"pay\",\"id\":\"b\"}\n",
    );
    let rejected = json!({"code": "invalid-ip", "detail": "too long", "outcome": "none"});
    let node = Scripted::start([results(&[done(), rejected])]).await;
    let path = file.path().display().to_string();
    let output = ended(&["instance", "register", "--file", &path], &endpoints(&[&node])).await;
    assert_eq!((output.code, output.out.as_str()), (Some(4), "1 instances were registered\n"));
    for part in
        ["line 3: not a JSON object", "line 4: missing field `id`", "line 5: pay/b: invalid-ip"]
    {
        assert!(output.error.contains(part), "{part}: {}", output.error);
    }
}

#[tokio::test]
async fn json_output_has_a_result_for_each_line_in_their_order() {
    let file =
        file("{\"app\":\"pay\",\"id\":\"a\"}\n{\"app\":\"pay\",\"id\":\"b\",\"port\":\"x\"}\n");
    let node = Scripted::start([results(&[done()])]).await;
    let path = file.path().display().to_string();
    let arguments = ["instance", "register", "--file", &path, "-o", "json"];
    let output = ended(&arguments, &endpoints(&[&node])).await;
    let results = serde_json::Deserializer::from_str(&output.out).into_iter::<Value>();
    let codes: Vec<_> = results.map(|result| result.expect("JSON")["code"].clone()).collect();
    assert_eq!(codes, [Value::Null, json!("invalid-item")], "{output:?}");
}

#[tokio::test]
async fn a_file_used_for_registering_can_be_used_for_deregistering() {
    let file = file("{\"app\":\"pay\",\"id\":\"a\",\"ip\":\"10.0.0.1\",\"ttl\":\"10m\"}\n");
    let node = Scripted::start([results(&[done()])]).await;
    let path = file.path().display().to_string();
    let arguments = ["instance", "deregister", "--file", &path];
    assert_eq!(ended(&arguments, &endpoints(&[&node])).await.code, Some(2), "not without --yes");
    out(&[&arguments[..], &["--yes"]].concat(), &endpoints(&[&node])).await;
    let body: Value = serde_json::from_str(&node.received()[0].body).expect("JSON");
    assert_eq!(body["items"], json!([{"op": "deregister", "app": "pay", "id": "a"}]));
}

#[tokio::test]
async fn instances_from_a_file_stay_registered_although_a_line_was_rejected() {
    let file = file("{\"app\":\"pay\",\"id\":\"a\"}\nno JSON\n");
    let opened = json!({"session": "4", "ttl": "60s", "heartbeat_interval": "20s", "revision": 2});
    let closed = json!({"session": "4", "instances": 1, "revision": 9});
    let node = Scripted::on([
        ("POST /v1/sessions", vec![Action::ApiResponse(201, opened)]),
        ("POST /v1/instances:batch", vec![results(&[done()])]),
        ("DELETE /v1/sessions/4", vec![Action::ApiResponse(200, closed)]),
    ]);
    let node = node.await;
    let path = file.path().display().to_string();
    let arguments = ["instance", "register", "--file", &path, "--keep-alive"];
    let mut keep = Running::start(&arguments, &endpoints(&[&node]));
    keep.line_with("1 instances were registered").await;
    keep.error_with("the instances stay registered until Ctrl-C").await;
    assert!(!node.lines().iter().any(|line| line.starts_with("DELETE")));
    assert_eq!(keep.signal(Signal::INT).await, Some(4), "a line was rejected");
    assert_eq!(node.lines().last().map(String::as_str), Some("DELETE /v1/sessions/4"));
}

#[tokio::test]
async fn an_item_without_a_result_counts_as_rejected() {
    let file = file("{\"app\":\"pay\",\"id\":\"a\"}\n{\"app\":\"pay\",\"id\":\"b\"}\n");
    let node = Scripted::start([results(&[done()])]).await;
    let path = file.path().display().to_string();
    let output = ended(&["instance", "register", "--file", &path], &endpoints(&[&node])).await;
    assert_eq!((output.code, output.out.as_str()), (Some(4), "1 instances were registered\n"));
    assert!(output.error.contains("line 2: pay/b: no result in the response"), "{output:?}");
}

#[tokio::test]
async fn options_that_would_have_no_effect_are_rejected() {
    let register = ["instance", "register", "--file", "-"];
    for flags in [&["--create-only"][..], &["--zone", "a"], &["--keep-alive", "--session", "4"]] {
        let output = ended(&[&register, flags].concat(), "127.0.0.1:1").await;
        assert_eq!(output.code, Some(2), "{flags:?}: {output:?}");
    }
    let list = ["instance", "list", "pay", "--limit", "3", "--watch"];
    assert_eq!(ended(&list, "127.0.0.1:1").await.code, Some(2));
}
