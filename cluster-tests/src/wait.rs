//! Waits for conditions, with a deadline and a message that names the missing condition.

use std::fmt::Display;
use std::time::Duration;

use tokio::time::{Instant, sleep};

/// Interval between two probes.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Maximum interval between two probes. A long wait probes less often, to put less load on the
/// nodes.
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Probes until `probe` returns `Ok`, and returns its value; panics with the last `Err` after
/// `limit`.
pub async fn until<T, E: Display>(
    what: &str,
    limit: Duration,
    mut probe: impl AsyncFnMut() -> Result<T, E>,
) -> T {
    let begun = Instant::now();
    loop {
        match probe().await {
            Ok(found) => return found,
            Err(why) if begun.elapsed() >= limit => {
                panic!("timed out after {limit:?} waiting until {what}: {why}")
            }
            Err(_) => sleep((begun.elapsed() / 5).clamp(POLL_INTERVAL, MAX_POLL_INTERVAL)).await,
        }
    }
}

/// Probes during all of `span`, at least once; panics at the first `Err`.
pub async fn holds_throughout<E: Display>(
    what: &str,
    span: Duration,
    mut probe: impl AsyncFnMut() -> Result<(), E>,
) {
    let begun = Instant::now();
    loop {
        if let Err(why) = probe().await {
            panic!("condition failed after {:?}: {what}: {why}", begun.elapsed());
        }
        if begun.elapsed() >= span {
            return;
        }
        sleep(POLL_INTERVAL).await;
    }
}
