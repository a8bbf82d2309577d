//! Tracks recent elections, to raise an alarm if they are frequent. Nodes include the list of
//! recent elections in their status responses. Otherwise, the list would be lost when leaders crash
//! one after another.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use roster_api::registry::Alarm;
use roster_world::wall_ms;
use tokio::time::Instant;

/// The `frequent-elections` alarm is raised if this many elections happen in the time window
/// [`WITHIN`].
const TOO_MANY: usize = 5;
const WITHIN: Duration = Duration::from_secs(5 * 60);

/// The times of the last [`TOO_MANY`] successful elections, keyed by term.
#[derive(Debug, Default)]
pub struct RecentElections(Mutex<BTreeMap<u64, Instant>>);

impl RecentElections {
    /// Records the election for `term`, unless it is already recorded. `ago` is the time that has
    /// passed since the election.
    pub fn record(&self, term: u64, ago: Duration) {
        let Some(at) = Instant::now().checked_sub(ago) else { return };
        let mut elections = self.0.lock();
        elections.entry(term).or_insert(at);
        if elections.len() > TOO_MANY {
            elections.pop_first();
        }
    }

    /// Returns the term and the age of each recorded election, oldest first. Ages are used instead
    /// of timestamps so that they can be compared between nodes whose clocks differ.
    pub fn ages(&self) -> Vec<(u64, Duration)> {
        self.0.lock().iter().map(|(term, at)| (*term, at.elapsed())).collect()
    }

    pub fn alarm(&self) -> Option<Alarm> {
        let [(_, oldest), ..] = <[_; TOO_MANY]>::try_from(self.ages()).ok()?;
        (oldest < WITHIN).then(|| {
            let detail = format!(
                "the cluster has elected a leader {TOO_MANY} times within {} minutes, and writes \
                 wait or fail during each election. Unless an operator caused this, look for \
                 crashes, slow disks, CPU starvation and packet loss in the logs of the nodes",
                WITHIN.as_secs() / 60
            );
            let since_ms = wall_ms().saturating_sub(oldest.as_millis() as u64);
            Alarm::new("frequent-elections", since_ms, detail)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_alarm_needs_five_different_elections_within_five_minutes() {
        let elections = RecentElections::default();
        elections.record(1, WITHIN);
        for term in [2, 3, 4, 5, 5, 1] {
            elections.record(term, Duration::ZERO);
            assert!(elections.alarm().is_none(), "after term {term}");
        }
        elections.record(6, Duration::ZERO);
        assert!(elections.alarm().is_some());
        // Another node has not heard of the last one yet.
        elections.record(1, WITHIN);
        assert!(elections.alarm().is_some());
    }
}
