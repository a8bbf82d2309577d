//! `roster-bench versus`: compares the CPU time of two builds. The speed of a shared machine changes
//! within seconds, so their clusters take short turns, and both see the same speed.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use tokio_util::sync::CancellationToken;

use crate::load::{Clients, Load, percentile};
use crate::print_line;
use crate::requests::{App, registrations};
use crate::servers::{Servers, program};

const TURN: Duration = Duration::from_millis(50);

/// Chooses a load for a cluster that has this app.
type Choice = fn(&App) -> Load;

#[derive(Debug, clap::Args)]
pub struct Options {
    /// The `roster` binary to compare with
    #[arg(value_name = "FILE")]
    baseline: PathBuf,
    /// Measure this `roster` binary [default: the one beside this program]
    #[arg(long, value_name = "FILE")]
    program: Option<PathBuf>,
    /// Number of pairs of new clusters for each comparison
    #[arg(long, default_value_t = 8, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..))]
    pairs: u16,
    /// Time in which the two clusters of a pair run a load
    #[arg(long, default_value = "4s", value_name = "DURATION")]
    duration: humantime::Duration,
}

/// Compares the heartbeats, registrations and lists of two builds.
pub async fn run(options: &Options) -> Result<(), String> {
    let baseline = program(Some(&options.baseline))?;
    let program = program(options.program.as_deref())?;
    print_line(&format!("{}, compared with {}", program.display(), baseline.display()));
    for choice in [App::heartbeats, |_: &App| registrations("many"), App::lists] {
        print_line(&compare([&baseline, &program], choice, options).await?);
    }
    Ok(())
}

/// Runs a load on pairs of new clusters. Returns a line that says how much more CPU time an
/// operation takes on the second side than on the first.
async fn compare(sides: [&Path; 2], choice: Choice, options: &Options) -> Result<String, String> {
    let mut name = String::new();
    let mut costs = Vec::new();
    for _ in 0..options.pairs {
        let mut first = Side::start(sides[0], choice).await?;
        let mut second = Side::start(sides[1], choice).await?;
        let before = [&first, &second].map(|side| side.servers.cpu_seconds());
        let begun = Instant::now();
        while begun.elapsed() < *options.duration {
            first.take_turn().await?;
            second.take_turn().await?;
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

/// One cluster of a pair, with its load.
struct Side {
    servers: Servers,
    name: String,
    clients: Clients,
    operations: usize,
}

impl Side {
    async fn start(program: &Path, choice: Choice) -> Result<Self, String> {
        let servers = Servers::start(program).await;
        let load = choice(&App::create(&servers.nodes[0], "listed").await?);
        let clients = Clients::connect(&servers.nodes, &load).await?;
        Ok(Self { servers, name: load.name, clients, operations: 0 })
    }

    async fn take_turn(&mut self) -> Result<(), String> {
        // On Ctrl-C, this future is dropped instead of cancelled.
        let measured = self.clients.run(TURN, &CancellationToken::new()).await?;
        self.operations += measured.operations;
        measured.failure.map_or(Ok(()), |failure| Err(format!("{}: {failure}", self.name)))
    }

    /// Returns the CPU time per operation, given the nodes' CPU seconds before the first turn.
    fn microseconds(&self, before: f64) -> f64 {
        (self.servers.cpu_seconds() - before) / self.operations as f64 * 1e6
    }
}
