//! The alarm `limit-near`, and the last measurement of the limits' use. See [`super::limits`].

use parking_lot::Mutex;
use roster_api::registry::Alarm;
use roster_util::limit_use::{LimitUse, NearLimits, one_per_limit};
use roster_world::wall_ms;

/// The limits of one scope: the replicated state, or one node.
#[derive(Debug, Default)]
pub struct LimitAlarms {
    uses: Mutex<Vec<LimitUse>>,
    near: NearLimits,
}

impl LimitAlarms {
    pub fn record(&self, uses: Vec<LimitUse>) {
        self.near.update(&uses, wall_ms());
        *self.uses.lock() = one_per_limit(uses);
    }

    pub fn uses(&self) -> Vec<LimitUse> {
        self.uses.lock().clone()
    }

    pub fn alarms(&self) -> impl Iterator<Item = Alarm> + use<> {
        self.near.all().into_iter().map(|it| Alarm::new("limit-near", it.since_ms, it.detail))
    }
}
