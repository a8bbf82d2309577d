//! A closed-loop load: each connection sends its next request after the previous response.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::connection::{Connection, Endpoint, Request};

/// A function that builds each request of a load. Its arguments are the index of the connection and
/// the number of requests already sent on that connection.
pub type Job = Arc<dyn Fn(usize, usize) -> Request + Send + Sync>;

#[derive(Clone)]
pub struct Load {
    pub name: String,
    pub connections: usize,
    pub job: Job,
}

impl Load {
    pub fn new(name: impl Into<String>, connections: usize, job: Job) -> Self {
        Self { name: name.into(), connections, job }
    }
}

/// The results of running a workload.
#[derive(Default)]
pub struct Measured {
    pub operations: usize,
    pub seconds: f64,
    /// Latencies of successful calls in seconds, sorted.
    latencies: Vec<f64>,
    /// The number of failed calls, and the first error.
    pub failed: usize,
    pub failure: Option<String>,
}

impl Measured {
    pub fn percentile_ms(&self, part: f64) -> f64 {
        percentile(&self.latencies, part) * 1000.0
    }

    fn add(&mut self, other: Self) {
        self.operations += other.operations;
        self.latencies.extend(other.latencies);
        self.failure = self.failure.take().or(other.failure);
        self.failed += other.failed;
    }
}

/// The client connections that send a workload's requests.
pub struct Clients(Vec<Client>);

struct Client {
    load: Load,
    /// The index of this connection.
    worker: usize,
    connection: Connection,
    /// Number of requests sent so far.
    calls: usize,
}

impl Clients {
    /// Opens the number of connections that `load` specifies, spread evenly across `nodes`.
    pub async fn connect(nodes: &[Endpoint], load: &Load) -> Result<Self, String> {
        let mut clients = Vec::new();
        for (worker, node) in nodes.iter().cycle().take(load.connections).enumerate() {
            let connection = node.connect().await?;
            clients.push(Client { load: load.clone(), worker, connection, calls: 0 });
        }
        Ok(Self(clients))
    }

    /// Runs the load, or continues it, for `duration` or until `stop` is cancelled.
    pub async fn run(
        &mut self,
        duration: Duration,
        stop: &CancellationToken,
    ) -> Result<Measured, String> {
        let begun = Instant::now();
        let start = |mut client: Client| {
            let stop = stop.child_token();
            async move { (client.run(begun + duration, &stop).await, client) }
        };
        let running: JoinSet<_> = self.0.drain(..).map(start).collect();
        let mut measured = Measured::default();
        for (part, client) in running.join_all().await {
            measured.add(part?);
            self.0.push(client);
        }
        measured.seconds = begun.elapsed().as_secs_f64();
        measured.latencies.sort_by(f64::total_cmp);
        Ok(measured)
    }
}

impl Client {
    async fn run(&mut self, until: Instant, stop: &CancellationToken) -> Result<Measured, String> {
        let mut measured = Measured::default();
        loop {
            let begun = Instant::now();
            if begun >= until || stop.is_cancelled() {
                return Ok(measured);
            }
            let request = (self.load.job)(self.worker, self.calls);
            self.calls += 1;
            match self.connection.send(&request).await?.ok() {
                Ok(_) => {
                    measured.operations += 1;
                    measured.latencies.push(begun.elapsed().as_secs_f64());
                }
                Err(failure) => {
                    measured.failed += 1;
                    measured.failure.get_or_insert(failure);
                }
            }
        }
    }
}

/// Returns a percentile of the sorted values. `part` is a fraction, such as 0.99.
pub fn percentile(sorted: &[f64], part: f64) -> f64 {
    let at = (sorted.len().saturating_sub(1) as f64 * part).ceil() as usize;
    sorted.get(at).copied().unwrap_or(f64::NAN)
}
