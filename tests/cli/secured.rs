//! Commands against a cluster that requires TLS and tokens, started with `roster dev --secure`.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, Command};

use crate::responses;
use crate::run::{Ended, Running, ended, roster, within};
use scripted_node::{Action, Scripted, endpoints, problem};

/// The name of the data directory. It has characters with a meaning in a list of endpoints, because
/// the path of the admin socket is such a list.
const DATA: &str = "data,%20";

/// A secured cluster of one node.
struct Secured {
    process: Child,
    dir: TempDir,
    endpoint: String,
    /// Environment variables for clients, from the `export` line that `roster dev --secure` prints.
    variables: Vec<(String, String)>,
}

impl Secured {
    async fn start() -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        let arguments = ["dev", "--secure", "--nodes", "1", "--data-dir", DATA, "--log", "error"];
        let ports = ["--api-port", "0", "--peer-port", "0"];
        let mut command = roster(&[&arguments[..], &ports].concat(), "");
        command.current_dir(dir.path());
        let mut process = command.stderr(Stdio::null()).spawn().expect("it starts");
        let mut lines = BufReader::new(process.stdout.take().expect("its output")).lines();
        let line = async {
            while let Some(line) = lines.next_line().await.expect("text") {
                if let Some(variables) = line.trim().strip_prefix("export ") {
                    return variables.to_owned();
                }
            }
            panic!("the output ended before the export line");
        };
        let line = within("the line to paste", line).await;
        let pair = |word: &str| {
            let (name, value) = word.split_once('=').expect("a variable");
            (name.to_owned(), value.to_owned())
        };
        let variables: Vec<_> = line.split(' ').map(pair).collect();
        let endpoint = variables[0].1.clone();
        // Drain the rest of the output, because the process would otherwise block on a full pipe.
        tokio::spawn(async move { while let Ok(Some(_)) = lines.next_line().await {} });
        Self { process, dir, endpoint, variables }
    }

    /// Returns a `roster` command with the environment variables for this cluster.
    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = roster(arguments, "");
        command.envs(self.variables.iter().cloned());
        command
    }

    fn data(&self) -> PathBuf {
        self.dir.path().join(DATA)
    }

    async fn stop(mut self) {
        let pid = Pid::from_raw(self.process.id().expect("it runs") as i32).expect("a pid");
        kill_process(pid, Signal::TERM).expect("it gets the signal");
        within("its end", self.process.wait()).await.expect("a status");
    }
}

async fn end(command: &mut Command) -> Ended {
    let output = within("its end", command.output()).await.expect("it runs");
    let text = |bytes| String::from_utf8(bytes).expect("text");
    Ended { code: output.status.code(), out: text(output.stdout), error: text(output.stderr) }
}

fn assert_exit(ended: &Ended, code: i32, text: &str) {
    let all = format!("{}{}", ended.out, ended.error);
    assert!(ended.code == Some(code) && all.contains(text), "{code}, {text:?}: {ended:?}");
}

#[tokio::test]
async fn a_token_says_what_goes_with_its_grants_and_leaves_its_persistent_instances() {
    let cluster = Secured::start().await;
    let run = async |line: &str| end(&mut cluster.command(&Vec::from_iter(line.split(' ')))).await;
    let mut tokens = Vec::new();
    for name in ["ci", "leaked"] {
        let token =
            end(&mut cluster.command(&["token", "create", name, "--grant", "join *"])).await;
        for (app, lifetime) in [("db", "--persistent"), ("pay", "--ttl=1h")] {
            let mut register = cluster.command(&["instance", "register", app, name, lifetime]);
            register.env("ROSTER_TOKEN_FILE", "").env("ROSTER_TOKEN", token.out.trim());
            assert_exit(&end(&mut register).await, 0, "registered");
        }
        tokens.push(token.out);
    }
    let narrow = ["token", "update", "ci", "--grant", "read *"];
    assert_exit(&end(&mut cluster.command(&narrow)).await, 2, "and remove 1 instance (pay/ci)");
    assert_exit(&run("token revoke ci").await, 2, "and remove 1 instance (pay/ci)");

    let file = cluster.dir.path().join("leaked.token");
    std::fs::write(&file, &tokens[1]).expect("it is written");
    let onto_other = run(&format!("token rotate ci --out {}", file.display())).await;
    assert_exit(&onto_other, 1, "contains something other than token ci");

    assert_exit(&run("token revoke ci --yes").await, 0, "kept: 1 persistent instance (db/ci)");
    let purged = run("token revoke leaked --delete-persistent --yes").await;
    assert_exit(&purged, 0, "removed: 2 instances");
    assert_eq!(run("instance list -o name").await.out, "db/ci\n");
    let later = run("token revoke ci --delete-persistent --yes").await;
    assert_exit(&later, 0, "removed: 1 instance (db/ci)");
    cluster.stop().await;
}

#[tokio::test]
async fn a_second_rotation_keeps_the_overlap_of_the_first() {
    let cluster = Secured::start().await;
    let run = async |line: &str| end(&mut cluster.command(&Vec::from_iter(line.split(' ')))).await;
    assert_exit(&run("token create ci").await, 0, "rst_ci_");
    assert_exit(&run("token rotate ci --overlap 1h").await, 0, "rst_ci_");
    assert_exit(&run("token rotate ci --overlap 1h").await, 0, "rst_ci_");
    let token: Value = serde_json::from_str(&run("token show ci -o json").await.out).expect("JSON");
    assert_eq!(token["secrets"].as_array().map(Vec::len), Some(3), "{token}");
    cluster.stop().await;
}

#[tokio::test]
async fn a_transfer_asks_before_it_leaves_a_host_without_an_address() {
    let cluster = Secured::start().await;
    let run = async |line: &str| end(&mut cluster.command(&Vec::from_iter(line.split(' ')))).await;
    for name in ["team-a", "team-b"] {
        assert_exit(&run(&format!("token create {name}")).await, 0, "rst_");
    }
    assert_exit(&run("host transfer web-1 --to team-a").await, 0, "belongs to token team-a");

    assert_exit(&run("host transfer WEB-1 --to team-b").await, 2, "web-1 without an address");
    assert_exit(&run("host show web-1").await, 0, "owned by token team-a");
    assert_exit(&run("host transfer web-1 --to team-b --yes").await, 0, "belongs to token team-b");
    assert_exit(&run("token revoke team-b").await, 2, "and release 1 host (web-1)");
    cluster.stop().await;
}

#[tokio::test]
async fn a_token_can_do_what_it_was_granted_until_it_is_revoked() {
    let cluster = Secured::start().await;
    let whoami = end(&mut cluster.command(&["whoami"])).await;
    assert_eq!(whoami.out, "dev may: admin *\n", "{whoami:?}");

    let create = ["token", "create", "ci", "--grant", "join pay-*", "--expires", "90d"];
    let created = end(&mut cluster.command(&create)).await;
    let token = created.out.trim();
    assert!(token.starts_with("rst_ci_") && token.len() == 50, "{created:?}");
    assert_exit(&end(&mut cluster.command(&create)).await, 4, "roster token rotate");

    let by = |token: &str, arguments: &[&str]| {
        let mut command = cluster.command(arguments);
        command.env("ROSTER_TOKEN_FILE", "").env("ROSTER_TOKEN", token);
        command
    };
    let register = ["instance", "register", "pay-1", "a", "--ttl", "10m"];
    assert_exit(&end(&mut by(token, &register)).await, 0, "registered");
    assert_exit(&end(&mut by(token, &["instance", "list", "cart"])).await, 1, "read cart");

    let limit = ["token", "update", "ci", "--quota", "objects=2"];
    assert_exit(&end(&mut cluster.command(&limit)).await, 0, "quotas of token ci were updated");
    let one_more = ["instance", "register", "pay-1", "b"];
    assert_exit(&end(&mut by(token, &one_more)).await, 1, "its quota objects=2");

    // After a rotation, the old token is invalid. Only the file's owner can read the new token.
    let file = cluster.dir.path().join("ci.token");
    let out = file.to_str().expect("text");
    let rotated = end(&mut cluster.command(&["token", "rotate", "ci", "--out", out])).await;
    assert!(rotated.code == Some(0) && rotated.out.is_empty(), "{rotated:?}");
    let mode = std::os::unix::fs::PermissionsExt::mode(
        &std::fs::metadata(&file).expect("a file").permissions(),
    );
    assert_eq!(mode & 0o777, 0o600);
    assert_exit(&end(&mut by(token, &["whoami"])).await, 1, "ROSTER_TOKEN_FILE");
    let token = std::fs::read_to_string(&file).expect("a token");
    assert_exit(&end(&mut by(token.trim(), &["whoami"])).await, 0, "ci may: join pay-*");
    let shown = end(&mut cluster.command(&["token", "show", "ci"])).await;
    let is_quota = |line: &str| line.split_whitespace().eq(["objects", "2", "2"]);
    assert!(shown.out.lines().any(is_quota), "{shown:?}");

    // Revoking a token also ends the watches that use it.
    let mut watch = by(token.trim(), &["watch", "--app", "pay-1", "--kind", "instance"]);
    let mut watch = watch.spawn().expect("it starts");
    let mut lines = BufReader::new(watch.stdout.take().expect("its output")).lines();
    let first = async {
        while !lines.next_line().await.expect("text").expect("the instance").contains("pay-1/a") {}
    };
    within("the instance", first).await;
    assert_exit(
        &end(&mut cluster.command(&["token", "revoke", "ci", "--yes"])).await,
        0,
        "token ci is revoked",
    );
    let ended = within("the watch's end", watch.wait_with_output()).await.expect("its output");
    let error = String::from_utf8(ended.stderr).expect("text");
    assert!(ended.status.code() == Some(1) && error.contains("unauthenticated"), "{error}");
    cluster.stop().await;
}

#[tokio::test]
async fn errors_say_how_to_reach_a_secured_cluster() {
    let cluster = Secured::start().await;
    let with = |name: &str, value: &str| {
        let mut command = cluster.command(&["app", "list"]);
        command.env(name, value);
        command
    };
    assert_exit(&end(&mut with("ROSTER_TOKEN_FILE", "")).await, 1, "roster login");
    assert_exit(
        &end(&mut with("ROSTER_TOKEN_FILE", "/nowhere")).await,
        2,
        "the token file /nowhere",
    );
    assert_exit(&end(&mut with("ROSTER_CA_FILE", "")).await, 1, "--ca-file");
    let other = cluster.dir.path().join("other");
    let other = other.to_str().expect("text");
    assert_exit(
        &end(&mut roster(&["cert", "create", other, "1=127.0.0.1"], "")).await,
        0,
        "new CA",
    );
    let other = format!("{other}/ca.crt");
    assert_exit(
        &end(&mut with("ROSTER_CA_FILE", &other)).await,
        1,
        &format!("not issued by any CA in {other}"),
    );
    let plain = cluster.endpoint.trim_start_matches("https://");
    // When a token is set, the command uses TLS for an address without a scheme.
    assert_exit(&end(&mut with("ROSTER_ENDPOINT", plain)).await, 0, "INSTANCES");
    assert_exit(
        &end(&mut roster(&["app", "list"], plain)).await,
        2,
        "use https:// instead of http://",
    );
    cluster.stop().await;
}

#[tokio::test]
async fn a_login_and_the_admin_socket_replace_the_variables() {
    let cluster = Secured::start().await;
    let config = cluster.dir.path().join("config");
    let run = |arguments: &[&str]| {
        let mut command = roster(arguments, "");
        command.env("XDG_CONFIG_HOME", &config);
        command
    };
    let data = cluster.data();
    let ca = data.join("certs/ca.crt");
    let ca = ca.to_str().expect("text");
    let log_in = async |token: &str| {
        let mut login = run(&["login", &cluster.endpoint, "--ca-file", ca]);
        let mut login = login.stdin(Stdio::piped()).spawn().expect("it starts");
        let mut input = login.stdin.take().expect("its input");
        input.write_all(token.as_bytes()).await.expect("it reads");
        drop(input);
        within("its end", login.wait()).await.expect("a status").code()
    };
    assert_eq!(log_in("rst_dev_wrong\n").await, Some(1));
    assert!(!config.exists(), "a wrong token is not stored");
    let token = std::fs::read_to_string(data.join("token")).expect("a token");
    assert_eq!(log_in(&token).await, Some(0));
    assert_exit(&end(&mut run(&["whoami"])).await, 0, "dev may: admin *");
    let without_scheme = cluster.endpoint.replace("https://", "");
    let same = ["whoami", "--endpoint", &without_scheme];
    assert_exit(&end(&mut run(&same)).await, 0, "dev may: admin *");
    let other =
        Scripted::start([Action::ApiResponse(200, json!({"name": null, "grants": []}))]).await;
    let elsewhere = ["whoami", "--endpoint", &other.address.to_string()];
    assert_exit(&end(&mut run(&elsewhere)).await, 0, "the cluster is open");
    let received = other.received();
    assert!(received[0].headers.get("authorization").is_none(), "it is another cluster's token");

    let on_the_node = |arguments: &[&str], data: &Path| {
        let mut command = run(arguments);
        command.env("ROSTER_DATA_DIR", data).env("ROSTER_ENDPOINT", "127.0.0.1:1");
        command
    };
    let node = data.join("node-1");
    assert_exit(&end(&mut on_the_node(&["whoami"], &node)).await, 0, "local may: admin *");
    assert_exit(&end(&mut on_the_node(&elsewhere, &node)).await, 5, "not-ready");

    std::fs::write(config.join("roster/login.toml"), "unreadable").expect("it is written");
    assert_exit(&end(&mut run(&same)).await, 2, "login.toml");
    let mut without_need = run(&[&same[..], &["--ca-file", ca]].concat());
    assert_exit(&end(without_need.env("ROSTER_TOKEN", token.trim())).await, 0, "dev may");
    assert_eq!(log_in(&token).await, Some(0));
    let old = std::fs::read_to_string(config.join("roster/login.toml.old"));
    assert_eq!(old.expect("the replaced file is kept"), "unreadable");
    let logged_out = end(&mut run(&["logout"])).await;
    assert_exit(&logged_out, 0, "was deleted");
    assert!(logged_out.error.contains("login.toml.old has an earlier login"), "{logged_out:?}");
    assert_exit(&end(&mut run(&["logout"])).await, 0, "no login is stored");
    cluster.stop().await;
}

/// Returns a scripted node's response that describes the token `ci` with these secrets.
fn token(secrets: Value) -> Action {
    let token = json!({"name": "ci", "grants": [], "note": "", "secrets": secrets, "revision": 7,
        "quotas": {}, "usage": []});
    Action::ApiResponse(200, token)
}

#[tokio::test]
async fn the_socket_and_the_data_directory_of_another_user_are_rejected() {
    // Only root can change the owner of a file.
    if !rustix::process::geteuid().is_root() {
        return;
    }
    let dir = tempfile::tempdir().expect("a directory");
    let _planted = std::os::unix::net::UnixListener::bind(dir.path().join("admin.sock"));
    std::os::unix::fs::chown(dir.path(), Some(1), None).expect("another owner");
    let data = dir.path().display().to_string();
    let backups = tempfile::tempdir().expect("one");
    let backups = backups.path().display().to_string();
    let whoami = end(roster(&["whoami"], "").env("ROSTER_DATA_DIR", &data)).await;
    assert_exit(&whoami, 2, "the process listening on this socket belongs to user 0");
    let port = roster_cli::dev::free_ports(1).expect("a free port");
    let list = format!("--cluster=1=127.0.0.1:{port}");
    let serve = ["serve", "--node-id=1", &list, "--data-dir", &data];
    assert_exit(&ended(&serve, "").await, 2, "the directory belongs to user 1");
    let backup = ended(&["backup", &backups, "--data-dir", &data], "").await;
    assert_exit(&backup, 1, "the directory belongs to user 1");
}

#[tokio::test]
async fn neither_the_new_nor_the_last_token_is_lost_if_the_outcome_is_unknown() {
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("token");
    std::fs::write(&file, "rst_ci_last").expect("written");
    let rotate = ["token", "rotate", "ci"];
    let to_file = [&rotate[..], &["--out", file.to_str().expect("text")]].concat();
    let valid = || token(json!([{"created_at": "2026-11-21T20:36:17.350Z", "expires_at": null}]));
    for arguments in [&rotate[..], &to_file[..]] {
        let node = Scripted::start([valid(), problem(503, "no-leader", "unknown")]).await;
        let rotated = ended(arguments, &endpoints(&[&node])).await;
        assert_exit(&rotated, 5, "roster whoami");
        let is_printed = rotated.out.starts_with("rst_ci_");
        assert_eq!(is_printed, arguments.len() == rotate.len(), "{rotated:?}");
    }
    let read = |name: &str| std::fs::read_to_string(dir.path().join(name)).expect("a file");
    assert!(read("token").starts_with("rst_ci_"));
    assert_eq!(read("token.old"), "rst_ci_last");
}

#[tokio::test]
async fn a_created_token_is_shown_if_the_outcome_is_unknown() {
    let node = Scripted::start([problem(503, "no-leader", "unknown")]).await;
    let created =
        ended(&["token", "create", "ci", "--grant", "read *"], &endpoints(&[&node])).await;
    assert_exit(&created, 5, "roster whoami");
    assert!(created.out.starts_with("rst_ci_"), "{created:?}");
}

#[tokio::test]
async fn a_token_whose_secret_has_expired_does_not_become_permanent() {
    let node = Scripted::start([token(json!([]))]).await;
    let rotated = ended(&["token", "rotate", "ci"], &endpoints(&[&node])).await;
    assert_exit(&rotated, 2, "--expires");
    assert_eq!(node.lines(), ["GET /v1/tokens/ci"], "nothing was changed");
}

#[tokio::test]
async fn a_token_does_not_go_unencrypted_to_an_address_that_a_node_reports() {
    let other = Scripted::start([]).await;
    let member = responses::member("2", json!({"api": other.address.to_string()}));
    let cluster = responses::cluster(json!({"nodes": [member]}));
    let dir = tempfile::tempdir().expect("a directory");
    for arguments in [["cluster", "show"], ["backup", dir.path().to_str().expect("text")]] {
        let node =
            Scripted::on([("/v1/cluster", vec![Action::ApiResponse(200, cluster.clone())])]).await;
        let mut command = roster(&arguments, &format!("http://{}", node.address));
        let ended = end(command.env("ROSTER_TOKEN", "rst_ci_1")).await;
        assert!(ended.error.contains("the token would be sent unencrypted"), "{ended:?}");
        assert!(node.received().len() > 1 && other.received().is_empty(), "{ended:?}");
    }
}

#[tokio::test]
async fn escape_sequences_in_a_response_do_not_reach_the_terminal() {
    let scaling = json!({"desired": 1, "current": 1, "min": 1, "max": 1, "reason": "\u{1b}[2J",
        "victims": [], "shards": 0, "history": []});
    let node = Scripted::start([Action::ApiResponse(200, scaling)]).await;
    let scaling = ended(&["shards", "scaling", "polling"], &endpoints(&[&node])).await;
    assert_exit(&scaling, 0, r"max 1): \u{1b}[2J");

    // The error for a response that cannot be parsed may quote it.
    let renewed = json!({"ttl": "\u{1b}[2J", "heartbeat_interval": "\u{1b}[2J", "revision": 9});
    let node = Scripted::start([Action::ApiResponse(200, renewed)]).await;
    let renewed = ended(&["instance", "heartbeat", "pay", "a"], &endpoints(&[&node])).await;
    assert_exit(&renewed, 1, "must be a duration");
    assert!(!renewed.error.contains('\x1b') && renewed.out.is_empty(), "{renewed:?}");
}

#[tokio::test]
async fn an_agent_diagnoses_its_cas_and_its_token_and_reads_the_system_cas_again() {
    let cluster = Secured::start().await;
    let path = |name: &str| cluster.dir.path().join(name).display().to_string();
    let run = async |arguments: &[&str]| {
        let ended = end(&mut cluster.command(arguments)).await;
        assert_exit(&ended, 0, "");
    };
    run(&["token", "create", "hosts", "--grant=join *", "--expires=3d", "--out", &path("token")])
        .await;
    run(&["cert", "create", &path("other"), "1=127.0.0.1"]).await;
    let system_cas = path("other/ca.crt");
    let mut agent = roster(&["agent", "--listen=127.0.0.1:0"], &cluster.endpoint);
    agent.env("ROSTER_TOKEN_FILE", path("token")).env("SSL_CERT_FILE", &system_cas);
    let mut agent = Running::of(agent.env_remove("SSL_CERT_DIR"));
    let serving = agent.error_with("serving Consul").await;
    let (_, address) = serving.split_once("address=").expect("an address");
    let diagnose = async |file: &str| {
        end(&mut cluster.command(&["diagnose", "--agent", address, "--out", &path(file)])).await
    };
    assert_exit(&diagnose("1.json").await, 0, "TLS fails: the node's certificate was not issued");

    std::fs::copy(cluster.data().join("certs/ca.crt"), &system_cas).expect("it is replaced");
    agent.error_with("all services are registered again").await;
    assert_exit(&diagnose("2.json").await, 0, "warning  token: hosts expires at");

    run(&["token", "revoke", "hosts", "--yes"]).await;
    assert_exit(&diagnose("3.json").await, 0, "PROBLEM  token: the nodes reject it");
    cluster.stop().await;
}
