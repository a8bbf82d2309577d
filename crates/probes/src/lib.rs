//! Instrumentation macros through which the fuzzer observes and steers a node
//! (docs/internals/simulation.md).
//!
//! - [`sometimes!`] marks a rare state, so that the fuzzer can report the states it never reaches.
//! - [`limit!`] lets the fuzzer shrink a limit, so that even a small run fills queues and splits
//!   batches.
//! - [`cluster_version!`] lets the fuzzer run a node as if it were a later release.
//! - [`may_stall!`] lets the fuzzer pause a task, as if its thread were starved of CPU.
//! - [`observe!`] reports an event to the fuzzer's invariant checks.
//!
//! The macros compile to nothing unless the `simulation` feature is enabled, which only tests do.
//! Even with the feature, they do nothing on a thread that has no probe installed.

#[cfg(feature = "simulation")]
pub mod simulation;

/// Marks a rare state that the fuzzer should reach: `sometimes!("a watcher was closed as
/// lagging")`. An optional condition, which must have no side effects, may precede the label. Each
/// label must be unique in the code base.
#[macro_export]
macro_rules! sometimes {
    ($label:literal) => {
        $crate::sometimes!(true, $label)
    };
    ($condition:expr, $label:literal) => {
        $crate::simulated_or!(
            if $condition {
                $crate::simulation::reach($crate::mark!($label))
            },
            {
                let _ = || -> bool { $condition };
            }
        )
    };
}

/// Marks a size limit for a queue, batch or cache. Normally, the macro returns its argument
/// unchanged.
///
/// A simulation may shrink the limit to 1, 2 or 3 for a whole run. Call sites that pass the same
/// expression get the same reduced limit.
#[macro_export]
macro_rules! limit {
    ($limit:expr) => {
        $crate::simulated_or!($crate::simulation::limit(stringify!($limit), $limit), $limit)
    };
}

/// Takes the highest cluster version that this binary supports, and normally returns it unchanged.
/// A simulation can make the macro return a higher version, to imitate a later release.
#[macro_export]
macro_rules! cluster_version {
    ($cluster_version:expr) => {
        $crate::simulated_or!(
            $cluster_version + $crate::simulation::versions_ahead(),
            $cluster_version
        )
    };
}

/// Marks a point in async code where a simulation may pause the task while the node's other tasks
/// keep running. The argument is a label that describes the paused operation. As with
/// [`sometimes!`], the fuzzer reports the labels of any points that were never reached.
#[macro_export]
macro_rules! may_stall {
    ($label:literal) => {
        $crate::simulated_or!($crate::simulation::stall($crate::mark!($label)).await, ())
    };
}

/// Reports a value to the simulation's invariant checks, which recognize it by its type. Outside a
/// simulation, the expression is not evaluated.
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
