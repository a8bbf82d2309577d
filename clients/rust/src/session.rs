//! Sessions that are kept alive by heartbeats. Locks, candidacies and instances belong to a session
//! and end with it.

use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use roster_types::names::Incarnation;
use roster_wire::error::Code;
use roster_wire::heartbeat::RenewedView;
use roster_wire::host::HostBody;
use roster_wire::scalar::{Hex, Millis};
use roster_wire::session::SessionBody;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::error::Error;
use crate::heartbeat_schedule::HeartbeatSchedule;
use crate::lease::{BootTime, Lease, LeaseState};
use crate::registration::heartbeat_timeouts;
use crate::request::{Call, path};
use crate::{Client, OpenedSession};

/// Timeout for a best-effort attempt to close a session. If the cluster does not respond in time,
/// the session is left to expire.
const CLOSING_MAX: Duration = Duration::from_secs(2);

/// Parameters of a new session.
#[derive(Clone, Debug, Default)]
pub struct SessionSettings {
    /// A human-readable description, at most 1,024 bytes.
    pub name: String,
    /// Time without a heartbeat after which the session expires, 1 s to 24 h in whole milliseconds;
    /// default 15 s.
    pub ttl: Option<Duration>,
    /// If set, marks the session as belonging to the Roster agent on the named host.
    pub host: Option<HostBody>,
    /// The id of a session to resume after an agent restarts, including the id's secret part. The
    /// session is resumed if it still exists. This field is ignored unless `host` is set.
    pub resumes: Option<String>,
}

/// Returns the public part of a session id, which is the number that API listings and events show.
/// The full id also contains a secret, as in `17.9f3c2a81b04d5e6f`. Anyone who knows the full id
/// can use the session.
pub fn session_number(id: &str) -> &str {
    id.split_once('.').map_or(id, |(number, _)| number)
}

/// Returns a random idempotency key.
pub fn new_idempotency_key() -> String {
    format!("{:016x}{:016x}", fastrand::u64(..), fastrand::u64(..))
}

impl Client {
    /// Opens a session. The session expires unless it receives heartbeats. To have the client send
    /// them, use [`Client::keep_session`] instead.
    ///
    /// # Errors
    /// See [`Client::send`].
    pub async fn open_session(&self, settings: &SessionSettings) -> Result<OpenedSession, Error> {
        let name = Some(settings.name.as_str().into());
        let host = settings.host.clone();
        let resumes = settings.resumes.as_deref().map(Into::into);
        let body = SessionBody { name, ttl: settings.ttl.map(Millis::from), host, resumes };
        let call = Call::post(path(&["v1", "sessions"])?)
            .json(&body)?
            .idempotency_key(&new_idempotency_key())?;
        self.send(call).await?.json()
    }

    /// Sends one heartbeat for a session. `interval` is the time between heartbeats: each node gets up
    /// to half of it to respond.
    ///
    /// # Errors
    /// See [`Client::send`]. Returns `unknown-session` if the session has ended.
    pub async fn renew_session(
        &self,
        session: &str,
        interval: Duration,
    ) -> Result<RenewedView, Error> {
        let call = Call::put(path(&["v1", "sessions", session, "heartbeat"])?);
        self.send(call.within(heartbeat_timeouts(interval, &self.options))).await?.json()
    }

    /// Closes a session. In a single revision, the cluster removes the session's candidacies and
    /// instances, and passes its locks to the next waiters.
    ///
    /// # Errors
    /// See [`Client::send`]. Returns `unknown-session` if the session does not exist. However, if
    /// this call was retried and an earlier attempt may have closed the session, the call succeeds.
    pub async fn close_session(&self, session: &str) -> Result<(), Error> {
        self.delete(Call::delete(path(&["v1", "sessions", session])?), Code::UnknownSession).await
    }

    /// Opens a session and keeps it alive with heartbeats at the interval that the cluster asks
    /// for. An expired session is not reopened, because other processes may hold its locks by then.
    /// Needs a Tokio runtime.
    ///
    /// # Errors
    /// See [`Client::open_session`].
    pub async fn keep_session(&self, settings: &SessionSettings) -> Result<SessionHandle, Error> {
        let sent = BootTime::now();
        let opened = self.open_session(settings).await?;
        // `LeaseState` also serves instances, so it needs an incarnation: a number that identifies
        // one registration. Sessions have none, so use the revision at which the session was
        // opened.
        let incarnation = Incarnation(opened.revision.0);
        let (lease_sender, state) =
            watch::channel(LeaseState::new(incarnation, sent, opened.ttl.duration()));
        let id = opened.session.clone();
        let ended = Arc::new(OnceLock::new());
        let (checksum_sender, checksums) = watch::channel(None);
        let heartbeat_task = HeartbeatTask {
            client: self.clone(),
            schedule: HeartbeatSchedule::new(opened.heartbeat_interval.duration()),
            session: opened.session,
            incarnation,
            lease_sender,
            checksum_sender,
            ended: ended.clone(),
        };
        let task = AbortOnDropHandle::new(tokio::spawn(heartbeat_task.run()));
        let lease = Lease::of(state);
        Ok(SessionHandle { client: self.clone(), id, incarnation, lease, checksums, ended, task })
    }

    /// Opens a session, keeps it alive, and calls `request` with the session's id.
    ///
    /// On any error, the session is closed. If closing takes more than 2 s, the session is left to
    /// expire.
    ///
    /// # Errors
    /// - Any error from [`Client::open_session`] or from `request`.
    /// - [`Error::Unacknowledged`] if the cluster became unreachable during the request.
    /// - The output of the `stop` future, if `stop` completes first. This cancels the call.
    pub async fn keep_session_for<T, E: From<Error>>(
        &self,
        settings: &SessionSettings,
        stop: impl Future<Output = E>,
        request: impl AsyncFnOnce(&str) -> Result<T, Error>,
    ) -> Result<(SessionHandle, T), E> {
        let mut stop = pin!(stop);
        let mut opening = Box::pin(self.keep_session(settings));
        let session = tokio::select! {
            opened = &mut opening => opened?,
            stopped = &mut stop => {
                // The cluster may already have opened the session. Wait for the response, since
                // closing the session requires its id.
                if let Ok(Ok(session)) = timeout(CLOSING_MAX, opening).await {
                    session.try_close().await;
                }
                return Err(stopped);
            }
        };
        let end = tokio::select! {
            response = request(session.id()) => match response {
                Ok(response) if session.lease.is_safe() => return Ok((session, response)),
                // The lease ran out before the response was read, because this process was paused.
                Ok(_) => session.why_lost().into(),
                Err(error) => error.into(),
            },
            lost = session.loss_reason() => lost.into(),
            stopped = stop => stopped,
        };
        session.try_close().await;
        Err(end)
    }
}

/// A change in the state of a session's heartbeats, as reported by
/// [`SessionHandle::wait_until_ended`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HeartbeatStatus {
    /// No heartbeat was acknowledged for most of the TTL. The session may have expired.
    Unacknowledged,
    /// Heartbeats are being acknowledged again after an interruption. The session has not expired.
    Acknowledged,
}

/// Keeps a session alive. [`SessionHandle::close`] closes the session immediately. Dropping this
/// value only stops the heartbeats, so the session expires.
#[derive(Debug)]
pub struct SessionHandle {
    client: Client,
    id: String,
    incarnation: Incarnation,
    lease: Lease,
    checksums: watch::Receiver<Option<Hex>>,
    /// The reason why heartbeats have ended.
    ended: Arc<OnceLock<Error>>,
    task: AbortOnDropHandle<()>,
}

impl SessionHandle {
    /// Returns the id of the session.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Returns the lease: the time for which this process may rely on the session's locks.
    pub fn lease(&self) -> &Lease {
        &self.lease
    }

    /// Returns a channel that is updated by each heartbeat whose response has a
    /// [checksum of the session's instances](RenewedView::instances_checksum). It gets `None` each time
    /// that the nodes reject the token.
    pub fn checksums(&self) -> watch::Receiver<Option<Hex>> {
        self.checksums.clone()
    }

    /// Waits until this process can no longer be sure that the session exists. If heartbeats are
    /// not acknowledged, returns when only a fifth of the TTL is left. Cancel safe.
    pub async fn lease_lost(&self) {
        self.lease.clone().ended(self.incarnation).await;
    }

    /// Waits until the session's lease is lost, like [`SessionHandle::lease_lost`], and returns the
    /// reason. The lease is lost if the cluster rejects a heartbeat, or if no heartbeat is
    /// acknowledged in time.
    pub async fn loss_reason(&self) -> Error {
        self.lease_lost().await;
        self.why_lost()
    }

    fn why_lost(&self) -> Error {
        let unacknowledged = || Error::Unacknowledged { session: session_number(&self.id).into() };
        self.ended.get().cloned().unwrap_or_else(unacknowledged)
    }

    /// Waits until the cluster either rejects the session or reports that it has ended. Returns the
    /// cluster's error.
    ///
    /// Unacknowledged heartbeats do not end the wait. Instead, the callback `on_status` is called
    /// when the cluster stops acknowledging heartbeats, and again when acknowledgements resume.
    ///
    /// This method is cancel safe.
    pub async fn wait_until_ended(&self, mut on_status: impl FnMut(HeartbeatStatus)) -> Error {
        loop {
            self.lease_lost().await;
            if let Some(why) = self.ended.get() {
                return why.clone();
            }
            on_status(HeartbeatStatus::Unacknowledged);
            if let Some(why) = self.wait_for_ack_or_end().await {
                return why;
            }
            on_status(HeartbeatStatus::Acknowledged);
        }
    }

    /// Waits until a heartbeat is acknowledged again, and returns `None`. If the session ends
    /// first, returns the reason.
    async fn wait_for_ack_or_end(&self) -> Option<Error> {
        let mut lease = self.lease.clone();
        loop {
            if let Some(why) = self.ended.get() {
                return Some(why.clone());
            }
            if lease.is_safe() {
                return None;
            }
            lease.changed().await;
        }
    }

    /// Like [`SessionHandle::close`], but gives up after 2 s and ignores errors. A session that could
    /// not be closed expires after its TTL.
    pub async fn try_close(self) {
        drop(timeout(CLOSING_MAX, self.close()).await);
    }

    /// Closes the session and everything that belongs to it. Succeeds if the session has already
    /// ended.
    ///
    /// # Errors
    /// See [`Client::send`]. After an error, the session may stay open until it expires.
    pub async fn close(self) -> Result<(), Error> {
        // Stop the heartbeats first, since they would fail with `unknown-session`.
        drop(self.task);
        match self.client.close_session(&self.id).await {
            Err(error) if error.is(Code::UnknownSession) => Ok(()),
            result => result,
        }
    }
}

/// The background task that sends the heartbeats.
struct HeartbeatTask {
    client: Client,
    session: String,
    incarnation: Incarnation,
    schedule: HeartbeatSchedule,
    lease_sender: watch::Sender<LeaseState>,
    checksum_sender: watch::Sender<Option<Hex>>,
    ended: Arc<OnceLock<Error>>,
}

impl HeartbeatTask {
    async fn run(mut self) {
        loop {
            let safe_for = self.lease_sender.borrow().safe_for();
            sleep(self.schedule.pause(safe_for, fastrand::f64())).await;
            let sent = BootTime::now();
            match self.client.renew_session(&self.session, self.schedule.interval()).await {
                Ok(RenewedView { ttl, heartbeat_interval, instances_checksum, .. }) => {
                    if instances_checksum.is_some() {
                        self.checksum_sender.send_replace(instances_checksum);
                    }
                    self.schedule.succeeded(heartbeat_interval.duration(), sent.elapsed());
                    self.lease_sender.send_replace(LeaseState::new(
                        self.incarnation,
                        sent,
                        ttl.duration(),
                    ));
                }
                Err(error) if error.is_retryable() || error.is_access_denied() => {
                    if error.is_access_denied() {
                        self.checksum_sender.send_replace(None);
                    }
                    self.schedule.failed(error.retry_after());
                }
                // The session has ended, or the cluster rejects it.
                Err(error) => {
                    // Set the reason first: ending the lease wakes callers, which then read the
                    // reason.
                    drop(self.ended.set(error));
                    self.lease_sender.send_modify(|state| state.safe_until = BootTime::now());
                    return;
                }
            }
        }
    }
}
