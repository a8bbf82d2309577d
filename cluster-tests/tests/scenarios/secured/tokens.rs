//! Secrets stay secret, and revoked tokens stop working.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use cluster_tests::client::{CallResult, Client, Credentials, NodeClient, instance};
use cluster_tests::cluster::{Cluster, READY_WITHIN, TOKEN};
use cluster_tests::faults::files_in;
use cluster_tests::metrics::Metrics;
use cluster_tests::simulation::certificates;
use cluster_tests::wait::until;
use cluster_tests::watch::{Form, Line, Stream};
use cluster_tests::{apply, simulated};
use futures::future::join_all;
use reqwest::Method;
use roster_storage::disk::Backup;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::time::{sleep, timeout};

use super::restart_all;
use crate::three_nodes;

/// An API token named `ci`. The next two constants are the start of its secret, and its SHA-256.
const CI: &str = "rst_ci_PlantedSecretOfTheUsualLength-0123456789_ab";
const SECRET: &str = "PlantedSecret";
const CI_SHA256: &str = "f54cd6b210fefdd5a95eb01f232f868ec6aed89426d8179e1f3e2494ca5ccfce";

const WATCHES: usize = 1_000;

/// Starts a secured node with this `--log` and with certificates in `dir`. Returns it with a
/// client that has the token [`CI`].
async fn secured_node(dir: &Path, log: &str) -> (Cluster, Client) {
    let certs = dir.join("certs");
    let mut cluster = three_nodes().nodes(1).set("--certs", certs.join("1").display()).prepare();
    cluster.create_certificates(certs.to_str().expect("UTF-8"), &[]);
    let credentials =
        |token: &str| Credentials { ca_file: certs.join("ca.crt"), token: token.into() };
    cluster.use_credentials(credentials(TOKEN));
    cluster.start_with_setting(1, "--log", log);
    cluster.ready().await;
    cluster.create_token(1).await;
    let token = json!({"grants": ["join pay"], "sha256": CI_SHA256});
    cluster.client().at(1).put("/v1/tokens/ci", &token).await.expect("created");
    let client = Client::with([(1, cluster.api(1))].into(), Some(credentials(CI)));
    (cluster, client)
}

#[tokio::test]
async fn a_token_and_a_key_appear_nowhere() {
    let dir = TempDir::new().expect("a directory");
    let (cluster, client) = secured_node(dir.path(), "debug").await;
    let admin = cluster.client();
    let ci = client.at(1);
    let admin = admin.at(1);
    ci.register("pay", "a", "10m").await.expect("registered");
    let machine = "?app=pay&ip=192.0.2.1&port=8719";
    let mut sources = Vec::new();
    // Allowed and rejected requests, and requests with the token in a wrong place.
    for (method, path, token) in [
        (Method::PUT, format!("{}/heartbeat", instance("pay", "a")), CI.to_owned()),
        (Method::GET, "/v1/whoami".into(), CI.into()),
        (Method::GET, "/v1/apps/cart".into(), CI.into()),
        (Method::GET, "/v1/apps/pay".into(), format!("{CI}-misspelt")),
        (Method::GET, "/v1/apps/pay".into(), SECRET.into()),
        (Method::GET, format!("/v1/apps/pay?token={CI}"), CI.into()),
        (Method::GET, format!("/v1/apps/{CI}"), CI.into()),
        (Method::GET, format!("/v1/apps/pay?{CI}=1"), CI.into()),
        (Method::DELETE, format!("/v1/tokens/{CI}"), CI.into()),
        (Method::GET, format!("/unknown/{CI}"), CI.into()),
        (Method::POST, format!("/registry/machine/{CI}{machine}"), CI.into()),
        (Method::POST, format!("/registry/machine/{CI}-misspelt{machine}"), CI.into()),
    ] {
        let response = raw_response(&ci, method, &path, &token).await;
        sources.push((format!("the response to {path}"), response));
    }
    for path in
        ["/metrics", "/v1/events", "/v1/events?kind=token", "/v1/tokens", "/v1/node/diagnostics"]
    {
        sources.push((path.into(), admin.get(path).await.expect("a response").text));
    }
    let backup = admin.begin(admin.request(Method::GET, "/v1/backup")).await.expect("it begins");
    let file = dir.path().join("backup");
    fs::write(&file, backup.bytes().await.expect("all of it")).expect("written");
    let state = Backup::open(&file).and_then(|backup| backup.read()).expect("it is sound");
    sources.push(("the backup".into(), format!("{:?}", Vec::from_iter(state.catalog.records()))));
    sources.push(("the log".into(), cluster.last_log(1)));
    add_files(cluster.data_dir(1), &mut sources);

    let key = fs::read_to_string(dir.path().join("certs/1/tls.key")).expect("a key");
    let key = key.lines().nth(2).expect("a line of the private part");
    for (source, text) in sources {
        assert!(!text.contains(SECRET) && !text.contains(key), "a secret is in {source}:\n{text}");
    }
}

#[tokio::test]
async fn a_quiet_log_names_who_sent_forbidden_items_read_a_backup_or_asked_to_change_a_node() {
    let dir = TempDir::new().expect("a directory");
    let (cluster, client) = secured_node(dir.path(), "warn").await;
    let admin = cluster.client();
    let ci = client.at(1);
    let admin = admin.at(1);
    let denied = async || {
        let metrics = Metrics::of(&admin).await.expect("metrics");
        metrics.value("roster_http_requests_denied_total", &[("reason", "forbidden")])
    };
    let before = denied().await;
    let batch = json!({"items": [{"op": "register", "app": "cart", "id": "a"}]});
    let batch = ci.request(Method::POST, "/v1/instances:batch").json(&batch);
    ci.send(batch).await.expect("only the item fails");
    assert_eq!(denied().await, before + 1.0);
    let backup = admin.begin(admin.request(Method::GET, "/v1/backup")).await.expect("it begins");
    backup.bytes().await.expect("all of it");
    // The audit line is written before the outcome is known, because the client may disconnect
    // first.
    admin.delete("/v1/cluster/nodes/7").await.expect_err("there is no such node");
    for words in ["join cart", "for a backup", "asked to remove node 7"] {
        until(&format!("the log has {words:?}"), READY_WITHIN, async || {
            let log = cluster.last_log(1);
            if log.contains(words) { Ok(()) } else { Err(log) }
        })
        .await;
    }
}

/// Returns the headers and the body of the response to a request with this token.
async fn raw_response(at: &NodeClient<'_>, method: Method, path: &str, token: &str) -> String {
    let response = at.request(method, path).bearer_auth(token).send().await.expect("a response");
    let headers = format!("{:?}", response.headers());
    headers + &response.text().await.expect("its body")
}

/// Adds the path and the content of each file in a directory and its subdirectories.
fn add_files(dir: &Path, sources: &mut Vec<(String, String)>) {
    for path in files_in(dir) {
        if path.is_dir() {
            add_files(&path, sources);
        } else if let Ok(bytes) = fs::read(&path) {
            sources.push((path.display().to_string(), String::from_utf8_lossy(&bytes).into()));
        }
    }
}

#[apply(simulated)]
async fn no_watch_gets_a_change_after_the_revocation_of_its_token() {
    let mut cluster = three_nodes().nodes(1).set("--certs", certificates()).prepare();
    cluster.start(1, &["--allow-unauthenticated"]);
    cluster.ready().await;
    cluster.use_token().await;
    restart_all(&mut cluster, &[]).await;
    let admin = cluster.client();
    let client = cluster.client().with_token(Some(CI.into()));
    let token = json!({"grants": ["join pay"], "sha256": CI_SHA256});
    admin.at(1).put("/v1/tokens/ci", &token).await.expect("created");
    admin.at(1).register("pay", "first", "10m").await.expect("registered");
    let ci = client.at(1);
    let watches = join_all((0..WATCHES).map(async |_| {
        let watch = Stream::open(&ci, "app=pay&kind=instance", Form::Lines).await;
        let mut watch = watch.expect("it begins");
        while !matches!(watch.next().await.expect("a line"), Line::InitialStateEnd(_)) {}
        watch
    }))
    .await;
    let admin = admin.at(1);
    let register = async |id| admin.register("pay", id, "10m").await.expect("registered");
    let writes = async {
        let before = register("before").await.incarnation.0;
        // By then the watches have received this change, and are waiting for the next one.
        sleep(Duration::from_secs(1)).await;
        let revoked = admin.delete("/v1/tokens/ci").await.expect("revoked").revision;
        register("after").await;
        before..=revoked
    };
    let ends = timeout(READY_WITHIN, join_all(watches.into_iter().map(last_revision)));
    let (allowed, ends) = tokio::join!(writes, ends);
    for last in ends.expect("all watches end") {
        assert!(allowed.contains(&last), "a watch ended at revision {last}, not in {allowed:?}");
    }
}

const ACQUIRE: &str = "/v1/locks/pay/acquire";
const CAMPAIGN: &str = "/v1/elections/pay/campaign";

#[tokio::test]
async fn a_revocation_ends_the_requests_that_wait_for_a_change() {
    let dir = TempDir::new().expect("a directory");
    let (cluster, client) = secured_node(dir.path(), "info").await;
    let admin = cluster.client();
    let client = client.with_timeout(READY_WITHIN);
    let admin = admin.at(1);
    let ci = client.at(1);
    let holder = open_session(&admin).await;
    let waiter = open_session(&ci).await;
    admin.register("pay", "a", "10m").await.expect("registered");
    wait_in_queue(&admin, ACQUIRE, &holder).await.expect("the lock is free");
    let index = wait_in_queue(&admin, CAMPAIGN, &holder).await.expect("elected").revision;
    let poll = async |path: &str| ci.get(&format!("{path}index={index}&wait=5m")).await;
    let watch = Stream::open(&ci, "app=pay&kind=instance", Form::Lines).await.expect("it begins");
    let revoke = async {
        until_waiting_requests(&admin, 5).await;
        admin.delete("/v1/tokens/ci").await.expect("revoked");
    };
    let (list, changes, lock, election, _, ()) = tokio::join!(
        poll("/v1/apps/pay/instances?"),
        poll("/v1/changes?app=pay&kind=instance&"),
        wait_in_queue(&ci, ACQUIRE, &waiter),
        wait_in_queue(&ci, CAMPAIGN, &waiter),
        last_revision(watch),
        revoke
    );
    for ended in [list, changes, lock, election] {
        assert_eq!(ended.expect_err("the token is revoked").status(), Some(401));
    }
    until_nobody_waits(&admin, "/v1/locks/pay").await;
    until_nobody_waits(&admin, "/v1/elections/pay").await;
}

#[tokio::test]
async fn a_waiter_whose_token_is_rotated_stays_in_the_queue_to_retry_its_request() {
    let dir = TempDir::new().expect("a directory");
    let (cluster, client) = secured_node(dir.path(), "info").await;
    let admin = cluster.client();
    let client = client.with_timeout(READY_WITHIN);
    let admin = admin.at(1);
    let ci = client.at(1);
    let holder = open_session(&admin).await;
    let waiter = open_session(&ci).await;
    wait_in_queue(&admin, ACQUIRE, &holder).await.expect("the lock is free");
    let rotate = async {
        until_waiting_requests(&admin, 1).await;
        let rotated = json!({"grants": ["join pay"], "sha256": "0".repeat(64)});
        let before = Instant::now();
        admin.put("/v1/tokens/ci", &rotated).await.expect("rotated");
        before
    };
    let (rejected, rotated_at) = tokio::join!(wait_in_queue(&ci, ACQUIRE, &waiter), rotate);
    assert_eq!(rejected.expect_err("the secret is replaced").status(), Some(401));
    until_nobody_waits(&admin, "/v1/locks/pay").await;
    assert!(rotated_at.elapsed() >= Duration::from_secs(2), "it had no time to retry the request");
}

async fn until_nobody_waits(at: &NodeClient<'_>, lock_or_election: &str) {
    until("the queue is empty", READY_WITHIN, async || {
        let waiting = at.get(lock_or_election).await.expect("it is held").json()["waiting"].take();
        if waiting == 0 { Ok(()) } else { Err(waiting) }
    })
    .await;
}

async fn open_session(at: &NodeClient<'_>) -> Value {
    let request = at.request(Method::POST, "/v1/sessions").json(&json!({"ttl": "10m"}));
    at.send(request).await.expect("opened").json()["session"].take()
}

/// Requests a lock or a leadership, and waits for it for longer than the test runs.
async fn wait_in_queue(at: &NodeClient<'_>, path: &str, session: &Value) -> CallResult {
    at.send(at.request(Method::POST, path).json(&json!({"session": session, "wait": "5m"}))).await
}

/// Waits until the node has `count` open watches, long polls and waits for locks.
async fn until_waiting_requests(at: &NodeClient<'_>, count: u8) {
    until("the requests wait", READY_WITHIN, async || {
        let open = Metrics::of(at).await.expect("metrics").value("roster_watchers", &[]);
        if open == f64::from(count) { Ok(()) } else { Err(open) }
    })
    .await;
}

/// Reads a watch until the node ends it with a `forbidden` line. Returns the revision of the last
/// line before that.
async fn last_revision(mut watch: Stream) -> u64 {
    let mut last = 0;
    loop {
        let line = watch.text().await.expect("it ends with a reason");
        let line: Value = serde_json::from_str(&line).expect("JSON");
        if line["event"] == "forbidden" {
            return last;
        }
        last = line["revision"].as_u64().expect("a revision");
    }
}

#[apply(simulated)]
async fn only_audit_lines_in_the_log_have_the_audit_field() {
    let plan = three_nodes().nodes(1).set("--certs", certificates());
    let mut cluster = plan.set("--allow-unauthenticated", true).start().await;
    cluster.use_token().await;
    cluster.join(1);
    cluster.ready().await;
    cluster.client().at(1).get("/v1/backup").await.expect("it is sent");
    let wrong = cluster.client().with_token(Some(TOKEN.replace('A', "B")));
    wrong.at(1).get("/v1/apps").await.expect_err("it is rejected");

    let log = cluster.last_log(1);
    let marked = Vec::from_iter(log.lines().filter(|line| line.contains(r#""audit":true"#)));
    let expected = ["admitting node 2", "for a backup", "request rejected"];
    assert_eq!(marked.len(), expected.len(), "{marked:#?}");
    assert!(marked.iter().zip(expected).all(|(line, text)| line.contains(text)), "{marked:#?}");
}
