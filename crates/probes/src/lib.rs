//! The places at which the fuzzer looks into a node, or steers it (docs/internals/simulation.md).
//!
//! - [`sometimes!`] marks a rare state, so that the fuzzer can tell which ones it never reaches.
//! - [`limit!`] lets it shrink a limit, so that a small run has full queues and split batches.
//! - [`level!`] lets it run a node as a later release.
//! - [`may_stall!`] lets it hold up a task, as a thread that gets no CPU.
//! - [`observe!`] shows it an event, for its checks.
//!
//! Without the feature `simulation`, which only the tests switch on, they leave no code behind. With
//! it, they do nothing on a thread without a probe.

#[cfg(feature = "simulation")]
pub mod simulation;

/// Marks a rare state: `sometimes!("a watcher was closed as lagging")`, or with a condition in front
/// of the text. The condition must have no effects. A text belongs to one place.
#[macro_export]
macro_rules! sometimes {
    ($text:literal) => {
        $crate::sometimes!(true, $text)
    };
    ($condition:expr, $text:literal) => {
        $crate::simulated_or!(
            if $condition {
                $crate::simulation::reach($crate::mark!($text))
            },
            {
                let _ = || -> bool { $condition };
            }
        )
    };
}

/// Returns a limit of a queue, a batch or a cache. In a simulation it may be 1, 2 or 3 instead, the
/// same for the whole run wherever this expression is written.
#[macro_export]
macro_rules! limit {
    ($limit:expr) => {
        $crate::simulated_or!($crate::simulation::limit(stringify!($limit), $limit), $limit)
    };
}

/// Returns the level of the binary. In a simulation it may be higher, as that of a later release.
#[macro_export]
macro_rules! cluster_version {
    ($cluster_version:expr) => {
        $crate::simulated_or!(
            $cluster_version + $crate::simulation::versions_ahead(),
            $cluster_version
        )
    };
}

/// Marks a place in async code at which a simulation may hold the task up, while the node's other
/// tasks go on. The text says what has stood still, and counts as a [`sometimes!`].
#[macro_export]
macro_rules! may_stall {
    ($text:literal) => {
        $crate::simulated_or!($crate::simulation::stall($crate::mark!($text)).await, ())
    };
}

/// Shows a value to the checks of a simulation, which recognize it by its type. The expression is
/// not evaluated elsewhere.
#[macro_export]
macro_rules! observe {
    ($event:expr) => {
        $crate::simulated_or!($crate::simulation::observe(|| $event), {
            let _ = || $event;
        })
    };
}

#[cfg(feature = "simulation")]
#[doc(hidden)]
#[macro_export]
macro_rules! simulated_or {
    ($simulated:expr, $plain:expr) => {
        $simulated
    };
}

#[cfg(not(feature = "simulation"))]
#[doc(hidden)]
#[macro_export]
macro_rules! simulated_or {
    ($simulated:expr, $plain:expr) => {
        $plain
    };
}
