//! The hosts of the fleet, with their agents.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cluster_tests::client::Client;
use cluster_tests::cluster::READY_WITHIN;
use cluster_tests::ports;
use cluster_tests::wait::until;
use hickory_proto::op::{Message, Query};
use hickory_proto::rr::{Name, RData, RecordType};
use parking_lot::Mutex;
use roster_agent::dns::{self, Transport, Zone};
use roster_agent::{Agent, Service, Settings};
use roster_client::{Options, Token};
use serde_json::{Value, json};
use tokio::net::UdpSocket;
use tokio::process::{Child, Command};
use tokio::task::yield_now;
use tokio::time::timeout;

use super::layout::Layout;
use super::nodes::{Access, Nodes};
use crate::servers::memory;

const DNS_TIMEOUT: Duration = Duration::from_secs(5);

/// The time that a drain may take, which is the default of `roster run`.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);

pub struct Host {
    name: String,
    ip: Ipv4Addr,
    data_dir: PathBuf,
    access: Arc<Access>,
    services: Mutex<Vec<Service>>,
    agent: HostAgent,
}

/// A host's agent. The optional parts are `None` while it is stopped.
enum HostAgent {
    /// `roster agent`. Its services are registered through Consul's API, each with a TTL check.
    Process { consul: SocketAddr, dns: SocketAddr, child: Option<Child> },
    /// The same code in this process, without ports. Its services have no checks.
    Embedded(Option<(Agent, Arc<Zone>)>),
}

fn service(app: usize, version: &str, port: u16) -> Service {
    let name = Layout::app(app);
    let metadata = [("team", "payments"), ("commit", "9f3c2a81b04d5e6f"), ("protocol", "grpc")];
    Service {
        id: Some(format!("{name}-{version}")),
        name,
        port,
        version: version.into(),
        metadata: metadata.map(|(key, value)| (key.into(), value.into())).into(),
        ..Service::default()
    }
}

impl Host {
    /// Starts the agent of a new host, and registers the host's services.
    pub async fn install(layout: &Layout, number: usize, nodes: &Nodes) -> Result<Self, String> {
        let name = format!("host-{number}");
        let ip = Layout::address(number);
        let agent = if number < layout.processes {
            let ports = ports::free(ip.into(), 2);
            HostAgent::Process { consul: ports[0], dns: ports[1], child: None }
        } else {
            HostAgent::Embedded(None)
        };
        let services =
            layout.apps_on(number).zip(8_000..).map(|(app, port)| service(app, "v1", port));
        let services = Vec::from_iter(services);
        let mut host = Self {
            data_dir: nodes.dir().join(&name),
            name,
            ip,
            access: nodes.access.clone(),
            services: Mutex::new(services.clone()),
            agent,
        };
        host.start().await?;
        if let HostAgent::Embedded(Some((agent, _))) = &host.agent {
            agent.flush("").await;
        } else {
            for Service { name, id, port, metadata, .. } in services {
                let check = json!({"TTL": "24h", "Status": "passing"});
                let body =
                    json!({"Name": name, "ID": id, "Port": port, "Meta": metadata, "Check": check});
                host.put("service/register", body).await?;
            }
        }
        Ok(host)
    }

    pub async fn start(&mut self) -> Result<(), String> {
        let Access { binary, endpoints, ca_file, token_file } = &*self.access;
        let failed =
            |why: &dyn ToString| format!("{} cannot start: {}", self.name, why.to_string());
        match &mut self.agent {
            HostAgent::Process { consul, dns, child } => {
                let mut command = Command::new(binary);
                command
                    .env_clear()
                    .env("ROSTER_CA_FILE", ca_file)
                    .env("ROSTER_TOKEN_FILE", token_file);
                command.args(["agent", "--endpoint", endpoints, "--hostname", &self.name]);
                command.args([format!("--ip={}", self.ip), format!("--listen={consul}")]);
                command
                    .args([&format!("--dns={dns}"), "--dns-app=*", "--data-dir"])
                    .arg(&self.data_dir);
                command.stdin(Stdio::null()).stderr(Stdio::null()).kill_on_drop(true);
                *child = Some(command.spawn().map_err(|e| failed(&e))?);
                let port = Client::new([(0, *consul)].into());
                until("an agent listens", READY_WITHIN, async || port.at(0).get("/metrics").await)
                    .await;
            }
            HostAgent::Embedded(running) => {
                let token = Some(Token::File(token_file.clone()));
                let options =
                    Options { ca_file: Some(ca_file.clone()), token, ..Options::default() };
                let client =
                    roster_client::Client::with(endpoints, options).map_err(|e| failed(&e))?;
                let data_dir = Some(self.data_dir.clone());
                let settings =
                    Settings { data_dir, ..Settings::new(&self.name, self.ip.to_string()) };
                let services = self.services.lock().clone();
                let agent = Agent::start(client, settings, services).map_err(|e| failed(&e))?;
                let zone = Zone::new(&agent, dns::Settings::of(vec!["*".into()]));
                *running = Some((agent, zone.map_err(|e| failed(&e))?));
                yield_now().await;
            }
        }
        Ok(())
    }

    /// Stops the agent without deregistering the services, as a power failure does.
    pub async fn stop(&mut self) {
        match &mut self.agent {
            HostAgent::Process { child, .. } => {
                if let Some(mut child) = child.take() {
                    drop(child.kill().await);
                }
            }
            HostAgent::Embedded(running) => {
                if let Some((agent, _)) = running.take() {
                    agent.stop_for_restart().await;
                }
            }
        }
    }

    /// Returns the address of the agent's Consul API, if it has one.
    pub fn consul(&self) -> Option<SocketAddr> {
        match self.agent {
            HostAgent::Process { consul, .. } => Some(consul),
            HostAgent::Embedded(_) => None,
        }
    }

    /// Returns the resident memory of the agent in bytes, if it is a process of its own.
    pub fn memory(&self) -> Option<u64> {
        let HostAgent::Process { child, .. } = &self.agent else { return None };
        memory(child.as_ref()?.id()?)
    }

    async fn put(&self, path: &str, body: Value) -> Result<(), String> {
        let port = Client::new([(0, self.consul().ok_or("the agent has no port")?)].into());
        let response = port.at(0).put(&format!("/v1/agent/{path}"), &body).await;
        response.map(drop).map_err(|e| format!("{}: {path}: {e}", self.name))
    }

    pub async fn set_check(&self, app: usize, is_passing: bool) -> Result<(), String> {
        let result = if is_passing { "pass" } else { "fail" };
        self.put(&format!("check/{result}/service:{}-v1", Layout::app(app)), Value::Null).await
    }

    /// Drains this host's instance of an app, and replaces it with one of the next version. Returns
    /// how long the drain took.
    pub async fn replace(&self, app: usize) -> Result<Duration, String> {
        let HostAgent::Embedded(Some((agent, _))) = &self.agent else {
            return Err(format!("{} has no agent in this process", self.name));
        };
        let name = Layout::app(app);
        let began = Instant::now();
        let drain = agent.drain(&name, &format!("{name}-v1"), DRAIN_TIMEOUT).await;
        let took = began.elapsed();
        match drain {
            Ok(drain) if drain.complete => {}
            other => return Err(format!("the drain of {name} on {} gave {other:?}", self.name)),
        }
        {
            let mut services = self.services.lock();
            for old in services.iter_mut().filter(|it| it.name == name) {
                *old = service(app, "v2", old.port + 1_000);
            }
            agent.set_services(services.clone());
        }
        let rejection = agent.flush(&format!("{name}-v2")).await;
        rejection.map_or(Ok(took), |why| Err(format!("{name} on {}: {why}", self.name)))
    }

    /// Asks the agent's DNS server for an app. Returns no addresses if the query fails.
    pub async fn resolve(&self, app: String) -> Vec<Ipv4Addr> {
        let answers = self.ask(&app).await.map(|response| response.answers).unwrap_or_default();
        let address = |data| if let RData::A(ip) = data { Some(ip.0) } else { None };
        answers.into_iter().filter_map(|record| address(record.data)).collect()
    }

    async fn ask(&self, app: &str) -> Option<Message> {
        let mut query = Message::query();
        let name = Name::from_ascii(format!("{app}.service.roster.")).ok()?;
        query.add_query(Query::query(name, RecordType::A));
        let query = query.to_vec().ok()?;
        let response = match &self.agent {
            HostAgent::Process { dns, .. } => {
                let socket = UdpSocket::bind((self.ip, 0)).await.ok()?;
                socket.send_to(&query, dns).await.ok()?;
                let mut response = Vec::with_capacity(512);
                timeout(DNS_TIMEOUT, socket.recv_buf(&mut response)).await.ok()?.ok()?;
                response
            }
            HostAgent::Embedded(running) => {
                let (_, zone) = running.as_ref()?;
                zone.respond(&query, IpAddr::V4(self.ip), Transport::Udp).await?
            }
        };
        Message::from_vec(&response).ok()
    }
}
