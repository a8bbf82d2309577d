//! Sessions.

use roster_types::names::{Incarnation, Revision, SessionId};
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use crate::host::HostBody;
use crate::instance::heartbeat_interval;
use crate::lock::{CandidacyView, HeldLockView};
use crate::scalar::{Millis, Text};

#[cfg(feature = "openapi")]
use crate::schemas::{SessionText, ShortText};

/// The settings of a new session.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", schema(examples(json!({"ttl": "15s", "name": "worker on host-1"}))))]
pub struct SessionBody {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl: Option<Millis>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<ShortText>))]
    pub name: Option<SmolStr>,
    /// Makes the session that of an agent on this host.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub host: Option<HostBody>,
    /// With `host`: the session of the agent's earlier process. If that still exists, with the same name,
    /// token, host and address, it gets these settings and no other is opened. So does its copy in a
    /// restored cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<SessionText>))]
    pub resumes: Option<SmolStr>,
}

/// The response to opening a session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SessionOpened {
    #[cfg_attr(feature = "openapi", schema(value_type = SessionText))]
    pub session: String,
    pub ttl: Millis,
    pub heartbeat_interval: Millis,
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub revision: Revision,
}

impl SessionOpened {
    /// Creates the response. `session` is the full id, including the secret code that proves
    /// ownership.
    pub fn new(session: String, ttl_ms: u64, revision: Revision) -> Self {
        Self {
            session,
            ttl: Millis(ttl_ms),
            heartbeat_interval: heartbeat_interval(ttl_ms),
            revision,
        }
    }
}

/// A session with its instances, locks and candidacies.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SessionView {
    #[cfg_attr(feature = "openapi", schema(value_type = SessionText))]
    pub session: Text<SessionId>,
    pub name: String,
    /// The name of its host, if it is the session of an agent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
    pub ttl: Millis,
    pub instances: Vec<Held>,
    pub locks: Vec<HeldLockView>,
    pub elections: Vec<CandidacyView>,
    /// Number of instances, locks and candidacies that are left out. Only present in a list of
    /// sessions, which shows just the first few for each session.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub omitted: Option<usize>,
}

/// An instance that belongs to a session.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Held {
    pub app: String,
    pub id: String,
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u64>, required))]
    pub incarnation: Option<Incarnation>,
    /// The revision of its last change.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u64>, required))]
    pub revision: Option<Revision>,
}

/// Maximum number of instances that a list of sessions shows for each session. It shows up to the
/// same number of the session's requests for locks and elections.
pub const SHOWN_IN_LIST: usize = 10;

/// The response to closing a session.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SessionClosed {
    #[cfg_attr(feature = "openapi", schema(value_type = SessionText))]
    pub session: Text<SessionId>,
    /// Number of instances that were removed with the session.
    pub instances: u64,
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub revision: Revision,
}
