//! Tests at size limits that the property tests' random command sequences do not reach.

use super::*;
use roster_registry::access::{Digest, Grants};
use roster_registry::command::{
    AcquireLock, Acquisition, AppPolicy, BreakLock, CloseSession, Condition, CoveredApps,
    Deregister, Evict, Eviction, OpenSession, Patch, Profile, PutApp, PutRing, PutShardSet,
    PutToken, Register, ReleaseLock, Request, ShardSetConfig, Stamp, TransferHost,
};
use roster_registry::limits::{
    COMMAND_BYTES_MAX, DOCUMENT_BYTES_MAX, HOST_RECORDS_PER_TOKEN_MAX, ID_BYTES_MAX,
    IDEMPOTENCY_BYTES_MAX, LOCK_REQUESTS_MAX, RING_SLOTS_MAX, SESSION_ATTACHMENTS_MAX,
    TEXT_BYTES_MAX, TIMERS_PER_ENTRY_MAX, WEIGHT_MAX,
};
use roster_registry::lock::{LockOwner, Mode};
use roster_registry::names::{AppName, InstanceKey, LockKey, LockKind, SessionId};
use roster_registry::quota::Quotas;

fn at(revision: u64) -> At {
    At { revision: Revision(revision), term: 1, ..At::default() }
}

fn full_session() -> (Catalog, u64) {
    let mut catalog = Catalog::default();
    let open = OpenSession { name: "host".into(), ..OpenSession::default() };
    catalog.apply(at(1), Command::OpenSession(open));
    for n in 0..SESSION_ATTACHMENTS_MAX as u64 {
        let (outcome, _) = catalog.apply(at(n + 2), Command::Register(on_session_1(n)));
        assert!(outcome.result.is_ok(), "{outcome}");
    }
    (catalog, SESSION_ATTACHMENTS_MAX as u64 + 2)
}

fn on_session_1(n: u64) -> Register {
    Register { session: Some(SessionId(1)), ..actions::register("pay", &n.to_string()) }
}

#[test]
fn a_full_session_accepts_only_updates_of_its_instances() {
    let (mut catalog, next) = full_session();
    let more = Command::Register(on_session_1(next));
    let (outcome, events) = catalog.apply(at(next), more);
    let limit = SESSION_ATTACHMENTS_MAX as u64;
    let full = Rejection::SessionFull { session: SessionId(1), limit };
    assert_eq!((outcome.result, events), (Err(full), vec![]));
    let restart = Command::Register(Register { takeover: true, ..on_session_1(7) });
    let (outcome, _) = catalog.apply(at(next + 1), restart);
    assert!(outcome.result.is_ok(), "{outcome}");
    assert_eq!(catalog.verify(), Ok(()));
}

#[test]
fn expirations_at_the_same_time_are_applied_in_bounded_pieces() {
    let mut catalog = Catalog::default();
    let many = TIMERS_PER_ENTRY_MAX as u64 + 1;
    for n in 1..=many {
        let app = format!("app-{n}").parse().expect("a name");
        catalog.apply(at(n), Command::PutApp(actions::short_lived(app)));
    }
    let mut late = at(many + 1);
    late.stamp.cluster_ms = 3_600_000;
    let (_, events) = catalog.apply(late, Command::Tick);
    assert_eq!(events.len(), TIMERS_PER_ENTRY_MAX);
    late.revision = Revision(many + 2);
    let (_, events) = catalog.apply(late, Command::Tick);
    assert_eq!((events.len(), catalog.app_count()), (1, 0));
    assert_eq!(catalog.verify(), Ok(()));
}

#[test]
fn responses_to_idempotency_keys_are_retained_up_to_a_limit() {
    let open = |key: &str| {
        let request = Request { key: key.parse().expect("a key"), digest: (1, 1), part: 0 };
        let request = Some(request);
        Command::OpenSession(OpenSession { name: "host".into(), request, ..OpenSession::default() })
    };
    let mut catalog = Catalog::default();
    let first = catalog.apply(at(1), open("K")).0;
    let mut builder = CatalogBuilder::default();
    for mut record in catalog.records() {
        if let Record::CachedResponse { value, .. } = &mut record {
            value.bytes = IDEMPOTENCY_BYTES_MAX;
        }
        builder.add(record).expect("fits");
    }
    let mut catalog = builder.finish();
    assert_eq!(catalog.apply(at(2), open("L")).0.result, Err(Rejection::TooManyKeys));
    assert_eq!(catalog.apply(at(3), open("K")).0, first);
}

#[test]
fn a_command_that_is_too_large_is_not_encoded() {
    let mut register = on_session_1(1);
    register.profile =
        Profile { payload: vec![0; COMMAND_BYTES_MAX], ..register.profile.unpacked() }.into();
    assert!(EncodedCommand::new(&Command::Register(register)).is_err());
}

#[test]
fn records_that_contradict_each_other_are_rejected() {
    let (catalog, _) = full_session();
    let records: Vec<_> = catalog.records().take(4).collect();
    for twice in &records {
        let mut builder = CatalogBuilder::default();
        records.iter().for_each(|r| builder.add(r.clone()).expect("fits"));
        assert!(builder.add(twice.clone()).is_err(), "taken twice: {twice:?}");
    }
    let mut builder = CatalogBuilder::default();
    assert!(builder.add(records[3].clone()).is_err(), "an instance without app and session");
    records.iter().for_each(|r| builder.add(r.clone()).expect("fits"));
    assert!(
        builder.finish().verify().is_err(),
        "the session counts more instances than were added"
    );
}

#[test]
fn a_document_record_without_its_app_or_a_duplicate_is_rejected() {
    let mut catalog = Catalog::default();
    catalog.apply(at(1), Command::PutDocument(actions::document("pay", "flow")));
    let records: Vec<_> = catalog.records().collect();
    let [clock, app, document] = records.as_slice() else { panic!("{records:?}") };
    let mut builder = CatalogBuilder::default();
    builder.add(clock.clone()).expect("fits");
    assert!(builder.add(document.clone()).is_err(), "its app has not been added yet");
    builder.add(app.clone()).expect("fits");
    builder.add(document.clone()).expect("fits");
    assert!(builder.add(document.clone()).is_err(), "it came before");
    assert_eq!(builder.finish().verify(), Ok(()));
}

#[test]
fn the_largest_document_fits_into_a_log_entry() {
    let mut largest = actions::document(&"a".repeat(ID_BYTES_MAX), &"n".repeat(ID_BYTES_MAX));
    largest.value = "1".repeat(DOCUMENT_BYTES_MAX).into();
    largest.by = "b".repeat(TEXT_BYTES_MAX).into();
    assert!(EncodedCommand::new(&Command::PutDocument(largest)).is_ok());
}

/// Returns a ring filled to the limit with instances of the largest weight, plus two more instances
/// that do not fit.
fn full_ring() -> (Catalog, AppName, u64) {
    let mut catalog = Catalog::default();
    let fit = (RING_SLOTS_MAX / usize::from(WEIGHT_MAX)) as u64;
    for n in 1..=fit + 2 {
        let mut register = actions::register("pay", &format!("{n:04}"));
        register.profile = Profile { weight: WEIGHT_MAX, ..register.profile.unpacked() }.into();
        catalog.apply(at(n), Command::Register(register));
    }
    let app: AppName = "pay".parse().expect("a name");
    let condition = Condition::Any;
    let ring = PutRing { app: app.clone(), seed: 0, replicas: 1, condition };
    catalog.apply(at(fit + 3), Command::PutRing(ring));
    (catalog, app, fit)
}

fn weight_of(catalog: &Catalog, app: &AppName, n: u64) -> Option<u16> {
    let id = format!("{n:04}").parse().expect("an id");
    catalog.ring(app).and_then(|ring| ring.weight_of(&id))
}

#[test]
fn an_instance_joins_a_full_ring_when_slots_become_free() {
    let (mut catalog, app, fit) = full_ring();
    assert_eq!(weight_of(&catalog, &app, fit), Some(WEIGHT_MAX));
    assert_eq!(weight_of(&catalog, &app, fit + 1), None);
    assert_eq!(catalog.verify(), Ok(()));

    let key = |n: u64| InstanceKey::new(app.clone(), format!("{n:04}").parse().expect("an id"));
    let incarnation = None;
    let condition = Condition::Any;
    let leave = Deregister {
        key: key(1),
        incarnation,
        by_operator: false,
        reason: Default::default(),
        condition,
    };
    let (_, events) = catalog.apply(at(fit + 4), Command::Deregister(leave));
    assert_eq!(weight_of(&catalog, &app, fit + 1), Some(WEIGHT_MAX));
    assert_eq!(weight_of(&catalog, &app, fit + 2), None);
    assert_eq!(events.iter().filter(|event| matches!(event, Event::RingPut { .. })).count(), 1);
    assert_eq!(catalog.verify(), Ok(()));

    let lighter = Patch { weight: Some(1), ..patch(key(2)) };
    catalog.apply(at(fit + 5), Command::Patch(lighter));
    assert_eq!(weight_of(&catalog, &app, fit + 2), None, "its weight still does not fit");
    let lighter = Patch { weight: Some(3), ..patch(key(fit + 2)) };
    catalog.apply(at(fit + 6), Command::Patch(lighter));
    assert_eq!(weight_of(&catalog, &app, fit + 2), Some(3));
    assert_eq!(catalog.verify(), Ok(()));
}

fn patch(key: InstanceKey) -> Patch {
    let incarnation = None;
    let weight = None;
    let payload = None;
    Patch {
        key,
        incarnation,
        metadata: Default::default(),
        weight,
        payload,
        tags: None,
        health: None,
        condition: Default::default(),
    }
}

fn shard_set(name: &str) -> PutShardSet {
    let apps = CoveredApps::Apps(["pay".parse().expect("a name")].into());
    let workers = "work".parse().expect("a name");
    PutShardSet {
        set: name.parse().expect("a name"),
        config: ShardSetConfig {
            shards: None,
            workers,
            apps,
            copies: 1,
            scaling: None,
            metadata: Default::default(),
            settings: Default::default(),
            weights: Default::default(),
        },
        condition: Condition::Any,
    }
}

#[test]
fn the_number_of_shard_sets_is_limited() {
    let mut catalog = Catalog::default();
    catalog.apply(at(1), Command::Register(actions::register("work", "w")));
    let limit = catalog.limits().shard_sets as u64;
    for n in 0..limit {
        let (outcome, _) =
            catalog.apply(at(n + 2), Command::PutShardSet(shard_set(&n.to_string())));
        assert!(outcome.result.is_ok(), "{outcome}");
    }
    let before = catalog.clone();
    let (outcome, events) = catalog.apply(at(limit + 2), Command::PutShardSet(shard_set("more")));
    assert_eq!((outcome.result, events), (Err(Rejection::TooManyShardSets { limit }), vec![]));
    assert!(catalog == before);
    let (outcome, _) = catalog.apply(at(limit + 3), Command::PutShardSet(shard_set("7")));
    assert!(outcome.result.is_ok(), "existing sets can be changed: {outcome}");
    assert_eq!(catalog.verify(), Ok(()));
}

#[test]
fn the_number_of_apps_with_metrics_is_limited() {
    let mut catalog = Catalog::default();
    let put = |app: String, metrics| {
        let policy = AppPolicy { metrics, ..AppPolicy::default() };
        let app = app.parse().expect("a name");
        Command::PutApp(PutApp { app, policy, condition: Condition::Any })
    };
    let limit = catalog.limits().apps_with_metrics as u64;
    for n in 0..limit {
        catalog.apply(at(n + 1), put(n.to_string(), true));
    }
    let mut result = |n, command| catalog.apply(at(limit + n), command).0.result;
    let rejected = Err(Rejection::TooManyAppsWithMetrics { limit });
    assert_eq!(result(1, put("more".into(), true)), rejected);
    assert!(result(2, put("more".into(), false)).is_ok());
    assert!(result(3, put("7".into(), true)).is_ok(), "one of them can be changed");
    assert!(result(4, put("7".into(), false)).is_ok());
    assert!(result(5, put("more".into(), true)).is_ok());
}

#[test]
fn inconsistent_records_of_rings_and_shard_sets_are_rejected() {
    let mut catalog = Catalog::default();
    catalog.apply(at(1), Command::Register(actions::register("work", "w")));
    catalog.apply(at(2), Command::Register(actions::register("pay", "a")));
    let app = "work".parse().expect("a name");
    let condition = Condition::Any;
    catalog.apply(at(3), Command::PutRing(PutRing { app, seed: 0, replicas: 1, condition }));
    catalog.apply(at(4), Command::PutShardSet(shard_set("S")));
    let records: Vec<_> = catalog.records().collect();
    let all = || {
        let mut builder = CatalogBuilder::default();
        records.iter().for_each(|record| builder.add(record.clone()).expect("fits"));
        builder
    };
    for record in &records {
        assert!(all().add(record.clone()).is_err(), "taken twice: {record:?}");
        let has_parent =
            matches!(record, Record::Ring { .. } | Record::ShardSet { .. } | Record::Shard { .. });
        let alone = CatalogBuilder::default().add(record.clone());
        assert!(!has_parent || alone.is_err(), "accepted without its parent record: {record:?}");
        let mut without = CatalogBuilder::default();
        let rest = records.iter().filter(|other| *other != record);
        let taken = rest.map(|other| without.add(other.clone())).all(|taken| taken.is_ok());
        let counted = !matches!(record, Record::Ring { .. } | Record::Clock(_));
        assert!(
            !(taken && counted) || without.finish().verify().is_err(),
            "not missed: {record:?}"
        );
    }
    assert_eq!(all().finish().verify(), Ok(()));
}

fn lock(name: &str) -> LockKey {
    LockKey::new(LockKind::Lock, name.parse().expect("a name"))
}

fn lock_request(name: &str, session: u64, owner: u64, mode: Mode) -> Command {
    let by = LockOwner { session: SessionId(session), owner: owner.to_string().into() };
    let lock = lock(name);
    let value = "".into();
    Command::AcquireLock(AcquireLock { lock, by, mode, value, waits: true, request_id: 1 })
}

/// Opens sessions 1 to `count`, one per log entry.
fn sessions(count: u64) -> Catalog {
    let mut catalog = Catalog::default();
    for n in 1..=count {
        let open = OpenSession { name: "host".into(), ..OpenSession::default() };
        catalog.apply(at(n), Command::OpenSession(open));
    }
    catalog
}

fn is_won(event: &Event) -> bool {
    matches!(event, Event::LockRequestPut { lock_request, .. } if lock_request.fencing_token.is_some())
}

/// One request holds the lock exclusively, and all others wait to share it. When it is released,
/// they all get the lock in one entry.
#[test]
fn the_number_of_requests_for_a_lock_is_limited() {
    let mut catalog = sessions(3);
    let limit = LOCK_REQUESTS_MAX as u64;
    catalog.apply(at(4), lock_request("data", 3, 0, Mode::Exclusive));
    for n in 1..limit {
        let (outcome, _) =
            catalog.apply(at(4 + n), lock_request("data", 1 + n % 2, n, Mode::Shared));
        assert_eq!(outcome.result, Ok(Reply::AcquireLock(Acquisition::Waits)));
    }
    let before = catalog.clone();
    let (outcome, events) = catalog.apply(at(limit + 4), lock_request("data", 3, 1, Mode::Shared));
    let full = Rejection::LockQueueFull { lock: lock("data"), limit };
    assert_eq!((outcome.result, events), (Err(full), vec![]));
    assert!(catalog == before);
    let (outcome, _) = catalog.apply(at(limit + 5), lock_request("data", 2, 1, Mode::Shared));
    assert!(outcome.result.is_ok(), "a waiter may retry: {outcome}");
    let (outcome, _) = catalog.apply(at(limit + 6), lock_request("other", 3, 1, Mode::Shared));
    assert!(outcome.result.is_ok(), "another lock has room: {outcome}");
    assert_eq!(catalog.verify(), Ok(()));

    let request = None;
    let fencing_token = Revision(4);
    let release = ReleaseLock { lock: lock("data"), fencing_token, by: None, request };
    let (_, events) = catalog.apply(at(limit + 7), Command::ReleaseLock(release));
    assert_eq!(events.iter().filter(|event| is_won(event)).count() as u64, limit - 1);
    assert_eq!(catalog.verify(), Ok(()));
    let all = BreakLock { lock: lock("data"), fencing_token: None, reason: "".into() };
    let (outcome, _) = catalog.apply(at(limit + 8), Command::BreakLock(all));
    let Ok(Reply::BreakLock(broken)) = &outcome.result else { panic!("{outcome}") };
    assert_eq!((broken.len() as u64, catalog.lock(&lock("data"))), (limit - 1, None));
    assert_eq!(catalog.verify(), Ok(()));
}

#[test]
fn a_full_session_gets_no_more_locks_and_releases_all_when_it_ends() {
    let mut catalog = sessions(2);
    let limit = SESSION_ATTACHMENTS_MAX as u64;
    for n in 0..limit {
        let (outcome, _) =
            catalog.apply(at(n + 3), lock_request(&n.to_string(), 1, 0, Mode::Exclusive));
        assert!(outcome.result.is_ok(), "{outcome}");
    }
    let (outcome, events) =
        catalog.apply(at(limit + 3), lock_request("more", 1, 0, Mode::Exclusive));
    let full = Rejection::SessionFull { session: SessionId(1), limit };
    assert_eq!((outcome.result, events), (Err(full.clone()), vec![]));
    let (outcome, _) = catalog.apply(at(limit + 4), Command::Register(on_session_1(1)));
    assert_eq!(outcome.result, Err(full), "claims count like instances");
    let (outcome, _) = catalog.apply(at(limit + 5), lock_request("7", 1, 0, Mode::Exclusive));
    assert!(outcome.result.is_ok(), "it may request a held lock again: {outcome}");
    catalog.apply(at(limit + 6), lock_request("7", 2, 0, Mode::Exclusive));
    let close = CloseSession { session: SessionId(1) };
    let (_, events) = catalog.apply(at(limit + 7), Command::CloseSession(close));
    assert_eq!(events.iter().filter(|event| is_won(event)).count(), 1);
    assert_eq!(catalog.locks_after(LockKind::Lock, None).count(), 1);
    assert_eq!(catalog.verify(), Ok(()));
}

#[test]
fn a_thousand_waiters_expire_in_one_entry_and_the_remaining_one_gets_the_lock() {
    let mut catalog = sessions(1_001);
    for n in 1..=1_001 {
        catalog.apply(at(1_001 + n), lock_request("data", n, 0, Mode::Exclusive));
    }
    let expiry =
        |n| Eviction { session: SessionId(n), touched: Revision(1_001 + n), silent_ms: 15_000 };
    let expire = Evict { term: 1, sessions: (1..=1_000).map(expiry).collect() };
    let (_, events) = catalog.apply(at(2_003), Command::Evict(expire));
    let won: Vec<_> = events.iter().filter(|event| is_won(event)).collect();
    let [Event::LockRequestPut { lock_request, .. }] = won.as_slice() else { panic!("{won:?}") };
    assert_eq!(
        (lock_request.by.session, lock_request.fencing_token),
        (SessionId(1_001), Some(Revision(2_003)))
    );
    assert_eq!(catalog.verify(), Ok(()));
}

#[test]
fn inconsistent_records_of_locks_are_rejected() {
    let mut catalog = sessions(2);
    catalog.apply(at(3), lock_request("data", 1, 0, Mode::Shared));
    catalog.apply(at(4), lock_request("data", 2, 0, Mode::Exclusive));
    catalog.apply(at(5), lock_request("data", 2, 1, Mode::Shared));
    let records: Vec<_> = catalog.records().collect();
    let of_locks =
        |record: &&Record| matches!(record, Record::LockQueue { .. } | Record::LockRequest { .. });
    assert_eq!(records.iter().filter(of_locks).count(), 4);
    for record in records.iter().filter(of_locks) {
        let mut all = CatalogBuilder::default();
        records.iter().for_each(|record| all.add(record.clone()).expect("fits"));
        assert!(all.add(record.clone()).is_err(), "taken twice: {record:?}");
        let alone = CatalogBuilder::default().add(record.clone());
        let has_parent = matches!(record, Record::LockRequest { .. });
        assert!(!has_parent || alone.is_err(), "accepted without its parent record: {record:?}");
        let mut without = CatalogBuilder::default();
        let rest = records.iter().filter(|other| *other != record);
        let taken = rest.map(|other| without.add(other.clone())).all(|taken| taken.is_ok());
        assert!(!taken || without.finish().verify().is_err(), "not missed: {record:?}");
    }
}

#[test]
fn a_token_with_too_many_hosts_loses_only_its_own_oldest() {
    let mut catalog =
        Catalog::of_new_cluster(Revision(0), CLUSTER_VERSION, SessionKey::new([0; 16]));
    let mut revision = 0;
    let mut apply = |command: Command| {
        revision += 1;
        let stamp = Stamp { cluster_ms: revision, wall_ms: 0 };
        let (outcome, _) =
            catalog.apply(At { revision: Revision(revision), term: 1, stamp }, command);
        outcome.result.expect("it is accepted");
    };
    for name in ["pods", "racks"] {
        apply(Command::PutToken(PutToken {
            name: name.parse().expect("a name"),
            grants: Grants::default(),
            quotas: Quotas::new(),
            note: "".into(),
            secret: Some(Digest([0; 32])),
            expires_in_ms: None,
            overlap_ms: 0,
            condition: Condition::Any,
        }));
    }
    let host = |name: &str| name.parse().expect("a name");
    let mut give = |name: &str, owner: &str| {
        apply(TransferHost { host: host(name), owner: owner.parse().expect("a name") }.into());
    };
    give("rack", "racks");
    (0..=HOST_RECORDS_PER_TOKEN_MAX).for_each(|number| give(&format!("pod-{number}"), "pods"));
    let is_owned = ["rack", "pod-0", "pod-1"].map(|name| catalog.host_owner(&host(name)).is_some());
    assert_eq!(is_owned, [true, false, true]);
    assert_eq!(catalog.verify(), Ok(()));
}
