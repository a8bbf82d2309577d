//! Holding a lock, or leading an election, with a dedicated session. The client keeps the session
//! alive and notifies the caller when the lock or the leader role is lost.

use std::fmt;
use std::future::pending;
use std::time::Duration;

use roster_types::names::Revision;
use roster_wire::event::Action;
use roster_wire::lock::{LockMode, LockRequestView};

use crate::Client;
use crate::error::Error;
use crate::event::Event;
use crate::lease::Lease;
use crate::locks::checked_wait;
use crate::ring::LONG_POLL_WAIT;
use crate::session::{SessionHandle, SessionSettings, session_number};
use crate::watch::{Item, Watch, WatchRequest};

/// Parameters of [`Client::lock`].
#[derive(Clone, Debug, Default)]
pub struct LockSettings {
    /// The session to open for the lock.
    pub session: SessionSettings,
    /// The mode of the lock: exclusive, or shared with other processes.
    pub mode: LockMode,
    /// Maximum time to wait for the lock. More than 10 minutes is an error.
    pub wait: Duration,
}

/// The reason why this process may have lost a lock, or its role as the leader of an election.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Loss {
    /// The session has ended, or no heartbeat was acknowledged for most of the TTL. In the second
    /// case, the cluster keeps the session for at least another fifth of the TTL, which leaves time
    /// to stop work.
    LeaseExpired,
    /// The cluster has released the lock or removed this process as the leader. Contains the
    /// reason, such as `operator`.
    Ended(String),
}

impl fmt::Display for Loss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::LeaseExpired => {
                write!(f, "its session has ended or could not be renewed in time")
            }
            Self::Ended(reason) if reason == "operator" => write!(f, "an operator released it"),
            Self::Ended(reason) if reason == "revoked" => write!(f, "its token was revoked"),
            Self::Ended(reason) => write!(f, "it ended: {reason}"),
        }
    }
}

/// A lock that this process holds, or an election that it has won. It has its own session.
/// [`HeldLock::release`] releases the lock immediately. Dropping this value only stops the
/// heartbeats, so the next waiter gets the lock after the TTL.
#[derive(Debug)]
pub struct HeldLock {
    session: SessionHandle,
    fencing_token: Revision,
    watch: Watch,
    /// True once this lock has been seen in the watch's initial snapshot. The flag is stored here
    /// because [`HeldLock::lost`] may be cancelled while it reads the snapshot, and the next call
    /// must continue from that point.
    listed: bool,
}

impl HeldLock {
    /// Returns the fencing token. Later holders have a larger one.
    pub fn fencing_token(&self) -> Revision {
        self.fencing_token
    }

    /// Returns the id of the session that holds the lock.
    pub fn session(&self) -> &str {
        self.session.id()
    }

    /// Returns the lease, which tells how much longer this process can rely on holding the lock.
    pub fn lease(&self) -> &Lease {
        self.session.lease()
    }

    /// Waits until this process has lost the lock, or can no longer be sure that it holds it. All
    /// work that needs the lock must then stop immediately. Cancel safe.
    pub async fn lost(&mut self) -> Loss {
        let Self { session, fencing_token, watch, listed, .. } = self;
        tokio::select! {
            () = session.lease_lost() => Loss::LeaseExpired,
            reason = wait_for_end(watch, listed, session.id(), *fencing_token) => Loss::Ended(reason),
        }
    }

    /// Releases the lock by closing its session. The next waiter becomes the holder in the same
    /// revision.
    ///
    /// # Errors
    /// See [`Client::send`]. After an error, the lock may stay held until the session expires.
    pub async fn release(self) -> Result<(), Error> {
        self.session.close().await
    }
}

/// Waits until the watch reports that this process no longer holds the lock, and returns the
/// reason. If the watch fails, this function never returns, and the caller notices a loss only when
/// the lease ends. Sets `listed` to true when the lock is seen in the watch's initial snapshot.
async fn wait_for_end(
    watch: &mut Watch,
    listed: &mut bool,
    session: &str,
    fencing_token: Revision,
) -> String {
    let is_own_request = |event: &Event| {
        let lock_request = event.value_as::<LockRequestView>();
        lock_request.is_some_and(|lock_request| {
            lock_request.session.to_string() == session_number(session)
                && lock_request.fencing_token == Some(fencing_token)
        })
    };
    loop {
        match watch.next().await {
            Ok(Item::InitialStateBegin { .. }) => *listed = false,
            Ok(Item::Listed(event)) => *listed |= is_own_request(&event),
            Ok(Item::InitialStateEnd { .. }) if !*listed => return "no longer held".into(),
            Ok(Item::Changed(event))
                if event.action == Action::Delete && is_own_request(&event) =>
            {
                return event.view.reason.unwrap_or_default();
            }
            Ok(_) => {}
            Err(_) => pending().await,
        }
    }
}

impl Client {
    /// Acquires a lock with a new session and keeps that session alive.
    ///
    /// # Errors
    /// Fails like [`Client::acquire_lock`], or with [`Error::Unacknowledged`] if the cluster
    /// becomes unreachable. This process then neither holds the lock nor waits for it.
    pub async fn lock(&self, name: &str, settings: &LockSettings) -> Result<HeldLock, Error> {
        self.lock_unless(name, settings, pending()).await
    }

    /// Like [`Client::lock`], but can be cancelled. If the future `stop` completes first, its
    /// output is returned as the error. The session is then closed, so that this process leaves the
    /// lock's queue immediately. If closing takes more than 2 s, the session is left to expire,
    /// just as when the future of [`Client::lock`] is dropped.
    ///
    /// # Errors
    /// See [`Client::lock`].
    pub async fn lock_unless<E: From<Error>>(
        &self,
        name: &str,
        settings: &LockSettings,
        stop: impl Future<Output = E>,
    ) -> Result<HeldLock, E> {
        let LockSettings { session, mode, wait } = settings;
        checked_wait(*wait)?;
        let request = WatchRequest { locks: vec![name.into()], ..Default::default() };
        let acquire = async |session: &str| {
            let acquired = self.acquire_lock(name, session, "", *mode, *wait).await?;
            Ok(acquired.fencing_token)
        };
        self.hold_unless(session, request, stop, acquire).await
    }

    /// Campaigns in an election with a new session, waits until this process is the leader, and
    /// keeps the session alive. While this process is the leader, other clients can read `value`
    /// (at most 4,096 bytes) from the election. The future `stop` cancels the wait, as in
    /// [`Client::lock_unless`]; pass [`pending`] to wait indefinitely.
    ///
    /// Other processes follow the leader with a [watch](Client::watch) of the election. With a
    /// [`WatchRequest::subscriber`], it leaves a frozen node after 2 s.
    ///
    /// # Errors
    /// Fails like [`Client::send`], or with [`Error::Unacknowledged`] if the cluster becomes
    /// unreachable during the wait. This process is then not a candidate.
    pub async fn lead_unless<E: From<Error>>(
        &self,
        name: &str,
        session: &SessionSettings,
        value: &str,
        stop: impl Future<Output = E>,
    ) -> Result<HeldLock, E> {
        let request = WatchRequest { elections: vec![name.into()], ..Default::default() };
        let campaign = async |session: &str| {
            let mut elected = self.campaign(name, session, value, Duration::ZERO).await?;
            loop {
                if let Some(fencing_token) = elected {
                    return Ok(fencing_token);
                }
                elected = match self.campaign(name, session, value, LONG_POLL_WAIT).await {
                    // Keep campaigning: the outage is probably short. If it outlasts the session's
                    // lease, `keep_session_for` ends this loop.
                    Err(error) if error.is_retryable() => None,
                    result => result?,
                };
            }
        };
        self.hold_unless(session, request, stop, campaign).await
    }

    /// Opens a session and uses it to acquire a lock or win an election. Also creates the watch
    /// described by `request`, which reports when the lock or the leader role is lost.
    async fn hold_unless<E: From<Error>>(
        &self,
        session: &SessionSettings,
        request: WatchRequest,
        stop: impl Future<Output = E>,
        acquire: impl AsyncFnOnce(&str) -> Result<Revision, Error>,
    ) -> Result<HeldLock, E> {
        let (session, fencing_token) = self.keep_session_for(session, stop, acquire).await?;
        let request = WatchRequest { from: Some(fencing_token), restart: true, ..request };
        Ok(HeldLock { session, fencing_token, watch: self.watch_as(request, true), listed: false })
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use futures::channel::mpsc;

    use super::*;

    const OWN_REQUEST: &str = r#"{"event":"put","kind":"lock","lock":"lock","id":"db","revision":5,"value":{"session":"4","owner":"","mode":"exclusive","fencing_token":5}}"#;

    #[tokio::test]
    async fn locks_and_leaderships_can_be_acquired_in_spawned_tasks() {
        let client = Client::new("127.0.0.1:1").expect("a client");
        drop(tokio::spawn(async move {
            let settings = LockSettings::default();
            drop(client.lock("db", &settings).await);
            drop(client.lead_unless("s", &settings.session, "", pending::<Error>()).await);
        }));
    }

    #[test]
    fn a_wait_for_the_loss_can_be_cancelled_within_an_initial_state() {
        let (sender, receiver) = mpsc::unbounded();
        let mut watch = Watch::of(receiver);
        let send = |item| sender.unbounded_send(Ok(item)).expect("the watch is there");
        let revision = Revision(7);
        let line = Box::<str>::default();
        let mut listed = false;
        let mut ended = || {
            wait_for_end(&mut watch, &mut listed, "4.9f3c2a81b04d5e6f", Revision(5)).now_or_never()
        };
        send(Item::InitialStateBegin { revision, line: line.clone() });
        send(Item::Listed(Event::parse(OWN_REQUEST).expect("an event")));
        assert_eq!(ended(), None);
        send(Item::InitialStateEnd { revision, began_after: Revision(0), line: line.clone() });
        assert_eq!(ended(), None, "it is there");
        send(Item::InitialStateBegin { revision, line: line.clone() });
        send(Item::InitialStateEnd { revision, began_after: Revision(0), line });
        assert_eq!(ended().as_deref(), Some("no longer held"));
    }
}
