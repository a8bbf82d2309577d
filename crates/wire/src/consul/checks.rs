//! Health checks in Consul's format: the named checks of instances and hosts, and those that stand
//! for states which Consul expresses as checks.

use roster_registry::catalog::{Catalog, State};
use roster_registry::health::{CheckResult, CheckStatus};
use roster_registry::names::HostName;
use serde::Serialize;
use serde_json::{Map, Value};
use smol_str::{SmolStr, format_smolstr};

use super::{Extras, Indexes, Service};
use crate::discovery::Member;

/// The id of the check that says whether a host's agent is alive.
pub const AGENT_CHECK: &str = "serfHealth";

/// The name of the check that indicates that a service is in maintenance. Spring looks for this
/// name.
pub const MAINTENANCE: &str = "Service Maintenance Mode";

/// Returns the worst status among an instance's checks, as Consul's clients see them.
///
/// A suspect instance (its TTL has passed, but it is not evicted yet) counts as `passing`, not as
/// `warning`. Instances stay suspect when many miss their heartbeats together, which often means
/// that the network failed and they are still alive. Most Consul clients skip instances with
/// `warning`, and would overload the few that remain.
pub fn status(member: &Member<'_>) -> CheckStatus {
    let checks = member.instance.profile.checks().unwrap_or_default();
    checks.iter().map(|check| check.status).fold(status_of_state(member.state), Ord::max)
}

fn status_of_state(state: State) -> CheckStatus {
    if state.is_in_service() { CheckStatus::Passing } else { CheckStatus::Critical }
}

/// A health check of a node or a service.
#[derive(Default, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "PascalCase")]
pub struct CheckEntry<'a> {
    node: &'a str,
    #[serde(rename = "CheckID")]
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    check_id: SmolStr,
    name: &'a str,
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub status: CheckStatus,
    notes: &'a str,
    output: &'a str,
    /// Empty for a check of the node, like the next two fields.
    #[serde(rename = "ServiceID")]
    service_id: &'a str,
    service_name: &'a str,
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<String>))]
    service_tags: &'a [SmolStr],
    #[serde(rename = "Type")]
    kind: &'a str,
    #[cfg_attr(feature = "openapi", schema(value_type = Object))]
    definition: Map<String, Value>,
    create_index: u64,
    modify_index: u64,
}

impl<'a> CheckEntry<'a> {
    /// Returns the checks of a host: whether it is drained, whether its owner's agent is alive, and
    /// those that its owner reports.
    pub fn of_host(catalog: &'a Catalog, host: &'a HostName) -> Vec<Self> {
        let owner = catalog.host_owner(host);
        let agents =
            || catalog.agents_on(host).map(|(_, it)| it).filter(|it| it.token.as_ref() == owner);
        let changed = agents().map(|session| session.touched).max().unwrap_or_default();
        let index = Indexes::of(catalog).index(changed);
        let blank = || Self {
            node: host.as_str(),
            create_index: index,
            modify_index: index,
            ..Self::default()
        };
        let mut checks = Vec::new();
        if let Some(drain) = catalog.host_drain(host) {
            checks.push(Self {
                check_id: "_node_maintenance".into(),
                name: "Node Maintenance Mode",
                kind: "maintenance",
                notes: &drain.reason,
                ..blank()
            });
        }
        let has_failed = catalog.host_record(host).is_some_and(|record| record.has_failed);
        // Fabio drops all routes to a host that is critical, so a suspect one is not.
        let liveness = match agents().map(|session| session.suspect).min() {
            Some(false) => Some((CheckStatus::Passing, AGENT_IS_ALIVE)),
            Some(true) => Some((CheckStatus::Warning, "The agent has stopped sending heartbeats")),
            None => has_failed.then_some((CheckStatus::Critical, "Agent not live or unreachable")),
        };
        checks.extend(liveness.map(|(status, output)| blank().of_agent(status, output)));
        checks.extend(catalog.host_checks(host).into_iter().map(|check| blank().with(check)));
        checks
    }

    fn of_agent(self, status: CheckStatus, output: &'a str) -> Self {
        Self { check_id: AGENT_CHECK.into(), name: "Serf Health Status", status, output, ..self }
    }

    fn with(self, check: &'a CheckResult) -> Self {
        let CheckResult { id, name, kind, status, notes, output, .. } = check;
        Self { check_id: id.clone(), name, kind, status: *status, notes, output, ..self }
    }
}

const AGENT_IS_ALIVE: &str = "Agent alive and reachable";

impl<'a> Service<'a> {
    /// Returns the checks of the service's node, followed by its own.
    pub fn all_checks(self) -> Vec<CheckEntry<'a>> {
        let profile = &self.member.instance.profile;
        let mut checks = Vec::new();
        if let Some(named) = profile.checks() {
            let is_on_host = self.id != self.member.id.as_str();
            if is_on_host && !Extras::of(profile.payload()).is_external {
                checks.push(self.node_check().of_agent(CheckStatus::Passing, AGENT_IS_ALIVE));
            }
            let of_host = named.iter().filter(|check| check.is_of_host);
            checks.extend(of_host.map(|check| self.node_check().with(check)));
        }
        checks.extend(self.own_checks());
        checks
    }

    /// Returns the checks of the service itself.
    pub fn own_checks(self) -> Vec<CheckEntry<'a>> {
        let Member { instance, state, .. } = self.member;
        let Some(named) = instance.profile.checks() else {
            // Some clients consider an instance without checks dead.
            return vec![self.state_check("service", "heartbeat", "ttl")];
        };
        let mut definitions = Extras::of(instance.profile.payload()).definitions;
        let own = named.iter().filter(|check| !check.is_of_host);
        let mut checks = Vec::from_iter(own.map(|check| CheckEntry {
            definition: definitions.remove(check.id.as_str()).unwrap_or_default(),
            ..self.service_check().with(check)
        }));
        let is_explained = state != State::Maintenance
            && named.iter().any(|check| check.status == CheckStatus::Critical);
        if !state.is_in_service() && !is_explained {
            checks.push(self.state_check("_service_state", "State in Roster", ""));
        }
        checks
    }

    /// Returns the check that stands for the instance's state.
    fn state_check(self, prefix: &'a str, name: &'a str, kind: &'a str) -> CheckEntry<'a> {
        let Member { instance, state, .. } = self.member;
        let detail = instance.profile.health().detail.as_str();
        // Clients recognize maintenance only by the prefix of the check's id, or by its name.
        let (prefix, name, kind, notes) = match state {
            State::Maintenance => ("_service_maintenance", MAINTENANCE, "maintenance", detail),
            _ => (prefix, name, kind, ""),
        };
        CheckEntry {
            check_id: format_smolstr!("{prefix}:{}", self.id),
            name,
            kind,
            notes,
            status: status_of_state(state),
            output: if detail.is_empty() { state.as_str() } else { detail },
            ..self.service_check()
        }
    }

    fn node_check(self) -> CheckEntry<'a> {
        let Self { node, create_index, modify_index, .. } = self;
        CheckEntry { node, create_index, modify_index, ..CheckEntry::default() }
    }

    fn service_check(self) -> CheckEntry<'a> {
        CheckEntry {
            service_id: self.id,
            service_name: self.member.app.as_str(),
            service_tags: self.member.instance.profile.tags(),
            ..self.node_check()
        }
    }
}
