//! `roster-bench ring`: lookups of key owners over HTTP.

use std::sync::Arc;

use http::Method;
use roster_cli::output::{CommandError, print};
use serde_json::json;

use crate::MANY;
use crate::basic::batch;
use crate::connection::{Endpoint, Request};
use crate::load::{Job, Load, Measured};
use crate::runner::{Runner, delete_app};

/// The maximum number of workers, which is the API's limit for one batch of registrations.
pub const WORKERS_MAX: i64 = 5_000;

/// Number of keys in one batched lookup request.
const KEYS: usize = 1_000;

/// Number of connections that send batched lookups. Each connection keeps a core busy.
const CONNECTIONS: usize = 4;

/// Number of different request bodies, each with its own keys, in a benchmark of lookups.
const BODIES: usize = 16;

/// Creates a ring, measures each kind of lookup on it, and deletes the ring.
pub async fn run(runner: &Runner, workers: u16) -> Result<(), CommandError> {
    let app = format!("bench-ring-{}", std::process::id());
    print(&format!(
        "nodes {}; a ring of {workers} workers; {} per load",
        runner.addresses(),
        humantime::format_duration(runner.duration)
    ))?;
    print(&format!(
        "{:<44} {:>9} {:>11} {:>8} {:>8} {:>21}",
        "load", "calls/s", "keys/s", "p50 ms", "p99 ms", "server CPU s/1k calls"
    ))?;
    let result = match prepare(&runner.nodes[0], &app, workers).await {
        Ok(()) => runner.run(loads(&app), line).await,
        Err(e) => Err(format!("cannot create the ring for this benchmark: {e}").into()),
    };
    delete_app(&runner.nodes[0], &app).await;
    result
}

/// Returns the workloads to measure, in the order in which they run: lookups of one key and of
/// many, first as linearizable and then as stale reads.
fn loads(app: &str) -> Vec<Load> {
    let of = |consistency: &str| {
        let path = format!("/v1/apps/{app}/ring/owners?consistency={consistency}");
        let one = format!("one key, {consistency}, {MANY} connections");
        let many = format!("{KEYS} keys per call, {consistency}");
        [
            Load::new(one, MANY, lookups(&path, 1)),
            Load { per_call: KEYS, ..Load::new(many, CONNECTIONS, lookups(&path, KEYS)) },
        ]
    };
    ["linearizable", "stale"].into_iter().flat_map(of).collect()
}

/// Returns a job whose requests look up `count` keys each, as `roster ring lookup` does.
fn lookups(path: &str, count: usize) -> Job {
    let request = |body: usize| {
        let keys: Vec<_> = (0..count).map(|n| format!("key-{:016}", body * count + n)).collect();
        Request::new(Method::POST, path).json(json!({ "keys": keys }).to_string())
    };
    let requests: Vec<Request> = (0..BODIES).map(request).collect();
    Arc::new(move |worker, call| requests[(worker + call) % BODIES].clone())
}

async fn prepare(node: &Endpoint, app: &str, workers: u16) -> Result<(), String> {
    let items = (0..workers).map(|n| {
        json!({
            "op": "register", "app": app, "id": format!("worker-{n:05}@10.20.0.1:8719"),
            "ip": "10.20.0.1", "port": 8719, "ttl": "1h",
        })
    });
    node.send(batch(items)).await?;
    node.send(Request::new(Method::PUT, format!("/v1/apps/{app}/ring"))).await.map(drop)
}

fn line(load: &Load, measured: &Measured, cpu: f64) -> String {
    let keys = measured.operations as f64;
    let calls = keys / load.per_call as f64;
    format!(
        "{:<44} {:>9.0} {:>11.0} {:>8.2} {:>8.2} {:>21.4}",
        load.name,
        calls / measured.seconds,
        keys / measured.seconds,
        measured.percentile_ms(0.50),
        measured.percentile_ms(0.99),
        cpu / calls.max(1.0) * 1000.0,
    )
}
