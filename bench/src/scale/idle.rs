//! Waits until the servers are idle, so that earlier work does not count towards a measurement.

use std::time::{Duration, Instant};

use tokio::time::sleep;

use crate::servers::Servers;

/// Time to wait before memory is measured, so that the nodes' allocators can return unused memory
/// to the system.
const SETTLE_TIME: Duration = Duration::from_secs(3);

/// CPU usage, in cores, below which the servers count as idle. Applies to all servers together,
/// averaged over `REST_SAMPLE_TIME`. Three idle nodes use a few hundredths of a core, and several
/// times as much in a debug build.
const CORES_AT_REST: f64 = if cfg!(debug_assertions) { 0.6 } else { 0.15 };
const REST_SAMPLE_TIME: Duration = Duration::from_millis(400);
const REST_WITHIN: Duration = Duration::from_secs(60);

/// Returns the resident memory of each node after a quiet period.
pub async fn memory_when_idle(servers: &Servers) -> Vec<u64> {
    sleep(SETTLE_TIME).await;
    servers.memory()
}

/// Waits until the servers are idle, or until [`REST_WITHIN`] has elapsed. This keeps the CPU time
/// of earlier work, such as a snapshot triggered by registrations, out of the next measurement.
pub async fn wait_until_idle(servers: &Servers) {
    let begun = Instant::now();
    while begun.elapsed() < REST_WITHIN {
        let busy = servers.cpu_seconds();
        let since = Instant::now();
        sleep(REST_SAMPLE_TIME).await;
        let cores = (servers.cpu_seconds() - busy) / since.elapsed().as_secs_f64();
        if cores < CORES_AT_REST {
            return;
        }
    }
}
