//! Makes the cluster know this host and its instances, on one session, and puts right whatever
//! differs there: after an outage, in a new or restored cluster, or after somebody else's change.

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
use roster_wire::host::HostBody;
use roster_wire::instance::service_id;
use roster_wire::query::PollParams;
use roster_wire::session::SessionView;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

use crate::Agent;
use crate::host::{Key, Wanted};
use slot::{Slot, Writer};

/// Time after which the instances of the session are compared with the cluster's even if none has
/// changed, in milliseconds. It is random, so that the agents of a fleet do not ask together.
const AUDIT_EVERY_MS: Range<u64> = 30_000..60_000;

/// Shortest time between two such comparisons, and the time after one that has failed.
const AUDIT_PAUSE: Duration = Duration::from_millis(250);
const AUDIT_RETRY_AFTER: Duration = Duration::from_secs(5);

/// Pause after a failed round, in milliseconds. The client has already retried for seconds.
const RETRY_AFTER_MS: Range<u64> = 500..2_500;

/// Maximum number of registrations on their way, and of long polls for the instances of a duplicate.
const CALLS_AT_ONCE: usize = 16;

/// Time after which the instances of a duplicate are read again even if those long polls have no news.
const DUPLICATE_READ_EVERY: Duration = Duration::from_secs(5);

/// Time for which a newcomer must be healthy before it replaces a process at its own address, whose
/// answers its checks may have got. A program that cannot have its port has usually ended by then:
/// gunicorn tries for 5 s. It is at most this part of the TTL, so that a dead predecessor is not evicted
/// meanwhile.
const PROBATION: Duration = Duration::from_secs(6);
const PROBATION_PER_TTL: f64 = 0.4;

/// What is wrong while the lease is not safe. The client goes on in both cases, and does not tell which.
pub(crate) const UNACKNOWLEDGED: &str =
    "no heartbeat is acknowledged: no node answers, or the token is no longer valid";

/// The last [`Wanted`] that was tried. The maps are by the id of the service.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    pub number: u64,
    /// The whole id of the last session, which may be that of an earlier process.
    pub session: Option<String>,
    /// `None` while this process has no session.
    pub lease: Option<Lease>,
    /// The reason why the cluster may lack something.
    pub failure: Option<Error>,
    pub rejections: BTreeMap<String, Error>,
    /// The same services, and during a failure those that were rejected before, also by an earlier process.
    pub rejected: BTreeSet<String>,
    pub incarnations: BTreeMap<String, Incarnation>,
    /// The services whose id another process has.
    pub replaced: BTreeSet<String>,
}

impl Progress {
    pub fn session_number(&self) -> Option<SessionId> {
        session_number(self.session.as_ref()?).parse().ok()
    }
}

pub(crate) struct Publisher {
    agent: Agent,
    /// `resumes` is the last session.
    settings: SessionSettings,
    open: Option<Open>,
    slots: BTreeMap<Key, Slot>,
    progress: watch::Sender<Progress>,
}

/// A session, and what the cluster has on it whenever that changes.
struct Open {
    session: SessionHandle,
    listings: BoxStream<'static, Result<(Revision, SessionView), Error>>,
    /// Keeps the log from repeating itself.
    is_unanswered: bool,
}

impl Publisher {
    pub fn new(agent: Agent, progress: watch::Sender<Progress>) -> Self {
        let host = &agent.0.settings;
        let settings = SessionSettings {
            name: format!("{} on {}", host.role, host.name),
            ttl: host.ttl,
            host: Some(HostBody {
                name: host.name.as_str().into(),
                address: Some(host.ip.as_str().into()),
                version: Some(env!("CARGO_PKG_VERSION").into()),
                zone: Some(host.zone.as_str().into()),
            }),
            resumes: progress.borrow().session.clone(),
        };
        Self { agent, settings, open: None, slots: BTreeMap::new(), progress }
    }

    /// Runs until the agent stops, and then closes the session if it is to leave.
    pub async fn run(mut self) {
        let agent = self.agent.clone();
        agent.0.stop.run_until_cancelled(self.follow(agent.0.wanted.subscribe())).await;
        if let Some(Open { session, .. }) = self.open.filter(|_| agent.0.leave.is_cancelled()) {
            session.try_close().await;
        }
    }

    async fn follow(&mut self, mut changes: watch::Receiver<Arc<Wanted>>) {
        let mut was_failing = false;
        loop {
            let wanted = changes.borrow_and_update().clone();
            let failure = self.publish(&wanted).await.err();
            // A host that only asks may have a token that opens no session.
            let is_unlisted = wanted.instances.is_empty()
                && failure.as_ref().is_some_and(|why| why.is(Code::Forbidden));
            match (&failure, was_failing) {
                (Some(why), false) if is_unlisted => {
                    tracing::info!("the cluster will not list this host: {why}");
                }
                (Some(why), false) => tracing::warn!(
                    "cannot register; the checks go on, and so do the attempts: {why}"
                ),
                (None, true) => tracing::info!("the cluster has all services again"),
                (Some(_), true) | (None, false) => {}
            }
            was_failing = failure.is_some();
            self.report(&wanted, failure);
            if self.probe_again() {
                continue;
            }
            let retry_after = any_ms(if is_unlisted { AUDIT_EVERY_MS } else { RETRY_AFTER_MS });
            let rejected_until = self.slots.values().filter_map(Slot::retry_at).min();
            let retry_at = was_failing.then(|| Instant::now() + retry_after).or(rejected_until);
            tokio::select! {
                Ok(()) = changes.changed() => {}
                () = sleep_until(retry_at.unwrap_or_else(Instant::now)), if retry_at.is_some() => {}
                () = duplicate_changed(&self.agent.0.client, &self.slots), if !was_failing => {
                    self.slots.values_mut().for_each(Slot::doubt_duplicate);
                }
                listed = next_listing(self.open.as_mut()) => match listed {
                    Ok((revision, session)) => self.audit(revision, session),
                    Err(why) => self.forget_session(&why),
                },
            }
        }
    }

    /// Has the services checked again whose passes may have been those of a duplicate that has ended. Returns
    /// whether there are any.
    fn probe_again(&mut self) -> bool {
        let mut has_any = false;
        for ((_, id), slot) in &mut self.slots {
            if slot.take_need_of_probe() {
                self.agent.change(|host| host.probe_again(id));
                has_any = true;
            }
        }
        has_any
    }

    fn forget_session(&mut self, why: &Error) {
        tracing::warn!("registering all services again: {why}");
        self.open = None;
        self.slots.values_mut().for_each(Slot::forget);
    }

    /// Sends what the cluster lacks. Fails if that is worth another attempt soon.
    async fn publish(&mut self, wanted: &Wanted) -> Result<(), Error> {
        let ttl = self.settings.ttl.unwrap_or(Duration::from_millis(TTL_MS_DEFAULT));
        let probation = PROBATION.min(ttl.mul_f64(PROBATION_PER_TTL));
        for key in wanted.instances.keys() {
            if !self.slots.contains_key(key) {
                self.slots.insert(key.clone(), Slot::default());
            }
        }
        for (key, slot) in &mut self.slots {
            let is_probed = self.agent.0.host.lock().is_probed(&key.1);
            slot.want(wanted.instances.get(key), is_probed, probation);
        }
        let session = self.session().await?;
        let writer = Writer { client: &self.agent.0.client, session: &session };
        // Those that have gone come last, so that a service which changes its id is never missing.
        for is_wanted in [true, false] {
            let due = self.slots.iter_mut().filter(|(_, slot)| slot.is_wanted() == is_wanted);
            let due = due.filter(|(_, slot)| slot.is_due());
            let calls = Vec::from_iter(due.map(|(key, slot)| slot.settle(&writer, key).boxed()));
            let mut calls = stream::iter(calls).buffer_unordered(CALLS_AT_ONCE).boxed();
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
        Ok(())
    }

    /// Returns the whole id of the session, which it opens if there is none.
    async fn session(&mut self) -> Result<String, Error> {
        if let Some(open) = &self.open {
            return Ok(open.session.id().into());
        }
        let session = self.agent.0.client.keep_session(&self.settings).await?;
        let id = session.id().to_owned();
        self.settings.resumes = Some(id.clone());
        self.progress.send_modify(|progress| progress.session = Some(id.clone()));
        self.agent.0.remember.notify_one();
        self.open = Some(Open {
            listings: listings(self.agent.0.client.clone(), id.clone()),
            session,
            is_unanswered: false,
        });
        Ok(id)
    }

    /// `failure` counts as a rejection of all services if it is about the token.
    fn report(&self, wanted: &Wanted, failure: Option<Error>) {
        let of_all =
            failure.as_ref().filter(|why| !why.is_retryable() && !why.is(Code::UnknownSession));
        let mut progress = Progress {
            number: wanted.number,
            session: self.settings.resumes.clone(),
            lease: self.open.as_ref().map(|open| open.session.lease().clone()),
            failure: failure.clone(),
            ..Progress::default()
        };
        for ((_, id), slot) in self.slots.iter().filter(|(_, slot)| slot.is_wanted()) {
            let Some(id) = service_id(id, &self.agent.0.settings.name) else { continue };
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

    /// Compares the slots with what the session had at a revision.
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

fn any_ms(range: Range<u64>) -> Duration {
    Duration::from_millis(fastrand::u64(range))
}

/// Reads a session whenever one of its instances changes, and at the latest after [`AUDIT_EVERY_MS`].
/// An error means that it has ended.
fn listings(
    client: Client,
    id: String,
) -> BoxStream<'static, Result<(Revision, SessionView), Error>> {
    let next = |(client, id, mut index): (Client, String, Option<Revision>)| async move {
        loop {
            sleep(AUDIT_PAUSE).await;
            match read_session(&client, &id, index.take()).await {
                Err(why) if !why.is(Code::UnknownSession) => sleep(AUDIT_RETRY_AFTER).await,
                listed => {
                    let index = listed.as_ref().ok().map(|(revision, _)| *revision);
                    return Some((listed, (client, id, index)));
                }
            }
        }
    };
    stream::unfold((client, id, None), next).boxed()
}

async fn read_session(
    client: &Client,
    id: &str,
    index: Option<Revision>,
) -> Result<(Revision, SessionView), Error> {
    let wait = index.map(|_| any_ms(AUDIT_EVERY_MS));
    let call = Call::get(path(&["v1", "sessions", id])?);
    let call = call.params(&PollParams { index, wait: wait.map(Into::into) })?;
    let response = client.poll_patiently(call, wait.unwrap_or_default()).await?;
    Ok((response.revision.unwrap_or_default(), response.json()?))
}

/// Cancel safe.
async fn next_listing(open: Option<&mut Open>) -> Result<(Revision, SessionView), Error> {
    let Some(Open { session, listings, is_unanswered }) = open else { return pending().await };
    let mut on_status = |status| match (status, replace(is_unanswered, status == Unacknowledged)) {
        (Unacknowledged, false) => {
            tracing::warn!("{UNACKNOWLEDGED}; the services of this host may be evicted");
        }
        (Acknowledged, true) => tracing::info!("the heartbeats are answered again"),
        (Unacknowledged, true) | (Acknowledged, false) => {}
    };
    on_status(if session.lease().is_safe() { Acknowledged } else { Unacknowledged });
    tokio::select! {
        Some(listed) = listings.next() => listed,
        why = session.wait_until_ended(on_status) => Err(why),
    }
}

/// Waits until an instance that another process has may have changed, or a probation is over.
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
