//! Runs the benchmarks with small loads, and checks that they measure every metric and clean up.
//! They use the `roster` binary next to `roster-bench`, which `cargo test --workspace` builds.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};

/// Generous limit: the benchmark takes half a minute on an idle machine.
const LIMIT: Duration = Duration::from_secs(300);

fn roster() -> PathBuf {
    Path::new(env!("CARGO_BIN_EXE_roster-bench")).with_file_name("roster")
}

fn bench(dir: &Path, arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_roster-bench"));
    command
        .args(arguments)
        .env_clear()
        .env("TMPDIR", dir)
        // An invalid value, so that the servers fail to start if the benchmark wrongly passes its
        // environment on to them.
        .env("ROSTER_ELECTION_TIMEOUT", "no duration")
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true);
    command
}

fn bench_scale(dir: &Path, arguments: &[&str]) -> Child {
    bench(dir, &["scale", "--instances", "2000", "--duration", "300ms"])
        .args(["--kills", "1", "--transfers", "2", "--evictions", "5"])
        .args(arguments)
        .spawn()
        .expect("it starts")
}

fn send(signal: Signal, process: &Child) {
    let pid = process.id().and_then(|pid| Pid::from_raw(pid as i32)).expect("it runs");
    kill_process(pid, signal).expect("the signal is sent");
}

async fn ended(process: Child) -> (Output, String) {
    let output = tokio::time::timeout(LIMIT, process.wait_with_output());
    let output = output.await.expect("in time").expect("a status");
    let text = [&output.stdout[..], &output.stderr[..]].map(String::from_utf8_lossy).concat();
    (output, text)
}

/// Returns the command lines of processes that mention a directory.
fn processes_of(dir: &Path) -> Vec<String> {
    let dir = dir.to_str().expect("text");
    let processes = fs::read_dir("/proc").expect("/proc").flatten();
    let lines = processes.filter_map(|process| fs::read(process.path().join("cmdline")).ok());
    lines
        .map(|line| String::from_utf8_lossy(&line).replace('\0', " "))
        .filter(|line| line.contains(dir))
        .collect()
}

fn assert_nothing_is_left(dir: &Path) {
    assert_eq!(processes_of(dir), Vec::<String>::new());
    let left: Vec<_> = fs::read_dir(dir).expect("the directory").flatten().collect();
    assert!(left.is_empty(), "{left:?}");
}

#[tokio::test]
async fn a_small_fleet_yields_every_metric_and_leaves_nothing_behind() {
    let dir = TempDir::new().expect("a directory");
    let result = TempDir::new().expect("a directory");
    let file = result.path().join("metrics.json");
    let json = ["--json", file.to_str().expect("text")];
    let (output, text) = ended(bench_scale(dir.path(), &json)).await;
    assert!(output.status.success(), "{text}");
    assert_nothing_is_left(dir.path());

    let document: Value =
        serde_json::from_slice(&fs::read(&file).expect("the metrics")).expect("JSON");
    assert_eq!(document["instances"], 2_000);
    let metrics = document["metrics"].as_array().expect("a list");
    assert_eq!(metrics.len(), 19, "{document:#}");
    for metric in metrics {
        let what = metric["what"].as_str().expect("a name");
        assert!(text.contains(what), "{what} is not in {text}");
        assert!(metric["measured"].is_f64(), "{metric:#}");
        assert_eq!(metric["failure"], Value::Null);
    }
    let eviction = metrics.iter().find(|metric| metric["what"] == "eviction after TTL, idle, p50");
    let late = eviction.and_then(|metric| metric["measured"].as_f64()).expect("a number");
    assert!(late > 0.0, "evicted {late} ms after its TTL, which is before it");
}

#[tokio::test]
async fn an_interrupted_benchmark_prints_its_metrics_so_far_and_leaves_nothing_behind() {
    let dir = TempDir::new().expect("a directory");
    let mut process = bench_scale(dir.path(), &[]);
    let mut progress = BufReader::new(process.stderr.take().expect("its progress")).lines();
    let first_metric = async {
        while !progress.next_line().await.expect("readable").expect("a line").contains("outage") {}
    };
    tokio::time::timeout(LIMIT, first_metric).await.expect("in time");
    assert!(!processes_of(dir.path()).is_empty(), "it has no servers");

    send(Signal::INT, &process);
    let (output, text) = ended(process).await;
    assert_eq!(output.status.code(), Some(1), "{text}");
    assert!(text.contains("of 1 kills"), "{text}");
    assert_nothing_is_left(dir.path());
}

#[tokio::test]
async fn an_unknown_metric_is_an_error_that_lists_all_metrics() {
    let dir = TempDir::new().expect("a directory");
    let (output, text) = ended(bench_scale(dir.path(), &["--only", "kubernetes"])).await;
    assert_eq!(output.status.code(), Some(1));
    assert!(text.contains("--only") && text.contains("memory per instance"), "{text}");
}

#[tokio::test]
async fn two_builds_are_compared_in_each_load() {
    let dir = TempDir::new().expect("a directory");
    let mut versus = bench(dir.path(), &["versus", "--pairs", "1", "--duration", "200ms"]);
    let (output, text) = ended(versus.arg(roster()).spawn().expect("it starts")).await;
    assert!(output.status.success(), "{text}");
    for load in ["heartbeat", "register", "list"] {
        assert!(
            text.lines().any(|line| line.starts_with(load) && line.contains("% CPU")),
            "{text}"
        );
    }
    assert_nothing_is_left(dir.path());
}

#[tokio::test]
async fn a_small_fleet_of_agents_goes_through_every_step() {
    let dir = TempDir::new().expect("a directory");
    let layout = ["--hosts=8", "--apps=8", "--instances=16", "--followed=3", "--processes=2"];
    let mut fleet = bench(dir.path(), &["fleet", "--scrapers=1", "--pause=100ms"]);
    let (output, text) = ended(fleet.args(layout).spawn().expect("it starts")).await;
    assert!(output.status.success(), "{text}");
    for step in ["Failed checks", "Rollout: 12 instances", "Killed leader", "Cold start"] {
        assert!(text.contains(step), "{step} is not in {text}");
    }
    assert_nothing_is_left(dir.path());
}
