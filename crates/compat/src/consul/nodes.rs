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
use roster_registry::health::CheckStatus;
use roster_registry::names::{HostName, InstanceKey, Revision};
use roster_wire::consul::{CheckEntry, Indexes, MemberEntry, NodeEntry, NodeServices, Service};
use roster_wire::host::HostLine;

use super::routes::Cluster;
use crate::discovery::{Apps, push_item};

/// A host, and the Consul index of the last change to its agents.
type Host = (HostLine, u64);

fn is_shown(catalog: &Catalog, apps: &Apps, name: &HostName) -> bool {
    let sessions = catalog.users_of_host(name).map(|(session, _)| session);
    matches!(apps, Apps::Readable(names) if names.is_all())
        || sessions.flat_map(|it| catalog.instances_of_session(it)).any(|key| apps.covers(&key.app))
}

/// Returns the names of all hosts that run an agent, are drained or are remembered.
fn host_names(catalog: &Catalog) -> BTreeSet<&HostName> {
    catalog.hosts_after(None).chain(catalog.host_records().map(|record| &record.name)).collect()
}

/// Returns a host that runs an agent, or whose agent has failed, unless its name is that of an
/// external node.
fn host(catalog: &Catalog, apps: &Apps, name: &HostName) -> Option<Host> {
    let record = catalog.host_record(name).filter(|record| record.name == *name);
    let changed = catalog.agents_on(name).map(|(_, session)| session.touched).max();
    let changed = changed.or(record.filter(|it| it.has_failed).map(|_| Revision::default()))?;
    let is_registered = record.is_some_and(|record| record.external.is_some());
    (is_shown(catalog, apps, name)
        && !is_registered
        && external_service_of_owner(catalog, name).is_none())
    .then(|| (HostLine::new(catalog, name), Indexes::of(catalog).index(changed)))
}

/// Returns the service that has the details of an external node: the oldest one of the token that
/// owns the name. Returns `None` if the owner runs an agent under that name.
fn external_service_of_owner(catalog: &Catalog, name: &HostName) -> Option<InstanceKey> {
    let (session, _) = catalog.session_of_owner(name)?;
    catalog.instances_of_session(session).next().filter(|_| catalog.host_details(name).is_none())
}

fn service<'a>(cluster: Cluster<'a>, key: &InstanceKey) -> Option<Service<'a>> {
    let (name, app) = cluster.catalog.app_entry(&key.app)?;
    let (id, instance) = app.instances.get_key_value(&key.id)?;
    cluster.service((name, id), instance)
}

/// Returns the entry of a node that is no host, given any of its services. If the node has an owner,
/// only the owner's details count (invariant S27).
fn node_of<'a>(cluster: Cluster<'a>, any: Service<'a>) -> NodeEntry<'a> {
    let catalog = cluster.catalog;
    let Some(name) = HostName::new(any.node).ok().filter(|it| catalog.is_name_in_use(it)) else {
        return any.into();
    };
    let of_owner =
        || service(cluster, &external_service_of_owner(catalog, &name)?).map(NodeEntry::from);
    let node = registered_node(cluster, &name).or_else(of_owner);
    node.unwrap_or_else(|| NodeEntry::without_details(any, catalog.host_address(&name)))
}

async fn hosts(catalog: &Catalog, apps: &Apps) -> Vec<Host> {
    let mut timer = YieldTimer::within(Duration::MAX);
    let mut hosts = Vec::new();
    for name in host_names(catalog) {
        let _ = timer.maybe_yield().await;
        hosts.extend(host(catalog, apps, name));
    }
    hosts
}

/// Encodes the checks of all hosts, as far as `is_wanted` accepts their status.
pub(super) async fn encode_host_checks(
    catalog: &Catalog,
    apps: &Apps,
    is_wanted: impl Fn(CheckStatus) -> bool,
) -> Bytes {
    let mut timer = YieldTimer::within(Duration::MAX);
    let mut list = Vec::new();
    for name in host_names(catalog) {
        let _ = timer.maybe_yield().await;
        if is_shown(catalog, apps, name) {
            let checks = CheckEntry::of_host(catalog, name).into_iter();
            checks.filter(|it| is_wanted(it.status)).for_each(|check| push_item(&mut list, &check));
        }
    }
    list.into()
}

/// Returns the entry of a host that was registered without an agent.
fn registered_node<'a>(cluster: Cluster<'a>, name: &HostName) -> Option<NodeEntry<'a>> {
    let index = Indexes::of(cluster.catalog).index(Revision::default());
    NodeEntry::of_external_host(cluster.catalog.host_record(name)?, index, cluster.datacenter)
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
/// apps have the same node name, the node's details come from its owner, or else from the first app.
pub(super) async fn encode_nodes(cluster: Cluster<'_>, apps: &Apps) -> Vec<Bytes> {
    let Cluster { catalog, datacenter } = cluster;
    let hosts = hosts(catalog, apps).await;
    let mut of_hosts = Vec::new();
    for (host, index) in &hosts {
        push_item(&mut of_hosts, &NodeEntry::of_host(host, *index, datacenter));
    }
    let mut timer = YieldTimer::within(Duration::MAX);
    let mut seen =
        BTreeSet::from_iter(hosts.iter().map(|(host, _)| host.host.to_ascii_lowercase()));
    for name in catalog.host_records().filter(|it| it.external.is_some()).map(|it| &it.name) {
        let _ = timer.maybe_yield().await;
        if let Some(node) = registered_node(cluster, name).filter(|_| is_shown(catalog, apps, name))
        {
            seen.insert(name.as_str().to_ascii_lowercase());
            push_item(&mut of_hosts, &node);
        }
    }
    let mut lists = vec![of_hosts.into()];
    for (name, app) in apps.of(catalog) {
        let _ = timer.maybe_yield().await;
        let new =
            cluster.services_of(name, app).filter(|one| seen.insert(one.node.to_ascii_lowercase()));
        let mut list = Vec::new();
        new.for_each(|one| push_item(&mut list, &node_of(cluster, one)));
        lists.push(list.into());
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
    /// The name, in the case in which it is stored.
    name: HostName,
    host: Option<Host>,
    services: Vec<Service<'a>>,
    cluster: Cluster<'a>,
}

impl<'a> Node<'a> {
    /// Looks up a Consul node by name, ignoring case. If the name is that of a host or an external
    /// node, only its owner determines the address (invariant S27). Otherwise, scans all instances
    /// for a matching Consul node name.
    pub async fn find(cluster: Cluster<'a>, apps: &'a Apps, name: &HostName) -> Self {
        let catalog = cluster.catalog;
        let matches_name = |it: &Service<'_>| it.node.eq_ignore_ascii_case(name.as_str());
        if catalog.is_name_in_use(name) || catalog.known_host(name).is_ok() {
            let users = || catalog.users_of_host(name);
            let keys = users().flat_map(|(session, _)| catalog.instances_of_session(session));
            let keys = keys.filter(|key| apps.covers(&key.app));
            let services = keys.filter_map(|key| service(cluster, &key)).filter(matches_name);
            let services = Vec::from_iter(services);
            let first_agent = || users().find_map(|(_, session)| session.host());
            let agent = catalog.host_details(name).or_else(first_agent);
            let name = agent.map_or_else(|| catalog.stored_host_name(name), |it| it.name.clone());
            let host = host(catalog, apps, &name);
            return Self { name, host, services, cluster };
        }
        let mut timer = YieldTimer::within(Duration::MAX);
        let mut services = Vec::new();
        for (name, app) in apps.of(catalog) {
            let _ = timer.maybe_yield().await;
            services.extend(cluster.services_of(name, app).filter(matches_name));
        }
        // The oldest instance determines the address, so a new instance cannot take over a DNS
        // name.
        services.sort_by_key(|it| it.member.instance.incarnation);
        Self { name: name.clone(), host: None, services, cluster }
    }

    pub fn encode(&self) -> Bytes {
        let of_host = self
            .host
            .as_ref()
            .map(|(host, index)| NodeEntry::of_host(host, *index, self.cluster.datacenter));
        let node = of_host.or_else(|| registered_node(self.cluster, &self.name));
        let node = node.or_else(|| Some(node_of(self.cluster, *self.services.first()?)));
        let mut json = Vec::new();
        push_item(&mut json, &node.map(|node| NodeServices::new(node, &self.services)));
        json.into()
    }

    pub fn encode_checks(&self) -> Bytes {
        let exists = self.host.is_some()
            || !self.services.is_empty()
            || registered_node(self.cluster, &self.name).is_some();
        let of_host = exists.then(|| CheckEntry::of_host(self.cluster.catalog, &self.name));
        let of_services = self.services.iter().flat_map(|service| service.own_checks());
        let mut list = Vec::new();
        for check in of_host.into_iter().flatten().chain(of_services) {
            push_item(&mut list, &check);
        }
        list.into()
    }
}
