//! The use of limits that normal growth can reach, and the warnings before it does.

use std::collections::BTreeMap;

use parking_lot::Mutex;

/// The share of a limit, in percent, from which it is *near*.
const NEAR_PERCENT: u64 = 80;

/// How much of a limit is in use. Of a limit that applies to each token or app, this is the use of
/// the one that is closest to it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LimitUse {
    /// The limit's name in metrics and in docs/reference/limits.md.
    pub name: &'static str,
    /// What is counted, such as `objects of token ci`.
    pub subject: String,
    pub used: u64,
    pub max: u64,
    /// What to do before the limit is reached. Names the setting, if there is one.
    pub remedy: String,
}

impl LimitUse {
    pub fn is_near(&self) -> bool {
        self.used > 0
            && u128::from(self.used) * 100 >= u128::from(self.max) * u128::from(NEAR_PERCENT)
    }

    pub fn describe(&self) -> String {
        let Self { name, subject, used, max, remedy } = self;
        format!("limit {name} is almost or fully used, with {used} of {max} {subject}. {remedy}")
    }
}

/// Returns the item whose use is the largest share of its limit. Each item is a subject, its use
/// and its limit.
pub fn fullest<T>(items: impl Iterator<Item = (T, u64, u64)>) -> Option<(T, u64, u64)> {
    let share = |(_, used, max): &(T, u64, u64)| *used as f64 / (*max as f64).max(0.5);
    items.max_by(|a, b| share(a).total_cmp(&share(b)))
}

/// Remembers which limits are near, and logs when that changes.
#[derive(Debug, Default)]
pub struct NearLimits(Mutex<BTreeMap<&'static str, NearLimit>>);

#[derive(Clone, Debug)]
pub struct NearLimit {
    /// When the limit became near, in milliseconds since 1970.
    pub since_ms: u64,
    pub detail: String,
}

impl NearLimits {
    /// Records the current use of all limits. `now_ms` is in milliseconds since 1970.
    pub fn update(&self, uses: &[LimitUse], now_ms: u64) {
        let mut near = self.0.lock();
        let mut before = std::mem::take(&mut *near);
        for limit in uses.iter().filter(|it| it.is_near()) {
            let detail = limit.describe();
            let since_ms = before.remove(limit.name).map(|it| it.since_ms).unwrap_or_else(|| {
                tracing::warn!("{detail}");
                now_ms
            });
            near.insert(limit.name, NearLimit { since_ms, detail });
        }
        for name in before.keys() {
            tracing::info!("less than {NEAR_PERCENT}% of limit {name} is in use again");
        }
    }

    pub fn all(&self) -> Vec<NearLimit> {
        self.0.lock().values().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seats(used: u64) -> LimitUse {
        LimitUse {
            name: "seats",
            subject: "seats".into(),
            used,
            max: 10,
            remedy: "Add some".into(),
        }
    }

    #[test]
    fn a_limit_is_near_from_80_percent_and_keeps_the_time_at_which_it_got_there() {
        let near = NearLimits::default();
        let since = |used, now_ms| {
            near.update(&[seats(used)], now_ms);
            near.all().first().map(|it| it.since_ms)
        };
        assert_eq!(since(7, 1), None);
        assert_eq!(since(8, 2), Some(2));
        assert_eq!(since(10, 3), Some(2));
        assert_eq!(since(7, 4), None);
        assert_eq!(since(9, 5), Some(5));
    }

    #[test]
    fn the_fullest_item_is_not_the_largest() {
        let items = [("large", 500, 1_000), ("full", 9, 10), ("forbidden", 0, 0)];
        assert_eq!(fullest(items.into_iter()), Some(("full", 9, 10)));
    }
}
