//! Sessions.

use std::sync::Arc;

use roster_registry::catalog::{Catalog, Session};
use roster_registry::lock::LockRequest;
use roster_registry::names::{Incarnation, LockKey, LockKind, Revision, SessionId};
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

/// The answer to opening a session.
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
    /// Creates the answer. `session` is the full id, including the secret code that proves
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
    pub left_off: Option<usize>,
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

impl SessionView {
    pub fn new<'a>(
        id: SessionId,
        session: &Session,
        instances: impl Iterator<Item = Held>,
        lock_requests: impl Iterator<Item = (&'a LockKey, &'a Arc<LockRequest>)>,
    ) -> Self {
        let (mut locks, mut elections) = (Vec::new(), Vec::new());
        for (LockKey { kind, name }, lock_request) in lock_requests {
            let (name, fencing_token) = (name.to_string(), lock_request.fencing_token);
            match kind {
                LockKind::Lock => {
                    let (owner, mode) =
                        (lock_request.by.owner.to_string(), lock_request.mode.into());
                    locks.push(HeldLockView { name, owner, mode, fencing_token });
                }
                LockKind::Election => {
                    elections.push(CandidacyView {
                        name,
                        value: lock_request.value.to_string(),
                        fencing_token,
                    });
                }
            }
        }
        Self {
            session: Text(id),
            name: session.name().into(),
            host: session.host().map(|host| host.name.to_string()),
            ttl: Millis(session.ttl_ms()),
            instances: instances.collect(),
            locks,
            elections,
            left_off: None,
        }
    }
}

/// Maximum number of instances that a list of sessions shows for each session. It shows up to the
/// same number of the session's requests for locks and elections.
const SHOWN_IN_LIST: usize = 10;

impl SessionView {
    /// Creates the shortened view of a session for a list.
    pub fn in_list(catalog: &Catalog, id: SessionId, session: &Session) -> Self {
        let instances = instances(catalog, id).take(SHOWN_IN_LIST);
        let lock_requests = catalog.lock_requests_of(id).take(SHOWN_IN_LIST);
        let mut view = Self::new(id, session, instances, lock_requests);
        let shown = view.instances.len() + view.locks.len() + view.elections.len();
        view.left_off = Some(usize::from(session.attachments) - shown);
        view
    }
}

/// Returns the instances of a session with their incarnations.
pub fn instances(catalog: &Catalog, session: SessionId) -> impl Iterator<Item = Held> {
    catalog.instances_of_session(session).map(|key| {
        let live = catalog.instance(&key);
        Held {
            app: key.app.to_string(),
            id: key.id.to_string(),
            incarnation: live.map(|live| live.incarnation),
            revision: live.map(|live| live.revision),
        }
    })
}

/// The answer to closing a session.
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
