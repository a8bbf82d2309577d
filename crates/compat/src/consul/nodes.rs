//! Presents Roster's hosts as Consul nodes. An instance that does not belong to a host is presented
//! as a node of its own.
//!
//! Listing all hosts requires a token that may read all apps. Other tokens see only the hosts that
//! run an instance they may read.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use roster_api::reads::background::YieldTimer;
use roster_registry::catalog::Catalog;
use roster_registry::events::Event;
use roster_registry::names::HostName;
use roster_wire::consul::{CheckEntry, Indexes, MemberEntry, NodeEntry, NodeServices, Service};
use roster_wire::host::HostLine;

use super::routes::{Cluster, list};
use crate::discovery::{Apps, push_item};

/// A host, and the Consul index of the last change to its agents.
type Host = (HostLine, u64);

fn host(catalog: &Catalog, apps: &Apps, name: &HostName) -> Option<Host> {
    let is_shown = matches!(apps, Apps::Readable(names) if names.is_all())
        || catalog.instances_on(name).any(|key| apps.covers(&key.app));
    let changed = catalog.agents_on(name).map(|(_, session)| session.touched).max()?;
    is_shown.then(|| (HostLine::new(catalog, name), Indexes::of(catalog).index(changed)))
}

async fn hosts(catalog: &Catalog, apps: &Apps) -> Vec<Host> {
    let mut timer = YieldTimer::within(Duration::MAX);
    let mut hosts = Vec::new();
    for name in catalog.hosts_after(None) {
        let _ = timer.maybe_yield().await;
        hosts.extend(host(catalog, apps, name));
    }
    hosts
}

pub(super) async fn encode_members(cluster: Cluster<'_>, apps: &Apps) -> Bytes {
    let mut list = Vec::new();
    for (host, _) in &hosts(cluster.catalog, apps).await {
        push_item(&mut list, &MemberEntry::of_host(host, cluster.datacenter));
    }
    list.into()
}

/// Encodes the list of Consul nodes, without duplicates. Each Roster host is listed as a node. An
/// instance that does not belong to one of these hosts also adds a node. If instances in several
/// apps have the same node name, the node's details come from the first app.
pub(super) async fn encode_nodes(cluster: Cluster<'_>, apps: &Apps) -> Vec<Bytes> {
    let Cluster { catalog, datacenter } = cluster;
    let hosts = hosts(catalog, apps).await;
    let mut of_hosts = Vec::new();
    for (host, index) in &hosts {
        push_item(&mut of_hosts, &NodeEntry::of_host(host, *index, datacenter));
    }
    let mut timer = YieldTimer::within(Duration::MAX);
    let mut lists = vec![of_hosts.into()];
    let mut seen = BTreeSet::from_iter(hosts.iter().map(|(host, _)| host.host.as_str()));
    for (name, app) in apps.of(catalog) {
        let _ = timer.maybe_yield().await;
        let new = cluster.services_of(name, app).filter(|one| seen.insert(one.node));
        lists.push(list::<NodeEntry<'_>>(new));
    }
    lists
}

/// Returns whether `event` might affect an instance on the given Consul node. The id of every
/// instance on a node ends with the node's name, so this checks only that suffix and can return
/// false positives.
pub(super) fn may_be_on(event: &Event, node: &HostName) -> bool {
    let (Event::InstancePut { key, .. } | Event::InstanceDeleted { key, .. }) = event else {
        return false;
    };
    let id = key.id.as_str().as_bytes();
    let node = node.as_str().as_bytes();
    id[id.len().saturating_sub(node.len())..].eq_ignore_ascii_case(node)
}

/// The result of looking up a Consul node: the node's host and services. Both are empty if no such
/// node was found.
pub(super) struct Node<'a> {
    host: Option<Host>,
    services: Vec<Service<'a>>,
    datacenter: &'a str,
}

impl<'a> Node<'a> {
    /// Looks up a Consul node by name, ignoring case. First looks for a Roster host with that name.
    /// If there is no such host, scans all instances for a matching Consul node name.
    pub async fn find(cluster: Cluster<'a>, apps: &'a Apps, name: &HostName) -> Self {
        let Cluster { catalog, datacenter } = cluster;
        let matches_name = |other: &str| other.eq_ignore_ascii_case(name.as_str());
        let in_other_case = || catalog.hosts_after(None).find(|it| matches_name(it.as_str()));
        let name = catalog.known_host(name).ok().map(|()| name).or_else(in_other_case);
        if let Some(name) = name {
            let services = catalog.instances_on(name).filter_map(|key| {
                let (name, app) = catalog.app_entry(&key.app).filter(|_| apps.covers(&key.app))?;
                let (id, instance) = app.instances.get_key_value(&key.id)?;
                cluster.service((name, id), instance)
            });
            return Self {
                host: host(catalog, apps, name),
                services: services.filter(|it| matches_name(it.node)).collect(),
                datacenter,
            };
        }
        let mut timer = YieldTimer::within(Duration::MAX);
        let mut services = Vec::new();
        for (name, app) in apps.of(catalog) {
            let _ = timer.maybe_yield().await;
            services.extend(cluster.services_of(name, app).filter(|it| matches_name(it.node)));
        }
        // The oldest instance determines the address, so a new instance cannot take over a DNS
        // name.
        services.sort_by_key(|it| it.member.instance.incarnation);
        Self { host: None, services, datacenter }
    }

    pub fn encode(&self) -> Bytes {
        let of_host = self
            .host
            .as_ref()
            .map(|(host, index)| NodeEntry::of_host(host, *index, self.datacenter));
        let node = of_host.or_else(|| self.services.first().map(|first| (*first).into()));
        let mut json = Vec::new();
        push_item(&mut json, &node.map(|node| NodeServices::new(node, &self.services)));
        json.into()
    }

    pub fn encode_checks(&self) -> Bytes {
        let of_host = self.host.iter().flat_map(|(host, index)| CheckEntry::of_host(host, *index));
        let mut list = Vec::new();
        for check in of_host.chain(self.services.iter().map(|it| (*it).into())) {
            push_item(&mut list, &check);
        }
        list.into()
    }
}
