//! `roster bench`: measures the throughput, latency and CPU time of a running cluster. `roster
//! bench scale` starts its own cluster.
//!
//! CPU time is the sum of `cpu_seconds` in `/v1/node` over all nodes. It does not include the load
//! generator, which may run on the same machine. Loads run one after the other, and each prints a
//! line.

mod connection;
mod load;
mod lock;
mod ring;
mod scale;
mod watch;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use http::Method;
use roster_cli::connection::{Connection as ClusterConnection, ConnectionOptions};
use roster_cli::nodes::{client_without_retries, find_nodes};
use roster_cli::output::{CommandError, note, print};
use roster_cli::progress::during;
use roster_cli::shutdown;
use roster_client::{Call, Error};
use roster_registry::duration::Span;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio_util::sync::CancellationToken;

use crate::connection::{Connection, Request, send};
use crate::load::{Job, Load, Measured, connect, run_load};

/// Number of concurrent connections in the benchmarks that simulate many clients.
const MANY: usize = 64;

/// Number of instances in the app that the list benchmarks read.
const LISTED: usize = 100;

/// Number of heartbeats in one batched request.
const BATCH: usize = 1_000;

#[derive(Debug, clap::Args)]
pub struct Bench {
    /// Set of benchmarks to run
    #[arg(value_enum, default_value_t = Suite::Basic)]
    suite: Suite,
    #[command(flatten)]
    connection: ConnectionOptions,
    /// Duration of each benchmark
    #[arg(long, default_value = "5s", value_name = "DURATION")]
    duration: Span,
    /// Run only benchmarks whose names contain this text, such as heartbeat
    #[arg(long, value_name = "TEXT")]
    only: Option<String>,
    /// Number of workers on the ring, for `ring`
    #[arg(long, default_value_t = 100, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..=ring::WORKERS_MAX))]
    workers: u16,
    #[command(flatten)]
    scale: scale::Options,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum Suite {
    /// Registrations, heartbeats and lists
    Basic,
    /// Delivery of changes to 200 watchers, and the memory of 10,000 idle watchers
    Watch,
    /// Lookups of key owners on a ring, one and 1,000 keys per call
    Ring,
    /// Locks, free and contended
    Lock,
    /// A million instances on a new local cluster, compared with built-in targets
    Scale,
}

/// Runs the chosen benchmarks and prints their results. Everything that they create is deleted,
/// also after a signal.
pub async fn run(bench: Bench) -> Result<(), CommandError> {
    let (duration, only) = (bench.duration.0, bench.only.as_deref());
    let stop = shutdown::on_signal().map_err(CommandError::Signals)?;
    if let Suite::Scale = bench.suite {
        return Ok(scale::run(&bench.scale, duration, only, &stop).await?);
    }
    if !IS_OPTIMIZED {
        note("this program is many times slower than one built with `cargo build --profile dist`");
    }
    let given = bench.connection.connection()?;
    let cluster = tokio::select! {
        cluster = find_nodes(&given) => cluster?,
        () = stop.cancelled() => return Err(CommandError::Failed(INTERRUPTED.into())),
    };
    connection::use_credentials(&cluster)?;
    let nodes = cluster.nodes();
    let runner = Runner { cluster: &cluster, nodes: &nodes, duration, only, stop };
    match bench.suite {
        Suite::Basic => basic(&runner).await,
        Suite::Watch => watch::run(&runner).await,
        Suite::Ring => ring::run(&runner, bench.workers).await,
        Suite::Lock => lock::run(&runner).await,
        Suite::Scale => Ok(()),
    }
}

/// True if the compiler has optimized this program.
const IS_OPTIMIZED: bool = !matches!(env!("ROSTER_OPT_LEVEL").as_bytes(), b"0");

/// The error message when a signal stops the benchmarks.
const INTERRUPTED: &str = "interrupted";

/// Runs benchmarks one after the other.
struct Runner<'a> {
    cluster: &'a ClusterConnection,
    /// The addresses of all nodes.
    nodes: &'a [String],
    /// Duration of each benchmark
    duration: Duration,
    /// The value of `--only`: only loads whose names contain this text are run.
    only: Option<&'a str>,
    /// Cancelled by a signal.
    stop: CancellationToken,
}

impl Runner<'_> {
    /// Returns an error if a signal has asked this program to stop.
    fn check_stop(&self) -> Result<(), String> {
        if self.stop.is_cancelled() { Err(INTERRUPTED.into()) } else { Ok(()) }
    }

    /// Runs the loads and prints one line of results for each. `line` formats that line from the
    /// load, its measurements and the CPU seconds that all nodes spent on it.
    async fn run(
        &self,
        loads: Vec<Load>,
        line: fn(&Load, &Measured, f64) -> String,
    ) -> Result<(), CommandError> {
        let mut ended = Ok(());
        for load in loads {
            if self.only.is_some_and(|only| !load.name.contains(only)) {
                continue;
            }
            let measured = async {
                // Connect before reading the CPU time, so that TLS handshakes do not count.
                let connections = connect(self.nodes, &load).await?;
                let before = cpu_seconds(self.nodes).await?;
                let running = run_load(connections, &load, self.duration, &self.stop);
                let measured = during(&load.name, self.duration, running).await?;
                Ok::<_, String>((measured, cpu_seconds(self.nodes).await? - before))
            };
            let measured = measured.await;
            self.check_stop()?;
            match measured {
                Ok((measured, cpu)) => {
                    print(&format!("{}{}", line(&load, &measured, cpu), measured.failures()))?;
                }
                Err(e) => ended = Err(format!("{}: {e}", load.name).into()),
            }
        }
        ended
    }

    /// Prints the header of the results table, whose rows `line` formats.
    fn print_header(&self) -> Result<(), CommandError> {
        let duration = humantime::format_duration(self.duration);
        print(&format!("nodes {}; {duration} per load", self.nodes.join(" ")))?;
        print(&format!(
            "{:<44} {:>10} {:>9} {:>9} {:>15}",
            "load", "ops/s", "p50 ms", "p99 ms", "server CPU s/1k"
        ))
    }
}

fn line(load: &Load, measured: &Measured, cpu: f64) -> String {
    format!(
        "{:<44} {:>10.0} {:>9.2} {:>9.2} {:>15.7}",
        load.name,
        measured.operations as f64 / measured.seconds,
        measured.percentile_ms(0.50),
        measured.percentile_ms(0.99),
        cpu / measured.operations.max(1) as f64 * 1000.0,
    )
}

/// Runs all basic loads and prints a line for each.
async fn basic(runner: &Runner<'_>) -> Result<(), CommandError> {
    runner.print_header()?;
    let app = format!("bench-{}", std::process::id());
    let ended = match prepare(runner.cluster, &app).await {
        Ok(()) => runner.run(loads(&app), line).await,
        Err(e) => Err(e.into()),
    };
    for name in ["listed", "heartbeats", "1", &MANY.to_string()] {
        delete_app(runner.nodes, &format!("{app}-{name}")).await;
    }
    ended
}

/// Returns the basic loads in the order in which they run.
fn loads(app: &str) -> Vec<Load> {
    let list = format!("/v1/apps/{app}-listed/instances");
    let load = |name: String, connections, per_call, job| Load {
        name,
        connections,
        per_call,
        round: 1,
        job,
    };
    let get = |path: String| -> Job { Arc::new(move |_, _| Request::get(&path)) };
    vec![
        load("register, 1 writer".into(), 1, 1, register_job(format!("{app}-1"))),
        load(format!("register, {MANY} writers"), MANY, 1, register_job(format!("{app}-{MANY}"))),
        load(
            format!("heartbeat, single calls, {MANY} connections"),
            MANY,
            1,
            heartbeat_job(format!("{app}-listed")),
        ),
        load(
            format!("heartbeat, {BATCH} per call, 4 connections"),
            4,
            BATCH,
            batch_job(format!("{app}-heartbeats")),
        ),
        load(
            format!("list {LISTED}, linearizable, {MANY} connections"),
            MANY,
            1,
            get(list.clone()),
        ),
        load(
            format!("list {LISTED}, stale, {MANY} connections"),
            MANY,
            1,
            get(format!("{list}?consistency=stale")),
        ),
    ]
}

/// Returns a job that registers a different instance with every request.
fn register_job(app: String) -> Job {
    Arc::new(move |worker, call| registration(&app, worker, call))
}

/// Returns a request that registers a new instance. Its id is made from the index of the connection
/// (`worker`) and of the request (`call`).
fn registration(app: &str, worker: usize, call: usize) -> Request {
    let path = format!("/v1/apps/{app}/instances/10.{worker}.{}.{call}:8080", call / 250 % 250);
    Request::new(Method::PUT, path).json(
        br#"{"ip":"10.0.0.1","port":8080,"hostname":"host-1","version":"1.8.9","zone":"a","metadata":{"build":"4711"},"ttl":"10m"}"#.as_slice(),
    )
}

fn heartbeat_job(app: String) -> Job {
    Arc::new(move |worker, call| {
        let number = (worker * 7 + call) % LISTED;
        Request::new(Method::PUT, format!("/v1/apps/{app}/instances/i{number}/heartbeat"))
    })
}

/// Names an instance in a batch of heartbeats.
#[derive(Serialize)]
struct Target {
    app: String,
    id: String,
}

/// Returns a request that sends one heartbeat for each of these instances.
fn heartbeats(instances: Vec<Target>) -> Request {
    Request::new(Method::POST, "/v1/heartbeats")
        .msgpack(&BTreeMap::from([("instances", instances)]))
}

fn batch_job(app: String) -> Job {
    let batch = (0..BATCH).map(|i| Target { app: app.clone(), id: format!("i{i}") });
    let request = heartbeats(batch.collect());
    Arc::new(move |_, _| request.clone())
}

#[derive(Deserialize)]
struct NodeUsage {
    cpu_seconds: f64,
}

async fn cpu_seconds(nodes: &[String]) -> Result<f64, String> {
    let mut sum = 0.0;
    for node in nodes {
        sum += send(node, Request::get("/v1/node")).await?.json::<NodeUsage>()?.cpu_seconds;
    }
    Ok(sum)
}

/// Registers the instances for list requests and heartbeats.
async fn prepare(cluster: &ClusterConnection, app: &str) -> Result<(), Error> {
    let client = client_without_retries(cluster)?;
    for (name, count) in [("listed", LISTED), ("heartbeats", BATCH)] {
        let items = (0..count).map(|i| {
            json!({
                "op": "register", "app": format!("{app}-{name}"), "id": format!("i{i}"),
                "ip": "10.0.0.1", "port": 8080, "hostname": format!("host-{i}"),
                "version": "1.8.9", "zone": "a", "metadata": {"build": "4711"}, "ttl": "10m",
            })
        });
        let body = json!({ "items": items.collect::<Vec<_>>() });
        client.send(Call::post("/v1/instances:batch".into()).json(&body)?).await?;
    }
    Ok(())
}

/// Deletes an app and its instances, or says why that failed.
async fn delete_app(nodes: &[String], app: &str) {
    let request = Request::new(Method::DELETE, format!("/v1/apps/{app}?cascade=true"));
    let deleted = async { Connection::open(&nodes[0]).await?.send(&request).await };
    match deleted.await {
        Ok(answer) if answer.status.is_success() || answer.status == 404 => {}
        Ok(answer) => note(&format!("cannot delete app {app}: {answer}")),
        Err(e) => note(&format!("cannot delete app {app}: {e}")),
    }
}
