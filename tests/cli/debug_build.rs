//! The warning that a binary was built without optimizations.

use roster_cli::dev::{DEBUG_BUILD_WARNING, free_ports};
use rustix::process::Signal;

use crate::run::Running;

/// How often the warning should appear. The tests are built with the same profile as the binary.
const WARNINGS: usize = if cfg!(debug_assertions) { 1 } else { 0 };

/// Counts the warnings in the lines before the first one that contains `end`.
async fn warnings_before(end: &str, mut next_line: impl AsyncFnMut() -> String) -> usize {
    let mut count = 0;
    loop {
        let line = next_line().await;
        if line.contains(end) {
            return count;
        }
        count += usize::from(line.contains(DEBUG_BUILD_WARNING));
    }
}

#[tokio::test]
async fn an_unoptimized_node_warns_at_startup() {
    let data = tempfile::tempdir().expect("a directory");
    let port = free_ports(2).expect("free ports");
    // No other test uses this address, so none can take these ports in the meantime.
    let api = format!("127.0.9.2:{port}");
    let peer = format!("127.0.9.2:{}", port + 1);
    let line = format!("serve --node-id=1 --listen={api} --peer-listen={peer} --cluster=1={peer}");
    let mut arguments = Vec::from_iter(line.split(' '));
    arguments.extend(["--data-dir", data.path().to_str().expect("UTF-8")]);
    let mut node = Running::start(&arguments, "");
    assert_eq!(warnings_before("Raft started", async || node.error_with("").await).await, WARNINGS);
    assert_eq!(node.signal(Signal::TERM).await, Some(0));
}

#[tokio::test]
async fn roster_dev_warns_instead_of_each_of_its_nodes() {
    let mut dev = Running::start(&["dev", "--nodes=1", "--api-port=0"], "");
    let from_node = warnings_before("Raft started", async || dev.error_with("").await).await;
    let from_dev = warnings_before("Stop with Ctrl-C", async || dev.line_with("").await).await;
    assert_eq!(from_node, 0);
    assert_eq!(from_dev, WARNINGS);
    assert_eq!(dev.signal(Signal::INT).await, Some(0));
}
