//! Batches requests that arrive while an earlier batch is being processed. Under load, batches
//! therefore become larger rather than more frequent.
//!
//! The total size of the queued requests is limited. Requests whose deadline has passed or whose
//! caller has given up are dropped from the batch, so no work is done for clients that are gone.

use std::panic::AssertUnwindSafe;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use roster_api::registry::Unavailable;
use roster_probes::{limit, may_stall, sometimes};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::time::{Instant, Sleep, sleep};

/// Maximum total size of all queued and in-flight requests, in bytes. Further requests are
/// rejected.
const WAITING_BYTES_MAX: usize = 64 << 20;

/// Number of bytes added to the size of each request to account for its overhead.
const REQUEST_BYTES: usize = 256;

/// Minimum number of requests in a batch that counts as large. After a large batch, the next one
/// waits for [`BatchLimits::pause`] to collect more requests.
const LARGE_BATCH: usize = 4;

/// Once a batch has this many requests, it is sent immediately, without waiting for the rest of the
/// [`BatchLimits::gather`] delay.
const GATHERED_ENOUGH: usize = 16;

/// Limits for batches.
#[derive(Clone, Copy, Debug)]
pub struct BatchLimits {
    /// Maximum number of batches processed at the same time.
    pub max_in_flight: usize,
    /// Maximum batch size in bytes. A batch is full once its requests add up to this size.
    pub bytes: usize,
    /// How long to wait for more requests after a large batch, because the callers that just
    /// received their responses are about to send more. There is no delay after a small batch.
    pub pause: Duration,
    /// How long to collect requests before sending a batch. The delay is measured from the start of
    /// the previous batch, so the first request after an idle period is sent immediately.
    pub gather: Duration,
    /// Maximum number of callers waiting for a response. Further requests are rejected.
    pub waiting_max: usize,
}

/// A queue that groups requests into batches for processing. Clones share the same queue.
#[derive(Debug)]
pub struct Batcher<Q, A> {
    queue: mpsc::UnboundedSender<QueuedRequest<Q, A>>,
    capacity: Arc<Semaphore>,
    slots: Arc<Semaphore>,
}

impl<Q, A> Clone for Batcher<Q, A> {
    fn clone(&self) -> Self {
        Self {
            queue: self.queue.clone(),
            capacity: self.capacity.clone(),
            slots: self.slots.clone(),
        }
    }
}

#[derive(Debug)]
struct QueuedRequest<Q, A> {
    request: Q,
    bytes: usize,
    deadline: Instant,
    caller: oneshot::Sender<Result<A, BatchError>>,
    /// The permit that counts this request's bytes against the queue's size limit. It is held for
    /// as long as the request is in memory.
    capacity: OwnedSemaphorePermit,
}

/// The reason why a batched request failed without a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BatchError {
    /// The queue is full, so the request was not processed.
    Full,
    /// The deadline of the request passed before it was processed.
    Late,
    /// The node is stopping. The request may have been processed.
    Stopped,
}

impl From<BatchError> for Unavailable {
    fn from(why: BatchError) -> Self {
        match why {
            BatchError::Full => {
                Self::Overloaded("the queue of requests for the leader is full".into())
            }
            BatchError::Late => Self::NoLeader("no leader accepted the request in time".into()),
            BatchError::Stopped => {
                Self::Unknown("this node is stopping, or failed to handle the request".into())
            }
        }
    }
}

impl<Q: Send + 'static, A: Send + 'static> Batcher<Q, A> {
    /// Spawns the task that processes batches. `run` is called with the requests of a batch and the
    /// earliest of their deadlines. It must return one response per request, in order, by that
    /// deadline.
    pub fn start<F, R>(limits: BatchLimits, run: F) -> Self
    where
        F: Fn(Vec<Q>, Instant) -> R + Send + Sync + 'static,
        R: Future<Output = Vec<A>> + Send,
    {
        let (queue, mut waiting) = mpsc::unbounded_channel();
        let permits = Arc::new(Semaphore::new(limits.max_in_flight));
        let run = Arc::new(run);
        tokio::spawn(async move {
            let mut busy = false;
            let mut gathering = pin!(sleep(Duration::ZERO));
            loop {
                let Ok(permit) = permits.clone().acquire_owned().await else { return };
                let Some(first) = waiting.recv().await else { return };
                let mut batch = vec![first];
                gather(&mut batch, &mut waiting, gathering.as_mut()).await;
                if busy {
                    sleep(limits.pause).await;
                }
                fill(&mut batch, &mut waiting, limit!(limits.bytes));
                if !limits.gather.is_zero() {
                    gathering.as_mut().reset(Instant::now() + limits.gather);
                }
                busy = batch.len() >= limit!(LARGE_BATCH) && !limits.pause.is_zero();
                let run = run.clone();
                tokio::spawn(async move {
                    respond(batch, &*run).await;
                    drop(permit);
                });
            }
        });
        let slots = limit!(limits.waiting_max).min(Semaphore::MAX_PERMITS);
        Self {
            queue,
            capacity: Arc::new(Semaphore::new(WAITING_BYTES_MAX)),
            slots: Arc::new(Semaphore::new(slots)),
        }
    }

    /// Queues a request and waits for the response. The request fails if its deadline passes while
    /// it is still queued. Once the request has left the queue, the function that processes the
    /// batch is responsible for meeting the deadline.
    pub async fn ask(&self, request: Q, bytes: usize, deadline: Instant) -> Result<A, BatchError> {
        let bytes = bytes + REQUEST_BYTES;
        let weight = u32::try_from(bytes).map_err(|_| BatchError::Full)?;
        let full = |_| BatchError::Full;
        sometimes!(self.slots.available_permits() == 0, "the queue for the leader was full");
        // A caller that gives up frees its slot immediately, just as it frees its share of its
        // token's limits.
        let _slot = self.slots.clone().try_acquire_owned().map_err(full)?;
        let capacity = self.capacity.clone().try_acquire_many_owned(weight).map_err(full)?;
        let (caller, response) = oneshot::channel();
        self.queue
            .send(QueuedRequest { request, bytes, deadline, caller, capacity })
            .map_err(|_| BatchError::Stopped)?;
        response.await.map_err(|_| BatchError::Stopped)?
    }
}

/// Adds arriving requests to `batch` until the timer `end` fires or the batch has
/// [`GATHERED_ENOUGH`] requests.
async fn gather<Q, A>(
    batch: &mut Vec<QueuedRequest<Q, A>>,
    waiting: &mut mpsc::UnboundedReceiver<QueuedRequest<Q, A>>,
    mut end: Pin<&mut Sleep>,
) {
    while batch.len() < limit!(GATHERED_ENOUGH) && Instant::now() < end.deadline() {
        tokio::select! {
            biased;
            Some(next) = waiting.recv() => batch.push(next),
            () = &mut end => return,
        }
    }
}

/// Moves queued requests into `batch` until it reaches `bytes_max` or the queue is empty.
fn fill<Q, A>(
    batch: &mut Vec<QueuedRequest<Q, A>>,
    waiting: &mut mpsc::UnboundedReceiver<QueuedRequest<Q, A>>,
    bytes_max: usize,
) {
    let mut bytes: usize = batch.iter().map(|one| one.bytes).sum();
    while bytes < bytes_max
        && let Ok(next) = waiting.try_recv()
    {
        if !next.caller.is_closed() {
            bytes += next.bytes;
            batch.push(next);
        }
    }
}

async fn respond<Q, A, R>(
    batch: Vec<QueuedRequest<Q, A>>,
    run: &(impl Fn(Vec<Q>, Instant) -> R + Sync),
) where
    R: Future<Output = Vec<A>> + Send,
{
    let now = Instant::now();
    let mut deadline = None::<Instant>;
    let mut requests = Vec::new();
    let mut callers = Vec::new();
    for one in batch {
        if one.deadline <= now {
            sometimes!("a request was too late for its batch");
            // Sending fails if the caller has given up. That is ignored, here and below.
            drop(one.caller.send(Err(BatchError::Late)));
        } else if !one.caller.is_closed() {
            deadline = Some(deadline.map_or(one.deadline, |d| d.min(one.deadline)));
            requests.push(one.request);
            callers.push((one.caller, one.capacity));
        }
    }
    let Some(deadline) = deadline else { return };
    // If `run` panics, only this batch fails: its callers see their channels closed.
    let Ok(responses) = AssertUnwindSafe(run(requests, deadline)).catch_unwind().await else {
        return tracing::error!(
            requests = callers.len(),
            "processing a batch of requests panicked, and their clients received an error; please \
             report this bug with the panic message above"
        );
    };
    may_stall!("the responses of a batch stalled");
    for (response, (caller, capacity)) in responses.into_iter().zip(callers) {
        drop(caller.send(Ok(response)));
        drop(capacity);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    const ONE_IN_FLIGHT: BatchLimits = BatchLimits {
        max_in_flight: 1,
        bytes: 1 << 20,
        pause: Duration::ZERO,
        gather: Duration::ZERO,
        waiting_max: usize::MAX,
    };

    fn soon() -> Instant {
        Instant::now() + Duration::from_secs(60)
    }

    /// A batcher that doubles numbers. Each batch reports its size when it begins, then waits until
    /// the test lets it continue.
    struct Doubling {
        batcher: Batcher<u32, u32>,
        begins: mpsc::UnboundedReceiver<usize>,
        go: Arc<Semaphore>,
        rounds: Arc<AtomicUsize>,
    }

    impl Doubling {
        fn start(limits: BatchLimits) -> Self {
            let (begun, begins) = mpsc::unbounded_channel();
            let go = Arc::new(Semaphore::new(0));
            let count = Arc::new(AtomicUsize::new(0));
            let gate = go.clone();
            let counted = count.clone();
            let batcher = Batcher::start(limits, move |requests: Vec<u32>, _| {
                counted.fetch_add(1, Ordering::Relaxed);
                begun.send(requests.len()).expect("the test listens");
                let gate = gate.clone();
                async move {
                    gate.acquire().await.expect("the gate stays").forget();
                    requests.into_iter().map(|q| q * 2).collect()
                }
            });
            Self { batcher, begins, go, rounds: count }
        }

        fn ask(
            &self,
            q: u32,
            deadline: Instant,
        ) -> tokio::task::JoinHandle<Result<u32, BatchError>> {
            let batcher = self.batcher.clone();
            tokio::spawn(async move { batcher.ask(q, 0, deadline).await })
        }

        async fn wait_for_waiting(&self, count: usize) {
            while self.batcher.capacity.available_permits()
                > WAITING_BYTES_MAX - count * REQUEST_BYTES
            {
                tokio::task::yield_now().await;
            }
        }
    }

    #[tokio::test]
    async fn requests_that_arrive_during_a_batch_go_into_the_next_batch() {
        let mut doubling = Doubling::start(ONE_IN_FLIGHT);
        let first = doubling.ask(1, soon());
        assert_eq!(doubling.begins.recv().await, Some(1));
        let others: Vec<_> = (2..12).map(|q| doubling.ask(q, soon())).collect();
        doubling.wait_for_waiting(11).await;
        doubling.go.add_permits(2);
        assert_eq!(doubling.begins.recv().await, Some(10));
        assert_eq!(first.await.expect("ran"), Ok(2));
        for (q, other) in (2..12).zip(others) {
            assert_eq!(other.await.expect("ran"), Ok(q * 2));
        }
        assert_eq!(doubling.rounds.load(Ordering::Relaxed), 2);
    }

    #[tokio::test]
    async fn a_request_whose_deadline_passed_while_it_waited_is_not_processed() {
        let mut doubling = Doubling::start(ONE_IN_FLIGHT);
        let first = doubling.ask(1, soon());
        assert_eq!(doubling.begins.recv().await, Some(1));
        let late = doubling.ask(2, Instant::now());
        let in_time = doubling.ask(3, soon());
        doubling.wait_for_waiting(3).await;
        doubling.go.add_permits(2);
        assert_eq!(doubling.begins.recv().await, Some(1));
        assert_eq!(first.await.expect("ran"), Ok(2));
        assert_eq!(late.await.expect("ran"), Err(BatchError::Late));
        assert_eq!(in_time.await.expect("ran"), Ok(6));
    }

    #[tokio::test]
    async fn the_weight_of_waiting_requests_is_limited() {
        let mut doubling = Doubling::start(ONE_IN_FLIGHT);
        let first = doubling.ask(1, soon());
        assert_eq!(doubling.begins.recv().await, Some(1));
        let rejected = doubling.batcher.ask(2, WAITING_BYTES_MAX, soon()).await;
        assert_eq!(rejected, Err(BatchError::Full));
        doubling.go.add_permits(1);
        assert_eq!(first.await.expect("ran"), Ok(2));
    }

    #[tokio::test]
    async fn the_number_of_waiting_requests_is_limited() {
        let mut doubling = Doubling::start(BatchLimits { waiting_max: 2, ..ONE_IN_FLIGHT });
        let first = doubling.ask(1, soon());
        assert_eq!(doubling.begins.recv().await, Some(1));
        let second = doubling.ask(2, soon());
        doubling.wait_for_waiting(2).await;
        let rejected = doubling.batcher.ask(3, 0, soon()).now_or_never();
        assert_eq!(rejected, Some(Err(BatchError::Full)));
        doubling.go.add_permits(3);
        assert_eq!(first.await.expect("ran"), Ok(2));
        assert_eq!(second.await.expect("ran"), Ok(4));
        assert_eq!(doubling.batcher.ask(3, 0, soon()).await, Ok(6), "the queue has space again");
    }

    #[tokio::test]
    async fn callers_that_have_given_up_free_their_queue_slots() {
        let mut doubling = Doubling::start(BatchLimits { waiting_max: 2, ..ONE_IN_FLIGHT });
        let _first = doubling.ask(1, soon());
        assert_eq!(doubling.begins.recv().await, Some(1));
        for _ in 0..10 {
            assert_eq!(doubling.batcher.ask(2, 0, soon()).now_or_never(), None);
        }
        let last = doubling.ask(3, soon());
        doubling.go.add_permits(2);
        assert_eq!(last.await.expect("ran"), Ok(6));
    }

    #[tokio::test(start_paused = true)]
    async fn requests_are_collected_into_batches_except_after_an_idle_period() {
        let limits = BatchLimits { gather: Duration::from_millis(40), ..ONE_IN_FLIGHT };
        let batcher =
            Batcher::start(
                limits,
                |batch: Vec<()>, _| async move { vec![batch.len(); batch.len()] },
            );
        let began = Instant::now();
        // Sends a request at `ms`. Returns the time of the response and the size of the batch.
        let ask = async |ms| {
            tokio::time::sleep_until(began + Duration::from_millis(ms)).await;
            let size = batcher.ask((), 0, soon()).await.expect("a response");
            (began.elapsed().as_millis(), size)
        };
        let responses = futures::future::join_all([0, 5, 30, 50, 60, 200].map(&ask)).await;
        assert_eq!(responses, [(0, 1), (40, 2), (40, 2), (80, 2), (80, 2), (200, 1)]);
        let many = futures::future::join_all((0..GATHERED_ENOUGH).map(|_| ask(201))).await;
        assert_eq!(many, [(201, GATHERED_ENOUGH); GATHERED_ENOUGH]);
    }

    #[tokio::test]
    async fn a_panic_fails_only_its_own_batch() {
        let batcher = Batcher::start(ONE_IN_FLIGHT, |batch: Vec<u32>, _| async move {
            assert!(!batch.contains(&13), "a bug");
            batch
        });
        assert_eq!(batcher.ask(1, 0, soon()).await, Ok(1));
        assert_eq!(batcher.ask(13, 0, soon()).await, Err(BatchError::Stopped));
        assert_eq!(batcher.ask(2, 0, soon()).await, Ok(2));
    }

    #[tokio::test]
    async fn a_batch_is_full_at_its_maximum_weight() {
        let limits = BatchLimits { bytes: 3 * REQUEST_BYTES, ..ONE_IN_FLIGHT };
        let mut doubling = Doubling::start(limits);
        let first = doubling.ask(1, soon());
        assert_eq!(doubling.begins.recv().await, Some(1));
        let others: Vec<_> = (2..7).map(|q| doubling.ask(q, soon())).collect();
        doubling.wait_for_waiting(6).await;
        doubling.go.add_permits(3);
        assert_eq!(doubling.begins.recv().await, Some(3));
        assert_eq!(doubling.begins.recv().await, Some(2));
        assert_eq!(first.await.expect("ran"), Ok(2));
        for other in others {
            other.await.expect("ran").expect("a response");
        }
    }
}
