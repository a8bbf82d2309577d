//! A token's share of the costly work of a node, after Kubernetes' fair queuing. Each kind of [`Work`]
//! waits for a seat in a queue of the token's own, so the queues that all tokens have in common get
//! only a few tasks of each. The quota `work_percent` is the size of the share.
//!
//! Tasks with a seat yield after short steps, and so take turns. Writes cannot, so each takes
//! as many seats as it may change records. All other writes wait for a large one, so a token also has only
//! its share of the time for applying those.

use std::sync::Arc;
use std::time::Duration;

use roster_registry::command::{Command, Outcome};
use roster_registry::limits::{LARGE_WORK, SMALL_WORK_MAX};
use roster_registry::names::{Revision, TokenName};
use roster_registry::quota::Quota;
use tokio::sync::{MappedMutexGuard, Mutex, MutexGuard, Semaphore, SemaphorePermit};
use tokio::task::yield_now;
use tokio::time::{Instant, sleep, timeout};

use super::Budget;
use crate::error::ApiError;
use crate::http::turns::Turns;
use crate::registry::{Consistency, IfBusy, Registry, Unavailable};

/// Permits of each semaphore. A task takes as many of them as leave room for the token's number of
/// seats, which may change at any time.
const PERMITS: u32 = 1 << 20;

/// Maximum time that a search or a write waits for a seat.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// The time by which a token's large writes may be ahead of its share, and the most that they can be.
const CREDIT: Duration = Duration::from_secs(1);
const DEBT_MAX: Duration = Duration::from_secs(60);

/// What a large write costs whose outcome is unknown, as when its client has gone.
const ABANDONED: Duration = CREDIT.saturating_mul(2);

/// A kind of costly work. Each has its own seats, so that a slow kind does not hold up a quick one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Work {
    /// A search or a long list, on the background threads.
    Search,
    /// The next part of a response that has begun, on the background threads.
    Part,
    /// A step on the client threads, such as parsing a large body.
    Step,
    /// A question for which all nodes look at many subscribers.
    Question,
    /// A short call that Raft's threads of other nodes answer, such as that for their status.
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
    /// The seats for writes that are not large, and the one for those that are.
    records: Semaphore,
    writes: Mutex<Option<Writes>>,
    turns: Arc<Turns>,
}

/// A token's large writes, through all nodes.
pub(crate) struct Writes {
    /// The revision of the last one through this node.
    last: Revision,
    /// The time in which its share covers what it has used.
    debt: Duration,
    /// When the debt was computed, and the time that this node had then spent on applying them.
    at: Instant,
    spent: Duration,
}

impl Writes {
    fn update_debt(&mut self, spent: Duration, percent: u32) -> Duration {
        let owed = self.debt + spent.saturating_sub(self.spent) * 100 / percent;
        self.debt = owed.saturating_sub(self.at.elapsed()).min(DEBT_MAX);
        (self.at, self.spent) = (Instant::now(), spent);
        self.debt
    }
}

impl Default for Allowance {
    fn default() -> Self {
        Self {
            seats: [(); 5].map(|()| Semaphore::new(PERMITS as usize)),
            records: Semaphore::new(LARGE_WORK),
            writes: Mutex::default(),
            turns: Arc::default(),
        }
    }
}

impl Budget {
    /// Waits for a seat. Only [`Work::Search`] can be rejected. A caller without the quota needs none.
    pub async fn seat(&self, work: Work) -> Result<Option<SemaphorePermit<'_>>, ApiError> {
        let Some(permits) = self.permits_per_task(work) else { return Ok(None) };
        // The semaphores are never closed.
        let seat = self.allowance().seats[work as usize].acquire_many(permits);
        Ok(match work {
            Work::Search => self.in_time(seat).await?.ok(),
            Work::Part | Work::Step | Work::Question | Work::Call => seat.await.ok(),
        })
    }

    /// Waits before a [`Work::Step`]. However many a token has, a heartbeat waits behind only a few.
    pub async fn take_turn(&self) {
        if let Ok(Some(_seat)) = self.seat(Work::Step).await {
            yield_now().await;
        }
    }

    /// Returns the turns of the token's connections; `None` if the caller has no token.
    pub(crate) fn turns(&self) -> Option<&Arc<Turns>> {
        self.token_name().map(|_| &self.allowance().turns)
    }

    /// Returns the percentage of the node's seats for searches that the token has now.
    pub fn used_work_percent(&self) -> u64 {
        let free = self.allowance().seats[Work::Search as usize].available_permits() as u32;
        let each = self.permits_per_task(Work::Search);
        let tasks = each.map_or(0, |each| (PERMITS - free).div_ceil(each));
        u64::from(tasks) * 100 / self.limits().background_tasks
    }

    /// Waits for the seats of a write. One that gives something up is never rejected.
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

    /// Much work also takes long to estimate, so that counts as a [`Work::Step`].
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
            let debt = Duration::ZERO;
            let spent = registry.apply_time_of(token);
            writes.get_or_insert(Writes { last, debt, at: Instant::now(), spent })
        });
        // The leader answers before this node has applied a write, and knows what it took.
        drop(registry.read(Consistency::Stale, Some(writes.last)).await);
        while writes.update_debt(registry.apply_time_of(token), percent) > CREDIT {
            sleep(writes.debt - CREDIT).await;
        }
        writes.debt += ABANDONED;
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
            Work::Question => PERMITS,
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
    /// Gives the seat up. A large write that may still be on its way costs [`ABANDONED`].
    pub fn leave(self, result: &Result<Outcome, Unavailable>) {
        let Self::Large(mut writes) = self else { return };
        match result {
            Ok(outcome) => writes.last = outcome.revision,
            Err(Unavailable::Unknown(_) | Unavailable::Timeout(_)) => return,
            Err(_) => {}
        }
        writes.debt -= ABANDONED;
    }
}
