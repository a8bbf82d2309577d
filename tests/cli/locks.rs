//! Locks and elections, from the client and from the command line.

use std::sync::Arc;
use std::time::Duration;

use axum::response::Response;
use roster_client::{LockMode, LockSettings, Loss, SessionSettings};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use simulator::{apply, simulated};
use tokio::sync::Notify;

use crate::commands::{Running, Terminal, output};
use crate::responses;
use scripted_node::{
    Action, HungServer, Scripted, Then, client, endpoints, fast_options, problem, stream, within,
};

const BROKEN: &str = r#"{"event":"delete","kind":"lock","lock":"lock","id":"db","revision":9,"value":{"session":"4","owner":"","mode":"exclusive","fencing_token":5},"reason":"operator","detail":"removed by an operator"}"#;
const OTHER_HOLDER_EVENT: &str = r#"{"event":"delete","kind":"lock","lock":"lock","id":"db","revision":8,"value":{"session":"3","owner":"","mode":"shared","fencing_token":5},"reason":"released"}"#;

fn opened(ttl_ms: u64) -> Action {
    let ttl = format!("{ttl_ms}ms");
    let every = format!("{}ms", ttl_ms / 3);
    Action::ApiResponse(
        201,
        json!({"session": "4", "ttl": ttl, "heartbeat_interval": every, "revision": 4}),
    )
}

fn acquired() -> Action {
    Action::ApiResponse(
        200,
        json!({"name": "db", "fencing_token": 5, "mode": "exclusive", "revision": 5}),
    )
}

fn heartbeats() -> Action {
    let renewed = || {
        Action::ApiResponse(200, json!({"ttl": "15s", "heartbeat_interval": "5s", "revision": 5}))
    };
    Action::Always(Box::new(renewed))
}

fn closed() -> Action {
    Action::ApiResponse(200, json!({"session": "4", "instances": 0, "revision": 6}))
}

/// Starts a scripted node with a free lock. Its watch sends `events` and then stays silent.
async fn free_lock(events: &[&str]) -> Scripted {
    Scripted::on([
        ("/acquire", vec![acquired()]),
        ("/v1/watch", vec![stream(events, Then::Stay)]),
        ("/heartbeat", vec![heartbeats()]),
        ("DELETE /v1/sessions/4", vec![closed()]),
        ("POST /v1/sessions", vec![opened(15_000)]),
    ])
    .await
}

fn body(node: &Scripted, text: &str) -> Value {
    let received = node.received_with(text);
    serde_json::from_str(&received[0].body).expect("JSON")
}

#[tokio::test]
async fn a_command_runs_under_a_lock_and_its_exit_code_is_passed_on() {
    let node = free_lock(&[]).await;
    let script = "echo $ROSTER_LOCK_NAME $ROSTER_FENCING_TOKEN; exit 7";
    let run = ["lock", "run", "db", "--wait", "3s", "--shared", "--", "sh", "-c", script];
    let (code, out, error) = output(&run, &[&node]).await;
    assert_eq!((code, out.as_str()), (Some(7), "db 5\n"), "{error}");
    assert_eq!(
        body(&node, "/acquire"),
        json!({"session": "4", "owner": "", "mode": "shared", "wait": "3s"})
    );
    assert_eq!(node.received_with("DELETE /v1/sessions/4").len(), 1, "{:?}", node.lines());
}

#[tokio::test]
async fn a_command_that_ignores_signals_is_killed_when_an_operator_breaks_its_lock() {
    let node = free_lock(&[OTHER_HOLDER_EVENT, BROKEN]).await;
    // Both the shell and its child ignore SIGTERM.
    let ignores_term = "trap '' TERM; echo begun; (trap '' TERM; sleep 600) & wait; sleep 600";
    let run = ["lock", "run", "db", "--ttl", "1s", "--", "sh", "-c", ignores_term];
    let (code, _, error) = output(&run, &[&node]).await;
    assert_eq!(code, Some(4), "{error}");
    assert!(error.contains("an operator released it"), "{error}");
}

#[tokio::test]
async fn a_command_is_stopped_when_heartbeats_are_not_acknowledged() {
    let node = Scripted::on([
        ("/acquire", vec![acquired()]),
        ("/v1/watch", vec![stream(&[], Then::Stay)]),
        ("/heartbeat", vec![Action::Always(Box::new(|| Action::Silence))]),
        ("DELETE /v1/sessions/4", vec![closed()]),
        ("POST /v1/sessions", vec![opened(1_000)]),
    ])
    .await;
    let run = ["lock", "run", "db", "--ttl", "1s", "--", "sh", "-c", "exec sleep 600"];
    let (code, _, error) = output(&run, &[&node]).await;
    assert_eq!(code, Some(4), "{error}");
    assert!(error.contains("its session has ended or could not be renewed in time"), "{error}");
}

#[tokio::test]
async fn a_signal_reaches_the_command_and_the_lock_is_released_after_it_exits() {
    let node = free_lock(&[]).await;
    // The child prints `begun` only after its `exec`. If the parent shell printed it, the signal
    // could reach the forked child before `exec`, while it still has the trap, and be lost.
    let waits = "trap 'exit 9' TERM; sh -c 'echo begun; exec sleep 600' & wait";
    let run = ["lock", "run", "db", "--", "sh", "-c", waits];
    let mut running = Running::start(&run, &[&node]);
    assert_eq!(running.line().await, "begun");
    let (code, error) = running.signal(Signal::TERM).await;
    assert_eq!(code, Some(9), "{error}");
    assert_eq!(node.received_with("DELETE /v1/sessions/4").len(), 1);
}

#[tokio::test]
async fn a_lock_is_held_until_the_child_of_a_stopped_shell_has_exited() {
    let node = free_lock(&[]).await;
    let dir = tempfile::tempdir().expect("a directory");
    let done = dir.path().join("done");
    // Perl is not a shell, so its child receives no signal and keeps running for a while after the
    // shell has exited.
    let perl = r#"$| = 1; $shell = getppid; $child = fork or exec "sleep", 600;
        $SIG{TERM} = sub {
            select undef, undef, undef, 0.01 while getppid == $shell; select undef, undef, undef, 0.2;
            open $file, ">", $ARGV[0]; print $file waitpid($child, 1) ? "killed" : "runs"; exit
        };
        print "begun\n"; sleep 1 while 1"#;
    let script =
        ["sh", "-c", r#"perl -e "$0" "$1" 2>&-; exit"#, perl, done.to_str().expect("text")];
    let mut running =
        Running::start(&[&["lock", "run", "db", "--"][..], &script].concat(), &[&node]);
    assert_eq!(running.line().await, "begun");
    running.send(Signal::TERM);
    node.wait_for_requests_with("DELETE /v1/sessions/4", 1).await;
    assert_eq!(std::fs::read_to_string(done).ok().as_deref(), Some("runs"));
    assert_eq!(running.ended().await.0, Some(128 + 15));
}

#[tokio::test]
async fn a_lock_that_is_not_acquired_in_time_runs_nothing_and_leaves_no_session() {
    let node = Scripted::on([
        ("/acquire", vec![problem(409, "lock-held", "none")]),
        ("DELETE /v1/sessions/4", vec![closed()]),
        ("POST /v1/sessions", vec![opened(15_000)]),
    ])
    .await;
    let (code, out, error) = output(&["lock", "run", "db", "--", "echo", "ran"], &[&node]).await;
    assert_eq!((code, out.as_str()), (Some(4), ""), "{error}");
    assert!(error.contains("lock-held"), "{error}");
    assert_eq!(node.received_with("DELETE /v1/sessions/4").len(), 1);
}

#[tokio::test]
async fn a_command_that_cannot_run_has_the_exit_code_of_a_shell() {
    let node = free_lock(&[]).await;
    for (executable, expected, why) in [
        ("/nowhere/at/all", 127, "/nowhere/at/all: no such file"),
        ("roster-has-no-such", 127, "roster-has-no-such: command not found"),
        ("/", 126, "cannot run /: "),
    ] {
        let lock = ["lock", "run", "db", "--", executable];
        let lead = ["election", "campaign", "db", "--value", "a", "--", executable];
        for run in [&lock[..], &lead[..]] {
            let (code, _, error) = output(run, &[&node]).await;
            assert_eq!(code, Some(expected), "{error}");
            assert!(error.contains(why), "{error}");
        }
    }
    assert!(node.lines().is_empty(), "the executable is checked before any request");
}

/// Waits until a process has exited or is a zombie.
async fn ended(pid: &str) {
    let stat = format!("/proc/{pid}/stat");
    let runs = || std::fs::read_to_string(&stat).is_ok_and(|stat| !stat.contains(") Z "));
    let ended = async {
        while runs() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    within(&format!("the end of process {pid}"), ended).await;
}

/// Shell script that prints the process ids of the shell and its child, then waits for the child.
const TWO: &str = "sleep 600 & echo $$ $!; wait; true";

async fn pids(running: &mut Running) -> Vec<String> {
    running.line().await.split(' ').map(String::from).collect()
}

#[tokio::test]
async fn a_command_and_its_children_exit_when_the_holder_is_killed() {
    let node = free_lock(&[]).await;
    let mut running = Running::start(&["lock", "run", "db", "--", "sh", "-c", TWO], &[&node]);
    let pids = pids(&mut running).await;
    running.signal(Signal::KILL).await;
    for pid in pids {
        ended(&pid).await;
    }
}

#[tokio::test]
async fn at_a_terminal_the_command_exits_when_the_holder_is_killed() {
    let node = free_lock(&[]).await;
    let terminal = Terminal::open();
    let run = ["lock", "run", "db", "--", "sh", "-c", TWO];
    let mut running = Running::start_at(terminal.user_side(), &run, &[&node]);
    let pids = pids(&mut running).await;
    running.send(Signal::KILL);
    ended(&pids[0]).await;
    // After SIGKILL of `roster lock run`, the command's child keeps running, as `--help` says. The
    // test has to kill it.
    let left = Pid::from_raw(pids[1].parse().expect("a number")).expect("a pid");
    kill_process(left, Signal::KILL).expect("it runs");
}

#[tokio::test]
async fn at_a_terminal_the_children_of_the_command_exit_when_the_lock_is_lost() {
    let gate = Arc::new(Notify::new());
    let broken = Action::After(gate.clone(), Box::new(stream(&[BROKEN], Then::Stay)));
    let node = Scripted::on([
        ("/acquire", vec![acquired()]),
        ("/v1/watch", vec![broken]),
        ("/heartbeat", vec![heartbeats()]),
        ("DELETE /v1/sessions/4", vec![closed()]),
        ("POST /v1/sessions", vec![opened(15_000)]),
    ])
    .await;
    let terminal = Terminal::open();
    // The shell and its descendants ignore SIGTERM. The script prints the process ids of the shell
    // and of its grandchild `sleep`.
    let ignores_term = "trap '' TERM; (sleep 600 & echo $$ $!; wait) & wait; sleep 600";
    let run = ["lock", "run", "db", "--ttl", "1s", "--", "sh", "-c", ignores_term];
    let mut running = Running::start_at(terminal.user_side(), &run, &[&node]);
    let pids = pids(&mut running).await;
    gate.notify_one();
    let (code, error) = running.ended().await;
    assert_eq!(code, Some(4), "{error}");
    for pid in pids {
        ended(&pid).await;
    }
}

#[tokio::test]
async fn a_background_process_survives_a_command_that_exits_normally() {
    let node = free_lock(&[]).await;
    let leaves = "sleep 600 >/dev/null 2>&1 & echo $!";
    let (code, out, error) =
        output(&["lock", "run", "db", "--", "sh", "-c", leaves], &[&node]).await;
    assert_eq!(code, Some(0), "{error}");
    let left = Pid::from_raw(out.trim().parse().expect("a number")).expect("a pid");
    kill_process(left, Signal::KILL).expect("it runs");
}

#[tokio::test]
async fn run_for_another_parent_process_runs_nothing() {
    let node = Scripted::start([]).await;
    let (code, out, error) = output(&["run-for", "1", "--", "echo", "ran"], &[&node]).await;
    assert_eq!((code, out.as_str()), (Some(1), ""), "{error}");
    assert!(error.contains("is gone"), "{error}");
}

#[tokio::test]
async fn a_signal_during_the_wait_leaves_no_session() {
    let lock = ["lock", "run", "db", "--", "true"];
    let acquire = ["lock", "acquire", "db", "--wait", "10m"];
    let lead = ["election", "campaign", "db", "--value", "a", "--", "true"];
    for run in [&lock[..], &acquire[..], &lead[..]] {
        let node = Scripted::on([
            ("/acquire", vec![Action::Silence]),
            ("/campaign", vec![Action::Silence]),
            ("/heartbeat", vec![heartbeats()]),
            ("DELETE /v1/sessions/4", vec![closed()]),
            ("POST /v1/sessions", vec![opened(15_000)]),
        ])
        .await;
        let running = Running::start(run, &[&node]);
        node.wait_for_requests_with("/db/", 1).await;
        let (code, error) = running.signal(Signal::TERM).await;
        assert_eq!(code, Some(128 + 15), "{error}");
        assert_eq!(node.received_with("DELETE /v1/sessions/4").len(), 1, "{:?}", node.lines());
    }
}

#[tokio::test]
async fn a_signal_while_a_session_is_being_opened_leaves_no_session() {
    let gate = Arc::new(Notify::new());
    let node = Scripted::on([
        // The script allows for a lock request: the client may read the response that opens the
        // session, and ask for the lock, before it notices the signal.
        ("/acquire", vec![Action::Silence]),
        ("DELETE /v1/sessions/4", vec![closed()]),
        ("POST /v1/sessions", vec![Action::After(gate.clone(), Box::new(opened(15_000)))]),
    ])
    .await;
    let running = Running::start(&["lock", "run", "db", "--", "true"], &[&node]);
    node.wait_for_requests(1).await;
    running.send(Signal::INT);
    gate.notify_one();
    let (code, error) = running.ended().await;
    assert_eq!(code, Some(128 + 2), "{error}");
    assert_eq!(node.received_with("DELETE /v1/sessions/4").len(), 1, "{:?}", node.lines());
}

#[tokio::test]
async fn a_cluster_lost_during_the_wait_is_a_temporary_failure() {
    let silence = || Action::Always(Box::new(|| Action::Silence));
    let node = Scripted::on([
        ("/acquire", vec![silence()]),
        ("/heartbeat", vec![silence()]),
        ("/livez", vec![Action::Always(Box::new(|| Action::ApiResponse(200, json!({}))))]),
        ("DELETE /v1/sessions/4", vec![closed()]),
        ("POST /v1/sessions", vec![opened(1_000)]),
    ])
    .await;
    let (code, _, error) = output(&["lock", "run", "db", "--", "true"], &[&node]).await;
    assert_eq!(code, Some(5), "{error}");
    assert!(error.contains("no heartbeat of session 4 was acknowledged in time"), "{error}");
}

#[tokio::test]
async fn a_session_closed_during_the_wait_is_not_found() {
    let node = Scripted::on([
        ("/acquire", vec![Action::Silence]),
        ("/heartbeat", vec![problem(404, "unknown-session", "none")]),
        ("DELETE /v1/sessions/4", vec![problem(404, "unknown-session", "none")]),
        ("POST /v1/sessions", vec![opened(1_000)]),
    ])
    .await;
    let (code, _, error) = output(&["lock", "run", "db", "--", "true"], &[&node]).await;
    assert_eq!(code, Some(3), "{error}");
    assert!(error.contains("unknown-session"), "{error}");
}

#[tokio::test]
async fn a_wait_above_the_limit_is_rejected_and_not_shortened() {
    let node = free_lock(&[]).await;
    for run in [
        &["lock", "run", "db", "--wait", "11m", "--", "true"][..],
        &["lock", "acquire", "db", "--wait", "11m", "--session", "4"],
        &["lock", "acquire", "db", "--wait", "11m"],
    ] {
        let (code, _, error) = output(run, &[&node]).await;
        assert_eq!(code, Some(2), "{error}");
        assert!(error.contains("invalid-wait: 11m"), "{error}");
    }
    assert!(node.received_with("/acquire").is_empty());
}

/// Builds a 503 response with a `Retry-After` of 30 s. The client does not wait that long to retry,
/// so the heartbeat that gets this response fails.
fn long_pause() -> Action {
    let rejection = Response::builder().status(503).header("retry-after", "30");
    let body = r#"{"code":"no-leader","detail":"","outcome":"none","retryable":true}"#;
    Action::Raw(rejection.body(body.into()).expect("a response"))
}

#[apply(simulated)]
async fn a_session_survives_an_outage_shorter_than_its_lease() {
    let node = Scripted::on([
        ("/heartbeat", vec![long_pause(), long_pause(), heartbeats()]),
        ("POST /v1/sessions", vec![opened(6_000)]),
    ])
    .await;
    let session = client(&[&node]).keep_session(&SessionSettings::default()).await;
    let session = session.expect("open");
    tokio::select! {
        () = session.lease_lost() => panic!("it was lost before a third heartbeat: {:?}", node.lines()),
        () = node.wait_for_requests_with("/heartbeat", 3) => {}
    }
}

#[tokio::test]
async fn a_release_is_retried_and_a_stale_fencing_token_is_a_conflict() {
    let released = Action::ApiResponse(200, json!({"name": "db", "revision": 8}));
    let node =
        Scripted::start([Action::Broken, released, problem(409, "stale-fencing-token", "none")])
            .await;
    let release = ["lock", "release", "db", "--fencing-token", "5"];
    let (code, out, error) = output(&release, &[&node]).await;
    assert_eq!((code, out.as_str()), (Some(0), "lock db was released at revision 8\n"), "{error}");
    let received = node.received();
    let key = |number: usize| received[number].headers["idempotency-key"].clone();
    assert_eq!(key(0), key(1), "the same release");
    assert_eq!(received[0].body, r#"{"fencing_token":5}"#);
    let (code, _, error) = output(&release, &[&node]).await;
    assert_eq!(code, Some(4), "{error}");
    assert_ne!(node.received()[2].headers["idempotency-key"], key(0), "another release");
}

#[tokio::test]
async fn breaking_a_lock_without_a_fencing_token_is_never_retried() {
    let node = Scripted::start([Action::Broken]).await;
    let (code, _, error) = output(&["lock", "break", "db", "--yes"], &[&node]).await;
    assert_eq!(code, Some(5), "{error}");
    assert_eq!(node.lines(), ["DELETE /v1/locks/db"], "the next holder would lose it");
}

#[tokio::test]
async fn locks_and_elections_are_shown_as_tables() {
    let lock = json!({
        "name": "db/1", "holding": 2, "waiting": 2, "revision": 9, "holders": [
            {"owner": "a\u{1b}", "session": "4", "fencing_token": 5, "mode": "shared"},
            {"owner": "", "session": "7", "fencing_token": 9, "mode": "shared"}],
    });
    let election = json!({
        "name": "scheduler", "leader": "4", "value": "10.0.0.1:1", "fencing_token": 5, "waiting": 1,
        "candidates": [{"session": "7", "value": "10.0.0.2:2"}], "revision": 9,
    });
    let locks = json!({"locks": [lock], "next_cursor": null, "revision": 9});
    let node =
        Scripted::start([Action::ApiResponse(200, locks), Action::ApiResponse(200, election)])
            .await;
    let (code, out, error) = output(&["lock", "list"], &[&node]).await;
    assert_eq!(code, Some(0), "{error}");
    let lines = [
        "LOCK  MODE    TOKEN  SESSION  OWNER    WAITING",
        r"db/1  shared      5  4        a\u{1b}        2",
        "db/1  shared      9  7                       2",
        "",
    ];
    assert_eq!(out, lines.join("\n"));
    let (code, out, error) = output(&["election", "get", "scheduler"], &[&node]).await;
    assert_eq!(code, Some(0), "{error}");
    let lines = [
        "ELECTION   VALUE       TOKEN  LEADER  WAITING",
        "scheduler  10.0.0.1:1      5  4             1",
        "",
        "NEXT  SESSION  VALUE",
        "1     7        10.0.0.2:2",
        "",
    ];
    assert_eq!(out, lines.join("\n"));
}

#[tokio::test]
async fn watched_locks_and_elections_subscribe_to_the_events_of_their_kind() {
    let empty = |list: &str| json!({list: [], "next_cursor": null, "revision": 9});
    let session = responses::session(json!({}));
    for (command, response, kinds) in [
        (&["lock", "list", "-w"][..], empty("locks"), "kind=lock&"),
        (&["election", "list", "-w"], empty("elections"), "kind=election&"),
        (&["session", "show", "4", "-w"], session, "kind=instance%2Clock%2Celection&"),
    ] {
        let node = Scripted::on([
            ("/v1/watch", vec![stream(&[], Then::Stay)]),
            ("/v1/", vec![Action::ApiResponse(200, response)]),
        ])
        .await;
        let running = Running::start(command, &[&node]);
        node.wait_for_requests_with(&format!("/v1/watch?{kinds}"), 1).await;
        assert_eq!(running.signal(Signal::INT).await.0, Some(0));
    }
}

#[tokio::test]
async fn the_history_of_a_lock_has_a_row_per_request() {
    let event: Value = serde_json::from_str(BROKEN).expect("JSON");
    let page =
        json!({"events": [event], "next_cursor": null, "covered": [[1, 9]], "first_revision": 1});
    let node = Scripted::start([Action::ApiResponse(200, page)]).await;
    let (code, out, error) = output(&["events", "--lock", "db", "--limit", "1"], &[&node]).await;
    assert_eq!(code, Some(0), "{error}");
    let row = out.lines().nth(1).expect("a row");
    assert!(row.contains("lock      db "), "{row}");
    assert!(
        row.ends_with("held  fencing_token=5  session=4  operator: removed by an operator"),
        "{row}"
    );
    assert_eq!(node.lines(), ["GET /v1/events?limit=1&lock=db&order=desc"]);
}

#[apply(simulated)]
async fn an_acquisition_continues_at_the_next_node_with_the_remaining_wait() {
    let first = Scripted::start([Action::Broken]).await;
    let second = Scripted::start([acquired()]).await;
    let wait = Duration::from_secs(60);
    let client = client(&[&first, &second]);
    let acquired = client.acquire_lock("db", "4", "me", LockMode::Exclusive, wait).await;
    assert_eq!(acquired.expect("acquired").fencing_token.0, 5);
    let before = body(&first, "/acquire");
    let after = body(&second, "/acquire");
    let left = |body: &Value| humantime::parse_duration(body["wait"].as_str()?).ok();
    assert!(left(&after) < left(&before) && left(&before) <= Some(wait), "{before} {after}");
    assert_eq!(after["owner"], "me");
}

#[apply(simulated)]
async fn an_acquisition_fails_over_from_a_node_that_hangs_during_the_wait() {
    let hung = HungServer::start().await;
    let node = Scripted::start([acquired()]).await;
    let client =
        roster_client::Client::with(&hung.before(&[&node]), fast_options()).expect("a client");
    let wait = Duration::from_secs(600);
    let acquiring = client.acquire_lock("db", "4", "", LockMode::Exclusive, wait);
    let acquired = within("the other node", acquiring).await;
    assert_eq!(acquired.expect("acquired").fencing_token.0, 5);
}

#[apply(simulated)]
async fn a_holder_is_notified_of_its_own_loss_only() {
    let node = free_lock(&[OTHER_HOLDER_EVENT, BROKEN]).await;
    let session = SessionSettings { name: "me".into(), ttl: None, ..Default::default() };
    let settings = LockSettings { session, mode: LockMode::Exclusive, wait: Duration::ZERO };
    let client = roster_client::Client::new(&endpoints(&[&node])).expect("a client");
    let mut held = client.lock("db", &settings).await.expect("held");
    assert_eq!(within("its end", held.lost()).await, Loss::Ended("operator".into()));
    assert_eq!(body(&node, "POST /v1/sessions"), json!({"name": "me"}));
}

#[tokio::test]
async fn services_are_listed_like_nova_manage_service_list() {
    let instance = |app: &str, host: &str| {
        responses::instance(json!({
            "app": app, "id": format!("{host}/7"), "zone": "nova", "state": "draining",
            "last_heartbeat": "2026-11-21T20:36:17.350Z",
            "metadata": {"servicegroup": "nova", "binary": app.replace('.', "-"), "host": host},
        }))
    };
    let instances = [instance("nova.compute", "h1"), instance("nova.scheduler", "h2")];
    let page = |instance: &Value, cursor: Value| {
        Action::ApiResponse(
            200,
            json!({"instances": [instance], "next_cursor": cursor, "revision": 9}),
        )
    };
    let pages = [page(&instances[0], json!("c1")), page(&instances[1], Value::Null)];
    let node = Scripted::start(pages).await;
    let list = ["nova", "list", "--prefix", "nova.c"];
    let (code, out, error) = output(&list, &[&node]).await;
    assert_eq!(code, Some(0), "{error}");
    let lines = [
        "Binary        Host  Zone  Status  State  Updated_At",
        "nova-compute  h1    nova  -       :-)    2026-11-21 20:36:17",
        "",
    ];
    assert_eq!(out, lines.join("\n"));
    assert_eq!(
        node.lines(),
        [
            "GET /v1/instances?filter=servicegroup%3Dnova&heartbeats=true&limit=10000",
            "GET /v1/instances?filter=servicegroup%3Dnova&heartbeats=true&limit=10000&cursor=c1"
        ]
    );
}
