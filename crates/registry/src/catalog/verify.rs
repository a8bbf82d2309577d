//! Checks that all derived data (indexes, counts, the state hash) matches the records.

use std::collections::BTreeSet;

use imbl::OrdSet;

use super::rings::held;
use super::shard_set_index::ShardSetIndex;
use super::store::{empty_app_timer, scaling_timer};
use super::{App, Catalog, Inconsistent, Session, ShardSet, Timer, recomputed_hash};
use crate::command::OverrideState;
use crate::limits::RING_SLOTS_MAX;
use crate::names::{AppName, InstanceKey, SessionId, ShardId, ShardSetName};
use crate::quota::Usage;
use crate::ring::Ring;
use crate::shards::{CostSource, Shard};

impl Catalog {
    /// Checks the derived data and the references between records. Meant for tests, since it
    /// rehashes the whole state.
    pub fn verify(&self) -> Result<(), Inconsistent> {
        self.verify_records()?;
        self.verify_instances()?;
        check(self.agents == self.recomputed_agents(), || {
            "the hosts do not match the sessions".into()
        })?;
        check(self.host_users == self.recomputed_host_users(), || {
            "the users of host names do not match the sessions".into()
        })?;
        check(self.sessions_with_options == self.recomputed_sessions_with_options(), || {
            "the index of sessions with options does not match the sessions".into()
        })?;
        self.verify_keys()?;
        let folded_names = self.apps.keys().map(|name| (name.folded(), name.clone()));
        check(self.folded_names == folded_names.collect(), || {
            "the index of folded names does not match the apps".into()
        })?;
        let mut sets_by_app = ShardSetIndex::default();
        self.shard_sets().for_each(|(name, set)| sets_by_app.insert(name, &set.record.config));
        check(self.sets_by_app == sets_by_app, || {
            "the index of shard sets does not match their configurations".into()
        })?;
        check(self.ledger == self.recomputed_ledger(), || {
            format!("the per-token usage does not match the records: {:?}", self.ledger)
        })?;
        check(self.state_hash() == recomputed_hash(self.records()), || {
            "the state hash does not match the records".into()
        })
    }

    /// Checks the references between records. This is the only part of [`Self::verify`] that a
    /// freshly loaded catalogue needs, because the loader has just computed the state hash and
    /// attached each instance to its session.
    pub fn verify_records(&self) -> Result<(), Inconsistent> {
        self.verify_sessions()?;
        self.verify_apps()?;
        self.shard_sets.iter().try_for_each(|(name, set)| self.verify_shard_set(name, set))?;
        self.verify_locks()?;
        self.verify_preserved_scopes()?;
        check(self.due == self.recomputed_timers(), || "the timers do not match the records".into())
    }

    /// Checks that each session's `attachments` counter equals the actual number of instances, lock
    /// requests and keys attached to the session. One pass is enough, because all of them are sorted
    /// by session id.
    fn verify_sessions(&self) -> Result<(), Inconsistent> {
        let mut held = self.held.iter().map(|(session, _)| *session).peekable();
        let mut lock_requests = self.lock_requests.keys().map(|(by, _)| by.session).peekable();
        let mut keys = self.keys.held.iter().map(|(session, _)| *session).peekable();
        for (id, session) in self.sessions() {
            let held = std::iter::from_fn(|| held.next_if_eq(&id)).count()
                + usize::from(session.instance().is_some());
            let lock_requests = std::iter::from_fn(|| lock_requests.next_if_eq(&id)).count();
            let keys = std::iter::from_fn(|| keys.next_if_eq(&id)).count();
            self.verify_session(id, session, (held + lock_requests + keys) as u64)?;
        }
        let stray = held.next().or(lock_requests.next()).or(keys.next());
        check(stray.is_none(), || format!("something is attached to unknown session {stray:?}"))
    }

    fn verify_session(
        &self,
        id: SessionId,
        session: &Session,
        held: u64,
    ) -> Result<(), Inconsistent> {
        let whole = u64::from(session.attachments) == held && (!session.is_private() || held == 1);
        check(whole, || {
            format!(
                "session {id} has {held} instances, lock requests and keys, which does not match its \
                 record: {session:?}"
            )
        })?;
        check(id.0 <= self.clock.last_session, || {
            format!("session {id} is above the last assigned id")
        })
    }

    fn verify_apps(&self) -> Result<(), Inconsistent> {
        let mut live = 0;
        for (name, app) in &self.apps {
            let known_empty = app.record.empty_since_ms.is_some();
            check(app.instances.is_empty() == known_empty, || {
                format!("app {name}: empty_since_ms must be set if and only if the app is empty")
            })?;
            verify_documents(name, app)?;
            app.ring.as_ref().map_or(Ok(()), |ring| self.verify_ring(name, app, ring))?;
            let worker_sets = self.sets_with_workers(name).count();
            check(app.worker_sets as usize == worker_sets, || {
                format!(
                    "app {name} provides the workers for {worker_sets} shard sets, but its counter \
                     says {}",
                    app.worker_sets
                )
            })?;
            live += app.instances.len();
        }
        // Detect sessions that refer to missing instances: sessions and apps must have the same
        // total of instances. `attachments` counts a session's instances, lock requests and keys, and
        // `verify_sessions` has checked it.
        let attachments: u64 =
            self.sessions.values().map(|session| u64::from(session.attachments)).sum();
        let held =
            attachments.saturating_sub((self.lock_requests.len() + self.keys.held.len()) as u64);
        let counts = [self.instances, held];
        check(counts == [live as u64; 2], || {
            format!(
                "the apps contain {live} instances, but the catalog's and the sessions' instance \
                 counts are {counts:?}"
            )
        })?;
        let mut drains =
            self.overrides.iter().filter(|(_, it)| it.state == OverrideState::Draining);
        let stray = drains.find(|(key, _)| self.instance(key).is_none());
        check(stray.is_none(), || format!("a drain refers to a missing instance: {stray:?}"))?;
        let stray = self.overrides.keys().find(|key| !self.apps.contains_key(&key.app));
        check(stray.is_none(), || format!("an override refers to a missing app: {stray:?}"))
    }

    fn verify_instances(&self) -> Result<(), Inconsistent> {
        for (name, app) in &self.apps {
            let bytes = app.instances.iter().map(|(id, live)| Usage::of_instance(id, live).bytes);
            check(app.instance_bytes == bytes.sum::<u64>(), || {
                format!(
                    "the recorded size of the instances of app {name} ({} bytes) does not match \
                     their actual size",
                    app.instance_bytes
                )
            })?;
            for (id, instance) in &app.instances {
                let key = InstanceKey::new(name.clone(), id.clone());
                let private = self.instance_of(instance.session).is_some_and(|only| only == key);
                check(private || self.held.contains(&(instance.session, key)), || {
                    format!("{name}/{id} is not attached to its session {}", instance.session)
                })?;
            }
        }
        Ok(())
    }

    /// Checks an app's ring. Every instance that is in service must be on
    /// the ring with its weight, unless the ring is full.
    fn verify_ring(&self, name: &AppName, app: &App, ring: &Ring) -> Result<(), Inconsistent> {
        check(ring.fingerprint() == ring.recomputed_fingerprint(), || {
            format!("the ring of {name} has the wrong fingerprint")
        })?;
        let up = app.instances.iter().filter(|(id, _)| {
            self.state_of(&InstanceKey::new(name.clone(), (*id).clone())).is_in_service()
        });
        let mut on_ring = 0;
        for (id, instance) in up {
            let weight = ring.weight_of(id);
            on_ring += usize::from(weight.is_some());
            let wanted = instance.profile.weight();
            let more = wanted.saturating_sub(weight.unwrap_or(0));
            let full = held(ring) + usize::from(more) > RING_SLOTS_MAX;
            check(weight == Some(wanted) || full, || {
                format!("{name}/{id} has the wrong weight on the ring: {weight:?}")
            })?;
        }
        check(ring.len() == on_ring, || {
            format!("the ring of {name} has {} workers; expected {on_ring}", ring.len())
        })
    }

    /// Checks that a shard set is consistent with the registered instances:
    ///
    /// - The workers are exactly the non-persistent instances of the app configured as `workers`.
    /// - Each instance that matches the set's app list and metadata filter has exactly one shard.
    ///
    /// Ignores shards that were deleted but are still held by a worker.
    fn verify_shard_set(&self, name: &ShardSetName, set: &ShardSet) -> Result<(), Inconsistent> {
        let record = &set.record;
        let table = &set.table;
        table.verify().map_err(|why| Inconsistent(format!("shard set {name}: {why}")))?;
        check(table.epoch() == record.epoch, || {
            format!("shard set {name} has epoch {}, not {}", table.epoch(), record.epoch)
        })?;
        check(self.apps.contains_key(&record.config.workers), || {
            format!(
                "shard set {name} takes its workers from the unknown app {}",
                record.config.workers
            )
        })?;
        let workers = self.new_shard_table(record);
        check(workers.workers().eq(table.workers()), || {
            format!("the workers of shard set {name} do not match the worker app's instances")
        })?;
        check(
            *table.settings() == record.config.settings
                && *table.worker_failures() == record.failing_workers,
            || {
                format!(
                    "the settings or failing workers of shard set {name} differ from its record"
                )
            },
        )?;
        let is_described = |(id, shard): (&ShardId, &Shard)| {
            let traits = self.traits_of(&record.config, id);
            let is_reported = record.config.settings.cost == CostSource::Reported;
            shard.deleted
                || (shard.zone == traits.zone && (is_reported || shard.cost == traits.weight))
        };
        check(table.shards().all(is_described), || {
            format!("a shard of set {name} has an outdated weight or zone")
        })?;
        let live: BTreeSet<_> = self
            .apps
            .iter()
            .filter(|(app, _)| record.config.covers(app))
            .flat_map(|(app, entry)| {
                let selected =
                    entry.instances.iter().filter(|(_, i)| record.config.selects(&i.profile));
                selected.map(|(id, _)| InstanceKey::new(app.clone(), id.clone()))
            })
            .map(|key| ShardId::from(&key))
            .chain(record.config.static_shards())
            .collect();
        let shards: BTreeSet<_> =
            table.shards().filter(|(_, shard)| !shard.deleted).map(|(id, _)| id.clone()).collect();
        check(shards == live, || {
            format!("the shards of set {name} do not match its instances and static shards")
        })
    }

    /// Checks the queues of locks and elections. Every request in a queue must belong to an
    /// existing session. An owner (a session and a name within it) may have only one request per
    /// queue.
    fn verify_locks(&self) -> Result<(), Inconsistent> {
        let mut lock_requests = 0;
        for (key, lock) in &self.locks {
            check(!lock.is_empty(), || format!("{key} has no holder and no waiter"))?;
            let grants = self.clock.grace_until_ms.is_none();
            lock.verify(grants).map_err(|why| Inconsistent(format!("{key}: {why}")))?;
            lock_requests += lock.len();
            for lock_request in lock.lock_requests() {
                check(self.lock_request_of(&lock_request.by, key) == Some(lock_request), || {
                    format!(
                        "the queue of {key} contains {lock_request:?}, but the index contains {:?}",
                        self.lock_request_of(&lock_request.by, key)
                    )
                })?;
                check(self.sessions.contains_key(&lock_request.by.session), || {
                    format!("{key} has a request from an unknown session: {lock_request:?}")
                })?;
                check(
                    lock_request.since.max(lock_request.fencing_token.unwrap_or_default())
                        <= lock.revision,
                    || format!("request {lock_request:?} is newer than the last change to {key}"),
                )?;
            }
        }
        check(self.lock_requests.len() == lock_requests, || {
            format!("the index does not match the {lock_requests} lock requests in the queues")
        })
    }

    /// Checks the index of held keys, the tombstones, and that no session has outlived what it
    /// depends on (invariant S32).
    fn verify_keys(&self) -> Result<(), Inconsistent> {
        let entries = self.keys.entries.iter();
        let held = entries.filter_map(|(key, entry)| Some((entry.session()?, key.clone())));
        check(self.keys.held == held.collect(), || {
            "the index of held keys does not match the keys".into()
        })?;
        let stray = self.keys.tombstones.keys().find(|key| self.key(key).is_some());
        check(stray.is_none(), || format!("a key that exists has a tombstone: {stray:?}"))?;
        self.sessions_with_options().try_for_each(|(id, session)| {
            let token = session.token.as_ref();
            let failed = session.options().and_then(|it| self.failed_dependency(token, it));
            check(failed.is_none(), || format!("session {id} should have ended: {failed:?}"))
        })
    }

    fn verify_preserved_scopes(&self) -> Result<(), Inconsistent> {
        let suspects: OrdSet<_> =
            self.sessions().filter(|(_, session)| session.suspect).map(|(id, _)| id).collect();
        check(self.suspects == suspects, || {
            format!("the index of suspect sessions is wrong; expected {suspects:?}")
        })?;
        for (name, app) in &self.apps {
            let counts =
                app.instances.values().map(|live| (live.own_state(&suspects), 1)).collect();
            check(app.counts == counts, || {
                format!(
                    "the instance counts of app {name} should be {counts:?}, but are {:?}",
                    app.counts
                )
            })?;
        }
        let scopes = self.preserved_scopes.keys().chain(self.eviction_overrides.keys());
        let stray = scopes.into_iter().find(|scope| !self.has_scope(scope));
        check(stray.is_none(), || format!("self-preservation refers to an unknown app: {stray:?}"))
    }

    fn recomputed_timers(&self) -> OrdSet<(u64, Timer)> {
        let cached = self.cached_responses.iter().map(|((key, part), cached)| {
            (cached.until_ms, Timer::CachedResponse(key.clone(), *part))
        });
        let overrides = self
            .overrides
            .iter()
            .filter_map(|(key, value)| Some((value.expires_at_ms?, Timer::Override(key.clone()))));
        let apps = self
            .apps
            .iter()
            .filter_map(|(name, app)| Some((empty_app_timer(app)?, name.clone())))
            .map(|(when, name)| (when, Timer::EmptyApp(name)));
        let scaling = self.shard_sets.iter().filter_map(|(name, set)| {
            Some((scaling_timer(&set.record)?, Timer::Scaling(name.clone())))
        });
        let eviction_overrides = self.eviction_overrides.iter().filter_map(|(scope, value)| {
            Some((value.expires_at_ms?, Timer::EvictionOverride(scope.clone())))
        });
        let tokens = self.access.tokens.iter();
        let tokens = tokens.filter_map(|(name, token)| Some((token.due_ms()?, name.clone())));
        let tokens = tokens.map(|(when, name)| (when, Timer::Token(name)));
        let hosts = self.host_records.all();
        let hosts = hosts.map(|record| (record.expires_at_ms, Timer::Host(record.name.folded())));
        let lock_delays = self.keys.lock_delays.iter();
        let lock_delays =
            lock_delays.map(|(key, delay)| (delay.until_ms, Timer::LockDelay(key.clone())));
        cached
            .chain(lock_delays)
            .chain(hosts)
            .chain(overrides)
            .chain(apps)
            .chain(scaling)
            .chain(eviction_overrides)
            .chain(tokens)
            .collect()
    }
}

fn verify_documents(name: &AppName, app: &App) -> Result<(), Inconsistent> {
    let bytes: u64 = app.documents.values().map(|document| document.counted()).sum();
    check(app.document_bytes == bytes, || {
        format!("the recorded size of the documents of app {name} is wrong; expected {bytes} bytes")
    })?;
    let newest = app.documents.values().map(|document| document.revision).max();
    check(newest.unwrap_or_default() <= app.record.documents_changed, || {
        format!("app {name} has an outdated document list revision")
    })
}

fn check(holds: bool, otherwise: impl FnOnce() -> String) -> Result<(), Inconsistent> {
    if holds { Ok(()) } else { Err(Inconsistent(otherwise())) }
}
