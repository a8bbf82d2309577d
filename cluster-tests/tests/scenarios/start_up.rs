//! Invalid settings and damaged files: the node exits with a code other than 0 and an error that
//! names the setting or the file.

use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use cluster_tests::client::Client;
use cluster_tests::cluster::{Cluster, Plan, READY_WITHIN};
use cluster_tests::faults::{files_in, flip_a_bit};
use cluster_tests::ports;
use cluster_tests::wait::until;
use tempfile::TempDir;

use crate::{newest_snapshot, newest_snapshot_file, three_nodes};

const ENDS_WITHIN: Duration = Duration::from_secs(10);

/// Exit code for an invalid setting.
const USAGE: Option<i32> = Some(2);
/// Exit code for a failure that may be temporary, so that a service manager restarts the node.
const FAILED: Option<i32> = Some(1);

fn one_node() -> Plan {
    three_nodes().nodes(1).snapshot_every(50)
}

/// A single node that is expected to exit on its own.
struct SingleNode {
    dir: TempDir,
    settings: Vec<(&'static str, String)>,
}

impl SingleNode {
    fn new() -> Self {
        let dir = TempDir::with_prefix("roster-test-").expect("a directory");
        let free = ports::free(ports::own_host(), 2);
        let settings = vec![
            ("--node-id", "1".into()),
            ("--data-dir", dir.path().join("data").display().to_string()),
            ("--listen", free[0].to_string()),
            ("--peer-listen", free[1].to_string()),
            ("--cluster", format!("1={}", free[1])),
        ];
        Self { dir, settings }
    }

    fn with(mut self, flag: &'static str, value: impl ToString) -> Self {
        self.settings.retain(|(name, _)| *name != flag);
        self.settings.push((flag, value.to_string()));
        self
    }

    async fn ends(&self) -> Output {
        let mut process = Command::new(env!("CARGO_BIN_EXE_roster-under-test"))
            .arg("serve")
            .args(self.settings.iter().flat_map(|(flag, value)| [flag, value.as_str()]))
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("the binary starts");
        until("the node exits", ENDS_WITHIN, async || {
            match process.try_wait().expect("its state") {
                Some(_) => Ok(()),
                None => Err("it runs"),
            }
        })
        .await;
        process.wait_with_output().expect("its output")
    }

    /// Checks that the node exits with an error that contains all of these words; returns the exit
    /// code.
    async fn exits_with_error(&self, words: &[&str]) -> Option<i32> {
        let output = self.ends().await;
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success(), "the node exited successfully: {error}");
        for word in words {
            assert!(error.contains(word), "{word:?} is not in: {error}");
        }
        output.status.code()
    }
}

#[tokio::test]
async fn the_error_for_a_port_in_use_names_its_setting() {
    let taken = TcpListener::bind((ports::own_host(), 0)).expect("a port");
    let address = taken.local_addr().expect("its address").to_string();
    let api = SingleNode::new().with("--listen", &address);
    assert_eq!(api.exits_with_error(&["--listen", &address, "in use"]).await, FAILED);
    assert!(!api.dir.path().join("data/log").exists(), "nothing was written for Raft");
    let peer = SingleNode::new().with("--peer-listen", &address);
    assert_eq!(peer.exits_with_error(&["--peer-listen", &address, "in use"]).await, FAILED);
}

#[tokio::test]
async fn invalid_settings_are_named() {
    let cases: [(&str, &str, &[&str]); 9] = [
        ("--cluster", "2=127.0.0.1:7501,3=127.0.0.1:7502", &["--cluster", "node 1", "--node-id"]),
        ("--cluster", "1=127.0.0.1:7500,1=127.0.0.1:7501", &["--cluster", "twice"]),
        ("--cluster", "1=127.0.0.1:7500,2=127.0.0.1:7500", &["--cluster", "twice"]),
        ("--cluster", "1=nowhere", &["--cluster", "HOST:PORT"]),
        ("--cluster", "", &["--cluster", "empty"]),
        ("--listen", "0.0.0.0:0", &["--listen", "roster cert create", "--allow-unauthenticated"]),
        (
            "--peer-listen",
            "0.0.0.0:0",
            &["--peer-listen", "roster cert create", "--allow-unauthenticated"],
        ),
        ("--election-timeout", "10ms", &["--election-timeout"]),
        ("--sentinel-ttl", "10ms", &["--sentinel-ttl", "1s"]),
    ];
    for (flag, value, words) in cases {
        let single_node = SingleNode::new().with(flag, value);
        assert_eq!(single_node.exits_with_error(words).await, USAGE, "{flag} {value}");
        assert!(
            !single_node.dir.path().join("data").exists(),
            "{flag} {value}: the data directory was created"
        );
    }
}

#[tokio::test]
async fn an_unusable_data_directory_is_named() {
    let single_node = SingleNode::new();
    let file = single_node.dir.path().join("file");
    fs::write(&file, b"x").expect("written");
    let under_a_file = file.join("data");
    let single_node = single_node.with("--data-dir", under_a_file.display());
    single_node.exits_with_error(&["--data-dir", &under_a_file.display().to_string()]).await;

    let foreign = SingleNode::new();
    let data = foreign.dir.path().join("data");
    fs::create_dir(&data).expect("made");
    fs::write(data.join("holiday.jpg"), b"x").expect("written");
    foreign.exits_with_error(&["--data-dir", "identity.json"]).await;
    assert_eq!(fs::read(data.join("holiday.jpg")).expect("it is untouched"), b"x");

    let read_only = SingleNode::new();
    let data = read_only.dir.path().join("data");
    fs::create_dir(&data).expect("made");
    fs::set_permissions(&data, fs::Permissions::from_mode(0o500)).expect("set");
    if fs::write(data.join("probe"), b"x").is_ok() {
        return println!("skipped the read-only directory: this user may write anywhere");
    }
    read_only.exits_with_error(&["--data-dir", "write"]).await;
}

#[tokio::test]
async fn nodes_with_different_cluster_lists_do_not_form_a_cluster() {
    let mut cluster = three_nodes().prepare();
    let longer = format!("{},4=127.0.0.1:9", cluster.list());
    cluster.start(1, &[]);
    let client = cluster.client();
    until("node 1 waits for the others", READY_WITHIN, async || {
        match client.at(1).ready().await.expect_err("it is not ready") {
            e if e.problem().detail.contains("waiting for node 2 and node 3") => Ok(()),
            e => Err(e.to_string()),
        }
    })
    .await;
    cluster.start_with_setting(3, "--cluster", &longer);
    // Node 3 detects that the `--cluster` lists differ and exits. Node 1 must exit too.
    for id in [3, 1] {
        let (status, log) = cluster.ends(id, ENDS_WITHIN).await;
        assert!(!status.success());
        let error = log.lines().last().unwrap_or_default();
        for word in ["--cluster", "was started with the list", &cluster.list(), &longer] {
            assert!(error.contains(word), "{word:?} is not in: {error}");
        }
    }
}

#[tokio::test]
async fn a_data_directory_of_another_node_is_rejected() {
    let mut cluster = three_nodes().start().await;
    let (_, followers) = cluster.leader_and_followers().await;
    let one = followers[0];
    let other = followers[1];
    cluster.stop(one).await;
    cluster.stop(other).await;
    let foreign = cluster.data_dir(other).display().to_string();
    cluster.start_with_setting(one, "--data-dir", &foreign);
    let (status, log) = cluster.ends(one, ENDS_WITHIN).await;
    assert!(!status.success());
    let belongs = format!("belongs to node {other}, not to node {one}");
    assert!(log.contains("--data-dir") && log.contains(&belongs), "{log}");
    cluster.start(one, &[]);
    cluster.start(other, &[]);
    cluster.ready().await;
}

/// Returns a stopped one-node cluster with data, a snapshot and a truncated log. Waits for two
/// snapshots, because the node may not truncate its log after the first.
async fn with_data() -> Cluster {
    let mut cluster = one_node().start().await;
    let client = cluster.client();
    let snapshots = cluster.data_dir(1).join("snapshots");
    let mut newest = newest_snapshot(&snapshots);
    for _ in 0..2 {
        // Write more than a snapshot needs, so that the wait below requires no further writes.
        for i in 0..120 {
            client.at(1).register("pay", &format!("i{i}"), "10m").await.expect("registered");
        }
        newest = until("there is a newer snapshot", ENDS_WITHIN, async || {
            let found = newest_snapshot(&snapshots);
            if found > newest { Ok(found) } else { Err("there is none") }
        })
        .await;
    }
    cluster.stop(1).await;
    cluster
}

/// Checks that the node refuses to start, instead of serving an empty registry, and that the error
/// names the file and a remedy.
async fn does_not_start(cluster: &mut Cluster, file: &Path, problem: &str) {
    cluster.start(1, &[]);
    let (status, log) = cluster.ends(1, ENDS_WITHIN).await;
    assert!(!status.success());
    let error = log.lines().last().unwrap_or_default();
    for word in [&file.display().to_string(), problem, "move all data directories away"] {
        assert!(error.contains(word), "{word:?} is not in: {error}");
    }
}

#[tokio::test]
async fn a_node_with_a_damaged_snapshot_names_it_and_does_not_start() {
    let mut cluster = with_data().await;
    let snapshots = cluster.data_dir(1).join("snapshots");
    let newest = newest_snapshot_file(&snapshots).expect("a snapshot");
    let size = fs::metadata(&newest).expect("its size").len() as usize;
    for offset in [0, size / 3, size / 2, size - 1] {
        flip_a_bit(&newest, offset);
        does_not_start(&mut cluster, &newest, "is damaged").await;
        flip_a_bit(&newest, offset);
    }
    // Removing only the newest snapshot is not enough: a node that stops while saving a snapshot
    // also leaves the previous one, and can start from that.
    does_not_start_without(&mut cluster, &snapshots).await;
    starts_with_everything(&mut cluster).await;
}

#[tokio::test]
async fn a_node_with_a_damaged_log_names_it_and_does_not_start() {
    let mut cluster = with_data().await;
    let chunk = files_in(&cluster.data_dir(1).join("log"))
        .into_iter()
        .max_by_key(|file| fs::metadata(file).expect("its size").len())
        .expect("a chunk");
    let size = fs::metadata(&chunk).expect("its size").len() as usize;
    for offset in [size / 10, size / 2] {
        flip_a_bit(&chunk, offset);
        does_not_start(&mut cluster, &chunk, "is damaged").await;
        flip_a_bit(&chunk, offset);
    }
    // If its log is missing, the node must not start as a new one.
    let log = cluster.data_dir(1).join("log");
    does_not_start_without(&mut cluster, &log).await;
    starts_with_everything(&mut cluster).await;
}

/// Moves `dir` away, checks that the node reports it as missing, and moves it back.
async fn does_not_start_without(cluster: &mut Cluster, dir: &Path) {
    let moved_path = dir.with_file_name("aside");
    fs::rename(dir, &moved_path).expect("it is moved");
    does_not_start(cluster, dir, "is missing").await;
    if dir.exists() {
        fs::remove_dir_all(dir).expect("it goes");
    }
    fs::rename(&moved_path, dir).expect("it is moved back");
}

async fn starts_with_everything(cluster: &mut Cluster) {
    cluster.start(1, &[]);
    cluster.ready().await;
    let (_, listed) = cluster.client().at(1).list("pay").await.expect("listed");
    assert_eq!(listed.len(), 120);
}

#[tokio::test]
async fn api_requests_to_the_peer_port_get_the_api_address() {
    let cluster = three_nodes().start().await;
    let list = cluster.list();
    let (_, peer) = list.split(',').next().and_then(|entry| entry.split_once('=')).expect("a node");
    let peers = Client::new([(1, peer.parse().expect("an address"))].into());
    for path in ["/v1/node", "/raft/append"] {
        let rejected = peers.at(1).get(path).await.expect_err("it is not the API");
        assert_eq!(rejected.status(), Some(421), "{rejected}");
        let api = cluster.api(1).to_string();
        assert!(rejected.problem().detail.contains(&format!("its API is at {api}")), "{rejected}");
    }
    let log = cluster.last_log(1);
    assert!(
        !log.contains("this node rejects"),
        "an API client was logged as a rejected node:\n{log}"
    );
}
