//! Explains why the callers on this host do or do not get each instance of an app.

use std::collections::BTreeSet;
use std::time::Duration;

use roster_client::{Action, Client, Code, Event, EventsRequest, Instance};
use roster_registry::catalog::State;
use roster_registry::names::AppName;
use roster_wire::balancing::{Candidate, has_share};
use roster_wire::instance::service_id;
use tokio::time::timeout;

use super::finding::Finding;
use crate::agent::Agent;
use crate::cache::{Freshness, Listed, Listing, Policy, Unknown};
use crate::dns::matches_any;

/// Timeout for reading the cluster's own list and history.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(5);

/// Number of the app's latest events that are searched for removed instances.
const EVENTS: usize = 200;

/// Number of removed instances that are reported.
const REMOVALS_SHOWN: usize = 5;

pub(super) async fn explain(agent: &Agent, name: &str) -> Vec<Finding> {
    let name = match AppName::new(name) {
        Ok(name) => name,
        Err(why) => return vec![Finding::problem("app", format!("invalid name: {why}"))],
    };
    let mut findings = check_exposure(agent, &name);
    let rejected = rejected_here(agent, &name);
    let is_rejected = !rejected.is_empty();
    findings.extend(rejected);
    let view = match agent.datacenters().home_cache().get(&name, Freshness::Cached).await {
        Ok(view) => view,
        Err(why) => {
            let remedy = match why {
                Unknown::Rejected(_) => {
                    "Give the agent a valid token that may read the app. `roster token update \
                     --grant` replaces all grants, so repeat the others"
                }
                Unknown::Unreachable(_) => "The agent has no cached list to serve instead",
            };
            findings.push(Finding::problem(
                "app",
                format!("callers get no instances: {why}. {remedy}"),
            ));
            return findings;
        }
    };
    if let Some(age) = view.stale_for {
        let detail = format!(
            "no node has confirmed this list for at least {} s, so callers get the last known one",
            age.as_secs()
        );
        findings.push(Finding::problem("app", detail));
    }
    if view.listing.apps.is_empty() && !is_rejected {
        let detail = format!("the cluster has no app {name}. `roster app list` shows the names");
        findings.push(Finding::problem("app", detail));
    }
    for app in view.listing.apps.keys() {
        findings.extend(explain_instances(agent, &view.listing, app).await);
    }
    findings
}

/// DNS and xDS serve only the apps that they were told to.
fn check_exposure(agent: &Agent, app: &AppName) -> Vec<Finding> {
    let exposed = agent.exposed();
    let servers =
        [("DNS", "--dns-app", exposed.dns.get()), ("xDS", "--xds-app", exposed.xds.get())];
    let check = |(server, flag, patterns): (&str, &str, Option<&Vec<String>>)| {
        Some(if matches_any(patterns?, app.as_str(), str::eq_ignore_ascii_case) {
            Finding::ok(server, format!("{flag} includes the app"))
        } else if server == "DNS" {
            Finding::warning(server, format!("the app has no DNS records. Add {flag} {app}"))
        } else {
            let detail =
                format!("only clients on loopback get the app. For others, add {flag} {app}");
            Finding::warning(server, detail)
        })
    };
    servers.into_iter().filter_map(check).collect()
}

/// Returns the services of this host that would be instances of `name`.
fn rejected_here(agent: &Agent, name: &AppName) -> Vec<Finding> {
    let wanted = agent.registrar().host.wanted();
    let progress = agent.registrar().progress.borrow();
    let of_app =
        wanted.instances.iter().filter(|((app, _), _)| app.eq_ignore_ascii_case(name.as_str()));
    let rejected = of_app.filter_map(|((_, id), record)| {
        let why = progress.rejections.get(service_id(id, &record.hostname)?)?;
        Some(Finding::problem(id, format!("no calls: the cluster rejects its registration: {why}")))
    });
    rejected.collect()
}

async fn explain_instances(agent: &Agent, listing: &Listing, app: &AppName) -> Vec<Finding> {
    let client = agent.client();
    let (registered, removals) = tokio::join!(registered(client, app), removals(client, app));
    let record_of = |id: &str| registered.iter().flatten().find(|it| it.id == id);
    let cached = &listing.apps[app];
    let policy = listing.policy(Some(app));
    let zone = &agent.settings().zone;

    let (serving, others): (Vec<_>, Vec<_>) =
        cached.iter().partition(|(_, it)| it.state.is_in_service());
    let weights =
        policy.rules(zone).weights(&Vec::from_iter(serving.iter().map(|(_, it)| candidate(it))));
    let mut findings = Vec::new();
    if serving.is_empty() {
        let may_fail_over = policy.failover && agent.datacenters().remotes().next().is_some();
        let result = if may_fail_over { "fail over to another datacenter" } else { "get none" };
        findings.push(Finding::problem(
            "app",
            format!("{app} has no instance in service, so callers {result}"),
        ));
    }
    for ((id, listed), weight) in serving.iter().zip(&weights) {
        let is_retained = registered.is_some() && record_of(id.as_str()).is_none();
        findings.push(if *weight == 0.0 {
            Finding::warning(id.as_str(), why_no_share(listed, policy, zone))
        } else if is_retained {
            let detail = "gets calls, although the cluster does not list it. After an outage, the \
                          agent keeps an instance for one TTL";
            Finding::warning(id.as_str(), detail)
        } else {
            describe_serving(id.as_str(), listed, weight / weights.iter().sum::<f64>())
        });
    }
    for (id, listed) in others {
        let why = why_out_of_service(listed, record_of(id.as_str()));
        findings.push(Finding::warning(id.as_str(), format!("no calls: {why}")));
    }
    for record in registered.iter().flatten().filter(|it| !cached.contains_key(it.id.as_str())) {
        let detail = "no calls: it is registered, but this agent has not received it yet";
        findings.push(Finding::warning(record.id.as_str(), detail));
    }
    let is_gone =
        |event: &&Event| !cached.contains_key(event.id.as_str()) && record_of(&event.id).is_none();
    findings.extend(removals.iter().filter(is_gone).take(REMOVALS_SHOWN).map(describe_removal));
    findings
}

/// Returns the instances as the cluster lists them, or `None` if it does not respond.
async fn registered(client: &Client, app: &AppName) -> Option<Vec<Instance>> {
    match timeout(CLUSTER_TIMEOUT, client.instances(app.as_str(), &[])).await.ok()? {
        Err(why) if why.is(Code::UnknownApp) => Some(Vec::new()),
        result => result.ok(),
    }
}

/// Returns the latest removal of each instance in the app's recent history, newest first.
async fn removals(client: &Client, app: &AppName) -> Vec<Event> {
    let mut pages = client.events(EventsRequest {
        app: Some(app.to_string()),
        kinds: vec!["instance".into()],
        limit: Some(EVENTS),
        ..EventsRequest::default()
    });
    let Ok(Ok(Some(page))) = timeout(CLUSTER_TIMEOUT, pages.next_page()).await else {
        return Vec::new();
    };
    let mut seen = BTreeSet::new();
    let is_latest_removal = |it: &Event| it.action == Action::Delete && seen.insert(it.id.clone());
    page.events.into_iter().filter(is_latest_removal).collect()
}

/// Returns an instance as it takes part in the choice once it has warmed up.
fn candidate(listed: &Listed) -> Candidate<'_> {
    let profile = &listed.instance.profile;
    Candidate {
        version: profile.version(),
        zone: profile.zone(),
        is_up: listed.state == State::Up,
        weight: profile.weight(),
        warmth: 1.0,
    }
}

fn describe_serving(id: &str, listed: &Listed, share: f64) -> Finding {
    let profile = &listed.instance.profile;
    let (ip, port) = (profile.ip(), profile.port());
    let percent = if share < 0.01 { "under 1".into() } else { format!("{:.0}", share * 100.0) };
    let gets = format!("gets {percent}% of the calls at {ip} port {port}");
    if ip.is_empty() || port == 0 {
        Finding::warning(id, "it was registered without an address or a port, which callers need")
    } else if listed.state == State::Up {
        Finding::ok(id, gets)
    } else {
        Finding::warning(id, format!("{gets}, but its heartbeats are overdue. Check its host"))
    }
}

fn why_no_share(listed: &Listed, policy: &Policy, zone: &str) -> String {
    let profile = &listed.instance.profile;
    if has_share(&policy.traffic.split, profile.version()) {
        format!(
            "no calls: it is in zone {:?}, and the app's own_zone_first keeps them in this host's \
             zone {zone:?} while {} or more instances are up there. See `roster app put --help`",
            profile.zone(),
            policy.own_zone_first.unwrap_or_default()
        )
    } else {
        format!(
            "no calls: the app's split gives no share to its version {:?}. See `roster app \
             split --help`",
            profile.version()
        )
    }
}

fn why_out_of_service(listed: &Listed, record: Option<&Instance>) -> String {
    let state = listed.state.as_str();
    let detail = &listed.instance.profile.health().detail;
    match record.and_then(|it| it.overridden.as_ref()) {
        Some(set) => format!(
            "an operator set it or its host to {state} at {} (reason: {:?}). End that with `roster \
             instance resume` or `roster host resume`",
            set.since, set.reason
        ),
        None if detail.is_empty() => format!("its state is {state}"),
        None => format!("its state is {state}: {detail}"),
    }
}

fn describe_removal(event: &Event) -> Finding {
    let time = event.time.map(|time| format!(" at {time}")).unwrap_or_default();
    let why = event.detail.as_ref().or(event.reason.as_ref()).map_or("", String::as_str);
    let detail = format!("no calls: it was removed{time}: {why}");
    match event.reason.as_deref() {
        Some("deregistered") => Finding::ok(&event.id, detail),
        _ => Finding::warning(&event.id, detail),
    }
}
