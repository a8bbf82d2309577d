//! `GET /v1/backup`

use std::convert::Infallible;
use std::io::{self, BufWriter, Write};
use std::thread;
use std::time::{Duration, Instant};

use axum::body::Body;
use bytes::Bytes;
use futures::stream::unfold;
use roster_storage::disk::write_backup;
use rustix::time::{ClockId, clock_gettime};
use tokio::sync::mpsc;

use crate::access::Subject;
use crate::answer::{Answer, HandlerResult};
use crate::error::ApiError;
use crate::extract::{Params, Reading};
use crate::openapi::refusals::{RATE_LIMITED, READ, Refused};
use crate::state::Api;

/// The size of most pieces in which a backup is sent.
const PIECE_BYTES: usize = 64 * 1024;

/// The maximum number of pieces buffered for a slow reader.
const PIECES_AHEAD: usize = 16;

/// A backup pauses, so that it takes this many times its CPU time. It thus uses 17 % of one core.
const SLOWDOWN: u32 = 6;

/// The niceness of the thread that writes a backup. Requests get the CPU first, and the backup gets
/// about a tenth of a contended core.
const NICE: i32 = 10;

/// A backup that was held up, such as by a slow reader, shortens its pauses by at most this time.
const CATCH_UP_MAX: Duration = Duration::from_millis(500);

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
    params(Reading),
    responses(
        (
            status = 200,
            description = "The file. It ends with a checksum of all bytes before.",
            body = String,
            content_type = "application/octet-stream",
        ),
        Refused::<{ READ | RATE_LIMITED }>,
    ),
)]
pub(super) async fn read(api: Api, mut params: Params) -> HandlerResult {
    let reading = params.reading()?;
    params.end()?;
    let version = api.read(Subject::Backup, reading).await?;
    let slot = api.backup_slot.clone().try_acquire_owned();
    let slot = slot.map_err(|_| ApiError::backup_is_running())?;
    let (revision, traffic) = (version.revision(), api.options.traffic.clone());
    let (sender, pieces) = mpsc::channel(PIECES_AHEAD);
    // Ends early if the client closes the connection.
    let write = move || {
        // On Linux this affects only this thread. If it fails, the priority stays normal.
        let _ = rustix::process::nice(NICE);
        let out = BufWriter::with_capacity(PIECE_BYTES, Pieces::new(sender));
        if write_backup(out, &version).is_ok() {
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

/// A writer whose output is received in pieces. It pauses before each, see [`SLOWDOWN`].
struct Pieces {
    sender: mpsc::Sender<Bytes>,
    /// The CPU time of the writing thread until the last piece.
    used: Duration,
    /// The time at which the pause before the last piece was to end.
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
