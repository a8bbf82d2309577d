//! Registers this host and its instances with the cluster. All instances share one session.
//!
//! If the cluster's records differ from the local state, this module updates the records. That can
//! happen after an outage, in a new or restored cluster, or after a change by another client.

mod slot;

use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::mem::replace;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{FutureExt, select_all};
use futures::stream::{self, BoxStream, StreamExt};
use roster_client::HeartbeatStatus::{Acknowledged, Unacknowledged};
use roster_client::{
    Call, Client, Code, Error, Incarnation, Lease, Revision, SessionHandle, SessionSettings, path,
    session_number,
};
use roster_registry::limits::TTL_MS_DEFAULT;
use roster_registry::names::SessionId;
use roster_wire::check::CheckBody;
use roster_wire::heartbeat::checksum;
use roster_wire::host::HostBody;
use roster_wire::instance::service_id;
use roster_wire::query::PollParams;
use roster_wire::scalar::Hex;
use roster_wire::session::SessionView;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::host::{DesiredState, Key, SharedHost};
use crate::settings::Settings;
use crate::tasks::Tasks;
pub(crate) use slot::lacks_checks;
use slot::{Slot, Writer};

/// Minimum and maximum interval between audits if heartbeats do not show when one is needed, in
/// milliseconds. An audit compares the agent's instances with those registered in the cluster. The
/// interval is random so that agents do not all read at the same time.
const AUDIT_EVERY_MS: Range<u64> = 12_000..18_000;

/// Range of the random delay before a host without services tries again to open a session that its
/// token was not allowed to open, in milliseconds.
const UNLISTED_RETRY_AFTER_MS: Range<u64> = 30_000..60_000;

/// Delay before retrying a failed audit, which compares the local instances with the cluster's.
const AUDIT_RETRY_AFTER: Duration = Duration::from_secs(5);

/// Range of the random delay before a failed attempt to publish is retried, in milliseconds. The
/// API client has already retried for several seconds before it reports a failure.
const RETRY_AFTER_MS: Range<u64> = 500..2_500;

/// How long the agent leaves out the named checks after a cluster that is not upgraded yet has
/// rejected them.
const WITHOUT_CHECKS_TIME: Duration = Duration::from_secs(60);

/// Number of heartbeats per TTL for a session that is being resumed. They are more frequent than
/// usual, because the restart has used up part of the TTL.
const RESUMING_HEARTBEATS_PER_TTL: u32 = 6;

/// Maximum number of concurrent registration requests. Also limits the number of concurrent long
/// polls. The agent uses a long poll to watch an instance when another process has already
/// registered the same id.
const CALLS_AT_ONCE: usize = 16;

/// Number of registration requests that are sent one after the other before the agent uses another
/// connection. A TLS handshake costs a node more than a registration, and after an outage all agents
/// register at once.
const CALLS_PER_CONNECTION: usize = 16;

/// How often the agent fetches an instance again when another process has registered the same id.
/// The agent does so even if its long poll on that instance reports no change.
const DUPLICATE_READ_EVERY: Duration = Duration::from_secs(5);

/// How long a new service must be healthy before it replaces an old process's registration with the
/// same id and address.
///
/// The old process may still own the port, so the health checks may be testing the wrong process.
/// In that case, the new process cannot bind the port, and usually exits within this time. For
/// example, gunicorn gives up after 5 s.
const PROBATION: Duration = Duration::from_secs(6);
/// Limits [`PROBATION`] to this fraction of the session TTL.
///
/// `PROBATION` is how long a new service waits before it takes over another process's registration.
/// If that process has died, the limit lets the takeover happen before the cluster evicts the
/// registration.
const PROBATION_PER_TTL: f64 = 0.4;

/// The message reported when heartbeats are not acknowledged, so the session's lease may have
/// expired. The cause is either an unresponsive cluster or an invalid token. The message names
/// both, because the API client keeps retrying in either case and does not report the cause.
pub(crate) const UNACKNOWLEDGED: &str =
    "heartbeats are not acknowledged: either no node is responding or the token is no longer valid";

/// The result of the latest attempt to publish a [`DesiredState`]. The maps are keyed by service
/// id.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    pub number: u64,
    /// The full id of the latest session, which may have been opened by a previous agent process.
    pub session: Option<String>,
    /// The last session of this process that has ended.
    pub former_session: Option<SessionId>,
    /// The lease of this process's session, or `None` if the process has no session.
    pub lease: Option<Lease>,
    /// The error, if the attempt failed. After a failure, some changes may not have reached the
    /// cluster.
    pub failure: Option<Error>,
    pub rejections: BTreeMap<String, Error>,
    /// The ids of the services that the cluster has rejected. If the latest attempt to publish the
    /// services succeeded, this set equals the keys of `rejections`. If the attempt failed, the set
    /// also includes ids that were rejected earlier, even before an agent restart.
    pub rejected: BTreeSet<String>,
    pub incarnations: BTreeMap<String, Incarnation>,
    /// The services whose instance id is registered by another process.
    pub replaced: BTreeSet<String>,
}

impl Progress {
    /// Returns the incarnation of a service that this process has registered, and its lease.
    pub fn registration_of(&self, id: &str) -> Option<(Incarnation, Lease)> {
        let incarnation = self.incarnations.get(id).filter(|_| !self.replaced.contains(id))?;
        Some((*incarnation, self.lease.clone()?))
    }

    pub fn session_number(&self) -> Option<SessionId> {
        session_number(self.session.as_ref()?).parse().ok()
    }
}

pub(crate) struct Publisher {
    client: Client,
    host: Arc<SharedHost>,
    host_name: String,
    /// Notified when a session has been opened, so that its id is persisted.
    session_opened: Arc<Notify>,
    /// The settings for opening a session. They include the id of the latest session (`resumes`),
    /// so that the session can be resumed if it still exists.
    settings: SessionSettings,
    open: Option<Open>,
    /// The task that keeps the previous process's session alive until it is resumed.
    resuming: Option<AbortOnDropHandle<()>>,
    slots: BTreeMap<Key, Slot>,
    /// Set while the named checks are left out; see [`WITHOUT_CHECKS_TIME`].
    without_checks_until: Option<Instant>,
    progress: watch::Sender<Progress>,
}

/// The cluster's view of a session with the revision of that view, or why the session has ended.
type Listing = Result<(Revision, SessionView), Error>;

/// An open session, and a stream that yields the cluster's view of it after it has changed.
struct Open {
    session: SessionHandle,
    listings: BoxStream<'static, Listing>,
    /// The checksum that heartbeats report unless others have changed the agent's instances.
    expected: watch::Sender<Hex>,
    /// Whether heartbeats are currently unacknowledged. Used to log only the transitions.
    is_unacknowledged: bool,
    /// The checks of the host that the cluster has stored in the session.
    host_checks: Vec<CheckBody>,
}

impl Publisher {
    pub fn new(
        client: Client,
        settings: &Settings,
        host: Arc<SharedHost>,
        progress: watch::Sender<Progress>,
        session_opened: Arc<Notify>,
    ) -> Self {
        let host_name = settings.name.clone();
        let settings = SessionSettings {
            name: format!("{} on {}", settings.role, settings.name),
            ttl: settings.ttl,
            host: Some(HostBody {
                name: settings.name.as_str().into(),
                address: Some(settings.ip.as_str().into()),
                version: Some(env!("CARGO_PKG_VERSION").into()),
                zone: Some(settings.zone.as_str().into()),
                checks: Vec::new(),
            }),
            resumes: progress.borrow().session.clone(),
        };
        Self {
            client,
            host,
            host_name,
            session_opened,
            settings,
            open: None,
            resuming: None,
            slots: BTreeMap::new(),
            without_checks_until: None,
            progress,
        }
    }

    /// Runs until the agent stops. Then closes the session, unless the agent is only restarting.
    pub async fn run(mut self, tasks: Tasks) {
        let changes = self.host.subscribe();
        self.resuming = self.settings.resumes.clone().map(|id| {
            AbortOnDropHandle::new(tokio::spawn(keep_alive(self.client.clone(), id, self.ttl())))
        });
        tasks.stop_token().run_until_cancelled(self.reconcile(changes)).await;
        if let Some(Open { session, .. }) = self.open.filter(|_| tasks.is_leaving()) {
            tracing::debug!("closing the session, which deregisters all instances");
            session.try_close().await;
        }
    }

    fn ttl(&self) -> Duration {
        self.settings.ttl.unwrap_or(Duration::from_millis(TTL_MS_DEFAULT))
    }

    async fn reconcile(&mut self, mut changes: watch::Receiver<Arc<DesiredState>>) {
        let mut was_failing = false;
        loop {
            // Opening a session takes time and changes the desired state, so it comes first.
            let session = self.session().await;
            let wanted = changes.borrow_and_update().clone();
            self.without_checks_until.take_if(|until| *until <= Instant::now());
            let failure = self.publish(&wanted, session).await.err();
            if self.open.is_some()
                && self.without_checks_until.is_none()
                && failure.as_ref().is_some_and(lacks_checks)
            {
                tracing::info!(
                    "leaving out the named checks until `roster cluster upgrade` has been run"
                );
                self.without_checks_until = Some(Instant::now() + WITHOUT_CHECKS_TIME);
                continue;
            }
            // A host without services may use a read-only token, which cannot open a session.
            let is_unlisted = wanted.instances.is_empty()
                && failure.as_ref().is_some_and(|why| why.is(Code::Forbidden));
            match (&failure, was_failing) {
                (Some(why), false) if is_unlisted => {
                    tracing::info!(
                        error = %why,
                        "this host will not appear in the cluster's host list, because the token \
                         is not allowed to open a session"
                    );
                }
                (Some(why), false) => tracing::warn!(
                    error = %why,
                "cannot register; retrying while the checks keep running"
                ),
                (None, true) => tracing::info!("all services are registered again"),
                (Some(why), true) => tracing::debug!(error = %why, "registration failed again"),
                (None, false) => {}
            }
            was_failing = failure.is_some();
            self.report(&wanted, failure);
            if self.probe_again() {
                continue;
            }
            let retry_after =
                any_ms(if is_unlisted { UNLISTED_RETRY_AFTER_MS } else { RETRY_AFTER_MS });
            let rejected_until = self.slots.values().filter_map(Slot::retry_at);
            let rejected_until = rejected_until.chain(self.without_checks_until).min();
            let retry_at = was_failing.then(|| Instant::now() + retry_after).or(rejected_until);
            if let Some(open) = &self.open {
                let revisions = self.slots.values().filter_map(Slot::own_revision);
                open.expected.send_replace(checksum(revisions));
            }
            tokio::select! {
                Ok(()) = changes.changed() => {}
                () = sleep_until(retry_at.unwrap_or_else(Instant::now)), if retry_at.is_some() => {}
                () = duplicate_changed(&self.client, &self.slots), if !was_failing => {
                    self.slots.values_mut().for_each(Slot::invalidate_duplicate);
                }
                listed = next_listing(self.open.as_mut()) => match listed {
                    Ok((revision, session)) => self.audit(revision, session),
                    Err(why) => self.forget_session(&why),
                },
            }
        }
    }

    /// Reruns the health checks of services whose duplicate has stopped. Returns whether any checks
    /// were restarted.
    ///
    /// A duplicate is another process that registered the same instance id at the same address.
    /// Earlier checks may have reached the duplicate instead of the agent's own service.
    fn probe_again(&mut self) -> bool {
        let mut has_any = false;
        for ((_, id), slot) in &mut self.slots {
            if slot.take_need_of_probe() {
                self.host.change(|host| host.probe_again(id));
                has_any = true;
            }
        }
        has_any
    }

    fn forget_session(&mut self, why: &Error) {
        tracing::warn!(error = %why, "the session has ended; registering all services again");
        self.open = None;
        self.progress.send_modify(|progress| progress.former_session = progress.session_number());
        self.slots.values_mut().for_each(Slot::forget);
    }

    /// Sends the writes that bring the cluster in line with `wanted`. An error means that the
    /// attempt should be retried soon. `session` is the result of [`Self::session`].
    async fn publish(
        &mut self,
        wanted: &DesiredState,
        session: Result<String, Error>,
    ) -> Result<(), Error> {
        let probation = PROBATION.min(self.ttl().mul_f64(PROBATION_PER_TTL));
        for key in wanted.instances.keys() {
            if !self.slots.contains_key(key) {
                self.slots.insert(key.clone(), Slot::default());
            }
        }
        for (key, slot) in &mut self.slots {
            let is_probed = self.host.lock().is_probed(&key.1);
            let mut record = wanted.instances.get(key).cloned();
            if let Some(record) = record.as_mut().filter(|_| self.without_checks_until.is_some()) {
                Arc::make_mut(record).checks = None;
            }
            slot.want(record.as_ref(), wanted.unconfirmed.contains(key), is_probed, probation);
        }
        let session = session?;
        let writer = Writer { client: &self.client, host: &self.host, session: &session };
        // Deregister last, so that a service that changes its id is never missing.
        for is_wanted in [true, false] {
            let due = self.slots.iter_mut().filter(|(_, slot)| slot.is_wanted() == is_wanted);
            let due = due.filter(|(_, slot)| slot.is_due());
            let calls = Vec::from_iter(due.map(|(key, slot)| slot.settle(&writer, key).boxed()));
            let connections = calls.len().div_ceil(CALLS_PER_CONNECTION).clamp(1, CALLS_AT_ONCE);
            let mut calls = stream::iter(calls).buffer_unordered(connections).boxed();
            while let Some(result) = calls.next().await {
                let Err(why) = result else { continue };
                drop(calls);
                if why.is(Code::UnknownSession) {
                    self.forget_session(&why);
                }
                return Err(why);
            }
        }
        self.slots.retain(|_, slot| slot.is_wanted());
        self.publish_host_checks(wanted).await
    }

    /// Stores the checks of the host in the session, by resuming it with them.
    async fn publish_host_checks(&mut self, wanted: &DesiredState) -> Result<(), Error> {
        let checks = CheckBody::all(wanted.host_checks.readings.iter().map(|it| &it.result));
        let is_due =
            |open: &&mut Open| open.host_checks != checks && self.without_checks_until.is_none();
        let Some(open) = self.open.as_mut().filter(is_due) else { return Ok(()) };
        let resumed = self.client.open_session(&with_host_checks(&self.settings, &checks)).await?;
        if resumed.session != open.session.id() {
            // The session has just ended, as its next heartbeat will show.
            return self.client.close_session(&resumed.session).await.map(drop);
        }
        open.host_checks = checks;
        Ok(())
    }

    /// Returns the session id, including its secret part. Opens a session first if none is open.
    async fn session(&mut self) -> Result<String, Error> {
        if let Some(open) = &self.open {
            return Ok(open.session.id().into());
        }
        // Sessions may depend on the host's checks, so resuming must not remove them for a moment.
        let readings = self.host.wanted().host_checks.readings.clone();
        let mut host_checks = CheckBody::all(readings.iter().map(|it| &it.result));
        let mut session =
            self.client.keep_session(&with_host_checks(&self.settings, &host_checks)).await;
        let is_about_checks = |why: &Error| lacks_checks(why) || why.is(Code::RateLimited);
        if !host_checks.is_empty() && session.as_ref().is_err_and(is_about_checks) {
            host_checks.clear();
            session = self.client.keep_session(&self.settings).await;
        }
        // If the cluster rejects this agent, nobody would keep the session's instances up to date.
        if !session.as_ref().is_err_and(Error::is_retryable) {
            self.resuming = None;
        }
        let session = session?;
        let id = session.id().to_owned();
        self.settings.resumes = Some(id.clone());
        self.progress.send_modify(|progress| progress.session = Some(id.clone()));
        self.session_opened.notify_one();
        tracing::debug!(session = %session_number(&id), "session opened");
        // The previous session may have expired because the agent was frozen or down. A service may
        // have died in that time.
        self.host.change(|host| host.confirm_old_passes());
        let expected = watch::Sender::new(Hex(0));
        self.open = Some(Open {
            listings: listings(self.client.clone(), &session, expected.subscribe()),
            expected,
            session,
            is_unacknowledged: false,
            host_checks,
        });
        Ok(id)
    }

    /// Updates the shared [`Progress`]. If `failure` is a permanent error, such as an invalid
    /// access token, every service is reported as rejected.
    fn report(&self, wanted: &DesiredState, failure: Option<Error>) {
        let of_all =
            failure.as_ref().filter(|why| !why.is_retryable() && !why.is(Code::UnknownSession));
        let mut progress = Progress {
            number: wanted.number,
            session: self.settings.resumes.clone(),
            former_session: self.progress.borrow().former_session,
            lease: self.open.as_ref().map(|open| open.session.lease().clone()),
            failure: failure.clone(),
            ..Progress::default()
        };
        for ((_, id), slot) in self.slots.iter().filter(|(_, slot)| slot.is_wanted()) {
            let Some(id) = service_id(id, &self.host_name) else { continue };
            progress
                .rejections
                .extend(slot.rejection().or(of_all).map(|why| (id.into(), why.clone())));
            progress.incarnations.extend(slot.incarnation.map(|it| (id.into(), it)));
            progress.replaced.extend(slot.duplicate_read_at().map(|_| id.into()));
        }
        if failure.is_some() {
            progress.rejected.clone_from(&self.progress.borrow().rejected);
        }
        progress.rejected.extend(progress.rejections.keys().cloned());
        self.progress.send_replace(progress);
    }

    /// Compares the agent's record of each instance with `session`, which the cluster reported at
    /// `revision`. Invalidates the records that do not match.
    fn audit(&mut self, revision: Revision, session: SessionView) {
        let listed = session.instances.into_iter().map(|it| ((it.app, it.id), it.revision));
        let listed = BTreeMap::from_iter(listed);
        for key in listed.keys() {
            self.slots.entry(key.clone()).or_default();
        }
        for (key, slot) in &mut self.slots {
            slot.audit(revision, listed.get(key).copied().flatten());
        }
    }
}

fn with_host_checks(settings: &SessionSettings, checks: &[CheckBody]) -> SessionSettings {
    let host = settings.host.clone().map(|host| HostBody { checks: checks.into(), ..host });
    SessionSettings { host, ..settings.clone() }
}

/// Sends heartbeats for the session `id` until it has ended. Resuming a session is a write, which
/// may wait for one node for longer than the session lasts (invariant S21).
async fn keep_alive(client: Client, id: String, ttl: Duration) {
    let interval = ttl / RESUMING_HEARTBEATS_PER_TTL;
    loop {
        let next = Instant::now() + interval;
        if client.renew_session(&id, interval).await.is_err_and(|why| why.is(Code::UnknownSession))
        {
            return;
        }
        sleep_until(next).await;
    }
}

fn any_ms(range: Range<u64>) -> Duration {
    Duration::from_millis(fastrand::u64(range))
}

/// Returns a stream that yields the session's current state: once at the start, and then whenever an
/// audit is due. An error means that the session has ended.
fn listings(
    client: Client,
    session: &SessionHandle,
    expected: watch::Receiver<Hex>,
) -> BoxStream<'static, Listing> {
    let audits =
        stream::unfold((session.checksums(), expected), async |(mut reported, expected)| {
            until_audit_is_due(&mut reported, &expected).await;
            Some(((), (reported, expected)))
        });
    let id = session.id().to_owned();
    let read = move |()| read_session(client.clone(), id.clone());
    stream::once(async {}).chain(audits).then(read).boxed()
}

/// Waits until a heartbeat reports another checksum than the expected one, or until none has reported
/// any for [`AUDIT_EVERY_MS`].
async fn until_audit_is_due(
    reported: &mut watch::Receiver<Option<Hex>>,
    expected: &watch::Receiver<Hex>,
) {
    loop {
        let differs = async {
            // The channel closes with the session, which the caller learns otherwise.
            if reported.changed().await.is_err() {
                pending::<()>().await;
            }
            *reported.borrow_and_update() != Some(*expected.borrow())
        };
        if timeout(any_ms(AUDIT_EVERY_MS), differs).await.unwrap_or(true) {
            return;
        }
    }
}

/// Reads a session, retrying until that succeeds or the session has ended.
async fn read_session(client: Client, id: String) -> Listing {
    let call = Call::get(path(&["v1", "sessions", &id])?);
    let mut is_rejected = false;
    loop {
        let response = client.send(call.clone()).await;
        match response.and_then(|it| Ok((it.revision.unwrap_or_default(), it.json()?))) {
            Err(why) if !why.is(Code::UnknownSession) => {
                if why.is(Code::Unauthenticated) && !replace(&mut is_rejected, true) {
                    tracing::error!(
                        error = %why,
                        "the nodes reject the token, so the services that use it will be evicted; \
                         replace the token"
                    );
                }
                sleep(AUDIT_RETRY_AFTER).await;
            }
            listed => return listed,
        }
    }
}

/// Waits for the cluster to send the next update of the session's state. While waiting, logs any
/// change in the heartbeat status. This function is cancel safe.
async fn next_listing(open: Option<&mut Open>) -> Listing {
    let Some(Open { session, listings, is_unacknowledged, .. }) = open else {
        return pending().await;
    };
    let mut on_status =
        |status| match (status, replace(is_unacknowledged, status == Unacknowledged)) {
            (Unacknowledged, false) => {
                tracing::warn!("{UNACKNOWLEDGED}; the services of this session may be evicted");
            }
            (Acknowledged, true) => tracing::info!("heartbeats are acknowledged again"),
            (Unacknowledged, true) | (Acknowledged, false) => {}
        };
    on_status(if session.lease().is_safe() { Acknowledged } else { Unacknowledged });
    tokio::select! {
        Some(listed) = listings.next() => listed,
        why = session.wait_until_ended(on_status) => Err(why),
    }
}

/// Waits until the agent should recheck an instance id that another process has registered. Returns
/// when that registration may have changed. Also returns when the agent's own service has been
/// healthy for long enough to take over the id.
async fn duplicate_changed(client: &Client, slots: &BTreeMap<Key, Slot>) {
    let held =
        slots.iter().filter_map(|(key, slot)| Some((key.clone(), slot.duplicate_read_at()?)));
    let held = Vec::from_iter(held.take(CALLS_AT_ONCE));
    if held.is_empty() {
        return pending().await;
    }
    let poll = |((app, id), index): (Key, Revision)| {
        let params = PollParams { index: Some(index), wait: Some(DUPLICATE_READ_EVERY.into()) };
        let call = slot::get(&app, &id).and_then(|call| call.params(&params));
        async move {
            let Ok(call) = call else { return };
            if client
                .poll_patiently(call, DUPLICATE_READ_EVERY)
                .await
                .is_err_and(|why| !slot::is_absent(&why))
            {
                sleep(DUPLICATE_READ_EVERY).await;
            }
        }
        .boxed()
    };
    let latest = Instant::now() + DUPLICATE_READ_EVERY;
    let due = slots.values().filter_map(Slot::probation_ends).fold(latest, Instant::min);
    let polls = select_all(held.into_iter().map(poll));
    tokio::select! {
        _ = polls => {}
        () = sleep_until(due) => {}
    }
}
