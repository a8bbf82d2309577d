//! Accepts TCP connections on a port and enforces connection limits. The limits prevent one client
//! from locking out the others. They also prevent a client from delaying heartbeats and health
//! checks, which run on the same thread.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use bytes::Bytes;
use hyper::server::conn::http1;
use hyper::service::{Service, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use parking_lot::Mutex;
use prometheus_client::metrics::gauge::Gauge;
use roster_util::limit_use::LimitUse;
use roster_world::{Listener, Socket};
use rustix::process::{Resource, getrlimit};
use tokio::task::yield_now;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::metrics::{GaugeGuard, Metrics};
use crate::tasks::Tasks;

/// Each listening port may use at most `1 / FILE_PARTS` of the process's file descriptor limit. The
/// same cap applies to each tenant's health checks.
const FILE_PARTS: u64 = 4;

/// Delay before retrying after a socket error, such as running out of file descriptors.
pub(crate) const RETRY_AFTER: Duration = Duration::from_millis(200);

/// Idle timeout for HTTP connections. It is longer than the idle timeouts that clients use.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10 * 60);

/// How long a client may stall without reading its response.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum size of the request line and headers.
const HEAD_BYTES_MAX: usize = 32 * 1024;

/// Limit on the total size of the responses that clients have not read yet. Identical responses are
/// counted once. When the limit is reached, new large responses are rejected.
const OUTBOX_BYTES_MAX: usize = 256 << 20;

/// Responses up to this size are exempt from [`OUTBOX_BYTES_MAX`].
const SMALL_RESPONSE_BYTES: usize = 128 << 10;

/// Limits the memory used by large responses that clients have not read yet. Identical responses
/// share one buffer.
#[derive(Default)]
pub(crate) struct Outbox(Arc<Mutex<Vec<UnreadBody>>>);

struct UnreadBody {
    body: Bytes,
    /// Number of responses that are being sent from this buffer.
    responses: usize,
}

/// A guard that keeps an [`UnreadBody`] alive for one response. The guard is dropped when the last
/// byte of the response has been sent.
struct BodyGuard {
    unread: Arc<Mutex<Vec<UnreadBody>>>,
    body: Bytes,
}

impl Outbox {
    /// Returns the body to send, or `None` if the outbox is full.
    pub fn admit(&self, body: Bytes) -> Option<Bytes> {
        if body.len() <= SMALL_RESPONSE_BYTES {
            return Some(body);
        }
        let mut unread = self.0.lock();
        let same = unread.iter_mut().find(|it| is_same_buffer(&it.body, &body) || it.body == body);
        let body = if let Some(same) = same {
            same.responses += 1;
            same.body.clone()
        } else if unread.iter().map(|it| it.body.len()).sum::<usize>() < OUTBOX_BYTES_MAX {
            unread.push(UnreadBody { body: body.clone(), responses: 1 });
            body
        } else {
            return None;
        };
        Some(Bytes::from_owner(BodyGuard { unread: self.0.clone(), body }))
    }
}

fn is_same_buffer(one: &[u8], other: &[u8]) -> bool {
    std::ptr::eq(one, other)
}

impl AsRef<[u8]> for BodyGuard {
    fn as_ref(&self) -> &[u8] {
        &self.body
    }
}

impl Drop for BodyGuard {
    fn drop(&mut self) {
        self.unread.lock().retain_mut(|it| {
            if is_same_buffer(&it.body, &self.body) {
                it.responses -= 1;
            }
            it.responses > 0
        });
    }
}

/// Returns `limit`, capped at `1 / FILE_PARTS` of the process's file descriptor limit. The cap
/// applies separately to each listening port, and to the health checks that are registered with
/// each token.
pub(crate) fn share_of_files(limit: u64) -> usize {
    let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    limit.min(files / FILE_PARTS) as usize
}

/// An open connection.
pub(crate) struct Connection {
    pub client: IpAddr,
    /// Whether a request is in progress, and when that last changed.
    activity: Mutex<(bool, Instant)>,
    end: CancellationToken,
}

impl Connection {
    /// Runs a request and marks the connection as busy meanwhile. Idle connections are evicted
    /// before busy ones.
    pub async fn busy_with<T>(&self, request: impl Future<Output = T>) -> T {
        *self.activity.lock() = (true, Instant::now());
        let response = request.await;
        *self.activity.lock() = (false, Instant::now());
        response
    }
}

/// Accepts and serves connections until the agent stops.
///
/// The limit on connections is given with its name in metrics. At the limit, a new connection evicts
/// the longest-idle connection of the client that has the most connections. Rejecting new
/// connections instead would lock out all local processes, because they share one address.
pub(crate) fn accept<F: Future<Output = ()> + Send + 'static>(
    tasks: &Tasks,
    metrics: &Metrics,
    listener: Box<dyn Listener>,
    (name, own_limit): (&'static str, u64),
    serve: impl Fn(Box<dyn Socket>, Arc<Connection>) -> F + Send + 'static,
) {
    let limit = share_of_files(own_limit);
    let count = Arc::new(Gauge::default());
    let port = listener.local_addr().map(|it| it.to_string()).unwrap_or_default();
    let remedy = if (limit as u64) < own_limit {
        "Raise the agent's limit on open files (LimitNOFILE, ulimit -Hn), a quarter of which a \
         port may use"
    } else {
        "Beyond it, connections are closed. Spread the callers over more agents"
    };
    metrics.limits.add(&count, move |count: &Gauge| LimitUse {
        name,
        subject: format!("connections to {port}"),
        used: count.get() as u64,
        max: limit as u64,
        remedy: remedy.into(),
    });
    let connection_tasks = tasks.clone();
    let closed_connections = metrics.closed_connections.clone();
    tasks.spawn(async move {
        let mut open = Vec::<Arc<Connection>>::new();
        loop {
            let Ok((socket, client)) = listener.accept().await else {
                sleep(RETRY_AFTER).await;
                continue;
            };
            if open.len() >= limit.min(2 * count.get() as usize) {
                open.retain(|it| !it.end.is_cancelled());
            }
            if open.len() >= limit {
                close_one(&mut open);
                closed_connections.inc();
            }
            socket.limit_stalls(STALL_TIMEOUT);
            let activity = Mutex::new((false, Instant::now()));
            let end = CancellationToken::new();
            let connection =
                Connection { client: client.ip().to_canonical(), activity, end: end.clone() };
            let connection = Arc::new(connection);
            open.push(connection.clone());
            let served = serve(socket, connection);
            let counted = GaugeGuard::new(&count);
            connection_tasks.spawn(async move {
                let _counted = counted;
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
    let rank =
        |position: &usize| (-counts[&open[*position].client], *open[*position].activity.lock());
    if let Some(position) = (0..open.len()).min_by_key(rank) {
        open.remove(position).end.cancel();
    }
}

/// The client's IP address, stored in the request extensions.
#[derive(Clone, Copy)]
pub(crate) struct ClientAddr(pub IpAddr);

/// Serves HTTP on a connection.
pub(crate) async fn serve_http(
    socket: Box<dyn Socket>,
    connection: Arc<Connection>,
    router: Router,
) {
    let router = TowerToHyperService::new(router);
    let service = service_fn(move |mut request: http::Request<_>| {
        request.extensions_mut().insert(ClientAddr(connection.client));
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
    fn a_full_outbox_still_admits_identical_and_small_responses() {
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
