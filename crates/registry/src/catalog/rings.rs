//! Commands for hash rings. Each app can have at most one ring. A log entry that changes an
//! instance also updates the ring, so all nodes agree on who owns each key at each revision
//! (invariant S11).

use std::sync::Arc;

use super::apps::check;
use super::{ApplyResult, At, Catalog};
use crate::command::{CompactRing, DeleteRing, Epoch, PutRing, Rejection, RingPut};
use crate::events::{Event, Reason};
use crate::limits::{RING_SLOTS_MAX, WEIGHT_MAX};
use crate::names::{AppName, InstanceKey};
use crate::ring::{Joined, Ring};

impl Catalog {
    /// Creates an app's ring and adds the instances that are in service, in the order of their ids.
    /// If the ring exists, changes only its number of replicas.
    pub(super) fn put_ring(&mut self, at: At, c: &PutRing) -> ApplyResult<RingPut> {
        let app = self.known_app(&c.app)?;
        let current = app.ring.as_ref().map(|ring| ring.epoch());
        check(c.condition, current, || Rejection::RingExists(c.app.clone()))?;
        if let Some(ring) = &app.ring {
            if ring.seed() != c.seed {
                return Err(Rejection::RingSeedFixed { seed: ring.seed() });
            }
            let changed = self.change_ring(&c.app, |ring| ring.set_replicas(c.replicas));
            let epoch = if changed { at.revision } else { current.unwrap_or_default() };
            return Ok(RingPut { created: false, epoch });
        }
        let mut ring = Ring::new(c.seed, c.replicas);
        ring.set_epoch(at.revision);
        self.set_ring(&c.app, Some(Arc::new(ring)));
        self.change_ring(&c.app, |_| true);
        self.fill_ring(&c.app);
        Ok(RingPut { created: true, epoch: at.revision })
    }

    pub(super) fn delete_ring(
        &mut self,
        c: &DeleteRing,
        events: &mut Vec<Event>,
    ) -> ApplyResult<()> {
        let epoch = self.known_ring(&c.app)?.epoch();
        check(c.condition, Some(epoch), || Rejection::RingExists(c.app.clone()))?;
        self.drop_ring(&c.app, &Reason::Operator, events);
        Ok(())
    }

    pub(super) fn compact_ring(&mut self, at: At, c: &CompactRing) -> ApplyResult<Epoch> {
        let epoch = self.known_ring(&c.app)?.epoch();
        check(c.condition, Some(epoch), || Rejection::RingExists(c.app.clone()))?;
        let changed = self.change_ring(&c.app, Ring::compact);
        Ok(if changed { at.revision } else { epoch })
    }

    /// Removes the ring of an app, if it has one.
    pub(super) fn drop_ring(&mut self, app: &AppName, reason: &Reason, events: &mut Vec<Event>) {
        if self.ring(app).is_some() {
            self.set_ring(app, None);
            events.push(Event::RingDeleted { app: app.clone(), reason: reason.clone() });
        }
    }

    /// Updates the ring after an instance has changed. If the ring is full, a new instance joins
    /// once slots become free: see [`Self::finish_ring_changes`].
    pub(super) fn update_ring_member(&mut self, key: &InstanceKey) {
        let Some(app) = self.apps.get(&key.app) else { return };
        let Some(ring) = &app.ring else { return };
        let live = app.instances.get(&key.id).filter(|_| self.state_of(key).is_in_service());
        let old = ring.weight_of(&key.id);
        let wanted = live.map(|live| live.profile.weight());
        if old == wanted {
            return;
        }
        // An instance needs one slot per unit of weight, and this change frees slots. If the ring
        // was nearly full, other instances may not have fitted on it. `finish_ring_changes` tries
        // to add them at the end of the log entry.
        if wanted < old && held(ring) + usize::from(WEIGHT_MAX) > RING_SLOTS_MAX {
            self.touched.rings_with_free_slots.insert(key.app.clone());
        }
        self.change_ring(&key.app, |ring| match wanted {
            Some(weight) => ring.join(&key.id, weight) == Joined::Changed,
            None => ring.leave(&key.id),
        });
    }

    /// Adds the instances that are in service but not on the ring yet, in the order of their ids,
    /// until the ring is full.
    fn fill_ring(&mut self, name: &AppName) {
        let Some(app) = self.apps.get(name).cloned() else { return };
        for (id, instance) in &app.instances {
            let key = InstanceKey::new(name.clone(), id.clone());
            if self.state_of(&key).is_in_service() {
                let weight = instance.profile.weight();
                self.change_ring(name, |ring| ring.join(id, weight) == Joined::Changed);
            }
        }
    }

    /// Completes a log entry's changes to rings. Adds instances that were waiting for free slots on
    /// a full ring. Then sets the epoch (version) of each changed ring to the entry's revision, and
    /// emits an event for the ring.
    pub(super) fn finish_ring_changes(&mut self, at: At, events: &mut Vec<Event>) {
        for name in std::mem::take(&mut self.touched.rings_with_free_slots) {
            self.fill_ring(&name);
        }
        for (name, before) in std::mem::take(&mut self.touched.rings) {
            let ring = self.apps.get_mut(&name).and_then(|app| Arc::make_mut(app).ring.as_mut());
            let Some(ring) = ring else { continue };
            Arc::make_mut(ring).set_epoch(at.revision);
            let ring = ring.clone();
            self.rehash_ring(&name, before, &ring);
            self.charge_ring(&name);
            events.push(Event::RingPut { app: name, ring });
        }
    }

    pub fn ring(&self, app: &AppName) -> Option<&Arc<Ring>> {
        self.apps.get(app)?.ring.as_ref()
    }

    fn known_ring(&self, app: &AppName) -> Result<&Arc<Ring>, Rejection> {
        self.known_app(app)?.ring.as_ref().ok_or_else(|| Rejection::NoRing(app.clone()))
    }
}

/// Returns the number of occupied slots on the ring. Each worker holds one slot per unit of weight.
pub(super) fn held(ring: &Ring) -> usize {
    ring.slots() - ring.vacant()
}
