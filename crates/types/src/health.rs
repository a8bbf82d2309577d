//! What an instance says about its own ability to serve, usually from a health check, and the state
//! in which clients see it.

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

/// The health of an instance. It is part of the instance's record, so it ends with the
/// incarnation, unlike the override of an operator. The default is healthy, without a text.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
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

/// The state of an instance as clients see it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum State {
    Up,
    Draining,
    Maintenance,
    /// The instance misses heartbeats, but self-preservation delays its eviction. It keeps its
    /// place on rings, its shards and its locks, as it may still be running.
    Suspect,
    /// The instance has not been healthy yet.
    Starting,
    Unhealthy,
}

impl State {
    pub const ALL: [Self; 6] = [
        Self::Up,
        Self::Suspect,
        Self::Starting,
        Self::Unhealthy,
        Self::Draining,
        Self::Maintenance,
    ];

    /// Returns true if the instance belongs on rings. An instance that only misses heartbeats stays
    /// in service.
    pub fn is_in_service(self) -> bool {
        match self {
            Self::Up | Self::Suspect => true,
            Self::Starting | Self::Unhealthy | Self::Draining | Self::Maintenance => false,
        }
    }

    pub fn as_str(self) -> &'static str {
        match self {
            Self::Up => "up",
            Self::Draining => "draining",
            Self::Maintenance => "maintenance",
            Self::Suspect => "suspect",
            Self::Starting => "starting",
            Self::Unhealthy => "unhealthy",
        }
    }
}
