//! Compares the CPU time of two clusters. The speed of a shared machine changes within seconds, so
//! they take short turns, and both see the same speed.

use std::path::Path;
use std::time::{Duration, Instant};

use roster_cli::output::{CommandError, print};
use roster_registry::duration::Span;
use tokio_util::sync::CancellationToken;

use crate::MANY;
use crate::basic::{App, registrations};
use crate::load::{Clients, Load, percentile};
use crate::servers::{self, Security, Servers};

const TURN: Duration = Duration::from_millis(50);

/// Chooses a load for a cluster that has this app.
pub type Choice = fn(&App) -> Load;

#[derive(Debug, clap::Args)]
pub struct Options {
    #[command(flatten)]
    pub servers: servers::Options,
    /// Number of pairs of new clusters for each comparison
    #[arg(long, default_value_t = 8, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..))]
    pairs: u16,
    /// Time in which the two clusters of a pair run a load
    #[arg(long, default_value = "4s", value_name = "DURATION")]
    duration: Span,
}

/// `roster-bench versus`: compares the heartbeats, registrations and lists of two builds.
pub async fn versus(baseline: &Path, options: &Options) -> Result<(), CommandError> {
    let baseline = baseline.canonicalize().map_err(|e| format!("{}: {e}", baseline.display()))?;
    let program = options.servers.program()?;
    print(&format!("{}, compared with {}", program.display(), baseline.display()))?;
    let sides = [(&*baseline, Security::Open), (&*program, Security::Open)];
    for choice in [App::heartbeats, |_: &App| registrations("many", MANY), App::lists] {
        print(&compare(sides, choice, options).await?)?;
    }
    Ok(())
}

/// Runs a load on pairs of new clusters. Returns a line that says how much more CPU time an
/// operation takes on the second side than on the first.
pub async fn compare(
    sides: [(&Path, Security); 2],
    choice: Choice,
    options: &Options,
) -> Result<String, String> {
    let folder = options.servers.folder()?;
    let (mut name, mut costs) = (String::new(), Vec::new());
    for _ in 0..options.pairs {
        let mut first = Side::start(sides[0], &folder, choice).await?;
        let mut second = Side::start(sides[1], &folder, choice).await?;
        let before = [&first, &second].map(|side| side.servers.cpu_seconds());
        let begun = Instant::now();
        while begun.elapsed() < options.duration.0 {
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
    let ([_, first, _], [_, second, _]) = (quartiles(|pair| pair.0), quartiles(|pair| pair.1));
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
    async fn start(
        (program, security): (&Path, Security),
        folder: &Path,
        choice: Choice,
    ) -> Result<Self, String> {
        let servers = Servers::start(program, folder, security).await?;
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
