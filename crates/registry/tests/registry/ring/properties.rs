//! Properties of every ring, whatever its history.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use roster_registry::names::{InstanceId, Revision};
use roster_registry::ring::arithmetic::xxh64;
use roster_registry::ring::{Description, Joined, Ring, View};

use super::actions::{
    Action, IDS, actions, any_action, any_id, any_ring, apply, id, keys, owners, perform,
    to_strings,
};
use super::model::{self, Model};

/// A ring's state for comparisons: the weight of each worker, the holder of each slot, and each
/// vacant slot with its last holder.
type RingState = (BTreeMap<String, u64>, Vec<Option<String>>, Vec<(usize, String)>);

fn state_of(ring: &Ring) -> RingState {
    let workers = ring.workers().map(|(id, weight)| (id.to_string(), weight.into())).collect();
    let slots = ring.holders().map(|holder| holder.map(ToString::to_string)).collect();
    let vacant_slots =
        ring.vacant_slots().map(|(slot, last)| (slot as usize, last.to_string())).collect();
    (workers, slots, vacant_slots)
}

/// Applies an operation to the model. Returns whether it changed anything, or `None` if the model
/// does not support the operation.
fn perform_on_model(model: &mut Model, action: &Action) -> Option<bool> {
    match action {
        Action::Join(id, weight) => Some(model.join(id, (*weight).into())),
        Action::Leave(id) => Some(model.leave(id)),
        Action::Compact => Some(model.compact()),
        Action::Replicas(_) => None,
    }
}

/// Checks counters and derived data.
fn check_derived(ring: &Ring) {
    assert_eq!(ring.fingerprint(), ring.recomputed_fingerprint());
    let (workers, slots, vacant_slots) = state_of(ring);
    assert_eq!(ring.len(), workers.len());
    assert_eq!(ring.is_empty(), workers.is_empty());
    assert_eq!(ring.slots(), slots.len());
    assert_eq!(ring.vacant(), vacant_slots.len());
    for name in IDS {
        let weight = ring.weight_of(&id(name)).map_or(0, usize::from);
        let held = slots.iter().flatten().filter(|holder| *holder == name).count();
        assert_eq!(held, weight, "the slots of {name}");
    }
    let vacant: BTreeSet<usize> = (0..slots.len()).filter(|slot| slots[*slot].is_none()).collect();
    assert_eq!(vacant_slots.iter().map(|(slot, _)| *slot).collect::<BTreeSet<_>>(), vacant);
}

/// Returns the id of the worker that joins or leaves in this operation.
fn name_of(action: &Action) -> &'static str {
    match action {
        Action::Join(name, _) | Action::Leave(name) => name,
        Action::Compact | Action::Replicas(_) => {
            unreachable!("only actions on one worker are generated")
        }
    }
}

fn action_on_one_worker() -> impl Strategy<Value = Action> {
    any_action().prop_filter("on one worker", |action| {
        matches!(action, Action::Join(..) | Action::Leave(_))
    })
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 256, ..ProptestConfig::default() })]

    #[test]
    fn a_ring_matches_its_specification(seed in 0_u64..3, actions in actions(60)) {
        let mut ring = Ring::new(seed, 1);
        let mut model = Model { seed, ..Model::default() };
        for action in &actions {
            let changed = perform(&mut ring, action);
            if let Some(expected) = perform_on_model(&mut model, action) {
                prop_assert_eq!(changed, expected, "{:?}", action);
            }
            let expected = (model.workers.clone(), model.slots.clone(), model.vacant_slots.clone());
            prop_assert_eq!(state_of(&ring), expected, "after {:?}", action);
            check_derived(&ring);
        }
        for key in keys(40) {
            prop_assert_eq!(ring.owner(&key).map(InstanceId::as_str), model.owner(&key));
            for replicas in [0, 1, 2, 3, 20] {
                let owners = to_strings(ring.owners(&key, replicas));
                prop_assert_eq!(owners, model.owners(&key, replicas), "{} copies", replicas);
            }
        }
    }

    /// Jump consistent hash maps a key to one of the ring's numbered slots. If no slot is vacant,
    /// the worker that holds that slot owns the key.
    #[test]
    fn without_vacant_slots_the_owner_is_the_holder_of_the_jump(ring in any_ring()) {
        let mut ring = ring;
        ring.compact();
        let holders: Vec<_> = ring.holders().collect();
        for key in keys(60) {
            let hash = xxh64(&key, ring.seed());
            let holder = (!holders.is_empty()).then(|| holders[model::jump(hash, holders.len())]);
            prop_assert_eq!(ring.owner(&key), holder.flatten());
        }
    }

    /// Keys move only away from a worker that leaves or becomes lighter, and only to a worker that
    /// joins or becomes heavier.
    #[test]
    fn a_change_of_one_worker_moves_only_its_own_keys(ring in any_ring(), action in action_on_one_worker()) {
        let name = name_of(&action);
        let before = ring.clone();
        let mut after = ring;
        perform(&mut after, &action);
        let weight = |ring: &Ring| ring.weight_of(&id(name)).unwrap_or(0);
        for key in keys(300) {
            let old = before.owner(&key);
            let new = after.owner(&key);
            if old == new {
                continue;
            }
            let mover = if weight(&after) > weight(&before) { new } else { old };
            prop_assert_eq!(mover.map(InstanceId::as_str), Some(name), "{:?}", action);
        }
    }

    #[test]
    fn a_worker_that_leaves_and_returns_restores_the_ring(
        ring in any_ring(),
        leavers in prop::collection::btree_set(any_id(), 0..8),
        order in any::<prop::sample::Index>(),
    ) {
        let before = ring.clone();
        let mut ring = ring;
        let mut leavers: Vec<_> = leavers.into_iter().filter_map(|name| {
            Some((id(name), ring.weight_of(&id(name))?))
        }).collect();
        for (id, _) in &leavers {
            prop_assert!(ring.leave(id));
        }
        if !leavers.is_empty() {
            let middle = order.index(leavers.len());
            leavers.rotate_left(middle);
            leavers[middle..].reverse();
        }
        for (id, weight) in &leavers {
            prop_assert_eq!(ring.join(id, *weight), Joined::Changed);
        }
        prop_assert_eq!(ring.fingerprint(), before.fingerprint());
        prop_assert_eq!(ring, before);
    }

    #[test]
    fn replicas_are_distinct_and_move_one_at_a_time(
        ring in any_ring(),
        action in action_on_one_worker(),
        replicas in 1_usize..6,
    ) {
        let name = name_of(&action).to_owned();
        let before = ring.clone();
        let mut after = ring;
        perform(&mut after, &action);
        let weight = |ring: &Ring| ring.weight_of(&id(&name)).unwrap_or(0);
        for (old, new) in owners(&before, replicas).into_iter().zip(owners(&after, replicas)) {
            let distinct: BTreeSet<_> = new.iter().collect();
            prop_assert_eq!(distinct.len(), new.len());
            prop_assert_eq!(new.len(), replicas.min(after.len()));
            let gained: Vec<_> = new.iter().filter(|id| !old.contains(id)).collect();
            let lost: Vec<_> = old.iter().filter(|id| !new.contains(id)).collect();
            if weight(&after) == 0 {
                prop_assert!(lost.iter().all(|lost| **lost == name), "{:?} to {:?}", old, new);
                prop_assert!(old.contains(&name) || old == new, "{:?} to {:?}", old, new);
            } else if weight(&before) == 0 {
                prop_assert!(gained.iter().all(|gained| **gained == name), "{:?} to {:?}", old, new);
            }
            prop_assert!(gained.len() <= 1 && lost.len() <= 1, "{:?} to {:?}", old, new);
        }
    }

    #[test]
    fn a_client_computes_what_the_nodes_compute(ring in any_ring(), epoch in 0_u64..1 << 53) {
        let mut ring = ring;
        ring.set_epoch(Revision(epoch));
        let description = ring.description("pay");
        let json = serde_json::to_string(&description).expect("encodes");
        let from_json: Description = serde_json::from_str(&json).expect("decodes");
        let bytes = rmp_serde::to_vec_named(&description).expect("encodes");
        let from_bytes: Description = rmp_serde::from_slice(&bytes).expect("decodes");
        prop_assert_eq!(&from_json, &description);
        prop_assert_eq!(&from_bytes, &description);
        let view = View::try_from(from_bytes).expect("well formed");
        prop_assert_eq!((view.group(), view.epoch()), ("pay", Revision(epoch)));
        let workers = ring.workers().map(|(id, weight)| (id.as_str(), weight));
        prop_assert!(view.workers().eq(workers));
        for (key, owners) in keys(60).zip(owners(&ring, 3)) {
            prop_assert_eq!(view.owners(&key, 3), owners);
            prop_assert_eq!(view.owner(&key), ring.owner(&key).map(InstanceId::as_str));
        }
    }

    #[test]
    fn operations_without_effect_keep_the_epoch(ring in any_ring(), actions in actions(4)) {
        let mut ring = ring;
        ring.set_epoch(Revision(5));
        let before = ring.clone();
        let changed = apply(&mut ring, 9, &actions);
        prop_assert_eq!(ring.epoch(), Revision(if changed { 9 } else { 5 }));
        if !changed {
            prop_assert_eq!(&ring, &before);
            prop_assert_eq!(ring.fingerprint(), before.fingerprint());
        }
    }

    /// Compares the two rings again after the same operations on both. That checks that the
    /// snapshot keeps the order in which slots became vacant, which decides the slots of joining
    /// workers.
    #[test]
    fn a_ring_from_a_snapshot_behaves_like_the_original(
        ring in any_ring(),
        actions in actions(30),
    ) {
        let mut original = ring;
        let bytes = rmp_serde::to_vec_named(&original).expect("a ring encodes");
        let mut read: Ring = rmp_serde::from_slice(&bytes).expect("a ring decodes");
        for (index, action) in (1..).zip(&actions) {
            prop_assert_eq!(&read, &original);
            prop_assert_eq!(read.fingerprint(), original.fingerprint());
            let one = std::slice::from_ref(action);
            prop_assert_eq!(apply(&mut read, index, one), apply(&mut original, index, one));
        }
        prop_assert_eq!(read.description("g"), original.description("g"));
        prop_assert_eq!(owners(&read, 3), owners(&original, 3));
        check_derived(&read);
    }

    /// Compares a ring with a copy of it after a few operations. These often change nothing, so
    /// both equal and unequal pairs occur.
    #[test]
    fn fingerprints_are_equal_if_rings_are(ring in any_ring(), actions in actions(6)) {
        let mut other = ring.clone();
        actions.iter().for_each(|action| { perform(&mut other, action); });
        prop_assert_eq!(ring == other, ring.fingerprint() == other.fingerprint());
    }

    /// If a worker leaves a ring without vacant slots and another one with the same weight joins,
    /// the new worker gets exactly the keys of the old one.
    #[test]
    fn a_replacement_moves_exactly_one_workers_keys(
        ring in any_ring(),
        gone in any::<prop::sample::Index>(),
    ) {
        let mut ring = ring;
        ring.compact();
        prop_assume!(!ring.is_empty());
        let before = ring.clone();
        let (gone, weight) = before.workers().nth(gone.index(before.len())).expect("a worker");
        let new = id("the new one");
        prop_assert!(ring.leave(gone));
        prop_assert_eq!(ring.join(&new, weight), Joined::Changed);
        prop_assert_eq!(ring.vacant(), 0);
        for key in keys(200) {
            let expected = before.owner(&key).map(|owner| if owner == gone { &new } else { owner });
            prop_assert_eq!(ring.owner(&key), expected);
        }
    }
}

/// When a worker leaves, its slots on the ring become vacant. The order in which slots became
/// vacant decides which ones the next worker gets, so it is part of the ring's state.
#[test]
fn rings_with_another_order_of_vacant_slots_are_different() {
    let ring = |first: &str, second: &str| {
        let mut ring = Ring::new(0, 1);
        for name in ["a", "b", "c"] {
            ring.join(&id(name), 1);
        }
        ring.leave(&id(first));
        ring.leave(&id(second));
        ring
    };
    let one = ring("a", "b");
    let other = ring("b", "a");
    assert_eq!(one.description("g"), other.description("g"));
    assert_ne!(one, other);
    assert_ne!(one.fingerprint(), other.fingerprint());
}

#[test]
fn a_worker_reuses_its_last_slot_and_a_new_one_takes_the_longest_vacant() {
    let mut ring = Ring::new(0, 1);
    ring.join(&id("a"), 2);
    ring.join(&id("b"), 2);
    ring.leave(&id("a"));
    ring.leave(&id("b"));
    ring.join(&id("b"), 1);
    ring.join(&id("c"), 1);
    let holders: Vec<_> = ring.holders().map(|holder| holder.map(InstanceId::as_str)).collect();
    assert_eq!(holders, [Some("c"), None, None, Some("b")]);
    let vacant_slots: Vec<_> =
        ring.vacant_slots().map(|(slot, last)| (slot, last.as_str())).collect();
    assert_eq!(vacant_slots, [(1, "a"), (2, "b")]);
}
