//! Properties of the replicated state (`Catalog`) after any sequence of commands. The commands use
//! only a few names, sessions and keys, so that they affect each other; see
//! `properties/actions.rs`.

mod actions;
mod at_the_limit;
mod event_models;
mod locks;
mod quotas;
mod returned_tokens;

use std::collections::BTreeMap;

use proptest::prelude::*;
use roster_registry::access::SessionKey;
use roster_registry::catalog::{
    At, Catalog, CatalogBuilder, Record, ShardSetRecord, recomputed_hash,
};
use roster_registry::command::{
    self, BatchItem, CLUSTER_VERSION, Command, EncodedCommand, Outcome, QueueExit, Rejection,
    Reply, RingPut, SessionsChanged,
};
use roster_registry::events::{Change, Event};
use roster_registry::kv::{KeyFilter, KeyRange};
use roster_registry::names::{InstanceKey, Revision};
use serde_json::Value;

use actions::{Action, KEYS, Step, World, actions, garbage, may_release};
use event_models::{Documents, Instances, Locks, Rings, Work, apply_document_events, documents_of};
use locks::Model;

/// The results of one log entry.
type Effect = (Outcome, Vec<Event>);

fn apply(catalog: &mut Catalog, step: &Step) -> Effect {
    let effect = catalog.apply(step.at, step.command.clone());
    catalog.mark_applied(step.at.revision.0);
    effect
}

/// Applies all commands, and calls `check` with each entry, its events and the state after it.
fn for_each_entry(actions: &[Action], mut check: impl FnMut(At, &[Event], &Catalog)) {
    let mut world = World::default();
    for action in actions {
        let step = world.step(action);
        let (_, events) = apply(&mut world.catalog, &step);
        check(step.at, &events, &world.catalog);
    }
}

/// Returns the catalogue after writing its records to a snapshot and reading them back.
fn reopened(catalog: &Catalog) -> Catalog {
    let mut builder = CatalogBuilder::default();
    for record in catalog.records() {
        let bytes = rmp_serde::to_vec_named(&record).expect("a record encodes");
        let read: Record = rmp_serde::from_slice(&bytes).expect("a record decodes");
        assert_eq!(read, record);
        builder.add(read).expect("the records are consistent");
    }
    builder.finish()
}

/// Returns the state hash without the two parts that even a rejected command changes: the clock,
/// and the responses stored for idempotency keys.
fn hash_without_clock(catalog: &Catalog) -> u64 {
    let is_excluded =
        |record: &Record| matches!(record, Record::Clock(_) | Record::CachedResponse { .. });
    recomputed_hash(catalog.records().filter(|record| !is_excluded(record)))
}

/// Checks a record of a cluster that was restored from a backup: every revision and session id must
/// be at least `began_after`, where the new log begins, or 0 for "none".
fn check_numbers(record: &Value, began_after: Revision) {
    const NUMBERS: [&str; 13] = [
        "began_after",
        "created",
        "documents_changed",
        "epoch",
        "fencing_token",
        "id",
        "incarnation",
        "last_session",
        "members_changed",
        "restricted_at",
        "revision",
        "session",
        "touched",
    ];
    match record {
        Value::Object(fields) => {
            for (name, value) in fields {
                let number = value.as_u64().filter(|_| NUMBERS.contains(&name.as_str()));
                let is_new = number.is_none_or(|number| number == 0 || number >= began_after.0);
                assert!(is_new, "{name} is {value} in {record}");
                check_numbers(value, began_after);
            }
        }
        Value::Array(items) => items.iter().for_each(|item| check_numbers(item, began_after)),
        _ => {}
    }
}

/// Returns whether the response says that nothing changed. `before` is the state at the command's
/// time.
fn rejected(before: &Catalog, command: &Command, outcome: &Outcome) -> bool {
    match &outcome.result {
        Err(_)
        | Ok(
            Reply::Done
            | Reply::SetSelfPreservation(command::Effect::Unchanged)
            | Reply::ClearEvictionOverride(command::Effect::Unchanged),
        ) => true,
        Ok(Reply::Evict(SessionsChanged { changed: ended, .. })) => *ended == 0,
        Ok(Reply::Suspect(SessionsChanged { changed, .. })) => *changed == 0,
        Ok(Reply::Release(each)) => each.iter().all(Result::is_err),
        Ok(Reply::LeaveQueue(QueueExit::NotQueued)) => true,
        // Without `if_acquired`, the response reveals the fencing token, and the lock request
        // records that it did.
        Ok(Reply::LeaveQueue(QueueExit::Holds { .. })) => {
            matches!(command, Command::LeaveQueue(c) if c.if_acquired)
        }
        // A rebalance also ends backoffs and timeouts, which need not change an assignment.
        Ok(Reply::Rebalance(changed)) => {
            let mut due = before.shard_sets().filter_map(|(_, set)| set.table.next_due_ms());
            *changed == 0 && due.all(|due_ms| due_ms > before.clock().cluster_ms)
        }
        Ok(Reply::PutRing(RingPut { epoch, .. }) | Reply::CompactRing(epoch)) => {
            *epoch != outcome.revision
        }
        Ok(_) => false,
    }
}

fn key_of(item: &BatchItem) -> &InstanceKey {
    match item {
        BatchItem::Register(c) => &c.key,
        BatchItem::Deregister(c) => &c.key,
        BatchItem::Displace(c) => &c.key,
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

    /// Invariant S9: the same entries give the same state. Also checks that the incremental hash,
    /// the counts and the indexes match the records.
    #[test]
    fn the_same_commands_give_the_same_state_on_every_node(actions in actions(80)) {
        let mut world = World::default();
        let mut follower = Catalog::default();
        // Clone the follower's state after every entry, as a node does for its readers, but never
        // clone the state in `world`. The two must stay equal anyway.
        let mut published = Vec::new();
        for action in actions {
            let step = world.step(&action);
            let effect = apply(&mut world.catalog, &step);
            let encoded = EncodedCommand::new(&step.command).expect("small");
            let read = Step { command: encoded.decode().expect("just encoded"), ..step };
            prop_assert_eq!(&effect, &apply(&mut follower, &read));
            prop_assert_eq!(world.catalog.state_hash(), follower.state_hash());
            prop_assert_eq!(world.catalog.verify(), Ok(()), "after {:?}", read.command);
            published.push(follower.clone());
        }
        prop_assert!(world.catalog == follower);
    }

    /// Invariant S8: loading a snapshot at any point makes no difference later.
    #[test]
    fn a_snapshot_at_any_point_makes_no_difference(actions in actions(80), split in 0..80_usize) {
        let mut world = World::default();
        let mut other = Catalog::default();
        for (n, action) in actions.iter().enumerate() {
            if n == split {
                other = reopened(&other);
                prop_assert_eq!(other.verify(), Ok(()));
            }
            let step = world.step(action);
            let effect = apply(&mut world.catalog, &step);
            prop_assert_eq!(&effect, &apply(&mut other, &step));
            prop_assert_eq!(world.catalog.state_hash(), other.state_hash());
            prop_assert_eq!(world.catalog.next_due_ms(), other.next_due_ms());
        }
        prop_assert!(world.catalog == other);
        prop_assert_eq!(other.verify(), Ok(()));
    }

    /// Invariant S15: a cluster can be restored from a backup of any state, and reuses no revision,
    /// session id or fencing token of the original cluster.
    #[test]
    fn a_restored_cluster_reuses_no_revision_session_id_or_fencing_token(
        actions in actions(120),
        split in 0..120_usize,
    ) {
        let began_after = Revision(1_000_000);
        let mut world = World::default();
        world.catalog = Catalog::of_new_cluster(Revision(0), CLUSTER_VERSION, SessionKey::new([1; 16]));
        for (n, action) in actions.iter().enumerate() {
            if n == split {
                let before = world;
                let backup = before.catalog.for_backup();
                prop_assert_eq!(backup.verify(), Ok(()));
                prop_assert!(!backup.records().any(|it| matches!(it, Record::SessionKey(_))));
                world = before.restored(began_after);
                prop_assert_eq!(world.catalog.verify(), Ok(()));
                let instances = |catalog: &Catalog| catalog.instance_count();
                prop_assert_eq!(instances(&world.catalog), instances(&before.catalog));
                for record in world.catalog.records() {
                    check_numbers(&serde_json::to_value(&record).expect("plain data"), began_after);
                }
            }
            let step = world.step(action);
            apply(&mut world.catalog, &step);
            prop_assert_eq!(world.catalog.verify(), Ok(()), "after {:?}", step.command);
        }
    }

    /// A clone of the state, such as a reader holds, is not affected by later commands.
    #[test]
    fn a_version_does_not_change_while_a_reader_holds_it(actions in actions(60), split in 0..60_usize) {
        let mut world = World::default();
        let mut held = None;
        for (n, action) in actions.iter().enumerate() {
            if n == split {
                held = Some((world.catalog.clone(), world.catalog.records().collect::<Vec<_>>()));
            }
            let step = world.step(action);
            apply(&mut world.catalog, &step);
        }
        if let Some((version, records)) = held {
            prop_assert!(version.records().eq(records));
            prop_assert_eq!(version.verify(), Ok(()));
        }
    }

    /// Invariant S6: each incarnation begins and ends exactly once, together with its shard.
    #[test]
    fn each_incarnation_begins_once_and_ends_once_with_its_shard(actions in actions(120)) {
        let mut model = Instances::default();
        for_each_entry(&actions, |_, events, catalog| {
            model.apply_events(events);
            model.assert_matches(catalog);
        });
    }

    /// Invariant S10. The history encodes fields by position, so only the last field may be
    /// omitted.
    #[test]
    fn the_history_returns_each_event_as_it_was(actions in actions(80)) {
        for_each_entry(&actions, |at, events, _| {
            let change = Change::new(at, events.to_vec());
            let mut bytes = Vec::new();
            change.write_at_most(usize::MAX, &mut bytes).expect("it is written");
            let read = Change::read_all(&bytes).expect("it is read");
            assert_eq!(Vec::from_iter(read[0].events.iter()), Vec::from_iter(change.visible()));
        });
    }

    /// The state of documents can be rebuilt from the events alone.
    #[test]
    fn the_documents_follow_from_the_events(actions in actions(120)) {
        let mut documents = Documents::new();
        for_each_entry(&actions, |_, events, catalog| {
            apply_document_events(&mut documents, events);
            assert_eq!(&documents_of(catalog), &documents);
        });
    }

    /// Watchers of an app's documents wait on the revision `documents_changed`. That revision must
    /// advance when the documents change or the app is created. Once the app has had a document, it
    /// must not advance for any other reason.
    #[test]
    fn a_list_of_documents_changes_with_its_documents(actions in actions(120)) {
        let mut world = World::default();
        for action in actions {
            let step = world.step(&action);
            let before = world.catalog.clone();
            apply(&mut world.catalog, &step);
            for (name, app) in world.catalog.apps_after(None) {
                let old = before.app(name);
                let was = old.map(|old| old.documents_changed());
                let is = app.documents_changed();
                if old.is_none_or(|old| old.documents != app.documents) {
                    prop_assert_eq!(is, step.at.revision, "{} after {:?}", name, step.command);
                } else if app.record.documents_changed > Revision(0) {
                    prop_assert_eq!(was, Some(is), "{} after {:?}", name, step.command);
                } else {
                    prop_assert!(was <= Some(is), "{} after {:?}", name, step.command);
                }
            }
        }
    }

    /// The keys can be rebuilt from the events alone.
    #[test]
    fn the_keys_follow_from_the_events(actions in actions(120)) {
        let all = KeyFilter::all(KeyRange::Prefix("".into()));
        let mut keys = BTreeMap::new();
        for_each_entry(&actions, |_, events, catalog| {
            for event in events {
                match event {
                    Event::KeyPut { key, entry } => drop(keys.insert(key.clone(), entry.clone())),
                    Event::KeyDeleted { key, .. } => assert!(keys.remove(key).is_some(), "{key} was deleted twice"),
                    _ => {}
                }
            }
            assert!(catalog.keys_after(&all, None).eq(&keys));
        });
    }

    /// Blocking queries wait on `keys_changed`. It must rise with every change in the range, and
    /// not with a change elsewhere.
    #[test]
    fn a_range_of_keys_changes_with_its_keys(actions in actions(120)) {
        let ranges = KEYS.map(|key| [KeyRange::Key(key.parse().expect("a name")), KeyRange::Prefix(key.into())]);
        let mut ranges = Vec::from_iter(ranges.into_iter().flatten().map(|it| (KeyFilter::all(it), Revision(0))));
        for_each_entry(&actions, |at, events, catalog| {
            for (filter, changed) in &mut ranges {
                if events.iter().filter_map(Event::key).any(|key| filter.matches(key)) {
                    *changed = at.revision;
                }
                assert_eq!(catalog.keys_changed(filter), *changed, "{}", filter.range);
            }
        });
    }

    /// The state of rings can be rebuilt from the events alone. A ring changes at most once per log
    /// entry, and its epoch rises each time (invariant S11).
    #[test]
    fn the_rings_follow_from_the_events(actions in actions(120)) {
        let mut rings = Rings::default();
        for_each_entry(&actions, |at, events, catalog| {
            rings.apply_events(at, events);
            rings.assert_matches(catalog);
        });
    }

    /// The assignments of shards can be rebuilt from the events alone. A shard has one holder at a
    /// time, and its fencing tokens rise. A set's epoch never goes back, and advances whenever the
    /// assignments change (invariant S11).
    #[test]
    fn the_shard_assignments_follow_from_the_events(actions in actions(120)) {
        let mut work = Work::default();
        for_each_entry(&actions, |at, events, catalog| {
            work.apply_events(at, events);
            work.assert_matches(at, catalog);
        });
    }

    /// The holders and waiters of locks can be rebuilt from the events alone. Locks are granted in
    /// the order of requests, and their fencing tokens rise.
    #[test]
    fn the_holders_and_waiters_follow_from_the_events(actions in actions(120)) {
        let mut locks = Locks::default();
        for_each_entry(&actions, |at, events, catalog| {
            locks.apply_events(at, events);
            locks.assert_matches(catalog);
        });
    }

    /// The replies to lock commands, and the locks' queues, match the simple reference model in
    /// `properties/locks.rs`.
    #[test]
    fn locks_match_the_model(actions in actions(120)) {
        let mut world = World::default();
        let mut model = Model::default();
        for action in actions {
            let step = world.step(&action);
            let before = world.catalog.clone();
            let (outcome, _) = apply(&mut world.catalog, &step);
            model.apply_and_check(step.at, &step.command, &outcome, (&before, &world.catalog));
        }
    }

    /// The event that deletes an instance's shard lists every shard set that contained the shard,
    /// with the shard's holder in that set.
    #[test]
    fn a_deleted_shard_names_its_sets_and_its_holders(actions in actions(120)) {
        let mut world = World::default();
        for action in actions {
            let step = world.step(&action);
            let before = world.catalog.clone();
            let (_, events) = apply(&mut world.catalog, &step);
            // If a command deletes several instances, one of them may be the holder of another's
            // shard, and be removed first. So the holders are compared only for commands that
            // delete a single instance.
            let alone = matches!(step.command, Command::Register(_) | Command::Deregister(_));
            for event in &events {
                let Event::ShardDeleted { key, held, .. } = event else { continue };
                // Skip a batch that has several items for this instance. An earlier item may have
                // created the shard or changed its shard sets, and `before` does not show that.
                if let Command::Batch(batch) = &step.command
                    && batch.items.iter().filter(|item| key_of(item) == key).count() > 1
                {
                    continue;
                }
                let had = before.shard_sets().filter(|(_, set)| {
                    set.table.shard(&key.into()).is_some_and(|shard| !shard.deleted)
                });
                let had: Vec<_> = had
                    .map(|(name, set)| {
                        let shard = set.table.shard(&key.into()).cloned().unwrap_or_default();
                        (name, shard.holder)
                    })
                    .collect();
                if alone {
                    let reported: Vec<_> = held.iter().map(|h| (&h.set, h.holder.clone())).collect();
                    prop_assert_eq!(reported, had, "{} by {:?}", key, step.command);
                } else {
                    let reported = held.iter().map(|h| &h.set);
                    prop_assert!(reported.eq(had.iter().map(|(name, _)| *name)), "{}", key);
                }
            }
        }
    }

    /// Counts a command's events to detect work that the estimate has missed.
    #[test]
    fn a_small_command_changes_no_more_than_was_estimated(actions in actions(120)) {
        let mut world = World::default();
        for action in actions {
            let step = world.step(&action);
            let work = world.catalog.work_of(&step.command);
            let work = work + world.catalog.work_of_timers(step.at.stamp.cluster_ms);
            let (_, events) = apply(&mut world.catalog, &step);
            let count = |kind: fn(&Event) -> bool| events.iter().filter(|it| kind(it)).count();
            let most = [
                count(|it| matches!(it, Event::InstancePut { .. })),
                count(|it| matches!(it, Event::InstanceDeleted { .. })),
                count(|it| matches!(it, Event::AssignmentEnded { .. })),
                count(|it| matches!(it, Event::LockRequestPut { .. })),
                count(|it| it.key().is_some()),
            ];
            let most = most.into_iter().max().unwrap_or(0);
            prop_assert!(most <= work, "{:?}: {} changes, estimated {}", step.command, most, work);
        }
    }

    /// A `Release` command frees exactly the listed shards whose fencing token is current. If a
    /// worker sent the command rather than an operator, the worker must also hold the shard.
    #[test]
    fn a_release_frees_only_shards_with_a_current_token(actions in actions(120)) {
        let mut world = World::default();
        for action in actions {
            let step = world.step(&action);
            let mut before = world.catalog.clone();
            before.apply(step.at, Command::Tick);
            let (outcome, _) = apply(&mut world.catalog, &step);
            let (Command::Release(release), Ok(Reply::Release(each))) = (&step.command, &outcome.result)
            else {
                continue;
            };
            let table = |catalog: &Catalog| catalog.shard_set(&release.set).expect("it is there").table.clone();
            let before = table(&before);
            let now = table(&world.catalog);
            let mut freed = Vec::new();
            let mut declined = Vec::new();
            for ((shard, fencing_token), response) in release.shards.iter().zip(each) {
                let known = before.shard(shard);
                let right = known.is_some_and(|known| {
                    known.fencing_token == *fencing_token && may_release(&release.by, known)
                });
                let is_incoming = known.and_then(|known| known.incoming()).is_some_and(|(next, it)| {
                    it.fencing_token == *fencing_token && release.by == command::ReleasedBy::Worker(next.clone())
                });
                let is_first = !freed.contains(shard) && !declined.contains(shard);
                prop_assert_eq!(response.is_ok(), (right || is_incoming) && is_first, "{}", shard);
                if response.is_ok() {
                    if is_incoming { &mut declined } else { &mut freed }.push(shard.clone());
                }
                let stale = matches!(response, Ok(()) | Err(Rejection::StaleToken { .. }));
                prop_assert!(stale, "{:?}", response);
            }
            for (shard, known) in before.shards() {
                if freed.contains(shard) {
                    let next = known.next.clone();
                    prop_assert_eq!(now.shard(shard).and_then(|s| s.holder.clone()), next);
                } else if declined.contains(shard) {
                    let kept = now.shard(shard).map(|it| (&it.holder, it.fencing_token, &it.next));
                    prop_assert_eq!(kept, Some((&known.holder, known.fencing_token, &None)));
                } else {
                    prop_assert_eq!(now.shard(shard), Some(known));
                }
            }
        }
    }

    /// The desired number of workers rises immediately with the number of shards, stays within the
    /// policy's limits, and falls only after a cool-down or when the policy changes.
    #[test]
    fn the_desired_workers_rise_immediately_and_fall_after_the_cool_down(actions in actions(120)) {
        let mut world = World::default();
        for action in actions {
            let step = world.step(&action);
            let before = world.catalog.clone();
            apply(&mut world.catalog, &step);
            let now = world.catalog.clock().cluster_ms;
            for (name, set) in world.catalog.shard_sets() {
                let ShardSetRecord { config, scaling, .. } = &set.record;
                let (Some(policy), Some(state)) = (&config.scaling, scaling) else {
                    prop_assert!(config.scaling.is_none() && scaling.is_none(), "{}", name);
                    continue;
                };
                let highest = policy.max.max(policy.min);
                prop_assert!((policy.min..=highest).contains(&state.desired), "{}", name);
                prop_assert!(policy.need(set.table.counts().shards as u64) <= state.desired);
                let Some(old) = before.shard_set(name) else { continue };
                let Some(was) = old.record.scaling.filter(|_| old.record.config == *config) else {
                    continue;
                };
                let waited = was.lower_since_ms.map_or(0, |since| now - since);
                let may_fall = policy.cooldown_ms == 0
                    || was.lower_since_ms.is_some() && waited >= policy.cooldown_ms;
                prop_assert!(was.desired <= state.desired || may_fall, "{}", name);
            }
        }
    }

    /// An app is deleted automatically as soon as its policy says, but only if it has no instances,
    /// documents or ring, and if no shard set takes its workers from it.
    #[test]
    fn an_app_expires_only_when_it_is_empty(actions in actions(120)) {
        let mut world = World::default();
        for action in actions {
            let step = world.step(&action);
            let mut ticked = world.catalog.clone();
            ticked.apply(step.at, Command::Tick);
            let now = step.at.stamp.cluster_ms;
            for (name, app) in world.catalog.apps_after(None) {
                let works =
                    world.catalog.shard_sets().any(|(_, set)| set.record.config.workers == *name);
                let needed = works || app.ring.is_some() || !app.documents.is_empty();
                let after = app.record.policy.remove_when_empty_after_ms;
                let over = match (app.record.empty_since_ms, after) {
                    (Some(since), Some(after)) => !needed && since + after <= now,
                    (None, _) | (_, None) => false,
                };
                prop_assert_eq!(ticked.app(name).is_none(), over, "{}", name);
            }
            apply(&mut world.catalog, &step);
        }
    }

    /// A rejected command only advances the clock, and removes what expires by then.
    #[test]
    fn a_rejected_command_changes_nothing(actions in actions(80)) {
        let mut world = World::default();
        for action in actions {
            let step = world.step(&action);
            let mut ticked = world.catalog.clone();
            let (_, due) = ticked.apply(step.at, Command::Tick);
            let (outcome, events) = apply(&mut world.catalog, &step);
            let replayed = outcome.revision != step.at.revision;
            if rejected(&ticked, &step.command, &outcome) || replayed {
                prop_assert_eq!(events, due, "{:?}: {}", step.command, outcome);
                let hashes = (hash_without_clock(&ticked), hash_without_clock(&world.catalog));
                prop_assert_eq!(hashes.0, hashes.1, "{:?}: {}", step.command, outcome);
                let stores_response = !replayed && step.command.request().is_some();
                prop_assert!(stores_response || ticked.state_hash() == world.catalog.state_hash());
            }
        }
    }

    /// A batch with rejected items gives the same state as that batch without them.
    #[test]
    fn rejected_items_of_a_batch_change_nothing(actions in actions(80)) {
        let mut world = World::default();
        for action in actions {
            let step = world.step(&action);
            let mut without = world.catalog.clone();
            let (outcome, _) = apply(&mut world.catalog, &step);
            let (Command::Batch(batch), Ok(Reply::Batch(replies))) = (&step.command, &outcome.result)
            else {
                continue;
            };
            if batch.request.is_some() {
                continue;
            }
            let mut agreed = batch.clone();
            let mut replies = replies.iter();
            agreed.items.retain(|_| replies.next().is_some_and(Result::is_ok));
            let agreed = Step { at: step.at, command: Command::Batch(agreed) };
            apply(&mut without, &agreed);
            prop_assert!(without == world.catalog);
        }
    }

    /// Invariant S2: cluster time and session ids never go back, even if the timestamps of the log
    /// entries do. The wall clock follows the entries.
    #[test]
    fn cluster_time_never_goes_back(actions in actions(60)) {
        let mut world = World::default();
        let mut before = world.catalog.clock();
        for action in actions {
            let mut step = world.step(&action);
            step.at.stamp.cluster_ms = step.at.stamp.cluster_ms.saturating_sub(action.back_ms);
            step.at.stamp.wall_ms = step.at.stamp.wall_ms.saturating_sub(action.back_ms);
            apply(&mut world.catalog, &step);
            let now = world.catalog.clock();
            prop_assert!(now.cluster_ms >= before.cluster_ms);
            prop_assert_eq!(now.wall_ms, step.at.stamp.wall_ms);
            prop_assert!(now.last_session >= before.last_session);
            before = now;
        }
    }

    /// Invalid bytes result in an error, never in a panic.
    #[test]
    fn invalid_commands_are_rejected(bytes in garbage()) {
        let wrapped = rmp_serde::to_vec(&serde_bytes::Bytes::new(&bytes)).expect("bytes encode");
        let command: EncodedCommand = rmp_serde::from_slice(&wrapped).expect("any bytes");
        let _ = command.decode();
        let _ = format!("{command:?}");
        let _ = rmp_serde::from_slice::<EncodedCommand>(&bytes);
        let _ = rmp_serde::from_slice::<Record>(&bytes);
    }
}
