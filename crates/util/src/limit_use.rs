//! The use of limits that normal growth can reach, and the warnings before it does.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;

/// The share of a limit, in percent, from which it is *near*.
const NEAR_PERCENT: u64 = 80;

/// Maximum number of tokens, apps or other subjects that are reported as near the same limit.
const REPORTED_MAX: usize = 10;

/// How much of a limit is in use. A limit that applies to each token or app has one for each of the
/// [`fullest`].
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
        is_near(self.used, self.max)
    }

    pub fn describe(&self) -> String {
        let Self { name, subject, used, max, remedy } = self;
        format!("limit {name} is almost or fully used, with {used} of {max} {subject}. {remedy}")
    }
}

fn is_near(used: u64, max: u64) -> bool {
    used > 0 && u128::from(used) * 100 >= u128::from(max) * u128::from(NEAR_PERCENT)
}

/// Returns the item whose use is the largest share of its limit, followed by the next ones that are
/// near theirs. So one that is always full does not hide the others. Each item is a subject, its use
/// and its limit.
pub fn fullest<T>(
    items: impl Iterator<Item = (T, u64, u64)>,
) -> impl Iterator<Item = (T, u64, u64)> {
    let share = |(_, used, max): &(T, u64, u64)| *used as f64 / (*max as f64).max(0.5);
    let mut items = Vec::from_iter(items);
    items.sort_by(|a, b| share(b).total_cmp(&share(a)));
    let near = items.iter().take_while(|(_, used, max)| is_near(*used, *max)).count();
    items.into_iter().take(near.clamp(1, REPORTED_MAX))
}

/// Keeps the first use of each limit, which is the fullest. Metrics have one series for each limit.
pub fn one_per_limit(mut uses: Vec<LimitUse>) -> Vec<LimitUse> {
    uses.dedup_by_key(|it| it.name);
    uses
}

/// Remembers which limits are near, by name and subject, and logs when that changes.
#[derive(Debug, Default)]
pub struct NearLimits(Mutex<BTreeMap<(&'static str, String), NearLimit>>);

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
        let before = std::mem::take(&mut *near);
        let mut ended = BTreeSet::from_iter(before.keys().map(|(name, _)| *name));
        for limit in uses.iter().filter(|it| it.is_near()) {
            let key = (limit.name, limit.subject.clone());
            let detail = limit.describe();
            let since_ms = before.get(&key).map(|it| it.since_ms).unwrap_or_else(|| {
                tracing::warn!("{detail}");
                now_ms
            });
            near.entry(key).or_insert(NearLimit { since_ms, detail });
            ended.remove(limit.name);
        }
        for name in ended {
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
        assert_eq!(Vec::from_iter(fullest(items.into_iter())), [("full", 9, 10)]);
    }

    #[test]
    fn the_ten_fullest_items_that_are_near_are_reported_or_else_the_fullest() {
        let reported = |most_used| {
            let items = (0..=most_used).map(|used| ((), used, 100));
            Vec::from_iter(fullest(items).map(|((), used, _)| used))
        };
        assert_eq!(reported(50), [50]);
        assert_eq!(reported(82), [82, 81, 80]);
        assert_eq!(reported(100), Vec::from_iter((91..=100).rev()));
    }
}
