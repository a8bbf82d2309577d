//! Raises the alarm `no-healthy-instance` for apps that have subscribers, but no instance in service.
//! Each node knows only its own subscribers, so each reports its own list with its status.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use roster_api::registry::Alarm;
use roster_api::subscribers::Subscribers;
use roster_registry::names::AppName;
use roster_util::log_limiter::LogLimiter;
use roster_world::wall_ms;
use tokio::time::sleep;

use super::Replica;
use crate::raft::rpc::UnavailableAppsReport;

const CHECK_EVERY: Duration = Duration::from_secs(2);

/// Maximum number of apps that a node's report, and the alarm, name.
const NAMED_MAX: usize = 10;

/// The apps that this node's subscribers cannot call, each with the time at which the node noticed,
/// in milliseconds since 1970. Clones share the list.
#[derive(Clone, Debug, Default)]
pub struct UnavailableApps(Arc<Mutex<BTreeMap<AppName, u64>>>);

impl UnavailableApps {
    /// Keeps the list current, until the node stops. Run this on the threads that serve clients.
    pub async fn track(self, replica: Arc<Replica>, subscribers: Subscribers) {
        let warnings = LogLimiter::default();
        loop {
            sleep(CHECK_EVERY).await;
            let apps = if subscribers.holds_lease() {
                subscribers.unavailable_apps(&replica.published.load().catalog).await
            } else {
                // This node's state may be outdated.
                BTreeSet::new()
            };
            let before = self.0.lock().clone();
            let new = Vec::from_iter(apps.iter().filter(|app| !before.contains_key(*app)));
            if !new.is_empty() {
                warnings.warn(describe(&new, new.len()));
            }
            let since_ms = |app: &AppName| before.get(app).copied().unwrap_or_else(wall_ms);
            let now = apps.iter().map(|app| (app.clone(), since_ms(app))).collect();
            *self.0.lock() = now;
        }
    }

    pub fn count(&self) -> usize {
        self.0.lock().len()
    }

    pub fn report(&self) -> UnavailableAppsReport {
        let apps = self.0.lock();
        let newest = newest_first(&apps).into_iter().take(NAMED_MAX);
        let newest = newest.map(|app| (app.clone(), apps[app])).collect();
        UnavailableAppsReport { newest, count: apps.len() }
    }
}

/// Merges the nodes' reports into one alarm.
pub fn alarm<'a>(reports: impl Iterator<Item = &'a UnavailableAppsReport>) -> Option<Alarm> {
    let mut apps = BTreeMap::new();
    let mut count = 0;
    for report in reports {
        count = count.max(report.count);
        for (app, since_ms) in &report.newest {
            let earliest = apps.entry(app.clone()).or_insert(*since_ms);
            *earliest = *since_ms.min(earliest);
        }
    }
    let since_ms = *apps.values().min()?;
    let detail = describe(&newest_first(&apps), count.max(apps.len()));
    Some(Alarm::new("no-healthy-instance", since_ms, detail))
}

/// Sorts apps so that those that have been unavailable for long do not hide a new outage.
fn newest_first(apps: &BTreeMap<AppName, u64>) -> Vec<&AppName> {
    let mut names = Vec::from_iter(apps.keys());
    names.sort_by_key(|app| Reverse(apps[*app]));
    names
}

fn describe(apps: &[&AppName], count: usize) -> String {
    let mut names = Vec::from_iter(apps.iter().take(NAMED_MAX).map(|app| format!("{app:?}")));
    if count > names.len() {
        names.push(format!("at least {} more", count - names.len()));
    }
    format!(
        "these apps have subscribers, but no healthy instance: {}. `roster instance list APP` shows \
         the states of the instances, and `roster events --app APP` why they left",
        names.join(", ")
    )
}
