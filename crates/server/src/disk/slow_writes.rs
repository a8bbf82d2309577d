//! Warns when the disk is too slow for elections. An election needs two consecutive writes to the
//! Raft log: the candidate stores its vote, then a voter does. Both must finish before another node
//! times out and starts a new election.

use std::path::PathBuf;
use std::time::Duration;

use roster_registry::histogram::Distribution;
use roster_storage::disk::LogStore;
use tokio::time::sleep;

const CHECK_EVERY: Duration = Duration::from_secs(5);

/// Minimum number of Raft log writes needed to compute an average write duration, so that a single
/// slow write does not cause a warning. The computation is postponed until this many new writes
/// have accumulated.
const WRITES_MIN: u64 = 3;

/// Monitors the duration of Raft log writes until the node stops, and logs a warning if the disk is
/// too slow for elections. `election` is the shortest election timeout.
pub async fn report(log: LogStore, data_dir: PathBuf, election: Duration) {
    let mut write_speed = WriteSpeed::default();
    loop {
        sleep(CHECK_EVERY).await;
        match write_speed.measure(&log.times().read(), election) {
            Some(SpeedChange::Slow(write)) => tracing::warn!(
                "the disk is too slow: a write to the Raft log in {} takes {write:?}. An election \
                 needs two writes in sequence within {election:?}, so the cluster may fail to \
                 elect a leader. Move the data directory to a faster disk, or raise \
                 --election-timeout on all nodes",
                data_dir.display()
            ),
            Some(SpeedChange::Fast(write)) => {
                tracing::info!(
                    "the disk is fast enough again: a write to the Raft log takes {write:?}"
                );
            }
            None => {}
        }
    }
}

/// Reports that the disk has become too slow, or is fast enough again. Carries the average duration
/// of the latest Raft log writes.
#[derive(Debug, PartialEq, Eq)]
enum SpeedChange {
    Slow(Duration),
    Fast(Duration),
}

#[derive(Debug, Default)]
struct WriteSpeed {
    writes: u64,
    nanoseconds: u64,
    slow: bool,
}

impl WriteSpeed {
    /// Computes the average write duration since the last evaluation. Returns a [`SpeedChange`] if
    /// the disk has become too slow or has recovered. `all` holds the durations of all writes since
    /// startup, in nanoseconds.
    fn measure(&mut self, all: &Distribution, election: Duration) -> Option<SpeedChange> {
        let writes = all.counts.iter().map(|(_, count)| count).sum::<u64>();
        let new_writes = writes - self.writes;
        if new_writes < WRITES_MIN {
            return None;
        }
        let mean = Duration::from_nanos((all.sum - self.nanoseconds) / new_writes);
        self.writes = writes;
        self.nanoseconds = all.sum;
        // The threshold for "fast again" is lower than the one for "too slow", so that a borderline
        // disk does not flap between the two.
        let changed = if self.slow { mean * 4 < election } else { mean * 2 > election };
        if !changed {
            return None;
        }
        self.slow = !self.slow;
        // Rounded to milliseconds for the log.
        let write = Duration::from_millis(mean.as_millis() as u64);
        Some(if self.slow { SpeedChange::Slow(write) } else { SpeedChange::Fast(write) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ELECTION: Duration = Duration::from_millis(400);

    #[test]
    fn a_disk_that_needs_half_an_election_timeout_per_write_is_reported_once() {
        let mut write_speed = WriteSpeed::default();
        let mut all = Distribution { sum: 0, counts: vec![(None, 0)] };
        let mut after = |writes: u64, each_ms: u64| {
            all.sum += writes * each_ms * 1_000_000;
            all.counts[0].1 += writes;
            write_speed.measure(&all, ELECTION)
        };
        assert_eq!(after(0, 0), None, "nothing was written");
        assert_eq!(after(1, 500), None, "one write is too few");
        assert_eq!(after(1_000, 3), None);
        assert_eq!(after(10, 300), Some(SpeedChange::Slow(Duration::from_millis(300))));
        assert_eq!(after(10, 300), None, "it was already reported");
        assert_eq!(after(0, 0), None, "nothing was written");
        assert_eq!(after(10, 150), None, "not well below");
        assert_eq!(after(10, 20), Some(SpeedChange::Fast(Duration::from_millis(20))));
    }
}
