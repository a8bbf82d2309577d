//! Messages for opening, reading and closing sessions.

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
    /// If set, marks the session as belonging to the Roster agent on the specified host.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub host: Option<HostBody>,
    /// A session that a restarted agent wants to resume. Only used with `host`.
    ///
    /// The session is resumed if it still exists and has the same name, token, host and address. It
    /// is then updated with these settings, and no new session is opened. This also works after the
    /// cluster has been restored from a backup.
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
    /// The host's name, if the session belongs to an agent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
    pub ttl: Millis,
    pub instances: Vec<Held>,
    pub locks: Vec<HeldLockView>,
    pub elections: Vec<CandidacyView>,
    /// The number of keys that the session holds, if there are any. Their names need a grant for keys.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub held_keys: Option<usize>,
    /// Number of instances, locks and candidacies omitted from this view. Only present when listing
    /// sessions, where just the first few are shown for each session.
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
    /// The revision of the instance's last change.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u64>, required))]
    pub revision: Option<Revision>,
}

/// Maximum number of instances shown per session when listing sessions. The same limit applies to
/// the combined number of lock requests and election requests shown per session.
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
