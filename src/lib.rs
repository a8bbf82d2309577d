//! The `roster` binary, which combines the node and the client commands. `serve` and `dev` run
//! nodes; `config`, `completion` and `man` work offline; all other commands are clients of a
//! running cluster.

mod backup;
mod config;

use std::ffi::c_long;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use roster_cli::commands::completion::{Completion, ManPages};
use roster_cli::dev::{DEBUG_BUILD_TARGET, DEBUG_BUILD_WARNING};
use roster_cli::show::output::{FAILED, USAGE, exit, fail};
use roster_cli::supervise::shutdown;
use roster_server::config::variables::{own_names, unknown_variables};
use roster_server::config::{Config, ConfigError, Settings};
use roster_server::disk::owner;
use roster_server::node::start;
use roster_server::node::start::Ended;
use roster_server::runtime::process;
use roster_server::runtime::{RuntimeHandles, Threads};
use roster_storage::volume::FileSystem;

/// The global allocator. A node allocates and frees many small records, which takes half as much
/// CPU time with mimalloc as with glibc's allocator (docs/reference/performance.md).
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Freed ranges of at least this size go back to the system at once, instead of after a few seconds.
/// It is the size of mimalloc's pages for objects of 10 to 80 KiB. Otherwise such a page is reused while
/// all of it is resident, even for a single object, and a node's memory rises for more than a year.
const PURGE_AT_ONCE_KIB: c_long = 512;

/// A replicated service registry: instances, locks, elections, hash rings and shards
#[derive(Debug, Parser)]
#[command(name = "roster", version, max_term_width = 100)]
#[command(after_help = "To try Roster, run `roster dev`.
For exit codes and environment variables, see `roster man`.
If you installed Roster from a package, the docs are in /usr/share/doc/roster/docs.")]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run one node of a cluster
    ///
    /// Requires --node-id, --data-dir, and either --cluster or --join. To listen on any address
    /// other than 127.0.0.1, a node also needs --certs or --allow-unauthenticated. To try out
    /// Roster, use `roster dev` instead.
    ///
    /// Each option can also be set in the --config file, with underscores instead of hyphens: for
    /// example, --node-id becomes node_id. Durations are written as 250ms, 30s, 5m, 2h or 7d.
    /// Boolean options are written as --eureka or --eureka=false.
    #[command(
        after_help = "Example: roster serve --node-id 1 --data-dir /var/lib/roster --certs certs/1 \\
    --cluster 1=a:7500,2=b:7500,3=c:7500 --listen 0.0.0.0:7400 --peer-listen 0.0.0.0:7500"
    )]
    Serve(Box<Serve>),
    #[command(flatten)]
    Client(roster_cli::Command),
    /// Write a backup of the cluster, or check a backup
    ///
    /// The backup is one file with the whole state: instances, documents, locks and the hashes of
    /// access tokens. The event history and TLS keys are not included. `roster serve --restore`
    /// creates a new cluster from the file. Writing a backup needs the grant `admin *`.
    Backup(backup::Backup),
    /// Check or show the settings that `roster serve` would use
    Config(Box<config::Config>),
    /// Print a completion script for a shell
    Completion(Completion),
    /// Print man pages
    #[command(name = "man")]
    ManPages(ManPages),
}

#[derive(Debug, clap::Args)]
struct Serve {
    /// TOML file with settings; environment variables and flags override it
    #[arg(long, env = "ROSTER_CONFIG", value_name = "FILE")]
    config: Option<PathBuf>,
    #[command(flatten)]
    settings: Settings,
}

impl Serve {
    /// Reads the settings file, if `--config` names one.
    fn file(&self) -> Result<Settings, ConfigError> {
        self.config.as_deref().map_or_else(|| Ok(Settings::default()), Settings::from_file)
    }
}

/// Parses the command line and runs the command. Exit codes: 0 success, 1 failure, 2 invalid
/// setting or argument, 3 not found, 4 conflict, 5 no leader or timeout, 6 too few healthy instances
/// for a drain. Commands that run a child process exit with its exit code.
pub fn main() -> ExitCode {
    mimalloc::option_set(mimalloc::sys::mi_option_arena_purge_immediate_size, PURGE_AT_ONCE_KIB);
    let code = run();
    roster_logging::flush();
    code
}

fn run() -> ExitCode {
    let matches = Cli::command().get_matches();
    let cli = Cli::from_arg_matches(&matches).unwrap_or_else(|e| e.exit());
    if !matches!(&cli.command, Command::Client(command) if command.spawns_user_command()) {
        process::raise_file_limit();
    }
    match cli.command {
        Command::Serve(serve) => match settings(*serve) {
            Ok(config) => serve_node(config),
            Err(code) => code,
        },
        Command::Client(command) => command.run(),
        Command::Backup(backup) => roster_cli::run(None, backup.run()),
        Command::Config(config) => exit(config.run(&matches)),
        Command::Completion(completion) => exit(completion.run(Cli::command())),
        Command::ManPages(pages) => exit(pages.run(Cli::command())),
    }
}

/// Resolves a node's settings and starts logging. On failure, prints the error and returns the exit
/// code.
fn settings(serve: Serve) -> Result<Config, ExitCode> {
    let file = serve.file().map_err(|e| fail(USAGE, &e))?;
    let mut settings = serve.settings.over(file);
    settings.start_logging().map_err(|e| fail(USAGE, &e))?;
    for warning in unknown_variables(own_names()) {
        tracing::warn!("{warning}");
    }
    settings.resolve().map_err(|e| fail(USAGE, &e))
}

/// Runs a node on dedicated threads, and returns the process exit code when the node stops.
fn serve_node(config: Config) -> ExitCode {
    if let Err(e) = owner::require_owner(&config.data_dir) {
        return fail(USAGE, &e);
    }
    if cfg!(debug_assertions) {
        tracing::warn!(target: DEBUG_BUILD_TARGET, "{DEBUG_BUILD_WARNING}");
    }
    process::make_files_private();
    match Threads::start(config.threads) {
        Ok(threads) => {
            let runtimes = threads.runtimes();
            threads.run(run_node(config, runtimes))
        }
        Err(e) => fail(FAILED, &format!("cannot start the node's threads: {e}")),
    }
}

async fn run_node(config: Config, runtimes: RuntimeHandles) -> ExitCode {
    let stop = match shutdown::on_signal() {
        Ok(stop) => stop,
        Err(e) => return fail(FAILED, &format!("cannot listen for signals: {e}")),
    };
    match start::run(config, Arc::new(FileSystem), runtimes, stop).await {
        Ok(Ended::Stopped) => ExitCode::SUCCESS,
        Ok(Ended::ToReturnAsNewDisk) => {
            let e = process::restart();
            fail(FAILED, &format!("cannot restart this process: {e}; start the node again"))
        }
        // `deploy/roster.service` does not restart the node after this exit code.
        Err(e) if e.outlasts_restart() => fail(USAGE, &e),
        Err(e) => fail(FAILED, &e),
    }
}
