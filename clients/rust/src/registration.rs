//! Registrations that are kept alive by heartbeats.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use roster_types::names::{Incarnation, Revision};
use roster_wire::error::Code;
use roster_wire::heartbeat::RenewedView;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::error::{Error, Outcome};
use crate::heartbeat_schedule::HeartbeatSchedule;
use crate::instance::Registration;
use crate::lease::{BootTime, Lease, LeaseState};
use crate::subscriber::draining;
use crate::timeouts::Timeouts;
use crate::{Client, DrainView, Options, Registered};

/// Maximum random delay before an evicted instance registers again, so that instances that were
/// evicted together do not all return at once. The delay is also capped at the heartbeat interval.
const REREGISTRATION_DELAY_MAX: Duration = Duration::from_secs(1);

/// Maximum time for one node to respond to a heartbeat.
const HEARTBEAT_TIMEOUT_MAX: Duration = Duration::from_secs(5);

/// Maximum time until an instance without heartbeats is evicted, as a multiple of its TTL. Eviction
/// normally takes one TTL, but can take two if the leader changes in the meantime. The time for the
/// election ([`ELECTION_TIME_MAX`]) is not included.
const TTLS_UNTIL_EVICTED: u32 = 2;

/// Maximum time for the election of a new leader.
const ELECTION_TIME_MAX: Duration = Duration::from_secs(10);

/// The status of a registration managed by a [`KeepAlive`].
#[derive(Clone, Debug)]
pub enum Status {
    /// The last heartbeat was acknowledged.
    Alive(Registered),
    /// No node acknowledged the last heartbeat. Heartbeats continue; if the instance expires, the
    /// client registers it again.
    Unacknowledged {
        /// The last response to a registration.
        registered: Registered,
        /// The error from the most recent failed attempt to keep the instance registered.
        why: Error,
    },
    /// Heartbeats have ended.
    Ended(Ended),
}

/// The reason why heartbeats have ended.
#[derive(Clone, Debug)]
pub enum Ended {
    /// [`KeepAlive::leave`] was called.
    Left,
    /// Another process has registered the same id. This process must stop its work and should not
    /// register again, because the two processes would replace each other again and again. Give
    /// each its own id, or stop one of them.
    Replaced {
        /// The incarnation (registration number) of the process that took over this instance id, if
        /// the node reported it.
        by: Option<Incarnation>,
        /// The node's error message. It includes the address of the process that took over the
        /// instance id.
        detail: String,
    },
    /// The cluster rejected a heartbeat or a new registration with an error that retries cannot fix.
    Rejected(Error),
}

/// Keeps an instance registered. [`KeepAlive::leave`] deregisters the instance immediately.
/// Dropping this value only stops the heartbeats, so the instance expires.
#[derive(Debug)]
pub struct KeepAlive {
    client: Client,
    status: watch::Receiver<Status>,
    lease: Lease,
    has_drained: Arc<AtomicBool>,
    stop: CancellationToken,
    task: AbortOnDropHandle<Registered>,
}

impl Client {
    /// Registers an instance and keeps it alive by sending heartbeats. The cluster chooses the
    /// heartbeat interval. If a node does not acknowledge a heartbeat, the client retries on the
    /// next node. This method requires a Tokio runtime, like the rest of this client.
    ///
    /// Each process gets its own incarnation, a number that distinguishes its registration from
    /// others with the same id. If another process is registered with the id, the new registration
    /// replaces it immediately, so a restarted process need not wait until its predecessor has
    /// expired. With [`Registration::only_if_absent`], the registration fails instead. The replaced
    /// process sees [`Ended::Replaced`] no later than its next heartbeat.
    ///
    /// If the instance expires, the client registers it again, unless another process has
    /// registered the id by then. The new registration uses the instance's latest data, including
    /// changes that other clients have made.
    ///
    /// # Errors
    /// Fails if the initial registration fails. See [`Client::register`].
    pub async fn keep_alive(
        &self,
        app: &str,
        id: &str,
        registration: Registration,
    ) -> Result<KeepAlive, Error> {
        if registration.persistent {
            return Err(Error::Invalid("a persistent instance needs no heartbeats".into()));
        }
        let sent = BootTime::now();
        let registered = if registration.only_if_absent {
            self.register(app, id, &registration).await?
        } else {
            self.take_over(app, id, &registration).await?
        };
        let (status_sender, status) = watch::channel(Status::Alive(registered.clone()));
        let (lease_sender, state) = watch::channel(LeaseState::new(
            registered.incarnation,
            sent,
            registered.ttl.duration(),
        ));
        let stop = CancellationToken::new();
        let has_drained = Arc::<AtomicBool>::default();
        let heartbeat_task = HeartbeatTask {
            client: self.clone(),
            reregistration: Registration { takeover: false, only_if_absent: true, ..registration },
            record_revision: registered.revision,
            unknown_outcome_until: None,
            status_sender,
            lease_sender,
            schedule: HeartbeatSchedule::new(registered.heartbeat_interval.duration()),
            unregistered: false,
            registered,
            has_drained: has_drained.clone(),
            stop: stop.clone(),
        };
        let task = AbortOnDropHandle::new(tokio::spawn(heartbeat_task.run()));
        let lease = Lease::of(state);
        Ok(KeepAlive { client: self.clone(), status, lease, has_drained, stop, task })
    }
}

impl KeepAlive {
    /// Returns the current state.
    pub fn status(&self) -> Status {
        self.status.borrow().clone()
    }

    /// Returns the lease, which tells how much longer the instance is guaranteed to be registered.
    pub fn lease(&self) -> Lease {
        self.lease.clone()
    }

    /// Waits for the next change of the state and returns the new one. Returns immediately if the
    /// state is [`Status::Ended`], which is final.
    pub async fn changed(&mut self) -> Status {
        // An error means that the task has ended. The task sets its final status before it ends.
        let _ = self.status.changed().await;
        self.status.borrow_and_update().clone()
    }

    /// Waits until heartbeats have ended and returns the reason.
    pub async fn ended(&mut self) -> Ended {
        loop {
            let status = self.status.borrow_and_update().clone();
            if let Status::Ended(why) = status {
                return why;
            }
            if self.status.changed().await.is_err() {
                return Ended::Left;
            }
        }
    }

    /// Takes the instance out of service, and waits up to `wait` until every subscriber of its app
    /// has seen the change. Afterwards, stop serving and call [`leave`](Self::leave).
    ///
    /// # Errors
    /// See [`Client::drain`].
    pub async fn drain(&self, wait: Duration) -> Result<DrainView, Error> {
        let (Status::Alive(it) | Status::Unacknowledged { registered: it, .. }) = self.status()
        else {
            return Err(Error::Invalid(
                "the registration has ended, so nothing is left to drain".into(),
            ));
        };
        self.has_drained.store(true, Ordering::Relaxed);
        self.client.drain(&it.app, &it.id, Some(it.incarnation), wait).await
    }

    /// Stops the heartbeats and deregisters the instance. Never removes a newer registration of the
    /// same id. Succeeds if the instance no longer exists.
    ///
    /// If the client recently tried to register again and got no response, that attempt may still
    /// have created an instance. This method does not deregister such an instance, so it remains
    /// until it expires.
    ///
    /// # Errors
    /// See [`Client::send`]. After an error, the instance may stay registered until it expires.
    pub async fn leave(self) -> Result<(), Error> {
        self.stop.cancel();
        // Wait for any registration still in flight: it must not arrive after the deregistration.
        let registered = self
            .task
            .await
            .map_err(|e| Error::Background(format!("the heartbeat task failed: {e}")))?;
        if let Status::Ended(Ended::Replaced { .. }) = &*self.status.borrow() {
            return Ok(());
        }
        let Registered { app, id, incarnation, .. } = registered;
        match self.client.deregister(&app, &id, Some(incarnation)).await {
            Err(error) if is_gone(&error) || error.is(Code::StaleIncarnation) => Ok(()),
            result => result,
        }
    }
}

/// Returns the timeouts for a heartbeat. Each node gets half of the heartbeat interval to respond,
/// which leaves time to try another node before the TTL expires.
pub(super) fn heartbeat_timeouts(interval: Duration, options: &Options) -> Timeouts {
    let attempt = (interval / 2).min(HEARTBEAT_TIMEOUT_MAX).max(options.heartbeat_timeout_min);
    Timeouts { failover: attempt, attempt, total: interval }
}

/// Returns whether the error means that the instance or session does not exist.
fn is_gone(error: &Error) -> bool {
    matches!(error.code(), Some(Code::UnknownInstance | Code::UnknownApp | Code::UnknownSession))
}

/// The background task that sends the heartbeats.
struct HeartbeatTask {
    client: Client,
    /// The registration to send again if the instance expires. It contains the instance's data as
    /// of `record_revision`.
    reregistration: Registration,
    record_revision: Revision,
    registered: Registered,
    /// The deadline for an orphaned instance to expire. Set when an attempt to re-register has an
    /// unknown outcome. Such an attempt may have created an orphan: an instance that gets no
    /// heartbeats. If the instance id is still in use after the deadline, another process owns the
    /// id.
    unknown_outcome_until: Option<Instant>,
    status_sender: watch::Sender<Status>,
    lease_sender: watch::Sender<LeaseState>,
    schedule: HeartbeatSchedule,
    /// True if the cluster has reported that it does not know the instance.
    unregistered: bool,
    /// Set when the instance is drained (taken out of service). The flag tells this task to change
    /// the health in `reregistration` to `draining`, and is cleared when the task does so.
    has_drained: Arc<AtomicBool>,
    stop: CancellationToken,
}

impl HeartbeatTask {
    /// Sends heartbeats until the caller stops this task, another process registers the id, or the
    /// cluster rejects the instance. Returns the response to the last registration.
    async fn run(mut self) -> Registered {
        let why = loop {
            let heartbeat_at = Instant::now() + self.pause();
            tokio::select! {
                () = self.stop.cancelled() => break Ended::Left,
                () = sleep_until(heartbeat_at) => {}
            }
            if let Err(why) = self.heartbeat().await {
                break why;
            }
        };
        if !matches!(why, Ended::Left) {
            self.lost();
        }
        self.status_sender.send_replace(Status::Ended(why));
        self.registered
    }

    /// Returns the pause before the next heartbeat or registration.
    fn pause(&self) -> Duration {
        let chance = fastrand::f64();
        if self.unregistered && !self.schedule.is_failing() {
            return self.schedule.interval().min(REREGISTRATION_DELAY_MAX).mul_f64(chance);
        }
        self.schedule.pause(self.lease_sender.borrow().safe_for(), chance)
    }

    /// Sends one heartbeat, or registers again, and handles the response.
    async fn heartbeat(&mut self) -> Result<(), Ended> {
        if self.has_drained.swap(false, Ordering::Relaxed) {
            self.reregistration.health = draining();
        }
        if self.unregistered || self.unknown_outcome_until.is_some() {
            return self.register_again().await;
        }
        // Unlike a registration, a heartbeat may arrive after the deregistration, so `leave` need
        // not wait for it.
        let stop = self.stop.clone();
        stop.run_until_cancelled(self.renew()).await.unwrap_or(Err(Ended::Left))
    }

    /// Sends one heartbeat, and handles the response.
    async fn renew(&mut self) -> Result<(), Ended> {
        let timeouts = heartbeat_timeouts(self.schedule.interval(), &self.client.options);
        let sent = BootTime::now();
        match self.client.heartbeat(&self.registered, timeouts).await {
            Ok(renewed) => {
                self.renewed(sent, &renewed);
                if renewed.record_revision > Some(self.record_revision) {
                    self.read_record().await;
                }
                Ok(())
            }
            Err(error) if is_gone(&error) => {
                self.lost();
                self.unregistered = true;
                Ok(())
            }
            Err(error) => self.not_renewed(error),
        }
    }

    fn renewed(&mut self, sent: BootTime, renewed: &RenewedView) {
        let incarnation = self.registered.incarnation;
        self.lease_sender.send_replace(LeaseState::new(incarnation, sent, renewed.ttl.duration()));
        self.registered.ttl = renewed.ttl;
        self.registered.heartbeat_interval = renewed.heartbeat_interval;
        self.schedule.succeeded(renewed.heartbeat_interval.duration(), sent.elapsed());
        self.report_alive();
    }

    /// Updates the local copy of the instance's record after the record has changed in the cluster.
    /// If the instance expires, the client registers it again from this copy, so the change is not
    /// lost. A failed read is retried after the next heartbeat.
    async fn read_record(&mut self) {
        let Registered { app, id, incarnation, .. } = &self.registered;
        // Use short timeouts, since the next heartbeat has to wait for this call.
        let timeouts = heartbeat_timeouts(self.schedule.interval() / 2, &self.client.options);
        if let Ok(record) = self.client.record(app, id, timeouts).await
            && record.incarnation == *incarnation
        {
            self.record_revision = record.revision;
            self.reregistration.update(record);
        }
    }

    /// Ends the local [`Lease`] immediately, so that this process stops acting for the instance.
    /// Called when the cluster has removed, replaced or rejected the instance.
    fn lost(&self) {
        self.lease_sender.send_modify(|state| state.safe_until = BootTime::now());
    }

    async fn register_again(&mut self) -> Result<(), Ended> {
        let Registered { app, id, .. } = &self.registered;
        let sent = BootTime::now();
        match self.client.register(app, id, &self.reregistration).await {
            Ok(registered) => {
                self.lease_sender.send_replace(LeaseState::new(
                    registered.incarnation,
                    sent,
                    registered.ttl.duration(),
                ));
                self.schedule = HeartbeatSchedule::new(registered.heartbeat_interval.duration());
                self.record_revision = registered.revision;
                self.registered = registered;
                self.unknown_outcome_until = None;
                self.unregistered = false;
                self.report_alive();
                Ok(())
            }
            Err(error) if error.is(Code::InstanceExists) => self.handle_existing_instance(error),
            Err(error) => {
                if error.outcome() == Outcome::Unknown {
                    let gone_after =
                        self.registered.ttl.duration() * TTLS_UNTIL_EVICTED + ELECTION_TIME_MAX;
                    self.unknown_outcome_until = Some(Instant::now() + gone_after);
                }
                self.not_renewed(error)
            }
        }
    }

    /// Handles an `instance-exists` error from an attempt to register again. If the existing
    /// instance may have been created by this process's own earlier attempt, keeps retrying until
    /// that instance has expired. Otherwise another process has taken over the id.
    fn handle_existing_instance(&mut self, error: Error) -> Result<(), Ended> {
        match self.unknown_outcome_until {
            Some(until) if Instant::now() < until => {
                self.report_unacknowledged(error);
                Ok(())
            }
            Some(_) | None => Err(replaced(&error)),
        }
    }

    fn not_renewed(&mut self, error: Error) -> Result<(), Ended> {
        if error.is(Code::StaleIncarnation) {
            return Err(replaced(&error));
        }
        if !error.is_retryable() && !error.is_access_denied() {
            return Err(Ended::Rejected(error));
        }
        self.report_unacknowledged(error);
        Ok(())
    }

    fn report_unacknowledged(&mut self, error: Error) {
        self.schedule.failed(error.retry_after());
        let registered = self.registered.clone();
        self.status_sender.send_replace(Status::Unacknowledged { registered, why: error });
    }

    /// Reports that the instance is alive. Receivers are only woken if the status has changed.
    fn report_alive(&self) {
        self.status_sender.send_if_modified(|status| {
            let same = matches!(status, Status::Alive(current) if *current == self.registered);
            if !same {
                *status = Status::Alive(self.registered.clone());
            }
            !same
        });
    }
}

fn replaced(error: &Error) -> Ended {
    match error {
        Error::Rejected(problem) => {
            Ended::Replaced { by: problem.incarnation, detail: problem.detail.clone() }
        }
        _ => Ended::Replaced { by: None, detail: error.to_string() },
    }
}
