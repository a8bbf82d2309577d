//! The response to a heartbeat.

use roster_types::names::Revision;
use serde::{Deserialize, Serialize};

use crate::scalar::{Hex, Millis};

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
    /// The sum of the revisions of the session's instances, modulo 2^64, as far as the responding node
    /// knows. An agent reads its session again when this changes. Present only for the session of a
    /// host with at most 256 instances.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub instances_checksum: Option<Hex>,
}

/// Computes [`RenewedView::instances_checksum`].
pub fn checksum(revisions: impl Iterator<Item = Revision>) -> Hex {
    Hex(revisions.map(|revision| revision.0).fold(0, u64::wrapping_add))
}
