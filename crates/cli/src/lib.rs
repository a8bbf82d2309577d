//! The client commands of `roster`, the local test cluster (`roster dev`) and `roster demo`.
//!
//! The package `roster` joins them with `roster serve` into one program.
//!
//! The directories depend one way: `demo` on `dev`, that on `commands`, those on `connect` and
//! `supervise`, and all on `show`.

pub mod commands;
pub mod connect;
mod demo;
pub mod dev;
mod files;
pub mod show;
pub mod supervise;

use std::process::ExitCode;

use crate::commands::{
    agent, app, cert, cluster, diagnose, election, events, health, host, instance, lock, login,
    node, nova, ring, run_service, session, shards, token, watch,
};
use crate::show::output::{CommandError, Running, USAGE, exit, fail};
use crate::supervise::child_guard;

const SERVICES_ARE_APPS: &str = "a service is called an app here. `roster app list` shows them, \
    `roster instance list APP` shows the instances of one, and `roster instance register` or \
    `roster run` adds an instance";

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Run a cluster on this machine for trying Roster out
    ///
    /// Starts the nodes and an agent with DNS, prints their addresses, and runs until Ctrl-C. Other commands use the
    /// default ports of this cluster, unless --endpoint, the environment or `roster login` selects
    /// another cluster.
    Dev(dev::Dev),
    /// Run a demo: workers share out work and take over from a worker that crashes
    ///
    /// The demo first plays this scenario. Then it makes random changes until Ctrl-C, so that the
    /// web dashboard has something to show; it prints the dashboard's address. At the end, it
    /// deletes everything that it created.
    ///
    /// The demo uses the same cluster as other commands (see --endpoint). If none is configured and
    /// `roster dev` is not running, it starts a temporary cluster.
    Demo(demo::Demo),
    /// Run a program, and keep it registered with the result of its health checks
    ///
    /// The service is registered as starting, and is healthy once its checks pass. On SIGTERM or
    /// Ctrl-C it is drained, gets the signal, and is deregistered when it has ended. The exit code
    /// is that of the program. Without a program, this does the same for a service that runs already.
    ///
    /// Other signals are passed on at once, and orphans are reaped, so a container needs no other
    /// init. A systemd unit needs KillMode=mixed.
    #[command(
        after_help = "Example: roster run pay --port 8080 --check http://127.0.0.1:8080/health -- ./pay"
    )]
    Run(Box<run_service::RunService>),
    /// Check and register the services of this host; serve Consul's clients and DNS
    ///
    /// Services come from --file, or register themselves as they would with Consul's agent. While
    /// no node answers, the checks go on, and DNS and reads are answered from what the agent knew.
    /// On SIGTERM or Ctrl-C, its services are deregistered.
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
    /// Open, renew, show and close sessions
    ///
    /// A session is a lease that heartbeats renew. Instances, locks and election candidates belong
    /// to a session, and are removed when the session expires or is closed.
    Session(session::Session),
    /// Print apps, instances, locks and other objects, then every change to them until Ctrl-C
    ///
    /// After a disconnect, the watch resumes on another node without losing changes, and prints a
    /// notice to standard error. --app, --lock and --election add up: you get the changes of each
    /// one that you name.
    Watch(watch::Watch),
    /// Show past changes and their reasons
    ///
    /// Each node keeps its own history of changes, by default for 7 days. So the oldest changes may
    /// differ between nodes.
    Events(events::Events),
    /// Show which worker owns a key on an app's hash ring; create and delete rings
    ///
    /// A ring maps any key to one of the app's live instances, called workers, by consistent
    /// hashing. When a worker joins or leaves, most keys keep their owner.
    Ring(ring::Ring),
    /// Show which worker holds which shard; create and change shard sets
    ///
    /// A shard set divides work among workers: for example, 10 workers share the polling of 1,000
    /// registered instances. Each polled instance is a shard, and is assigned to one worker. The
    /// workers register as instances of an app of their own. To divide arbitrary keys instead, see
    /// `roster ring`.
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
    /// Show the nodes, the leader and problems; control the removal of expired instances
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
    /// The token is read from the terminal, or from standard input; `roster token create` makes
    /// one. Everything is stored in ~/.config/roster/login.toml, which only its owner can read.
    Login(login::LoginCommand),
    /// Delete the addresses and token that `roster login` stored; the token stays valid
    Logout,
    /// Show the name and the grants (permissions) of the access token in use
    Whoami(token::Whoami),
    /// Show the services of OpenStack Nova
    Nova(nova::Nova),
    /// Say where services are, to those who look for them under this name
    #[command(hide = true, alias = "services", disable_help_flag = true)]
    Service {
        #[arg(allow_hyphen_values = true)]
        ignored: Vec<String>,
    },
    /// Diagnose a cluster, and write a file for a bug report
    ///
    /// Queries all nodes and prints the most likely problems, each with what to do next. The file
    /// has the nodes' states, metrics, settings, log lines and recent changes. App names, instance
    /// ids and addresses appear in it. Tokens, documents and the data that instances attach (such
    /// as metadata) do not. In a secured cluster, collecting settings and log lines needs a token
    /// with the grant `admin *`.
    Diagnose(diagnose::Diagnose),
    /// Check whether nodes are ready to serve requests
    ///
    /// A node is ready if it reaches a leader, has caught up with it, can write to disk and is not
    /// drained. Each address in --endpoint is checked. The exit code is 0 only if all of these
    /// nodes are ready.
    Health(health::Health),
    /// Run a command that is killed when its parent process ends
    #[command(hide = true)]
    RunFor(child_guard::RunFor),
    /// Kill this process group when standard input ends
    #[command(hide = true)]
    GuardGroup(child_guard::GuardGroup),
}

impl Command {
    /// Returns whether the command may start a program of the user, which inherits its limits.
    pub fn starts_program(&self) -> bool {
        matches!(self, Self::Run(_) | Self::Lock(_) | Self::Election(_) | Self::RunFor(_))
    }

    /// Runs the command to its end. If it fails, prints the reason. Returns the exit code.
    pub fn run(self) -> ExitCode {
        match self {
            Self::RunFor(run) => run.run(),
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
            Self::Session(session) => run(None, session.run()),
            Self::Watch(watch) => run(None, watch.run()),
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

fn run_boxed(threads: Option<usize>, command: Running<'_>) -> ExitCode {
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    if let Some(threads) = threads {
        runtime.worker_threads(threads);
    }
    match runtime.enable_all().build() {
        Ok(runtime) => {
            let code = exit(runtime.block_on(command));
            // A look-up of a name may still hang, and nothing can end it.
            runtime.shutdown_timeout(std::time::Duration::from_secs(1));
            code
        }
        Err(e) => exit(Err(CommandError::Failed(format!("cannot start the runtime: {e}")))),
    }
}
