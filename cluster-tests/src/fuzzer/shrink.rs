//! Makes a failing run smaller.

use super::{Case, Outcome, run};

/// Leaves out one part of a failed case after the other, as long as the same invariant fails.
/// Returns the smallest case with its outcome, and tells `progress` of each step towards it.
pub fn shrink(mut case: Case, mut outcome: Outcome, progress: impl Fn(&Case)) -> (Case, Outcome) {
    let invariant = |outcome: &Outcome| {
        let failure = outcome.run.failure.as_ref()?;
        // A failure that names no invariant may have revisions or times, which differ from run to run.
        let head = failure.split(':').next()?;
        Some(if head.contains(' ') { head.replace(char::is_numeric, "") } else { head.into() })
    };
    // A round goes before its faults, and what began last is the most likely cause.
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
            (case, outcome) = (smaller, tried);
        }
    }
    (case, outcome)
}
