//! Counters that exist only for a node's metrics. Each update is a relaxed atomic addition.

use std::sync::atomic::{AtomicU64, Ordering};

use roster_api::registry::Unavailable;
use roster_registry::command::Outcome;

/// Counts of client writes by result, since the process started.
#[derive(Debug, Default)]
pub struct Counts {
    proposals: [AtomicU64; PROPOSAL_RESULTS.len()],
}

/// Values of the `result` label, in the order of [`result_index`].
const PROPOSAL_RESULTS: [&str; 10] = [
    "decided",
    "rejected",
    "no-leader",
    "not-ready",
    "overloaded",
    "read-only",
    "unknown",
    "timeout",
    "too-large",
    "needs-upgrade",
];

fn result_index(response: &Result<Outcome, Unavailable>) -> usize {
    match response {
        Ok(outcome) if outcome.result.is_ok() => 0,
        Ok(_) => 1,
        Err(Unavailable::NoLeader(_)) => 2,
        Err(Unavailable::NotReady(_)) => 3,
        Err(Unavailable::Overloaded(_)) => 4,
        Err(Unavailable::ReadOnly(_)) => 5,
        Err(Unavailable::Unknown(_)) => 6,
        Err(Unavailable::Timeout(_)) => 7,
        Err(Unavailable::TooLarge(_)) => 8,
        Err(Unavailable::NeedsUpgrade(_)) => 9,
    }
}

impl Counts {
    /// Counts the outcome of a client's write.
    pub fn count_proposal(&self, response: &Result<Outcome, Unavailable>) {
        self.proposals[result_index(response)].fetch_add(1, Ordering::Relaxed);
    }

    /// Returns each value of the `result` label with the number of client writes that had this
    /// result.
    pub fn proposals(&self) -> impl Iterator<Item = (&'static str, u64)> + '_ {
        let counts = self.proposals.iter().map(|count| count.load(Ordering::Relaxed));
        PROPOSAL_RESULTS.into_iter().zip(counts)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use roster_registry::command::{Rejection, Reply};
    use roster_registry::names::Revision;

    use super::*;

    #[test]
    fn each_result_of_a_proposal_has_its_own_label() {
        let decided = |result| Ok(Outcome { revision: Revision(1), result });
        let cases = [
            (decided(Ok(Reply::Done)), "decided"),
            (decided(Err(Rejection::KeyReused)), "rejected"),
            (Err(Unavailable::NoLeader(String::new())), "no-leader"),
            (Err(Unavailable::NotReady(String::new())), "not-ready"),
            (Err(Unavailable::Overloaded(String::new())), "overloaded"),
            (Err(Unavailable::ReadOnly(String::new())), "read-only"),
            (Err(Unavailable::Unknown(String::new())), "unknown"),
            (Err(Unavailable::Timeout(Duration::ZERO)), "timeout"),
        ];
        for (result, label) in cases {
            assert_eq!(PROPOSAL_RESULTS[result_index(&result)], label);
        }
    }
}
