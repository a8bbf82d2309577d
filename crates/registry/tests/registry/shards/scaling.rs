//! Tests of the desired number of workers: it rises immediately, but falls only after a cool-down.

use proptest::collection::vec;
use proptest::prelude::*;
use roster_registry::shards::scaling::{ScalingPolicy, ScalingState, due_ms, next, reason};

const COOLDOWN_MS: u64 = 300_000;

fn policy() -> ScalingPolicy {
    ScalingPolicy {
        shards_per_worker: 100,
        min: 2,
        max: 20,
        cooldown_ms: COOLDOWN_MS,
        load_per_worker: None,
    }
}

fn some_policy() -> impl Strategy<Value = ScalingPolicy> {
    (1..50_u32, 0..10_u32, 0..40_u32, 0..100_000_u64).prop_map(|(per, min, more, cooldown_ms)| {
        ScalingPolicy {
            shards_per_worker: per,
            min,
            max: min + more,
            cooldown_ms,
            load_per_worker: None,
        }
    })
}

/// Generates changes of the load: a delay in milliseconds, and the number of shards after it.
fn changes() -> impl Strategy<Value = Vec<(u64, u64)>> {
    vec((0..60_000_u64, 0..2_000_u64), 1..60)
}

/// Updates the scaling state like the registry does: at each change of the shard count, and
/// whenever a cool-down ends in between. Calls `seen` for each update.
fn simulate(
    policy: &ScalingPolicy,
    changes: &[(u64, u64)],
    mut seen: impl FnMut(u64, u64, Option<&ScalingState>, &ScalingState) -> Result<(), TestCaseError>,
) -> Result<(), TestCaseError> {
    let mut now_ms = 0;
    let mut shards = 0;
    let mut state = None;
    for (later_ms, changed) in changes {
        let change_ms = now_ms + later_ms;
        while let Some(due) =
            state.as_ref().and_then(|s| due_ms(policy, s)).filter(|d| *d <= change_ms)
        {
            now_ms = due;
            let after = next(policy, state.as_ref(), shards, now_ms);
            seen(now_ms, shards, state.as_ref(), &after)?;
            state = Some(after);
        }
        now_ms = change_ms;
        shards = *changed;
        let after = next(policy, state.as_ref(), shards, now_ms);
        seen(now_ms, shards, state.as_ref(), &after)?;
        state = Some(after);
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 256, ..ProptestConfig::default() })]

    #[test]
    fn the_desired_number_is_sufficient_and_limited(policy in some_policy(), changes in changes()) {
        simulate(&policy, &changes, |_, shards, _, state| {
            prop_assert!((policy.min..=policy.max).contains(&state.desired));
            prop_assert!(state.desired >= policy.need(shards));
            Ok(())
        })?;
    }

    #[test]
    fn the_desired_number_falls_only_after_a_cool_down(policy in some_policy(), changes in changes()) {
        let mut enough_since = 0;
        simulate(&policy, &changes, |now_ms, shards, before, after| {
            let Some(before) = before else { return Ok(()) };
            // The number of workers needed for 10 % more shards. This is the headroom that a
            // scale-down must leave.
            let fewer = policy.need(shards + shards / 10 + u64::from(shards % 10 > 0));
            if after.desired < before.desired {
                prop_assert!(now_ms - enough_since >= policy.cooldown_ms);
                enough_since = now_ms;
            } else if after.desired > before.desired || fewer >= after.desired {
                enough_since = now_ms;
            }
            Ok(())
        })?;
    }

    #[test]
    fn changes_within_the_headroom_have_no_effect(
        policy in some_policy(),
        base in 1..2_000_u64,
        loads in vec((0..600_000_u64, 0..=1_000_u64), 1..50),
    ) {
        let mut state = next(&policy, None, base, 0);
        let desired = state.desired;
        // A scale-down must leave headroom for 10 % more shards. `fewest` is the lowest shard count
        // that reaches `base` with those 10 % added. So the desired number of workers must stay the
        // same for all counts from `fewest` to `base`.
        let fewest = (base * 10).div_ceil(11);
        let mut now_ms = 0;
        for (later_ms, part) in loads {
            now_ms += later_ms;
            let shards = fewest + (base - fewest) * part / 1_000;
            state = next(&policy, Some(&state), shards, now_ms);
            prop_assert_eq!(state.desired, desired, "{} of {} shards", shards, base);
        }
    }

    #[test]
    fn additional_updates_make_no_difference(
        policy in some_policy(),
        changes in changes(),
        peek in 1..20_000_u64,
    ) {
        simulate(&policy, &changes, |now_ms, shards, _, after| {
            let soon = now_ms + peek;
            let due = due_ms(&policy, after).unwrap_or(u64::MAX);
            let peeked = if soon < due { next(&policy, Some(after), shards, soon) } else { *after };
            prop_assert_eq!(peeked, *after);
            Ok(())
        })?;
    }

    #[test]
    fn every_state_has_an_explanation(policy: (u32, u32, u32, u64), shards: u64, times: [u64; 3]) {
        let (shards_per_worker, min, max, cooldown_ms) = policy;
        let policy = ScalingPolicy { shards_per_worker, min, max, cooldown_ms, load_per_worker: None};
        let state = next(&policy, None, shards, times[0]);
        let state = next(&policy, Some(&state), shards / 2, times[1]);
        due_ms(&policy, &state);
        prop_assert!(!reason(&policy, &state, shards / 2, times[2]).is_empty());
    }
}

#[test]
fn more_shards_need_more_workers_immediately() {
    let state = next(&policy(), None, 1_000, 0);
    assert_eq!(state.desired, 10);
    let state = next(&policy(), Some(&state), 1_001, 5);
    assert_eq!((state.desired, state.changed_at_ms), (11, 5));
    assert_eq!(due_ms(&policy(), &state), None);
}

#[test]
fn fewer_shards_scale_down_after_the_cool_down_with_headroom() {
    let state = next(&policy(), None, 1_400, 0);
    let state = next(&policy(), Some(&state), 1_100, 1_000);
    assert_eq!(state.desired, 14);
    assert_eq!(due_ms(&policy(), &state), Some(1_000 + COOLDOWN_MS));
    let early = next(&policy(), Some(&state), 1_100, COOLDOWN_MS + 999);
    assert_eq!(early, state);
    let state = next(&policy(), Some(&state), 1_100, COOLDOWN_MS + 1_000);
    assert_eq!(state.desired, 13, "1100 shards and a tenth more");
    assert_eq!(due_ms(&policy(), &state), None);
}

#[test]
fn a_peak_during_the_cool_down_is_remembered() {
    let state = next(&policy(), None, 1_800, 0);
    let state = next(&policy(), Some(&state), 500, 10);
    let state = next(&policy(), Some(&state), 1_500, 20);
    let state = next(&policy(), Some(&state), 500, 30);
    let state = next(&policy(), Some(&state), 500, 10 + COOLDOWN_MS);
    assert_eq!(state.desired, 17, "1500 shards and a tenth more");
    assert_eq!(due_ms(&policy(), &state), Some(10 + 2 * COOLDOWN_MS), "then on to 6");
}

#[test]
fn returning_load_cancels_the_scale_down() {
    let state = next(&policy(), None, 1_400, 0);
    let waiting = next(&policy(), Some(&state), 1_000, 10);
    let back = next(&policy(), Some(&waiting), 1_400, 20);
    assert_eq!(back, state);
}

#[test]
fn new_limits_apply_immediately() {
    let state = next(&policy(), None, 1_400, 0);
    let smaller = ScalingPolicy { max: 5, ..policy() };
    assert_eq!(next(&smaller, Some(&state), 1_400, 10).desired, 5);
    let larger = ScalingPolicy { min: 16, ..policy() };
    assert_eq!(next(&larger, Some(&state), 1_400, 10).desired, 16);
}

#[test]
fn explanations_are_readable() {
    let policy = policy();
    let explain = |first: u64, shards: u64, now_ms: u64| {
        let state = next(&policy, Some(&next(&policy, None, first, 0)), shards, 0);
        reason(&policy, &state, shards, now_ms)
    };
    assert_eq!(
        explain(950, 950, 0),
        "the number of workers needed for 950 shards at 100 per worker is 10; within the limits"
    );
    assert_eq!(
        explain(1_400, 1_150, 60_000),
        "the number of workers needed for 1150 shards at 100 per worker is 12; scaling down from 14 to 13 workers in 240 s, when the 300 s cool-down ends"
    );
    assert_eq!(
        explain(1_400, 1_299, 0),
        "the number of workers needed for 1299 shards at 100 per worker is 13; keeping 14 workers to leave room for 10 % more shards"
    );
    assert_eq!(
        explain(1, 1, 0),
        "the number of workers needed for 1 shard at 100 per worker is 1; 2 is the minimum"
    );
    assert_eq!(
        explain(2_900, 2_900, 0),
        "the number of workers needed for 2900 shards at 100 per worker is 29; 20 is the maximum"
    );
}
