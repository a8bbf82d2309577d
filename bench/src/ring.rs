//! `roster bench ring`: lookups of key owners over HTTP.

use std::sync::Arc;

use http::Method;
use roster_cli::output::{CommandError, print};
use serde::Serialize;
use serde_json::json;

use crate::connection::{Request, send};
use crate::load::{Job, Load, Measured};
use crate::{MANY, Runner, delete_app};

/// The maximum number of workers, which is the API's limit for one batch of registrations.
pub const WORKERS_MAX: i64 = 5_000;

/// Number of keys in one batched lookup request.
const KEYS: usize = 1_000;

/// Number of connections that send batched lookups. Each connection keeps a core busy.
const CONNECTIONS: usize = 4;

/// Number of different request bodies, each with its own keys, in a benchmark of batched lookups.
const BODIES: usize = 16;

/// Creates a ring, measures each kind of lookup on it, and deletes the ring.
pub async fn run(runner: &Runner<'_>, workers: u16) -> Result<(), CommandError> {
    let app = format!("bench-ring-{}", std::process::id());
    print(&format!(
        "nodes {}; a ring of {workers} workers; {} per load",
        runner.nodes.join(" "),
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
    delete_app(runner.nodes, &app).await;
    result
}

/// Returns the workloads to measure, in the order in which they run: lookups of one key, of batches
/// in JSON and of batches in MessagePack, first as linearizable and then as stale reads.
fn loads(app: &str) -> Vec<Load> {
    let path = format!("/v1/apps/{app}/ring/owners");
    ["linearizable", "stale"]
        .into_iter()
        .flat_map(|consistency| {
            let path = format!("{path}?consistency={consistency}");
            let many = |format: &str, job| Load {
                name: format!("{KEYS} keys per call, {format}, {consistency}"),
                connections: CONNECTIONS,
                per_call: KEYS,
                round: 1,
                job,
            };
            [
                Load {
                    name: format!("one key, {consistency}, {MANY} connections"),
                    connections: MANY,
                    per_call: 1,
                    round: 1,
                    job: one_key(path.clone()),
                },
                many("JSON", many_keys(&path, |call, keys| call.json(json!(keys).to_string()))),
                many("msgpack", many_keys(&path, |call, keys| call.msgpack(keys))),
            ]
        })
        .collect()
}

fn key(number: usize) -> String {
    format!("key-{number:016}")
}

fn one_key(path: String) -> Job {
    Arc::new(move |worker, call| {
        Request::get(format!("{path}&key={}", key(worker * 1_000_000 + call)))
    })
}

#[derive(Serialize)]
struct Keys {
    keys: Vec<String>,
}

fn many_keys(path: &str, encode: fn(Request, &Keys) -> Request) -> Job {
    let requests: Vec<Request> = (0..BODIES)
        .map(|body| Keys { keys: (0..KEYS).map(|n| key(body * KEYS + n)).collect() })
        .map(|keys| encode(Request::new(Method::POST, path), &keys))
        .collect();
    Arc::new(move |worker, call| requests[(worker + call) % BODIES].clone())
}

async fn prepare(node: &str, app: &str, workers: u16) -> Result<(), String> {
    let items = (0..workers).map(|n| {
        format!(
            r#"{{"op":"register","app":"{app}","id":"worker-{n:05}@10.20.0.1:8719","ip":"10.20.0.1","port":8719,"ttl":"1h"}}"#
        )
    });
    let items = format!(r#"{{"items":[{}]}}"#, items.collect::<Vec<_>>().join(","));
    send(node, Request::new(Method::POST, "/v1/instances:batch").json(items)).await?;
    send(node, Request::new(Method::PUT, format!("/v1/apps/{app}/ring"))).await.map(drop)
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
