//! Decides which shards a worker must prepare, start, stop and release. Pure logic, without sockets
//! or clocks.

use std::collections::{BTreeMap, BTreeSet};

use roster_types::names::Revision;
use roster_types::shard::HandoverMode;
use roster_wire::assignment::WorkerView;

use crate::shards::ShardToken;

/// The shards that this worker is processing or has released.
#[derive(Debug, Default)]
pub(super) struct AssignmentState {
    /// The shards for which the application has been called, and that have not ended yet.
    work: BTreeMap<String, Work>,
    /// The shards that the worker gives up, with their errors, until they are no longer listed.
    failures: BTreeMap<ShardToken, String>,
    /// Shards for which a release request was sent. The value is true once the cluster has
    /// confirmed the release. This worker must not start these shards again with the same fencing
    /// token, even if the cluster still reports them as assigned, because the release may still
    /// take effect.
    released_shards: BTreeMap<ShardToken, bool>,
}

#[derive(Debug)]
struct Work {
    fencing_token: Revision,
    phase: Phase,
    /// True once the cluster knows that the worker is ready for this incoming shard.
    is_reported_ready: bool,
}

/// The callback that the application was last given for a shard, or has returned from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    Preparing,
    Prepared,
    Running,
    Stopping,
    Discarding,
}

/// What a worker should do now, in any order. Each shard has at most one step; its next one is
/// returned by a later call to [`AssignmentState::steps`].
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Steps {
    /// The shards to stop or to discard, with their phases.
    pub end: Vec<(ShardToken, Phase)>,
    pub prepare: Vec<ShardToken>,
    pub start: Vec<ShardToken>,
    pub ready: Vec<ShardToken>,
    pub release: Vec<ShardToken>,
    /// The shards that wait for the end of their work under an earlier fencing token.
    pub blocked: Vec<ShardToken>,
}

impl AssignmentState {
    /// Returns the steps that bring the work in line with `view`, the shards that the cluster
    /// assigns to this worker.
    ///
    /// If a shard is being revoked, has failed or has a new fencing token, its work ends first.
    /// Only then is it released, or prepared again. The exception is an assignment that has failed
    /// while it was blocked.
    pub fn steps(&self, view: &WorkerView) -> Steps {
        let mut steps = Steps::default();
        let mut continuing = BTreeSet::new();
        for listed in view.shards.iter().chain(&view.incoming) {
            let shard = ShardToken::of(listed);
            let is_given_up = listed.revoking || self.failures.contains_key(&shard);
            match (self.released_shards.get(&shard), self.work.get(&listed.shard)) {
                (Some(true), _) => {}
                (Some(false), _) => steps.release.push(shard),
                (None, None) if is_given_up => steps.release.push(shard),
                (None, None) => steps.prepare.push(shard),
                (None, Some(work)) if work.fencing_token != listed.fencing_token => {
                    if self.failures.contains_key(&shard) {
                        steps.release.push(shard);
                    } else if !is_given_up {
                        steps.blocked.push(shard);
                    }
                }
                (None, Some(_)) if is_given_up => {}
                (None, Some(work)) => {
                    continuing.insert(&listed.shard);
                    match (work.phase, listed.handover) {
                        (Phase::Prepared, None | Some(HandoverMode::Overlap)) => {
                            steps.start.push(shard);
                        }
                        (Phase::Prepared | Phase::Running, Some(_)) if !work.is_reported_ready => {
                            steps.ready.push(shard);
                        }
                        _ => {}
                    }
                }
            }
        }
        steps.end = self.not_ending();
        steps.end.retain(|(shard, _)| !continuing.contains(&shard.shard));
        steps
    }

    fn phases(&self) -> impl Iterator<Item = (ShardToken, Phase)> {
        self.work.iter().map(|(shard, work)| {
            (ShardToken { shard: shard.clone(), fencing_token: work.fencing_token }, work.phase)
        })
    }

    /// Returns the shards that have started and not stopped yet, sorted by name.
    pub fn running(&self) -> impl Iterator<Item = ShardToken> {
        let running =
            self.phases().filter(|(_, it)| matches!(it, Phase::Running | Phase::Stopping));
        running.map(|(shard, _)| shard)
    }

    /// Returns the shards with their phases, except those that are being stopped or discarded.
    pub fn not_ending(&self) -> Vec<(ShardToken, Phase)> {
        self.phases().filter(|(_, it)| !matches!(it, Phase::Stopping | Phase::Discarding)).collect()
    }

    /// Records the new phase of a shard.
    pub fn enter(&mut self, shard: &ShardToken, phase: Phase) {
        let work = Work { fencing_token: shard.fencing_token, phase, is_reported_ready: false };
        self.work.insert(shard.shard.clone(), work);
    }

    /// Records that a shard has stopped or was discarded.
    pub fn ended(&mut self, shard: &ShardToken) {
        self.work.remove(&shard.shard);
    }

    /// Records that the worker gives up a shard.
    pub fn failed(&mut self, shard: &ShardToken, error: String) {
        self.failures.entry(shard.clone()).or_insert(error);
    }

    /// Records that the cluster knows that the worker is ready for these shards.
    pub fn ready_confirmed(&mut self, shards: &[ShardToken]) {
        for shard in shards {
            if let Some(work) = self.work.get_mut(&shard.shard) {
                work.is_reported_ready |= work.fencing_token == shard.fencing_token;
            }
        }
    }

    /// Records that this worker sends a request to release the given shards. Returns them with
    /// their errors.
    pub fn release_sent(
        &mut self,
        shards: impl IntoIterator<Item = ShardToken>,
    ) -> Vec<(ShardToken, Option<String>)> {
        let sent = shards.into_iter().map(|shard| {
            self.released_shards.insert(shard.clone(), false);
            let error = self.failures.get(&shard).cloned();
            (shard, error)
        });
        sent.collect()
    }

    /// Records that the cluster has confirmed a release.
    pub fn release_confirmed(&mut self, shards: impl IntoIterator<Item = ShardToken>) {
        self.released_shards.extend(shards.into_iter().map(|shard| (shard, true)));
    }

    /// Returns true if the cluster has confirmed the release of a shard that it still lists.
    pub fn is_released(&self, shard: &ShardToken) -> bool {
        self.released_shards.get(shard) == Some(&true)
    }

    /// Forgets the released and failed shards that the cluster no longer lists for this worker.
    pub fn prune(&mut self, view: &WorkerView) {
        if !self.released_shards.is_empty() || !self.failures.is_empty() {
            let listed =
                BTreeSet::from_iter(view.shards.iter().chain(&view.incoming).map(ShardToken::of));
            self.released_shards.retain(|shard, _| listed.contains(shard));
            self.failures.retain(|shard, _| listed.contains(shard));
        }
    }
}

#[cfg(test)]
mod tests {
    use roster_wire::assignment::HeldShard;

    use super::*;

    fn shard_token(shard: &str, fencing_token: u64) -> ShardToken {
        ShardToken { shard: shard.into(), fencing_token: Revision(fencing_token) }
    }

    /// Builds a view from shards and their fencing tokens. A `!` marks a shard that is being
    /// revoked.
    fn view(shards: &[(&str, u64)]) -> WorkerView {
        let shards = shards.iter().map(|(name, token)| HeldShard {
            shard: name.trim_end_matches('!').into(),
            app: None,
            instance: None,
            ip: None,
            port: None,
            fencing_token: Revision(*token),
            revoking: name.ends_with('!'),
            handover: None,
            key_shards: None,
        });
        WorkerView {
            epoch: Revision(9),
            worker: "f1".into(),
            shards: shards.collect(),
            incoming: Vec::new(),
            prepare_timeout: None,
        }
    }

    fn working_on(shards: &[(&str, u64)]) -> AssignmentState {
        let mut work = AssignmentState::default();
        shards
            .iter()
            .for_each(|(name, token)| work.enter(&shard_token(name, *token), Phase::Running));
        work
    }

    #[test]
    fn a_new_shard_is_started_and_an_unchanged_one_left_alone() {
        let steps = working_on(&[("a/1", 5)]).steps(&view(&[("a/1", 5), ("a/2", 6)]));
        assert_eq!(steps, Steps { prepare: vec![shard_token("a/2", 6)], ..Steps::default() });
    }

    #[test]
    fn a_revoked_shard_is_stopped_before_it_is_released() {
        let mut work = working_on(&[("a/1", 5)]);
        let assignment = view(&[("a/1!", 5)]);
        assert_eq!(
            work.steps(&assignment),
            Steps { end: vec![(shard_token("a/1", 5), Phase::Running)], ..Steps::default() }
        );
        work.ended(&shard_token("a/1", 5));
        let release = Steps { release: vec![shard_token("a/1", 5)], ..Steps::default() };
        assert_eq!(work.steps(&assignment), release);
        work.release_sent([shard_token("a/1", 5)]);
        work.release_confirmed([shard_token("a/1", 5)]);
        assert_eq!(work.steps(&assignment), Steps::default(), "released once");
    }

    #[test]
    fn a_shard_with_a_new_fencing_token_is_stopped_and_started_again() {
        let mut work = working_on(&[("a/1", 5)]);
        let reassigned = view(&[("a/1", 8)]);
        assert_eq!(
            work.steps(&reassigned),
            Steps {
                end: vec![(shard_token("a/1", 5), Phase::Running)],
                blocked: vec![shard_token("a/1", 8)],
                ..Steps::default()
            }
        );
        work.ended(&shard_token("a/1", 5));
        assert_eq!(
            work.steps(&reassigned),
            Steps { prepare: vec![shard_token("a/1", 8)], ..Steps::default() }
        );
    }

    #[test]
    fn a_stopping_shard_is_left_alone_and_delays_no_other() {
        let mut work = working_on(&[("a/1", 5), ("a/2", 6)]);
        work.enter(&shard_token("a/1", 5), Phase::Stopping);
        let assignment = view(&[("a/1!", 5), ("a/2!", 6), ("a/3", 7)]);
        let end = vec![(shard_token("a/2", 6), Phase::Running)];
        let prepare = vec![shard_token("a/3", 7)];
        assert_eq!(work.steps(&assignment), Steps { end, prepare, ..Steps::default() });
        for (name, token) in [("a/1!", 5), ("a/1", 5), ("a/1", 9), ("a/1!", 9)] {
            let assignment = view(&[(name, token), ("a/2", 6)]);
            let steps = Steps { blocked: Vec::new(), ..work.steps(&assignment) };
            assert_eq!(steps, Steps::default(), "{name} {token}");
        }
        work.ended(&shard_token("a/1", 5));
        let cancelled = view(&[("a/1", 5), ("a/2", 6)]);
        assert_eq!(work.steps(&cancelled).prepare, [shard_token("a/1", 5)]);
    }

    #[test]
    fn a_shard_that_is_no_longer_held_is_stopped_but_not_released() {
        let steps = working_on(&[("a/1", 5)]).steps(&view(&[]));
        assert_eq!(
            steps,
            Steps { end: vec![(shard_token("a/1", 5), Phase::Running)], ..Steps::default() }
        );
    }

    #[test]
    fn a_cancelled_revocation_keeps_the_shard_unless_it_was_released() {
        let mut work = working_on(&[("a/1", 5)]);
        work.ended(&shard_token("a/1", 5));
        let cancelled = view(&[("a/1", 5)]);
        assert_eq!(
            work.steps(&cancelled).prepare,
            [shard_token("a/1", 5)],
            "stopped but not released"
        );
        work.release_confirmed([shard_token("a/1", 5)]);
        assert_eq!(work.steps(&cancelled), Steps::default(), "released");
        work.prune(&view(&[("a/1", 9)]));
        assert_eq!(work.steps(&view(&[("a/1", 9)])).prepare, [shard_token("a/1", 9)]);
    }

    /// Builds a view in which the shard `a/1` is being handed over to the worker.
    fn incoming(mode: HandoverMode) -> WorkerView {
        let mut view = view(&[("a/1", 5)]);
        view.incoming = std::mem::take(&mut view.shards);
        view.incoming[0].handover = Some(mode);
        view
    }

    #[test]
    fn an_incoming_shard_is_prepared_and_reported_ready_but_started_only_when_it_is_held() {
        let shard = shard_token("a/1", 5);
        let mut work = working_on(&[]);
        let preparing = incoming(HandoverMode::Prepare);
        assert_eq!(
            work.steps(&preparing),
            Steps { prepare: vec![shard.clone()], ..Steps::default() }
        );
        work.enter(&shard, Phase::Preparing);
        assert_eq!(work.steps(&preparing), Steps::default());
        work.enter(&shard, Phase::Prepared);
        assert_eq!(
            work.steps(&preparing),
            Steps { ready: vec![shard.clone()], ..Steps::default() }
        );
        work.ready_confirmed(std::slice::from_ref(&shard));
        assert_eq!(work.steps(&preparing), Steps::default());
        assert_eq!(work.steps(&view(&[])).end, [(shard.clone(), Phase::Prepared)], "cancelled");
        assert_eq!(
            work.steps(&view(&[("a/1", 5)])),
            Steps { start: vec![shard], ..Steps::default() }
        );
    }

    #[test]
    fn with_overlap_an_incoming_shard_is_reported_ready_once_it_runs_and_keeps_running() {
        let shard = shard_token("a/1", 5);
        let mut work = working_on(&[]);
        let overlapping = incoming(HandoverMode::Overlap);
        work.enter(&shard, Phase::Prepared);
        assert_eq!(
            work.steps(&overlapping),
            Steps { start: vec![shard.clone()], ..Steps::default() }
        );
        work.enter(&shard, Phase::Running);
        assert_eq!(work.steps(&overlapping), Steps { ready: vec![shard], ..Steps::default() });
        assert_eq!(work.steps(&view(&[("a/1", 5)])), Steps::default());
    }

    #[test]
    fn a_failed_shard_is_stopped_and_then_released_with_its_error() {
        let shard = shard_token("a/1", 5);
        let mut work = working_on(&[("a/1", 5)]);
        let assignment = view(&[("a/1", 5)]);
        work.failed(&shard_token("a/1", 4), "of an earlier assignment".into());
        assert_eq!(work.steps(&assignment), Steps::default());
        work.failed(&shard, "no disk".into());
        assert_eq!(
            work.steps(&assignment),
            Steps { end: vec![(shard.clone(), Phase::Running)], ..Steps::default() }
        );
        work.ended(&shard);
        let release = work.steps(&assignment).release;
        assert_eq!(work.release_sent(release), [(shard, Some("no disk".into()))]);
    }

    #[test]
    fn a_release_of_unknown_outcome_is_retried_and_never_taken_back() {
        let mut work = working_on(&[]);
        work.release_sent([shard_token("a/1", 5)]);
        for assignment in [view(&[("a/1!", 5)]), view(&[("a/1", 5)])] {
            let release = Steps { release: vec![shard_token("a/1", 5)], ..Steps::default() };
            assert_eq!(work.steps(&assignment), release);
        }
    }
}
