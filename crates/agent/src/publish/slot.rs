//! Reconciles one instance id: tracks the desired record and the cluster's record, and decides on
//! the next write.
//!
//! Another process may have registered the same instance id. Its registration is called a
//! *duplicate*. Every write has a precondition, so the agent cannot replace or remove a duplicate
//! by accident (see docs/concepts/heartbeats.md). The agent replaces a duplicate only in these
//! cases:
//!
//! - The duplicate has missed its heartbeats.
//! - The local service is healthy and is registering for the first time.
//! - The local service is healthy and the duplicate is not serving.
//!
//! These rules prevent two processes from replacing each other's registration forever.

use std::sync::Arc;
use std::time::Duration;

use roster_client::{
    Call, CheckResult, Client, Code, Error, Health, HealthStatus, Incarnation, Instance,
    Registered, Registration, Revision, path, session_number,
};
use tokio::time::Instant;

use crate::host::{Key, SharedHost};

/// Maximum number of requests sent for one instance in one reconciliation round. This limit is
/// sufficient unless another client is changing the instance at the same time.
const STEPS_MAX: usize = 8;

/// The initial delay before a rejected registration is retried. It doubles after each rejection, up
/// to [`REJECTED_PAUSE_MAX`].
const REJECTED_PAUSE_MIN: Duration = Duration::from_secs(1);
const REJECTED_PAUSE_MAX: Duration = Duration::from_secs(45);

pub(super) struct Writer<'a> {
    pub client: &'a Client,
    pub host: &'a SharedHost,
    /// The session id, including its secret part.
    pub session: &'a str,
}

#[derive(Default)]
pub(super) struct Slot {
    wanted: Option<Arc<Registration>>,
    seen: ObservedState,
    /// The latest incarnation that this agent registered, or `None` if it has not registered the
    /// instance yet.
    pub incarnation: Option<Incarnation>,
    /// The end of the probation period, which starts when the service becomes healthy. After this
    /// time, the service may replace another process's registration at the same address. The value
    /// is `None` while the service is not healthy.
    proven_at: Option<Instant>,
    /// Whether the health in `wanted` rests on check results that may be outdated.
    is_unconfirmed: bool,
    /// Whether the agent runs a check against this service.
    is_probed: bool,
    /// Whether the health checks may have reached another process instead of this service. This can
    /// happen if a process with the same instance id and address may still be responding. The flag
    /// is set only before this service first registers.
    has_shared_address: bool,
    /// Whether a write was sent but got no response. The cluster may still apply that write later,
    /// unless another write changes the instance's revision first.
    has_unconfirmed_write: bool,
    rejected: Option<Rejected>,
    /// Whether the current duplicate has been logged, so that it is logged only once.
    has_reported_duplicate: bool,
}

/// The last known state of this instance id in the cluster.
#[derive(Default)]
enum ObservedState {
    /// The state is unknown, so the agent must read the instance before writing it. A conditional
    /// write cannot replace this read. If the instance was restored from a backup, the condition
    /// would be evaluated as if the instance did not exist.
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
    /// When to retry the registration.
    retry_at: Instant,
    /// The current backoff delay, which ends at `retry_at`.
    pause: Duration,
}

enum Step {
    Read,
    /// Writes a record on the condition that the instance is still at the given revision, or does
    /// not exist if the revision is `None`.
    Put(Box<Registration>, Option<Revision>),
    Delete(Incarnation),
}

impl Slot {
    pub fn want(
        &mut self,
        wanted: Option<&Arc<Registration>>,
        is_unconfirmed: bool,
        is_probed: bool,
        probation: Duration,
    ) {
        let is_healthy = wanted.is_some_and(|it| it.health.status == HealthStatus::Healthy);
        self.proven_at =
            is_healthy.then(|| self.proven_at.unwrap_or_else(|| Instant::now() + probation));
        self.rejected.take_if(|it| wanted.is_none_or(|wanted| !are_alike(wanted, &it.record)));
        self.wanted = wanted.cloned();
        self.is_unconfirmed = is_unconfirmed;
        self.is_probed = is_probed;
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

    /// Returns the time at which a rejected registration should be retried.
    pub fn retry_at(&self) -> Option<Instant> {
        Some(self.rejected.as_ref()?.retry_at).filter(|at| Instant::now() < *at || self.is_due())
    }

    /// Returns the revision of the agent's own record, if it knows that the cluster has one.
    pub fn own_revision(&self) -> Option<Revision> {
        if let ObservedState::Own(own) = &self.seen { Some(own.revision) } else { None }
    }

    /// Returns the revision at which the agent saw that another process had registered this
    /// instance id. Returns `None` if the agent knows of no such registration.
    pub fn duplicate_read_at(&self) -> Option<Revision> {
        if let ObservedState::Duplicate(duplicate) = &self.seen {
            Some(duplicate.read_at)
        } else {
            None
        }
    }

    /// Returns the time at which this service may take over its id from another process that has
    /// registered the same id. The service must stay healthy until then.
    pub fn probation_ends(&self) -> Option<Instant> {
        self.duplicate_read_at()
            .and(self.proven_at)
            .filter(|at| Instant::now() < *at || self.is_due())
    }

    /// Returns true if the health checks must be rerun, because they may have reached the wrong
    /// process. This happens when another process with the same instance id and address has just
    /// stopped responding. Returns true only once for each such process.
    pub fn take_need_of_probe(&mut self) -> bool {
        let has_stopped = match &self.seen {
            ObservedState::Absent => true,
            ObservedState::Duplicate(duplicate) => !duplicate.may_respond() && !duplicate.is_silent,
            ObservedState::Unknown | ObservedState::Own(_) => false,
        };
        has_stopped && std::mem::take(&mut self.has_shared_address)
    }

    fn invalidate(&mut self) {
        self.seen = ObservedState::Unknown;
    }

    pub fn invalidate_duplicate(&mut self) {
        if self.duplicate_read_at().is_some() {
            self.invalidate();
        }
    }

    /// Forgets what the cluster last reported about this instance. Called when the session has
    /// ended, because the cluster then removes all of the session's instances.
    pub fn forget(&mut self) {
        self.seen = ObservedState::Unknown;
        self.rejected = None;
    }

    /// Compares the locally known state of the instance with the cluster's state, and discards the
    /// local state if the two differ.
    ///
    /// The arguments come from a list of the session's instances, which was read at revision
    /// `as_of`. `listed` is the instance's revision in that list, or `None` if the instance was
    /// missing.
    pub fn audit(&mut self, as_of: Revision, listed: Option<Revision>) {
        let differs = match &self.seen {
            ObservedState::Own(own) => own.revision <= as_of && listed != Some(own.revision),
            ObservedState::Absent | ObservedState::Unknown | ObservedState::Duplicate(_) => {
                listed.is_some()
            }
        };
        if differs {
            self.invalidate();
        }
    }

    fn next_step(&self) -> Option<Step> {
        let is_rejected = self.rejected.as_ref().is_some_and(|it| Instant::now() < it.retry_at);
        let put =
            |record: &Registration, revision| Some(Step::Put(record.clone().into(), revision));
        match (&self.seen, self.wanted.as_deref()) {
            (ObservedState::Unknown, _) => Some(Step::Read),
            (ObservedState::Own(own), None) => Some(Step::Delete(own.incarnation)),
            (_, Some(wanted)) if self.awaits_confirmation(wanted) => None,
            (ObservedState::Own(own), Some(wanted)) if is_rejected => {
                let record = with_health_of(wanted, &own.record);
                put(&record, Some(own.revision))
                    .filter(|_| self.has_unconfirmed_write || record != own.record)
            }
            (ObservedState::Own(own), Some(wanted))
                if self.has_unconfirmed_write || *wanted != own.record =>
            {
                put(wanted, Some(own.revision))
            }
            (ObservedState::Absent, Some(wanted)) if !is_rejected && !self.has_shared_address => {
                put(wanted, None)
            }
            (ObservedState::Duplicate(duplicate), Some(wanted))
                if !is_rejected && self.may_replace(duplicate, wanted) =>
            {
                put(wanted, Some(duplicate.revision))
            }
            (ObservedState::Absent | ObservedState::Own(_) | ObservedState::Duplicate(_), _) => {
                None
            }
        }
    }

    /// Returns whether writing `wanted` would put the instance into service or take it out because
    /// of a check result that may be outdated.
    fn awaits_confirmation(&self, wanted: &Registration) -> bool {
        let is_healthy = |record: &Registration| record.health.status == HealthStatus::Healthy;
        self.is_unconfirmed
            && match &self.seen {
                // The cluster's health says nothing about a service whose definition has changed.
                ObservedState::Own(own) if is_healthy(&own.record) => {
                    !is_healthy(wanted) && are_alike(wanted, &own.record)
                }
                _ => is_healthy(wanted),
            }
    }

    fn may_replace(&self, duplicate: &Live, wanted: &Registration) -> bool {
        let Some(proven_at) = self.proven_at else { return duplicate.is_silent };
        let serves =
            duplicate.record.health.status == HealthStatus::Healthy && !duplicate.is_silent;
        let is_proven =
            !have_same_address(&duplicate.record, wanted) || proven_at <= Instant::now();
        if serves {
            self.incarnation.is_none() && is_proven
        } else {
            duplicate.is_silent || !self.has_shared_address
        }
    }

    /// Reconciles the instance's registration in the cluster with the desired state. If this method
    /// fails, the caller should retry soon. This method is cancel safe.
    pub async fn settle(&mut self, writer: &Writer<'_>, key: &Key) -> Result<(), Error> {
        for _ in 0..STEPS_MAX {
            let Some(step) = self.next_step() else {
                self.report_duplicate(key);
                return Ok(());
            };
            if let (Step::Delete(_), ObservedState::Own(own)) = (&step, &self.seen)
                && let Some(orphan) = writer.host.adopt(key, &own.record)
            {
                self.wanted = Some(orphan);
                return Ok(());
            }
            // The request may change the cluster even if it fails or is cancelled.
            let before = std::mem::replace(&mut self.seen, ObservedState::Unknown);
            self.seen = match step {
                Step::Read => self.read(writer, key).await?,
                Step::Put(record, revision) => {
                    self.put(writer, key, *record, revision, before).await?
                }
                Step::Delete(own) => {
                    let (app, id) = key;
                    match writer.client.deregister(app, id, Some(own)).await {
                        Err(why) if is_general_failure(&why) => return Err(why),
                        Ok(()) => tracing::debug!(app, id, "instance deregistered"),
                        // The instance is already gone, or belongs to another process by now.
                        Err(error) => tracing::debug!(app, id, %error, "deregistration rejected"),
                    }
                    ObservedState::Absent
                }
            };
        }
        Err(Error::NoResponse {
            endpoint: format!("instance {}/{}", key.0, key.1),
            detail: "another client keeps changing this instance".into(),
            is_closed: false,
            outcome: roster_client::Outcome::Nothing,
        })
    }

    async fn read(&mut self, writer: &Writer<'_>, (app, id): &Key) -> Result<ObservedState, Error> {
        let response = match writer.client.send(get(app, id)?).await {
            Err(why) if is_general_failure(&why) => return Err(why),
            // If the token may not read the app, a write will say so.
            Err(_) => return Ok(ObservedState::Absent),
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
            let is_here =
                self.wanted.as_ref().is_some_and(|it| have_same_address(it, &live.record));
            self.has_shared_address |=
                self.incarnation.is_none() && self.is_probed && is_here && live.may_respond();
            return Ok(ObservedState::Duplicate(live));
        }
        self.incarnation = Some(live.incarnation);
        Ok(ObservedState::Own(live))
    }

    async fn put(
        &mut self,
        writer: &Writer<'_>,
        (app, id): &Key,
        record: Registration,
        replaces: Option<Revision>,
        before: ObservedState,
    ) -> Result<ObservedState, Error> {
        let on_session = Registration { session: Some(writer.session.into()), ..record.clone() };
        let call = on_session.call(app, id)?;
        let call = match replaces {
            Some(revision) => call.if_unchanged_since(revision),
            None => call.if_absent(),
        };
        let is_whole = self.wanted.as_deref() == Some(&record);
        self.has_unconfirmed_write = true;
        // The precondition makes the request safe to retry. Do not retry when rate limited, because
        // that would delay health updates while a quota is exhausted.
        match writer.client.send(call.idempotent().not_retried_after(Code::RateLimited)).await {
            Ok(response) => {
                let Registered { incarnation, revision, .. } = response.json()?;
                tracing::debug!(
                    app,
                    id,
                    status = record.health.status.as_str(),
                    ip = record.ip,
                    port = record.port,
                    revision = revision.0,
                    new = replaces.is_none(),
                    "instance published"
                );
                self.incarnation = Some(incarnation);
                self.has_unconfirmed_write = false;
                self.has_shared_address = false;
                self.rejected.take_if(|_| is_whole);
                Ok(ObservedState::Own(Live {
                    record,
                    incarnation,
                    revision,
                    read_at: revision,
                    is_silent: false,
                }))
            }
            Err(why) if why.is(Code::InstanceExists) || why.is(Code::PreconditionFailed) => {
                tracing::debug!(app, id, error = %why, "the instance changed concurrently; reading it again");
                self.has_unconfirmed_write = false;
                Ok(ObservedState::Unknown)
            }
            Err(why) if record.checks.is_some() && lacks_checks(&why) => Err(why),
            Err(why) if is_general_failure(&why) || why.is(Code::UnknownSession) || !is_whole => {
                Err(why)
            }
            Err(why) => {
                if self.rejected.is_none() {
                    tracing::error!(app, id, error = %why, "the cluster rejected the instance");
                } else {
                    tracing::debug!(app, id, error = %why, "the cluster rejected the instance again");
                }
                self.has_unconfirmed_write = false;
                let longer = self.rejected.as_ref().map(|it| REJECTED_PAUSE_MAX.min(it.pause * 2));
                let pause = longer.unwrap_or(REJECTED_PAUSE_MIN);
                let retry_at = Instant::now() + pause;
                self.rejected = Some(Rejected { record: record.into(), why, retry_at, pause });
                Ok(before)
            }
        }
    }

    fn report_duplicate(&mut self, (app, id): &Key) {
        let duplicate = if let ObservedState::Duplicate(duplicate) = &self.seen {
            Some(&duplicate.record)
        } else {
            None
        };
        let was_reported = std::mem::replace(&mut self.has_reported_duplicate, duplicate.is_some());
        match duplicate.map(|it| format!("{}:{}", it.ip, it.port)) {
            _ if !self.is_wanted() => {}
            None if was_reported => tracing::info!(
                app,
                id,
                "this agent has taken over the instance id from another process"
            ),
            Some(at) if !was_reported && self.incarnation.is_none() => tracing::info!(
                app,
                id,
                address = %at,
                "another process has registered this instance id; this agent will take over the \
                 id once the local service is healthy"
            ),
            Some(at) if !was_reported => tracing::warn!(
                app,
                id,
                address = %at,
                "another process has taken over this instance id; this agent will register the \
                 instance again if that process stops serving. To run both processes, give them \
                 different ids or different --hostname values"
            ),
            None | Some(_) => {}
        }
    }
}

/// Returns whether two records are equal apart from their health and checks.
fn are_alike(one: &Registration, other: &Registration) -> bool {
    Registration { health: other.health.clone(), checks: other.checks.clone(), ..one.clone() }
        == *other
}

fn have_same_address(one: &Registration, other: &Registration) -> bool {
    (&one.ip, one.port) == (&other.ip, other.port)
}

/// Returns a copy of the `accepted` registration with the health of the `wanted` registration.
///
/// The agent sends this copy if the cluster has rejected `wanted`. Quotas never block an update
/// that changes only the health, so the agent can keep reporting the service's health.
fn with_health_of(wanted: &Registration, accepted: &Registration) -> Registration {
    let health = if have_same_address(wanted, accepted) {
        wanted.health.clone()
    } else {
        Health::new(
            HealthStatus::Unhealthy,
            "its address changed, but the cluster rejected the update",
        )
    };
    let was_accepted =
        |check: &&CheckResult| accepted.checks.iter().flatten().any(|it| it.id == check.id);
    let checks = wanted.checks.iter().flatten().filter(was_accepted).cloned();
    let checks = accepted.checks.as_ref().map(|_| checks.collect());
    Registration { health, checks, ..accepted.clone() }
}

/// Returns whether the cluster rejects named checks, because it has not been upgraded yet.
pub(crate) fn lacks_checks(error: &Error) -> bool {
    error.is(Code::NeedsUpgrade) || error.is(Code::UnknownField)
}

pub(super) fn get(app: &str, id: &str) -> Result<Call, Error> {
    Ok(Call::get(path(&["v1", "apps", app, "instances", id])?))
}

pub(super) fn is_absent(error: &Error) -> bool {
    error.is(Code::UnknownInstance) || error.is(Code::UnknownApp)
}

/// Returns whether an error concerns the cluster or the token, as opposed to this particular
/// instance.
fn is_general_failure(error: &Error) -> bool {
    match error {
        Error::Rejected(problem) => problem.status == 401 || problem.status >= 500,
        Error::Invalid(_) => false,
        _ => true,
    }
}
