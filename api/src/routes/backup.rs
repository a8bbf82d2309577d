//! Handler for `GET /v1/backup`.

use std::convert::Infallible;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use futures::stream::unfold;
use roster_wire::query::ReadParams;
use roster_world as world;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};

use crate::error::ApiError;
use crate::http::access::Subject;
use crate::http::query::Query;
use crate::http::response::{ApiResponse, HandlerResult};
use crate::route::{Routes, routes};
use crate::state::Api;

#[cfg(feature = "openapi")]
use crate::openapi::rejections::{READ, Rejected};

/// The maximum number of pieces of the response body, each of about 100 KiB, that are buffered for
/// a slow client.
const PIECES_AHEAD: usize = 8;

/// The ratio of a backup's wall-clock time to its CPU time. The backup thread sleeps between writes
/// to maintain this ratio, which limits the thread to 17 % of one core.
const SLOWDOWN: u32 = 6;

/// The niceness of the thread that writes a backup. Requests get the CPU first, and the backup gets
/// about a tenth of a contended core.
const NICE: i32 = 10;

/// The maximum delay that a throttled backup tries to make up for. A backup that is behind schedule
/// catches up by sleeping less. Without this limit, a long delay caused by a slow client would let
/// the backup run unthrottled afterwards.
const CATCH_UP_MAX: Duration = Duration::from_millis(500);

pub(super) fn routes() -> Routes {
    routes! {
        GET "/v1/backup" => read;
    }
}

/// Returns a backup: the whole state as one file, from which `roster serve --restore` creates a new
/// cluster. It contains digests of the tokens, but no secrets.
///
/// A node sends one backup at a time. Request it from a follower to avoid extra load on the leader.
/// `roster backup` does this, and also verifies the file.
#[cfg_attr(feature = "openapi", utoipa::path(
    get,
    path = "/v1/backup",
    operation_id = "readBackup",
    tag = "cluster",
    params(ReadParams),
    responses(
        (
            status = 200,
            description = "The backup file. It ends with a checksum of all preceding bytes.",
            body = String,
            content_type = "application/octet-stream",
        ),
        Rejected::<{ READ }>,
    ),
))]
async fn read(api: Api, Query(reading): Query<ReadParams>) -> HandlerResult {
    let version = api.read(Subject::Backup, reading).await?;
    let slot = api.backup_slot.clone().try_acquire_owned();
    let slot = slot.map_err(|_| ApiError::backup_is_running())?;
    let revision = version.revision();
    let traffic = api.options.traffic.clone();
    let registry = api.registry.clone();
    let (sender, pieces) = mpsc::channel(PIECES_AHEAD);
    // The backup thread ends early if the client closes the connection, since its writes fail.
    let write = async move {
        let (encoded, to_pace) = mpsc::channel(1);
        let (written, is_sent) =
            tokio::join!(registry.send_backup(encoded, &version), pace(to_pace, &sender));
        if written.is_ok() && is_sent {
            traffic.served_backup();
        }
        drop(slot);
    };
    let started = world::thread("backup", NICE, write).map(drop);
    started.map_err(|e| ApiError::not_ready(format!("cannot start a thread: {e}")))?;
    let pieces = unfold(pieces, |mut pieces| async move {
        let piece = pieces.recv().await?;
        Some((Ok::<_, Infallible>(piece), pieces))
    });
    Ok(ApiResponse::file(Body::from_stream(pieces)).at(revision))
}

/// Forwards the encoded pieces of a backup to the client, and sleeps before each one to limit this
/// thread's CPU use (see [`SLOWDOWN`]). Returns false if the client has disconnected.
async fn pace(mut pieces: mpsc::Receiver<Bytes>, client: &mpsc::Sender<Bytes>) -> bool {
    let mut used_before = Duration::ZERO;
    let mut due = Instant::now();
    while let Some(piece) = pieces.recv().await {
        let used = world::thread_cpu_time();
        due += due.elapsed().saturating_sub(CATCH_UP_MAX);
        due += (used - used_before) * SLOWDOWN;
        used_before = used;
        sleep_until(due).await;
        if client.send(piece).await.is_err() {
            return false;
        }
    }
    true
}
