//! Tests of an agent whose cluster never responds, which does not affect its health checks or its
//! local API. `cluster-tests/tests/scenarios/agents.rs` tests the agent with a cluster.

mod checks;
mod consul;
mod file;

use std::net::SocketAddr;
use std::time::Duration;

use roster_agent::consul::Server;
use roster_agent::{Agent, Service, Settings};
use roster_client::Client;
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::sleep;

/// Returns a local address on which to listen on any free port, both in the simulation and on a
/// real network.
fn any_port() -> SocketAddr {
    let real = || SocketAddr::from(([127, 0, 0, 1], 0));
    if simulator::is_running() {
        simulator::network::address(simulator::MAIN_HOST, 0)
    } else {
        real()
    }
}

fn settings() -> Settings {
    Settings::new("host", "10.0.0.1")
}

fn service(definition: Value) -> Service {
    let service: Service = serde_json::from_value(definition).expect("a service");
    service.validate().expect("it is valid");
    service
}

/// An agent, and the address of its port.
struct Local {
    agent: Agent,
    port: SocketAddr,
}

impl Local {
    fn start() -> Self {
        Self::with(settings(), Vec::new())
    }

    fn with(settings: Settings, services: Vec<Service>) -> Self {
        let nowhere = Client::new(&SocketAddr::new(any_port().ip(), 1).to_string());
        let agent =
            Agent::start(nowhere.expect("a client"), settings, services).expect("it starts");
        Self { port: Server::new(&agent).listen(any_port()).expect("it listens"), agent }
    }

    async fn call(&self, line: &str, body: &str) -> (u16, String) {
        self.call_with(line, "host: localhost:8500", body).await
    }

    /// Returns the status and the body of the response.
    async fn call_with(&self, line: &str, headers: &str, body: &str) -> (u16, String) {
        let mut socket =
            roster_world::connect(&[self.port], Duration::MAX).await.expect("connected");
        let length = body.len();
        let request = format!(
            "{line} HTTP/1.1\r\n{headers}\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n{body}"
        );
        socket.write_all(request.as_bytes()).await.expect("sent");
        let mut response = String::new();
        socket.read_to_string(&mut response).await.expect("a response");
        let (head, body) = response.split_once("\r\n\r\n").expect("a head");
        (head[9..12].parse().expect("a status"), body.into())
    }

    async fn put(&self, path: &str, body: &str) {
        assert_eq!(
            self.call(&format!("PUT /v1/agent/{path}"), body).await,
            (200, String::new()),
            "{path}"
        );
    }

    async fn get(&self, path: &str) -> Value {
        serde_json::from_str(&self.call(&format!("GET /v1/agent/{path}"), "").await.1)
            .expect("JSON")
    }

    /// Returns a check as `STATUS OUTPUT`.
    async fn check(&self, id: &str) -> String {
        let check = &self.get("checks").await[id];
        [&check["Status"], &check["Output"]].map(|text| text.as_str().unwrap_or("none")).join(" ")
    }

    /// Waits until a check has output, and returns the check like [`Self::check`].
    async fn first_result(&self, id: &str) -> String {
        loop {
            match self.check(id).await {
                check if check == "critical " => sleep(Duration::from_millis(10)).await,
                check => return check,
            }
        }
    }
}
