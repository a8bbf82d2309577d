//! Waits for conditions, with a timeout and a failure message that names the unmet condition.

use std::fmt::Display;
use std::time::Duration;

use tokio::time::{Instant, sleep};

/// Interval between two polls.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Maximum interval between two polls. A long wait polls less often, to put less load on the nodes.
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Polls `probe` until it returns `Ok`, and returns that value. Panics with the last error after
/// `limit` has elapsed.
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

/// Polls `probe` for the whole of `span`, and at least once. Panics on the first error.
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
