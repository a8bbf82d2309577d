//! Closing the terminal stops commands and nodes as SIGTERM does, and nothing is left behind.

use std::process::Stdio;

use roster_cli::dev::free_ports;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};
use tokio::signal::unix::{SignalKind, signal};

use crate::commands::Terminal;
use crate::run::{roster, within};
use scripted_node::{Action, Scripted, Then, endpoints, problem, stream};

/// Makes child processes react to SIGHUP even if the tests run under `nohup`, which ignores it.
/// Children inherit "ignore", but not a handler, so installing one gives them the default action.
fn unignore_hangups() {
    drop(signal(SignalKind::hangup()).expect("signals"));
}

/// Sends SIGHUP twice, as happens when a terminal closes and both it and the shell send the signal.
fn hang_up(process: &Child) {
    let pid = Pid::from_raw(process.id().expect("it runs") as i32).expect("a pid");
    kill_process(pid, Signal::HUP).expect("it gets the signal");
    kill_process(pid, Signal::HUP).expect("it gets the signal");
}

async fn code(process: &mut Child) -> Option<i32> {
    within("its end", process.wait()).await.expect("a status").code()
}

/// Starts a fake node that responds to all requests of the `roster` commands tested below, which
/// keep an instance, a session or a lock alive.
async fn node() -> Scripted {
    let always = |status: u16, body: serde_json::Value| {
        vec![Action::Always(Box::new(move || Action::ApiResponse(status, body.clone())))]
    };
    let session = json!({"session": "4", "ttl": "15s", "heartbeat_interval": "5s", "revision": 4});
    let registered = json!({
        "app": "pay", "id": "a", "incarnation": 2, "session": "4", "ttl": "60s",
        "heartbeat_interval": "20s", "revision": 2,
    });
    let held = json!({"name": "db", "fencing_token": 5, "mode": "exclusive", "revision": 5});
    let leads = json!({"name": "db", "leader": true, "fencing_token": 5, "revision": 5});
    let ended = json!({"app": "pay", "id": "a", "incarnation": 2, "instances": 0, "revision": 6});
    Scripted::on([
        ("/heartbeat", always(200, session.clone())),
        ("/acquire", always(200, held)),
        ("/campaign", always(200, leads)),
        ("/v1/watch", vec![stream(&[], Then::Stay)]),
        ("GET /v1/apps/pay/instances/a", vec![problem(404, "unknown-app", "none")]),
        ("PUT /v1/apps/pay/instances/a", always(201, registered)),
        ("POST /v1/sessions", always(201, session)),
        ("DELETE", always(200, ended)),
    ])
    .await
}

#[tokio::test]
async fn a_command_whose_terminal_is_closed_leaves_nothing_behind() {
    unignore_hangups();
    let instance = "DELETE /v1/apps/pay/instances/a";
    let session = "DELETE /v1/sessions/4";
    let works = ["lock", "run", "db", "--", "sh", "-c", "echo begun; exec sleep 600"];
    let cases = [
        (&["instance", "register", "pay", "a", "--keep-alive"][..], instance, 0),
        (&["session", "keep-alive"], session, 0),
        (&["election", "campaign", "db", "--value", "a"], session, 0),
        (&works, session, 128 + 1),
    ];
    for (command, end, expected) in cases {
        let node = node().await;
        let terminal = Terminal::open();
        let mut process = roster(command, &endpoints(&[&node]))
            .stdin(terminal.user_side())
            .stderr(terminal.user_side())
            .spawn()
            .expect("it starts");
        let mut lines = BufReader::new(process.stdout.take().expect("its output")).lines();
        within("its first line", lines.next_line()).await.expect("text").expect("a line");
        drop((lines, terminal));
        hang_up(&process);
        assert_eq!(code(&mut process).await, Some(expected), "{command:?}: {:?}", node.lines());
        assert_eq!(node.received_with(end).len(), 1, "{command:?}: {:?}", node.lines());
    }
}

#[tokio::test]
async fn a_command_under_nohup_ignores_hangups_and_so_does_what_it_runs() {
    let node = node().await;
    // The shell sends SIGHUP to `roster lock run`, which is its parent process, and to itself.
    let hangs_up = "kill -HUP $PPID $$; echo it goes on";
    let run = Command::new("nohup")
        .arg(env!("CARGO_BIN_EXE_roster"))
        .args(["lock", "run", "db", "--endpoint", &endpoints(&[&node])])
        .args(["--", "sh", "-c", hangs_up])
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .output();
    let ended = within("its end", run).await.expect("it starts");
    assert_eq!(ended.status.code(), Some(0), "{ended:?}");
    assert_eq!(String::from_utf8_lossy(&ended.stdout), "it goes on\n");
}

#[tokio::test]
async fn a_local_cluster_whose_terminal_is_closed_leaves_no_directory() {
    unignore_hangups();
    let temporary = tempfile::tempdir().expect("a directory");
    let terminal = Terminal::open();
    let arguments = ["dev", "--nodes", "1", "--api-port", "0", "--peer-port", "0"];
    let mut dev = roster(&arguments, "")
        .env("TMPDIR", temporary.path())
        .stderr(terminal.user_side())
        .spawn()
        .expect("it starts");
    let mut lines = BufReader::new(dev.stdout.take().expect("its output")).lines();
    let ready = async {
        while !lines.next_line().await.expect("text").expect("a line").contains("Ctrl-C") {}
    };
    within("a ready cluster", ready).await;
    drop((lines, terminal));
    hang_up(&dev);
    assert_eq!(code(&mut dev).await, Some(0));
    assert_eq!(std::fs::read_dir(temporary.path()).expect("a directory").count(), 0);
}

#[tokio::test]
async fn a_node_whose_terminal_is_closed_stops_gracefully() {
    unignore_hangups();
    let data = tempfile::tempdir().expect("a directory");
    let first = free_ports(2).expect("free ports");
    // Other tests use 127.0.0.1, so they cannot take these ports in the meantime.
    let [api, peer] = [first, first + 1].map(|port| format!("127.0.9.1:{port}"));
    let mut node =
        roster(&["serve", "--node-id", "1", "--listen", &api, "--peer-listen", &peer], "")
            .args(["--cluster", &format!("1={peer}"), "--data-dir"])
            .arg(data.path())
            .spawn()
            .expect("it starts");
    let mut log = BufReader::new(node.stderr.take().expect("its log")).lines();
    let started = async {
        let mut seen = Vec::new();
        while let Some(line) = log.next_line().await.expect("text") {
            if line.contains("Raft started") {
                return;
            }
            seen.push(line);
        }
        panic!("it ended: {seen:#?}");
    };
    within("its start", started).await;
    // Close the node's stderr pipe: the node must stop cleanly even if it cannot write its last log
    // lines.
    drop(log);
    hang_up(&node);
    assert_eq!(code(&mut node).await, Some(0));
}
