//! Keeps a copy of the access tokens in the data directory's `access.json`, so that a node can
//! authenticate requests for its metrics and status while it loads its state.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use roster_registry::access::Access;
use roster_registry::names::Revision;
use roster_registry::version::Version;
use roster_storage::version::Published;
use roster_util::log_limiter::LogLimiter;
use tokio::time::{MissedTickBehavior, interval};

use super::identity::DataDir;

const FILE: &str = "access.json";

/// Interval at which the access tokens are written to [`FILE`] if they have changed.
const CHECK_EVERY: Duration = Duration::from_secs(1);

/// Reads the access tokens from the data directory; `None` if the file is missing or cannot be read.
pub fn load(data: &DataDir) -> Option<Arc<Access>> {
    let read = std::fs::read(data.path().join(FILE)).and_then(|bytes| {
        let access = serde_json::from_slice(&bytes)?;
        Ok(Arc::new(access))
    });
    match read {
        Ok(access) => Some(access),
        Err(e) if e.kind() == io::ErrorKind::NotFound => None,
        Err(e) => {
            let path = data.path().join(FILE);
            tracing::warn!(
                "cannot read the stored tokens in {}: {e}; until this node has loaded its state, \
                 it cannot verify tokens and rejects requests that need one",
                path.display()
            );
            None
        }
    }
}

/// Writes the access tokens to [`FILE`] whenever they change, until the node stops.
pub async fn keep(published: Published, data: Arc<DataDir>) {
    let mut ticks = interval(CHECK_EVERY);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut written = load(&data).unwrap_or_default();
    let warnings = LogLimiter::default();
    loop {
        ticks.tick().await;
        let access = published.peek(|version| version.catalog.access().clone());
        if Arc::ptr_eq(&access, &written) || published.peek(Version::revision) == Revision(0) {
            continue;
        }
        if *access != *written
            && let Err(e) = write(&data, access.clone()).await
        {
            warnings.warn(format!("cannot write {FILE} in the data directory: {e}"));
            continue;
        }
        written = access;
    }
}

async fn write(data: &Arc<DataDir>, access: Arc<Access>) -> io::Result<()> {
    let data = data.clone();
    let write = move || data.replace(FILE, &serde_json::to_vec(&*access)?);
    roster_world::blocking(write).await?
}
