//! `roster-bench versus`: compares the CPU time of two builds. The speed of a shared machine can
//! change within seconds. To give both builds the same conditions, the load alternates between
//! their clusters in short time slices.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use tokio_util::sync::CancellationToken;

use crate::load::{Clients, Load, percentile};
use crate::print_line;
use crate::requests::{App, registrations};
use crate::servers::{Servers, binary};

const TIME_SLICE: Duration = Duration::from_millis(50);

/// A function that creates the workload to measure. Its argument is the test app in the cluster.
type Choice = fn(&App) -> Load;

#[derive(Debug, clap::Args)]
pub struct Options {
    /// The `roster` binary to compare with
    #[arg(value_name = "FILE")]
    baseline: PathBuf,
    /// Measure this `roster` binary [default: the one next to `roster-bench`]
    #[arg(long, value_name = "FILE")]
    binary: Option<PathBuf>,
    /// Number of times each comparison is repeated, each time with two new clusters
    #[arg(long, default_value_t = 8, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..))]
    pairs: u16,
    /// How long to run each comparison of the two builds
    #[arg(long, default_value = "4s", value_name = "DURATION")]
    duration: humantime::Duration,
}

/// Compares the CPU time that two builds need for heartbeats, registrations and list requests.
pub async fn run(options: &Options) -> Result<(), String> {
    let baseline = binary(Some(&options.baseline))?;
    let binary = binary(options.binary.as_deref())?;
    print_line(&format!("{}, compared with {}", binary.display(), baseline.display()));
    for choice in [App::heartbeats, |_: &App| registrations("many"), App::lists] {
        print_line(&compare([&baseline, &binary], choice, options).await?);
    }
    Ok(())
}

/// Compares the CPU usage of two binaries. Each round starts a new cluster for each binary and runs
/// the same workload on both clusters. Returns a summary line that says how much more CPU time the
/// second binary needs per operation.
async fn compare(sides: [&Path; 2], choice: Choice, options: &Options) -> Result<String, String> {
    let mut name = String::new();
    let mut costs = Vec::new();
    for _ in 0..options.pairs {
        let mut first = Side::start(sides[0], choice).await?;
        let mut second = Side::start(sides[1], choice).await?;
        let before = [&first, &second].map(|side| side.servers.cpu_seconds());
        let begun = Instant::now();
        while begun.elapsed() < *options.duration {
            first.run_slice().await?;
            second.run_slice().await?;
        }
        costs.push((first.microseconds(before[0]), second.microseconds(before[1])));
        name = first.name;
    }
    let quartiles = |of: fn(&(f64, f64)) -> f64| {
        let mut values: Vec<f64> = costs.iter().map(of).collect();
        values.sort_by(f64::total_cmp);
        [0.25, 0.50, 0.75].map(|part| percentile(&values, part))
    };
    let [low, median, high] = quartiles(|(first, second)| (second / first - 1.0) * 100.0);
    let [_, first, _] = quartiles(|pair| pair.0);
    let [_, second, _] = quartiles(|pair| pair.1);
    Ok(format!(
        "{name}: {median:+.1} % CPU (half of the pairs: {low:+.1} to {high:+.1} %), {second:.1} µs \
         instead of {first:.1}"
    ))
}

/// One of the two clusters being compared, and the clients that send requests to it.
struct Side {
    servers: Servers,
    name: String,
    clients: Clients,
    operations: usize,
}

impl Side {
    async fn start(binary: &Path, choice: Choice) -> Result<Self, String> {
        let servers = Servers::start(binary).await;
        let load = choice(&App::create(&servers.nodes[0], "listed").await?);
        let clients = Clients::connect(&servers.nodes, &load).await?;
        Ok(Self { servers, name: load.name, clients, operations: 0 })
    }

    async fn run_slice(&mut self) -> Result<(), String> {
        // On Ctrl-C, this future is dropped instead of cancelled.
        let measured = self.clients.run(TIME_SLICE, &CancellationToken::new()).await?;
        self.operations += measured.operations;
        measured.failure.map_or(Ok(()), |failure| Err(format!("{}: {failure}", self.name)))
    }

    /// Returns the CPU time per operation in microseconds. `before` is the nodes' total CPU time in
    /// seconds before the first time slice.
    fn microseconds(&self, before: f64) -> f64 {
        (self.servers.cpu_seconds() - before) / self.operations as f64 * 1e6
    }
}
