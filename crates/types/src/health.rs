//! The health that an instance reports, usually from a health check, and the state that clients see
//! as a result.

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

/// The health that an instance reports. It is stored in the instance's record, so it is discarded
/// when the instance is removed or replaced. The default is healthy, with an empty `detail`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Health {
    pub status: HealthStatus,
    /// The human-readable output of the health check. The API limits it to
    /// `HEALTH_DETAIL_BYTES_MAX` bytes.
    pub detail: SmolStr,
}

/// The status that an instance reports for itself. An instance must be healthy to receive calls, to
/// own keys in a hash ring, or to be assigned shards.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HealthStatus {
    #[default]
    Healthy,
    /// The instance has not become healthy yet.
    Starting,
    Unhealthy,
    /// The instance is about to stop.
    Draining,
    /// The instance has temporarily taken itself out of service.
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

    /// Returns the status as it is written in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Healthy => "healthy",
            other => other.state(false).as_str(),
        }
    }

    /// Returns the state that clients see for an instance with this health status, assuming that no
    /// operator has overridden the instance's state.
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

/// The latest result of one named health check.
///
/// Checks explain an instance's [`Health`]. They do not take the instance out of service themselves.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CheckResult {
    /// Unique among the checks of an instance.
    pub id: SmolStr,
    pub name: SmolStr,
    /// How the check is run, such as `http` or `ttl`. May be empty.
    pub kind: SmolStr,
    pub status: CheckStatus,
    /// A fixed description for operators.
    pub notes: SmolStr,
    /// The message of the run that produced `status`, or of a later one.
    pub output: SmolStr,
    /// True if the check is about the instance's host, and so affects all of the host's services.
    pub is_of_host: bool,
}

impl CheckResult {
    /// Returns the approximate memory of the check in bytes, excluding its output.
    pub fn fixed_bytes(&self) -> usize {
        const STRUCT_BYTES: usize = 128;
        STRUCT_BYTES + self.id.len() + self.name.len() + self.kind.len() + self.notes.len()
    }

    /// Returns the approximate memory of the check in bytes.
    pub fn bytes(&self) -> usize {
        self.fixed_bytes() + self.output.len()
    }
}

/// The status of a health check, ordered from best to worst.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CheckStatus {
    Passing,
    /// The service works, but is degraded. It stays in service.
    Warning,
    /// The check fails, or has not passed yet.
    #[default]
    Critical,
}

impl CheckStatus {
    pub const ALL: [Self; 3] = [Self::Passing, Self::Warning, Self::Critical];

    /// Returns the status as it is written in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Passing => "passing",
            Self::Warning => "warning",
            Self::Critical => "critical",
        }
    }
}

/// The state of an instance as clients see it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum State {
    Up,
    Draining,
    Maintenance,
    /// The instance has stopped sending heartbeats, but self-preservation is delaying its eviction.
    /// It may still be running, so it stays on its ring and keeps its shards and locks.
    Suspect,
    /// The instance has not become healthy yet.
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

    /// Returns true if an instance in this state is in service, and so belongs on its app's ring. A
    /// suspect instance, which has missed heartbeats but is not evicted yet, is still in service.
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
