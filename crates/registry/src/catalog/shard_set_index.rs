//! An index from apps to the shard sets that concern them, so that the change of an instance does
//! not have to look at all sets.

use imbl::OrdSet;

use crate::command::{CoveredApps, ShardSetConfig};
use crate::names::{AppName, ShardSetName};

/// Each set is listed under the app of its workers, and under each app that it covers. A set that
/// covers all apps is listed under `None` instead.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct ShardSetIndex(OrdSet<(Option<AppName>, ShardSetName)>);

impl ShardSetIndex {
    pub fn insert(&mut self, set: &ShardSetName, config: &ShardSetConfig) {
        self.0.extend(apps_of(config).into_iter().map(|app| (app, set.clone())));
    }

    pub fn remove(&mut self, set: &ShardSetName, config: &ShardSetConfig) {
        for app in apps_of(config) {
            self.0.remove(&(app, set.clone()));
        }
    }

    /// Returns the sets that cover `app` or use its instances as workers, sorted by name.
    pub fn sets_of(&self, app: &AppName) -> Vec<&ShardSetName> {
        // Every registration gets here, and most clusters have no shard sets.
        if self.0.is_empty() {
            return Vec::new();
        }
        let listed_under = |app: Option<AppName>| {
            let later = self.0.range((app.clone(), ShardSetName::lowest())..);
            later.take_while(move |(key, _)| *key == app).map(|(_, set)| set)
        };
        let mut sets = Vec::from_iter(listed_under(None).chain(listed_under(Some(app.clone()))));
        sets.sort_unstable();
        sets
    }
}

fn apps_of(config: &ShardSetConfig) -> Vec<Option<AppName>> {
    match &config.apps {
        CoveredApps::All => vec![None],
        CoveredApps::Apps(apps) => {
            apps.iter().chain([&config.workers]).cloned().map(Some).collect()
        }
    }
}
