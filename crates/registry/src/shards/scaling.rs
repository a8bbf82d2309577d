//! Computes the desired number of workers for a shard set. Scaling up is immediate. Scaling down is
//! delayed, because shards have to move whenever the workers change. A set scales down only if it
//! has had more workers than it needs for a whole cool-down period. The number that it needs
//! includes some headroom.
//!
//! The *demand* is the number of shards, or the sum of their costs ([`ScalingPolicy::demand`]).

use std::cmp::Ordering;

use roster_types::shard::from_thousandths;
use serde::{Deserialize, Serialize};

use super::ShardTable;

/// The spare capacity that must remain after scaling down, as a percentage of the current
/// demand. This margin keeps a few new shards from immediately triggering a scale-up.
const HEADROOM_PERCENT: u64 = 10;

/// An operator's settings for computing the desired number of workers of a shard set.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ScalingPolicy {
    /// The number of shards that one worker can handle. 0 counts as 1.
    pub shards_per_worker: u32,
    /// The minimum number of workers. It applies even if the set has no shards.
    pub min: u32,
    /// The maximum number of workers. If it is below `min`, `min` applies.
    pub max: u32,
    /// The delay before the desired number of workers is lowered. The load must stay low for all of
    /// this time.
    pub cooldown_ms: u64,
    /// The sum of costs that one worker can handle, in thousandths. If it is set,
    /// `shards_per_worker` is ignored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub load_per_worker: Option<u64>,
}

/// The desired number of workers, and the state of a pending scale-down.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScalingState {
    pub desired: u32,
    /// The time at which the delay before scaling down started, or `None` if no scale-down is
    /// pending. It is measured in cluster time, which advances only while there is a leader.
    ///
    /// This delay, the cool-down, runs as long as fewer than `desired` workers would be enough,
    /// even with some spare capacity.
    pub lower_since_ms: Option<u64>,
    /// The number of workers to scale down to when the cool-down ends. This is the peak number
    /// needed during the cool-down, including headroom. Outside a cool-down, it equals the
    /// `desired` field.
    pub lower_need: u32,
    /// The time at which `desired` last changed, in milliseconds of cluster time, which advances
    /// only while there is a leader.
    pub changed_at_ms: u64,
}

impl ScalingPolicy {
    /// Returns the number of a set's shards or, with `load_per_worker`, the sum of their costs in
    /// thousandths.
    pub fn demand(&self, table: &ShardTable) -> u64 {
        match self.load_per_worker {
            Some(_) => table.total_load(),
            None => table.counts().shards as u64,
        }
    }

    fn per_worker(&self) -> u64 {
        self.load_per_worker.unwrap_or(self.shards_per_worker.into()).max(1)
    }

    /// Returns the number of workers needed for this demand, clamped to `min` and `max`.
    pub fn need(&self, demand: u64) -> u32 {
        self.clamped(self.unbounded(demand))
    }

    fn unbounded(&self, demand: u64) -> u64 {
        demand.div_ceil(self.per_worker())
    }

    /// Like [`Self::need`], but first adds [`HEADROOM_PERCENT`] percent to the demand.
    fn need_with_headroom(&self, demand: u64) -> u32 {
        let per_worker = self.per_worker().saturating_mul(100);
        self.clamped(demand.saturating_mul(100 + HEADROOM_PERCENT).div_ceil(per_worker))
    }

    fn clamped(&self, workers: u64) -> u32 {
        u32::try_from(workers).unwrap_or(u32::MAX).min(self.max).max(self.min)
    }
}

/// Computes the next scaling state for the given demand. `state` is `None` for a new
/// policy. Call this when the demand or the policy changes, and at the time that
/// [`due_ms`] returns. Additional calls make no difference.
pub fn next(
    policy: &ScalingPolicy,
    state: Option<&ScalingState>,
    demand: u64,
    now_ms: u64,
) -> ScalingState {
    let need = policy.need(demand);
    let state = state.copied().unwrap_or(steady(need, now_ms));
    // `desired` changes without a cool-down if more workers are needed, or if the policy changed
    // and `desired` is no longer between its `min` and `max`.
    let desired = policy.clamped(u64::from(state.desired)).max(need);
    let state = if desired == state.desired { state } else { steady(desired, now_ms) };
    scaled_down(policy, state, demand, now_ms)
}

/// A state with no scale-down in progress.
fn steady(desired: u32, changed_at_ms: u64) -> ScalingState {
    ScalingState { desired, lower_since_ms: None, lower_need: desired, changed_at_ms }
}

/// Lowers the desired number of workers after a cool-down period. The cool-down starts when fewer
/// workers are needed than are currently desired, and is cancelled if that stops being true.
fn scaled_down(
    policy: &ScalingPolicy,
    state: ScalingState,
    demand: u64,
    now_ms: u64,
) -> ScalingState {
    let need = policy.need_with_headroom(demand);
    if need >= state.desired {
        return ScalingState { lower_since_ms: None, lower_need: state.desired, ..state };
    }
    let (since_ms, lower_need) = match state.lower_since_ms {
        Some(since_ms) => (since_ms, state.lower_need.max(need)),
        None => (now_ms, need),
    };
    let waiting = ScalingState { lower_since_ms: Some(since_ms), lower_need, ..state };
    if now_ms.saturating_sub(since_ms) < policy.cooldown_ms {
        return waiting;
    }
    // Scale down to `lower_need`. If even fewer workers are enough, start another cool-down.
    scaled_down(policy, steady(lower_need, now_ms), demand, now_ms)
}

/// Returns the time at which [`next`] must be called again, even if the demand and the policy
/// stay the same. Returns `None` if no such call is needed.
pub fn due_ms(policy: &ScalingPolicy, state: &ScalingState) -> Option<u64> {
    state.lower_since_ms.map(|since_ms| since_ms.saturating_add(policy.cooldown_ms))
}

/// Returns a human-readable explanation of the desired number of workers.
pub fn reason(policy: &ScalingPolicy, state: &ScalingState, demand: u64, now_ms: u64) -> String {
    let (amount, per_worker) = match policy.load_per_worker {
        Some(load) => (format!("a load of {}", from_thousandths(demand)), from_thousandths(load)),
        None => (pluralized(demand, "shard"), policy.per_worker() as f64),
    };
    format!(
        "the number of workers needed for {amount} at {per_worker} per worker is {}; {}",
        policy.unbounded(demand),
        explain_change(policy, state, demand, now_ms),
    )
}

fn explain_change(
    policy: &ScalingPolicy,
    state: &ScalingState,
    demand: u64,
    now_ms: u64,
) -> String {
    let desired = state.desired;
    if let Some(since_ms) = state.lower_since_ms {
        let waited_ms = now_ms.saturating_sub(since_ms).min(policy.cooldown_ms);
        return format!(
            "scaling down from {desired} to {} workers in {} s, when the {} s cool-down ends",
            state.lower_need,
            (policy.cooldown_ms - waited_ms).div_ceil(1000),
            policy.cooldown_ms.div_ceil(1000),
        );
    }
    match policy.unbounded(demand).cmp(&u64::from(desired)) {
        Ordering::Greater => format!("{desired} is the maximum"),
        Ordering::Equal => "within the limits".into(),
        Ordering::Less if desired == policy.min => format!("{desired} is the minimum"),
        Ordering::Less => {
            let what = if policy.load_per_worker.is_some() { "load" } else { "shards" };
            format!("keeping {desired} workers to leave room for {HEADROOM_PERCENT} % more {what}")
        }
    }
}

fn pluralized(number: u64, thing: &str) -> String {
    format!("{number} {thing}{}", if number == 1 { "" } else { "s" })
}
