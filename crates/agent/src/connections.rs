//! The TCP connections of a port, and their limits. No client can keep another out, or delay the
//! heartbeats and the checks, which run on the same thread.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::task::Poll;
use std::time::Duration;

use axum::Router;
use bytes::Bytes;
use hyper::server::conn::http1;
use hyper::service::{Service, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use parking_lot::Mutex;
use roster_world::{Listener, Socket};
use rustix::process::{Resource, getrlimit};
use tokio::sync::{OwnedMutexGuard, Semaphore};
use tokio::task::yield_now;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::Agent;

/// A port, or the checks of one token, take at most one in this many of the files that the process may open.
const FILE_PARTS: u64 = 4;

/// Pause after a failure of a port, such as a lack of file descriptors.
pub(crate) const RETRY_AFTER: Duration = Duration::from_millis(200);

/// Time for which an HTTP connection may stay open without a request. Longer than clients keep theirs.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10 * 60);

/// Time for which a client may leave a response unread.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// The time from which a step of a task counts as costly.
const COSTLY: Duration = Duration::from_micros(200);

/// Maximum size of a request's head.
const HEAD_BYTES_MAX: usize = 32 * 1024;

/// Size of the different answers that may be on their way, beyond which only small ones are sent.
const OUTBOX_BYTES_MAX: usize = 256 << 20;
const SMALL_RESPONSE_BYTES: usize = 128 << 10;

/// The large responses that clients have not read yet. Equal ones take their memory once.
#[derive(Default)]
pub(crate) struct Outbox(Mutex<Vec<Weak<Bytes>>>);

impl Outbox {
    /// Returns the body to send; `None` if there is no room for it.
    pub fn admit(&self, body: Bytes) -> Option<Bytes> {
        if body.len() <= SMALL_RESPONSE_BYTES {
            return Some(body);
        }
        let mut known = self.0.lock();
        known.retain(|it| it.strong_count() > 0);
        let all = || known.iter().filter_map(Weak::upgrade);
        if let Some(same) = all().find(|it| std::ptr::eq(&it[..], &body[..]) || **it == body) {
            return Some(shared(same));
        }
        if all().map(|it| it.len()).sum::<usize>() >= OUTBOX_BYTES_MAX {
            return None;
        }
        let body = Arc::new(body);
        known.push(Arc::downgrade(&body));
        Some(shared(body))
    }
}

/// Returns bytes that keep this reference until the last of them is sent.
fn shared(body: Arc<Bytes>) -> Bytes {
    struct Owner(Arc<Bytes>);
    impl AsRef<[u8]> for Owner {
        fn as_ref(&self) -> &[u8] {
            &self.0
        }
    }
    Bytes::from_owner(Owner(body))
}

/// Lets costly steps run one at a time, with all other tasks in between.
pub(crate) struct Turns(Semaphore);

impl Turns {
    pub fn new() -> Self {
        Self(Semaphore::new(1))
    }

    pub async fn take(&self) {
        let _turn = self.0.acquire().await;
        yield_now().await;
    }

    /// Runs work whose cost is not known beforehand. After each step that was costly, it waits for a turn.
    pub async fn pace<T>(&self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        loop {
            let step = poll_fn(|context| {
                let began = Instant::now();
                match work.as_mut().poll(context) {
                    Poll::Pending if began.elapsed() > COSTLY => Poll::Ready(None),
                    step => step.map(Some),
                }
            });
            match step.await {
                Some(result) => return result,
                None => self.take().await,
            }
        }
    }
}

/// Lets those with the same key go one at a time.
pub(crate) struct TurnsBy<K>(Mutex<BTreeMap<K, Arc<tokio::sync::Mutex<()>>>>);

impl<K: Ord> TurnsBy<K> {
    pub fn new() -> Self {
        Self(Mutex::default())
    }

    pub async fn take(&self, key: K) -> OwnedMutexGuard<()> {
        let turn = {
            let mut all = self.0.lock();
            all.retain(|_, turn| Arc::strong_count(turn) > 1);
            all.entry(key).or_default().clone()
        };
        turn.lock_owned().await
    }
}

/// Returns `limit`, or less if the process may not open that many files for one purpose.
pub(crate) fn share_of_files(limit: u64) -> usize {
    let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    limit.min(files / FILE_PARTS) as usize
}

/// An open connection.
pub(crate) struct Connection {
    pub client: IpAddr,
    /// Whether it has a request under way, and since when that is so.
    activity: Mutex<(bool, Instant)>,
    end: CancellationToken,
}

impl Connection {
    /// Runs a request. Connections without one are closed first.
    pub async fn busy_with<T>(&self, request: impl Future<Output = T>) -> T {
        *self.activity.lock() = (true, Instant::now());
        let response = request.await;
        *self.activity.lock() = (false, Instant::now());
        response
    }
}

/// Serves each connection until the agent stops. Beyond `limit`, a new one takes the place of the most
/// idle one of the client that has most. Rejecting it would lock out all local programs together, since
/// they have one address.
pub(crate) fn accept<F: Future<Output = ()> + Send + 'static>(
    agent: &Agent,
    listener: Box<dyn Listener>,
    limit: u64,
    serve: impl Fn(Box<dyn Socket>, Arc<Connection>) -> F + Send + 'static,
) {
    let limit = share_of_files(limit);
    let own = agent.clone();
    agent.spawn(async move {
        let mut open = Vec::<Arc<Connection>>::new();
        loop {
            let Ok((socket, client)) = listener.accept().await else {
                sleep(RETRY_AFTER).await;
                continue;
            };
            if open.len() >= limit {
                open.retain(|it| !it.end.is_cancelled());
            }
            if open.len() >= limit {
                close_one(&mut open);
                own.0.counters.closed_connections.inc();
            }
            socket.limit_stalls(STALL_TIMEOUT);
            let activity = Mutex::new((false, Instant::now()));
            let end = CancellationToken::new();
            let connection =
                Connection { client: client.ip().to_canonical(), activity, end: end.clone() };
            let connection = Arc::new(connection);
            open.push(connection.clone());
            let served = serve(socket, connection);
            own.spawn(async move {
                end.run_until_cancelled(served).await;
                end.cancel();
            });
            yield_now().await;
        }
    });
}

fn close_one(open: &mut Vec<Arc<Connection>>) {
    let mut counts = BTreeMap::<_, isize>::new();
    open.iter().for_each(|it| *counts.entry(it.client).or_default() += 1);
    let rank = |place: &usize| (-counts[&open[*place].client], *open[*place].activity.lock());
    if let Some(place) = (0..open.len()).min_by_key(rank) {
        open.remove(place).end.cancel();
    }
}

/// The address from which a request has come. It is among the request's extensions.
#[derive(Clone, Copy)]
pub(crate) struct Caller(pub IpAddr);

/// Serves HTTP on a connection.
pub(crate) async fn serve_http(
    socket: Box<dyn Socket>,
    connection: Arc<Connection>,
    router: Router,
) {
    let router = TowerToHyperService::new(router);
    let service = service_fn(move |mut request: http::Request<_>| {
        request.extensions_mut().insert(Caller(connection.client));
        let connection = connection.clone();
        let response = router.call(request);
        async move { connection.busy_with(response).await }
    });
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(IDLE_TIMEOUT).max_buf_size(HEAD_BYTES_MAX);
    drop(http.serve_connection(TokioIo::new(socket), service).await);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unread_answers_take_bounded_memory_and_keep_no_equal_or_small_one_out() {
        let outbox = Outbox::default();
        let large = Bytes::from(vec![0; OUTBOX_BYTES_MAX]);
        let unread = [outbox.admit(large.clone()), outbox.admit(large.clone())];
        assert!(unread.iter().all(Option::is_some));
        assert!(outbox.admit(large.slice(..SMALL_RESPONSE_BYTES)).is_some());
        assert!(outbox.admit(large.slice(..=SMALL_RESPONSE_BYTES)).is_none());
        drop(unread);
        assert!(outbox.admit(large.slice(..=SMALL_RESPONSE_BYTES)).is_some());
    }
}
