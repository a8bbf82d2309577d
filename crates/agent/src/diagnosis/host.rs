//! Checks the agent, its services, and its path to each node.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use futures::future::join_all;
use http::header::DATE;
use roster_client::{ApiResponse, Call, Client, Error, HealthStatus, SingleNode, path};
use roster_util::limit_use::LimitUse;
use roster_wire::cluster::{ClusterView, NodeView};
use roster_wire::host::HostLine;
use roster_wire::scalar::Moment;
use roster_wire::token::WhoamiView;
use roster_world::wall_time;
use serde::de::DeserializeOwned;

use super::finding::{CLUSTER, Finding};
use crate::agent::Agent;
use crate::status::readiness;

/// Timeout of each request to a node.
const NODE_TIMEOUT: Duration = Duration::from_secs(5);

/// How long before its expiry a token or certificate gets a warning.
const EXPIRY_NOTICE: Duration = Duration::from_hours(14 * 24);

/// Maximum tolerated difference from a node's clock. A `Date` header has only whole seconds.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(5);

const VERSION: &str = env!("CARGO_PKG_VERSION");

pub(super) async fn check(agent: &Agent) -> Vec<Finding> {
    let settings = agent.settings();
    let identity = format!("host {} at {}, version {VERSION}", settings.name, settings.ip);
    let mut findings = vec![match readiness(agent) {
        Ok(()) => Finding::ok("agent", format!("ready; {identity}")),
        Err(why) => Finding::problem("agent", format!("{identity}, is not ready: {why}")),
    }];
    findings.extend(check_address(agent));
    match agent.client().each_node(NODE_TIMEOUT) {
        Ok(nodes) => findings.extend(check_cluster(nodes, &settings.name).await),
        Err(why) => findings.push(Finding::problem("token", why.to_string())),
    }
    if let denied @ 1.. = agent.datacenters().home_cache().stats().denied_names {
        let detail = format!(
            "it may not read {denied} of the apps that callers have asked for. `roster diagnose \
             APP` names the missing grant"
        );
        findings.push(Finding::warning("token", detail));
    }
    findings.extend(check_services(agent));
    findings.extend(check_remotes(agent));
    let limits = agent.metrics().limits.measure().into_iter().filter(LimitUse::is_near);
    findings.extend(limits.map(|limit| Finding::warning("agent", limit.describe())));
    findings
}

fn check_address(agent: &Agent) -> Option<Finding> {
    let ip = &agent.settings().ip;
    agent.has_lost_address().then(|| {
        let detail = format!(
            "services are registered with {ip}, which is not an address of this host. Unless it is \
             forwarded to this host, restart the agent or correct its --ip"
        );
        Finding::warning("address", detail)
    })
}

async fn get<T: DeserializeOwned>(client: &Client, path: &str) -> Result<T, Error> {
    client.send(Call::get(path.into())).await?.json()
}

/// What one node has responded to the agent's credentials.
struct NodeResponses {
    /// The node's URL, with a remark if it is not in the agent's `--endpoint`.
    subject: String,
    is_learned: bool,
    client: Client,
    ready: Result<(), Error>,
    /// How many seconds this host's clock is ahead of the node's, if that is too much either way.
    clock_skew: Option<f64>,
    node: Result<NodeView, Error>,
    caller: Result<WhoamiView, Error>,
}

impl NodeResponses {
    async fn of(SingleNode { url, is_learned, client }: SingleNode) -> Self {
        let readiness = async {
            let sent_at = wall_time();
            let response = client.send(Call::get("/readyz".into())).await;
            let skew = response.as_ref().ok().and_then(|response| clock_skew(response, sent_at));
            (response.map(drop), skew)
        };
        let ((ready, clock_skew), node, caller) = tokio::join!(
            readiness,
            get(&client, "/v1/node"),
            get(&client, "/v1/whoami?consistency=stale")
        );
        let subject = if is_learned { format!("{url} (learned)") } else { url };
        Self { subject, is_learned, client, ready, clock_skew, node, caller }
    }

    /// Returns the ids of the node's cluster and of the node, if it has responded.
    fn identity(&self) -> Option<(Option<String>, String)> {
        self.node.as_ref().ok().map(|node| (node.cluster_id.clone(), node.id.clone()))
    }

    fn findings(&self) -> Vec<Finding> {
        let subject = &self.subject;
        let mut findings = vec![match (&self.ready, &self.node) {
            (Ok(()), Ok(node)) => {
                Finding::ok(subject, format!("node {} is ready; version {}", node.id, node.version))
            }
            (Ok(()), Err(_)) => Finding::ok(subject, "the node is ready"),
            (Err(Error::NoResponse { detail, .. }), _) => Finding::problem(
                subject,
                format!(
                    "unreachable: {detail}. Check that the node runs, that the agent's --endpoint \
                     is right, that no firewall is between them, and that the node has not reached \
                     --max-connections"
                ),
            ),
            (Err(Error::Untrusted { detail, .. }), _) => {
                Finding::problem(subject, format!("TLS fails: {detail}"))
            }
            (Err(why), _) => Finding::problem(subject, format!("the node is not ready: {why}")),
        }];
        let Ok(node) = &self.node else { return findings };
        if let Some(expiry) = node.certificate_expires_at.filter(|it| is_soon(*it)) {
            let detail = format!("its certificate expires at {expiry}. Renew it before then");
            findings.push(Finding::warning(subject, detail));
        }
        if node.version != VERSION {
            let detail = format!(
                "the node has version {}, and the agent {VERSION}. Upgrade the nodes first, and \
                 then the agents",
                node.version
            );
            findings.push(Finding::warning(subject, detail));
        }
        findings
    }
}

/// Compares the time in a response with the span from `sent_at` until now.
fn clock_skew(response: &ApiResponse, sent_at: SystemTime) -> Option<f64> {
    let of_node = httpdate::parse_http_date(response.headers.get(DATE)?.to_str().ok()?).ok()?;
    let ahead = sent_at.duration_since(of_node).ok().filter(|it| *it > CLOCK_SKEW_MAX);
    let behind = of_node.duration_since(wall_time()).ok().filter(|it| *it > CLOCK_SKEW_MAX);
    ahead.map(|it| it.as_secs_f64()).or(behind.map(|it| -it.as_secs_f64()))
}

fn is_soon(expiry: Moment) -> bool {
    expiry.time() < wall_time() + EXPIRY_NOTICE
}

async fn check_cluster(nodes: Vec<SingleNode>, host: &str) -> Vec<Finding> {
    let mut nodes = join_all(nodes.into_iter().map(NodeResponses::of)).await;
    // The cluster may advertise a node of `--endpoint` under another name.
    let mut seen = BTreeSet::new();
    nodes.retain(|it| it.identity().is_none_or(|id| seen.insert(id)) || !it.is_learned);
    let mut findings = Vec::from_iter(nodes.iter().flat_map(NodeResponses::findings));
    let ready = nodes.iter().filter(|it| it.ready.is_ok()).count();
    if ready < nodes.len() {
        let detail = format!(
            "{ready} of {} addresses are ready for this host. Writes need a majority of the \
             cluster's voters; `roster cluster show` says whether other hosts are affected too",
            nodes.len()
        );
        findings.push(Finding::warning("nodes", detail));
    }
    let views = nodes.iter().filter_map(|it| it.node.as_ref().ok());
    let clusters = BTreeSet::from_iter(views.filter_map(|node| node.cluster_id.as_deref()));
    if clusters.len() > 1 {
        let ids = Vec::from_iter(clusters).join(" and ");
        let detail =
            format!("the nodes belong to the clusters {ids}. Correct the agent's --endpoint");
        findings.push(Finding::problem("endpoints", detail));
    }
    findings.extend(check_clock(&nodes));
    findings.extend(check_token(&nodes));

    let usable = nodes.iter().filter(|it| it.caller.is_ok());
    if let Some(NodeResponses { client, .. }) = usable.min_by_key(|it| it.ready.is_err()) {
        let (drain, cluster) =
            tokio::join!(check_drain(client, host), get::<ClusterView>(client, "/v1/cluster"));
        findings.extend(drain);
        let alarms = cluster.into_iter().flat_map(|it| it.alarms);
        findings.extend(alarms.map(|alarm| {
            Finding::warning(CLUSTER, format!("alarm {}: {}", alarm.code, alarm.detail))
        }));
    }
    findings
}

fn check_clock(nodes: &[NodeResponses]) -> Option<Finding> {
    let skewed = Vec::from_iter(nodes.iter().filter_map(|it| Some((&*it.subject, it.clock_skew?))));
    let (_, seconds) = skewed.first()?;
    let relation = if *seconds > 0.0 { "ahead of" } else { "behind" };
    let urls = Vec::from_iter(skewed.iter().map(|(url, _)| *url)).join(", ");
    let detail = format!(
        "this host's clock is {:.0} s {relation} that of {urls}. Synchronize them with NTP; \
         otherwise times in logs and warm-ups are wrong, and valid certificates may be rejected",
        seconds.abs()
    );
    Some(Finding::warning("clock", detail))
}

fn check_token(nodes: &[NodeResponses]) -> Vec<Finding> {
    let Some(caller) = nodes.iter().find_map(|it| it.caller.as_ref().ok()) else {
        let mut errors = nodes.iter().filter_map(|it| it.caller.as_ref().err());
        let rejection = errors.find(|why| why.is_access_denied()).map(|why| {
            let detail = format!(
                "the nodes reject it: {why}. Write a valid token to the file in the agent's \
                 ROSTER_TOKEN_FILE"
            );
            Finding::problem("token", detail)
        });
        return Vec::from_iter(rejection);
    };
    let Some(name) = &caller.name else { return Vec::new() };
    let mut findings = vec![match caller.expires_at.filter(|it| is_soon(*it)) {
        Some(expiry) => Finding::warning(
            "token",
            format!(
                "{name} expires at {expiry} on this host. Write a newer secret to the file in \
                 the agent's ROSTER_TOKEN_FILE. If the token has not been rotated yet, run `roster \
                 token rotate {name} --overlap 24h`; without --overlap, other hosts lose access"
            ),
        ),
        None => {
            Finding::ok("token", format!("{name} is valid; grants: {}", caller.grants.join(", ")))
        }
    }];
    for usage in &caller.usage {
        let limit = usage.limit.map(|max| LimitUse {
            name: "token_quota",
            subject: format!("{} of token {name}", usage.quota),
            used: usage.used,
            max,
            remedy: format!("Raise it with `roster token update {name} --quota {}=…`", usage.quota),
        });
        if let Some(LimitUse { subject, used, max, remedy, .. }) = limit.filter(LimitUse::is_near) {
            let detail = format!("{used} of {max} {subject} are in use. {remedy}");
            findings.push(Finding::warning("token", detail));
        }
    }
    findings
}

async fn check_drain(client: &Client, host: &str) -> Option<Finding> {
    let view: HostLine = get(client, &path(&["v1", "hosts", host]).ok()?).await.ok()?;
    let drain = view.drained?;
    let detail = format!(
        "an operator drained it at {} (reason: {:?}), so its services get no calls. End that with \
         `roster host resume {host}`",
        drain.since, drain.reason
    );
    Some(Finding::warning("host", detail))
}

fn check_services(agent: &Agent) -> Vec<Finding> {
    let registrar = agent.registrar();
    let mut findings = Vec::new();
    for ((app, id), record) in &registrar.host.wanted().instances {
        let health = &record.health;
        if health.status != HealthStatus::Healthy {
            let detail = format!("{} as {id}: {}", health.status.as_str(), health.detail);
            findings.push(Finding::warning(format!("app {app}"), detail));
        }
    }
    let progress = registrar.progress.borrow();
    for (id, why) in &progress.rejections {
        findings.push(Finding::problem(
            format!("service {id}"),
            format!("the cluster rejects it: {why}"),
        ));
    }
    for id in &progress.replaced {
        let detail = "another process has registered its id. Stop that process, or give each host \
                      its own --hostname";
        findings.push(Finding::problem(format!("service {id}"), detail));
    }
    findings
}

fn check_remotes(agent: &Agent) -> impl Iterator<Item = Finding> {
    agent.datacenters().remotes().map(|(name, remote)| {
        let subject = format!("remote {name}");
        match remote.cache.stats().failure.or_else(|| remote.cache.outage()) {
            Some(why) => {
                Finding::problem(subject, format!("callers cannot fail over to it: {why}"))
            }
            None => Finding::ok(subject, "it responds"),
        }
    })
}
