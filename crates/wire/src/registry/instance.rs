use roster_registry::catalog::{Catalog, Instance, Override};
use roster_registry::command::OverrideState;
use roster_types::health::State;
use roster_types::limits::TTL_MS_PERSISTENT;
use roster_types::names::{AppName, InstanceId, InstanceKey};

use crate::check::CheckBody;
use crate::instance::{HealthBody, InstanceView, OutOfServiceState, OverrideView, SetOverrideView};
use crate::scalar::{Base64, Millis, Moment, Text};

impl InstanceView {
    pub fn new(catalog: &Catalog, app: &AppName, id: &InstanceId, instance: &Instance) -> Self {
        let key = InstanceKey::new(app.clone(), id.clone());
        let ttl_ms = catalog.session(instance.session).map_or(0, |s| s.ttl_ms());
        let overridden = catalog.override_of(&key).map(SetOverrideView::from);
        Self { overridden, ..Self::from_parts(app, id, instance, catalog.state_of(&key), ttl_ms) }
    }

    pub fn from_parts(
        app: &AppName,
        id: &InstanceId,
        instance: &Instance,
        state: State,
        ttl_ms: u64,
    ) -> Self {
        let profile = &instance.profile;
        Self {
            app: app.clone().into(),
            id: id.clone().into(),
            incarnation: instance.incarnation,
            ip: profile.ip().into(),
            port: profile.port(),
            hostname: profile.hostname().into(),
            version: profile.version().into(),
            zone: profile.zone().into(),
            weight: profile.weight(),
            metadata: profile.metadata().collect(),
            tags: profile.tags().into(),
            payload: Base64(profile.payload().into()),
            state: state.as_str().into(),
            overridden: None,
            health: profile.reported_health().map(HealthBody::from),
            checks: profile.checks().map(CheckBody::all),
            persistent: ttl_ms == TTL_MS_PERSISTENT,
            ttl: Millis(ttl_ms),
            session: Text(instance.session),
            registered_at: Moment(instance.registered_at_ms),
            revision: instance.revision,
            last_heartbeat: None,
            observed: None,
        }
    }
}

impl From<OverrideState> for OutOfServiceState {
    fn from(value: OverrideState) -> Self {
        match value {
            OverrideState::Draining => Self::Draining,
            OverrideState::Maintenance => Self::Maintenance,
        }
    }
}

impl From<OutOfServiceState> for OverrideState {
    fn from(value: OutOfServiceState) -> Self {
        match value {
            OutOfServiceState::Draining => Self::Draining,
            OutOfServiceState::Maintenance => Self::Maintenance,
        }
    }
}

impl From<&Override> for SetOverrideView {
    fn from(state_override: &Override) -> Self {
        Self {
            reason: state_override.reason.as_str().into(),
            since: Moment(state_override.since_ms),
            expires: state_override.expires_wall_ms.map(Moment),
        }
    }
}

impl OverrideView {
    pub fn new(catalog: &Catalog, key: &InstanceKey, state_override: &Override) -> Self {
        Self {
            app: key.app.as_str().into(),
            id: key.id.as_str().into(),
            state: state_override.state.into(),
            set: state_override.into(),
            absent: catalog.instance(key).is_none(),
            revision: state_override.revision,
        }
    }
}
