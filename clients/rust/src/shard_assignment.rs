//! Decides which shards a worker must start, stop and release. Pure logic, without sockets or
//! clocks.

use std::collections::{BTreeMap, BTreeSet};

use roster_types::names::Revision;
use roster_wire::assignment::WorkerView;

use crate::shards::ShardToken;

/// The shards that this worker is processing or has released.
#[derive(Debug, Default)]
pub(super) struct AssignmentState {
    /// The shards that this worker is processing. The value is the fencing token that the shard had
    /// when the worker started processing it.
    running: BTreeMap<String, Revision>,
    /// Shards that the application has been told to stop working on, but has not stopped yet.
    stopping: BTreeSet<String>,
    /// Shards for which a release request was sent. The value is true once the cluster has
    /// confirmed the release. This worker must not start these shards again with the same fencing
    /// token, even if the cluster still reports them as assigned, because the release may still
    /// take effect.
    released_shards: BTreeMap<ShardToken, bool>,
}

/// The shards that a worker should stop, start or release now, in any order. If a shard must be
/// stopped first, its next action is returned by a later call to [`AssignmentState::steps`].
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Steps {
    pub stop: Vec<ShardToken>,
    pub start: Vec<ShardToken>,
    pub release: Vec<ShardToken>,
}

impl AssignmentState {
    /// Returns the actions that bring the running work in line with `view`, the shards that the
    /// cluster assigns to this worker.
    ///
    /// If a running shard is being revoked or has a new fencing token, the only action returned for
    /// it is to stop it. After the shard has stopped, a later call returns the next action: release
    /// the shard if it is being revoked, or else start it again.
    pub fn steps(&self, view: &WorkerView) -> Steps {
        let mut steps = Steps::default();
        let mut unchanged = BTreeSet::new();
        for shard in &view.shards {
            let held = ShardToken::of(shard);
            match (self.released_shards.get(&held), self.running.get(&held.shard)) {
                (Some(true), _) => {}
                (Some(false), _) => steps.release.push(held),
                (None, Some(fencing_token))
                    if *fencing_token == held.fencing_token && !shard.revoking =>
                {
                    unchanged.insert(&shard.shard);
                }
                (None, Some(_)) => {}
                (None, None) if shard.revoking => steps.release.push(held),
                (None, None) => steps.start.push(held),
            }
        }
        steps.stop = self
            .not_stopping()
            .filter(|shard_token| !unchanged.contains(&shard_token.shard))
            .collect();
        steps
    }

    /// Returns all shards that this worker is processing, sorted by name.
    pub fn running(&self) -> impl Iterator<Item = ShardToken> {
        self.running.iter().map(|(shard, fencing_token)| ShardToken {
            shard: shard.clone(),
            fencing_token: *fencing_token,
        })
    }

    /// Returns the shards that this worker is processing, except those that are being stopped.
    pub fn not_stopping(&self) -> impl Iterator<Item = ShardToken> {
        self.running().filter(|shard_token| !self.stopping.contains(&shard_token.shard))
    }

    /// Records that work on a shard has started.
    pub fn started(&mut self, shard_token: &ShardToken) {
        self.running.insert(shard_token.shard.clone(), shard_token.fencing_token);
    }

    /// Records that the work on a shard is being stopped. Until the work has stopped, the shard is
    /// not restarted or released.
    pub fn stopping(&mut self, shard_token: &ShardToken) {
        self.stopping.insert(shard_token.shard.clone());
    }

    /// Records that work on a shard has stopped.
    pub fn stopped(&mut self, shard_token: &ShardToken) {
        self.stopping.remove(&shard_token.shard);
        self.running.remove(&shard_token.shard);
    }

    /// Records that this worker has sent a request to release the given shards.
    pub fn release_sent(&mut self, shard_tokens: &[ShardToken]) {
        self.released_shards
            .extend(shard_tokens.iter().map(|shard_token| (shard_token.clone(), false)));
    }

    /// Records that the cluster has confirmed a release.
    pub fn release_confirmed(&mut self, shard_tokens: impl IntoIterator<Item = ShardToken>) {
        self.released_shards
            .extend(shard_tokens.into_iter().map(|shard_token| (shard_token, true)));
    }

    /// Forgets the released shards that the cluster no longer lists as assigned to this worker.
    pub fn prune_released(&mut self, view: &WorkerView) {
        if !self.released_shards.is_empty() {
            let listed: BTreeSet<_> = view.shards.iter().map(ShardToken::of).collect();
            self.released_shards.retain(|shard_token, _| listed.contains(shard_token));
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
        });
        WorkerView { epoch: Revision(9), worker: "f1".into(), shards: shards.collect() }
    }

    fn working_on(shards: &[(&str, u64)]) -> AssignmentState {
        let mut work = AssignmentState::default();
        shards.iter().for_each(|(name, token)| work.started(&shard_token(name, *token)));
        work
    }

    #[test]
    fn a_new_shard_is_started_and_an_unchanged_one_left_alone() {
        let steps = working_on(&[("a/1", 5)]).steps(&view(&[("a/1", 5), ("a/2", 6)]));
        assert_eq!(steps, Steps { start: vec![shard_token("a/2", 6)], ..Steps::default() });
    }

    #[test]
    fn a_revoked_shard_is_stopped_before_it_is_released() {
        let mut work = working_on(&[("a/1", 5)]);
        let assignment = view(&[("a/1!", 5)]);
        assert_eq!(
            work.steps(&assignment),
            Steps { stop: vec![shard_token("a/1", 5)], ..Steps::default() }
        );
        work.stopped(&shard_token("a/1", 5));
        let release = Steps { release: vec![shard_token("a/1", 5)], ..Steps::default() };
        assert_eq!(work.steps(&assignment), release);
        work.release_sent(&[shard_token("a/1", 5)]);
        work.release_confirmed([shard_token("a/1", 5)]);
        assert_eq!(work.steps(&assignment), Steps::default(), "released once");
    }

    #[test]
    fn a_shard_with_a_new_fencing_token_is_stopped_and_started_again() {
        let mut work = working_on(&[("a/1", 5)]);
        let reassigned = view(&[("a/1", 8)]);
        assert_eq!(
            work.steps(&reassigned),
            Steps { stop: vec![shard_token("a/1", 5)], ..Steps::default() }
        );
        work.stopped(&shard_token("a/1", 5));
        assert_eq!(
            work.steps(&reassigned),
            Steps { start: vec![shard_token("a/1", 8)], ..Steps::default() }
        );
    }

    #[test]
    fn a_stopping_shard_is_left_alone_and_delays_no_other() {
        let mut work = working_on(&[("a/1", 5), ("a/2", 6)]);
        work.stopping(&shard_token("a/1", 5));
        let assignment = view(&[("a/1!", 5), ("a/2!", 6), ("a/3", 7)]);
        let stop = vec![shard_token("a/2", 6)];
        let start = vec![shard_token("a/3", 7)];
        assert_eq!(work.steps(&assignment), Steps { stop, start, ..Steps::default() });
        for (name, token) in [("a/1!", 5), ("a/1", 5), ("a/1", 9), ("a/1!", 9)] {
            let assignment = view(&[(name, token), ("a/2", 6)]);
            assert_eq!(work.steps(&assignment), Steps::default(), "{name} {token}");
        }
        work.stopped(&shard_token("a/1", 5));
        let cancelled = view(&[("a/1", 5), ("a/2", 6)]);
        assert_eq!(work.steps(&cancelled).start, [shard_token("a/1", 5)]);
    }

    #[test]
    fn a_shard_that_is_no_longer_held_is_stopped_but_not_released() {
        let steps = working_on(&[("a/1", 5)]).steps(&view(&[]));
        assert_eq!(steps, Steps { stop: vec![shard_token("a/1", 5)], ..Steps::default() });
    }

    #[test]
    fn a_cancelled_revocation_keeps_the_shard_unless_it_was_released() {
        let mut work = working_on(&[("a/1", 5)]);
        work.stopped(&shard_token("a/1", 5));
        let cancelled = view(&[("a/1", 5)]);
        assert_eq!(
            work.steps(&cancelled).start,
            [shard_token("a/1", 5)],
            "stopped but not released"
        );
        work.release_confirmed([shard_token("a/1", 5)]);
        assert_eq!(work.steps(&cancelled), Steps::default(), "released");
        work.prune_released(&view(&[("a/1", 9)]));
        assert_eq!(work.steps(&view(&[("a/1", 9)])).start, [shard_token("a/1", 9)]);
    }

    #[test]
    fn a_release_of_unknown_outcome_is_retried_and_never_taken_back() {
        let mut work = working_on(&[]);
        work.release_sent(&[shard_token("a/1", 5)]);
        for assignment in [view(&[("a/1!", 5)]), view(&[("a/1", 5)])] {
            let release = Steps { release: vec![shard_token("a/1", 5)], ..Steps::default() };
            assert_eq!(work.steps(&assignment), release);
        }
    }
}
