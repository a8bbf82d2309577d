//! The `roster-bench` binary, which measures Roster's performance. It sends the same requests as
//! real Roster clients.
//!
//! CPU time is the sum over all nodes. It does not include the load generator, which runs on the
//! same machine. `compare/` contains the comparison with etcd and ZooKeeper, written in Go to use their client libraries.

mod connection;
mod fleet;
mod load;
mod requests;
mod scale;
mod servers;
mod versus;

use std::io::{self, Write};
use std::process::ExitCode;

use clap::{Parser, Subcommand};
use tokio::signal::ctrl_c;

/// The allocator of `roster`, for the agents that run in this process.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Number of concurrent connections in the benchmarks that simulate many clients.
const MANY: usize = 64;

/// Measure Roster's performance
///
/// Each benchmark starts its own nodes, with their data in a temporary directory under TMPDIR.
#[derive(Debug, Parser)]
#[command(name = "roster-bench", version, max_term_width = 100)]
struct Cli {
    #[command(subcommand)]
    suite: Suite,
}

#[derive(Debug, Subcommand)]
enum Suite {
    /// Run a company's fleet of agents through a rollout and through outages
    Fleet(fleet::Options),
    /// Measure memory, restarts, outages, evictions and backups with a million instances
    Scale(scale::Options),
    /// Compare the CPU time per operation with another build
    Versus(versus::Options),
}

#[tokio::main]
async fn main() -> ExitCode {
    let Cli { suite } = Cli::parse();
    if cfg!(debug_assertions) {
        eprintln!("this is not an optimized build, so rates and delays are meaningless");
    }
    let ended = match suite {
        Suite::Fleet(options) => until_interrupted(fleet::run(&options)).await,
        Suite::Scale(options) => scale::run(&options).await,
        Suite::Versus(options) => until_interrupted(versus::run(&options)).await,
    };
    ended.map_or_else(
        |why| {
            eprintln!("error: {why}");
            ExitCode::FAILURE
        },
        |()| ExitCode::SUCCESS,
    )
}

/// Runs `work` until it finishes or the user presses Ctrl-C. On Ctrl-C, `work` is dropped, which
/// stops the nodes that it started.
async fn until_interrupted(work: impl Future<Output = Result<(), String>>) -> Result<(), String> {
    tokio::select! {
        biased;
        Ok(()) = ctrl_c() => Err("interrupted".into()),
        ended = work => ended,
    }
}

/// Prints a line to stdout. Ignores errors, so that the JSON file is still written if stdout is
/// closed.
fn print_line(text: &str) {
    let _ = writeln!(io::stdout(), "{text}");
}
