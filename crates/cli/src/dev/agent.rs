//! The agent that runs inside the `roster dev` process.

use std::net::{Ipv4Addr, SocketAddr};

use roster_agent::{Agent, AgentError, Settings, consul, dns, xds};
use roster_client::Client;

/// Consul's default ports for its API and for DNS.
const CONSUL_PORT: u16 = 8500;
const DNS_PORT: u16 = 8600;

pub(super) struct DevAgent {
    agent: Agent,
    dns: SocketAddr,
    /// The addresses of the Consul API and of xDS. `None` in a secured cluster, where these ports
    /// would let any local user act with the agent's token.
    others: Option<[SocketAddr; 2]>,
}

impl DevAgent {
    /// Starts the agent. If `has_usual_ports` is true, it uses Consul's default ports where they
    /// are available. Otherwise it picks free ports.
    pub async fn start(
        client: Client,
        is_secured: bool,
        has_usual_ports: bool,
    ) -> Result<Self, AgentError> {
        let settings = Settings::new("dev", Ipv4Addr::LOCALHOST.to_string());
        let agent = Agent::start(client, settings, Vec::new())?;
        let at =
            |port| SocketAddr::from((Ipv4Addr::LOCALHOST, if has_usual_ports { port } else { 0 }));
        let all = dns::Zone::new(&agent, dns::Settings::of(vec!["*".into()]))?;
        let dns = match dns::serve(&agent, at(DNS_PORT), all.clone()).await {
            Ok(address) => address,
            Err(_) => dns::serve(&agent, at(0), all).await?,
        };
        let consul = consul::Server::new(&agent);
        let xds = xds::Server::new(&agent, xds::Settings::of(Vec::new()))?;
        let others = || {
            let consul = consul.listen(at(CONSUL_PORT)).or_else(|_| consul.listen(at(0)))?;
            Ok([consul, xds.listen(at(xds::USUAL_PORT)).or_else(|_| xds.listen(at(0)))?])
        };
        let others = (!is_secured).then(others).transpose()?;
        Ok(Self { agent, dns, others })
    }

    pub fn ports_text(&self) -> String {
        let others =
            self.others.map(|[consul, xds]| format!(", xDS on {xds}, Consul's API on {consul}"));
        format!("  agent   DNS on {}{}\n", self.dns, others.unwrap_or_default())
    }

    pub fn dig_text(&self) -> String {
        format!("  dig @{} -p {} +short pay.service.roster SRV\n", self.dns.ip(), self.dns.port())
    }

    pub async fn stop(self) {
        self.agent.stop().await;
    }
}
