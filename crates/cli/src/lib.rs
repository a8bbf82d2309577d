//! The client commands of `roster`, the local test cluster (`roster dev`) and `roster demo`.
//!
//! The `roster` package combines these commands with `roster serve` into one binary.
//!
//! Module dependencies point one way: `demo` depends on `dev`, `dev` on `commands`, and `commands`
//! on `connect` and `supervise`. All of them depend on `show`.

pub mod commands;
pub mod connect;
mod demo;
pub mod dev;
mod files;
pub mod show;
pub mod supervise;

use std::process::ExitCode;

use crate::commands::{
    agent, app, cert, cluster, diagnose, election, events, health, host, instance, kv, lock, login,
    node, nova, prune, ring, run_service, session, shards, token, watch,
};
use crate::show::output::{CommandError, CommandFuture, USAGE, exit, fail};
use crate::supervise::child_guard;

const SERVICES_ARE_APPS: &str = "Roster calls a service an app. `roster app list` shows all apps, \
    `roster instance list APP` shows an app's instances, and `roster instance register` or \
    `roster run` adds an instance";

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Run a local cluster for trying out Roster
    ///
    /// Starts the nodes and an agent that serves DNS, prints their addresses, and runs until
    /// Ctrl-C. Other commands connect to this cluster's default ports, unless you select another
    /// cluster with --endpoint, environment variables or `roster login`.
    Dev(dev::Dev),
    /// Run a demo in which workers share work and take over from a worker that crashes
    ///
    /// The demo first runs a scripted part that simulates the crash. Then it prints the address of
    /// the web dashboard and makes random changes until Ctrl-C, so that the dashboard has something
    /// to show. On exit, the demo deletes everything that it created.
    ///
    /// The demo uses the same cluster as other commands (see --endpoint). If none is configured and
    /// `roster dev` is not running, it starts a temporary cluster.
    Demo(demo::Demo),
    /// Run a command, register it as a service, and report the results of its health checks
    ///
    /// The service is registered in the state `starting`, and becomes healthy once its checks pass.
    /// On SIGTERM or Ctrl-C, roster takes the service out of rotation (drains it) and forwards the
    /// signal. When the command has exited, roster deregisters the service and exits with the same
    /// code. If no command is given, roster registers and checks a service that is already running.
    ///
    /// Other signals are forwarded immediately, and orphaned processes are reaped, so a container
    /// needs no separate init process. In a systemd unit, set KillMode=mixed.
    #[command(
        after_help = "Example: roster run pay --port 8080 --check http://127.0.0.1:8080/health -- ./pay"
    )]
    Run(Box<run_service::RunService>),
    /// Register and health-check the services on this host; serve DNS and the Consul agent API
    ///
    /// Services are defined in --file, or register themselves as they would with a Consul agent. If
    /// no node is reachable, health checks continue, and DNS queries and reads are served from the
    /// agent's cache. On SIGTERM or Ctrl-C, the agent deregisters its services.
    #[command(
        after_help = "Example: roster agent --file agent.toml --dns 127.0.0.1:8600 --dns-app '*'"
    )]
    Agent(Box<agent::AgentCommand>),
    /// Show, create and delete apps (services) and their JSON documents
    ///
    /// An app is a named group of instances, like a service in other registries. Its policy has
    /// settings such as the default TTL (time to live) of its instances. A document is a small JSON
    /// value stored with an app, such as configuration.
    App(app::App),
    /// Show, register, drain and deregister instances
    ///
    /// An instance is a member of an app, usually one running process, with an id, an address and
    /// metadata. If it sends no heartbeat for its TTL (time to live), the cluster evicts (removes)
    /// it.
    Instance(instance::Instance),
    /// List, show, drain and resume hosts
    ///
    /// A host is a machine on which `roster agent` or `roster run` runs.
    Host(host::Host),
    /// Remove the drains and maintenance of hosts and instances that are gone
    ///
    /// A drained host stays drained while it is down, and an instance stays in maintenance while it
    /// is not registered, because both may come back. The cluster never ends these by itself. This
    /// command lists them, and asks before it removes them.
    #[command(after_help = "Example: roster prune --older-than 30d --dry-run")]
    Prune(prune::Prune),
    /// Open, renew, show and close sessions
    ///
    /// A session is a lease that heartbeats renew. Instances, locks and election candidates belong
    /// to a session, and are removed when the session expires or is closed.
    Session(session::Session),
    /// Print apps, instances, locks and other objects, then every change to them until Ctrl-C
    ///
    /// After a disconnect, the watch resumes on another node without losing changes, and prints a
    /// notice to standard error. --app, --lock and --election can be combined: changes to any of
    /// the named objects are shown.
    Watch(watch::Watch),
    /// Show past changes and their reasons
    ///
    /// Each node keeps its own history of changes, by default for 7 days, so the oldest available
    /// changes may differ between nodes.
    Events(events::Events),
    /// Show which worker owns a key on an app's hash ring; create and delete rings
    ///
    /// A ring maps any key to one of the app's live instances, called workers, by consistent
    /// hashing. When a worker joins or leaves, most keys keep their owner.
    Ring(ring::Ring),
    /// Show which worker holds which shard; create and change shard sets
    ///
    /// A shard set divides work among workers. For example, 10 workers can share the job of polling
    /// 1,000 registered instances. Each polled instance is a shard, and is assigned to one worker.
    /// The workers themselves register as instances of a separate app. To distribute arbitrary keys
    /// among workers, use `roster ring` instead.
    Shards(shards::Shards),
    /// Run a command while holding a lock; show, acquire and release locks
    ///
    /// Each holder of a lock gets a fencing token: a number that is higher for later holders, so
    /// that other systems can reject requests from an earlier holder.
    Lock(lock::Lock),
    /// Run a command as the leader of an election; show elections
    ///
    /// An election picks one leader among your own processes; the other candidates wait in a queue.
    /// For the leader of the Roster cluster itself, see `roster node lead`.
    Election(election::Election),
    /// Read, write, import and export the keys of the key-value store
    ///
    /// Keys hold small values for configuration and coordination. They have grants of their own:
    /// `read-keys` and `write-keys`.
    Kv(kv::Kv),
    /// Show the cluster's nodes, leader and problems; control the removal of expired instances
    Cluster(cluster::Cluster),
    /// List and remove nodes, choose the leader, and prepare a node for maintenance
    ///
    /// To add a node, start it with `roster serve --join`.
    Node(node::Node),
    /// Create and show TLS certificates for the nodes
    Cert(cert::Cert),
    /// Create, show, rotate and revoke access tokens
    Token(token::TokenCommands),
    /// Store a cluster's addresses, CA file and access token as the default for later commands
    ///
    /// The token is read from the terminal or from standard input. To create a token, use
    /// `roster token create`. The settings are stored in ~/.config/roster/login.toml, which only
    /// you can read.
    Login(login::LoginCommand),
    /// Delete the addresses and token that `roster login` stored; the token stays valid
    Logout,
    /// Show the name and the grants (permissions) of the access token in use
    Whoami(token::Whoami),
    /// List the registered OpenStack Nova services
    Nova(nova::Nova),
    /// Print a hint that Roster calls services "apps", with the commands to use instead
    #[command(hide = true, alias = "services", disable_help_flag = true)]
    Service {
        #[arg(allow_hyphen_values = true)]
        ignored: Vec<String>,
    },
    /// Diagnose a cluster and this host, and write a file for a bug report
    ///
    /// Queries all nodes and prints the most likely problems, each with what to do next. The file
    /// contains the nodes' status, metrics, settings, log lines and recent changes. It includes app
    /// names, instance ids and addresses, but no tokens, documents or data attached to instances
    /// (such as metadata). In a secured cluster, collecting settings and log lines requires a token
    /// with the grant `admin *`.
    ///
    /// It also has the agent on this host check itself and its path to each node. That needs no
    /// credentials.
    Diagnose(diagnose::Diagnose),
    /// Check whether nodes are ready to serve requests
    ///
    /// A node is ready if it can reach the leader, has caught up with the leader, can write to disk
    /// and is not drained. Each address in --endpoint is checked. The exit code is 0 only if all of
    /// these nodes are ready.
    Health(health::Health),
    /// Run a command that is killed when its parent process exits
    #[command(hide = true)]
    RunFor(child_guard::RunFor),
    /// Run a command until the latest deadline on standard input
    #[command(hide = true)]
    RunLeased(supervise::leased_command::RunLeased),
    /// Kill this process group when standard input is closed
    #[command(hide = true)]
    GuardGroup(child_guard::GuardGroup),
}

impl Command {
    /// Returns whether this subcommand may start a user-supplied command as a child process. Such a
    /// child would inherit the resource limits of this process.
    pub fn spawns_user_command(&self) -> bool {
        matches!(
            self,
            Self::Run(_) | Self::Lock(_) | Self::Election(_) | Self::RunFor(_) | Self::RunLeased(_)
        )
    }

    /// Runs the command to completion, prints the error if it fails, and returns the exit code.
    pub fn run(self) -> ExitCode {
        match self {
            Self::RunFor(run) => run.run(),
            Self::RunLeased(leased) => run(Some(1), leased.run()),
            Self::Health(health) => run(Some(1), health.run()),
            Self::Diagnose(diagnose) => run(None, diagnose.run()),
            Self::GuardGroup(guard) => exit(guard.run()),
            Self::Dev(dev) => run(None, dev::run(dev)),
            Self::Demo(demo) => run(None, demo::run(demo)),
            Self::Run(service) => run(Some(1), service.run()),
            Self::Agent(agent) => run(Some(1), agent.run()),
            Self::App(app) => run(None, app.run()),
            Self::Instance(instance) => run(None, instance.run()),
            Self::Host(host) => run(None, host.run()),
            Self::Prune(prune) => run(None, prune.run()),
            Self::Session(session) => run(None, session.run()),
            Self::Watch(watch) => run(None, watch.run()),
            Self::Events(events) => run(None, events.run()),
            Self::Ring(ring) => run(None, ring.run()),
            Self::Shards(shards) => run(None, shards.run()),
            Self::Lock(lock) => run(None, lock.run()),
            Self::Election(election) => run(None, election.run()),
            Self::Kv(kv) => run(None, kv.run()),
            Self::Cluster(cluster) => run(None, cluster.run()),
            Self::Node(node) => run(None, node.run()),
            Self::Cert(cert) => exit(cert.run()),
            Self::Token(token) => run(None, token.run()),
            Self::Login(login) => run(None, login.run()),
            Self::Logout => exit(login::log_out()),
            Self::Whoami(whoami) => run(None, whoami.run()),
            Self::Nova(nova) => run(None, nova.run()),
            Self::Service { .. } => fail(USAGE, &SERVICES_ARE_APPS),
        }
    }
}

/// Runs `command` on a new tokio runtime with `threads` worker threads, by default one per core.
/// Prints the error, if any, and returns the exit code.
pub fn run(
    threads: Option<usize>,
    command: impl Future<Output = Result<(), CommandError>>,
) -> ExitCode {
    run_boxed(threads, Box::pin(command))
}

fn run_boxed(threads: Option<usize>, command: CommandFuture<'_>) -> ExitCode {
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    if let Some(threads) = threads {
        runtime.worker_threads(threads);
    }
    match runtime.enable_all().build() {
        Ok(runtime) => {
            let code = exit(runtime.block_on(command));
            // A DNS lookup may still be blocked, and cannot be cancelled.
            runtime.shutdown_timeout(std::time::Duration::from_secs(1));
            code
        }
        Err(e) => exit(Err(CommandError::Failed(format!("cannot start the runtime: {e}")))),
    }
}
