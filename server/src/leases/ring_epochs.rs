//! Tracks the stable epoch of each ring. An epoch is a version of the ring, which assigns each key
//! to an owner. It is stable once every member has stopped work on the keys that it does not own
//! under this epoch, so that the new owners may begin.
//!
//! The leader learns from heartbeats which epochs the members acknowledge. It keeps the
//! acknowledgements in memory only, not in the log. The tracked stable epoch may be too old, but
//! never too new. An epoch becomes stable once every member has acknowledged it *while it was the
//! ring's newest*. Using the lowest acknowledged epoch would be wrong: a worker that goes from
//! epoch 1 directly to 3, and owns a key under both, keeps working on the key during epoch 2, when
//! another worker owns it.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use roster_registry::catalog::Catalog;
use roster_registry::events::{Change, Event};
use roster_registry::names::{AppName, InstanceId, Revision};
use roster_registry::ring::Ring;

/// Tracks for each ring which members have acknowledged its newest epoch.
#[derive(Debug, Default)]
pub struct RingEpochs {
    rings: HashMap<AppName, EpochAcks>,
}

#[derive(Debug)]
struct EpochAcks {
    epoch: Revision,
    stable_epoch: Revision,
    members: HashMap<InstanceId, Member>,
    /// Number of members that have not acknowledged `epoch`.
    missing: usize,
}

/// Instance that may be working on keys of the ring.
#[derive(Clone, Copy, Debug)]
struct Member {
    acked: bool,
    on_ring: bool,
}

impl RingEpochs {
    /// Creates the state for a new leader, which has no acknowledgements until the next heartbeats
    /// arrive. Live instances outside the ring count as members too: they may have been on the ring
    /// earlier, and may still be working on its keys.
    pub fn open(catalog: &Catalog) -> Self {
        let mut ring_epochs = Self::default();
        for (name, app) in catalog.apps_after(None) {
            let Some(ring) = &app.ring else { continue };
            let mut epoch_ack = EpochAcks::new(ring.epoch());
            for id in app.instances.keys() {
                let on_ring = ring.weight_of(id).is_some();
                epoch_ack.members.insert(id.clone(), Member { acked: false, on_ring });
            }
            epoch_ack.count();
            ring_epochs.rings.insert(name.clone(), epoch_ack);
        }
        ring_epochs
    }

    /// Applies the changes of one log entry. Must be called in log order.
    pub fn take(&mut self, change: &Change, catalog: &Catalog) {
        let mut began: BTreeMap<&AppName, BTreeSet<&InstanceId>> = BTreeMap::new();
        for event in &change.events {
            match event {
                Event::InstancePut { key, before: None, .. } => {
                    began.entry(&key.app).or_default().insert(&key.id);
                }
                Event::InstanceDeleted { key, .. } => {
                    if let Some(ids) = began.get_mut(&key.app) {
                        ids.remove(&key.id);
                    }
                    if let Some(epoch_ack) = self.rings.get_mut(&key.app) {
                        epoch_ack.remove(&key.id);
                    }
                }
                Event::RingPut { app, ring } => {
                    let ids = began.get(app);
                    let fresh = |id: &InstanceId| ids.is_some_and(|ids| ids.contains(id));
                    let known = self
                        .rings
                        .entry(app.clone())
                        .or_insert_with(|| EpochAcks::of_live_instances(app, catalog));
                    known.turn(ring, fresh);
                }
                Event::RingDeleted { app, .. } => {
                    self.rings.remove(app);
                }
                _ => {}
            }
        }
    }

    /// Records that an instance has acknowledged the ring version `epoch`: it has stopped work on
    /// the keys that it does not own in that version.
    ///
    /// Ignores any version but the current one. An older one is outdated, and the instance repeats
    /// a newer one with its next heartbeat.
    pub fn ack_epoch(&mut self, app: &AppName, id: &InstanceId, epoch: Revision) {
        if let Some(epoch_ack) = self.rings.get_mut(app)
            && epoch_ack.epoch == epoch
        {
            epoch_ack.ack_epoch(id);
        }
    }

    /// Returns the stable epoch of the app's ring, or `None` if the app has no ring.
    pub fn stable_epoch(&self, app: &AppName) -> Option<Revision> {
        self.rings.get(app).map(|epoch_ack| epoch_ack.stable_epoch)
    }
}

impl EpochAcks {
    fn new(epoch: Revision) -> Self {
        Self { epoch, stable_epoch: Revision(0), members: HashMap::new(), missing: 0 }
    }

    /// Creates the state of a new ring. All live instances of the app count as members, since any
    /// of them may still work on keys of an earlier ring that was deleted.
    fn of_live_instances(app: &AppName, catalog: &Catalog) -> Self {
        let mut epoch_ack = Self::new(Revision(0));
        let ids = catalog.app(app).into_iter().flat_map(|app| app.instances.keys());
        for id in ids {
            epoch_ack.members.insert(id.clone(), Member { acked: false, on_ring: false });
        }
        epoch_ack
    }

    /// Begins a new epoch of the ring, which each member must acknowledge. Instances that join with
    /// this epoch have no work to stop, so they count as having acknowledged it.
    fn turn(&mut self, ring: &Ring, fresh: impl Fn(&InstanceId) -> bool) {
        self.epoch = ring.epoch();
        for member in self.members.values_mut() {
            *member = Member { acked: false, on_ring: false };
        }
        for (id, _) in ring.workers() {
            let acked = fresh(id) || !self.members.contains_key(id);
            self.members.insert(id.clone(), Member { acked, on_ring: true });
        }
        self.count();
    }

    fn ack_epoch(&mut self, id: &InstanceId) {
        let Some(member) = self.members.get_mut(id).filter(|member| !member.acked) else {
            return;
        };
        member.acked = true;
        self.missing -= 1;
        // The instance is not on the ring and has stopped all work, so later epochs need not wait
        // for it.
        if !member.on_ring {
            self.members.remove(id);
        }
        self.advance_stable_epoch();
    }

    fn remove(&mut self, id: &InstanceId) {
        if let Some(member) = self.members.remove(id) {
            self.missing -= usize::from(!member.acked);
            self.advance_stable_epoch();
        }
    }

    fn count(&mut self) {
        self.missing = self.members.values().filter(|member| !member.acked).count();
        self.advance_stable_epoch();
    }

    fn advance_stable_epoch(&mut self) {
        if self.missing == 0 {
            self.stable_epoch = self.epoch;
        }
    }
}

#[cfg(test)]
mod tests {
    use roster_registry::catalog::At;
    use roster_registry::command::{
        Command, Condition, DeleteRing, Deregister, OverrideState, Profile, PutOverride, PutRing,
        Register, Stamp,
    };
    use roster_registry::names::InstanceKey;

    use super::*;

    /// The replicated state, together with the leader's record of acknowledged ring versions.
    #[derive(Default)]
    struct World {
        catalog: Catalog,
        ring_epochs: RingEpochs,
        at: At,
    }

    impl World {
        fn with_ring(ids: &[&str]) -> Self {
            let mut world = Self::default();
            ids.iter().for_each(|id| world.begins(id));
            world.switch_on();
            ids.iter().for_each(|id| world.acks_epochs(id));
            assert_eq!(world.stable_epoch(), world.epoch());
            world
        }

        fn apply(&mut self, command: &Command) {
            self.at.revision.0 += 1;
            self.at.stamp = Stamp::default();
            let (outcome, events) = self.catalog.apply(self.at, command.clone());
            outcome.result.expect("not refused");
            self.ring_epochs.take(&Change::new(self.at, events), &self.catalog);
        }

        fn switch_on(&mut self) {
            let condition = Condition::Any;
            self.apply(&Command::PutRing(PutRing { app: app(), seed: 0, replicas: 1, condition }));
        }

        fn registers(&mut self, id: &str, takeover: bool) {
            self.apply(&Command::Register(Register {
                key: key(id),
                profile: Profile { weight: 1, ..Profile::default() }.into(),
                session: None,
                ttl_ms: None,
                takeover,
                create_app: Some(0),
                condition: Condition::Any,
            }));
        }

        fn begins(&mut self, id: &str) {
            self.registers(id, false);
        }

        fn leaves(&mut self, id: &str) {
            let (incarnation, condition) = (None, Condition::Any);
            let key = key(id);
            let left = Deregister {
                key,
                incarnation,
                by_operator: false,
                reason: Default::default(),
                condition,
            };
            self.apply(&Command::Deregister(left));
        }

        fn drains(&mut self, id: &str) {
            let (state, reason) = (OverrideState::Draining, "".into());
            let command = PutOverride { key: key(id), state, reason, expires_in_ms: None };
            self.apply(&Command::PutOverride(command));
        }

        fn epoch(&self) -> Revision {
            self.catalog.ring(&app()).expect("a ring").epoch()
        }

        fn acks_epochs(&mut self, id: &str) {
            let epoch = self.epoch();
            self.ring_epochs.ack_epoch(&app(), &key(id).id, epoch);
        }

        fn stable_epoch(&self) -> Revision {
            self.ring_epochs.stable_epoch(&app()).expect("a ring")
        }
    }

    fn app() -> AppName {
        AppName::new("fetchers").expect("a name")
    }

    fn key(id: &str) -> InstanceKey {
        InstanceKey::new(app(), InstanceId::new(id).expect("an id"))
    }

    #[test]
    fn an_epoch_is_stable_once_all_earlier_members_acknowledged_it() {
        let mut world = World::with_ring(&["a", "b"]);
        let before = world.epoch();
        world.begins("c");
        assert_eq!(world.stable_epoch(), before);
        world.acks_epochs("a");
        assert_eq!(world.stable_epoch(), before);
        // The new instance `c` has no work to stop, so only `a` and `b` must acknowledge.
        world.acks_epochs("b");
        assert_eq!(world.stable_epoch(), world.epoch());
    }

    #[test]
    fn instances_that_left_do_not_delay_an_epoch() {
        let mut world = World::with_ring(&["a", "b", "c"]);
        world.leaves("c");
        world.acks_epochs("a");
        assert!(world.stable_epoch() < world.epoch());
        world.leaves("b");
        world.acks_epochs("a");
        assert_eq!(world.stable_epoch(), world.epoch());
    }

    #[test]
    fn draining_instances_delay_an_epoch_because_they_may_still_be_working() {
        let mut world = World::with_ring(&["a", "b"]);
        world.drains("b");
        world.acks_epochs("a");
        assert!(world.stable_epoch() < world.epoch(), "b may work on keys that a gained");
        world.acks_epochs("b");
        assert_eq!(world.stable_epoch(), world.epoch());
        // Instance `b` has left the ring and stopped all work, so later epochs do not wait for it.
        world.begins("c");
        world.acks_epochs("a");
        assert_eq!(world.stable_epoch(), world.epoch());
    }

    #[test]
    fn an_epoch_that_a_member_skipped_never_becomes_stable() {
        let mut world = World::with_ring(&["a", "b"]);
        let first = world.epoch();
        world.begins("c");
        let skipped = world.epoch();
        world.acks_epochs("b");
        world.leaves("c");
        // Instance `a` never acknowledges the ring's second epoch, so it may still work
        // on keys that this epoch gave to another instance.
        world.acks_epochs("a");
        assert_eq!(world.stable_epoch(), first, "b may begin on what a never stopped: {skipped}");
        world.acks_epochs("b");
        assert_eq!(world.stable_epoch(), world.epoch());
    }

    #[test]
    fn acknowledging_an_epoch_other_than_the_newest_has_no_effect() {
        let mut world = World::with_ring(&["a"]);
        let old = world.epoch();
        world.begins("b");
        world.ring_epochs.ack_epoch(&app(), &key("a").id, old);
        world.ring_epochs.ack_epoch(&app(), &key("a").id, Revision(u64::MAX));
        assert_eq!(world.stable_epoch(), old);
    }

    #[test]
    fn an_instance_that_takes_over_has_no_work_to_stop() {
        let mut world = World::with_ring(&["a", "b"]);
        world.registers("b", true);
        world.acks_epochs("a");
        assert_eq!(world.stable_epoch(), world.epoch());
    }

    #[test]
    fn a_new_leader_waits_for_new_acknowledgements() {
        let mut world = World::with_ring(&["a", "b"]);
        world.drains("b");
        world.ring_epochs = RingEpochs::open(&world.catalog);
        assert_eq!(world.stable_epoch(), Revision(0));
        world.acks_epochs("a");
        assert_eq!(world.stable_epoch(), Revision(0), "b may be at work still");
        world.acks_epochs("b");
        assert_eq!(world.stable_epoch(), world.epoch());
    }

    #[test]
    fn a_recreated_ring_waits_for_the_members_of_the_previous_one() {
        let mut world = World::with_ring(&["a", "b"]);
        let condition = Condition::Any;
        world.apply(&Command::DeleteRing(DeleteRing { app: app(), condition }));
        assert_eq!(world.ring_epochs.stable_epoch(&app()), None);
        world.switch_on();
        world.acks_epochs("a");
        assert_eq!(world.stable_epoch(), Revision(0));
        world.acks_epochs("b");
        assert_eq!(world.stable_epoch(), world.epoch());
    }
}
