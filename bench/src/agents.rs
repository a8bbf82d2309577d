//! `roster-bench agents`. Roster's agent and Consul's get the same registrations, through the API
//! that both serve.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use futures::stream::{self, StreamExt, TryStreamExt};
use hickory_proto::op::{Edns, Message, Query};
use hickory_proto::rr::{Name, RecordType};
use roster_agent::{Agent, Service, Settings, dns};
use roster_cli::child_guard::kill_and_wait;
use roster_cli::dev::free_ports;
use roster_cli::output::{CommandError, print};
use roster_client::{Call, Client, Health, HealthStatus, Registration};
use roster_registry::duration::Span;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, UdpSocket};
use tokio::process::{Child, Command};
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::load::percentile;
use crate::servers::{self, Security, Servers, cpu_seconds, memory};

const CHECKS: usize = 100;
const CHANGES: usize = 500;

/// Time for which one agent is asked before it is the other's turn.
const TURN: Duration = Duration::from_millis(50);

/// Limit of every wait for an agent.
const PATIENCE: Duration = Duration::from_secs(120);

#[derive(Debug, clap::Args)]
pub struct Options {
    #[command(flatten)]
    servers: servers::Options,
    /// The `consul` binary to compare with
    #[arg(long, value_name = "FILE")]
    consul: Option<PathBuf>,
    /// Number of idle agents, each with a service and with DNS for all apps
    #[arg(long, default_value_t = 1_000, value_name = "COUNT")]
    agents: usize,
    /// TTL of the idle agents [default: 15s]
    #[arg(long, value_name = "DURATION")]
    ttl: Option<Span>,
    /// Time for which checks and idle agents are measured; each DNS load takes a tenth of it
    #[arg(long, default_value = "60s", value_name = "DURATION")]
    duration: Span,
}

pub async fn run(options: &Options) -> Result<(), CommandError> {
    let (program, folder) = (options.servers.program()?, options.servers.folder()?);
    let time = options.duration.0;
    let servers = Servers::start(&program, &folder, Security::Open).await?;
    let mut sides = vec![Side::roster(&servers).await?];
    let mut consul_server = None;
    if let Some(consul) = &options.consul {
        let server = consul_server.insert(Side::consul(&servers, consul, None).await?);
        sides.push(Side::consul(&servers, consul, Some(server)).await?);
    }
    print(&checks(&sides, time).await?)?;
    // Consul's own agent asks a server for each answer. Its server answers from memory, as ours does.
    sides.truncate(1);
    sides.extend(consul_server);
    for count in [10, 1_000] {
        let name = format!("of{count}");
        let service = |n: usize| json!({"Name": name, "ID": format!("{name}-{n}"), "Address": ip(n), "Port": 8080});
        for side in &sides {
            side.register_all((0..count).map(service)).await?;
        }
        for kind in [RecordType::A, RecordType::SRV] {
            print(&format!(
                "{kind} of {count} instances, {}",
                answers(&sides, &name, kind, time / 10).await?
            ))?;
        }
    }
    print(&delay(&servers, &sides[0]).await?)?;
    drop((sides, servers));
    let servers = Servers::start(&program, &folder, Security::Open).await?;
    print(&idle(&servers, options).await?)
}

fn ip(number: usize) -> String {
    Ipv4Addr::from_bits(Ipv4Addr::new(127, 1, 0, 1).to_bits() + number as u32).to_string()
}

fn endpoints(servers: &Servers, first: usize) -> String {
    let nodes = servers.nodes.iter().cycle().skip(first).take(servers.nodes.len());
    nodes.map(|node| node.host()).collect::<Vec<_>>().join(",")
}

/// An agent of Roster or of Consul. Its API is on its first port, and DNS on the second.
struct Side {
    name: &'static str,
    process: Child,
    port: u16,
    api: Client,
    dns: UdpSocket,
}

impl Side {
    async fn roster(servers: &Servers) -> Result<Self, String> {
        let (port, mut command) = (free_ports(2)?, servers.roster());
        command.args(["agent", "--hostname=bench", "--dns-app=*", "--dns-zone=consul"]);
        command
            .args([format!("--listen=127.0.0.1:{port}"), format!("--dns=127.0.0.1:{}", port + 1)]);
        command.args(["--endpoint", &endpoints(servers, 0)]);
        Self::start("Roster", command, port).await
    }

    /// Starts Consul's server, or an agent that joins it.
    async fn consul(
        servers: &Servers,
        program: &Path,
        server: Option<&Self>,
    ) -> Result<Self, String> {
        let (port, mut command) = (free_ports(4)?, servers.command(program));
        let ports = format!(
            "ports {{ http={port} dns={} serf_lan={} server={} serf_wan=-1 grpc=-1 }} disable_update_check=true",
            port + 1,
            port + 2,
            port + 3
        );
        command.args(["agent", "-bind=127.0.0.1", &format!("-node=n{port}"), "-hcl", &ports]);
        command.arg("-data-dir").arg(servers.folder().join(format!("consul-{port}")));
        match server {
            Some(server) => command.arg(format!("-retry-join=127.0.0.1:{}", server.port + 2)),
            None => command.args(["-server", "-bootstrap"]),
        };
        Self::start("Consul", command, port).await
    }

    async fn start(name: &'static str, mut command: Command, port: u16) -> Result<Self, String> {
        let failed = |e: std::io::Error| format!("cannot start {name}'s agent: {e}");
        let process =
            command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().map_err(failed)?;
        let options =
            roster_client::Options { retry_timeout: Duration::ZERO, ..Default::default() };
        let api = Client::with(&format!("127.0.0.1:{port}"), options).map_err(|e| e.to_string())?;
        let dns = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.map_err(failed)?;
        dns.connect(SocketAddr::from((Ipv4Addr::LOCALHOST, port + 1))).await.map_err(failed)?;
        let side = Self { name, process, port, api, dns };
        side.wait_for("/v1/status/leader", |leader| leader != "").await?;
        Ok(side)
    }

    async fn wait_for(&self, path: &str, holds: impl Fn(&Value) -> bool) -> Result<(), String> {
        let wait = async {
            while !self
                .api
                .send(Call::get(path.into()))
                .await
                .and_then(|it| it.json())
                .is_ok_and(|it| holds(&it))
            {
                sleep(TURN).await;
            }
        };
        timeout(PATIENCE, wait)
            .await
            .map_err(|_| format!("{} gives no good answer to {path}", self.name))
    }

    /// Registers services of one name, and waits until all pass their checks.
    async fn register_all(&self, services: impl Iterator<Item = Value>) -> Result<(), String> {
        let services: Vec<_> = services.collect();
        let register = async |it| {
            self.api.send(Call::put("/v1/agent/service/register".into()).json(it)?).await.map(drop)
        };
        let calls = stream::iter(&services).map(register).buffer_unordered(8);
        calls.try_collect::<()>().await.map_err(|e| format!("{}: {e}", self.name))?;
        let path = format!(
            "/v1/health/service/{}?passing",
            services[0]["Name"].as_str().unwrap_or_default()
        );
        self.wait_for(&path, |list| list.as_array().is_some_and(|it| it.len() == services.len()))
            .await
    }

    /// Returns the number of records in the answer.
    async fn ask(&self, query: &[u8]) -> Result<u16, String> {
        let mut answer = [0; 4096];
        let exchange = async { self.dns.send(query).await.and(self.dns.recv(&mut answer).await) };
        match timeout(PATIENCE, exchange).await {
            Ok(Ok(12..)) => Ok(u16::from_be_bytes([answer[6], answer[7]])),
            other => Err(format!("{} does not answer DNS: {other:?}", self.name)),
        }
    }

    fn cpu_seconds(&self) -> f64 {
        self.process.id().and_then(cpu_seconds).unwrap_or_default()
    }
}

impl Drop for Side {
    fn drop(&mut self) {
        kill_and_wait([&mut self.process].into_iter());
    }
}

fn query(app: &str, kind: RecordType) -> Result<Vec<u8>, String> {
    let name = Name::from_ascii(format!("{app}.service.consul.")).map_err(|e| e.to_string())?;
    let mut message = Message::query();
    message.add_query(Query::query(name, kind)).edns.insert(Edns::new()).set_max_payload(1232);
    message.to_vec().map_err(|e| e.to_string())
}

/// Formats a figure of each side, and their ratio.
fn beside(sides: &[Side], figures: &[f64]) -> String {
    let each = sides.iter().zip(figures).map(|(side, figure)| format!("{} {figure:.1}", side.name));
    let ratio = figures.get(1).map(|other| format!("ratio {:.2}", figures[0] / other));
    each.chain(ratio).collect::<Vec<_>>().join(", ")
}

async fn checks(sides: &[Side], time: Duration) -> Result<String, String> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.map_err(|e| e.to_string())?;
    let url = format!("http://{}/health", listener.local_addr().map_err(|e| e.to_string())?);
    let _service = AbortOnDropHandle::new(tokio::spawn(async move {
        while let Ok((mut socket, _)) = listener.accept().await {
            drop(socket.read(&mut [0; 1024]).await);
            drop(socket.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok").await);
        }
    }));
    let service = |n| json!({"Name": "checked", "ID": format!("c{n}"), "Port": 1 + n, "Check": {"HTTP": url, "Interval": "10s"}});
    for side in sides {
        side.register_all((0..CHECKS).map(service)).await?;
    }
    let before: Vec<_> = sides.iter().map(Side::cpu_seconds).collect();
    sleep(time).await;
    let used =
        |(side, before): (&Side, f64)| (side.cpu_seconds() - before) * 1e3 / time.as_secs_f64();
    let cpu: Vec<_> = sides.iter().zip(before).map(used).collect();
    let mib = |side: &Side| {
        side.process.id().and_then(memory).unwrap_or_default() as f64 / f64::from(1 << 20)
    };
    let mib: Vec<_> = sides.iter().map(mib).collect();
    Ok(format!(
        "{CHECKS} HTTP checks every 10 s, CPU ms per second: {}; MiB: {}",
        beside(sides, &cpu),
        beside(sides, &mib)
    ))
}

async fn answers(
    sides: &[Side],
    app: &str,
    kind: RecordType,
    time: Duration,
) -> Result<String, String> {
    let (query, began) = (query(app, kind)?, Instant::now());
    let before: Vec<_> = sides.iter().map(Side::cpu_seconds).collect();
    let (mut counts, mut records) = (vec![0_u32; sides.len()], vec![0; sides.len()]);
    while began.elapsed() < time {
        for (index, side) in sides.iter().enumerate() {
            let turn = Instant::now();
            while turn.elapsed() < TURN {
                records[index] = side.ask(&query).await?;
                counts[index] += 1;
            }
        }
    }
    let cost = |index: usize| {
        (sides[index].cpu_seconds() - before[index]) * 1e6 / f64::from(counts[index])
    };
    let costs: Vec<_> = (0..sides.len()).map(cost).collect();
    Ok(format!("CPU µs per answer: {}; records: {records:?}", beside(sides, &costs)))
}

/// Measures the time from sending a change to a node until the agent's DNS shows it.
async fn delay(servers: &Servers, side: &Side) -> Result<String, String> {
    let client = Client::new(&endpoints(servers, 1)).map_err(|e| e.to_string())?;
    let record = Registration { ip: ip(0), port: 80, persistent: true, ..Registration::default() };
    client.register("changing", "a", &record).await.map_err(|e| e.to_string())?;
    let (query, mut delays) = (query("changing", RecordType::A)?, Vec::new());
    for (status, records) in
        [(HealthStatus::Unhealthy, 0), (HealthStatus::Healthy, 1)].into_iter().cycle().take(CHANGES)
    {
        let sent = Instant::now();
        client
            .set_health("changing", "a", &Health::new(status, ""))
            .await
            .map_err(|e| e.to_string())?;
        while side.ask(&query).await? != records {
            if sent.elapsed() > PATIENCE {
                return Err("a change does not reach DNS".into());
            }
        }
        delays.push(sent.elapsed().as_secs_f64() * 1e3);
    }
    delays.sort_by(f64::total_cmp);
    let [median, p99] = [0.5, 0.99].map(|part| percentile(&delays, part));
    Ok(format!("a change reaches DNS after {median:.1} ms, or {p99:.1} ms at the 99th percentile"))
}

async fn idle(servers: &Servers, options: &Options) -> Result<String, String> {
    let (count, time, ttl) = (options.agents, options.duration.0, options.ttl.map(|ttl| ttl.0));
    let (mut agents, mut zones) = (Vec::new(), Vec::new());
    for number in 0..count {
        let client = Client::new(&endpoints(servers, number)).map_err(|e| e.to_string())?;
        let agent = Agent::start(
            client,
            Settings { name: format!("host-{number}"), ip: ip(number), ttl, data_dir: None },
        )?;
        agent.set_services(vec![Service {
            name: format!("app-{}", number % 100),
            port: 8080,
            ..Service::default()
        }]);
        agent.flush("").await;
        agents.push(agent);
    }
    for agent in &agents {
        let zone = dns::Zone::follow(agent, dns::Settings::of(vec!["*".into()]))?;
        timeout(PATIENCE, zone.loaded()).await.map_err(|_| "an agent gets no copy for DNS")?;
        zones.push(zone);
    }
    let before = servers.cpu_seconds();
    sleep(time).await;
    let cores = (servers.cpu_seconds() - before) / time.as_secs_f64();
    let client = Client::new(&endpoints(servers, 0)).map_err(|e| e.to_string())?;
    let status =
        client.send(Call::get("/v1/cluster".into())).await.and_then(|it| it.json::<Value>());
    let up = status.map_err(|e| e.to_string())?["counts"]["up"].take();
    stream::iter(&agents).for_each_concurrent(64, Agent::stop).await;
    Ok(format!(
        "{count} idle agents cost the three nodes {cores:.3} cores; instances that are up: {up}"
    ))
}
