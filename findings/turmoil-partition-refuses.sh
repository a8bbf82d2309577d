#!/usr/bin/env bash
# turmoil: a partition looks like a dead process.
#
# Expected: `partition` drops the messages between two hosts, as its documentation says. So a new
# connection receives no response, and times out.
# Happens: the connection is refused immediately, exactly as if nothing listened on the port. Code that
# tells a dead peer from an unreachable one takes the wrong path in every simulated partition.
#
# Seen with turmoil 0.7.2 on 2026-12-29:
#   nothing listens: ConnectionRefused
#   partitioned: ConnectionRefused
set -euo pipefail

directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
cd "$directory"

cargo init --quiet --vcs none --name finding
cargo add --quiet turmoil@=0.7.2
cargo add --quiet tokio@1 --features time
cat > src/main.rs <<'RUST'
use std::time::Duration;

use turmoil::net::{TcpListener, TcpStream};

async fn attempt(port: u16) -> String {
    match tokio::time::timeout(Duration::from_secs(2), TcpStream::connect(("server", port))).await {
        Ok(Ok(_)) => "connected".into(),
        Ok(Err(e)) => format!("{:?}", e.kind()),
        Err(_) => "no answer".into(),
    }
}

fn main() -> turmoil::Result {
    let mut sim = turmoil::Builder::new().build();
    sim.host("server", || async {
        let listener = TcpListener::bind("0.0.0.0:7500").await?;
        loop {
            listener.accept().await?;
        }
    });
    sim.client("client", async {
        assert_eq!(attempt(7500).await, "connected");
        println!("nothing listens: {}", attempt(7501).await);
        turmoil::partition("client", "server");
        let outcome = attempt(7500).await;
        println!("partitioned: {outcome}");
        if outcome == "ConnectionRefused" { Ok(()) } else { Err("the behaviour has changed".into()) }
    });
    sim.run()
}
RUST
cargo run --quiet
