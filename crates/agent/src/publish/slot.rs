//! One instance id: what this host wants it to be, what the cluster has, and the next write.
//!
//! Each write has a precondition, so none replaces or removes the incarnation of another process by
//! mistake (docs/concepts/heartbeats.md). Such a *duplicate* is replaced if it misses its heartbeats, and otherwise only
//! by a healthy service: once by a newcomer, and afterwards only while the duplicate does not serve. So two
//! of them never take turns.

use std::sync::Arc;
use std::time::Duration;

use roster_client::{
    Call, Client, Code, Error, Health, HealthStatus, Incarnation, Instance, Registered,
    Registration, Revision, path, session_number,
};
use tokio::time::Instant;

use crate::host::Key;

/// Maximum number of requests for one instance in a round. More are needed only while others write.
const STEPS_MAX: usize = 8;

/// The pause before a rejected record is tried again, which doubles from the first to the second.
const REJECTED_PAUSE_MIN: Duration = Duration::from_secs(1);
const REJECTED_PAUSE_MAX: Duration = Duration::from_secs(45);

pub(super) struct Writer<'a> {
    pub client: &'a Client,
    /// The whole id.
    pub session: &'a str,
}

#[derive(Default)]
pub(super) struct Slot {
    wanted: Option<Arc<Registration>>,
    seen: Seen,
    /// The last one of this agent. Without any, it is a newcomer.
    pub incarnation: Option<Incarnation>,
    /// The time at which it has been healthy for long enough; `None` while it is not healthy.
    proven_at: Option<Instant>,
    /// Whether a check calls its address, and whether this newcomer has seen a duplicate that answers there.
    is_probed: bool,
    has_shared_address: bool,
    /// A write without a response may still arrive, until another one has changed the revision.
    is_in_doubt: bool,
    rejected: Option<Rejected>,
    /// Keeps the log from repeating itself.
    has_reported_duplicate: bool,
}

/// What the cluster has under the id.
#[derive(Default)]
enum Seen {
    /// A write's precondition would not do instead of a read: to that, a restored instance is absent.
    #[default]
    Unknown,
    Absent,
    Own(Live),
    Duplicate(Live),
}

struct Live {
    record: Registration,
    incarnation: Incarnation,
    revision: Revision,
    read_at: Revision,
    is_silent: bool,
}

impl Live {
    fn may_respond(&self) -> bool {
        let status = self.record.health.status;
        !self.is_silent && matches!(status, HealthStatus::Healthy | HealthStatus::Draining)
    }
}

struct Rejected {
    record: Arc<Registration>,
    why: Error,
    /// The time at which it is tried again, and the pause that ends then.
    retry_at: Instant,
    pause: Duration,
}

enum Step {
    Read,
    /// Writes a record if the instance was last changed at this revision, or else is absent.
    Put(Box<Registration>, Option<Revision>),
    Delete(Incarnation),
}

impl Slot {
    pub fn want(
        &mut self,
        wanted: Option<&Arc<Registration>>,
        is_probed: bool,
        probation: Duration,
    ) {
        let is_healthy = wanted.is_some_and(|it| it.health.status == HealthStatus::Healthy);
        self.proven_at =
            is_healthy.then(|| self.proven_at.unwrap_or_else(|| Instant::now() + probation));
        self.rejected.take_if(|it| wanted.is_none_or(|wanted| !are_alike(wanted, &it.record)));
        (self.wanted, self.is_probed) = (wanted.cloned(), is_probed);
    }

    pub fn is_wanted(&self) -> bool {
        self.wanted.is_some()
    }

    pub fn is_due(&self) -> bool {
        self.next_step().is_some()
    }

    pub fn rejection(&self) -> Option<&Error> {
        self.rejected.as_ref().map(|it| &it.why)
    }

    /// Returns the time at which a rejected record is due again.
    pub fn retry_at(&self) -> Option<Instant> {
        Some(self.rejected.as_ref()?.retry_at).filter(|at| Instant::now() < *at || self.is_due())
    }

    /// Returns the revision at which a duplicate was seen to have the id.
    pub fn duplicate_read_at(&self) -> Option<Revision> {
        if let Seen::Duplicate(duplicate) = &self.seen { Some(duplicate.read_at) } else { None }
    }

    /// Returns the time from which a newcomer may replace its duplicate.
    pub fn probation_ends(&self) -> Option<Instant> {
        self.duplicate_read_at()
            .and(self.proven_at)
            .filter(|at| Instant::now() < *at || self.is_due())
    }

    /// Returns true, once, if the duplicate whose responses its checks may have got has stopped answering.
    pub fn take_need_of_probe(&mut self) -> bool {
        let has_stopped = match &self.seen {
            Seen::Absent => true,
            Seen::Duplicate(duplicate) => !duplicate.may_respond() && !duplicate.is_silent,
            Seen::Unknown | Seen::Own(_) => false,
        };
        has_stopped && std::mem::take(&mut self.has_shared_address)
    }

    fn doubt(&mut self) {
        self.seen = Seen::Unknown;
    }

    pub fn doubt_duplicate(&mut self) {
        if self.duplicate_read_at().is_some() {
            self.doubt();
        }
    }

    /// Takes the news that the session has ended with its instances.
    pub fn forget(&mut self) {
        (self.seen, self.rejected) = (Seen::Unknown, None);
    }

    /// Takes the news that the session had the instance with this revision, or lacked it, `as_of` another.
    pub fn audit(&mut self, as_of: Revision, listed: Option<Revision>) {
        let differs = match &self.seen {
            Seen::Own(own) => own.revision <= as_of && listed != Some(own.revision),
            Seen::Absent | Seen::Unknown | Seen::Duplicate(_) => listed.is_some(),
        };
        if differs {
            self.doubt();
        }
    }

    fn next_step(&self) -> Option<Step> {
        let is_rejected = self.rejected.as_ref().is_some_and(|it| Instant::now() < it.retry_at);
        let put =
            |record: &Registration, revision| Some(Step::Put(record.clone().into(), revision));
        match (&self.seen, self.wanted.as_deref()) {
            (Seen::Unknown, _) => Some(Step::Read),
            (Seen::Own(own), None) => Some(Step::Delete(own.incarnation)),
            (Seen::Own(own), Some(wanted)) if is_rejected => {
                let record = with_health_of(wanted, &own.record);
                put(&record, Some(own.revision))
                    .filter(|_| self.is_in_doubt || record != own.record)
            }
            (Seen::Own(own), Some(wanted)) if self.is_in_doubt || *wanted != own.record => {
                put(wanted, Some(own.revision))
            }
            (Seen::Absent, Some(wanted)) if !is_rejected && !self.has_shared_address => {
                put(wanted, None)
            }
            (Seen::Duplicate(duplicate), Some(wanted))
                if !is_rejected && self.may_replace(duplicate, wanted) =>
            {
                put(wanted, Some(duplicate.revision))
            }
            (Seen::Absent | Seen::Own(_) | Seen::Duplicate(_), _) => None,
        }
    }

    fn may_replace(&self, duplicate: &Live, wanted: &Registration) -> bool {
        let Some(proven_at) = self.proven_at else { return duplicate.is_silent };
        let serves =
            duplicate.record.health.status == HealthStatus::Healthy && !duplicate.is_silent;
        let is_proven = !have_one_address(&duplicate.record, wanted) || proven_at <= Instant::now();
        if serves {
            self.incarnation.is_none() && is_proven
        } else {
            duplicate.is_silent || !self.has_shared_address
        }
    }

    /// Brings the cluster into line. Fails if that is worth another attempt soon. Cancel safe.
    pub async fn settle(&mut self, writer: &Writer<'_>, key: &Key) -> Result<(), Error> {
        for _ in 0..STEPS_MAX {
            let Some(step) = self.next_step() else {
                self.report_duplicate(key);
                return Ok(());
            };
            // Whatever becomes of a call, the cluster may have changed.
            let before = std::mem::replace(&mut self.seen, Seen::Unknown);
            self.seen = match step {
                Step::Read => self.read(writer, key).await?,
                Step::Put(record, revision) => {
                    self.put(writer, key, *record, revision, before).await?
                }
                Step::Delete(own) => {
                    match writer.client.deregister(&key.0, &key.1, Some(own)).await {
                        Err(why) if may_pass(&why) => return Err(why),
                        // A rejection means that the instance is gone, or another process's by now.
                        Ok(()) | Err(_) => Seen::Absent,
                    }
                }
            };
        }
        Err(Error::NoResponse {
            endpoint: format!("instance {}/{}", key.0, key.1),
            detail: "somebody else keeps changing it".into(),
            is_closed: false,
            outcome: roster_client::Outcome::Nothing,
        })
    }

    async fn read(&mut self, writer: &Writer<'_>, (app, id): &Key) -> Result<Seen, Error> {
        let response = match writer.client.send(get(app, id)?).await {
            Err(why) if may_pass(&why) => return Err(why),
            // If the token may not read the app, a write will say so.
            Err(_) => return Ok(Seen::Absent),
            Ok(response) => response,
        };
        let instance: Instance = response.json()?;
        let is_own = instance.session.to_string() == session_number(writer.session);
        let mut live = Live {
            record: Registration::default(),
            incarnation: instance.incarnation,
            revision: instance.revision,
            read_at: response.revision.unwrap_or(instance.revision),
            is_silent: instance.state == "suspect",
        };
        live.record.update(instance);
        self.has_shared_address &= !is_own;
        if !is_own {
            let is_here = self.wanted.as_ref().is_some_and(|it| have_one_address(it, &live.record));
            self.has_shared_address |=
                self.incarnation.is_none() && self.is_probed && is_here && live.may_respond();
            return Ok(Seen::Duplicate(live));
        }
        self.incarnation = Some(live.incarnation);
        Ok(Seen::Own(live))
    }

    async fn put(
        &mut self,
        writer: &Writer<'_>,
        (app, id): &Key,
        record: Registration,
        replaces: Option<Revision>,
        before: Seen,
    ) -> Result<Seen, Error> {
        let on_session = Registration { session: Some(writer.session.into()), ..record.clone() };
        let call = on_session.call(app, id)?;
        let call = match replaces {
            Some(revision) => call.if_unchanged_since(revision),
            None => call.if_absent(),
        };
        let is_whole = self.wanted.as_deref() == Some(&record);
        self.is_in_doubt = true;
        // With its precondition, the request can be repeated. No health must wait while a quota is full.
        match writer.client.send(call.idempotent().not_retried_after(Code::RateLimited)).await {
            Ok(response) => {
                let Registered { incarnation, revision, .. } = response.json()?;
                (self.incarnation, self.is_in_doubt) = (Some(incarnation), false);
                self.has_shared_address = false;
                self.rejected.take_if(|_| is_whole);
                Ok(Seen::Own(Live {
                    record,
                    incarnation,
                    revision,
                    read_at: revision,
                    is_silent: false,
                }))
            }
            Err(why) if why.is(Code::InstanceExists) || why.is(Code::PreconditionFailed) => {
                self.is_in_doubt = false;
                Ok(Seen::Unknown)
            }
            Err(why) if may_pass(&why) || why.is(Code::UnknownSession) || !is_whole => Err(why),
            Err(why) => {
                if self.rejected.is_none() {
                    tracing::error!(app, id, "the cluster rejects the instance: {why}");
                }
                self.is_in_doubt = false;
                let longer = self.rejected.as_ref().map(|it| REJECTED_PAUSE_MAX.min(it.pause * 2));
                let pause = longer.unwrap_or(REJECTED_PAUSE_MIN);
                let retry_at = Instant::now() + pause;
                self.rejected = Some(Rejected { record: record.into(), why, retry_at, pause });
                Ok(before)
            }
        }
    }

    fn report_duplicate(&mut self, (app, id): &Key) {
        let duplicate = if let Seen::Duplicate(duplicate) = &self.seen {
            Some(&duplicate.record)
        } else {
            None
        };
        let was_reported = std::mem::replace(&mut self.has_reported_duplicate, duplicate.is_some());
        match duplicate.map(|it| format!("{}:{}", it.ip, it.port)) {
            _ if !self.is_wanted() => {}
            None if was_reported => tracing::info!(app, id, "this agent has the id now"),
            Some(at) if !was_reported && self.incarnation.is_none() => tracing::info!(
                app,
                id,
                "another process at {at} has the id; this one replaces it once it is healthy"
            ),
            Some(at) if !was_reported => tracing::warn!(
                app,
                id,
                "replaced by another process at {at}; this one returns if that stops serving. If \
                 both are meant to run, give each an id or a --hostname of its own"
            ),
            None | Some(_) => {}
        }
    }
}

/// Returns whether two records differ in nothing but their health.
fn are_alike(one: &Registration, other: &Registration) -> bool {
    Registration { health: other.health.clone(), ..one.clone() } == *other
}

fn have_one_address(one: &Registration, other: &Registration) -> bool {
    (&one.ip, one.port) == (&other.ip, other.port)
}

/// Returns the record that the cluster has `accepted`, with the health of the one that it rejects. No
/// quota keeps a health out.
fn with_health_of(wanted: &Registration, accepted: &Registration) -> Registration {
    let health = if have_one_address(wanted, accepted) {
        wanted.health.clone()
    } else {
        Health::new(HealthStatus::Unhealthy, "it has moved, and the cluster rejects its new record")
    };
    Registration { health, ..accepted.clone() }
}

pub(super) fn get(app: &str, id: &str) -> Result<Call, Error> {
    Ok(Call::get(path(&["v1", "apps", app, "instances", id])?))
}

pub(super) fn is_absent(error: &Error) -> bool {
    error.is(Code::UnknownInstance) || error.is(Code::UnknownApp)
}

/// Returns whether a failure is of the cluster or the token, and not of the one instance.
fn may_pass(error: &Error) -> bool {
    match error {
        Error::Rejected(problem) => problem.status == 401 || problem.status >= 500,
        Error::Invalid(_) => false,
        _ => true,
    }
}
