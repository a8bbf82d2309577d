//! Heartbeats, single and in batches.

use std::collections::BTreeMap;

use roster_registry::limits::HEARTBEATS_MAX;
use roster_registry::names::{AppName, InstanceId, Revision};
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;
use utoipa::ToSchema;

use super::instance::heartbeat_interval;
use super::scalar::{Integer, Millis};
use crate::error::{ApiError, Invalid};
use crate::http::access::GivenSession;
use crate::openapi::schemas::{Name, SessionText};
use crate::registry::{HeartbeatError, Renewed};

/// The answer to one heartbeat.
#[derive(Serialize, ToSchema)]
#[schema(examples(json!({
    "ttl": "30s", "heartbeat_interval": "10s", "revision": 812,
})))]
pub(crate) struct RenewedView {
    ttl: Millis,
    heartbeat_interval: Millis,
    revision: u64,
    /// The revision at which the instance's record last changed, as far as the answering node
    /// knows. Only present for heartbeats of an instance.
    #[serde(skip_serializing_if = "Option::is_none")]
    record_revision: Option<u64>,
    /// The stable epoch of each app's ring: the newest epoch (version of the ring) that all its
    /// workers have acknowledged. Only present if the heartbeat acknowledged an epoch.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<BTreeMap<String, u64>>)]
    stable_epochs: Option<BTreeMap<AppName, u64>>,
}

impl RenewedView {
    /// Creates the answer. `acks_epochs` says whether the heartbeat acknowledged an epoch (a
    /// version of a ring). Only then does the answer include `stable_epochs`.
    pub fn new(renewed: Renewed, revision: Revision, acks_epochs: bool) -> Self {
        let stable_epochs =
            renewed.stable_epochs.into_iter().map(|(app, epoch)| (app, epoch.0)).collect();
        Self {
            ttl: Millis(renewed.ttl_ms),
            heartbeat_interval: heartbeat_interval(renewed.ttl_ms),
            revision: revision.0,
            record_revision: None,
            stable_epochs: acks_epochs.then_some(stable_epochs),
        }
    }

    /// Adds the revision at which the instance's record last changed.
    pub fn of_record(self, changed: Option<Revision>) -> Self {
        Self { record_revision: changed.map(|revision| revision.0), ..self }
    }
}

/// The sessions and instances to renew, at most 10,000 together.
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(examples(json!({
    "sessions": ["1"], "instances": [{"app": "pay", "id": "10.0.0.1:8719", "incarnation": 812}],
})))]
pub(crate) struct HeartbeatsBody {
    #[serde(default)]
    #[schema(value_type = Option<Vec<SessionText>>)]
    sessions: Option<Vec<SmolStr>>,
    #[serde(default)]
    instances: Option<Vec<InstanceHeartbeat>>,
}

/// An instance to renew.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[expect(dead_code, reason = "it is only parsed to find errors; the leader parses a `Batch`")]
struct InstanceHeartbeat {
    #[schema(value_type = Name)]
    app: AppName,
    #[schema(value_type = Name)]
    id: InstanceId,
    /// Renews the instance only if this is its current incarnation: the number that its
    /// registration returned.
    #[schema(value_type = Option<u64>)]
    incarnation: Option<Integer<u64>>,
    /// The epoch (version) of the app's ring that the instance acknowledges: it has stopped work on
    /// all keys that it does not own at this epoch.
    #[schema(value_type = Option<u64>)]
    acked_epoch: Option<Integer<u64>>,
}

impl HeartbeatsBody {
    /// Works out why the leader rejected this body although it is well-formed JSON or MessagePack,
    /// and returns the error for the client.
    pub fn problem(&self) -> ApiError {
        let sessions = self.sessions.as_deref().unwrap_or_default();
        let count = sessions.len() + self.instances.as_ref().map_or(0, Vec::len);
        if count > HEARTBEATS_MAX {
            let detail = format!("{count} heartbeats are over the limit of {HEARTBEATS_MAX}");
            return ApiError::too_large(detail);
        }
        match sessions.iter().find_map(|session| session.parse::<GivenSession>().err()) {
            Some(invalid) => Invalid::name("session")(invalid).into(),
            None => ApiError::malformed("the leader could not parse the body"),
        }
    }
}

/// The result of a batch of heartbeats.
#[derive(Default, Serialize, ToSchema)]
pub(crate) struct HeartbeatsView {
    /// Number of sessions and instances renewed.
    pub renewed: u64,
    /// The shortest heartbeat interval among the sessions and instances that were renewed.
    #[schema(required)]
    pub heartbeat_interval: Option<Millis>,
    /// The stable epoch of each app's ring: the newest epoch (version of the ring) that all its
    /// workers have acknowledged. Lists only the apps for which the request acknowledged an epoch.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    #[schema(value_type = BTreeMap<String, u64>)]
    pub stable_epochs: BTreeMap<AppName, u64>,
    pub failed: Vec<FailedHeartbeat>,
}

/// A session or an instance that was not renewed.
#[derive(Serialize, ToSchema)]
pub(crate) struct FailedHeartbeat {
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    session: Option<SmolStr>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    app: Option<SmolStr>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    id: Option<SmolStr>,
    /// The instance's current incarnation (the number of its registration). Only present if `code`
    /// is `stale-incarnation`, which means that the heartbeat named another incarnation.
    #[serde(skip_serializing_if = "Option::is_none")]
    incarnation: Option<u64>,
    code: String,
    detail: String,
}

impl FailedHeartbeat {
    pub fn of_session(session: GivenSession, why: HeartbeatError) -> Self {
        Self { session: Some(smol_str::format_smolstr!("{session}")), ..Self::because(why) }
    }

    pub fn of_instance(app: &str, id: &str, why: HeartbeatError) -> Self {
        Self { app: Some(app.into()), id: Some(id.into()), ..Self::because(why) }
    }

    /// Creates the error without the session or instance, which the caller adds.
    fn because(why: HeartbeatError) -> Self {
        let incarnation = match &why {
            HeartbeatError::StaleIncarnation { current } => Some(current.0),
            _ => None,
        };
        let error = ApiError::from(why);
        let (code, detail) = (error.code().to_owned(), error.detail().to_owned());
        Self { session: None, app: None, id: None, incarnation, code, detail }
    }
}
