//! The instances of a name as readers get them: the cluster's, corrected by what this host knows
//! better of its own services.

use std::any::Any;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use parking_lot::Mutex;
use roster_client::{Health, HealthStatus, Registration, Revision};
use roster_registry::catalog::{Instance, State};
use roster_registry::instance_profile::Profile;
use roster_registry::names::{AppName, InstanceId, SessionId};
use roster_wire::app::AppView;
use roster_wire::consul::Extras;
use roster_wire::instance::{InstanceView, service_id};
use serde::{Deserialize, Serialize};

use crate::host::Wanted;
use crate::publish::Progress;

/// Maximum number of answers that are kept with a listing.
const DERIVED_MAX: usize = 8;

pub(crate) type Instances = BTreeMap<InstanceId, Listed>;

#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Listed {
    pub instance: Arc<Instance>,
    pub state: State,
    /// The wall clock when it came into service, or else at its registration, in milliseconds since 1970.
    #[serde(default)]
    pub serving_since_ms: u64,
}

/// The part of an app's policy that is about its callers.
#[derive(Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Policy {
    /// 0 for none.
    pub warm_up_ms: u64,
    pub own_zone_first: Option<u16>,
    pub failover: bool,
}

impl From<AppView> for Policy {
    fn from(AppView { warm_up, own_zone_first, failover, .. }: AppView) -> Self {
        Self { warm_up_ms: warm_up.map_or(0, |it| it.0), own_zone_first, failover }
    }
}

impl From<InstanceView> for Listed {
    fn from(view: InstanceView) -> Self {
        // A state that only a newer node knows is not known to be in service.
        let state = State::ALL.into_iter().find(|it| it.as_str() == view.state);
        let profile = Profile {
            ip: view.ip,
            port: view.port,
            hostname: view.hostname,
            zone: view.zone,
            weight: view.weight,
            metadata: Arc::new(view.metadata.iter().map(|(k, v)| (k.into(), v.into())).collect()),
            tags: view.tags,
            payload: Some(view.payload.0).filter(|it| Extras::are_in(it)).unwrap_or_default(),
            health: view.health.map(Health::from).unwrap_or_default(),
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
        Self { serving_since_ms: instance.registered_at_ms, instance: Arc::new(instance), state }
    }
}

impl Listed {
    /// Returns it with another profile. An operator's override stays.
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
        zone: record.zone.as_str().into(),
        weight: record.weight.unwrap_or(1),
        metadata: Arc::new(record.metadata.iter().map(|(k, v)| (k.into(), v.into())).collect()),
        tags: record.tags.iter().map(Into::into).collect(),
        payload: record.payload.clone(),
        health: record.health.clone(),
        ..Profile::default()
    }
}

/// All that decides how the services of this host change a listing.
#[derive(Clone, Copy, PartialEq)]
pub(super) struct Own {
    /// That of [`Wanted`].
    pub number: u64,
    pub session: Option<SessionId>,
    pub is_stale: bool,
}

impl Own {
    /// A service that has failed or gone is left out at once. Anything else waits for the cluster, which
    /// may reject it, unless no node answers. Even then, an app gets a new service only if the cluster
    /// has accepted another one of it.
    pub fn apply(
        self,
        apps: &mut BTreeMap<AppName, Instances>,
        wanted: &Wanted,
        progress: &Progress,
    ) {
        let is_own = |listed: &Listed| Some(listed.instance.session) == self.session;
        let may_precede = |id: &str, record: &Registration| {
            let service = service_id(id, &record.hostname).unwrap_or_default();
            self.is_stale && !progress.rejected.contains(service)
        };
        for (app, instances) in apps {
            let Some(accepted) = instances.values().find(|it| is_own(it)).cloned() else {
                continue;
            };
            let of_app = wanted.instances.range((app.to_string(), String::new())..);
            let of_app = of_app.take_while(|((of, _), _)| of == app.as_str());
            let of_app = BTreeMap::from_iter(of_app.map(|((_, id), record)| (id.as_str(), record)));
            instances.retain(|id, listed| !is_own(listed) || of_app.contains_key(id.as_str()));
            for (id, record) in of_app {
                let corrected = match instances.get(id) {
                    Some(listed) if !is_own(listed) => continue,
                    Some(listed) if may_precede(id, record) => listed.with(profile_of(record)),
                    None if may_precede(id, record) => accepted.with(profile_of(record)),
                    Some(listed) if record.health.status != HealthStatus::Healthy => {
                        let health = record.health.clone();
                        listed.with(Profile { health, ..listed.instance.profile.unpacked() })
                    }
                    Some(_) | None => continue,
                };
                instances.extend(InstanceId::new(id).ok().map(|id| (id, corrected)));
            }
        }
    }
}

/// The apps of one name at one time.
pub(crate) struct Listing {
    pub apps: BTreeMap<AppName, Instances>,
    policies: BTreeMap<AppName, Policy>,
    /// The revision of its last change, or a later one: it grows with each change.
    pub revision: Revision,
    /// The revision after which the cluster began.
    pub began_after: Revision,
    derived: Mutex<VecDeque<(String, Arc<dyn Any + Send + Sync>)>>,
}

impl Listing {
    /// Returns the listing that follows `before`, which is the same one if nothing differs.
    pub(super) fn after(
        before: Option<Arc<Self>>,
        apps: BTreeMap<AppName, Instances>,
        policies: BTreeMap<AppName, Policy>,
        changed: Revision,
        began_after: Revision,
    ) -> Arc<Self> {
        let revision = match before {
            Some(same)
                if (&same.apps, &same.policies, same.began_after)
                    == (&apps, &policies, began_after) =>
            {
                return same;
            }
            Some(before) => changed.max(Revision(before.revision.0 + 1)),
            None => changed,
        };
        let revision = revision.max(began_after);
        Arc::new(Self { apps, policies, revision, began_after, derived: Mutex::default() })
    }

    pub fn policy(&self, app: &AppName) -> Policy {
        self.policies.get(app).copied().unwrap_or_default()
    }

    /// Returns what `make` makes of it, which is kept under `key` for those who ask the same.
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
