//! The commands that call a cluster, a cluster in one terminal (`roster dev`) and its demo.
//!
//! `roster serve` and `roster bench` are in other packages; the program that has them all is
//! `src/commands.rs` of the package `roster`.

mod app;
pub mod cert;
pub mod child_guard;
mod cluster;
pub mod completion;
pub mod connection;
mod demo;
pub mod dev;
mod diagnose;
mod election;
pub mod event_lines;
mod events;
mod files;
mod health;
mod instance;
mod lists;
mod lock;
mod login;
mod node;
pub mod nodes;
pub mod output;
mod program;
pub mod progress;
mod ring;
mod run_locked;
mod service;
mod session;
mod shards;
pub mod shutdown;
mod survey;
mod table;
mod token;
mod top;
mod watch;

use std::process::ExitCode;

use crate::output::{CommandError, exit};

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Run a cluster on this machine for trying Roster out
    Dev(dev::Dev),
    /// Run a demo: workers share shards while some of them crash
    Demo(demo::Demo),
    /// Show, create and delete apps and their documents
    App(app::App),
    /// Show, register, drain and deregister instances
    Instance(instance::Instance),
    /// Open, renew, show and close sessions
    Session(session::Session),
    /// Show the current state, then every change, until Ctrl-C
    ///
    /// If the connection breaks, the watch continues on the next node without losing changes, and
    /// reports that on standard error.
    Watch(watch::Watch),
    /// Show a live overview of nodes, instances, apps, shard sets and events
    ///
    /// Keys: q quits, p pauses, s changes the order of the apps, n switches to another node, Tab
    /// selects a section and the arrow keys scroll it.
    Top(top::Top),
    /// Show past changes and their reasons
    ///
    /// The changes come from the history that the answering node keeps on its disk.
    Events(events::Events),
    /// Show which worker owns a key on an app's hash ring; create and delete rings
    Ring(ring::Ring),
    /// Show which worker holds which shard; create and change shard sets
    ///
    /// A shard is a unit of work, and there is one for each registered instance. For example, a shard
    /// set divides the polling of 1,000 instances among 10 workers.
    Shards(shards::Shards),
    /// Run a command while holding a lock; show, acquire and release locks
    Lock(lock::Lock),
    /// Run a command while being the elected leader; show and watch leaders
    Election(election::Election),
    /// Show the nodes, the leader and active alarms; control evictions
    Cluster(cluster::Cluster),
    /// List and remove nodes, choose the leader, and prepare a node for maintenance
    ///
    /// To add a node, start it with `roster serve --join`.
    Node(node::Node),
    /// Create and show certificates for the nodes
    Cert(cert::Cert),
    /// Create, show, replace and revoke tokens
    Token(token::TokenCommands),
    /// Store the address of a cluster and a token for all further commands
    ///
    /// The token is read from the terminal, or from standard input. It is stored in
    /// ~/.config/roster/login.toml, which only its owner can read.
    Login(login::LoginCommand),
    /// Delete what `roster login` stored
    Logout,
    /// Show the name and the grants of the token in use
    Whoami(token::Whoami),
    /// Show the OpenStack services that are registered
    Service(service::Service),
    /// Find out what is wrong with a cluster, and collect all information in one file
    ///
    /// Asks all nodes, shows the most likely causes with the next step for each, and writes all answers
    /// into one file: states, metrics, settings, log lines and recent changes. The file names apps,
    /// instances and addresses, but contains no tokens, metadata, payloads or documents. In a secured
    /// cluster, settings and log lines need a token with the grant `admin *`.
    Diagnose(diagnose::Diagnose),
    /// Check whether each of the given nodes is ready
    Health(health::Health),
    /// Run a command that is killed when its parent process ends
    #[command(hide = true)]
    RunFor(child_guard::RunFor),
    /// Kill this process group when standard input ends
    #[command(hide = true)]
    GuardGroup(child_guard::GuardGroup),
}

impl Command {
    /// Runs the command to its end. If it fails, prints the reason. Returns the exit code.
    pub fn run(self) -> ExitCode {
        match self {
            Self::RunFor(run) => run.run(),
            Self::Health(health) => run(Some(1), health.run()),
            Self::Diagnose(diagnose) => run(None, diagnose.run()),
            Self::GuardGroup(guard) => run(Some(1), guard.run()),
            Self::Dev(dev) => run(None, dev::run(dev)),
            Self::Demo(demo) => run(None, demo::run(demo)),
            Self::App(app) => run(None, app.run()),
            Self::Instance(instance) => run(None, instance.run()),
            Self::Session(session) => run(None, session.run()),
            Self::Watch(watch) => run(None, watch.run()),
            Self::Top(top) => run(None, top.run()),
            Self::Events(events) => run(None, events.run()),
            Self::Ring(ring) => run(None, ring.run()),
            Self::Shards(shards) => run(None, shards.run()),
            Self::Lock(lock) => run(None, lock.run()),
            Self::Election(election) => run(None, election.run()),
            Self::Cluster(cluster) => run(None, cluster.run()),
            Self::Node(node) => run(None, node.run()),
            Self::Cert(cert) => exit(cert.run()),
            Self::Token(token) => run(None, token.run()),
            Self::Login(login) => run(None, login.run()),
            Self::Logout => exit(login::log_out()),
            Self::Whoami(whoami) => run(None, whoami.run()),
            Self::Service(service) => run(None, service.run()),
        }
    }
}

/// Runs a command on `threads` threads, by default one per core.
pub fn run(
    threads: Option<usize>,
    command: impl Future<Output = Result<(), CommandError>>,
) -> ExitCode {
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    if let Some(threads) = threads {
        runtime.worker_threads(threads);
    }
    match runtime.enable_all().build() {
        Ok(runtime) => exit(runtime.block_on(command)),
        Err(e) => exit(Err(CommandError::Failed(format!("cannot start the runtime: {e}")))),
    }
}
