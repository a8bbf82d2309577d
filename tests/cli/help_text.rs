//! `roster health`, `roster completion` and `roster man`.

use serde_json::{Value, json};
use tokio::process::Command;

use scripted_node::{Action, Scripted, endpoints, problem, unused_address, within};

async fn roster(arguments: &[&str]) -> (i32, String, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_roster"));
    let output = within("the end", command.args(arguments).output()).await.expect("it runs");
    let text = |bytes| String::from_utf8(bytes).expect("text");
    (output.status.code().expect("no signal"), text(output.stdout), text(output.stderr))
}

#[tokio::test]
async fn health_checks_each_node_and_fails_if_one_is_not_ready() {
    let ready = || Action::ApiResponse(200, json!("ok"));
    let first = Scripted::start([ready()]).await;
    let second = Scripted::start([ready()]).await;
    let all = endpoints(&[&first, &second]);
    let (code, printed, _) = roster(&["health", "--endpoint", &all]).await;
    assert_eq!(code, 0, "{printed}");
    assert_eq!(printed.lines().filter(|line| line.ends_with("ok")).count(), 2, "{printed}");
    assert_eq!([first.lines(), second.lines()], [["GET /readyz"], ["GET /readyz"]]);

    let first = Scripted::start([ready()]).await;
    let second = Scripted::start([problem(503, "not-ready", "none")]).await;
    let all = endpoints(&[&first, &second]);
    let (code, printed, _) = roster(&["health", "-o", "json", "--endpoint", &all]).await;
    assert_eq!(code, 5, "{printed}");
    let lines: Vec<Value> =
        printed.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect();
    assert_eq!((&lines[0]["ok"], &lines[1]["ok"]), (&json!(true), &json!(false)));
    assert!(lines[1]["detail"].to_string().contains("not-ready"), "{printed}");
}

#[tokio::test]
async fn health_exits_with_5_if_a_node_is_unreachable() {
    let unused_address = unused_address().to_string();
    let (code, printed, _) = roster(&["health", "--live", "--endpoint", &unused_address]).await;
    assert_eq!(code, 5);
    assert!(printed.contains(&unused_address) && !printed.contains("ok"), "{printed}");
}

#[tokio::test]
async fn completions_and_man_pages_cover_the_commands() {
    for shell in ["bash", "zsh", "fish"] {
        let (code, printed, _) = roster(&["completion", shell]).await;
        assert_eq!(code, 0);
        assert!(printed.contains("election") && printed.contains("endpoint"), "{shell}");
    }
    let (_, printed, _) = roster(&["man"]).await;
    assert!(printed.starts_with(".ie") && printed.contains("roster\\-serve"), "{printed}");
    let (_, printed, _) = roster(&["man", "lock", "run"]).await;
    assert!(printed.contains("EXAMPLE") || printed.contains("Example"), "{printed}");
    for hidden in ["nothing", "run-for"] {
        let (code, _, printed) = roster(&["man", hidden]).await;
        assert_eq!(code, 2);
        assert!(printed.contains(hidden) && printed.contains("roster help"), "{printed}");
    }
}

#[tokio::test]
async fn the_word_service_leads_to_apps_and_instances() {
    for arguments in [&["service"][..], &["service", "--help"], &["services", "register", "-x"]] {
        let (code, _, printed) = roster(arguments).await;
        assert_eq!(code, 2, "{arguments:?}");
        assert!(printed.contains("`roster app list`"), "{arguments:?}: {printed}");
    }
}
