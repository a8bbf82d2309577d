use std::sync::Arc;

use roster_registry::catalog::{Catalog, Session};
use roster_registry::lock::LockRequest;
use roster_types::names::{LockKey, LockKind, SessionId};

use crate::lock::{CandidacyView, HeldLockView};
use crate::scalar::{Millis, Text};
use crate::session::{Held, SHOWN_IN_LIST, SessionView};

impl SessionView {
    pub fn new<'a>(
        catalog: &Catalog,
        id: SessionId,
        session: &Session,
        instances: impl Iterator<Item = Held>,
        lock_requests: impl Iterator<Item = (&'a LockKey, &'a Arc<LockRequest>)>,
    ) -> Self {
        let mut locks = Vec::new();
        let mut elections = Vec::new();
        for (LockKey { kind, name }, lock_request) in lock_requests {
            let name = name.to_string();
            let fencing_token = lock_request.fencing_token;
            match kind {
                LockKind::Lock => {
                    let owner = lock_request.by.owner.to_string();
                    let mode = lock_request.mode.into();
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
            held_keys: Some(catalog.keys_held_by(id).count()).filter(|count| *count > 0),
            omitted: None,
        }
    }
}

impl SessionView {
    /// Creates the shortened view of a session for a list.
    pub fn in_list(catalog: &Catalog, id: SessionId, session: &Session) -> Self {
        let instances = instances(catalog, id).take(SHOWN_IN_LIST);
        let lock_requests = catalog.lock_requests_of(id).take(SHOWN_IN_LIST);
        let mut view = Self::new(catalog, id, session, instances, lock_requests);
        let shown = view.instances.len()
            + view.locks.len()
            + view.elections.len()
            + view.held_keys.unwrap_or(0);
        view.omitted = Some(usize::from(session.attachments) - shown);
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
