//! Statistics about disk activity and applied log entries. They are used for metrics and quotas.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use roster_registry::access::Access;
use roster_registry::histogram::Histogram;
use roster_registry::names::TokenName;
use tokio::time::Instant;

const MS: u64 = 1_000_000;

/// Histogram buckets for the duration of one append to the log, in nanoseconds. Disks take from 0.1
/// ms to tens of ms.
const LOG_BOUNDS: &[u64] = &[
    MS / 4,
    MS / 2,
    MS,
    2 * MS,
    4 * MS,
    8 * MS,
    16 * MS,
    32 * MS,
    64 * MS,
    128 * MS,
    256 * MS,
    512 * MS,
    1_024 * MS,
    4_096 * MS,
];

/// Histogram buckets for the duration of applying one batch of entries, in nanoseconds.
const APPLY_BOUNDS: &[u64] = &[
    MS / 50,
    MS / 20,
    MS / 10,
    MS / 4,
    MS / 2,
    MS,
    5 * MS / 2,
    5 * MS,
    10 * MS,
    25 * MS,
    50 * MS,
    100 * MS,
    1_000 * MS,
];

/// Histogram buckets for the number of entries in one batch.
const BATCH_BOUNDS: &[u64] = &[1, 2, 4, 8, 16, 32, 64, 128, 256, 512];

/// Histogram buckets for the duration of writing one snapshot, in nanoseconds. The range extends to
/// minutes because snapshots are deliberately written slowly: they are synced in small pieces to
/// avoid delaying the Raft log's fsyncs.
const SNAPSHOT_BOUNDS: &[u64] = &[
    10 * MS,
    50 * MS,
    100 * MS,
    500 * MS,
    1_000 * MS,
    2_000 * MS,
    5_000 * MS,
    10_000 * MS,
    30_000 * MS,
    60_000 * MS,
    300_000 * MS,
];

/// Measures elapsed time.
#[derive(Clone, Copy, Debug)]
pub(super) struct Stopwatch(Instant);

#[expect(
    clippy::disallowed_methods,
    reason = "measured times affect neither the state nor the order of entries"
)]
impl Stopwatch {
    pub fn start() -> Self {
        Self(Instant::now())
    }

    pub fn elapsed(self) -> Duration {
        self.0.elapsed()
    }
}

/// Metrics about how long the state machine takes to apply log entries, and about batch sizes.
#[derive(Debug)]
pub struct ApplyMeasures {
    /// The duration of each batch, in nanoseconds.
    pub times: Histogram,
    /// The number of entries in each batch.
    pub entries: Histogram,
    /// The total time spent applying large writes (writes that change thousands of records),
    /// grouped by the access token that sent them.
    by_token: Mutex<BTreeMap<TokenName, Duration>>,
}

impl Default for ApplyMeasures {
    fn default() -> Self {
        Self {
            times: Histogram::new(APPLY_BOUNDS),
            entries: Histogram::new(BATCH_BOUNDS),
            by_token: Mutex::default(),
        }
    }
}

impl ApplyMeasures {
    /// Returns the total time spent applying the large writes that were sent with this access
    /// token. A write is large if it changes thousands of records.
    pub fn time_of(&self, token: &TokenName) -> Duration {
        self.by_token.lock().get(token).copied().unwrap_or_default()
    }

    /// Adds the duration of a large write to the total for the token that sent it. Also drops the
    /// totals of tokens that no longer exist.
    pub(super) fn charge(&self, token: TokenName, since: Stopwatch, access: &Access) {
        let mut by_token = self.by_token.lock();
        *by_token.entry(token).or_default() += since.elapsed();
        by_token.retain(|token, _| access.tokens.contains_key(token));
    }

    pub(super) fn applied(&self, entries: usize, since: Stopwatch) {
        self.entries.add(entries as u64);
        self.times.add_time(since.elapsed());
    }
}

/// Measurements of snapshots.
#[derive(Debug)]
pub struct SnapshotMeasures {
    /// How long it took to write each snapshot, in nanoseconds.
    pub times: Histogram,
    written_bytes: AtomicU64,
    installed: AtomicU64,
}

impl Default for SnapshotMeasures {
    fn default() -> Self {
        Self {
            times: Histogram::new(SNAPSHOT_BOUNDS),
            written_bytes: AtomicU64::new(0),
            installed: AtomicU64::new(0),
        }
    }
}

impl SnapshotMeasures {
    pub(super) fn wrote(&self, bytes: u64, since: Stopwatch) {
        self.written_bytes.fetch_add(bytes, Ordering::Relaxed);
        self.times.add_time(since.elapsed());
    }

    pub(super) fn installed_one(&self) {
        self.installed.fetch_add(1, Ordering::Relaxed);
    }

    /// The total size of the snapshots that this node has written since it started, in bytes.
    pub fn written_bytes(&self) -> u64 {
        self.written_bytes.load(Ordering::Relaxed)
    }

    /// The number of snapshots from a leader that this node has installed since it started.
    pub fn installed(&self) -> u64 {
        self.installed.load(Ordering::Relaxed)
    }
}

/// Creates a histogram for the latency of writing Raft log entries and votes, in nanoseconds. The
/// latency is measured from when a write is queued until it is durable.
pub(super) fn log_times() -> Histogram {
    Histogram::new(LOG_BOUNDS)
}
