//! Sessions.

use std::collections::BTreeMap;
use std::sync::Arc;

use roster_registry::catalog::{Catalog, Session};
use roster_registry::command::OpenSession;
use roster_registry::lock::LockRequest;
use roster_registry::names::{AppName, InstanceId, InstanceKey, LockKey, LockKind, SessionId};
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;
use utoipa::ToSchema;

use super::instance::heartbeat_interval;
use super::lock::{CandidacyView, HeldLockView};
use super::scalar::{Integer, Millis, Text, short_text, ttl};
use crate::error::Invalid;
use crate::openapi::schemas::{SessionText, ShortText};

/// The settings of a new session.
#[derive(Clone, Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(examples(json!({"ttl": "15s", "name": "worker on host-1"})))]
pub(crate) struct SessionBody {
    ttl: Option<Millis>,
    #[schema(value_type = Option<ShortText>)]
    name: Option<SmolStr>,
}

impl SessionBody {
    pub fn into_command(
        self,
        request: Option<roster_registry::command::Request>,
    ) -> Result<OpenSession, Invalid> {
        Ok(OpenSession {
            ttl_ms: ttl("ttl", self.ttl)?,
            name: short_text("name", self.name.unwrap_or_default())?,
            request,
        })
    }
}

/// The answer to opening a session.
#[derive(Serialize, ToSchema)]
pub(crate) struct SessionOpened {
    #[schema(value_type = SessionText)]
    session: SmolStr,
    ttl: Millis,
    heartbeat_interval: Millis,
    revision: u64,
}

impl SessionOpened {
    /// Creates the answer. `session` is the full id, including the secret code that proves
    /// ownership.
    pub fn new(session: SmolStr, ttl_ms: u64, revision: u64) -> Self {
        Self {
            session,
            ttl: Millis(ttl_ms),
            heartbeat_interval: heartbeat_interval(ttl_ms),
            revision,
        }
    }
}

/// A session with its instances, locks and candidacies.
#[derive(Serialize, ToSchema)]
pub(crate) struct SessionView<'a> {
    #[schema(value_type = SessionText)]
    session: Text<SessionId>,
    name: &'a str,
    ttl: Millis,
    instances: Vec<Held>,
    locks: Vec<HeldLockView<'a>>,
    elections: Vec<CandidacyView<'a>>,
    /// Number of instances, locks and candidacies that are left out. Only present in a list of
    /// sessions, which shows just the first few for each session.
    #[serde(skip_serializing_if = "Option::is_none")]
    left_off: Option<usize>,
}

/// An instance that belongs to a session.
#[derive(Serialize, ToSchema)]
struct Held {
    #[schema(value_type = String)]
    app: AppName,
    #[schema(value_type = String)]
    id: InstanceId,
    #[schema(required)]
    incarnation: Option<u64>,
}

impl<'a> SessionView<'a> {
    pub fn new(
        id: SessionId,
        session: &'a Session,
        held: impl Iterator<Item = (InstanceKey, Option<u64>)>,
        lock_requests: impl Iterator<Item = (&'a LockKey, &'a Arc<LockRequest>)>,
    ) -> Self {
        let (mut locks, mut elections) = (Vec::new(), Vec::new());
        for (LockKey { kind, name }, lock_request) in lock_requests {
            let fencing_token = lock_request.fencing_token.map(|fencing_token| fencing_token.0);
            match kind {
                LockKind::Lock => {
                    let (owner, mode) =
                        (lock_request.by.owner.as_str(), lock_request.mode.as_str());
                    locks.push(HeldLockView { name, owner, mode, fencing_token });
                }
                LockKind::Election => {
                    elections.push(CandidacyView {
                        name,
                        value: &lock_request.value,
                        fencing_token,
                    });
                }
            }
        }
        let instances =
            held.map(|(InstanceKey { app, id }, incarnation)| Held { app, id, incarnation });
        Self {
            session: Text(id),
            name: session.name(),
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

impl<'a> SessionView<'a> {
    /// Creates the shortened view of a session for a list, see [`SHOWN_IN_LIST`].
    pub fn in_list(catalog: &'a Catalog, id: SessionId, session: &'a Session) -> Self {
        let instances = instances(catalog, id).take(SHOWN_IN_LIST);
        let lock_requests = catalog.lock_requests_of(id).take(SHOWN_IN_LIST);
        let mut view = Self::new(id, session, instances, lock_requests);
        let shown = view.instances.len() + view.locks.len() + view.elections.len();
        view.left_off = Some(usize::from(session.attachments) - shown);
        view
    }
}

/// Returns the instances of a session with their incarnations.
pub(crate) fn instances(
    catalog: &Catalog,
    session: SessionId,
) -> impl Iterator<Item = (InstanceKey, Option<u64>)> {
    catalog.instances_of_session(session).map(|key| {
        let incarnation = catalog.instance(&key).map(|instance| instance.incarnation.0);
        (key, incarnation)
    })
}

/// The answer to closing a session.
#[derive(Serialize, ToSchema)]
pub(crate) struct SessionClosed {
    #[schema(value_type = SessionText)]
    pub session: Text<SessionId>,
    /// Number of instances that were removed with the session.
    pub instances: u64,
    pub revision: u64,
}

/// The body of a session's heartbeat. For each app, it can acknowledge a version (epoch) of the
/// app's ring: the client has stopped work on all keys that it does not own in that version.
#[derive(Clone, Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct SessionHeartbeatBody {
    /// The acknowledged ring epoch, by app. An entry whose value is null is ignored.
    #[schema(value_type = Option<BTreeMap<String, Option<u64>>>)]
    pub acked_epochs: Option<BTreeMap<AppName, Option<Integer<u64>>>>,
}
