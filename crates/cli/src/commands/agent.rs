//! `roster agent`: checks and registers the services of a host, serves Consul's agent API, and
//! answers DNS and xDS.

use std::io::{self, IsTerminal};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs, UdpSocket};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use roster_agent::{Agent, AgentError, Remote, Service, Settings, consul, dns, file, status, xds};
use roster_client::Token;
use roster_registry::duration::Span;
use roster_wire::consul::datacenter_name;
use rustix::process::Signal;
use tokio::time::sleep;

use crate::connect::connection::{Connection, ConnectionOptions};
use crate::show::output::{CommandError, print};
use crate::supervise::family::reaping;
use crate::supervise::shutdown::Signals;

/// An address that only the default route has (RFC 5737).
const FAR_AWAY: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), 9);

/// Interval at which --wait-for-ports tries a port.
const PORTS_TRIED_EVERY: Duration = Duration::from_millis(100);

#[derive(Debug, clap::Args)]
pub struct AgentCommand {
    /// File with services and their checks, or a directory of them: *.toml, and Consul's *.json and *.hcl;
    /// read again on SIGHUP; can be repeated
    #[arg(long, value_name = "PATH")]
    file: Vec<PathBuf>,
    /// Only check the files, list what in them has no effect, and exit
    #[arg(long, requires = "file")]
    validate: bool,
    #[command(flatten)]
    host: HostOptions,
    /// Directory in which registrations, the results of checks and the cache outlast a restart. With it,
    /// SIGTERM leaves the services registered for the next agent, and SIGINT deregisters them [default:
    /// none]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Address for Consul's agent API; can be repeated. At any other than a loopback address, each caller
    /// must send a token of Roster, and acts with its grants
    #[arg(long, default_value = "127.0.0.1:8500", value_name = "ADDRESS")]
    listen: Vec<SocketAddr>,
    /// Do not serve Consul's agent API
    #[arg(long, conflicts_with = "listen")]
    no_listen: bool,
    /// Do not exit if a port is in use or its address does not exist yet, but take it as soon as possible
    #[arg(long)]
    wait_for_ports: bool,
    /// Also serve /metrics and /readyz at this address, which may be one that other hosts reach
    #[arg(long, value_name = "ADDRESS")]
    metrics_listen: Option<SocketAddr>,
    /// Answer DNS at this address, by UDP and TCP, such as 127.0.0.1:8600; can be repeated [default: off]
    #[arg(long, value_name = "ADDRESS", requires = "dns_app")]
    dns: Vec<SocketAddr>,
    /// App that DNS shows to everybody who asks: a name, a beginning such as 'pay-*', or '*'; can be
    /// repeated
    #[arg(long, value_name = "APP", requires = "dns")]
    dns_app: Vec<String>,
    /// Domain of the names APP.service.ZONE; use consul to replace Consul
    #[arg(long, default_value = "roster", value_name = "ZONE", requires = "dns")]
    dns_zone: String,
    /// Time for which resolvers may keep a response
    #[arg(long, default_value = "0s", value_name = "DURATION", requires = "dns")]
    dns_ttl: Span,
    /// Do not mark a response that is too long for UDP as truncated, for resolvers without TCP such
    /// as HAProxy's. Each then gets a part of the instances, always the same
    #[arg(long, requires = "dns")]
    dns_no_truncate: bool,
    /// Serve xDS, for gRPC and Envoy, at this address, such as 127.0.0.1:8502; can be repeated [default: off]
    #[arg(long, value_name = "ADDRESS")]
    xds: Vec<SocketAddr>,
    /// App that Envoy gets as a cluster, also as APP.DATACENTER; can be repeated. At any other than a
    /// loopback address, xDS shows only these
    #[arg(long, value_name = "APP", requires = "xds")]
    xds_app: Vec<String>,
    /// Print the GRPC_XDS_BOOTSTRAP_CONFIG for a caller of the agent at --xds, and exit. APP is the app that
    /// the caller belongs to
    #[arg(long, value_name = "APP", num_args = 0..=1, default_missing_value = "")]
    print_xds_bootstrap: Option<String>,
    #[command(flatten)]
    remotes: RemoteOptions,
}

#[derive(Debug, clap::Args)]
struct RemoteOptions {
    /// Name and nodes of the cluster in another datacentre, such as dc2=10.2.0.1:7400,10.2.0.2:7400; can be
    /// repeated, in the order of failover
    #[arg(long, value_name = "NAME=ADDRESSES", value_parser = named)]
    remote: Vec<(String, String)>,
    /// PEM file with the CA of such a cluster [default: the system's CAs]
    #[arg(long, value_name = "NAME=FILE", value_parser = named)]
    remote_ca_file: Vec<(String, String)>,
    /// File with the token for such a cluster, which never gets that of another [default: none]
    #[arg(long, value_name = "NAME=FILE", value_parser = named)]
    remote_token_file: Vec<(String, String)>,
}

fn named(text: &str) -> Result<(String, String), String> {
    let (name, value) =
        text.split_once('=').ok_or("begin with the name of the datacentre and =")?;
    Ok((datacenter_name(name)?, value.into()))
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
                    return Err(format!("{flag} names {name} twice; give only one"));
                }
                if count(remote, name) == 0 {
                    return Err(format!("{flag} names {name}, but no --remote does"));
                }
            }
        }
        let open = |(name, endpoints): &(String, String)| {
            let file = |all: &[(String, String)]| {
                all.iter().find(|(it, _)| it == name).map(|(_, file)| file.into())
            };
            let ca_file = file(ca_files);
            let token = file(token_files).map(Token::File);
            let client =
                Connection { ca_file, token, ..Connection::open(endpoints.clone()) }.client();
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
    /// Address at which others reach this host [default: the one with which it reaches the nodes]
    #[arg(long, value_name = "ADDRESS")]
    ip: Option<String>,
    /// Zone of this host, its services and its callers
    #[arg(long, default_value = "", value_name = "NAME", hide_default_value = true)]
    zone: String,
    /// Time after which the services of this host are evicted if it dies. Three heartbeats are sent
    /// in it [default: 15s]
    #[arg(long, value_name = "DURATION")]
    ttl: Option<Span>,
    #[command(flatten)]
    connection: ConnectionOptions,
}

impl HostOptions {
    /// Starts an agent that logs to standard error. [`Settings`] explains the arguments.
    pub fn start(
        &self,
        role: String,
        data_dir: Option<PathBuf>,
        remotes: Vec<Remote>,
        services: Vec<Service>,
    ) -> Result<Agent, CommandError> {
        let connection = self.connection.connection()?;
        let name = match &self.hostname {
            Some(name) => name.clone(),
            None => hostname::get()
                .map(|name| name.to_string_lossy().into_owned())
                .map_err(|e| format!("cannot read the name of this host: {e}; give --hostname"))?,
        };
        let ip = self.ip.clone().or_else(|| Some(own_address(&connection)?.to_string()));
        let ip = ip.ok_or_else(|| {
            format!(
                "found no route to {}, which would tell this host's address; give --ip",
                connection.endpoints
            )
        })?;
        let log =
            tracing_subscriber::fmt().with_writer(io::stderr).with_ansi(io::stderr().is_terminal());
        drop(log.with_target(false).log_internal_errors(false).try_init());
        let zone = self.zone.clone();
        let ttl = self.ttl.map(|Span(ttl)| ttl);
        let settings =
            Settings { name: name.clone(), ip: ip.clone(), zone, role, ttl, data_dir, remotes };
        let agent =
            Agent::start(connection.client()?, settings, services).map_err(|why| match why {
                AgentError::InUse { .. } => CommandError::failed(why),
                why => CommandError::usage(why),
            })?;
        tracing::info!("this host is {name} at {ip}; the nodes are {}", connection.endpoints);
        if self.ip.is_none() && ip.parse().is_ok_and(|ip: IpAddr| ip.is_loopback()) {
            tracing::warn!(
                "the services are announced at {ip}, which no other host can call; give --ip, or an \
                 --endpoint that is not a loopback address"
            );
        }
        Ok(agent)
    }
}

/// Returns the address from which this host reaches the nodes. One that other hosts can reach is
/// preferred, since a node may run here, too. Without a route to any, as while their name has no address, it
/// is that of the default route.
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
    let nodes = connection.nodes();
    let nodes = nodes
        .iter()
        .filter_map(|node| node.trim_end_matches('/').rsplit('/').next()?.to_socket_addrs().ok());
    let own = nodes.flatten().filter_map(towards).min_by_key(|ip| (ip.is_loopback(), ip.is_ipv6()));
    own.or_else(|| towards(FAR_AWAY))
}

/// What is served at an address.
enum Port {
    Consul,
    Dns(Arc<dns::Zone>),
    Xds(xds::Server),
    Metrics,
}

impl AgentCommand {
    pub async fn run(self) -> Result<(), CommandError> {
        if let Some(app) = &self.print_xds_bootstrap {
            return print(
                &xds::bootstrap(self.xds_for_callers(), app, &self.host.zone).to_string(),
            );
        }
        self.reject_same_ports()?;
        if let Some(open) =
            self.xds.iter().find(|it| !it.ip().is_loopback() && self.xds_app.is_empty())
        {
            let why = format!(
                "xDS has no tokens, so at {open} it shows only the apps that --xds-app names"
            );
            return Err(CommandError::Usage(why));
        }
        let remotes = self.remotes.remotes().map_err(CommandError::Usage)?;
        let file::Definitions { services, without_effect } =
            file::read(&self.file).map_err(CommandError::usage)?;
        if self.validate {
            without_effect.iter().try_for_each(|line| print(line))?;
            return print(&format!("the files are valid; services: {}", services.len()));
        }
        let mut signals = Signals::to_stop_or_reload()?;
        let agent = self.host.start("agent".into(), self.data_dir.clone(), remotes, services)?;
        without_effect.iter().for_each(|line| tracing::warn!("{line}"));
        let stopped = async {
            loop {
                match reaping(signals.next()).await {
                    Signal::HUP if self.file.is_empty() => {}
                    Signal::HUP => reload(&agent, &self.file),
                    signal => return signal,
                }
            }
        };
        let ended = tokio::select! {
            biased;
            Err(why) = self.listen(&agent) => Err(why),
            signal = stopped => Ok(signal),
        };
        if ended.as_ref().is_ok_and(|signal| *signal == Signal::INT) {
            agent.stop().await;
        } else {
            agent.stop_for_restart().await;
        }
        ended.map(drop).map_err(CommandError::failed)
    }

    /// Returns the address at which callers find the first port of xDS.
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

    /// With --wait-for-ports, the agent would wait for itself.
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
        let server = xds::Server::new(agent, self.xds_app.clone())?;
        ports.extend(self.xds.iter().map(|address| (*address, Port::Xds(server.clone()))));
        ports.extend(self.metrics_listen.map(|address| (address, Port::Metrics)));
        Ok(ports)
    }

    /// Returns once all ports are open.
    async fn listen(&self, agent: &Agent) -> Result<(), AgentError> {
        let consul = &consul::Server::new(agent);
        let open = |(address, port): (SocketAddr, Port)| async move {
            let mut is_first = true;
            loop {
                let (what, opened) = match &port {
                    Port::Consul => ("serving Consul's agent API", consul.listen(address)),
                    Port::Dns(zone) => {
                        ("answering DNS", dns::serve(agent, address, zone.clone()).await)
                    }
                    Port::Xds(server) => ("serving xDS", server.listen(address)),
                    Port::Metrics => ("serving metrics", status::serve(agent, address)),
                };
                match opened {
                    Err(why) if self.wait_for_ports && why.is_port_unavailable() => {
                        if std::mem::take(&mut is_first) {
                            tracing::warn!("{why}; waiting for it");
                        }
                        sleep(PORTS_TRIED_EVERY).await;
                    }
                    opened => return opened.map(|address| tracing::info!("{what} on {address}")),
                }
            }
        };
        try_join_all(self.ports(agent)?.into_iter().map(open)).await.map(drop)
    }
}

fn reload(agent: &Agent, paths: &[PathBuf]) {
    match file::read(paths) {
        Ok(file::Definitions { services, without_effect }) => {
            without_effect.iter().for_each(|line| tracing::warn!("{line}"));
            tracing::info!("read the files again; services: {}", services.len());
            agent.set_services(services);
        }
        Err(why) => tracing::error!("{why}; the services stay as they were"),
    }
}
