//! The desired number of workers of a shard set. The number rises immediately. It falls only after
//! fewer workers have been enough, with some headroom, for a whole cool-down period, because every
//! change of the workers moves shards.

use std::cmp::Ordering;

use serde::{Deserialize, Serialize};

/// Headroom for scaling down: the remaining workers must be enough for this many percent more
/// shards than there are. So a few new shards do not immediately trigger a scale-up again.
const HEADROOM_PERCENT: u64 = 10;

/// An operator's settings for computing the desired number of workers of a shard set.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ScalingPolicy {
    /// The number of shards that one worker can handle. 0 counts as 1.
    pub shards_per_worker: u32,
    /// The minimum number of workers, even without shards.
    pub min: u32,
    /// The maximum number of workers. If it is below `min`, `min` applies.
    pub max: u32,
    /// The delay before the desired number of workers is lowered. The load must stay low for all of
    /// this time.
    pub cooldown_ms: u64,
}

/// The desired number of workers, and the state of a pending scale-down.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScalingState {
    pub desired: u32,
    /// The start of the cool-down: since this time, fewer than `desired` workers have been enough,
    /// even with headroom. `None` if no scale-down is pending. Measured in cluster time, which
    /// advances only while there is a leader.
    pub lower_since_ms: Option<u64>,
    /// The number to which `desired` falls when the cool-down ends: the most workers needed at any
    /// time during the cool-down, including headroom. Equal to `desired` outside a cool-down.
    pub lower_need: u32,
    /// The time at which `desired` last changed, in milliseconds of cluster time, which advances
    /// only while there is a leader.
    pub changed_at_ms: u64,
}

impl ScalingPolicy {
    /// The number of workers needed for this many shards, kept between `min` and `max`.
    pub fn need(&self, shards: u64) -> u32 {
        self.clamped(self.unbounded(shards))
    }

    fn unbounded(&self, shards: u64) -> u64 {
        shards.div_ceil(u64::from(self.shards_per_worker.max(1)))
    }

    /// The number of workers needed for [`HEADROOM_PERCENT`] percent more than `shards`, kept
    /// between `min` and `max`.
    fn need_with_headroom(&self, shards: u64) -> u32 {
        let per_worker = u64::from(self.shards_per_worker.max(1));
        self.clamped(shards.saturating_mul(100 + HEADROOM_PERCENT).div_ceil(per_worker * 100))
    }

    fn clamped(&self, workers: u64) -> u32 {
        u32::try_from(workers).unwrap_or(u32::MAX).min(self.max).max(self.min)
    }
}

/// Computes the next scaling state for the given number of shards. `state` is `None` for a new
/// policy. Call this when the number of shards or the policy changes, and at the time that
/// [`due_ms`] returns. Additional calls make no difference.
pub fn next(
    policy: &ScalingPolicy,
    state: Option<&ScalingState>,
    shards: u64,
    now_ms: u64,
) -> ScalingState {
    let need = policy.need(shards);
    let state = state.copied().unwrap_or(steady(need, now_ms));
    // `desired` changes without a cool-down if more workers are needed, or if the policy changed
    // and `desired` is no longer between its `min` and `max`.
    let desired = policy.clamped(u64::from(state.desired)).max(need);
    let state = if desired == state.desired { state } else { steady(desired, now_ms) };
    scaled_down(policy, state, shards, now_ms)
}

/// A state with no scale-down in progress.
fn steady(desired: u32, changed_at_ms: u64) -> ScalingState {
    ScalingState { desired, lower_since_ms: None, lower_need: desired, changed_at_ms }
}

/// Starts or continues the cool-down while fewer workers are enough; scales down at its end.
fn scaled_down(
    policy: &ScalingPolicy,
    state: ScalingState,
    shards: u64,
    now_ms: u64,
) -> ScalingState {
    let need = policy.need_with_headroom(shards);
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
    scaled_down(policy, steady(lower_need, now_ms), shards, now_ms)
}

/// The time at which [`next`] must be called if nothing changes before. `None`: no call is needed
/// until something changes.
pub fn due_ms(policy: &ScalingPolicy, state: &ScalingState) -> Option<u64> {
    state.lower_since_ms.map(|since_ms| since_ms.saturating_add(policy.cooldown_ms))
}

/// Explains the state to an operator.
pub fn reason(policy: &ScalingPolicy, state: &ScalingState, shards: u64, now_ms: u64) -> String {
    format!(
        "{} at {} per worker need {}; {}",
        pluralized(shards, "shard"),
        policy.shards_per_worker.max(1),
        policy.unbounded(shards),
        explain_change(policy, state, shards, now_ms),
    )
}

fn explain_change(
    policy: &ScalingPolicy,
    state: &ScalingState,
    shards: u64,
    now_ms: u64,
) -> String {
    let desired = state.desired;
    if let Some(since_ms) = state.lower_since_ms {
        let waited_ms = now_ms.saturating_sub(since_ms).min(policy.cooldown_ms);
        return format!(
            "scale-down from {desired} to {} waits another {} s of the {} s cool-down",
            state.lower_need,
            (policy.cooldown_ms - waited_ms).div_ceil(1000),
            policy.cooldown_ms.div_ceil(1000),
        );
    }
    match policy.unbounded(shards).cmp(&u64::from(desired)) {
        Ordering::Greater => format!("{desired} is the maximum"),
        Ordering::Equal => "within the limits".into(),
        Ordering::Less if desired == policy.min => format!("{desired} is the minimum"),
        Ordering::Less => {
            format!("{desired} stay, since {HEADROOM_PERCENT} % more shards would need them")
        }
    }
}

fn pluralized(number: u64, thing: &str) -> String {
    format!("{number} {thing}{}", if number == 1 { "" } else { "s" })
}
