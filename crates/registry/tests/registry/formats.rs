//! Pins the bytes of log entries and snapshots. Releases have written these bytes, so they never
//! change: see docs/internals/formats.md.

use std::sync::Arc;

use roster_registry::catalog::{At, Catalog, Instance, Record, State};
use roster_registry::command::{
    AcquireLock, BatchItem, BreakLock, Command, CompactRing, Condition, CoveredApps,
    DeleteDocument, DeleteRing, DeleteShardSet, Deregister, EncodedCommand, Evict, Eviction,
    LeaveQueue, OpenSession, Profile, Proposal, PutDocument, PutRing, PutShardSet, Rebalance,
    Register, Release, ReleaseLock, ReleasedBy, Request, ShardSetConfig, Stamp,
};
use roster_registry::events::{Address, Event, InstanceState, Reason, ShardHolder};
use roster_registry::health::{Health, HealthStatus};
use roster_registry::lock::{LockOwner, LockRequest, Mode};
use roster_registry::names::{
    AppName, Incarnation, InstanceId, InstanceKey, LockKey, LockKind, Revision, SessionId, ShardId,
    ShardSetName,
};
use roster_registry::quota::StateLimits;
use roster_registry::shards::scaling::ScalingPolicy;
use smol_str::SmolStr;

fn register() -> Register {
    let key = InstanceKey::new("pay".parse().expect("a name"), "a:1".parse().expect("an id"));
    Register {
        key,
        profile: Profile {
            ip: "10.0.0.1".into(),
            port: 8719,
            hostname: "host".into(),
            version: "1.8".into(),
            zone: "eu".into(),
            weight: 2,
            metadata: Arc::new([("k".into(), "v".into())].into_iter().collect()),
            payload: vec![0, 255],
            health: Health::default(),
            aliases: Vec::new(),
            tags: Vec::new(),
            checks: None,
        }
        .into(),
        session: None,
        ttl_ms: Some(10_000),
        takeover: true,
        create_app: Some(1),
        condition: Condition::Unchanged(Revision(7)),
    }
}

/// Returns the MessagePack encoding of each value as an escaped string, one value per line.
fn lines_of<T: serde::Serialize>(values: impl IntoIterator<Item = T>) -> String {
    let bytes = |value: T| rmp_serde::to_vec_named(&value).expect("encodes");
    let lines = values.into_iter().map(|value| bytes(value).escape_ascii().to_string());
    lines.collect::<Vec<_>>().join("\n")
}

fn command_lines(commands: &[Command]) -> String {
    for command in commands {
        let encoded = EncodedCommand::new(command).expect("small");
        assert_eq!(encoded.decode().as_ref(), Ok(command));
    }
    lines_of(commands)
}

fn proposal(command: &Command) -> String {
    let stamp = Stamp { cluster_ms: 1_000, wall_ms: 1_700_000_000_000 };
    let command = EncodedCommand::new(command).expect("small");
    let bytes = rmp_serde::to_vec_named(&Proposal { stamp, command }).expect("encodes");
    bytes.escape_ascii().to_string()
}

#[test]
fn the_bytes_of_a_registration() {
    insta::assert_snapshot!(proposal(&Command::Register(register())), @r"\x82\xa5stamp\x82\xaacluster_ms\xcd\x03\xe8\xa7wall_ms\xcf\x00\x00\x01\x8b\xcf\xe5h\x00\xa7command\xc4\x82\x01\x81\xa8Register\x86\xa3key\x82\xa3app\xa3pay\xa2id\xa3a:1\xa7profile\x93\xa9\x031.8\x02eu\x01k\xb4OH\x02\x02\x0810.0.0.1\x04host\x01v\xc4\x02\x00\xff\xa6ttl_ms\xcd\'\x10\xa8takeover\xc3\xaacreate_app\x01\xa9condition\x81\xa9Unchanged\x07");
    let plain = Register {
        ttl_ms: None,
        takeover: false,
        create_app: None,
        condition: Condition::Any,
        ..register()
    };
    insta::assert_snapshot!(proposal(&Command::Register(plain)), @r"\x82\xa5stamp\x82\xaacluster_ms\xcd\x03\xe8\xa7wall_ms\xcf\x00\x00\x01\x8b\xcf\xe5h\x00\xa7command\xc4L\x01\x81\xa8Register\x82\xa3key\x82\xa3app\xa3pay\xa2id\xa3a:1\xa7profile\x93\xa9\x031.8\x02eu\x01k\xb4OH\x02\x02\x0810.0.0.1\x04host\x01v\xc4\x02\x00\xff");
}

#[test]
fn a_command_with_an_unknown_format_is_rejected_with_an_explanation() {
    for format in [0, 3, 255] {
        let error = encoded(vec![format, 0xc0]).decode().expect_err("nobody knows it").to_string();
        let expected = format!("unsupported format version {format} (expected 1");
        assert!(error.contains(&expected), "{error}");
    }
}

#[test]
fn a_command_that_is_only_partly_understood_is_rejected() {
    let register = EncodedCommand::new(&Command::Register(register())).expect("small");
    let bytes = register.as_bytes().to_vec();
    // Find the header of the command's map, and that of the instance key inside it.
    for header in [b"\x86\xa3key", b"\x82\xa3app"] {
        let at = bytes.windows(5).position(|it| it == header).expect("it is there");
        let with_field = [&bytes[..at], &[header[0] + 1], b"\xa3new\x01", &bytes[at + 1..]];
        let error = encoded(with_field.concat()).decode().expect_err("it has an extra field");
        assert!(error.to_string().contains("unknown field `new`"), "{error}");
    }
    let error = encoded([&bytes[..], &[0xc0]].concat()).decode().expect_err("it goes on");
    assert!(error.to_string().contains("has trailing bytes"), "{error}");
}

fn encoded(bytes: Vec<u8>) -> EncodedCommand {
    let wrapped = rmp_serde::to_vec(&serde_bytes::ByteBuf::from(bytes)).expect("encodes");
    rmp_serde::from_slice(&wrapped).expect("bytes")
}

/// `BatchItem::encoded_bytes_max` estimates an item's size, and batches are split by this estimate.
/// If it were too low, a batch could exceed the size limit and be rejected.
#[test]
fn estimates_of_item_sizes_are_close_and_never_too_low() {
    let lengths = [0, 1, 31, 32, 63, 64, 255, 256, 4_095, 4_096, 65_535, 65_536, 200_000];
    for length in lengths {
        let text = SmolStr::from("x".repeat(length));
        let pairs = if length < 1_000 { 600 } else { 20 };
        let metadata = (0..pairs).map(|key| (format!("{text}{key:03}").into(), text.clone()));
        let profile = Profile {
            ip: text.clone(),
            port: u32::MAX,
            hostname: text.clone(),
            version: text.clone(),
            zone: text.clone(),
            weight: u16::MAX,
            metadata: Arc::new(metadata.collect()),
            payload: vec![0; length],
            aliases: Vec::new(),
            tags: Vec::new(),
            checks: None,
            health: Health::new(HealthStatus::Maintenance, text.clone()),
        };
        let long = Register {
            profile: profile.into(),
            session: Some(SessionId(u64::MAX)),
            ttl_ms: Some(u64::MAX),
            create_app: Some(i32::MIN),
            condition: Condition::Unchanged(Revision(u64::MAX)),
            ..register()
        };
        let leaves = Deregister {
            key: register().key,
            incarnation: Some(Incarnation(u64::MAX)),
            by_operator: true,
            reason: text,
            condition: Condition::Unchanged(Revision(u64::MAX)),
        };
        for item in [BatchItem::Register(long), BatchItem::Deregister(leaves)] {
            let bytes = rmp_serde::to_vec_named(&item).expect("encodes").len();
            let estimate = item.encoded_bytes_max();
            assert!(estimate >= bytes, "{estimate} of {bytes}, strings of {length}");
            assert!(estimate <= bytes + 256, "{estimate} of {bytes}, strings of {length}");
        }
    }
}

#[test]
fn the_bytes_of_an_eviction() {
    let session = Eviction { session: SessionId(3), touched: Revision(9), silent_ms: 15_200 };
    let evict = Command::Evict(Evict { term: 2, sessions: vec![session] });
    insta::assert_snapshot!(proposal(&evict), @r"\x82\xa5stamp\x82\xaacluster_ms\xcd\x03\xe8\xa7wall_ms\xcf\x00\x00\x01\x8b\xcf\xe5h\x00\xa7command\xc49\x01\x81\xa5Evict\x82\xa4term\x02\xa8sessions\x91\x83\xa7session\x03\xa7touched\t\xa9silent_ms\xcd;`");
}

fn put_document() -> PutDocument {
    PutDocument {
        app: "pay".parse().expect("a name"),
        name: "flow".parse().expect("a name"),
        value: r#"{"qps":1.0}"#.into(),
        by: "ops".into(),
        create_app: true,
        condition: Condition::Absent,
    }
}

#[test]
fn the_bytes_of_a_document_that_is_written_and_deleted() {
    insta::assert_snapshot!(proposal(&Command::PutDocument(put_document())), @r#"\x82\xa5stamp\x82\xaacluster_ms\xcd\x03\xe8\xa7wall_ms\xcf\x00\x00\x01\x8b\xcf\xe5h\x00\xa7command\xc4W\x01\x81\xabPutDocument\x86\xa3app\xa3pay\xa4name\xa4flow\xa5value\xab{\"qps\":1.0}\xa2by\xa3ops\xaacreate_app\xc3\xa9condition\xa6Absent"#);
    let PutDocument { app, name, by, .. } = put_document();
    let condition = Condition::Unchanged(Revision(7));
    let delete = Command::DeleteDocument(DeleteDocument { app, name, by, condition });
    insta::assert_snapshot!(proposal(&delete), @r"\x82\xa5stamp\x82\xaacluster_ms\xcd\x03\xe8\xa7wall_ms\xcf\x00\x00\x01\x8b\xcf\xe5h\x00\xa7command\xc4A\x01\x81\xaeDeleteDocument\x84\xa3app\xa3pay\xa4name\xa4flow\xa2by\xa3ops\xa9condition\x81\xa9Unchanged\x07");
}

#[test]
fn the_bytes_of_a_document_with_its_app_and_their_hash() {
    let mut catalog = Catalog::default();
    let stamp = Stamp { cluster_ms: 1_000, wall_ms: 1_700_000_000_000 };
    let at = At { revision: Revision(7), term: 2, stamp };
    catalog.apply(at, Command::PutDocument(put_document()));
    insta::assert_snapshot!(lines_of(catalog.records()), @r#"
    \x81\xa5Clock\x87\xaacluster_ms\xcd\x03\xe8\xa7wall_ms\xcf\x00\x00\x01\x8b\xcf\xe5h\x00\xaclast_session\x00\xabbegan_after\x00\xafcluster_version\x01\xa6voters\x00\xaegrace_until_ms\xc0
    \x81\xa3App\x82\xa3app\xa3pay\xa5value\x85\xa6policy\x8b\xa4kind\x00\xa6ttl_ms\xc0\xaattl_min_ms\xc0\xaattl_max_ms\xc0\xbaremove_when_empty_after_ms\xc0\xa7metrics\xc2\xb1self_preservation\xc0\xaawarm_up_ms\xc0\xa9settle_ms\xc0\xaeown_zone_first\xc0\xa8failover\xc2\xa8revision\x07\xafmembers_changed\x07\xaeempty_since_ms\xcd\x03\xe8\xb1documents_changed\x07
    \x81\xa8Document\x83\xa3app\xa3pay\xa4name\xa4flow\xa5value\x84\xa5value\xab{\"qps\":1.0}\xa2by\xa3ops\xa8revision\x07\xadchanged_at_ms\xcf\x00\x00\x01\x8b\xcf\xe5h\x00
    "#);
    insta::assert_snapshot!(catalog.state_hash(), @"117136479302179201");
}

#[test]
fn the_bytes_of_records_and_their_hash() {
    let mut catalog = Catalog::default();
    let stamp = Stamp { cluster_ms: 1_000, wall_ms: 1_700_000_000_000 };
    let command = Register { condition: Condition::Any, ..register() };
    let at = At { revision: Revision(7), term: 2, stamp };
    catalog.apply(at, Command::Register(command));
    insta::assert_snapshot!(lines_of(catalog.records()), @r"
    \x81\xa5Clock\x87\xaacluster_ms\xcd\x03\xe8\xa7wall_ms\xcf\x00\x00\x01\x8b\xcf\xe5h\x00\xaclast_session\x01\xabbegan_after\x00\xafcluster_version\x01\xa6voters\x00\xaegrace_until_ms\xc0
    \x81\xa7Session\x82\xa2id\x01\xa5value\x85\xa6ttl_ms\xcd\'\x10\xa4name\xa0\xa7private\xc3\xa7touched\x07\xabattachments\x01
    \x81\xa3App\x82\xa3app\xa3pay\xa5value\x85\xa6policy\x8b\xa4kind\x01\xa6ttl_ms\xc0\xaattl_min_ms\xc0\xaattl_max_ms\xc0\xbaremove_when_empty_after_ms\xc0\xa7metrics\xc2\xb1self_preservation\xc0\xaawarm_up_ms\xc0\xa9settle_ms\xc0\xaeown_zone_first\xc0\xa8failover\xc2\xa8revision\x07\xafmembers_changed\x07\xaeempty_since_ms\xc0\xb1documents_changed\x00
    \x81\xa8Instance\x82\xa3key\x82\xa3app\xa3pay\xa2id\xa3a:1\xa5value\x85\xa7profile\x93\xa9\x031.8\x02eu\x01k\xb4OH\x02\x02\x0810.0.0.1\x04host\x01v\xc4\x02\x00\xff\xa7session\x01\xabincarnation\x07\xa8revision\x07\xb0registered_at_ms\xcf\x00\x00\x01\x8b\xcf\xe5h\x00
    ");
    insta::assert_snapshot!(catalog.state_hash(), @"12953122861800766901");
}

fn app() -> AppName {
    "pay".parse().expect("a name")
}

fn set() -> ShardSetName {
    "metrics".parse().expect("a name")
}

fn worker() -> InstanceId {
    "a:1".parse().expect("an id")
}

fn shard() -> ShardId {
    ShardId::from(&InstanceKey::new(app(), worker()))
}

fn put_ring() -> PutRing {
    PutRing { app: app(), seed: 7, replicas: 2, condition: Condition::Any }
}

/// Returns a shard set that takes its shards and its workers from the same app, so that one
/// instance is both a shard and a worker.
fn put_shard_set() -> PutShardSet {
    let apps = CoveredApps::Apps([app()].into());
    let scaling = ScalingPolicy {
        shards_per_worker: 300,
        min: 1,
        max: 9,
        cooldown_ms: 60_000,
        load_per_worker: None,
    };
    let config = ShardSetConfig {
        shards: None,
        workers: app(),
        apps,
        copies: 2,
        scaling: Some(scaling),
        metadata: Default::default(),
        settings: Default::default(),
        weights: Default::default(),
    };
    PutShardSet { set: set(), config, condition: Condition::Absent }
}

fn ring_and_shard_set_commands() -> Vec<Command> {
    let condition = Condition::Unchanged(Revision(7));
    let all = CoveredApps::All;
    let scaling = None;
    let metadata = [("app_type".into(), None), ("tier".into(), Some("gold".into()))].into();
    let all = ShardSetConfig {
        shards: None,
        workers: app(),
        apps: all,
        copies: 1,
        scaling,
        metadata,
        settings: Default::default(),
        weights: Default::default(),
    };
    let shards = vec![(shard(), Revision(9))];
    let by = ReleasedBy::Worker(worker());
    vec![
        Command::PutRing(put_ring()),
        Command::DeleteRing(DeleteRing { app: app(), condition }),
        Command::CompactRing(CompactRing { app: app(), condition }),
        Command::PutShardSet(put_shard_set()),
        Command::PutShardSet(PutShardSet { set: set(), config: all, condition }),
        Command::DeleteShardSet(DeleteShardSet { set: set(), condition }),
        Command::Release(Release {
            set: set(),
            by,
            shards: shards.clone(),
            errors: Default::default(),
        }),
        Command::Release(Release {
            set: set(),
            by: ReleasedBy::Operator,
            shards,
            errors: Default::default(),
        }),
        Command::Rebalance(Rebalance { sets: vec![set()] }),
    ]
}

#[test]
fn the_bytes_of_ring_and_shard_set_commands() {
    insta::assert_snapshot!(command_lines(&ring_and_shard_set_commands()), @r"
    \x81\xa7PutRing\x84\xa3app\xa3pay\xa4seed\x07\xa8replicas\x02\xa9condition\xa3Any
    \x81\xaaDeleteRing\x82\xa3app\xa3pay\xa9condition\x81\xa9Unchanged\x07
    \x81\xabCompactRing\x82\xa3app\xa3pay\xa9condition\x81\xa9Unchanged\x07
    \x81\xabPutShardSet\x83\xa3set\xa7metrics\xa6config\x84\xa7workers\xa3pay\xa4apps\x81\xa4Apps\x91\xa3pay\xa6copies\x02\xa7scaling\x84\xb1shards_per_worker\xcd\x01,\xa3min\x01\xa3max\t\xabcooldown_ms\xcd\xea`\xa9condition\xa6Absent
    \x81\xabPutShardSet\x83\xa3set\xa7metrics\xa6config\x85\xa7workers\xa3pay\xa4apps\xa3All\xa6copies\x01\xa7scaling\xc0\xa8metadata\x82\xa8app_type\xc0\xa4tier\xa4gold\xa9condition\x81\xa9Unchanged\x07
    \x81\xaeDeleteShardSet\x82\xa3set\xa7metrics\xa9condition\x81\xa9Unchanged\x07
    \x81\xa7Release\x83\xa3set\xa7metrics\xa2by\x81\xa6Worker\xa3a:1\xa6shards\x91\x92\xa7pay/a:1\t
    \x81\xa7Release\x83\xa3set\xa7metrics\xa2by\xa8Operator\xa6shards\x91\x92\xa7pay/a:1\t
    \x81\xa9Rebalance\x81\xa4sets\x91\xa7metrics
    ");
}

/// The encoded state has a ring with a vacant slot, and a shard set with one assigned shard.
#[test]
fn the_bytes_of_rings_and_shard_sets_and_their_hash() {
    let mut catalog = Catalog::default();
    let register = Register { condition: Condition::Any, ..register() };
    let mut other = register.clone();
    other.key = InstanceKey::new(app(), "b:1".parse().expect("an id"));
    other.profile = Profile { weight: 1, ..other.profile.unpacked() }.into();
    let leave = Deregister {
        key: other.key.clone(),
        incarnation: None,
        by_operator: false,
        reason: Default::default(),
        condition: Condition::Any,
    };
    let commands = [
        Command::Register(register),
        Command::PutRing(put_ring()),
        Command::Register(other),
        Command::Deregister(leave),
        Command::PutShardSet(put_shard_set()),
        Command::Rebalance(Rebalance { sets: vec![set()] }),
    ];
    let stamp = Stamp { cluster_ms: 1_000, wall_ms: 1_700_000_000_000 };
    for (revision, command) in (7..).zip(&commands) {
        catalog.apply(At { revision: Revision(revision), term: 2, stamp }, command.clone());
    }
    let records = catalog.records().filter(|record| {
        matches!(record, Record::Ring { .. } | Record::ShardSet { .. } | Record::Shard { .. })
    });
    insta::assert_snapshot!(lines_of(records), @r"
    \x81\xa4Ring\x82\xa3app\xa3pay\xa5value\x82\xa4ring\x88\xa1v\x01\xa4kind\xacjump-probe-1\xa5group\xa0\xa5epoch\n\xa4seed\x07\xa8replicas\x02\xa7workers\x91\x92\xa3a:1\x02\xa5slots\x93\x00\x00\xff\xa6vacant\x91\x92\x02\xa3b:1
    \x81\xa8ShardSet\x82\xa3set\xa7metrics\xa5value\x84\xa6config\x84\xa7workers\xa3pay\xa4apps\x81\xa4Apps\x91\xa3pay\xa6copies\x02\xa7scaling\x84\xb1shards_per_worker\xcd\x01,\xa3min\x01\xa3max\t\xabcooldown_ms\xcd\xea`\xa8revision\x0b\xa5epoch\x0c\xa7scaling\x84\xa7desired\x01\xaelower_since_ms\xc0\xaalower_need\x01\xadchanged_at_ms\xcd\x03\xe8
    \x81\xa5Shard\x83\xa3set\xa7metrics\xa5shard\xa7pay/a:1\xa5value\x84\xa6holder\xa3a:1\xadfencing_token\x0c\xa4next\xc0\xa7deleted\xc2
    ");
    insta::assert_snapshot!(catalog.state_hash(), @"72479425585042810");
}

/// Encodes an event as the event history does: its fields by position, without their names.
fn by_position(event: &Event) -> Vec<u8> {
    let bytes = rmp_serde::to_vec(event).expect("encodes");
    let read: Event = rmp_serde::from_slice(&bytes).expect("decodes");
    assert_eq!(&read, event);
    bytes
}

#[test]
fn the_bytes_of_a_deleted_shard() {
    let held = ShardHolder { set: set(), holder: Some(worker()) };
    let deleted = Event::ShardDeleted {
        key: InstanceKey::new(app(), worker()),
        incarnation: Incarnation(7),
        reason: Reason::Deregistered,
        held: vec![held, ShardHolder { set: set(), holder: None }],
    };
    insta::assert_snapshot!(by_position(&deleted).escape_ascii().to_string(), @r#"\x81\xacShardDeleted\x94\x92\xa3pay\xa3a:1\x07\xacDeregistered\x92\x92\xa7metrics\xa3a:1\x92\xa7metrics\xc0"#);
}

#[test]
fn the_bytes_of_a_changed_instance() {
    let instance = Instance {
        profile: Profile::default().into(),
        session: SessionId(3),
        incarnation: Incarnation(7),
        revision: Revision(9),
        registered_at_ms: 5,
    };
    let put = Event::InstancePut {
        key: InstanceKey::new(app(), worker()),
        now: InstanceState { instance: Arc::new(instance), state: State::Draining },
        ttl_ms: 15_000,
        before: None,
        override_reason: "rack 7".into(),
    };
    insta::assert_snapshot!(by_position(&put).escape_ascii().to_string(), @r"\x81\xabInstancePut\x95\x92\xa3pay\xa3a:1\x92\x95\x93\xa2\x00\x00\xa4\x00\x00\x00\x00\xc4\x00\x03\x07\t\x05\xa8Draining\xcd:\x98\xc0\xa6rack 7");
}

#[test]
fn the_bytes_of_events_of_rings_and_shard_sets() {
    let mut ring = roster_registry::ring::Ring::new(7, 2);
    ring.join(&worker(), 2);
    ring.join(&InstanceId::new("b:1").expect("an id"), 1);
    ring.leave(&InstanceId::new("b:1").expect("an id"));
    ring.set_epoch(Revision(9));
    let events = [
        Event::RingPut { app: app(), ring: Arc::new(ring) },
        Event::RingDeleted { app: app(), reason: Reason::Operator },
        Event::AssignmentPut {
            set: set(),
            app: app(),
            worker: worker(),
            shard: shard(),
            fencing_token: Revision(9),
            revoking: true,
            address: None,
            key_shards: None,
        },
        Event::AssignmentPut {
            set: set(),
            app: app(),
            worker: worker(),
            shard: shard(),
            fencing_token: Revision(9),
            revoking: false,
            address: Some(Arc::new(Address { ip: "10.0.0.1".into(), port: 8_719 })),
            key_shards: None,
        },
        Event::AssignmentEnded {
            set: set(),
            app: app(),
            worker: worker(),
            shard: shard(),
            fencing_token: Revision(9),
            reason: Reason::Released,
            key_shards: None,
        },
        Event::AssignmentEnded {
            set: set(),
            app: app(),
            worker: worker(),
            shard: shard(),
            fencing_token: Revision(9),
            reason: Reason::WorkerLeft,
            key_shards: None,
        },
    ];
    let lines: Vec<_> = events.iter().map(|e| by_position(e).escape_ascii().to_string()).collect();
    insta::assert_snapshot!(lines.join("\n"), @r#"
    \x81\xa7RingPut\x92\xa3pay\x92\x98\x01\xacjump-probe-1\xa0\t\x07\x02\x91\x92\xa3a:1\x02\x93\x00\x00\xff\x91\x92\x02\xa3b:1
    \x81\xabRingDeleted\x92\xa3pay\xa8Operator
    \x81\xadAssignmentPut\x97\xa7metrics\xa3pay\xa3a:1\xa7pay/a:1\t\xc3\xc0
    \x81\xadAssignmentPut\x97\xa7metrics\xa3pay\xa3a:1\xa7pay/a:1\t\xc2\x92\xa810.0.0.1\xcd\"\x0f
    \x81\xafAssignmentEnded\x96\xa7metrics\xa3pay\xa3a:1\xa7pay/a:1\t\xa8Released
    \x81\xafAssignmentEnded\x96\xa7metrics\xa3pay\xa3a:1\xa7pay/a:1\t\xaaWorkerLeft
    "#);
}

fn lock(kind: LockKind) -> LockKey {
    LockKey::new(kind, "backup".parse().expect("a name"))
}

fn by(owner: &str) -> LockOwner {
    LockOwner { session: SessionId(3), owner: owner.into() }
}

fn lock_request(kind: LockKind, owner: &str, mode: Mode, value: &str) -> Command {
    let lock = lock(kind);
    let by = by(owner);
    let value = value.into();
    Command::AcquireLock(AcquireLock { lock, by, mode, value, waits: true, request_id: 9 })
}

#[test]
fn the_bytes_of_lock_commands() {
    let election = lock(LockKind::Election);
    let lock = lock(LockKind::Lock);
    let fencing_token = Revision(7);
    let last_request = Some(9);
    let request = Request { key: "K".parse().expect("a key"), digest: (1, 2), part: 0 };
    let if_acquired = true;
    let request = Some(request);
    let commands = [
        lock_request(LockKind::Lock, "nightly", Mode::Shared, ""),
        lock_request(LockKind::Election, "", Mode::Exclusive, "10.0.0.1:80"),
        Command::LeaveQueue(LeaveQueue {
            lock: lock.clone(),
            by: by("x"),
            last_request,
            if_acquired,
            request: None,
        }),
        Command::ReleaseLock(ReleaseLock {
            lock: lock.clone(),
            fencing_token,
            by: Some(by("x")),
            request,
        }),
        Command::ReleaseLock(ReleaseLock {
            lock: election,
            fencing_token,
            by: None,
            request: None,
        }),
        Command::BreakLock(BreakLock {
            lock,
            fencing_token: Some(fencing_token),
            reason: "".into(),
        }),
    ];
    insta::assert_snapshot!(command_lines(&commands), @r"
    \x81\xabAcquireLock\x86\xa4lock\x82\xa4kind\xa4Lock\xa4name\xa6backup\xa2by\x82\xa7session\x03\xa5owner\xa7nightly\xa4mode\xa6Shared\xa5value\xa0\xa5waits\xc3\xaarequest_id\t
    \x81\xabAcquireLock\x86\xa4lock\x82\xa4kind\xa8Election\xa4name\xa6backup\xa2by\x82\xa7session\x03\xa5owner\xa0\xa4mode\xa9Exclusive\xa5value\xab10.0.0.1:80\xa5waits\xc3\xaarequest_id\t
    \x81\xaaLeaveQueue\x85\xa4lock\x82\xa4kind\xa4Lock\xa4name\xa6backup\xa2by\x82\xa7session\x03\xa5owner\xa1x\xaclast_request\t\xabif_acquired\xc3\xa7request\xc0
    \x81\xabReleaseLock\x84\xa4lock\x82\xa4kind\xa4Lock\xa4name\xa6backup\xadfencing_token\x07\xa2by\x82\xa7session\x03\xa5owner\xa1x\xa7request\x83\xa3key\xa1K\xa6digest\x92\x01\x02\xa4part\x00
    \x81\xabReleaseLock\x84\xa4lock\x82\xa4kind\xa8Election\xa4name\xa6backup\xadfencing_token\x07\xa2by\xc0\xa7request\xc0
    \x81\xa9BreakLock\x82\xa4lock\x82\xa4kind\xa4Lock\xa4name\xa6backup\xadfencing_token\x07
    ");
}

/// The encoded state has a lock with a shared holder and a waiter, and an election.
#[test]
fn the_bytes_of_locks_and_their_hash() {
    let mut catalog = Catalog::default();
    let stamp = Stamp { cluster_ms: 1_000, wall_ms: 1_700_000_000_000 };
    let open = || Command::OpenSession(OpenSession::default());
    let commands = [
        open(),
        open(),
        open(),
        lock_request(LockKind::Lock, "", Mode::Shared, ""),
        lock_request(LockKind::Lock, "x", Mode::Exclusive, ""),
        lock_request(LockKind::Election, "", Mode::Exclusive, "10.0.0.1:80"),
        lock_request(LockKind::Lock, "x", Mode::Exclusive, ""),
    ];
    for (revision, command) in (7..).zip(&commands) {
        catalog.apply(At { revision: Revision(revision), term: 2, stamp }, command.clone());
    }
    let of_locks =
        |record: &Record| matches!(record, Record::LockQueue { .. } | Record::LockRequest { .. });
    let records = catalog.records().filter(of_locks);
    insta::assert_snapshot!(lines_of(records), @r"
    \x81\xa9LockQueue\x82\xa4lock\x82\xa4kind\xa4Lock\xa4name\xa6backup\xa8revision\x0b
    \x81\xabLockRequest\x82\xa4lock\x82\xa4kind\xa4Lock\xa4name\xa6backup\xa5value\x86\xa2by\x82\xa7session\x03\xa5owner\xa0\xa4mode\xa6Shared\xa5value\xa0\xa5since\n\xadfencing_token\n\xaclast_request\t
    \x81\xabLockRequest\x82\xa4lock\x82\xa4kind\xa4Lock\xa4name\xa6backup\xa5value\x87\xa2by\x82\xa7session\x03\xa5owner\xa1x\xa4mode\xa9Exclusive\xa5value\xa0\xa5since\x0b\xadfencing_token\xc0\xaclast_request\t\xaais_retried\xc3
    \x81\xa9LockQueue\x82\xa4lock\x82\xa4kind\xa8Election\xa4name\xa6backup\xa8revision\x0c
    \x81\xabLockRequest\x82\xa4lock\x82\xa4kind\xa8Election\xa4name\xa6backup\xa5value\x86\xa2by\x82\xa7session\x03\xa5owner\xa0\xa4mode\xa9Exclusive\xa5value\xab10.0.0.1:80\xa5since\x0c\xadfencing_token\x0c\xaclast_request\t
    ");
    insta::assert_snapshot!(catalog.state_hash(), @"7220580695636146116");
}

#[test]
fn the_bytes_of_events_of_locks() {
    let lock_request = |fencing_token| {
        let mode = Mode::Shared;
        let value = "v".into();
        let since = Revision(7);
        let last_request = 9;
        Arc::new(LockRequest {
            by: by("x"),
            mode,
            value,
            since,
            fencing_token,
            last_request,
            is_retried: false,
        })
    };
    let ended = |reason| Event::LockRequestEnded {
        lock: lock(LockKind::Election),
        lock_request: lock_request(Some(Revision(8))),
        reason,
    };
    let events = [
        Event::LockRequestPut { lock: lock(LockKind::Lock), lock_request: lock_request(None) },
        ended(Reason::LockReleased),
        ended(Reason::LeftQueue),
    ];
    let lines: Vec<_> = events.iter().map(|e| by_position(e).escape_ascii().to_string()).collect();
    insta::assert_snapshot!(lines.join("\n"), @r"
    \x81\xaeLockRequestPut\x92\x92\xa4Lock\xa6backup\x96\x92\x03\xa1x\xa6Shared\xa1v\x07\xc0\t
    \x81\xb0LockRequestEnded\x93\x92\xa8Election\xa6backup\x96\x92\x03\xa1x\xa6Shared\xa1v\x07\x08\t\xacLockReleased
    \x81\xb0LockRequestEnded\x93\x92\xa8Election\xa6backup\x96\x92\x03\xa1x\xa6Shared\xa1v\x07\x08\t\xa9LeftQueue
    ");
}

/// Nodes of Roster 0.1 apply these, and so must all others until the cluster version is raised.
#[test]
fn the_limits_of_the_first_cluster_version() {
    insta::assert_snapshot!(format!("{:?}", StateLimits::of(1)), @"StateLimits { tokens: 1000, secrets_per_token: 2, shard_sets: 64, apps_with_metrics: 200, objects_per_token: 25000, bytes_per_token: 67108864, shard_sets_per_token: 16 }");
}
