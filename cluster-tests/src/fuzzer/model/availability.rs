//! Models the apps' `min_available` (invariant S26).

use std::collections::BTreeSet;

use roster_wire::error::Code;

use super::{Key, Model};

impl Model {
    /// Checks that an operator may take these instances out of service, and remembers the sizes of
    /// their apps. `default_min` applies to apps without `min_available`.
    pub(super) fn take_out_of_service(
        &mut self,
        keys: &[Key],
        default_min: u64,
        force: bool,
    ) -> Result<(), Code> {
        let apps = BTreeSet::from_iter(keys.iter().map(|key| &key.app));
        let rejections = apps.iter().filter_map(|app| self.rejection(app, keys, default_min));
        let rejection = rejections.max_by_key(|code| *code == Code::TooFewInstances);
        if let Some(code) = rejection.filter(|_| !force) {
            return Err(code);
        }
        for app in apps {
            let size = self.expected_size(app);
            self.apps[app].size_at_drains = size;
        }
        Ok(())
    }

    fn rejection(&self, app: &str, keys: &[Key], default_min: u64) -> Option<Code> {
        let min = self.apps[app].min_available.unwrap_or(default_min);
        let instances = self.instances.iter().filter(|(key, _)| key.app == app);
        let (named, others): (Vec<_>, Vec<_>) = instances.partition(|(key, _)| keys.contains(key));
        let mut states = named.iter().map(|(key, live)| self.state_of(key, live));
        let takes_any = states.any(|state| state == "up" || state == "suspect");
        let left = others.iter().filter(|(key, live)| self.state_of(key, live) == "up").count();
        if !takes_any || left as u64 >= min {
            None
        } else if self.expected_size(app) - (named.len() as u64) < min {
            Some(Code::TooFewInstances)
        } else {
            Some(Code::BelowMinAvailable)
        }
    }

    fn expected_size(&self, app: &str) -> u64 {
        let size = self.instances.keys().filter(|key| key.app == app).count() as u64;
        size.max(self.apps[app].size_at_drains)
    }
}
