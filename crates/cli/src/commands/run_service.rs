//! `roster run`: runs an agent for a single service, and optionally starts the service's process,
//! or one process for each of its shards.

mod shards;

use std::ffi::OsString;
use std::path::PathBuf;
use std::pin::pin;
use std::process::ExitStatus;

use roster_agent::file::Definitions;
use roster_agent::{Agent, Check, Service};
use roster_client::{Health, HealthStatus};
use roster_registry::duration::Span;
use rustix::process::Signal;
use tokio::time::{Instant, sleep};

use crate::commands::agent::HostOptions;
use crate::commands::instance::key_and_value;
use crate::show::output::CommandError;
use crate::supervise::executable::check_command;
use crate::supervise::family::reaping;
use crate::supervise::process::{Process, SignalTarget, exit_with};
use crate::supervise::shutdown::{DEBOUNCE, ReceivedSignal, STOPS, Signals};
use shards::ShardOptions;

#[derive(Debug, clap::Args)]
pub struct RunService {
    /// App that the service belongs to
    #[arg(value_name = "APP")]
    app: String,
    /// Port that the service listens on
    #[arg(long, default_value_t = 0, value_name = "PORT", hide_default_value = true)]
    port: u16,
    /// Id of the service on this host [default: APP-PORT]
    #[arg(long, value_name = "ID")]
    id: Option<String>,
    /// Version of the service's software
    #[arg(long, default_value = "", value_name = "TEXT", hide_default_value = true)]
    version: String,
    /// Load-balancing weight, from 1 to 1,024. A service with a higher weight gets more requests,
    /// hash ring keys and shards [default: 1]
    #[arg(long, value_name = "NUMBER")]
    weight: Option<u16>,
    /// Metadata entry; can be repeated
    #[arg(long, value_name = "KEY=VALUE", value_parser = key_and_value)]
    metadata: Vec<(String, String)>,
    /// Tag that DNS and Consul clients can filter by; can be repeated
    #[arg(long = "tag", value_name = "TAG")]
    tags: Vec<String>,
    /// On shutdown, wait up to this long for all clients that watch the app to see that the service
    /// is draining (being taken out of service), and for its shards to be handed over. SIGTERM is
    /// sent to the command only after this wait. Use 0s to disable the wait. Docker allows a
    /// container 10 s to stop, so the default of 7s leaves the command 3 s to exit
    #[arg(long, default_value = "7s", value_name = "DURATION")]
    drain_wait: Span,
    /// Additional delay after --drain-wait, for callers that do not subscribe to updates, such as
    /// DNS caches
    #[arg(long, default_value = "0s", value_name = "DURATION")]
    drain_for: Span,
    /// How long to wait for leftover child processes, such as a server launched by a start script,
    /// to stop after the command exits, and for the command of a shard to stop. After that they
    /// are killed
    #[arg(long, default_value = "30s", value_name = "DURATION")]
    stop_timeout: Span,
    /// Also forward signals to all processes that the command has started
    #[arg(long)]
    signal_all: bool,
    #[command(flatten)]
    host: HostOptions,
    /// Command to run, with its arguments. Omit it if the service is already running
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<OsString>,
    #[command(flatten)]
    shards: ShardOptions,
    #[command(flatten)]
    checks: CheckOptions,
}

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Health checks")]
struct CheckOptions {
    /// URL to check: http://…, https://…, tcp://HOST:PORT, grpc://HOST:PORT[/SERVICE], or grpcs://…
    /// for gRPC with TLS; can be repeated. Without any checks, the service is healthy as long as
    /// this command runs
    #[arg(long, value_name = "URL")]
    check: Vec<String>,
    /// Shell command to run as a check, which passes if it exits with status 0; can be repeated
    #[arg(long, value_name = "COMMAND")]
    check_command: Vec<String>,
    /// Comma-separated status codes that an HTTP check accepts [default: 200 to 299]
    #[arg(long, value_name = "STATUSES", value_delimiter = ',', requires = "check")]
    check_status: Vec<u16>,
    /// String that the response body of an HTTP check must contain
    #[arg(long, value_name = "TEXT", requires = "check")]
    check_contains: Option<String>,
    /// Do not verify the server's TLS certificate in checks
    #[arg(long, requires = "check")]
    check_skip_verify: bool,
    /// PEM file with the CA certificates to trust in health checks, instead of the system's CAs
    #[arg(long, value_name = "FILE", requires = "check", conflicts_with = "check_skip_verify")]
    check_ca_file: Option<PathBuf>,
    /// PEM file with the TLS client certificate to use for health checks
    #[arg(long, value_name = "FILE", requires_all = ["check", "check_key_file"])]
    check_cert_file: Option<PathBuf>,
    /// PEM file with the private key for --check-cert-file
    #[arg(long, value_name = "FILE", requires = "check_cert_file")]
    check_key_file: Option<PathBuf>,
    /// Follow redirects in an HTTP check
    #[arg(long, requires = "check")]
    check_follow_redirects: bool,
    /// Interval between runs of each check [default: 5s]
    #[arg(long, value_name = "DURATION")]
    check_interval: Option<Span>,
    /// Timeout for each run of a check [default: 2s]
    #[arg(long, value_name = "DURATION")]
    check_timeout: Option<Span>,
    /// Maximum random delay added to each check interval [default: a tenth of the interval]
    #[arg(long, value_name = "DURATION")]
    check_jitter: Option<Span>,
    /// Number of consecutive passes that make the service healthy [default: 1]
    #[arg(long, value_name = "COUNT")]
    healthy_after: Option<u32>,
    /// Number of consecutive failures that make the service unhealthy [default: 2]
    #[arg(long, value_name = "COUNT")]
    unhealthy_after: Option<u32>,
}

impl CheckOptions {
    fn checks(&self) -> Vec<Check> {
        let common = Check {
            interval: self.check_interval,
            timeout: self.check_timeout,
            jitter: self.check_jitter,
            healthy_after: self.healthy_after,
            unhealthy_after: self.unhealthy_after,
            tls_skip_verify: self.check_skip_verify,
            ..Check::default()
        };
        let with_files = Check {
            ca_file: self.check_ca_file.clone(),
            cert_file: self.check_cert_file.clone(),
            key_file: self.check_key_file.clone(),
            ..common.clone()
        };
        let of_urls = self.check.iter().map(|url| match url.split_once("://") {
            Some(("tcp", address)) => Check { tcp: Some(address.into()), ..common.clone() },
            Some(("grpc", target)) => Check { grpc: Some(target.into()), ..common.clone() },
            Some(("grpcs", target)) => {
                Check { grpc: Some(target.into()), tls: true, ..with_files.clone() }
            }
            _ => Check {
                http: Some(url.clone()),
                status: self.check_status.clone(),
                contains: self.check_contains.clone(),
                follow_redirects: self.check_follow_redirects,
                ..with_files.clone()
            },
        });
        let of_commands = self.check_command.iter().map(|line| Check {
            command: vec!["sh".into(), "-c".into(), line.clone()],
            ..common.clone()
        });
        of_urls.chain(of_commands).collect()
    }
}

impl RunService {
    pub async fn run(self) -> Result<(), CommandError> {
        self.host.start_logging()?;
        let options = &self.checks;
        let checks = self.checks.checks();
        let names_files = options.check_ca_file.is_some() || options.check_cert_file.is_some();
        if names_files && checks.iter().all(|it| it.http.is_none() && !it.tls) {
            return Err(CommandError::usage(
                "--check-ca-file and --check-cert-file need a --check with https:// or grpcs://",
            ));
        }
        let id = self.id.clone().unwrap_or_else(|| format!("{}-{}", self.app, self.port));
        let service = Service {
            name: self.app.clone(),
            id: Some(id.clone()),
            port: self.port,
            version: self.version.clone(),
            weight: self.weight,
            metadata: self.metadata.iter().cloned().collect(),
            tags: self.tags.clone(),
            checks,
            ..Service::default()
        };
        service.validate().map_err(CommandError::usage)?;
        check_command(&self.command)?;
        let mut signals =
            if self.command.is_empty() { Signals::to_pass_on() } else { Signals::all() }?;
        let agent =
            self.host.start(format!("run {id}"), None, Vec::new(), Definitions::default())?;
        let ended = match &self.shards.shard_set {
            Some(set) => self.supervise_shards(set, &agent, service, &mut signals).await,
            None => self.supervise(&agent, service, &mut signals).await,
        };
        agent.stop().await;
        ended
    }

    async fn supervise(
        &self,
        agent: &Agent,
        service: Service,
        signals: &mut Signals,
    ) -> Result<(), CommandError> {
        let id = &service.id().to_owned();
        let reach = if self.signal_all { SignalTarget::All } else { SignalTarget::Command };
        let process = match &self.command[..] {
            [] => None,
            command => Some(Process::start(command, &[], reach).await?),
        };
        agent.set_services(vec![service]);
        let Some(mut process) = process else {
            // There is no child process to keep running, so it is safe to exit on a rejection.
            if let Some(rejection) = agent.flush(id).await {
                return Err(rejection.into());
            }
            wait_for_stop(signals).await;
            tokio::select! {
                () = self.drain(agent, id) => {}
                _ = signals.next() => {}
            }
            return Ok(());
        };
        let status = self.until_end(agent, id, &mut process, signals).await;
        // Workers that outlive their parent process would hold the port and block the next start.
        process.stop_rest(signals, self.stop_timeout.0).await;
        exit_with(status)
    }

    /// Forwards signals until the process exits. The first stop signal is held back until the drain
    /// has finished.
    async fn until_end(
        &self,
        agent: &Agent,
        id: &str,
        process: &mut Process,
        signals: &mut Signals,
    ) -> ExitStatus {
        let first = loop {
            tokio::select! {
                biased;
                caught = signals.caught() => {
                    if STOPS.contains(&caught.signal) {
                        break caught;
                    }
                    process.pass_on(caught);
                }
                status = process.wait() => {
                    warn_if_stopped_early(process).await;
                    // Record in the event history why the instance is going away.
                    agent.force_health(
                        id,
                        Health::new(HealthStatus::Unhealthy, format!("the process exited, {status}")),
                    );
                    agent.flush(id).await;
                    return status;
                }
            }
        };
        let began = Instant::now();
        let is_duplicate =
            |caught: &ReceivedSignal| caught.signal == first.signal && began.elapsed() < DEBOUNCE;
        let mut drained = pin!(self.drain(agent, id));
        let stop = loop {
            tokio::select! {
                biased;
                () = &mut drained => break first,
                _ = process.wait() => break first,
                caught = signals.caught() => match caught {
                    _ if is_duplicate(&caught) => {}
                    _ if STOPS.contains(&caught.signal) => break caught,
                    _ => process.pass_on(caught),
                },
            }
        };
        warn_if_stopped_early(process).await;
        process.pass_on(stop);
        loop {
            tokio::select! {
                status = process.wait() => return status,
                caught = signals.caught() => if !is_duplicate(&caught) {
                    process.pass_on(caught);
                },
            }
        }
    }

    /// Marks the service as draining, and waits until its subscribers have seen the change.
    async fn drain(&self, agent: &Agent, id: &str) {
        if self.drain_wait.0.is_zero() {
            agent.force_health(id, Health::new(HealthStatus::Draining, "asked to stop"));
            agent.flush(id).await;
        } else {
            match agent.drain(&self.app, id, self.drain_wait.0).await {
                Ok(drain) if drain.complete => {}
                Ok(drain) if !drain.workers.is_empty() => tracing::warn!(
                    waiting_for = drain.describe(),
                    "stopping, although the drain is not complete"
                ),
                Ok(drain) => tracing::warn!(
                    lagging = drain.describe(),
                    "stopping the command, although some clients that watch the app have not yet \
                     seen that the instance is out of service"
                ),
                Err(why) => {
                    tracing::warn!(error = %why, "stopping without waiting for the subscribers");
                }
            }
        }
        sleep(self.drain_for.0).await;
    }
}

/// Waits for a signal that ends a `roster run` without a command.
async fn wait_for_stop(signals: &mut Signals) {
    let stops = [Signal::TERM, Signal::INT, Signal::QUIT, Signal::HUP];
    while !stops.contains(&reaping(signals.next()).await) {}
}

async fn warn_if_stopped_early(process: &mut Process) {
    if process.was_stopped_by_others().await {
        tracing::warn!(
            "the stop signal was sent to all processes, including the command. Calls may have \
             failed, because the instance had not been taken out of service yet. In a systemd \
             unit, set KillMode=mixed"
        );
    }
}
