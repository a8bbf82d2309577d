//! Port selection and shutdown of `roster dev`.

use std::process::Stdio;
use std::time::Duration;

use roster_client::Client;
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout};
use tokio::time::sleep;

use crate::run::{Cluster, ended, roster, within};

/// Interval at which a test resends SIGINT, like a user who keeps pressing Ctrl-C.
const SIGNAL_INTERVAL: Duration = Duration::from_millis(100);

/// A running `roster dev` with its own directory for temporary data.
struct Dev {
    process: Child,
    lines: Lines<BufReader<ChildStdout>>,
    temporary: TempDir,
}

impl Dev {
    fn start(arguments: &[&str]) -> Self {
        Self::start_in(tempfile::tempdir().expect("a directory"), arguments)
    }

    fn start_in(temporary: TempDir, arguments: &[&str]) -> Self {
        let arguments = [&["dev", "--log", "error"], arguments].concat();
        let mut command = roster(&arguments, "");
        let command = command.env("TMPDIR", temporary.path()).stderr(Stdio::null());
        let mut process = command.spawn().expect("it starts");
        let lines = BufReader::new(process.stdout.take().expect("its output")).lines();
        Self { process, lines, temporary }
    }

    /// Returns the remainder of the first line that contains `text`.
    async fn after(&mut self, text: &str) -> String {
        let found = async {
            while let Some(line) = self.lines.next_line().await.expect("text") {
                if let Some((_, rest)) = line.split_once(text) {
                    return rest.to_owned();
                }
            }
            panic!("the output ended before {text:?}");
        };
        within(text, found).await
    }

    fn send(&self, signal: Signal) {
        let pid = Pid::from_raw(self.process.id().expect("it runs") as i32).expect("a pid");
        kill_process(pid, signal).expect("it gets the signal");
    }

    /// Returns the exit code and the number of directories left behind.
    async fn end(mut self) -> (Option<i32>, usize) {
        let status = within("its end", self.process.wait()).await.expect("a status");
        let left = std::fs::read_dir(self.temporary.path()).expect("a directory").count();
        (status.code(), left)
    }
}

#[tokio::test]
async fn a_second_cluster_on_the_same_ports_is_rejected() {
    let cluster = Cluster::start(1).await;
    let port = cluster.nodes[0].rsplit(':').next().expect("a port").to_owned();
    for more in [["--peer-port", "0"], ["--data-dir", "/nowhere"]] {
        let again = ["dev", "--nodes", "1", "--api-port", &port];
        let again = ended(&[&again[..], &more].concat(), "").await;
        assert_eq!((again.code, again.out.as_str()), (Some(1), ""), "{again:?}");
        let expected = format!("port {port} is in use (by another `roster dev`?); use --api-port");
        assert!(again.error.contains(&expected), "{again:?}");
    }
    cluster.stop().await;
}

#[tokio::test]
async fn port_0_chooses_free_ports() {
    let mut dev = Dev::start(&["--nodes", "2", "--api-port", "0", "--peer-port", "0"]);
    let first = dev.after("node 1  http://").await;
    let second = dev.after("node 2  http://").await;
    for node in [first, second] {
        let address = node.split(' ').next().expect("an address");
        let client = Client::new(address).expect("a client");
        let call = roster_client::Call::get("/readyz".into());
        client.send(call).await.expect("it serves");
    }
    dev.send(Signal::INT);
    assert_eq!(dev.end().await, (Some(0), 0));
}

#[tokio::test]
async fn clusters_on_free_ports_run_side_by_side_and_delete_what_a_killed_one_left() {
    let one = ["--nodes", "1", "--api-port", "0"];
    let mut killed = Dev::start(&one);
    killed.after("Stop with Ctrl-C").await;
    let mut beside = Dev::start(&one);
    beside.after("Stop with Ctrl-C").await;
    killed.process.kill().await.expect("it ends");
    let left = std::fs::read_dir(killed.temporary.path()).expect("a directory").count();
    assert_eq!(left, 1, "the killed cluster deletes nothing");

    let mut next = Dev::start_in(killed.temporary, &one);
    next.after("Stop with Ctrl-C").await;
    let mut third = roster(&[&["dev", "--log", "error"], &one[..]].concat(), "");
    let third = third.env("TMPDIR", next.temporary.path()).stderr(Stdio::null()).spawn();
    let mut third = third.expect("it starts");
    let mut lines = BufReader::new(third.stdout.take().expect("its output")).lines();
    within("a third cluster", async {
        while !lines.next_line().await.expect("text").expect("more").contains("Stop with Ctrl-C") {}
    })
    .await;
    let running = std::fs::read_dir(next.temporary.path()).expect("a directory").count();
    assert_eq!(running, 2, "only the killed cluster's data is deleted");
    signal_until_exit(&mut third).await;
    for dev in [next, beside] {
        dev.send(Signal::INT);
        assert_eq!(dev.end().await, (Some(0), 0));
    }
}

#[tokio::test]
async fn nodes_with_data_reject_free_ports() {
    let data = tempfile::tempdir().expect("a directory");
    let dir = data.path().to_str().expect("text");
    let one = ["--nodes", "1", "--data-dir", dir, "--api-port", "0", "--peer-port", "0"];
    let mut dev = Dev::start(&one);
    dev.after("Stop with Ctrl-C").await;
    dev.send(Signal::INT);
    assert_eq!(dev.end().await, (Some(0), 0));
    let again = ended(&[&["dev"], &one[..]].concat(), "").await;
    assert_eq!(again.code, Some(2), "{again:?}");
    assert!(again.error.contains("--api-port: 0 selects any free ports, but"), "{again:?}");
}

#[tokio::test]
async fn too_high_ports_are_invalid_settings() {
    for (flag, port) in [("--api-port", "65534"), ("--peer-port", "65535")] {
        let ended = ended(&["dev", flag, port], "").await;
        assert_eq!(ended.code, Some(2), "{ended:?}");
        assert!(ended.error.contains(&format!("{flag}: {port} is too high")), "{ended:?}");
    }
}

#[tokio::test]
async fn two_signals_in_quick_succession_count_as_one_and_nothing_is_left_behind() {
    let mut dev = Dev::start(&["--nodes", "1", "--api-port", "0", "--peer-port", "0"]);
    dev.after("Stop with Ctrl-C").await;
    dev.send(Signal::INT);
    dev.send(Signal::TERM);
    assert_eq!(dev.end().await, (Some(0), 0));
}

/// Sends signals repeatedly until the process exits, and returns its exit code.
async fn signal_until_exit(process: &mut Child) -> Option<i32> {
    let pid = Pid::from_raw(process.id().expect("it runs") as i32).expect("a pid");
    let signalling = async {
        loop {
            kill_process(pid, Signal::INT).expect("it runs");
            tokio::select! {
                status = process.wait() => return status.expect("a status").code(),
                () = sleep(SIGNAL_INTERVAL) => {}
            }
        }
    };
    within("its end", signalling).await
}

/// Freezes the only node and returns its process id.
async fn frozen(dev: &mut Dev) -> Pid {
    let pid = dev.after("(pid ").await;
    let pid = pid.trim_end_matches(')').parse().ok().and_then(Pid::from_raw).expect("a pid");
    kill_process(pid, Signal::STOP).expect("it runs");
    pid
}

#[tokio::test]
async fn a_later_signal_kills_the_nodes_and_nothing_is_left_behind() {
    let mut dev = Dev::start(&["--nodes", "1", "--api-port", "0", "--peer-port", "0"]);
    // A frozen node cannot stop gracefully.
    frozen(&mut dev).await;
    assert_eq!(signal_until_exit(&mut dev.process).await, Some(130));
    assert_eq!(std::fs::read_dir(dev.temporary.path()).expect("a directory").count(), 0);
}

#[tokio::test]
async fn a_demo_stopped_by_a_second_signal_prints_the_commands_to_delete_the_rest() {
    let mut dev = Dev::start(&["--nodes", "1", "--api-port", "0", "--peer-port", "0"]);
    let address = dev.after("Dashboard  http://").await.trim_end_matches("/ui/").to_owned();
    let few = ["demo", "--instances", "10", "--workers", "2"];
    let mut demo = roster(&few, &address).spawn().expect("it starts");
    let mut lines = BufReader::new(demo.stdout.take().expect("its output")).lines();
    let registered = async {
        while let Some(line) = lines.next_line().await.expect("text") {
            if line.starts_with("1. ") {
                return;
            }
        }
        panic!("the output ended before the first step");
    };
    within("the first step", registered).await;
    let node = frozen(&mut dev).await;
    assert_eq!(signal_until_exit(&mut demo).await, Some(1));
    let mut error = String::new();
    let mut errors = demo.stderr.take().expect("its errors");
    errors.read_to_string(&mut error).await.expect("text");
    for command in ["roster shards delete demo-", "roster app delete demo-"] {
        assert!(error.contains(command), "{error}");
    }
    kill_process(node, Signal::CONT).expect("it is there");
    dev.send(Signal::INT);
    assert_eq!(dev.end().await, (Some(0), 0));
}

#[tokio::test]
async fn a_debug_build_says_so_once() {
    let arguments = ["dev", "--api-port", "0", "--peer-port", "0"];
    let mut command = roster(&arguments, "");
    let mut process = command.stderr(Stdio::piped()).spawn().expect("it starts");
    let mut lines = BufReader::new(process.stdout.take().expect("its output")).lines();
    let mut printed = String::new();
    while !printed.contains("Stop with Ctrl-C") {
        let line = within("the welcome message", lines.next_line()).await;
        printed += &line.expect("valid UTF-8").expect("another line");
    }
    let pid = Pid::from_raw(process.id().expect("it runs") as i32).expect("a pid");
    kill_process(pid, Signal::TERM).expect("it gets the signal");
    let output = within("its exit", process.wait_with_output()).await.expect("its log");
    printed += &String::from_utf8_lossy(&output.stderr);

    let expected = usize::from(cfg!(debug_assertions));
    assert_eq!(printed.matches("use `cargo build --release`").count(), expected, "{printed}");
}
