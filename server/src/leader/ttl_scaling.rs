//! TTL scaling: lengthens every TTL, and with it the interval between heartbeats, to limit the
//! load. Every second the leader asks all nodes for their numbers of heartbeat calls, which are
//! requests with one or many heartbeats. [`TtlScaling`], which is pure, computes the scale. Clients
//! see a new scale once the command that sets it is applied.
//!
//! Two signals show that there are too many heartbeats. The first is a call rate above the
//! configured one. The excess shows how large the scale must be, since clients with twice the
//! interval call half as often. The second is heartbeats that wait too long for the leader's
//! answer, for several seconds in a row. Late heartbeats do not show how large the scale must be,
//! so the scale rises one step at a time, and each step gets time to take effect.
//!
//! Clients learn of a new scale only with their next heartbeat. Until then they call at the
//! interval of an earlier scale, so the calls do not show the exact demand (the call rate that
//! there would be without scaling). To raise the scale, the demand is estimated with the smallest
//! recent scale. To lower it, the demand is estimated with the largest recent scale. So a constant
//! demand is never overestimated on the way up or underestimated on the way down, and the scale
//! does not oscillate.
//!
//! Some clients ignore the scale: Sentinel's transports have a fixed interval. If the call rate has
//! hardly dropped after all clients have learned of a larger scale, the rates before and after the
//! increase show how many calls come from such clients. From then on these calls are left out of
//! the demand, so that no TTL is lengthened because of calls that no scale reduces.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use roster_registry::command::{Command, SetTtlScale};
use roster_registry::limits::{HEARTBEATS_PER_TTL, SCALED_TTL_MS_MAX};
use roster_registry::names::NodeId;
use tokio::time::{Instant, MissedTickBehavior, interval};

use super::Leader;
use super::heartbeat_calls::HeartbeatCalls;
use crate::config::Config;

/// Interval between two measurements of the heartbeat load.
const MEASURE_EVERY: Duration = Duration::from_secs(1);

/// Number of seconds until every client knows of a new TTL scale. A client learns it from the
/// answer to its next heartbeat, so this is the longest heartbeat interval that scaling can
/// produce, plus a tenth for delays.
const PROPAGATION_SECONDS: u64 = (SCALED_TTL_MS_MAX / HEARTBEATS_PER_TTL * 11 / 10).div_ceil(1_000);

/// Available TTL scales, in percent of the TTL that a client asked for.
const SCALES: [u32; 7] = [UNSCALED, 150, 200, 300, 400, 600, 800];

/// Scale that leaves TTLs as they are.
const UNSCALED: u32 = 100;

/// Number of consecutive seconds with late answers to heartbeats after which the TTL scale may rise
/// to the next value in [`SCALES`].
const LATE_SECONDS: u32 = 2;

/// Heartbeats count as late in any second in which more than `1 / LATE_PARTS` of the calls were
/// answered slowly or refused.
const LATE_PARTS: u64 = 100;

/// TTL scaling ignores slow answers to heartbeats while the call rate is at most `1 / IDLE_PARTS`
/// of its configured maximum. So few calls cannot be the cause, so longer TTLs would not help.
const IDLE_PARTS: u64 = 100;

/// Minimum number of seconds between a change of the TTL scale and an increase because of late
/// answers to heartbeats. The change needs this time to show its effect.
const REACTION_SECONDS: u64 = 10;

/// Number of seconds over which heartbeat calls are averaged to decide on raising the TTL scale.
const RISING_SECONDS: usize = 3;

/// Number of seconds over which heartbeat calls are averaged to decide on lowering the TTL scale.
const FALLING_SECONDS: usize = 10;

/// The TTL scale is lowered only if the resulting higher rate of heartbeat calls stays within this
/// percentage of the configured maximum.
const HEADROOM_PERCENT: u64 = 80;

/// Percentage of the configured maximum rate that heartbeat calls must exceed to raise the TTL
/// scale again just after it was lowered. The threshold is above 100 because the call rate may
/// overshoot briefly while clients switch from the old interval to the new one.
const OVERLAP_PERCENT: u64 = 150;

/// An increase of the TTL scale counts as having no effect if heartbeat calls drop by less than
/// `1 / NO_EFFECT_PARTS` of the expected amount. That happens if most calls come from clients that
/// ignore the scale.
const NO_EFFECT_PARTS: u64 = 4;

/// Clients that follow the TTL scale may always use `1 / ROOM_PARTS` of the configured maximum
/// heartbeat rate, even if clients with a fixed interval already use up the whole rate.
const ROOM_PARTS: u64 = 5;

/// Limit of the exponential backoff for lowering the scale. Each time that heartbeats become late
/// after the scale was lowered, the delay before the next attempt doubles, at most this many times.
const DOUBLINGS_MAX: u32 = 4;

/// Settings of TTL scaling, which lengthens all TTLs and heartbeat intervals while there are too
/// many heartbeats. The TTL scale is the factor by which they are lengthened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TtlScalingLimits {
    /// Heartbeat calls per second that the cluster should serve, all nodes together.
    pub calls_per_second: u64,
    /// Number of seconds of low load after which the TTL scale falls to the next smaller value.
    pub scale_down_seconds: u64,
    /// Maximum number of seconds until every client has learned of a new TTL scale from the answer
    /// to a heartbeat.
    pub propagation_seconds: usize,
}

impl TtlScalingLimits {
    pub fn new(config: &Config) -> Self {
        Self {
            calls_per_second: config.max_heartbeats_per_second,
            scale_down_seconds: config.ttl_scale_down_delay.as_secs().max(1),
            propagation_seconds: PROPAGATION_SECONDS as usize,
        }
    }
}

/// Heartbeat calls in one second, all nodes together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Load {
    calls: u64,
    /// Calls that waited for too long or were refused.
    late: u64,
}

/// Numbers of heartbeat calls to each node since its start, for all nodes that answered.
type CallsByNode = BTreeMap<NodeId, HeartbeatCalls>;

/// Adjusts the TTL scale whenever this node leads, and runs until the node stops. `calls_of_all`
/// asks all nodes for their numbers of heartbeat calls.
pub async fn run<C: Future<Output = CallsByNode>>(
    leader: Arc<Leader>,
    limits: TtlScalingLimits,
    calls_of_all: impl Fn() -> C,
) {
    leader.in_each_term(|term| lead(&leader, term, limits, &calls_of_all)).await;
}

/// Adjusts the TTL scale during one leadership.
async fn lead<C: Future<Output = CallsByNode>>(
    leader: &Leader,
    term: u64,
    limits: TtlScalingLimits,
    calls_of_all: &impl Fn() -> C,
) {
    let advertised = || leader.published.load().catalog.ttl_scale().advertised_percent;
    let mut scaling = TtlScaling::new(limits, advertised());
    let mut ticks = interval(MEASURE_EVERY);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks.tick().await;
    let mut seen = calls_of_all().await;
    let mut looked = Instant::now();
    while leader.term() == Some(term) {
        ticks.tick().await;
        let now = calls_of_all().await;
        let load = load(&seen, &now, looked.elapsed());
        (seen, looked) = (now, Instant::now());
        let current_percent = advertised();
        let percent = scaling.second(load, current_percent);
        if percent != current_percent {
            let load_is = if percent > current_percent { "is high" } else { "has fallen" };
            tracing::info!(
                term,
                requests_per_second = load.calls,
                slow_requests_per_second = load.late,
                "the heartbeat load {load_is}: changing all TTLs and heartbeat intervals from \
                 {current_percent} % to {percent} % of their registered values"
            );
            let command = Command::SetTtlScale(SetTtlScale { term, percent });
            leader.submit_and_wait(term, &command).await;
        }
    }
}

/// Returns the heartbeat calls per second between two measurements. Nodes that missed one of them,
/// or restarted in between, are left out.
fn load(before: &CallsByNode, now: &CallsByNode, between: Duration) -> Load {
    let mut load = Load::default();
    for (node, now) in now {
        let before = before.get(node).unwrap_or(now);
        load.calls += now.all().saturating_sub(before.all());
        load.late += now.late.saturating_sub(before.late);
    }
    let per_second = |count: u64| (count as f64 / between.as_secs_f64().max(0.001)).ceil() as u64;
    Load { calls: per_second(load.calls), late: per_second(load.late) }
}

/// Computes the TTL scale during one leadership.
#[derive(Debug)]
struct TtlScaling {
    limits: TtlScalingLimits,
    /// Number of heartbeat calls in each of the last seconds, newest last.
    calls: VecDeque<u64>,
    /// TTL scale that clients were told in each of the last seconds, in percent, newest last.
    advertised: VecDeque<u32>,
    /// Number of consecutive seconds with late heartbeats.
    late_for: u32,
    /// Number of consecutive seconds in which the heartbeat load was low enough for a smaller TTL
    /// scale.
    low_load_for: u64,
    /// Seconds since the TTL scale last changed.
    unchanged_for: u64,
    /// Number of times in a row that lowering the scale made heartbeats late again. Each time
    /// doubles the delay before the scale is lowered again.
    failed_decreases: u32,
    /// True if the last change of the TTL scale was a decrease.
    fell: bool,
    /// Recent increases of the TTL scale whose effect on the rate of heartbeat calls has yet to be
    /// measured.
    trial: Option<Trial>,
    /// Estimated heartbeat calls per second from clients that ignore the TTL scale. The estimate
    /// comes from the last increase of the scale that failed to reduce the call rate.
    fixed_calls: u64,
}

/// One or more consecutive increases of the TTL scale because of too many heartbeat calls.
/// Comparing the call rates before and after them shows whether the clients really send heartbeats
/// less often.
#[derive(Clone, Copy, Debug)]
struct Trial {
    /// Heartbeat calls per second before the first increase, when all clients used the scale
    /// `before`.
    calls: u64,
    before: u32,
    /// TTL scale after the last increase, in percent.
    advertised: u32,
}

impl Trial {
    /// Returns whether the TTL scale rose by at least 50 %. The effect of a smaller increase on the
    /// heartbeat rate cannot be told from normal variation.
    fn is_large(&self) -> bool {
        self.advertised * 2 >= self.before * 3
    }

    /// Estimates the heartbeat calls per second from clients that ignore the TTL scale. Returns
    /// `None` if raising the scale clearly reduced the calls (see [`NO_EFFECT_PARTS`]). `now` is
    /// the call rate measured after all clients learned of the increase.
    fn fixed_calls(&self, now: u64) -> Option<u64> {
        let (before, advertised) = (u64::from(self.before), u64::from(self.advertised));
        let hoped_for = self.calls - self.calls * before / advertised;
        let was_in_vain = now + hoped_for / NO_EFFECT_PARTS > self.calls;
        // Solves `now = fixed + (calls - fixed) * before / advertised` for `fixed`: only the calls
        // of clients that follow the scale have dropped, in proportion to the increase.
        let fixed_calls =
            (now * advertised).saturating_sub(self.calls * before) / (advertised - before);
        was_in_vain.then_some(fixed_calls.min(now))
    }
}

impl TtlScaling {
    /// Creates the state for a node that has just become leader. `advertised` is the TTL scale at
    /// that moment, in percent.
    fn new(limits: TtlScalingLimits, advertised: u32) -> Self {
        Self {
            limits,
            calls: VecDeque::new(),
            advertised: VecDeque::from([advertised]),
            late_for: 0,
            low_load_for: 0,
            unchanged_for: REACTION_SECONDS.max(limits.propagation_seconds as u64),
            failed_decreases: 0,
            fell: false,
            trial: None,
            fixed_calls: 0,
        }
    }

    /// Takes the heartbeat load of the last second and returns the TTL scale to use next.
    /// `advertised` is the current scale, in percent.
    fn second(&mut self, load: Load, advertised: u32) -> u32 {
        self.record(load, advertised);
        self.evaluate_trial(advertised);
        let wanted = self.wanted(advertised);
        if wanted != advertised {
            self.fell = wanted < advertised;
            if self.fell {
                self.trial = None;
            }
            self.low_load_for = 0;
            self.late_for = 0;
        }
        wanted
    }

    fn record(&mut self, load: Load, advertised: u32) {
        let changed = self.advertised.back().is_some_and(|before| *before != advertised);
        self.unchanged_for = if changed { 0 } else { self.unchanged_for + 1 };
        push(&mut self.calls, load.calls, self.limits.propagation_seconds.max(FALLING_SECONDS));
        push(&mut self.advertised, advertised, self.limits.propagation_seconds.max(1));
        let is_busy = load.calls > self.limits.calls_per_second / IDLE_PARTS;
        let is_late = is_busy && load.late > load.calls / LATE_PARTS;
        self.late_for = if is_late { self.late_for + 1 } else { 0 };
        let is_low_load = !is_late && self.needed_to_fall() < advertised;
        self.low_load_for = if is_low_load || advertised == UNSCALED && !is_late {
            self.low_load_for + 1
        } else {
            0
        };
    }

    /// Checks whether the last increases of the TTL scale reduced the rate of heartbeat calls. Does
    /// nothing until all clients have learned of the new scale and called once more. Averages the
    /// rate over a whole heartbeat interval, because clients may call in bursts.
    fn evaluate_trial(&mut self, advertised: u32) {
        let round = self.limits.propagation_seconds;
        let calls = self.calls_of_a_round();
        self.fixed_calls = self.fixed_calls.min(calls);
        if self.unchanged_for >= 2 * round as u64
            && let Some(trial) = self.trial.take()
            && trial.advertised == advertised
            && trial.is_large()
        {
            self.fixed_calls = trial.fixed_calls(calls).unwrap_or(0);
        }
    }

    /// Records an increase of the TTL scale, to check later whether it reduced the heartbeat calls.
    /// Starts no new [`Trial`] while clients are still learning of the previous change, because
    /// their mixed intervals give no baseline for the comparison.
    fn begin_trial(&mut self, advertised: u32, needed: u32) {
        let round = self.limits.propagation_seconds;
        let all_heard = self.unchanged_for >= round as u64;
        let begin =
            || Trial { calls: self.calls_of_a_round(), before: advertised, advertised: needed };
        let begun = self.trial.or_else(|| all_heard.then(begin));
        self.trial = begun.map(|trial| Trial { advertised: needed, ..trial });
    }

    /// Returns whether the next increase of the TTL scale must wait until the effect of the
    /// previous ones is measured. It must if all clients know the current scale, and the heartbeat
    /// rate is no higher than before those increases.
    fn awaits_trial(&self) -> bool {
        let all_heard = self.unchanged_for + 1 >= self.limits.propagation_seconds as u64;
        let calls_did_not_rise = |trial: &Trial| self.mean_calls(RISING_SECONDS) <= trial.calls;
        all_heard && self.trial.as_ref().is_some_and(calls_did_not_rise)
    }

    fn wanted(&mut self, advertised: u32) -> u32 {
        let needed = self.needed_to_rise();
        if needed > advertised && !self.awaits_trial() {
            self.begin_trial(advertised, needed);
            return needed;
        }
        if self.late_for >= LATE_SECONDS && self.unchanged_for >= REACTION_SECONDS {
            self.failed_decreases =
                (self.failed_decreases + u32::from(self.fell)).min(DOUBLINGS_MAX);
            return above(advertised);
        }
        if self.low_load_for >= self.limits.scale_down_seconds << self.failed_decreases {
            self.failed_decreases = if advertised == UNSCALED { 0 } else { self.failed_decreases };
            return below(advertised);
        }
        advertised
    }

    /// Returns the TTL scale that the heartbeat load needs, for deciding on an increase. Errs on
    /// the low side: assumes that all clients still send heartbeats at the shortest recent
    /// interval.
    fn needed_to_rise(&self) -> u32 {
        let advertised = self.advertised.iter().min().copied().unwrap_or(UNSCALED);
        let overlaps = self.fell && self.unchanged_for < self.limits.propagation_seconds as u64;
        let percent = if overlaps { OVERLAP_PERCENT } else { 100 };
        let rate = self.limits.calls_per_second * percent / 100;
        self.needed(self.mean_calls(RISING_SECONDS), advertised, rate)
    }

    /// Returns the TTL scale that the heartbeat load needs, for deciding on a decrease. Errs on the
    /// high side: assumes that all clients still send heartbeats at the longest recent interval.
    fn needed_to_fall(&self) -> u32 {
        let advertised = self.advertised.iter().max().copied().unwrap_or(UNSCALED);
        let rate = self.limits.calls_per_second * HEADROOM_PERCENT / 100;
        self.needed(self.mean_calls(FALLING_SECONDS), advertised, rate)
    }

    /// Returns the smallest TTL scale that brings the measured call rate `calls` down to `rate`.
    /// First subtracts from both the calls of clients that ignore the scale.
    fn needed(&self, calls: u64, advertised: u32, rate: u64) -> u32 {
        let room = rate.saturating_sub(self.fixed_calls).max(rate / ROOM_PARTS);
        needed(calls.saturating_sub(self.fixed_calls), advertised, room)
    }

    /// Returns the heartbeat calls per second, averaged over the last `propagation_seconds`. Every
    /// client calls at least once in that time. A new leader averages over the seconds that it has
    /// measured so far.
    fn calls_of_a_round(&self) -> u64 {
        self.calls.iter().sum::<u64>() / (self.calls.len() as u64).max(1)
    }

    fn mean_calls(&self, seconds: usize) -> u64 {
        let recent = self.calls.iter().rev().take(seconds);
        recent.sum::<u64>() / seconds as u64
    }
}

/// Appends a value and keeps the last `count` ones.
fn push<T>(kept: &mut VecDeque<T>, value: T, count: usize) {
    kept.push_back(value);
    while kept.len() > count {
        kept.pop_front();
    }
}

/// Returns the smallest TTL scale that brings the call rate down to `rate`, or the largest scale if
/// none does. `calls` is the call rate measured under the scale `advertised`.
fn needed(calls: u64, advertised: u32, rate: u64) -> u32 {
    let demand = u128::from(calls) * u128::from(advertised);
    let fits = |scale: &&u32| demand <= u128::from(rate) * u128::from(**scale);
    SCALES.iter().find(fits).copied().unwrap_or(SCALES[SCALES.len() - 1])
}

/// Returns the next larger scale.
fn above(advertised: u32) -> u32 {
    SCALES.iter().find(|scale| **scale > advertised).copied().unwrap_or(advertised)
}

/// Returns the next smaller scale.
fn below(advertised: u32) -> u32 {
    SCALES.iter().rev().find(|scale| **scale < advertised).copied().unwrap_or(advertised)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const RATE: u64 = 1_000;
    const LIMITS: TtlScalingLimits = TtlScalingLimits {
        calls_per_second: RATE,
        scale_down_seconds: 60,
        propagation_seconds: 45,
    };

    /// Time steps per second in the model.
    const PARTS: u64 = 10;

    /// Model of a large number of clients with the same unscaled heartbeat interval. Each follows
    /// the scale in the last answer that it got. Times are in steps of `1 / PARTS` seconds.
    struct Fleet {
        /// Unscaled heartbeat interval of each client, in time steps.
        every: u64,
        /// Numbers of pending heartbeats: `due[steps][scale]` heartbeats are due in `steps` time
        /// steps, from clients that know the scale `SCALES[scale]`. The numbers are fractional
        /// because the model spreads clients evenly over their possible delays.
        due: VecDeque<[f64; SCALES.len()]>,
    }

    impl Fleet {
        fn new(per_second: u64, every_seconds: u64) -> Self {
            let every = every_seconds * PARTS;
            // `due` must cover the longest delay of a heartbeat: the interval at the largest TTL
            // scale, plus a tenth. Twice that interval is enough.
            let steps = every as usize * SCALES[SCALES.len() - 1] as usize / 100 * 2;
            let mut due = VecDeque::from(vec![[0.0; SCALES.len()]; steps]);
            for step in due.range_mut(..every as usize) {
                step[0] = per_second as f64 / PARTS as f64;
            }
            Self { every, due }
        }

        /// Runs one second in which clients learn the scale `advertised`. Returns the number of
        /// heartbeats.
        fn heartbeat(&mut self, advertised: u32) -> u64 {
            let learned = SCALES.binary_search(&advertised).expect("one of the scales");
            let mut pauses = [const { None }; SCALES.len()];
            let mut calls = 0.0;
            for _ in 0..PARTS {
                let now = std::mem::take(&mut self.due[0]);
                for (known, count) in now.into_iter().enumerate().filter(|(_, count)| *count > 0.0)
                {
                    calls += count;
                    let pauses =
                        pauses[known].get_or_insert_with(|| self.pauses(SCALES[known], advertised));
                    for pause in &*pauses {
                        self.due[(*pause).max(1) as usize][learned] += count / pauses.len() as f64;
                    }
                }
                self.due.rotate_left(1);
            }
            calls.round() as u64
        }

        /// Returns the possible delays until a client's next heartbeat, after it learns that the
        /// TTL scale changed from `before` to `advertised`. After a decrease, the delay is a
        /// fraction of the new interval. Otherwise it is a multiple of the old interval, capped at
        /// the new one, with 10 % jitter.
        fn pauses(&self, before: u32, advertised: u32) -> Vec<u64> {
            let scaled = self.every * u64::from(advertised) / 100;
            let usual = self.every * u64::from(before) / 100;
            let part = |whole: u64, percent: u64| (whole * percent + 50) / 100;
            if advertised < before {
                return (10..=100).step_by(5).map(|percent| part(scaled, percent)).collect();
            }
            let turns = 1..=scaled.div_ceil(usual);
            let turns = turns.map(|turn: u64| (usual * turn).min(scaled));
            turns.flat_map(|pause| [90, 95, 100, 105, 110].map(|p| part(pause, p))).collect()
        }
    }

    /// Simulates a range of seconds and returns the TTL scale after each. `load` computes the
    /// heartbeat load from the second and the current scale.
    fn run(
        scaling: &mut TtlScaling,
        seconds: std::ops::Range<u64>,
        mut load: impl FnMut(u64, u32) -> Load,
    ) -> Vec<u32> {
        let mut advertised = scaling.advertised.back().copied().unwrap_or(UNSCALED);
        seconds
            .map(|now| {
                advertised = scaling.second(load(now, advertised), advertised);
                advertised
            })
            .collect()
    }

    fn calls(calls: u64) -> Load {
        Load { calls, late: 0 }
    }

    fn reported(node: NodeId, single: u64, late: u64) -> (NodeId, HeartbeatCalls) {
        (node, HeartbeatCalls { single, late, ..HeartbeatCalls::default() })
    }

    #[test]
    fn the_load_is_summed_over_all_nodes_per_second() {
        let before = [reported(1, 1_000, 10), reported(2, 500, 0)].into();
        let now = [reported(1, 1_600, 20), reported(2, 700, 0)].into();
        assert_eq!(load(&before, &now, 2 * MEASURE_EVERY), Load { calls: 400, late: 5 });
    }

    #[test]
    fn nodes_that_restarted_or_did_not_answer_are_left_out() {
        let before = [reported(1, 1_000, 10), reported(3, 9, 9)].into();
        let now = [reported(1, 5, 0), reported(2, 1_000_000, 0)].into();
        assert_eq!(load(&before, &now, MEASURE_EVERY), Load::default());
    }

    #[test]
    fn too_many_calls_raise_the_scale_within_seconds_as_far_as_needed() {
        let mut scaling = TtlScaling::new(LIMITS, UNSCALED);
        let advertised = run(&mut scaling, 0..4, |_, _| calls(RATE * 5 / 2));
        assert_eq!(advertised.last(), Some(&300), "{advertised:?}");
    }

    #[test]
    fn calls_within_the_configured_rate_never_raise_the_scale() {
        let mut scaling = TtlScaling::new(LIMITS, UNSCALED);
        let advertised = run(&mut scaling, 0..600, |_, _| calls(RATE));
        assert!(advertised.iter().all(|advertised| *advertised == UNSCALED), "{advertised:?}");
    }

    #[test]
    fn a_few_excess_calls_from_clients_that_ignore_the_scale_cause_one_attempt() {
        let mut scaling = TtlScaling::new(LIMITS, UNSCALED);
        let advertised = run(&mut scaling, 0..3_600, |_, _| calls(RATE * 105 / 100));
        let mut steps = advertised;
        steps.dedup();
        assert_eq!(steps, [UNSCALED, 150, UNSCALED]);
    }

    #[test]
    fn clients_that_follow_the_scale_are_still_slowed_down_after_a_step_without_effect() {
        let mut scaling = TtlScaling::new(LIMITS, UNSCALED);
        run(&mut scaling, 0..3_600, |_, _| calls(RATE * 105 / 100));
        let grown =
            |_, advertised| calls(RATE * 105 / 100 + RATE * 2 * 100 / u64::from(advertised));
        let advertised = run(&mut scaling, 3_600..7_200, grown);
        assert!(*advertised.last().expect("some") >= 400, "{advertised:?}");
    }

    #[test]
    fn a_single_busy_second_does_not_raise_the_scale() {
        let mut scaling = TtlScaling::new(LIMITS, UNSCALED);
        let peak = |now, _| calls(if now == 5 { RATE * 2 } else { RATE / 2 });
        let advertised = run(&mut scaling, 0..60, peak);
        assert!(advertised.iter().all(|advertised| *advertised == UNSCALED), "{advertised:?}");
    }

    #[test]
    fn late_heartbeats_raise_the_scale_step_by_step_with_time_for_each_effect() {
        let mut scaling = TtlScaling::new(LIMITS, UNSCALED);
        let late = |_, _| Load { calls: RATE / 2, late: RATE / 10 };
        let advertised = run(&mut scaling, 0..12, late);
        assert_eq!(advertised[0], UNSCALED, "one second may be an election's");
        assert_eq!(advertised[1], 150);
        assert_eq!(advertised[10], 150, "the step has had no time to help yet");
        assert!(run(&mut scaling, 12..14, late).contains(&200));
    }

    #[test]
    fn late_heartbeats_without_load_do_not_raise_the_scale() {
        let mut scaling = TtlScaling::new(LIMITS, UNSCALED);
        let advertised =
            run(&mut scaling, 0..60, |_, _| Load { calls: RATE / 100, late: RATE / 100 });
        assert!(advertised.iter().all(|advertised| *advertised == UNSCALED), "{advertised:?}");
    }

    #[test]
    fn without_load_the_scale_falls_one_step_after_each_delay() {
        let mut scaling = TtlScaling::new(LIMITS, 800);
        let advertised = run(&mut scaling, 0..LIMITS.scale_down_seconds - 1, |_, _| calls(0));
        assert!(advertised.iter().all(|advertised| *advertised == 800), "{advertised:?}");
        let steps = SCALES.len() as u64 - 1;
        let advertised = run(&mut scaling, 59..LIMITS.scale_down_seconds * steps, |_, _| calls(0));
        assert_eq!(advertised.last(), Some(&UNSCALED), "{advertised:?}");
        let mut seen = advertised;
        seen.dedup();
        assert!(seen.iter().rev().eq(&SCALES[..SCALES.len() - 1]), "{seen:?}");
    }

    #[test]
    fn a_scale_that_is_needed_again_after_each_fall_falls_less_and_less_often() {
        // Simulates an overloaded machine: unless TTLs are lengthened, answers to heartbeats are
        // late even below the configured rate.
        let mut scaling = TtlScaling::new(LIMITS, UNSCALED);
        let late_at_full_rate = |_, advertised| match advertised {
            UNSCALED => Load { calls: RATE * 7 / 10, late: RATE / 10 },
            _ => calls(RATE * 7 / 20),
        };
        let advertised = run(&mut scaling, 0..7_200, late_at_full_rate);
        let falls = advertised.windows(2).filter(|pair| pair[1] < pair[0]).count();
        assert!((3..=13).contains(&falls), "{falls} falls in two hours");
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(12))]

        /// For any heartbeat interval, the TTL scale settles at the smallest value that keeps the
        /// calls within the configured rate, or one step above because of hysteresis. At the very
        /// edge of the hysteresis, that last step may come at any time, but none is taken back.
        #[test]
        fn the_scale_settles_under_constant_demand(
            every in 1..=40u64,
            percent_of_rate in 1..=700u64,
            begin in 0..SCALES.len(),
        ) {
            let mut fleet = Fleet::new(RATE * percent_of_rate / 100, every);
            let limits = TtlScalingLimits { propagation_seconds: 400, scale_down_seconds: 450, ..LIMITS };
            let mut scaling = TtlScaling::new(limits, SCALES[begin]);
            let advertised = run(&mut scaling, 0..12_000, |_, advertised| calls(fleet.heartbeat(advertised)));
            let smallest = needed(percent_of_rate, UNSCALED, 100);
            let unfit = advertised[9_000..].iter().find(|scale| !(smallest..=above(smallest)).contains(scale));
            prop_assert_eq!(unfit, None, "{} would do", smallest);
            let mut from_first_fall = advertised.windows(2).skip_while(|pair| pair[0] <= pair[1]);
            prop_assert_eq!(from_first_fall.find(|pair| pair[0] < pair[1]), None, "it swings");
            if begin == 0 {
                let most = *advertised.iter().max().expect("some");
                prop_assert!(most <= above(smallest), "{} for {}", most, smallest);
            }
        }

        /// All clients ignore the TTL scale and keep their heartbeat interval, as Sentinel's
        /// transports do. Longer TTLs do not reduce the load then, so the scale must return to
        /// 100 %.
        #[test]
        fn clients_that_ignore_the_scale_do_not_keep_ttls_long(
            percent_of_rate in 101..=2_000u64,
        ) {
            let mut scaling = TtlScaling::new(LIMITS, UNSCALED);
            let steady = |_, _| calls(RATE * percent_of_rate / 100);
            let advertised = run(&mut scaling, 0..900, steady);
            prop_assert_eq!(advertised.last(), Some(&UNSCALED));
            let advertised = run(&mut scaling, 900..7_200, steady);
            prop_assert!(advertised.iter().all(|advertised| *advertised == UNSCALED), "{:?}", advertised);
        }

        /// Some clients ignore longer TTLs and keep their heartbeat interval. The TTL scale must
        /// slow the other clients down while that reduces the total load, then settle.
        #[test]
        fn clients_that_follow_the_scale_make_room_for_those_that_ignore_it(
            every in 1..=40u64,
            percent_that_listen in 1..=300u64,
            percent_that_do_not in 1..=150u64,
        ) {
            let mut fleet = Fleet::new(RATE * percent_that_listen / 100, every);
            let others = RATE * percent_that_do_not / 100;
            let limits = TtlScalingLimits { propagation_seconds: 400, scale_down_seconds: 450, ..LIMITS };
            let mut scaling = TtlScaling::new(limits, UNSCALED);
            let mut received = 0;
            let advertised = run(&mut scaling, 0..24_000, |_, advertised| {
                received = fleet.heartbeat(advertised) + others;
                calls(received)
            });
            let (_, rest) = advertised.split_at(20_000);
            prop_assert!(rest.iter().all(|advertised| *advertised == rest[0]), "it swings: {:?}", rest);
            let most = RATE.max(others + RATE / ROOM_PARTS) + others / (NO_EFFECT_PARTS - 1);
            prop_assert!(received <= most * 11 / 10, "{} calls at {}", received, rest[0]);
        }

        /// The TTL scale never rises while heartbeat calls stay within the configured rate and are
        /// answered in time.
        #[test]
        fn ttls_are_not_scaled_without_load(
            seconds in proptest::collection::vec((0..=RATE, 0..=RATE / 100), 1..300),
        ) {
            let mut scaling = TtlScaling::new(LIMITS, UNSCALED);
            for (received, late) in seconds {
                let load = Load { calls: received, late: late.min(received / LATE_PARTS) };
                prop_assert_eq!(scaling.second(load, UNSCALED), UNSCALED);
            }
        }
    }
}
