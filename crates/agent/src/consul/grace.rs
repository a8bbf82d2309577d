//! Extends the grace period after an outage to Consul's lists of all services and of all checks.
//!
//! These lists come from the nodes, so they lack the instances that the cache retains. Traefik drops
//! the routes of every service that is missing from them (invariant S25).

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use roster_wire::consul::{CheckEntry, Indexes, Service};
use serde_json::Value;

use crate::cache::{Cache, Freshness, Listing};

/// Returns the response body for `path`, with the instances that may be in a grace period added.
pub(super) async fn complete(cache: &Cache, path: &str, is_consistent: bool, body: Bytes) -> Bytes {
    let add = match path {
        "/v1/catalog/services" => add_services,
        "/v1/health/state/any" | "/v1/health/state/passing" => add_checks,
        _ => return body,
    };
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
    add(&body, &services).map_or_else(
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

fn add_checks(body: &[u8], services: &[Service<'_>]) -> serde_json::Result<Vec<u8>> {
    let mut checks: Vec<Value> = serde_json::from_slice(body)?;
    let key = |check: &Value| ["ServiceName", "Node", "ServiceID"].map(|it| check[it].to_string());
    let listed = BTreeSet::from_iter(checks.iter().map(key));
    for service in services {
        let check = serde_json::to_value(CheckEntry::from(*service))?;
        checks.extend(Some(check).filter(|check| !listed.contains(&key(check))));
    }
    serde_json::to_vec(&checks)
}
