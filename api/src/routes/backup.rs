//! `GET /v1/backup`

use std::convert::Infallible;
use std::io::{self, BufWriter, Write};
use std::thread;
use std::time::{Duration, Instant};

use axum::body::Body;
use bytes::Bytes;
use futures::stream::unfold;
use roster_wire::query::ReadParams;
use rustix::time::{ClockId, clock_gettime};
use tokio::sync::mpsc;
use utoipa_axum::routes;

use crate::error::ApiError;
use crate::http::access::Subject;
use crate::http::answer::{Answer, HandlerResult};
use crate::http::query::Query;
use crate::openapi::refusals::{READ, Refused};
use crate::state::{Api, ApiRouter};

/// The size of the buffer in which a backup is collected and then sent as one piece of the body.
const PIECE_BYTES: usize = 64 * 1024;

/// The maximum number of pieces of the response body (each of about [`PIECE_BYTES`]) that are
/// buffered for a slow client.
const PIECES_AHEAD: usize = 16;

/// The ratio of a backup's duration to its CPU time. The backup thread sleeps between writes to
/// keep this ratio, which limits the thread to 17 % of one core.
const SLOWDOWN: u32 = 6;

/// The niceness of the thread that writes a backup. Requests get the CPU first, and the backup gets
/// about a tenth of a contended core.
const NICE: i32 = 10;

/// The maximum time by which a throttled backup may fall behind its schedule and still catch up by
/// sleeping less. Without this limit, a backup that had waited long for a slow client would then
/// run unthrottled.
const CATCH_UP_MAX: Duration = Duration::from_millis(500);

pub(super) fn router() -> ApiRouter {
    ApiRouter::new().routes(routes!(read))
}

/// Returns a backup: the whole state as one file, from which `roster serve --restore` creates a new
/// cluster. It contains digests of the tokens, but no secrets.
///
/// A node sends one backup at a time. Ask a follower, so that the leader has no extra load. `roster
/// backup` does so, and also checks the file.
#[utoipa::path(
    get,
    path = "/v1/backup",
    operation_id = "readBackup",
    tag = "cluster",
    params(ReadParams),
    responses(
        (
            status = 200,
            description = "The file. It ends with a checksum of all bytes before.",
            body = String,
            content_type = "application/octet-stream",
        ),
        Refused::<{ READ }>,
    ),
)]
async fn read(api: Api, Query(reading): Query<ReadParams>) -> HandlerResult {
    let version = api.read(Subject::Backup, reading).await?;
    let slot = api.backup_slot.clone().try_acquire_owned();
    let slot = slot.map_err(|_| ApiError::backup_is_running())?;
    let (revision, traffic) = (version.revision(), api.options.traffic.clone());
    let registry = api.registry.clone();
    let (sender, pieces) = mpsc::channel(PIECES_AHEAD);
    // The backup thread ends early if the client closes the connection, since its writes fail.
    let write = move || {
        // On Linux, `nice` affects only the calling thread. If the call fails, the backup runs at
        // normal priority.
        let _ = rustix::process::nice(NICE);
        let mut out = BufWriter::with_capacity(PIECE_BYTES, Pieces::new(sender));
        if registry.write_backup(&mut out, &version).is_ok() {
            traffic.served_backup();
        }
        drop(slot);
    };
    let started = thread::Builder::new().name("backup".into()).spawn(write);
    started.map_err(|e| ApiError::not_ready(format!("cannot start a thread: {e}")))?;
    let pieces = unfold(pieces, |mut pieces| async move {
        let piece = pieces.recv().await?;
        Some((Ok::<_, Infallible>(piece), pieces))
    });
    Ok(Answer::file(Body::from_stream(pieces)).at(revision))
}

/// A writer that sends each write through a channel as one piece of the response body. It sleeps
/// before each piece to limit its CPU use, see [`SLOWDOWN`].
struct Pieces {
    sender: mpsc::Sender<Bytes>,
    /// The CPU time that the writing thread had used when it wrote the previous piece.
    used: Duration,
    /// The time at which the previous piece was scheduled to be sent.
    due: Instant,
}

impl Pieces {
    fn new(sender: mpsc::Sender<Bytes>) -> Self {
        Self { sender, used: Duration::ZERO, due: Instant::now() }
    }
}

impl Write for Pieces {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let used = clock_gettime(ClockId::ThreadCPUTime);
        let used = Duration::try_from(used).map_err(io::Error::other)?;
        self.due += self.due.elapsed().saturating_sub(CATCH_UP_MAX);
        self.due += (used - self.used) * SLOWDOWN;
        self.used = used;
        thread::sleep(self.due.saturating_duration_since(Instant::now()));
        let sent = self.sender.blocking_send(Bytes::copy_from_slice(bytes));
        sent.map(|()| bytes.len()).map_err(|_| io::ErrorKind::BrokenPipe.into())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
