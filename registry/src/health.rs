//! What an instance says about its own ability to serve, usually from a health check.

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use crate::records::State;

/// The health of an instance. It is part of the instance's record, so it ends with the
/// incarnation, unlike the override of an operator. The default is healthy, without a text.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Health {
    pub status: HealthStatus,
    /// The result of the check, for people. At most `HEALTH_DETAIL_BYTES_MAX`, checked by the API.
    pub detail: SmolStr,
}

/// Only a healthy instance gets calls, keys of a ring and shards.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HealthStatus {
    #[default]
    Healthy,
    /// It has not been healthy yet.
    Starting,
    Unhealthy,
    /// It is about to stop.
    Draining,
    /// It has taken itself out of service for a while.
    Maintenance,
}

impl Health {
    pub fn new(status: HealthStatus, detail: impl Into<SmolStr>) -> Self {
        Self { status, detail: detail.into() }
    }
}

impl HealthStatus {
    pub const ALL: [Self; 5] =
        [Self::Healthy, Self::Starting, Self::Unhealthy, Self::Draining, Self::Maintenance];

    /// Returns the word that stands for it in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Healthy => "healthy",
            other => other.state(false).as_str(),
        }
    }

    /// Returns the state of an instance with this status and without an override.
    pub fn state(self, is_suspect: bool) -> State {
        match self {
            Self::Healthy if is_suspect => State::Suspect,
            Self::Healthy => State::Up,
            Self::Starting => State::Starting,
            Self::Unhealthy => State::Unhealthy,
            Self::Draining => State::Draining,
            Self::Maintenance => State::Maintenance,
        }
    }
}
