//! The program `roster-bench`, which measures Roster with the requests that its clients send.
//!
//! CPU time is the sum over all nodes. It does not include the load generator, which may run on the
//! same machine. `compare/` has the comparison with etcd and ZooKeeper, in Go for their clients.

mod agents;
mod basic;
mod connection;
mod load;
mod lock;
mod ring;
mod runner;
mod scale;
mod secured;
mod servers;
mod turns;
mod watch;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Parser, Subcommand};
use roster_cli::output::{CommandError, note};
use roster_cli::shutdown;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio_util::sync::CancellationToken;

/// Number of concurrent connections in the benchmarks that simulate many clients.
const MANY: usize = 64;

/// The error message when a signal stops the benchmarks.
const INTERRUPTED: &str = "interrupted";

/// Measure Roster's performance
///
/// `basic`, `watch`, `ring` and `lock` put a heavy load on the cluster at --endpoint, and delete
/// their test data afterwards; do not run them in production. The others start their own nodes, and
/// kill only those.
#[derive(Debug, Parser)]
#[command(name = "roster-bench", version, max_term_width = 100)]
struct Cli {
    #[command(subcommand)]
    suite: Suite,
}

#[derive(Debug, Subcommand)]
enum Suite {
    /// Registrations, heartbeats and lists
    Basic(runner::Options),
    /// Delivery of changes to 200 watchers, and the memory of 10,000 idle watchers
    Watch(runner::Options),
    /// Lookups of key owners on a ring, one and 1,000 keys per call
    Ring {
        /// Number of workers on the ring
        #[arg(long, default_value_t = 100, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..=ring::WORKERS_MAX))]
        workers: u16,
        #[command(flatten)]
        options: runner::Options,
    },
    /// Locks, free and contended
    Lock(runner::Options),
    /// A million instances: memory, restarts, outages, evictions and backups
    Scale(scale::Options),
    /// The agent: DNS and health checks beside those of Consul, and what idle agents cost a cluster
    Agents(agents::Options),
    /// The cost of tokens and TLS, and heartbeats during a flood of TLS handshakes
    Secured(turns::Options),
    /// The CPU time of --program, compared with that of another build
    Versus {
        /// The `roster` binary to compare with
        #[arg(value_name = "FILE")]
        baseline: PathBuf,
        #[command(flatten)]
        options: turns::Options,
    },
}

fn main() -> ExitCode {
    let Cli { suite } = Cli::parse();
    if cfg!(debug_assertions) {
        note("this program is not optimized, so its results are meaningless; build with --release");
    }
    let limit = getrlimit(Resource::Nofile);
    if let Err(e) = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }) {
        note(&format!("cannot raise the limit of open files: {e}"));
    }
    roster_cli::run(None, run(suite))
}

/// Runs a suite and prints its results. Everything that it creates is deleted, also after a signal.
async fn run(suite: Suite) -> Result<(), CommandError> {
    let stop = shutdown::on_signal().map_err(CommandError::Signals)?;
    match suite {
        Suite::Basic(options) => basic::run(&options.connect(stop).await?).await,
        Suite::Watch(options) => watch::run(&options.connect(stop).await?).await,
        Suite::Ring { workers, options } => ring::run(&options.connect(stop).await?, workers).await,
        Suite::Lock(options) => lock::run(&options.connect(stop).await?).await,
        Suite::Scale(options) => Ok(scale::run(&options, &stop).await?),
        Suite::Agents(options) => until(&stop, agents::run(&options)).await,
        Suite::Secured(options) => until(&stop, secured::run(&options)).await,
        Suite::Versus { baseline, options } => {
            until(&stop, turns::versus(&baseline, &options)).await
        }
    }
}

/// Runs `work`, or drops it as soon as `stop` is cancelled.
async fn until<T, E: From<String>>(
    stop: &CancellationToken,
    work: impl Future<Output = Result<T, E>>,
) -> Result<T, E> {
    stop.run_until_cancelled(work).await.unwrap_or_else(|| Err(INTERRUPTED.to_owned().into()))
}
