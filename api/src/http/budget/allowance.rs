//! Limits each token's share of a node's expensive work. The design is modelled on Kubernetes' API
//! Priority and Fairness.
//!
//! Each token has a semaphore for each kind of [`Work`]. A task must acquire a seat (a concurrency
//! slot) from that semaphore before it is queued. This way each token has only a few tasks in the
//! shared queues. The quota `work_percent` sets the token's share.
//!
//! Most tasks yield frequently, so that other tasks can run in between. A write cannot yield, and
//! its cost grows with its size. A write therefore takes one seat for every record that it may
//! change.
//!
//! While a large write is being applied, all other writes are blocked. Large writes are therefore
//! also rate-limited: each token gets only a share of the time available for applying writes.

use std::sync::Arc;
use std::time::Duration;

use roster_registry::command::{Command, Outcome};
use roster_registry::limits::{LARGE_WORK, SMALL_WORK_MAX};
use roster_registry::names::{Revision, TokenName};
use roster_registry::quota::Quota;
use roster_util::leaky_bucket::LeakyBucket;
use tokio::sync::{MappedMutexGuard, Mutex, MutexGuard, Semaphore, SemaphorePermit};
use tokio::task::yield_now;
use tokio::time::{Instant, sleep, timeout};

use super::Budget;
use crate::error::ApiError;
use crate::http::yield_budget::YieldBudget;
use crate::registry::{Consistency, IfBusy, Registry, Unavailable};

/// Number of permits in each per-token semaphore. To allow `n` concurrent tasks, each task acquires
/// `PERMITS / n` permits. This lets a token's concurrency limit change at any time without resizing
/// the semaphore.
const PERMITS: u32 = 1 << 20;

/// Maximum time that a search or a write waits for one of its token's concurrency slots.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// Parameters of the leaky bucket that rate-limits a token's large writes (see [`Writes`]). Each
/// large write adds a debt in proportion to the time that it took to apply. The next large write
/// waits while the debt exceeds `CREDIT`. The debt is capped at `DEBT_MAX`.
const CREDIT: Duration = Duration::from_secs(1);
const DEBT_MAX: Duration = Duration::from_secs(60);

/// The cost of a large write whose outcome is unknown, for example because the client disconnected.
/// The rate limiter normally charges a write according to the time that it took to apply. If the
/// outcome is unknown, it charges this fixed duration.
const ABANDONED: Duration = CREDIT.saturating_mul(2);

/// A kind of expensive work. Each kind has its own concurrency limit per token, so that slow work
/// does not delay fast work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Work {
    /// Running a search or rendering a long list, on the background threads.
    Search,
    /// A background task that renders the next part of a response. The node has already started to
    /// send the response.
    Part,
    /// A short piece of CPU work on the threads that serve clients, such as parsing a large body.
    Step,
    /// A query that makes every node scan its subscribers.
    SubscriberQuery,
    /// A short call to other nodes, such as a status request. The receiving nodes handle the call
    /// on their Raft threads.
    Call,
}

impl From<IfBusy> for Work {
    fn from(if_busy: IfBusy) -> Self {
        match if_busy {
            IfBusy::Reject => Self::Search,
            IfBusy::Wait => Self::Part,
        }
    }
}

pub(super) struct Allowance {
    seats: [Semaphore; 5],
    /// Limits the token's concurrent ordinary writes. Each write takes one permit per record. Large
    /// writes take the `writes` mutex instead, so they run one at a time.
    records: Semaphore,
    writes: Mutex<Option<Writes>>,
    yield_budget: Arc<YieldBudget>,
}

/// The rate limiter for one token's large writes. It counts all of the token's large writes,
/// regardless of which node received the request.
pub(crate) struct Writes {
    /// The revision of the token's last large write through this node.
    last: Revision,
    /// A leaky bucket that is charged for the time spent applying the token's large writes.
    debt: LeakyBucket,
    /// The total time that this node has spent applying the token's large writes. This value is
    /// refreshed only when `debt` is updated.
    spent: Duration,
}

impl Writes {
    /// Updates the rate limiter, and returns how long the token's next large write must wait.
    /// `spent` is the total time spent applying the token's large writes so far. Only the increase
    /// since the last call is charged.
    fn update_debt(&mut self, spent: Duration, percent: u32) -> Duration {
        let now = Instant::now();
        self.debt.charge_backdated(spent.saturating_sub(self.spent) * 100 / percent);
        self.debt.cap(now, DEBT_MAX);
        self.spent = spent;
        self.debt.ready_at(CREDIT).saturating_duration_since(now)
    }
}

impl Default for Allowance {
    fn default() -> Self {
        Self {
            seats: [(); 5].map(|()| Semaphore::new(PERMITS as usize)),
            records: Semaphore::new(LARGE_WORK),
            writes: Mutex::default(),
            yield_budget: Arc::default(),
        }
    }
}

impl Budget {
    /// Acquires a semaphore permit to run `work`. Returns `None` immediately if the caller's
    /// concurrency is not limited by a `work_percent` quota.
    ///
    /// For [`Work::Search`], the wait can time out with an error. Other kinds of work wait
    /// indefinitely.
    pub async fn seat(&self, work: Work) -> Result<Option<SemaphorePermit<'_>>, ApiError> {
        let Some(permits) = self.permits_per_task(work) else { return Ok(None) };
        // The semaphores are never closed.
        let seat = self.allowance().seats[work as usize].acquire_many(permits);
        Ok(match work {
            Work::Search => self.in_time(seat).await?.ok(),
            Work::Part | Work::Step | Work::SubscriberQuery | Work::Call => seat.await.ok(),
        })
    }

    /// Yields to other tasks. Call this before a short CPU-bound step ([`Work::Step`]).
    ///
    /// The call first acquires a permit from a semaphore that belongs to the caller's access token.
    /// This limits how many steps are scheduled at once for each token. Other tasks, such as
    /// heartbeat requests, therefore never wait long.
    pub async fn yield_to_others(&self) {
        if let Ok(Some(_seat)) = self.seat(Work::Step).await {
            yield_now().await;
        }
    }

    /// Returns the limit on how many requests may start before the caller's connections must yield
    /// to other tasks. All connections with the same token share this limit. Returns `None` if the
    /// caller has no token.
    pub(crate) fn yield_budget(&self) -> Option<&Arc<YieldBudget>> {
        self.token_name().map(|_| &self.allowance().yield_budget)
    }

    /// Returns the percentage of the node's search slots that the token currently holds.
    pub fn used_work_percent(&self) -> u64 {
        let free = self.allowance().seats[Work::Search as usize].available_permits() as u32;
        let each = self.permits_per_task(Work::Search);
        let tasks = each.map_or(0, |each| (PERMITS - free).div_ceil(each));
        u64::from(tasks) * 100 / self.limits().background_tasks
    }

    /// Waits until the caller's concurrency limit allows `command` to be proposed, and returns a
    /// permit. Fails if the wait times out. There is no timeout for commands that deregister an
    /// instance, close a session, release a lock or leave a lock's queue.
    pub(crate) async fn write_seat(
        &self,
        registry: &dyn Registry,
        command: &Command,
    ) -> Result<WriteSeat<'_>, ApiError> {
        use Command::{CloseSession, Deregister, LeaveQueue, ReleaseLock};
        let Some((token, percent)) = self.token_name().zip(self.percent()) else {
            return Ok(WriteSeat::Records { _permit: None });
        };
        let work = self.estimate(registry, command).await;
        let seat = async {
            if work < LARGE_WORK {
                let seats = self.allowance().records.acquire_many(work as u32);
                return WriteSeat::Records { _permit: seats.await.ok() };
            }
            WriteSeat::Large(Box::pin(self.large_seat(registry, token, percent)).await)
        };
        match command {
            Deregister(_) | CloseSession(_) | LeaveQueue(_) | ReleaseLock(_) => Ok(seat.await),
            _ => self.in_time(seat).await,
        }
    }

    /// Estimates the number of records that `command` may change. For a big command the estimate
    /// itself is slow, so it is scheduled like other CPU work ([`Work::Step`]).
    async fn estimate(&self, registry: &dyn Registry, command: &Command) -> usize {
        let _seat = self.seat(Work::Step).await;
        let work = registry.newest().catalog.work_of(command);
        if work > SMALL_WORK_MAX {
            yield_now().await;
        }
        work
    }

    async fn large_seat(
        &self,
        registry: &dyn Registry,
        token: &TokenName,
        percent: u32,
    ) -> MappedMutexGuard<'_, Writes> {
        let mut writes = MutexGuard::map(self.allowance().writes.lock().await, |writes| {
            let last = Revision(0);
            let debt = LeakyBucket::new(Instant::now());
            let spent = registry.apply_time_of(token);
            writes.get_or_insert(Writes { last, debt, spent })
        });
        // The leader may respond before this node has applied the previous write. Wait until it
        // has, so that the write's apply time is known.
        drop(registry.read(Consistency::Stale, Some(writes.last)).await);
        loop {
            let wait = writes.update_debt(registry.apply_time_of(token), percent);
            if wait.is_zero() {
                break;
            }
            sleep(wait).await;
        }
        writes.debt.charge(Instant::now(), ABANDONED);
        writes
    }

    fn percent(&self) -> Option<u32> {
        Some(self.quota(Quota::WorkPercent)?.clamp(1, 100) as u32)
    }

    fn permits_per_task(&self, work: Work) -> Option<u32> {
        let share = self.limits().background_tasks * u64::from(self.percent()?) / 100;
        Some(match work {
            Work::Search | Work::Part => PERMITS / share.clamp(1, PERMITS.into()) as u32,
            Work::Step => PERMITS / 2,
            Work::SubscriberQuery => PERMITS,
            Work::Call => PERMITS / 8,
        })
    }

    async fn in_time<T>(&self, wait: impl Future<Output = T>) -> Result<T, ApiError> {
        timeout(WAIT_MAX, wait).await.map_err(|_| self.reached(Quota::WorkPercent))
    }
}

pub(crate) enum WriteSeat<'a> {
    Records { _permit: Option<SemaphorePermit<'a>> },
    Large(MappedMutexGuard<'a, Writes>),
}

impl WriteSeat<'_> {
    /// Marks the write as finished, so that the token can start another write.
    ///
    /// If `result` does not show whether a large write took effect, the rate limiter charges the
    /// token a fixed cost, [`ABANDONED`].
    pub fn leave(self, result: &Result<Outcome, Unavailable>) {
        let Self::Large(mut writes) = self else { return };
        match result {
            Ok(outcome) => writes.last = outcome.revision,
            Err(Unavailable::Unknown(_) | Unavailable::Timeout(_)) => return,
            Err(_) => {}
        }
        writes.debt.refund(ABANDONED);
    }
}
