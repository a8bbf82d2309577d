//! Heartbeats, single and in batches.

use std::collections::BTreeMap;

use roster_registry::names::{AppName, Incarnation, InstanceId, Revision};
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;
use utoipa::ToSchema;

use crate::scalar::{Integer, Millis};
use crate::schemas::{Name, SessionText};

/// The answer to one heartbeat.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
#[schema(examples(json!({
    "ttl": "30s", "heartbeat_interval": "10s", "revision": 812,
})))]
pub struct RenewedView {
    pub ttl: Millis,
    pub heartbeat_interval: Millis,
    #[schema(value_type = u64)]
    pub revision: Revision,
    /// The revision at which the instance's record last changed, as far as the answering node
    /// knows. Only present for heartbeats of an instance.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<u64>)]
    pub record_revision: Option<Revision>,
    /// The stable epoch of each app's ring: the newest epoch (version of the ring) that all its
    /// workers have acknowledged. Only present if the heartbeat acknowledged an epoch.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<BTreeMap<String, u64>>)]
    pub stable_epochs: Option<BTreeMap<AppName, Revision>>,
}

/// The sessions and instances to renew, at most 10,000 together.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(examples(json!({
    "sessions": ["1"], "instances": [{"app": "pay", "id": "10.0.0.1:8719", "incarnation": 812}],
})))]
pub struct HeartbeatsBody {
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Vec<SessionText>>)]
    pub sessions: Option<Vec<SmolStr>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub instances: Option<Vec<InstanceHeartbeat>>,
}

/// An instance to renew.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct InstanceHeartbeat {
    #[schema(value_type = Name)]
    pub app: AppName,
    #[schema(value_type = Name)]
    pub id: InstanceId,
    /// Renews the instance only if this is its current incarnation: the number that its
    /// registration returned.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<u64>)]
    pub incarnation: Option<Integer<u64>>,
    /// The epoch (version) of the app's ring that the instance acknowledges: it has stopped work on
    /// all keys that it does not own at this epoch.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<u64>)]
    pub acked_epoch: Option<Integer<u64>>,
}

/// The result of a batch of heartbeats.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct HeartbeatsView {
    /// Number of sessions and instances renewed.
    pub renewed: u64,
    /// The shortest heartbeat interval among the sessions and instances that were renewed.
    #[schema(required)]
    pub heartbeat_interval: Option<Millis>,
    /// The stable epoch of each app's ring: the newest epoch (version of the ring) that all its
    /// workers have acknowledged. Lists only the apps for which the request acknowledged an epoch.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schema(value_type = BTreeMap<String, u64>)]
    pub stable_epochs: BTreeMap<AppName, Revision>,
    pub failed: Vec<FailedHeartbeat>,
}

/// A session or an instance that was not renewed.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct FailedHeartbeat {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub session: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub app: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// The instance's current incarnation (the number of its registration). Only present if `code`
    /// is `stale-incarnation`, which means that the heartbeat named another incarnation.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<u64>)]
    pub incarnation: Option<Incarnation>,
    pub code: String,
    pub detail: String,
}
