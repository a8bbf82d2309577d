//! Disruption budgets: how many healthy instances an operator's drain or maintenance must leave to
//! each app (invariant S26). The idea is that of Kubernetes' `PodDisruptionBudget`.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::limits::REJECTION_APPS_MAX;
use crate::names::AppName;

/// The effect of a drain or maintenance on one app.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Disruption {
    pub app: AppName,
    /// The number of instances that are in service now, and would no longer be.
    pub taken: u64,
    /// The number of healthy instances that would be left. Suspect instances do not count.
    pub left: u64,
    /// The number of healthy instances that would be left if all other instances were healthy,
    /// including those that are expected to register again after a recent drain.
    pub left_at_best: u64,
    /// The number of healthy instances that must be left.
    pub min_available: u64,
}

impl Disruption {
    /// Returns whether the app's budget allows the disruption now. Instances that are already out
    /// of service can always be drained.
    pub fn is_allowed(&self) -> bool {
        self.taken == 0 || self.left >= self.min_available
    }

    /// Returns whether the app has too few instances for the disruption, so that waiting for other
    /// instances to become healthy does not help.
    pub fn has_too_few_instances(&self) -> bool {
        !self.is_allowed() && self.left_at_best < self.min_available
    }
}

/// The apps whose budgets do not allow a drain or maintenance.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shortfall {
    /// At most [`REJECTION_APPS_MAX`] apps, beginning with those that have too few instances.
    pub apps: Vec<Disruption>,
    /// The number of further apps.
    pub omitted: u64,
}

impl Shortfall {
    /// Collects the disruptions that are not allowed. Returns `None` if all are allowed.
    pub fn of(disruptions: &[Disruption]) -> Option<Self> {
        let mut apps = Vec::from_iter(disruptions.iter().filter(|it| !it.is_allowed()).cloned());
        apps.sort_by_key(|it| !it.has_too_few_instances());
        let omitted = apps.len().saturating_sub(REJECTION_APPS_MAX) as u64;
        apps.truncate(REJECTION_APPS_MAX);
        (!apps.is_empty()).then_some(Self { apps, omitted })
    }

    /// Returns whether waiting does not help. See [`Disruption::has_too_few_instances`].
    pub fn has_too_few_instances(&self) -> bool {
        self.apps.iter().any(Disruption::has_too_few_instances)
    }
}

impl fmt::Display for Shortfall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("too few healthy instances would be left:")?;
        for disruption in &self.apps {
            let Disruption { app, left, left_at_best, min_available, .. } = disruption;
            write!(f, " app {app:?} needs {min_available} and would have {left}")?;
            if disruption.has_too_few_instances() {
                write!(f, " (other instances: {left_at_best})")?;
            }
            f.write_str(";")?;
        }
        if self.omitted > 0 {
            write!(f, " so would {} more apps;", self.omitted)?;
        }
        f.write_str(if self.has_too_few_instances() {
            " nothing was changed. Start more instances, lower the app's min_available, or use \
             ?force=true"
        } else {
            " nothing was changed. Wait until more instances are healthy, or use ?force=true"
        })
    }
}
