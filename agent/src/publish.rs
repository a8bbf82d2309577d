//! Makes the cluster know the instances of this host, on one session, and puts right whatever
//! differs there: after an outage, in a new or restored cluster, or after somebody else's change.

use std::collections::BTreeMap;
use std::future::pending;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, StreamExt};
use roster_client::{
    Call, Client, Code, Error, Incarnation, Instance, KeptSession, Registration, SessionSettings,
    path, session_number,
};
use roster_wire::instance::service_id;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use crate::Settings;
use crate::host::{Key, Wanted};

/// Time between two comparisons with the cluster, in milliseconds. It is random, so that the agents
/// of a fleet do not ask together.
const AUDIT_EVERY_MS: Range<u64> = 30_000..60_000;

/// Pause after a failed round, in milliseconds. The client has already retried for seconds.
const RETRY_AFTER_MS: Range<u64> = 500..2_500;

/// Maximum number of registrations on their way.
const CALLS_AT_ONCE: usize = 16;

/// The last [`Wanted`] that was tried.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    pub number: u64,
    /// By the id of the service.
    pub refusals: BTreeMap<String, Error>,
}

pub(crate) struct Publisher {
    client: Client,
    name: String,
    ttl: Option<Duration>,
    session: Option<KeptSession>,
    sent: BTreeMap<Key, Sent>,
    progress: watch::Sender<Progress>,
}

/// What the cluster may know of an instance.
#[derive(Default)]
struct Sent {
    /// The record that the cluster has stored or refused; `None` if it must be sent again.
    record: Option<Arc<Registration>>,
    incarnation: Option<Incarnation>,
    /// The revision at which the cluster has stored the record.
    revision: u64,
    refusal: Option<Error>,
}

impl Publisher {
    pub fn new(client: Client, settings: &Settings, progress: watch::Sender<Progress>) -> Self {
        let (name, ttl) = (settings.name.clone(), settings.ttl);
        Self { client, name, ttl, session: None, sent: BTreeMap::new(), progress }
    }

    pub async fn run(mut self, wanted: watch::Receiver<Arc<Wanted>>, stop: CancellationToken) {
        stop.run_until_cancelled(self.follow(wanted)).await;
        if let Some(session) = self.session {
            session.try_close().await;
        }
    }

    async fn follow(&mut self, mut changes: watch::Receiver<Arc<Wanted>>) {
        let after = |ms| Duration::from_millis(fastrand::u64(ms));
        let (mut audit_at, mut was_failing) = (Instant::now() + after(AUDIT_EVERY_MS), false);
        loop {
            let wanted = changes.borrow_and_update().clone();
            let failure = self.publish(&wanted).await.err();
            self.report(&wanted, failure.as_ref());
            match (&failure, was_failing) {
                (Some(why), false) => tracing::warn!(
                    "cannot register; the checks go on, and so do the attempts: {why}"
                ),
                (None, true) => tracing::info!("the cluster has all services again"),
                (Some(_), true) | (None, false) => {}
            }
            was_failing = failure.is_some();
            tokio::select! {
                Ok(()) = changes.changed() => {}
                () = sleep(after(RETRY_AFTER_MS)), if was_failing => {}
                () = sleep_until(audit_at), if !was_failing => {
                    self.audit().await;
                    audit_at = Instant::now() + after(AUDIT_EVERY_MS);
                }
                why = ended(self.session.as_ref()) => self.forget_session(&why),
            }
        }
    }

    fn forget_session(&mut self, why: &Error) {
        tracing::warn!("registering all services again: {why}");
        self.session = None;
        self.sent.clear();
    }

    /// Sends what the cluster lacks. Fails if that is worth another attempt soon.
    async fn publish(&mut self, wanted: &Wanted) -> Result<(), Error> {
        let is_stored = |(key, record): &(&Key, &Arc<Registration>)| {
            self.sent.get(*key).is_some_and(|sent| sent.record.as_ref() == Some(*record))
        };
        let due = wanted.instances.iter().filter(|instance| !is_stored(instance));
        let due: Vec<_> = due.map(|(key, record)| (key.clone(), record.clone())).collect();
        if !due.is_empty() {
            let result = self.register(due).await;
            if let Err(why) = &result
                && why.is(Code::UnknownSession)
            {
                self.forget_session(why);
            }
            result?;
        }
        let gone = self.sent.iter().filter(|(key, _)| !wanted.instances.contains_key(*key));
        for (key, incarnation) in
            Vec::from_iter(gone.map(|(key, it)| (key.clone(), it.incarnation)))
        {
            match self.client.deregister(&key.0, &key.1, incarnation).await {
                Err(why) if may_pass(&why) => return Err(why),
                // A refusal means that the instance is gone, or another process's by now.
                Ok(()) | Err(_) => self.sent.remove(&key),
            };
        }
        Ok(())
    }

    async fn register(&mut self, due: Vec<(Key, Arc<Registration>)>) -> Result<(), Error> {
        let session = match &self.session {
            Some(session) => session,
            None => {
                let settings =
                    SessionSettings { name: format!("agent {}", self.name), ttl: self.ttl };
                self.session.insert(self.client.keep_session(&settings).await?)
            }
        };
        for (key, _) in &due {
            // Whatever becomes of the call, the instance may exist from now on.
            self.sent.entry(key.clone()).or_default().record = None;
        }
        let (client, session) = (&self.client, Some(session.id().to_owned()));
        let calls = stream::iter(due).map(|(key, record)| {
            let on_session =
                Registration { session: session.clone(), ..Registration::clone(&record) };
            async move { (client.register(&key.0, &key.1, &on_session).await, key, record) }
        });
        let mut calls = calls.buffer_unordered(CALLS_AT_ONCE);
        while let Some((result, key, record)) = calls.next().await {
            let sent = self.sent.entry(key.clone()).or_default();
            match result {
                Ok(done) => {
                    (sent.incarnation, sent.refusal) = (Some(done.incarnation), None);
                    sent.revision = done.revision.0;
                }
                Err(why) if may_pass(&why) || why.is(Code::UnknownSession) => return Err(why),
                Err(why) => {
                    tracing::error!(
                        app = key.0,
                        id = key.1,
                        "the cluster refuses the instance: {why}"
                    );
                    sent.refusal = Some(why);
                }
            }
            sent.record = Some(record);
        }
        Ok(())
    }

    /// `failure` counts as a refusal of all services if it is about the token.
    fn report(&self, wanted: &Wanted, failure: Option<&Error>) {
        let of_all = failure.filter(|why| !why.is_retryable() && !why.is(Code::UnknownSession));
        let refusals = wanted.instances.keys().filter_map(|key| {
            let refusal = self.sent.get(key).and_then(|sent| sent.refusal.as_ref()).or(of_all)?;
            Some((service_id(&key.1, &self.name)?.to_owned(), refusal.clone()))
        });
        self.progress
            .send_replace(Progress { number: wanted.number, refusals: refusals.collect() });
    }

    /// Marks the instances that the cluster has refused, lacks or has with another record.
    async fn audit(&mut self) {
        let Some(session) = &self.session else { return };
        for ((app, id), sent) in &mut self.sent {
            let Some(record) = sent.record.as_ref().filter(|_| sent.refusal.is_none()) else {
                sent.record = None;
                continue;
            };
            let is_equal = match read(&self.client, app, id, sent.revision).await {
                Ok(live) => {
                    let is_own = live.session.to_string() == session_number(session.id());
                    let mut stored = Registration::clone(record);
                    stored.update(live);
                    is_own && stored == **record
                }
                Err(why) if may_pass(&why) => return,
                Err(_) => false,
            };
            if !is_equal {
                tracing::warn!(
                    app,
                    id,
                    "somebody else has changed or removed the instance; registering it again"
                );
                sent.record = None;
            }
        }
    }
}

/// Reads an instance from a node that has at least `revision`, which need not ask the leader.
async fn read(client: &Client, app: &str, id: &str, revision: u64) -> Result<Instance, Error> {
    let call = Call::get(path(&["v1", "apps", app, "instances", id])?);
    client.send(call.query("consistency", "stale").query("min_revision", revision)).await?.json()
}

/// Returns whether a failure is of the cluster or the token, and not of the one instance.
fn may_pass(error: &Error) -> bool {
    match error {
        Error::Refused(problem) => problem.status == 401 || problem.status >= 500,
        _ => true,
    }
}

async fn ended(session: Option<&KeptSession>) -> Error {
    match session {
        Some(session) => session.wait_until_ended(|_| {}).await,
        None => pending().await,
    }
}
