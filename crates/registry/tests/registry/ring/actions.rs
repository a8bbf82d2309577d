//! Random operations on a ring, for property tests. They use only a few worker ids, so that workers
//! often leave, come back and take over each other's slots (the ring's hash buckets).

use proptest::prelude::*;
use roster_registry::names::{InstanceId, Revision};
use roster_registry::ring::{Joined, Ring};

/// Ids whose order depends on whether they are sorted by bytes, by UTF-16 units or by length. One
/// id is too long to be stored as an inline string.
pub const IDS: [&str; 8] =
    ["a", "b", "ab", "é", "\u{ffee}", "\u{1f600}", "fetcher-00001@10.20.0.1:8719", "0"];

#[derive(Clone, Debug)]
pub enum Action {
    Join(&'static str, u16),
    Leave(&'static str),
    Compact,
    Replicas(u8),
}

pub fn id(text: &str) -> InstanceId {
    text.parse().expect("an id")
}

pub fn any_id() -> impl Strategy<Value = &'static str> {
    prop::sample::select(&IDS[..])
}

pub fn any_weight() -> impl Strategy<Value = u16> {
    prop_oneof![8 => 1_u16..4, 3 => 4_u16..12, 1 => prop::sample::select(vec![0, 1025, u16::MAX])]
}

pub fn any_action() -> impl Strategy<Value = Action> {
    prop_oneof![
        12 => (any_id(), any_weight()).prop_map(|(id, weight)| Action::Join(id, weight)),
        10 => any_id().prop_map(Action::Leave),
        1 => Just(Action::Compact),
        1 => (0_u8..20).prop_map(Action::Replicas),
    ]
}

pub fn actions(count: usize) -> impl Strategy<Value = Vec<Action>> {
    prop::collection::vec(any_action(), 0..count)
}

/// Generates a ring by random operations, so that it may have vacant slots: hash buckets whose
/// workers have left.
pub fn any_ring() -> impl Strategy<Value = Ring> {
    (0_u64..3, 1_u8..4, actions(40)).prop_map(|(seed, replicas, actions)| {
        let mut ring = Ring::new(seed, replicas);
        for action in &actions {
            perform(&mut ring, action);
        }
        ring
    })
}

/// Performs an operation and returns whether it changed anything.
pub fn perform(ring: &mut Ring, action: &Action) -> bool {
    match action {
        Action::Join(name, weight) => ring.join(&id(name), *weight) == Joined::Changed,
        Action::Leave(name) => ring.leave(&id(name)),
        Action::Compact => ring.compact(),
        Action::Replicas(replicas) => ring.set_replicas(*replicas),
    }
}

/// Performs `actions` in order, as the log entry at `index` would. If any of them changes the ring,
/// sets its epoch to `index`. Returns whether the ring changed.
pub fn apply(ring: &mut Ring, index: u64, actions: &[Action]) -> bool {
    let changes = actions.iter().filter(|action| perform(ring, action)).count();
    if changes > 0 {
        ring.set_epoch(Revision(index));
    }
    changes > 0
}

pub fn keys(count: usize) -> impl Iterator<Item = Vec<u8>> {
    (0..count).map(|number| format!("key-{number}").into_bytes())
}

/// Returns the owners of a fixed sample of keys.
pub fn owners(ring: &Ring, replicas: usize) -> Vec<Vec<String>> {
    keys(60).map(|key| to_strings(ring.owners(&key, replicas))).collect()
}

pub fn to_strings(ids: Vec<&InstanceId>) -> Vec<String> {
    ids.into_iter().map(ToString::to_string).collect()
}
