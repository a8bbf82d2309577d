//! Suppresses duplicate warnings from an operation that is retried until it succeeds.

use std::time::{Duration, Instant};

/// Time without a recurrence after which a problem counts as solved. If the problem recurs later,
/// it is logged again.
const SOLVED_AFTER: Duration = Duration::from_secs(60);

/// Logs a warning once, even if every retry of an operation reports the same problem.
#[derive(Debug, Default)]
pub struct RepeatedProblem(Option<(String, Instant)>);

impl RepeatedProblem {
    /// Logs `problem` as a warning, unless it repeats the previous report within [`SOLVED_AFTER`].
    pub fn report(&mut self, problem: String) {
        if self.is_new(&problem) {
            tracing::warn!("{problem}");
        }
        self.0 = Some((problem, Instant::now()));
    }

    fn is_new(&self, problem: &str) -> bool {
        self.recent().is_none_or(|known| known != problem)
    }

    /// Returns the last problem if it was reported within the last [`SOLVED_AFTER`].
    pub fn recent(&self) -> Option<&str> {
        let recent = self.0.as_ref().filter(|(_, at)| at.elapsed() < SOLVED_AFTER);
        recent.map(|(problem, _)| problem.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_problem_is_new_until_it_comes_back() {
        let mut problem = RepeatedProblem::default();
        assert!(problem.is_new("no space"));
        problem.report("no space".into());
        assert!(!problem.is_new("no space"));
        assert!(problem.is_new("no answer"));
    }
}
