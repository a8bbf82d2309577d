//! Extends the grace period after an outage to Consul's lists of all services and of all checks.
//!
//! These lists come from the nodes, so they lack the instances that the cache retains. Traefik drops
//! the routes of every service that is missing from them (invariant S25).

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use roster_wire::consul::{AGENT_CHECK, Indexes, Service};
use serde_json::Value;

use crate::cache::{Cache, Freshness, Listing};

/// Returns the response body for `path`, with the instances that may be in a grace period added.
pub(super) async fn complete(cache: &Cache, path: &str, is_consistent: bool, body: Bytes) -> Bytes {
    let wanted_status = path.strip_prefix("/v1/health/state/");
    if path != "/v1/catalog/services" && !matches!(wanted_status, Some("any" | "passing")) {
        return body;
    }
    let mut listings = Vec::new();
    for name in cache.names_in_grace() {
        // A name that the cache cannot serve has nothing to add.
        let view = cache.get(&name, Freshness::Ordered).await.ok();
        let view = view.filter(|it| !is_consistent || it.stale_for.is_none());
        listings.extend(view.map(|it| it.listing));
    }
    let services = Vec::from_iter(listings.iter().flat_map(|listing| in_service(listing)));
    if services.is_empty() {
        return body;
    }
    let completed = match wanted_status {
        Some(wanted) => add_checks(&body, &services, wanted),
        None => add_services(&body, &services),
    };
    completed.map_or_else(
        |error| {
            tracing::warn!(
                path,
                %error,
                "cannot parse a node's response, so it lacks the instances in a grace period; \
                 upgrade this agent"
            );
            body
        },
        Bytes::from,
    )
}

fn in_service(listing: &Listing) -> impl Iterator<Item = Service<'_>> {
    let indexes = Indexes::new(listing.began_after);
    listing.apps.iter().flat_map(move |(app, instances)| {
        let in_service = instances.iter().filter(|(_, listed)| listed.state.is_in_service());
        // Neither list contains the name of the datacenter.
        in_service
            .filter_map(move |(id, it)| Service::of((app, id), &it.instance, it.state, indexes, ""))
    })
}

fn add_services(body: &[u8], services: &[Service<'_>]) -> serde_json::Result<Vec<u8>> {
    let mut tags: BTreeMap<String, BTreeSet<String>> = serde_json::from_slice(body)?;
    for Service { member, .. } in services {
        let own = member.instance.profile.tags().iter().map(ToString::to_string);
        tags.entry(member.app.to_string()).or_default().extend(own);
    }
    serde_json::to_vec(&tags)
}

fn add_checks(
    body: &[u8],
    services: &[Service<'_>],
    wanted_status: &str,
) -> serde_json::Result<Vec<u8>> {
    let mut checks: Vec<Value> = serde_json::from_slice(body)?;
    let key = |check: &Value| ["ServiceName", "Node", "ServiceID"].map(|it| check[it].to_string());
    let listed = BTreeSet::from_iter(checks.iter().map(key));
    let mut nodes = BTreeSet::new();
    for service in services {
        let own = service.own_checks().into_iter();
        let own = own.filter(|check| ["any", check.status.as_str()].contains(&wanted_status));
        let own = own.map(serde_json::to_value).collect::<Result<Vec<_>, _>>()?;
        for check in own.into_iter().filter(|check| !listed.contains(&key(check))) {
            nodes.insert(service.node);
            checks.push(check);
        }
    }
    // The cluster has evicted the agent of such a node, and Fabio would drop its routes for that.
    for check in checks.iter_mut().filter(|check| check["CheckID"] == AGENT_CHECK) {
        if check["Status"] == "critical"
            && check["Node"].as_str().is_some_and(|it| nodes.contains(it))
        {
            check["Status"] = "warning".into();
        }
    }
    serde_json::to_vec(&checks)
}
