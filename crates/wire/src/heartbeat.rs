//! The response to a heartbeat.

use roster_types::names::Revision;
use serde::{Deserialize, Serialize};

use crate::scalar::Millis;

/// The response to one heartbeat.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(feature = "openapi", schema(examples(json!({
    "ttl": "30s", "heartbeat_interval": "10s", "revision": 812,
}))))]
pub struct RenewedView {
    pub ttl: Millis,
    pub heartbeat_interval: Millis,
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub revision: Revision,
    /// The revision at which the instance's record last changed, as far as the responding node
    /// knows. Present for instance heartbeats, but not for session heartbeats.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u64>))]
    pub record_revision: Option<Revision>,
}
