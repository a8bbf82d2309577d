//! Finds the revisions at which an instance leaves service or moves to another session. The fuzzer
//! uses these revisions to check that agents satisfy invariant S21.

use std::sync::Arc;

use super::{Checker, Step};
use crate::fuzzer::model::{Key, Model, Record, Records, Write, is_serving};

#[derive(Debug)]
pub struct Departure {
    pub id: String,
    #[expect(dead_code, reason = "shown in failure messages")]
    pub revision: u64,
    /// The name of the session that the instance belonged to before this change.
    pub from: Option<String>,
    /// The name of the session that the instance belongs to after this change.
    pub to: Option<String>,
    pub still_serves: bool,
    pub is_eviction: bool,
}

impl Checker {
    /// Returns the latest model state and its records.
    pub fn state(&self) -> (Model, Arc<Records>) {
        let seen = self.0.lock();
        let step = seen.log.values().next_back().expect("the cluster has begun");
        (step.model.clone(), step.records.clone())
    }

    /// Returns the instances of `app` that stopped serving or moved to another session after
    /// revision `checked`. Instances that an operator took out of service are not included. Sets
    /// `checked` to the last revision examined.
    pub fn departures(&self, app: &str, checked: &mut u64) -> Vec<Departure> {
        let seen = self.0.lock();
        let mut departures = Vec::new();
        let steps = seen.log.range(*checked..);
        for ((before, old), (&revision, new)) in steps.clone().zip(steps.skip(1)) {
            *checked = revision;
            if before + 1 != revision {
                continue;
            }
            for (key, was) in old.model.instances.iter().filter(|(key, _)| key.app == app) {
                let serves =
                    |step: &Step| is_serving(&step.records, &Record::new("instance", app, &key.id));
                let stays =
                    new.model.instances.get(key).is_some_and(|it| it.session == was.session);
                if serves(old) && !(stays && serves(new)) && !new.model.overrides.contains_key(key)
                {
                    departures.push(Departure {
                        id: key.id.clone(),
                        revision,
                        from: session_name(old, key),
                        to: session_name(new, key),
                        still_serves: serves(new),
                        is_eviction: matches!(new.write, Write::Evict { .. }),
                    });
                }
            }
        }
        departures
    }
}

fn session_name(step: &Step, key: &Key) -> Option<String> {
    step.model.sessions[&step.model.instances.get(key)?.session].name.clone()
}
