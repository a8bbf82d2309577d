//! `roster agent`: checks and registers the services of a host, and serves Consul's agent API, DNS
//! and xDS.

use std::future::pending;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream, ToSocketAddrs, UdpSocket};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use roster_agent::{Agent, AgentError, Remote, Settings, consul, dns, file, status, xds};
use roster_client::Token;
use roster_logging::LogFormat;
use roster_registry::duration::Span;
use roster_wire::consul::datacenter_name;
use rustix::process::Signal;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::connect::connection::{Connection, ConnectionOptions};
use crate::show::output::{CommandError, print, start_logging};
use crate::supervise::family::reaping;
use crate::supervise::shutdown::Signals;

/// An address used to find the local IP address on the default route. It is reserved for
/// documentation (RFC 5737), so no other route should match it.
const FAR_AWAY: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), 9);

/// Interval at which the agent checks that the host still has the address that the agent has chosen.
const ADDRESS_CHECKED_EVERY: Duration = Duration::from_secs(5);

/// Timeout for the connection that shows whether a new address of the host reaches a node.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// Interval at which `--wait-for-ports` retries binding a port.
const PORTS_TRIED_EVERY: Duration = Duration::from_millis(100);

#[derive(Debug, clap::Args)]
pub struct AgentCommand {
    /// File or directory that defines services and their checks (*.toml, or Consul's *.json and
    /// *.hcl). Reloaded on SIGHUP; can be repeated
    #[arg(long, value_name = "PATH")]
    file: Vec<PathBuf>,
    /// Validate the service files, list any settings that are ignored, and exit
    #[arg(long, requires = "file")]
    validate: bool,
    #[command(flatten)]
    host: HostOptions,
    /// Directory for persisting registrations, check results and the cache across restarts. With
    /// this option, SIGTERM leaves the services registered so that the agent can restart, and
    /// SIGINT deregisters them [default: none]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Address for Consul's agent API; can be repeated. On a non-loopback address, each client must
    /// send a Roster token and gets that token's grants
    #[arg(long, default_value = "127.0.0.1:8500", value_name = "ADDRESS")]
    listen: Vec<SocketAddr>,
    /// Do not serve Consul's agent API
    #[arg(long, conflicts_with = "listen")]
    no_listen: bool,
    /// If a port is in use or its address does not exist yet, keep retrying instead of exiting
    #[arg(long)]
    wait_for_ports: bool,
    /// Also serve /metrics and /readyz on this address. Both are safe to expose to other hosts
    #[arg(long, value_name = "ADDRESS")]
    metrics_listen: Option<SocketAddr>,
    /// Serve DNS over UDP and TCP on this address, such as 127.0.0.1:8600; can be repeated
    /// [default: off]
    #[arg(long, value_name = "ADDRESS", requires = "dns_app")]
    dns: Vec<SocketAddr>,
    /// App to expose over DNS, without authentication: a name, a prefix such as 'pay-*', or '*' for
    /// all; can be repeated
    #[arg(long, value_name = "APP", requires = "dns")]
    dns_app: Vec<String>,
    /// Domain of the names in DNS and xDS, as in APP.service.ZONE. Set it to "consul" to replace
    /// Consul
    #[arg(long, default_value = "roster", value_name = "ZONE")]
    dns_zone: String,
    /// How long resolvers may cache a response
    #[arg(long, default_value = "0s", value_name = "DURATION", requires = "dns")]
    dns_ttl: Span,
    /// Do not mark oversized UDP responses as truncated. Use this for resolvers that cannot retry
    /// over TCP, such as HAProxy's. Each resolver then gets a stable subset of the instances
    #[arg(long, requires = "dns")]
    dns_no_truncate: bool,
    /// Serve xDS for gRPC and Envoy on this address, such as 127.0.0.1:8502; can be repeated
    /// [default: off]
    #[arg(long, value_name = "ADDRESS")]
    xds: Vec<SocketAddr>,
    /// App to expose over xDS on a non-loopback address, without authentication: a name, a prefix
    /// such as 'pay-*', or '*' for all; can be repeated. Envoy gets a cluster for each full name
    #[arg(long, value_name = "APP", requires = "xds")]
    xds_app: Vec<String>,
    /// Print the GRPC_XDS_BOOTSTRAP_CONFIG value that points a gRPC client to the --xds address,
    /// and exit. APP is the app that the client belongs to
    #[arg(long, value_name = "APP", num_args = 0..=1, default_missing_value = "")]
    print_xds_bootstrap: Option<String>,
    #[command(flatten)]
    remotes: RemoteOptions,
}

#[derive(Debug, clap::Args)]
struct RemoteOptions {
    /// Name and node addresses of a cluster in another datacenter, such as
    /// dc2=10.2.0.1:7400,10.2.0.2:7400; can be repeated, in failover order
    #[arg(long, value_name = "NAME=ADDRESSES", value_parser = named)]
    remote: Vec<(String, String)>,
    /// PEM file with the CA certificate of a --remote cluster [default: the system's CAs]
    #[arg(long, value_name = "NAME=FILE", value_parser = named)]
    remote_ca_file: Vec<(String, String)>,
    /// File with the token for the --remote cluster NAME. The token is sent only to that cluster
    /// [default: none]
    #[arg(long, value_name = "NAME=FILE", value_parser = named)]
    remote_token_file: Vec<(String, String)>,
}

fn named(text: &str) -> Result<(String, String), String> {
    let (name, value) = text
        .split_once('=')
        .ok_or("the value must start with the datacenter name, followed by =")?;
    let name = datacenter_name(name).map_err(|e| e.to_string())?;
    Ok((name, value.into()))
}

impl RemoteOptions {
    fn remotes(&self) -> Result<Vec<Remote>, String> {
        let count =
            |all: &[(String, String)], name| all.iter().filter(|(it, _)| it == name).count();
        let Self { remote, remote_ca_file: ca_files, remote_token_file: token_files } = self;
        for (flag, all) in [
            ("--remote", remote),
            ("--remote-ca-file", ca_files),
            ("--remote-token-file", token_files),
        ] {
            for (name, _) in all {
                if count(all, name) > 1 {
                    return Err(format!(
                        "{flag} is given more than once for the datacenter {name}"
                    ));
                }
                if count(remote, name) == 0 {
                    return Err(format!(
                        "{flag} refers to the datacenter {name}, which is not defined with --remote"
                    ));
                }
            }
        }
        let open = |(name, endpoints): &(String, String)| {
            let file = |all: &[(String, String)]| {
                all.iter().find(|(it, _)| it == name).map(|(_, file)| file.into())
            };
            let ca_file = file(ca_files);
            let token = file(token_files).map(Token::File);
            let client = Connection { ca_file, token, ..Connection::open(endpoints.clone()) }
                .long_lived_client();
            Ok(Remote {
                name: name.clone(),
                client: client.map_err(|why| format!("--remote {name}: {why}"))?,
            })
        };
        remote.iter().map(open).collect()
    }
}

/// The options of a command that runs an agent.
#[derive(Debug, clap::Args)]
pub(crate) struct HostOptions {
    /// Name of this host, unique in the cluster. A service with the id ID becomes the instance
    /// ID@NAME [default: the system's host name]
    #[arg(long, value_name = "NAME")]
    hostname: Option<String>,
    /// Address at which other hosts can reach this host [default: the local address used to connect
    /// to the nodes]
    #[arg(long, value_name = "ADDRESS")]
    ip: Option<String>,
    /// Availability zone of this host. It is also the default zone for the host's services and for
    /// the agent's DNS and xDS clients
    #[arg(long, default_value = "", value_name = "NAME", hide_default_value = true)]
    zone: String,
    /// Time without a heartbeat after which the cluster evicts this host's services. The agent
    /// sends three heartbeats per TTL [default: 15s]
    #[arg(long, value_name = "DURATION")]
    ttl: Option<Span>,
    /// Log level or filter, such as info or roster=debug. Debug logs show check results,
    /// registrations, cache activity and DNS queries
    #[arg(long, env = "ROSTER_LOG", default_value = "info", value_name = "FILTER")]
    log: String,
    /// Log format
    #[arg(long, env = "ROSTER_LOG_FORMAT", value_enum, default_value_t = LogFormat::Text, value_name = "FORMAT")]
    log_format: LogFormat,
    #[command(flatten)]
    connection: ConnectionOptions,
}

impl HostOptions {
    /// Starts logging. Call this first, so that all errors are reported in the selected format.
    pub fn start_logging(&self) -> Result<(), CommandError> {
        start_logging(&self.log, self.log_format)
    }

    fn name(&self) -> Result<String, String> {
        match &self.hostname {
            Some(name) => Ok(name.clone()),
            None => hostname::get()
                .map(|name| name.to_string_lossy().into_owned())
                .map_err(|e| format!("cannot read the name of this host: {e}; specify --hostname")),
        }
    }

    /// Starts an agent with the services and checks in `definitions`. [`Settings`] explains the other arguments.
    pub fn start(
        &self,
        role: String,
        data_dir: Option<PathBuf>,
        remotes: Vec<Remote>,
        definitions: file::Definitions,
    ) -> Result<Agent, CommandError> {
        let connection = self.connection.connection()?;
        let name = self.name()?;
        let ip = self.ip.clone().or_else(|| Some(own_address(&connection)?.to_string()));
        let ip = ip.ok_or_else(|| {
            format!(
                "cannot determine this host's address: no route to {}; specify --ip",
                connection.endpoints
            )
        })?;
        let zone = self.zone.clone();
        let ttl = self.ttl.map(|Span(ttl)| ttl);
        let file::Definitions { services, host_checks: checks, .. } = definitions;
        let settings = Settings {
            name: name.clone(),
            ip: ip.clone(),
            zone,
            role,
            ttl,
            data_dir,
            remotes,
            checks,
        };
        let agent =
            Agent::start(connection.long_lived_client()?, settings, services).map_err(|why| {
                match why {
                    AgentError::InUse { .. } => CommandError::failed(why),
                    why => CommandError::usage(why),
                }
            })?;
        tracing::info!(host = name, ip, endpoints = connection.endpoints, "agent started");
        if self.ip.is_none() && ip.parse().is_ok_and(|ip: IpAddr| ip.is_loopback()) {
            tracing::warn!(
                ip,
                "services are registered with a loopback address, which other hosts cannot reach; \
                 set --ip, or use an --endpoint that is not a loopback address"
            );
        }
        Ok(agent)
    }
}

/// Returns the local address that this host uses to reach the nodes.
///
/// A node on this host may be reached through a loopback address, which other hosts cannot use.
/// Non-loopback addresses are therefore preferred.
///
/// If there is no route to any node, for example because their names do not resolve yet, returns
/// the address of the default route.
fn own_address(connection: &Connection) -> Option<IpAddr> {
    let towards = |node: SocketAddr| {
        let any: IpAddr = if node.is_ipv4() {
            Ipv4Addr::UNSPECIFIED.into()
        } else {
            Ipv6Addr::UNSPECIFIED.into()
        };
        // Connecting a UDP socket only chooses the route, and sends nothing.
        let socket = UdpSocket::bind((any, 0)).ok()?;
        socket.connect(node).and_then(|()| socket.local_addr()).ok().map(|own| own.ip())
    };
    let own = node_addresses(connection).into_iter().filter_map(towards);
    own.min_by_key(|ip| (ip.is_loopback(), ip.is_ipv6())).or_else(|| towards(FAR_AWAY))
}

/// Returns an address of this host from which a node accepts a connection, other than a loopback
/// address. A route alone proves nothing: while one interface is down, another may have the default
/// route. The error describes the last attempt.
fn working_address(connection: &Connection) -> Result<IpAddr, String> {
    let mut nodes = node_addresses(connection);
    nodes.sort_by_key(SocketAddr::is_ipv6);
    let mut error = "no name of a node can be resolved".to_owned();
    for node in nodes {
        let connected = TcpStream::connect_timeout(&node, PROBE_TIMEOUT);
        error = match connected.and_then(|it| it.local_addr()) {
            Ok(own) if own.ip().is_loopback() => format!("{node} is on the loopback interface"),
            Ok(own) => return Ok(own.ip()),
            Err(e) => format!("cannot connect to {node}: {e}"),
        };
    }
    Err(error)
}

fn node_addresses(connection: &Connection) -> Vec<SocketAddr> {
    let resolve =
        |node: &str| node.trim_end_matches('/').rsplit('/').next()?.to_socket_addrs().ok();
    connection.nodes().iter().filter_map(|node| resolve(node)).flatten().collect()
}

/// The protocol to serve on an address.
enum Port {
    Consul,
    Dns(Arc<dns::Zone>),
    Xds(xds::Server),
    Metrics,
}

impl AgentCommand {
    pub async fn run(mut self) -> Result<(), CommandError> {
        self.host.start_logging()?;
        if let Some(app) = &self.print_xds_bootstrap {
            return print(
                &xds::bootstrap(self.xds_for_callers(), app, &self.host.zone).to_string(),
            );
        }
        self.reject_same_ports()?;
        if let Some(open) =
            self.xds.iter().find(|it| !it.ip().is_loopback() && self.xds_app.is_empty())
        {
            let why =
                format!("xDS has no authentication, so serving it on {open} requires --xds-app");
            return Err(CommandError::Usage(why));
        }
        let remotes = self.remotes.remotes().map_err(CommandError::Usage)?;
        let mut definitions = file::read(&self.file).map_err(CommandError::usage)?;
        if self.validate {
            definitions.without_effect.iter().try_for_each(|line| print(line))?;
            return print(&format!(
                "the files are valid; services: {}",
                definitions.services.len()
            ));
        }
        let mut signals = Signals::to_stop_or_reload()?;
        warn_about_ignored(&definitions.without_effect);
        // DHCP may change the name together with the address. Under a new name, a drained host would
        // get calls again.
        self.host.hostname = Some(self.host.name()?);
        loop {
            let data_dir = self.data_dir.clone();
            let agent =
                self.host.start("agent".into(), data_dir, remotes.clone(), definitions.clone())?;
            let ended = tokio::select! {
                biased;
                Err(why) = self.listen(&agent) => Err(why),
                signal = self.until_stopped(&agent, &mut signals, &mut definitions) => Ok(Some(signal)),
                () = self.until_address_changes(&agent) => Ok(None),
            };
            if matches!(ended, Ok(Some(Signal::INT))) {
                agent.stop().await;
            } else {
                agent.stop_for_restart().await;
            }
            if ended.map_err(CommandError::failed)?.is_some() {
                return Ok(());
            }
        }
    }

    /// Waits for a signal that stops the agent. Until then, reloads `definitions` at each SIGHUP.
    async fn until_stopped(
        &self,
        agent: &Agent,
        signals: &mut Signals,
        definitions: &mut file::Definitions,
    ) -> Signal {
        loop {
            match reaping(signals.next()).await {
                Signal::HUP if self.file.is_empty() => {}
                Signal::HUP => reload(agent, &self.file, definitions),
                signal => return signal,
            }
        }
    }

    /// Returns when the agent should start again, because the host has another address than the one
    /// that the agent has chosen.
    async fn until_address_changes(&self, agent: &Agent) {
        let (None, Ok(connection)) = (&self.host.ip, self.host.connection.connection()) else {
            return pending().await;
        };
        let mut has_warned = false;
        let new = loop {
            sleep(ADDRESS_CHECKED_EVERY).await;
            if !agent.has_lost_address() {
                has_warned = false;
                continue;
            }
            let connection = connection.clone();
            match spawn_blocking(move || working_address(&connection)).await {
                Ok(Ok(new)) => break new,
                Ok(Err(error)) if !has_warned => {
                    has_warned = true;
                    tracing::warn!(
                        error,
                        "this host has lost the agent's address; the agent keeps it until another \
                         address reaches a node"
                    );
                }
                _ => {}
            }
        };
        if self.data_dir.is_some() || self.no_listen {
            return tracing::warn!(%new, "this host has another address; starting again with it");
        }
        tracing::error!(
            %new,
            "this host has another address, but its services are registered with the old one; \
             restart the agent. With --data-dir, it would do so itself"
        );
        pending::<()>().await;
    }

    /// Returns the address that clients should use to connect to the first xDS port.
    fn xds_for_callers(&self) -> SocketAddr {
        let local = IpAddr::from(Ipv4Addr::LOCALHOST);
        match self.xds.first() {
            Some(any) if any.ip().is_unspecified() => {
                (self.host.ip.as_ref().and_then(|ip| ip.parse().ok()).unwrap_or(local), any.port())
                    .into()
            }
            Some(address) => *address,
            None => (local, xds::USUAL_PORT).into(),
        }
    }

    fn for_consul(&self) -> &[SocketAddr] {
        if self.no_listen { &[] } else { &self.listen }
    }

    /// Fails if two listen addresses conflict. With `--wait-for-ports`, the agent would otherwise
    /// wait forever for a port that it holds itself.
    fn reject_same_ports(&self) -> Result<(), CommandError> {
        let all =
            [self.for_consul(), &self.dns, &self.xds, self.metrics_listen.as_slice()].concat();
        let covers = |a: &SocketAddr, b: &SocketAddr| {
            a.port() == b.port()
                && (a == b || a.ip().is_unspecified() && a.is_ipv6() >= b.is_ipv6())
        };
        for (place, one) in all.iter().enumerate().filter(|(_, it)| it.port() != 0) {
            if let Some(other) = all[..place].iter().find(|it| covers(it, one) || covers(one, it)) {
                let why = format!("{other} and {one} are the same port; give only one");
                return Err(CommandError::Usage(why));
            }
        }
        Ok(())
    }

    fn ports(&self, agent: &Agent) -> Result<Vec<(SocketAddr, Port)>, AgentError> {
        let mut ports = Vec::from_iter(self.for_consul().iter().map(|it| (*it, Port::Consul)));
        if !self.dns.is_empty() {
            let settings = dns::Settings {
                zone: self.dns_zone.clone(),
                apps: self.dns_app.clone(),
                ttl: self.dns_ttl.0,
                truncates: !self.dns_no_truncate,
            };
            let zone = dns::Zone::new(agent, settings)?;
            ports.extend(self.dns.iter().map(|address| (*address, Port::Dns(zone.clone()))));
        }
        let settings = xds::Settings { apps: self.xds_app.clone(), zone: self.dns_zone.clone() };
        let server = xds::Server::new(agent, settings)?;
        ports.extend(self.xds.iter().map(|address| (*address, Port::Xds(server.clone()))));
        ports.extend(self.metrics_listen.map(|address| (address, Port::Metrics)));
        Ok(ports)
    }

    /// Starts the agent's servers. Returns once all of them are listening on their ports.
    async fn listen(&self, agent: &Agent) -> Result<(), AgentError> {
        let consul = &consul::Server::new(agent);
        let open = |(address, port): (SocketAddr, Port)| async move {
            let mut is_first = true;
            loop {
                let (what, opened) = match &port {
                    Port::Consul => ("serving Consul's agent API", consul.listen(address)),
                    Port::Dns(zone) => {
                        ("serving DNS", dns::serve(agent, address, zone.clone()).await)
                    }
                    Port::Xds(server) => ("serving xDS", server.listen(address)),
                    Port::Metrics => ("serving metrics", status::serve(agent, address)),
                };
                match opened {
                    Err(why) if self.wait_for_ports && why.is_port_unavailable() => {
                        if std::mem::take(&mut is_first) {
                            tracing::warn!(error = %why, "waiting for a port to become available");
                        }
                        sleep(PORTS_TRIED_EVERY).await;
                    }
                    opened => return opened.map(|address| tracing::info!(%address, "{what}")),
                }
            }
        };
        try_join_all(self.ports(agent)?.into_iter().map(open)).await.map(drop)
    }
}

/// Logs the parts of the service files that have no effect.
fn warn_about_ignored(details: &[String]) {
    for detail in details {
        tracing::warn!(%detail, "ignoring part of a service file");
    }
}

/// Replaces the services and host checks of `agent`, and `current`, with those in the files.
fn reload(agent: &Agent, paths: &[PathBuf], current: &mut file::Definitions) {
    match file::read(paths).and_then(|it| agent.check_room_for(&it.services).map(|()| it)) {
        Ok(definitions) => {
            warn_about_ignored(&definitions.without_effect);
            tracing::info!(services = definitions.services.len(), "reloaded the service files");
            current.clone_from(&definitions);
            agent.set_host_checks(&definitions.host_checks);
            agent.set_services(definitions.services);
        }
        Err(why) => {
            tracing::error!(error = %why, "cannot reload the service files; keeping the current services");
        }
    }
}
