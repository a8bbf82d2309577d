//! A closed-loop load: each connection sends its next request after the previous answer.

use std::sync::Arc;
use std::time::{Duration, Instant};

use roster_cli::event_lines::escaped;
use tokio_util::sync::CancellationToken;

use crate::connection::{Connection, Request};

/// A function that builds each request of a load. Its arguments are the index of the connection and
/// the number of requests already sent on that connection.
pub type Job = Arc<dyn Fn(usize, usize) -> Request + Send + Sync>;

pub struct Load {
    pub name: String,
    pub connections: usize,
    /// Number of operations that one request counts for, such as the heartbeats in a batch.
    pub per_call: usize,
    /// Number of calls that belong together, such as acquiring and releasing a lock. A connection
    /// stops only after a complete round.
    pub round: usize,
    pub job: Job,
}

/// The results of a load.
#[derive(Default)]
pub struct Measured {
    pub operations: usize,
    pub seconds: f64,
    /// Latencies of successful calls, sorted.
    latencies: Vec<Duration>,
    /// The number of failed calls, and the first error.
    pub failed: usize,
    pub failure: Option<String>,
}

impl Measured {
    pub fn percentile_ms(&self, part: f64) -> f64 {
        let last = self.latencies.len().saturating_sub(1);
        let at = (last as f64 * part).round() as usize;
        self.latencies.get(at).map_or(0.0, |latency| latency.as_secs_f64() * 1000.0)
    }

    /// Returns a note on the failed calls, to append to a line of results; empty if none failed.
    pub fn failures(&self) -> String {
        match &self.failure {
            Some(first) => format!("   {} failed, first error: {}", self.failed, escaped(first)),
            None => String::new(),
        }
    }

    fn add(&mut self, other: Self) {
        self.operations += other.operations;
        self.latencies.extend(other.latencies);
        self.failure = self.failure.take().or(other.failure);
        self.failed += other.failed;
    }
}

/// Opens the connections of a load, distributed over the nodes.
pub async fn connect(nodes: &[String], load: &Load) -> Result<Vec<Connection>, String> {
    let mut connections = Vec::new();
    for worker in 0..load.connections {
        connections.push(Connection::open(&nodes[worker % nodes.len()]).await?);
    }
    Ok(connections)
}

/// Runs a load. When `stop` is cancelled, each connection still completes its current group of
/// `load.round` calls. So no request is left in flight that could create something after the caller
/// has cleaned up.
pub async fn run_load(
    connections: Vec<Connection>,
    load: &Load,
    duration: Duration,
    stop: &CancellationToken,
) -> Result<Measured, String> {
    let begun = Instant::now();
    let workers: Vec<_> = connections
        .into_iter()
        .enumerate()
        .map(|(worker, connection)| {
            let (job, per_call, round) = (load.job.clone(), load.per_call, load.round);
            let (until, stop) = (begun + duration, stop.child_token());
            tokio::spawn(work(worker, connection, job, per_call, round, until, stop))
        })
        .collect();
    let mut measured = Measured::default();
    for worker in workers {
        measured.add(worker.await.map_err(|e| e.to_string())??);
    }
    measured.seconds = begun.elapsed().as_secs_f64();
    measured.latencies.sort_unstable();
    Ok(measured)
}

async fn work(
    worker: usize,
    mut connection: Connection,
    job: Job,
    per_call: usize,
    round: usize,
    until: Instant,
    stop: CancellationToken,
) -> Result<Measured, String> {
    let mut measured = Measured::default();
    for call in 0.. {
        let begun = Instant::now();
        if (begun >= until || stop.is_cancelled()) && call % round == 0 {
            break;
        }
        match connection.send(&job(worker, call)).await?.ok() {
            Ok(_) => {
                measured.operations += per_call;
                measured.latencies.push(begun.elapsed());
            }
            Err(failure) => {
                measured.failed += 1;
                measured.failure.get_or_insert(failure);
            }
        }
    }
    Ok(measured)
}
