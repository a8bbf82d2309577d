//! Finds addresses that are registered in more than one app.
//!
//! A client that has just called an instance successfully may send a heartbeat for that instance
//! (`observed=true`). If another app has an instance at the same address, the client cannot tell
//! which instance responded. The node therefore rejects such heartbeats.
//!
//! The search scans all instances in the background, and only runs when heartbeats with
//! `observed=true` arrive. An index by address would instead cost memory and time on every
//! registration.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;
use std::time::Duration;

use roster_registry::events::Address;
use roster_registry::names::{InstanceKey, Revision};
use roster_registry::version::Version;
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::error::ApiError;
use crate::reads::background::{self, TimedOut, YieldTimer};
use crate::registry::IfBusy;
use crate::state::Api;

/// Minimum pause between two searches for addresses that are registered in more than one app. The
/// pause is this factor times the duration of the last search. This limits the searches to about 5
/// % of one thread's time.
const PAUSE_FACTOR: u32 = 20;

/// The cached result of the last search for addresses that several apps share.
#[derive(Default)]
struct ReusedAddresses(Mutex<Option<Search>>);

struct Search {
    revision: Revision,
    ended: Instant,
    took: Duration,
    /// Maps each shared address to two instances at that address, from different apps. Two are
    /// enough to find a conflicting instance for any app, since at most one of the two belongs to
    /// that app.
    found: HashMap<Address, [InstanceKey; 2]>,
}

impl Search {
    fn is_recent(&self, revision: Revision) -> bool {
        self.revision == revision || self.ended.elapsed() < self.took * PAUSE_FACTOR
    }
}

impl Api {
    /// Looks for an instance that uses `address` and belongs to a different app than `key`. The
    /// search results are cached, so a recently registered instance may not be found.
    pub async fn at_same_address(
        &self,
        key: &InstanceKey,
        address: &Address,
    ) -> Result<Option<InstanceKey>, ApiError> {
        if address.ip.is_empty() || address.port == 0 {
            return Ok(None);
        }
        let cache = self.cache::<ReusedAddresses>();
        let mut last = cache.0.lock().await;
        let version = self.registry.newest();
        if !last.as_ref().is_some_and(|last| last.is_recent(version.revision())) {
            match background::run(&*self.registry, search(version), IfBusy::Reject).await {
                Ok(Ok(search)) => *last = Some(search),
                // If the search fails, use the last result. An error would reject the heartbeat,
                // and a live instance could expire.
                Ok(Err(_)) | Err(_) if last.is_some() => {}
                Ok(Err(TimedOut)) => {
                    let detail = "comparing the addresses of all instances takes too long";
                    return Err(ApiError::overloaded(detail));
                }
                Err(why) => return Err(why),
            }
        }
        let found = last.as_ref().and_then(|last| last.found.get(address));
        Ok(found.into_iter().flatten().find(|other| other.app != key.app).cloned())
    }
}

async fn search(version: Arc<Version>) -> Result<Search, TimedOut> {
    let begun = Instant::now();
    let mut timer = YieldTimer::default();
    let mut first = HashMap::new();
    let mut found = HashMap::new();
    for (app, entry) in version.catalog.apps_after(None) {
        for (id, instance) in &entry.instances {
            timer.maybe_yield().await?;
            let ip = instance.profile.ip();
            let port = instance.profile.port();
            if ip.is_empty() || port == 0 {
                continue;
            }
            match first.entry((ip, port)) {
                Entry::Vacant(free) => {
                    free.insert((app, id));
                }
                Entry::Occupied(taken) if taken.get().0 != app => {
                    let (other_app, other_id) = *taken.get();
                    let keys = [(other_app, other_id), (app, id)];
                    let keys = keys.map(|(app, id)| InstanceKey::new(app.clone(), id.clone()));
                    found.entry(Address { ip: ip.into(), port }).or_insert(keys);
                }
                Entry::Occupied(_) => {}
            }
        }
    }
    let revision = version.revision();
    Ok(Search { revision, ended: Instant::now(), took: begun.elapsed(), found })
}
