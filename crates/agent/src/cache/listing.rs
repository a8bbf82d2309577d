//! The instance lists that readers receive: the cluster's data, overlaid with this host's more
//! recent knowledge of its own services.

use std::any::Any;
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use parking_lot::Mutex;
use roster_client::{Health, HealthStatus, Registration, Revision};
use roster_registry::catalog::{Instance, State};
use roster_registry::command::TrafficPolicy;
use roster_registry::instance_profile::Profile;
use roster_registry::names::{AppName, InstanceId, SessionId};
use roster_wire::app::AppView;
use roster_wire::balancing::Rules;
use roster_wire::check::results;
use roster_wire::consul::Extras;
use roster_wire::instance::{InstanceView, service_id};
use serde::{Deserialize, Serialize};

use super::owners::Owners;
use crate::host::DesiredState;
use crate::publish::Progress;

/// Maximum number of derived values, such as encoded responses, that are cached per listing.
const DERIVED_MAX: usize = 8;

pub(crate) type Instances = BTreeMap<InstanceId, Listed>;

#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Listed {
    pub instance: Arc<Instance>,
    pub state: State,
    /// When the instance came into service, in Unix milliseconds. If the agent did not observe
    /// that, this is the registration time.
    pub serving_since_ms: u64,
    /// The TTL of the instance's session, or `None` if the instance is persistent.
    pub ttl_ms: Option<u64>,
}

/// The parts of an app's policy that affect how clients choose instances.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Policy {
    /// The warm-up period in milliseconds, or 0 if there is no warm-up.
    pub warm_up_ms: u64,
    pub own_zone_first: Option<u16>,
    pub failover: bool,
    #[serde(default)]
    pub traffic: TrafficPolicy,
}

impl From<AppView> for Policy {
    fn from(app: AppView) -> Self {
        Self {
            warm_up_ms: app.warm_up.map_or(0, |it| it.0),
            own_zone_first: app.own_zone_first,
            failover: app.failover,
            traffic: TrafficPolicy {
                split: app.split,
                retries: app.retries.unwrap_or(0),
                call_timeout_ms: app.call_timeout.map(|it| it.0),
            },
        }
    }
}

impl Policy {
    /// Returns the rules by which a caller in `zone` divides its calls.
    pub fn rules<'a>(&'a self, zone: &'a str) -> Rules<'a> {
        Rules { split: &self.traffic.split, own_zone_first: self.own_zone_first, zone }
    }
}

impl From<InstanceView> for Listed {
    fn from(view: InstanceView) -> Self {
        // Treat a state that this version does not know as out of service.
        let state = State::ALL.into_iter().find(|it| it.as_str() == view.state);
        let profile = Profile {
            ip: view.ip,
            port: view.port,
            hostname: view.hostname,
            version: view.version,
            zone: view.zone,
            weight: view.weight,
            metadata: Arc::new(view.metadata.iter().map(|(k, v)| (k.into(), v.into())).collect()),
            tags: view.tags,
            payload: Some(view.payload.0).filter(|it| Extras::are_in(it)).unwrap_or_default(),
            health: view.health.map(Health::from).unwrap_or_default(),
            checks: view.checks.map(results),
            ..Profile::default()
        };
        let instance = Instance {
            profile: profile.into(),
            session: view.session.0,
            incarnation: view.incarnation,
            revision: view.revision,
            registered_at_ms: view.registered_at.0,
        };
        let state = state.unwrap_or(State::Unhealthy);
        Self {
            serving_since_ms: instance.registered_at_ms,
            ttl_ms: (!view.persistent).then_some(view.ttl.0),
            instance: Arc::new(instance),
            state,
        }
    }
}

impl Listed {
    /// Returns true if the instance has `tag` in any letter case, or if `tag` is `None`.
    pub fn has_tag(&self, tag: Option<&str>) -> bool {
        let tags = self.instance.profile.tags();
        tag.is_none_or(|tag| tags.iter().any(|it| it.eq_ignore_ascii_case(tag)))
    }

    /// Continues the warm-up of `before`, an earlier record of this instance, if the instance has
    /// been in service since then.
    pub(super) fn keep_warm_up_of(&mut self, before: &Self) {
        if before.state.is_in_service() && before.instance.incarnation == self.instance.incarnation
        {
            self.serving_since_ms = before.serving_since_ms;
        }
    }

    pub(super) fn ttl(&self) -> Option<Duration> {
        self.ttl_ms.map(Duration::from_millis)
    }

    /// Returns whether this record is unchanged since it was restored from a backup. An operator's
    /// override changes the state without changing the record, so it may be newer.
    pub(super) fn is_from_backup(&self, began_after: Revision) -> bool {
        self.instance.revision == began_after
            && !matches!(self.state, State::Draining | State::Maintenance)
    }

    /// Returns a copy of this instance with a different profile. A state override set by an
    /// operator is preserved.
    fn with(&self, profile: Profile) -> Self {
        let status = self.instance.profile.health().status;
        let is_overridden = !self.state.is_in_service() && self.state != status.state(false);
        let state = if is_overridden { self.state } else { profile.health.status.state(false) };
        let instance = Instance { profile: profile.into(), ..Instance::clone(&self.instance) };
        Self { instance: Arc::new(instance), state, ..*self }
    }
}

fn profile_of(record: &Registration) -> Profile {
    Profile {
        ip: record.ip.as_str().into(),
        port: record.port.into(),
        hostname: record.hostname.as_str().into(),
        version: record.version.as_str().into(),
        zone: record.zone.as_str().into(),
        weight: record.weight.unwrap_or(1),
        metadata: Arc::new(record.metadata.iter().map(|(k, v)| (k.into(), v.into())).collect()),
        tags: record.tags.iter().map(Into::into).collect(),
        payload: record.payload.clone(),
        health: record.health.clone(),
        checks: record.checks.clone(),
        ..Profile::default()
    }
}

/// Identifies the state of this host that a listing was built with.
#[derive(Clone, Copy, PartialEq)]
pub(super) struct LocalOverlay {
    /// The version of the local services; see [`DesiredState::number`].
    number: u64,
    session: Option<SessionId>,
    is_stale: bool,
}

/// This host's own services, which are merged into cached lists of instances.
pub(super) struct LocalServices<'a> {
    pub overlay: LocalOverlay,
    wanted: &'a DesiredState,
    progress: &'a Progress,
    /// True if the lists are from another datacenter.
    is_remote: bool,
}

impl<'a> LocalServices<'a> {
    pub fn new(
        wanted: &'a DesiredState,
        progress: &'a Progress,
        is_remote: bool,
        is_stale: bool,
    ) -> Self {
        let session = progress.session_number().filter(|_| !is_remote);
        let overlay = LocalOverlay { number: wanted.number, session, is_stale };
        Self { overlay, wanted, progress, is_remote }
    }

    /// Returns whether a cached instance belongs to this host's ended session, and will not be
    /// registered again as healthy. It needs no grace period.
    fn has_ended(&self, app: &AppName, id: &InstanceId, listed: &Listed) -> bool {
        if self.is_remote || Some(listed.instance.session) != self.progress.former_session {
            return false;
        }
        let key = (app.to_string(), id.to_string());
        let is_healthy = |it: &Arc<Registration>| it.health.status == HealthStatus::Healthy;
        !self.wanted.instances.get(&key).is_some_and(is_healthy)
            && !self.wanted.unconfirmed.contains(&key)
    }

    /// Updates the cached instances in `apps` with the current state of this host's services.
    ///
    /// - Failures and removals always take effect immediately.
    /// - Additions and other updates normally take effect once the cluster has accepted them. If
    ///   the cache is stale, they take effect immediately.
    /// - What the agent does not know for certain has no effect: an unconfirmed check result, and
    ///   the absence of a service after its file was damaged.
    ///
    /// Even if the cache is stale, a service is added only to an app in which this host already has
    /// a registered instance.
    pub fn apply(
        &self,
        apps: &mut BTreeMap<AppName, Instances>,
        policies: &mut BTreeMap<AppName, Policy>,
    ) {
        let Self { overlay, wanted, progress, is_remote } = *self;
        if is_remote {
            // A zone in another datacenter is never local, even if it has the same name.
            policies.values_mut().for_each(|it| it.own_zone_first = None);
        }
        let is_own = |listed: &Listed| Some(listed.instance.session) == overlay.session;
        let may_precede = |id: &str, record: &Registration| {
            let service = service_id(id, &record.hostname).unwrap_or_default();
            overlay.is_stale && !progress.rejected.contains(service)
        };
        for (app, instances) in apps {
            if overlay.session != progress.former_session {
                instances.retain(|id, listed| !self.has_ended(app, id, listed));
            }
            let Some(accepted) = instances.values().find(|it| is_own(it)).cloned() else {
                continue;
            };
            let of_app = wanted.instances.range((app.to_string(), String::new())..);
            let of_app = of_app.take_while(|((of, _), _)| of == app.as_str());
            let of_app = BTreeMap::from_iter(of_app.map(|(key, it)| (key.1.as_str(), (key, it))));
            if !wanted.is_incomplete {
                instances.retain(|id, listed| !is_own(listed) || of_app.contains_key(id.as_str()));
            }
            for (id, (key, record)) in of_app {
                if wanted.unconfirmed.contains(key) {
                    continue;
                }
                let corrected = match instances.get(id) {
                    Some(listed) if !is_own(listed) => continue,
                    Some(listed) if may_precede(id, record) => listed.with(profile_of(record)),
                    None if may_precede(id, record) => accepted.with(profile_of(record)),
                    Some(listed) if record.health.status != HealthStatus::Healthy => {
                        let health = record.health.clone();
                        let checks = record.checks.clone();
                        listed.with(Profile {
                            health,
                            checks,
                            ..listed.instance.profile.unpacked()
                        })
                    }
                    Some(_) | None => continue,
                };
                instances.extend(InstanceId::new(id).ok().map(|id| (id, corrected)));
            }
        }
    }
}

/// An immutable snapshot of the apps that match one name.
pub(crate) struct Listing {
    pub apps: BTreeMap<AppName, Instances>,
    policies: BTreeMap<AppName, Policy>,
    pub owners: Owners,
    /// The listing's version. It increases with every change to the listing, and is never lower
    /// than the cluster revision of the last change.
    pub revision: Revision,
    /// The cluster's initial revision. Every change in the cluster has a higher revision.
    pub began_after: Revision,
    derived: Mutex<VecDeque<(String, Arc<dyn Any + Send + Sync>)>>,
}

impl Listing {
    /// Builds a new snapshot of the given apps, policies and owners. If nothing has changed, returns the
    /// previous snapshot, `before`.
    pub(super) fn after(
        before: Option<Arc<Self>>,
        apps: BTreeMap<AppName, Instances>,
        policies: BTreeMap<AppName, Policy>,
        owners: Owners,
        changed: Revision,
        began_after: Revision,
    ) -> Arc<Self> {
        let revision = match before {
            Some(same)
                if (&same.apps, &same.policies, &same.owners, same.began_after)
                    == (&apps, &policies, &owners, began_after) =>
            {
                return same;
            }
            Some(before) => changed.max(Revision(before.revision.0 + 1)),
            None => changed,
        };
        let revision = revision.max(began_after);
        Arc::new(Self { apps, policies, owners, revision, began_after, derived: Mutex::default() })
    }

    /// Returns the policy of `app`, or the default policy if there is no such app.
    pub fn policy(&self, app: Option<&AppName>) -> &Policy {
        static DEFAULT: LazyLock<Policy> = LazyLock::new(Policy::default);
        app.and_then(|app| self.policies.get(app)).unwrap_or(&DEFAULT)
    }

    /// Returns the value cached under `key` for this listing, calling `make` to compute it on a
    /// cache miss.
    pub fn derived<T: Any + Send + Sync>(&self, key: &str, make: impl FnOnce() -> T) -> Arc<T> {
        let mut derived = self.derived.lock();
        let known = derived.iter().find(|(known, _)| known == key);
        if let Some(Ok(known)) = known.map(|(_, it)| it.clone().downcast()) {
            return known;
        }
        let made = Arc::new(make());
        derived.push_front((key.into(), made.clone()));
        derived.truncate(DERIVED_MAX);
        made
    }
}
