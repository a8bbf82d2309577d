//! Exit codes, the same for all commands: 0 success, 1 failure, 2 usage, 3 not found, 4 conflict, 5
//! no leader or no response.

use futures::future::join_all;
use serde_json::json;
use tempfile::NamedTempFile;

use crate::run::{Cluster, Running, ended, out};
use scripted_node::{Action, Scripted, endpoints, unused_address};

/// All client commands, with valid arguments.
const COMMANDS: &[&str] = &[
    "app list",
    "app show pay",
    "app put pay",
    "app delete pay",
    "app delete pay --cascade --yes",
    "app documents pay",
    "app document show pay flow",
    "app document delete pay flow",
    "instance list",
    "instance list pay",
    "instance show pay a",
    "instance show pay/a -o json",
    "instance register pay a",
    "instance register pay a --keep-alive",
    "instance deregister pay a",
    "instance heartbeat pay a",
    "instance update pay a --weight 2",
    "instance drain pay a",
    "instance maintenance pay a",
    "instance resume pay a",
    "host drain web-1",
    "host drain web-1 --dry-run",
    "host transfer web-1 --to ci",
    "session create",
    "session list",
    "session show 1",
    "session keep-alive",
    "session keep-alive 1",
    "session destroy 1",
    "ring show pay",
    "ring lookup pay key",
    "ring lookup pay key --local",
    "ring simulate pay",
    "ring create pay",
    "ring delete pay",
    "ring compact pay",
    "shards list set",
    "shards workers set",
    "shards sets",
    "shards plan set",
    "shards release set pay/a",
    "shards show set",
    "shards create set --workers f --apps pay",
    "shards delete set",
    "shards scaling set",
    "lock list",
    "lock show db",
    "lock acquire db --session 1",
    "lock release db --fencing-token 1",
    "lock break db",
    "election list",
    "election show e",
    "election resign e --fencing-token 1",
    "election step-down e",
    "cluster show",
    "cluster evictions show",
    "cluster evictions allow",
    "cluster evictions suspend",
    "cluster evictions clear",
    "cluster upgrade",
    "token list",
    "token show ci",
    "token rotate ci",
    "token revoke ci",
    "whoami",
    "nova list",
    "watch",
    "events",
    "health",
];

/// Checks that every command exits with `code` and prints something. `more` is appended to each
/// command's arguments.
async fn assert_all_exit_with(code: i32, endpoints: &str, more: &[&str]) {
    let all = COMMANDS.iter().map(|command| async move {
        let arguments: Vec<&str> = command.split(' ').chain(more.iter().copied()).collect();
        (command, ended(&arguments, endpoints).await)
    });
    // The commands run concurrently, because each takes seconds if no node is reachable.
    let ends = join_all(all).await;
    let wrong: Vec<_> = ends.iter().filter(|(_, ended)| ended.code != Some(code)).collect();
    assert!(wrong.is_empty(), "other than {code}: {wrong:#?}");
    let silent: Vec<_> =
        ends.iter().filter(|(_, ended)| (ended.error.clone() + &ended.out).is_empty()).collect();
    assert!(silent.is_empty(), "no word about it: {silent:#?}");
}

#[tokio::test]
async fn all_commands_have_the_same_exit_codes_for_rejections() {
    for (status, code) in [(400, 2), (404, 3), (409, 4), (412, 4), (500, 1), (503, 5), (504, 5)] {
        let rejection = move || {
            let detail = format!("as the test says: {status}");
            let document = json!({
                "code": "said", "detail": detail, "outcome": "none", "retryable": false,
            });
            Action::ApiResponse(status, document)
        };
        let node = Scripted::on([("/", vec![Action::Always(Box::new(rejection))])]).await;
        assert_all_exit_with(code, &endpoints(&[&node]), &[]).await;
    }
}

#[tokio::test]
async fn all_commands_exit_with_5_if_no_node_is_reachable() {
    let unused_address = unused_address().to_string();
    assert_all_exit_with(5, &unused_address, &[]).await;
    let demo = ended(&["demo"], &unused_address).await;
    assert_eq!(demo.code, Some(5), "{demo:?}");
}

#[tokio::test]
async fn all_commands_exit_with_2_for_invalid_arguments() {
    let unused_address = unused_address().to_string();
    assert_all_exit_with(2, &unused_address, &["--no-such-flag"]).await;
    assert_all_exit_with(2, "no-address", &[]).await;
    let wrong = [
        "app",
        "app show",
        "app list --limit 0",
        "app list -o xml",
        "app list --color maybe",
        "app put pay --create-only --if-revision 3",
        "instance show pay",
        "instance register",
        "instance register pay a --metadata novalue",
        "instance register pay a --ttl soon",
        "instance register pay a --ttl 5s --session 1",
        "instance update pay a",
        "session keep-alive 1 --ttl 5s",
        "session keep-alive --once",
        "instance register --file /not/there.ndjson",
        "instance deregister --file /not/there.ndjson",
        "app document put pay flow /not/there.json",
        "cluster evictions --endpoint 127.0.0.1:1 suspend",
        "list",
    ];
    for command in wrong {
        let arguments: Vec<&str> = command.split(' ').collect();
        let ended = ended(&arguments, &unused_address).await;
        assert_eq!(ended.code, Some(2), "{command}: {ended:?}");
    }
}

#[tokio::test]
async fn a_cluster_without_a_majority_gives_5_and_a_conflict_4() {
    let cluster = Cluster::start(3).await;
    let endpoints = cluster.endpoints();
    for (command, code) in [
        ("app put pay --create-only", 0),
        ("app put pay --create-only", 4),
        ("instance register pay a --ttl 10m", 0),
        ("app delete pay", 4),
        ("instance deregister pay a --incarnation 1", 4),
        ("app show absent", 3),
        ("instance show pay b", 3),
        ("lock show free", 3),
        ("cluster show", 0),
    ] {
        let ended = ended(&command.split(' ').collect::<Vec<_>>(), &endpoints).await;
        assert_eq!(ended.code, Some(code), "{command}: {ended:?}");
        if command == "app delete pay" {
            assert!(ended.error.contains("--cascade"), "it names the flag: {ended:?}");
        }
    }
    cluster.kill(0);
    cluster.kill(1);
    let commands = ["app put pay", "app list", "instance heartbeat pay a", "health"];
    let ends = join_all(commands.map(async |command| {
        (command, ended(&command.split(' ').collect::<Vec<_>>(), &endpoints).await)
    }));
    for (command, ended) in ends.await {
        assert_eq!(ended.code, Some(5), "{command}: {ended:?}");
        if ["app put pay", "app list"].contains(&command) {
            let expected = [
                format!("{}: ", cluster.nodes[2]),
                format!("not reached: {}, {} (", cluster.nodes[0], cluster.nodes[1]),
                "(connection refused or closed)".into(),
            ];
            let is_reported = expected.iter().all(|part| ended.error.contains(part));
            assert!(is_reported && ended.error.contains("no-leader"), "{command}: {ended:?}");
        }
    }
    let shown = ended(&["cluster", "show"], &cluster.nodes[2]).await;
    assert_eq!(shown.code, Some(5), "{shown:?}");
    for part in ["writes fail", "node 1 at ", "node 2 at ", "connection refused or closed"] {
        assert!(shown.out.contains(part), "{part}: {shown:?}");
    }
    cluster.stop().await;
}

#[tokio::test]
async fn without_a_leader_read_only_commands_show_stale_data_with_a_warning() {
    const NOTE: &str = "the output may be stale";
    let cluster = Cluster::start(3).await;
    let endpoints = cluster.endpoints();
    let last = &cluster.nodes[2];
    let words = |command: &'static str| command.split(' ').collect::<Vec<_>>();
    let document = NamedTempFile::new().expect("a file");
    std::fs::write(&document, r#"{"limit": 77}"#).expect("it is written");
    let document = document.path().to_str().expect("text");
    let session = out(&words("session create --name holder --ttl 10m -o name"), last).await;
    for command in [
        words("instance register pay old --ttl 10m"),
        words("instance register fetchers worker --ttl 10m"),
        words("ring create pay"),
        words("shards create set --workers fetchers --apps pay --shards-per-worker 5 --max 3"),
        vec!["token", "create", "ci", "--grant", "read *"],
        vec!["app", "document", "put", "pay", "flow", document],
        vec!["lock", "acquire", "db", "--session", session.trim()],
        // This read waits until the node has applied all of the writes above.
        words("app list"),
    ] {
        out(&command, last).await;
    }
    cluster.kill(0);
    cluster.kill(1);
    // Writes fail only after the remaining node's leader lease has expired.
    assert_eq!(ended(&words("app put mail"), last).await.code, Some(5));

    let reads = [
        ("app list", "pay"),
        ("app show pay", "pay"),
        ("app documents pay", "flow"),
        ("app document show pay flow", "77"),
        ("instance list", "old"),
        ("instance list pay -o wide", "old"),
        ("instance show pay old", "old"),
        ("instance show pay old -o json", "old"),
        ("session list", "holder"),
        ("ring show pay", "old"),
        ("ring lookup pay key", "old"),
        ("ring lookup pay key --local", "old"),
        ("ring simulate pay", "old"),
        ("shards sets", "set"),
        ("shards show set", "fetchers"),
        ("shards list set", "pay/old"),
        ("shards workers set", "worker"),
        ("shards plan set", "worker"),
        ("shards scaling set", "worker"),
        ("lock list", "db"),
        ("lock show db", "db"),
        ("election list", "ELECTION"),
        ("cluster evictions show", "self-preservation"),
        ("token list", "ci"),
        ("token show ci", "ci"),
        ("nova list", "Binary"),
        ("events", "old"),
    ];
    let reads = join_all(reads.map(async |(command, shown)| {
        let ended = ended(&words(command), &endpoints).await;
        let is_right = ended.code == Some(5) && ended.out.contains(shown);
        (!is_right || !ended.error.contains(NOTE)).then_some((command, ended))
    }));
    let watches = ["watch", "instance list --watch", "ring show pay --watch"];
    let watches = join_all(watches.map(async |command| {
        Running::start(&words(command), &endpoints).line_with("old").await;
    }));
    let others = ["app show absent", "instance drain pay old", "app delete pay --cascade"];
    let others = join_all(others.map(async |command| ended(&words(command), &endpoints).await));
    let (reads, _, others) = tokio::join!(reads, watches, others);
    let wrong: Vec<_> = reads.into_iter().flatten().collect();
    assert!(wrong.is_empty(), "{wrong:#?}");
    // Stale data cannot prove that an app is absent, and is never used as the basis of a write.
    let others: Vec<_> = others.iter().map(|end| (end.code, end.error.contains(NOTE))).collect();
    assert_eq!(others, [(Some(5), true), (Some(5), false), (Some(5), false)]);
    out(&words("health --stale"), last).await;
    cluster.stop().await;
}

#[tokio::test]
async fn a_missing_command_to_run_gives_127_as_in_shells() {
    let unused_address = unused_address().to_string();
    for (executable, why) in [
        ("no-such-command", "no-such-command: command not found"),
        ("/no/such/file", "/no/such/file: no such file"),
    ] {
        let ended = ended(&["lock", "run", "db", "--", executable], &unused_address).await;
        assert_eq!(ended.code, Some(127), "{ended:?}");
        assert!(ended.error.contains(why), "{ended:?}");
    }
}
