//! Measurements of the disk and of applying entries, for metrics and quotas.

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

/// Histogram buckets for the duration of writing one snapshot, in nanoseconds. They are large
/// because a snapshot is synced in small pieces, so that it does not delay the Raft log's fsyncs.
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
    reason = "neither the state nor the order of entries depends on it"
)]
impl Stopwatch {
    pub fn start() -> Self {
        Self(Instant::now())
    }

    pub fn elapsed(self) -> Duration {
        self.0.elapsed()
    }
}

/// Measurements of applying entries.
#[derive(Debug)]
pub struct ApplyMeasures {
    /// The duration of each batch, in nanoseconds.
    pub times: Histogram,
    /// The number of entries in each batch.
    pub entries: Histogram,
    /// The total duration of each token's large writes.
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
    /// Returns the total duration of a token's large writes.
    pub fn time_of(&self, token: &TokenName) -> Duration {
        self.by_token.lock().get(token).copied().unwrap_or_default()
    }

    /// Records a large write, and forgets the tokens that are no longer in `access`.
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
    /// The duration of writing each snapshot, in nanoseconds.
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

    /// The size of all snapshots that this node wrote since the start, in bytes.
    pub fn written_bytes(&self) -> u64 {
        self.written_bytes.load(Ordering::Relaxed)
    }

    /// The number of snapshots from a leader that this node has installed since it started.
    pub fn installed(&self) -> u64 {
        self.installed.load(Ordering::Relaxed)
    }
}

/// Creates a histogram for the nanoseconds from queueing a Raft log append or a vote until it is
/// durable.
pub(super) fn log_times() -> Histogram {
    Histogram::new(LOG_BOUNDS)
}
