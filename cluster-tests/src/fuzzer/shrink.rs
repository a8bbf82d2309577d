//! Shrinks a failing run to a smaller one that fails in the same way.

use super::{Case, Outcome, run};

/// Shrinks a failing case by trying to skip each of its parts in turn. A part stays skipped if the
/// same invariant still fails without it. Calls the `progress` callback with each smaller case, and
/// returns the smallest case with its outcome.
pub fn shrink(mut case: Case, mut outcome: Outcome, progress: impl Fn(&Case)) -> (Case, Outcome) {
    let invariant = |outcome: &Outcome| {
        let failure = outcome.run.failure.as_ref()?;
        // A message that names no invariant may contain revisions or times, which vary between
        // runs.
        let head = failure.split(':').next()?;
        Some(if head.contains(' ') { head.replace(char::is_numeric, "") } else { head.into() })
    };
    // Try whole rounds before individual faults. Go from earliest to latest, because the last part
    // to start is the most likely cause.
    let (rounds, others): (Vec<_>, Vec<_>) =
        outcome.parts.iter().cloned().partition(|part| part.starts_with("round"));
    for part in rounds.into_iter().chain(others) {
        if !outcome.parts.contains(&part) {
            continue;
        }
        let mut smaller = case.clone();
        smaller.without.insert(part);
        let tried = run(&smaller);
        if invariant(&tried) == invariant(&outcome) && tried.parts.len() < outcome.parts.len() {
            progress(&smaller);
            case = smaller;
            outcome = tried;
        }
    }
    (case, outcome)
}
