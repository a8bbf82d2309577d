//! Heartbeats, single and in batches.

use roster_registry::limits::HEARTBEATS_MAX;
use roster_registry::names::{Incarnation, InstanceKey, Revision};
use roster_wire::heartbeat::{
    FailedHeartbeat, HeartbeatsBody, HeartbeatsView, InstanceHeartbeat, RenewedView,
};
use roster_wire::instance::heartbeat_interval;
use roster_wire::scalar::Millis;

use crate::error::{ApiError, Invalid};
use crate::http::access::{GivenSession, SessionIds};
use crate::registry::{Heartbeat, HeartbeatError, HeartbeatTarget, Renewed};

/// Creates the answer to a heartbeat. It includes `stable_epochs` only if the heartbeat
/// acknowledged an epoch, which `acks_epochs` says.
pub(crate) fn renewed_view(
    renewed: Renewed,
    revision: Revision,
    record_revision: Option<Revision>,
    acks_epochs: bool,
) -> RenewedView {
    RenewedView {
        ttl: Millis(renewed.ttl_ms),
        heartbeat_interval: heartbeat_interval(renewed.ttl_ms),
        revision,
        record_revision,
        stable_epochs: acks_epochs.then(|| renewed.stable_epochs.into_iter().collect()),
    }
}

/// The sessions and instances of a valid `POST /v1/heartbeats`.
pub(crate) struct Batch {
    sessions: Vec<GivenSession>,
    instances: Vec<InstanceHeartbeat>,
}

impl Batch {
    /// Checks the number of heartbeats and the form of the session ids.
    pub fn new(body: HeartbeatsBody) -> Result<Self, ApiError> {
        let sessions = body.sessions.unwrap_or_default();
        let instances = body.instances.unwrap_or_default();
        let count = sessions.len() + instances.len();
        if count > HEARTBEATS_MAX {
            let detail = format!("{count} heartbeats are over the limit of {HEARTBEATS_MAX}");
            return Err(ApiError::too_large(detail));
        }
        let sessions: Result<_, _> = sessions.iter().map(|session| session.parse()).collect();
        Ok(Self { sessions: sessions.map_err(Invalid::name("session"))?, instances })
    }

    pub fn len(&self) -> usize {
        self.sessions.len() + self.instances.len()
    }

    /// Returns the heartbeats of the sessions, then those of the instances. A session that the caller
    /// may not use gets an error instead.
    pub fn heartbeats(
        &self,
        session_ids: SessionIds,
    ) -> impl Iterator<Item = Result<Heartbeat, HeartbeatError>> {
        let of_sessions = self.sessions.iter().map(move |given| {
            let session = session_ids.check(*given).ok_or(HeartbeatError::UnknownSession(given.id));
            Ok(Heartbeat::of(HeartbeatTarget::Session(session?)))
        });
        of_sessions.chain(self.instances.iter().map(instance_heartbeat).map(Ok))
    }

    /// Creates the answer from the results of [`Self::heartbeats`], which are in the same order.
    pub fn view(&self, results: Vec<Result<Renewed, HeartbeatError>>) -> HeartbeatsView {
        let mut view = HeartbeatsView::default();
        let mut results = results.into_iter();
        for (session, result) in self.sessions.iter().zip(&mut results) {
            match result {
                Ok(renewed) => count_renewed(&mut view, renewed),
                Err(why) => {
                    let session = Some(session.to_string());
                    view.failed.push(FailedHeartbeat { session, ..failed(why) });
                }
            }
        }
        for (InstanceHeartbeat { app, id, .. }, result) in self.instances.iter().zip(results) {
            match result {
                Ok(renewed) => count_renewed(&mut view, renewed),
                Err(why) => {
                    let (app, id) = (Some(app.to_string()), Some(id.to_string()));
                    view.failed.push(FailedHeartbeat { app, id, ..failed(why) });
                }
            }
        }
        view
    }
}

fn instance_heartbeat(item: &InstanceHeartbeat) -> Heartbeat {
    let key = InstanceKey::new(item.app.clone(), item.id.clone());
    let incarnation = item.incarnation.map(|number| Incarnation(number.0));
    let acked_epoch = item.acked_epoch.map(|epoch| (item.app.clone(), Revision(epoch.0)));
    Heartbeat {
        acked_epochs: acked_epoch.into_iter().collect(),
        ..Heartbeat::of(HeartbeatTarget::Instance { key, incarnation })
    }
}

/// Adds a renewed session to the answer, which recommends the shortest heartbeat interval of all.
fn count_renewed(view: &mut HeartbeatsView, renewed: Renewed) {
    view.renewed += 1;
    let interval = heartbeat_interval(renewed.ttl_ms);
    let shortest = view.heartbeat_interval.get_or_insert(interval);
    *shortest = interval.min(*shortest);
    view.stable_epochs.extend(renewed.stable_epochs);
}

/// Creates the error without the session or instance, which the caller adds.
fn failed(why: HeartbeatError) -> FailedHeartbeat {
    let incarnation = match &why {
        HeartbeatError::StaleIncarnation { current } => Some(*current),
        _ => None,
    };
    let error = ApiError::from(why);
    let (code, detail) = (error.code().to_owned(), error.detail().to_owned());
    FailedHeartbeat { session: None, app: None, id: None, incarnation, code, detail }
}
