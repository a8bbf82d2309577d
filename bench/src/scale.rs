//! `roster-bench scale`: measures the performance with a million instances.
//!
//! The benchmark starts three nodes with default settings and durable storage, and deletes them at
//! the end. The load generator runs on the same machine, but CPU times count only the servers.

mod fleet;
mod idle;
mod lateness;
mod machine;
mod metrics;
mod operations;
mod outage;

use std::io::{self, Write};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clap::ValueEnum;
use http::Method;
use parking_lot::Mutex;
use serde::Serialize;
use tokio_util::sync::CancellationToken;

use crate::connection::Request;
use crate::load::{Clients, Load, Measured as Loaded, percentile};
use crate::requests::{App, registrations};
use crate::scale::fleet::{Fleet, METADATA_BYTES, WRITERS};
use crate::scale::idle::{memory_when_idle, wait_until_idle};
use crate::scale::machine::Machine;
use crate::scale::metrics::{HEADER, Line, Measured, Metric, grouped};
use crate::servers::{Servers, binary};
use crate::{print_line, until_interrupted};

/// Fleet size for the first measurement of memory and restart time. The remaining instances are
/// registered afterwards.
const SMALL: usize = 100_000;

const FLEET_MIN: u64 = 1_000;
const FLEET_MAX: u64 = 5_000_000;

/// Maximum duration of the heartbeat load that runs while evictions are measured.
const BUSY_MAX: Duration = Duration::from_secs(3_600);

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Measure this `roster` binary [default: the one next to `roster-bench`]
    #[arg(long, value_name = "FILE")]
    binary: Option<PathBuf>,
    /// How long to run each workload
    #[arg(long, default_value = "5s", value_name = "DURATION")]
    duration: humantime::Duration,
    /// Measure only metrics whose names contain this text, such as memory
    #[arg(long, value_name = "TEXT")]
    only: Option<String>,
    /// Number of instances to register
    #[arg(long, default_value_t = 1_000_000, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(FLEET_MIN..=FLEET_MAX))]
    instances: u64,
    /// Number of times the leader is killed to measure write outages
    #[arg(long, default_value_t = 20, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..=1_000))]
    kills: u64,
    /// Number of leadership transfers used to measure write outages
    #[arg(long, default_value_t = 100, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..=1_000))]
    transfers: u64,
    /// Number of instances that are left to expire, to measure the eviction delay
    #[arg(long, default_value_t = 100, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..=10_000))]
    evictions: u64,
    /// Also write the results to this JSON file
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

/// The parameters of a run.
struct Plan {
    fleet: usize,
    kills: usize,
    transfers: usize,
    evictions: usize,
    duration: Duration,
    metrics: Vec<Metric>,
    /// The binary that the nodes run.
    binary: PathBuf,
}

impl Plan {
    fn wants(&self, metrics: &[Metric]) -> bool {
        metrics.iter().any(|metric| self.metrics.contains(metric))
    }
}

/// Runs the benchmarks and prints the results. The error is a message for the terminal.
pub async fn run(options: &Options) -> Result<(), String> {
    let plan = plan(options)?;
    let machine = Machine::inspect(&std::env::temp_dir());
    print_environment(&machine, &plan);
    let sink = Sink::default();
    // On Ctrl-C, dropping `measure_roster` stops the servers.
    let end = until_interrupted(measure_roster(&plan, &sink)).await;
    let measured = sink.taken();
    let metrics = plan.metrics.iter();
    let lines: Vec<Line> =
        metrics.filter_map(|metric| Line::new(*metric, plan.fleet, &measured)).collect();
    print_line(&format!("\n{HEADER}"));
    lines.iter().for_each(|line| print_line(&line.to_string()));
    if let Some(file) = &options.json {
        write_json(file, &machine, &plan, lines)?;
    }
    end?;
    if measured.has_failed() { Err("some metrics could not be measured".into()) } else { Ok(()) }
}

fn plan(options: &Options) -> Result<Plan, String> {
    let metrics: Vec<Metric> = Metric::value_variants()
        .iter()
        .copied()
        .filter(|metric| options.only.as_ref().is_none_or(|only| metric.what().contains(only)))
        .collect();
    if metrics.is_empty() {
        let all: Vec<_> = Metric::value_variants().iter().map(|metric| metric.what()).collect();
        return Err(format!("--only: no benchmark matches; choose from: {}", all.join("; ")));
    }
    Ok(Plan {
        fleet: options.instances as usize,
        kills: options.kills as usize,
        transfers: options.transfers as usize,
        evictions: options.evictions as usize,
        duration: *options.duration,
        metrics,
        binary: binary(options.binary.as_deref())?,
    })
}

fn print_environment(machine: &Machine, plan: &Plan) {
    print_line(&machine.to_string());
    print_line(&format!(
        "roster {} ({}), three nodes, default settings, durable storage",
        env!("CARGO_PKG_VERSION"),
        plan.binary.display()
    ));
    print_line(&format!(
        "{} instances, {} bytes of metadata each; {} per load; the load generator runs on the same cores",
        grouped(plan.fleet as f64),
        METADATA_BYTES,
        humantime::format_duration(plan.duration)
    ));
    if machine.is_busy() {
        print_line(&format!(
            "\nTHIS MACHINE IS BUSY: its load was {:.1} before the servers were started. Rates and \
             latencies will be worse than on an idle machine, CPU times slightly worse.\n",
            machine.load_before
        ));
    }
    if machine.writes_to_memory() {
        print_line(
            "\nTHE DATA IS IN MEMORY, where syncs cost nothing, so the results are too good. Choose a \
             directory on a disk with TMPDIR.\n",
        );
    }
}

/// Collects results as they are measured, so that an interrupted run can show them.
#[derive(Clone, Default)]
struct Sink(Arc<Mutex<Measured>>);

impl Sink {
    fn taken(&self) -> Measured {
        self.0.lock().clone()
    }

    /// Stores the result of a measurement. If `result` is an error, marks each metric in `metrics`
    /// as failed. Other metrics are unaffected, and the benchmark continues.
    fn put<T>(
        &self,
        metrics: &[Metric],
        result: Result<T, String>,
        store: impl FnOnce(T, &mut Measured),
    ) {
        let mut measured = self.0.lock();
        match result {
            Ok(value) => store(value, &mut measured),
            Err(e) => metrics.iter().for_each(|metric| measured.fail(*metric, &e)),
        }
        let _ = writeln!(io::stderr(), "{}", measured.progress(metrics));
    }
}

#[derive(Serialize)]
struct Document<'a> {
    version: &'static str,
    debug_build: bool,
    machine: &'a Machine,
    instances: usize,
    metadata_bytes: usize,
    load_ms: u128,
    metrics: Vec<Line>,
}

fn write_json(
    file: &std::path::Path,
    machine: &Machine,
    plan: &Plan,
    metrics: Vec<Line>,
) -> Result<(), String> {
    let document = Document {
        version: env!("CARGO_PKG_VERSION"),
        debug_build: cfg!(debug_assertions),
        machine,
        instances: plan.fleet,
        metadata_bytes: METADATA_BYTES,
        load_ms: plan.duration.as_millis(),
        metrics,
    };
    let text = serde_json::to_string_pretty(&document).map_err(|e| e.to_string())?;
    std::fs::write(file, text + "\n").map_err(|e| format!("--json {}: {e}", file.display()))
}

/// Starts a cluster and runs all measurements. Measurements that need few instances come first,
/// followed by those that need the whole fleet. The failovers, the disk replacement and the backup
/// come last.
async fn measure_roster(plan: &Plan, sink: &Sink) -> Result<(), String> {
    use Metric::{Memory, MemorySmall, Restart, RestartSmall};
    let mut servers = Servers::start(&plan.binary).await;
    outages(plan, &mut servers, sink).await;
    let outages_only = [Metric::OutageMedian, Metric::OutageWorst];
    if plan.metrics.iter().all(|metric| outages_only.contains(metric)) {
        return Ok(());
    }
    servers.ensure_up().await;
    let empty = memory_when_idle(&servers).await;
    let mut fleet = Fleet::default();
    let small = plan.fleet.min(SMALL);
    let busy = servers.cpu_seconds();
    let mut took = fleet.grow_to(small, &servers.nodes).await?;
    let mut cpu = servers.cpu_seconds() - busy;
    let grown = (&empty[..], small);
    memory_and_restart(plan, &mut servers, grown, [MemorySmall, RestartSmall], sink).await;
    if plan.fleet > small {
        servers.ensure_up().await;
        let busy = servers.cpu_seconds();
        took += fleet.grow_to(plan.fleet, &servers.nodes).await?;
        cpu += servers.cpu_seconds() - busy;
        let grown = (&empty[..], plan.fleet);
        memory_and_restart(plan, &mut servers, grown, [Memory, Restart], sink).await;
    }
    sink.put(&[Metric::RegisterBatched], Ok(took), |took, measured| {
        let thousands = plan.fleet as f64 / 1e3;
        measured.set(Metric::RegisterBatched, thousands * 1e3 / took.as_secs_f64());
        let note = format!("{WRITERS} writers, {:.4} CPU s per 1,000", cpu / thousands);
        measured.note(Metric::RegisterBatched, note);
    });
    loads(plan, &mut servers, &fleet, sink).await;
    evictions(plan, &mut servers, sink).await;
    evictions_under_load(plan, &mut servers, &fleet, sink).await;
    new_leader(plan, &mut servers, &fleet, sink).await;
    transfers(plan, &mut servers, sink).await;
    if plan.wants(&[Metric::NewVoter]) {
        let replaced = operations::replace_disk(&mut servers).await;
        sink.put(&[Metric::NewVoter], replaced, |took, all| all.set(Metric::NewVoter, took));
    }
    backup_and_restore(plan, &mut servers, sink).await;
    Ok(())
}

/// The throughput and CPU cost measured in one load test, as shown in the results table.
struct Loading {
    per_second: f64,
    /// CPU seconds of all servers per 1,000 operations.
    cpu_per_thousand: f64,
    note: String,
}

async fn load(plan: &Plan, servers: &mut Servers, load: &Load) -> Result<Loading, String> {
    servers.ensure_up().await;
    wait_until_idle(servers).await;
    let mut clients = Clients::connect(&servers.nodes, load).await?;
    let before = servers.cpu_seconds();
    // Nothing cancels `stop`: on Ctrl-C, `run` drops this whole future instead.
    let stop = CancellationToken::new();
    let loaded = clients.run(plan.duration, &stop).await?;
    let cpu = servers.cpu_seconds() - before;
    if loaded.operations == 0 {
        return Err(format!(
            "no call succeeded; first error: {}",
            loaded.failure.unwrap_or_default()
        ));
    }
    let per_second = loaded.operations as f64 / loaded.seconds;
    Ok(Loading {
        per_second,
        cpu_per_thousand: cpu / loaded.operations as f64 * 1_000.0,
        note: load_note(&loaded, per_second),
    })
}

fn load_note(loaded: &Loaded, per_second: f64) -> String {
    let mut note = format!(
        "{} per second, p50 {:.2} ms, p99 {:.2} ms",
        grouped(per_second),
        loaded.percentile_ms(0.50),
        loaded.percentile_ms(0.99)
    );
    if loaded.failed > 0 {
        let failure = loaded.failure.as_deref().unwrap_or_default();
        note += &format!("; {} calls failed, first error: {failure}", loaded.failed);
    }
    note
}

fn put_cpu(sink: &Sink, metric: Metric, load: Result<Loading, String>) {
    sink.put(&[metric], load, |load, measured| {
        measured.set(metric, load.cpu_per_thousand);
        measured.note(metric, load.note);
    });
}

async fn outages(plan: &Plan, servers: &mut Servers, sink: &Sink) {
    let metrics = [Metric::OutageMedian, Metric::OutageWorst];
    if !plan.wants(&metrics) {
        return;
    }
    let probe: outage::Probe = Arc::new(outage::write);
    let outages = outage::after_kills(servers, plan.kills, &probe).await;
    sink.put(&metrics, outages, |outages, measured| {
        measured.set(Metric::OutageMedian, percentile(&outages, 0.50));
        measured.set(Metric::OutageWorst, percentile(&outages, 1.0));
        measured.note(Metric::OutageWorst, format!("of {} kills", outages.len()));
    });
}

/// Measures the memory per instance and the restart time. `empty` is each node's memory usage
/// before any instance was registered. `fleet` is the current number of instances.
async fn memory_and_restart(
    plan: &Plan,
    servers: &mut Servers,
    (empty, fleet): (&[u64], usize),
    [memory, restart]: [Metric; 2],
    sink: &Sink,
) {
    if plan.wants(&[memory]) {
        let now = memory_when_idle(servers).await;
        let each: Vec<f64> = now
            .iter()
            .zip(empty)
            .map(|(now, empty)| now.saturating_sub(*empty) as f64 / fleet as f64)
            .collect();
        let worst = each.iter().copied().fold(0.0, f64::max);
        sink.put(&[memory], Ok(worst), |worst, measured| {
            measured.set(memory, worst);
            let mib = |bytes: &[u64]| {
                let all: Vec<String> = bytes.iter().map(|b| format!("{}", b >> 20)).collect();
                all.join(", ")
            };
            measured.note(memory, format!("{} MiB when empty, {} MiB now", mib(empty), mib(&now)));
        });
    }
    if plan.wants(&[restart]) {
        let restarted = outage::restart(servers, fleet).await;
        sink.put(&[restart], restarted, |restarted, measured| {
            measured.set(restart, restarted.counted);
            let read = restarted.read;
            measured.note(restart, format!("reading all of them took {read:.2} s from the start"));
        });
    }
}

async fn loads(plan: &Plan, servers: &mut Servers, fleet: &Fleet, sink: &Sink) {
    use Metric::{HeartbeatCpu, ListCpu, Register};
    if plan.wants(&[ListCpu]) {
        put_cpu(sink, ListCpu, list(plan, servers).await);
    }
    if plan.wants(&[HeartbeatCpu]) {
        put_cpu(sink, HeartbeatCpu, load(plan, servers, &fleet.heartbeats()).await);
    }
    if plan.wants(&[Register]) {
        let registered = register(plan, servers).await;
        sink.put(&[Register], registered, |load, measured| {
            measured.set(Register, load.per_second);
            let cpu = load.cpu_per_thousand;
            measured.note(Register, format!("{}, {cpu:.3} CPU s per 1,000", load.note));
        });
    }
}

async fn list(plan: &Plan, servers: &mut Servers) -> Result<Loading, String> {
    servers.ensure_up().await;
    let app = App::create(&servers.nodes[0], "listed").await?;
    load(plan, servers, &app.lists()).await
}

async fn register(plan: &Plan, servers: &mut Servers) -> Result<Loading, String> {
    let loaded = load(plan, servers, &registrations("single")).await?;
    servers.nodes[0].send(Request::new(Method::DELETE, "/v1/apps/single?cascade=true")).await?;
    Ok(loaded)
}

async fn evictions(plan: &Plan, servers: &mut Servers, sink: &Sink) {
    let metrics = [Metric::EvictionMedian, Metric::EvictionWorst];
    if !plan.wants(&metrics) {
        return;
    }
    let evicted = async {
        servers.ensure_up().await;
        wait_until_idle(servers).await;
        lateness::evictions(servers, plan.evictions).await
    }
    .await;
    sink.put(&metrics, evicted, |late, measured| {
        measured.set(Metric::EvictionMedian, percentile(&late, 0.50) * 1e3);
        measured.set(Metric::EvictionWorst, percentile(&late, 0.99) * 1e3);
        measured.note(Metric::EvictionWorst, extremes(&late));
    });
}

fn extremes(late: &[f64]) -> String {
    let first = percentile(late, 0.0) * 1e3;
    let last = percentile(late, 1.0) * 1e3;
    let early = if first < 0.0 { "; NEGATIVE: EVICTED TOO EARLY" } else { "" };
    format!("of {} instances, from {first:.0} to {last:.0} ms late{early}", late.len())
}

async fn evictions_under_load(plan: &Plan, servers: &mut Servers, fleet: &Fleet, sink: &Sink) {
    let metric = Metric::EvictionBusy;
    if !plan.wants(&[metric]) {
        return;
    }
    let evicted = async {
        servers.ensure_up().await;
        let mut clients = Clients::connect(&servers.nodes, &fleet.heartbeats()).await?;
        let stop = CancellationToken::new();
        let evictions = async {
            let _stops_the_load = stop.drop_guard_ref();
            lateness::evictions(servers, plan.evictions).await
        };
        tokio::try_join!(evictions, clients.run(BUSY_MAX, &stop))
    };
    sink.put(&[metric], evicted.await, |(late, heartbeats), measured| {
        measured.set(metric, percentile(&late, 0.99) * 1e3);
        let note = format!(
            "p50 {:.0} ms; {}; heartbeats meanwhile: {}",
            percentile(&late, 0.50) * 1e3,
            extremes(&late),
            load_note(&heartbeats, heartbeats.operations as f64 / heartbeats.seconds)
        );
        measured.note(metric, note);
    });
}

async fn new_leader(plan: &Plan, servers: &mut Servers, fleet: &Fleet, sink: &Sink) {
    let metric = Metric::NewLeader;
    if !plan.wants(&[metric]) {
        return;
    }
    let fleet = fleet.clone();
    let probe: outage::Probe = Arc::new(move |_| fleet.any_heartbeat());
    let outages = outage::after_kills(servers, 1, &probe).await;
    sink.put(&[metric], outages, |outages, measured| {
        measured.set(metric, percentile(&outages, 1.0));
    });
}

async fn transfers(plan: &Plan, servers: &mut Servers, sink: &Sink) {
    let metrics = [Metric::TransferMedian, Metric::TransferWorst];
    if !plan.wants(&metrics) {
        return;
    }
    wait_until_idle(servers).await;
    let probe: outage::Probe = Arc::new(outage::write);
    let outages = outage::during_transfers(servers, plan.transfers, &probe).await;
    sink.put(&metrics, outages, |outages, measured| {
        measured.set(Metric::TransferMedian, percentile(&outages, 0.50) * 1e3);
        measured.set(Metric::TransferWorst, percentile(&outages, 1.0) * 1e3);
        measured.note(Metric::TransferWorst, format!("of {} transfers", outages.len()));
    });
}

async fn backup_and_restore(plan: &Plan, servers: &mut Servers, sink: &Sink) {
    use Metric::{BackupSize, BackupTime, BackupWrites, Restore};
    if !plan.wants(&[BackupTime, BackupWrites, BackupSize, Restore]) {
        return;
    }
    let backup = operations::back_up(servers, plan.duration).await;
    let file = backup.as_ref().map(|backup| backup.file.clone()).map_err(String::clone);
    sink.put(&[BackupTime, BackupWrites, BackupSize], backup, |backup, measured| {
        let during = backup.writes_per_second;
        let usual = backup.usual_writes_per_second;
        measured.set(BackupTime, backup.seconds);
        measured.set(BackupWrites, (1.0 - during / usual) * 100.0);
        let note = format!("{} per second instead of {}", grouped(during), grouped(usual));
        measured.note(BackupWrites, note);
        measured.set(BackupSize, backup.bytes as f64 / plan.fleet as f64);
    });
    let restored = async { operations::restore(servers, &file?, plan.fleet).await };
    sink.put(&[Restore], restored.await, |took, measured| measured.set(Restore, took));
}
