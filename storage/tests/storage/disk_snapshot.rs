//! Tests of snapshots and the state machine: a snapshot is read back completely or rejected.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::{self, ThreadId};

use futures::stream;
use openraft::Membership;
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::storage::{RaftSnapshotBuilder, RaftStateMachine};
use openraft::type_config::TypeConfigExt;
use parking_lot::Mutex;
use roster_registry::access::SessionKey;
use roster_registry::binary::Binary;
use roster_registry::catalog::{Record, Restore, recomputed_hash};
use roster_registry::command::{
    Command, Condition, CoveredApps, Deregister, EncodedCommand, Profile, Proposal, PutRing,
    PutShardSet, Rebalance, Register, ShardSetConfig, Stamp,
};
use roster_registry::events::Change;
use roster_registry::names::{AppName, InstanceId, InstanceKey, Revision, ShardSetName};
use roster_registry::shards::scaling::ScalingPolicy;
use roster_registry::version::Version;
use roster_storage::disk::{
    Backup, Disk, DiskError, Incoming, LogOptions, SNAPSHOTS_DIR, SnapshotFile, StateMachine,
    read_stopped_node, write_backup,
};
use roster_storage::raft_types::{Entry, EntryPayload, LogId, PeerNode, TypeConfig};
use roster_storage::version::{AppliedState, Observer, Published};
use roster_storage::volume::FileSystem;
use twox_hash::XxHash64;

fn entry(index: u64, payload: EntryPayload) -> Entry {
    Entry { log_id: LogId::new_term_index(3, index), payload }
}

fn register(index: u64) -> Entry {
    let app = AppName::new("pay").expect("a name");
    let id = InstanceId::new(format!("i{index}")).expect("an id");
    let command = Command::Register(Register {
        key: InstanceKey::new(app, id),
        profile: Profile { payload: vec![index as u8; 300], ..Profile::default() }.into(),
        session: None,
        ttl_ms: None,
        takeover: false,
        create_app: Some(0),
        condition: Condition::Any,
    });
    proposed(index, &command)
}

fn proposed(index: u64, command: &Command) -> Entry {
    let command = EncodedCommand::new(command).expect("it is small");
    let stamp = Stamp { cluster_ms: index, wall_ms: 1_000_000 + index };
    entry(index, EntryPayload::Normal(Proposal { stamp, command }))
}

/// Returns entry `index` of a test log. The log has a ring with three workers that keep restarting,
/// and a shard set over instances that come and go.
fn work(index: u64) -> Entry {
    let app = |name: &str| AppName::new(name).expect("a name");
    let key = |name: &str, id: u64| {
        InstanceKey::new(app(name), InstanceId::new(format!("i{id}")).expect("an id"))
    };
    let register = |key| {
        // The shard set covers only instances with the metadata key `zone`. Every seventh
        // registration omits the key, which takes its instance out of the set.
        let zone = (!index.is_multiple_of(7)).then(|| ("zone".into(), "a".into()));
        let metadata = Arc::new(zone.into_iter().collect());
        let weight = 1 + (index % 3) as u16;
        Command::Register(Register {
            key,
            profile: Profile { weight, metadata, ..Profile::default() }.into(),
            session: None,
            ttl_ms: None,
            takeover: true,
            create_app: Some(0),
            condition: Condition::Any,
        })
    };
    let set: ShardSetName = "metrics".parse().expect("a name");
    let command = match index {
        ..5 => register(key("work", index % 3)),
        5 => Command::PutRing(PutRing {
            app: app("work"),
            seed: 7,
            replicas: 2,
            condition: Condition::Any,
        }),
        6 => Command::PutShardSet(PutShardSet {
            set,
            config: ShardSetConfig {
                shards: None,
                workers: app("work"),
                apps: CoveredApps::All,
                copies: 2,
                scaling: Some(ScalingPolicy {
                    shards_per_worker: 5,
                    min: 1,
                    max: 9,
                    cooldown_ms: 50,
                    load_per_worker: None,
                }),
                metadata: [("zone".into(), None)].into(),
                settings: Default::default(),
                weights: Default::default(),
            },
            condition: Condition::Any,
        }),
        7.. if index.is_multiple_of(5) => Command::Rebalance(Rebalance { sets: vec![set] }),
        7.. if index.is_multiple_of(11) => register(key("work", index % 3)),
        7.. if index.is_multiple_of(3) => Command::Deregister(Deregister {
            key: key("pay", index * 7 % 40),
            incarnation: None,
            by_operator: false,
            reason: Default::default(),
            condition: Condition::Any,
        }),
        7.. => register(key("pay", index % 40)),
    };
    proposed(index, &command)
}

fn membership(index: u64) -> Entry {
    let node = PeerNode { peer: "a:1".into(), api: "a:2".into(), disk_id: "d".into() };
    let membership =
        Membership::new(vec![[1].into()], std::collections::BTreeMap::from([(1, node)]))
            .expect("it is one");
    entry(index, EntryPayload::Membership(membership))
}

async fn apply(machine: &mut StateMachine, entries: Vec<Entry>) {
    let items = entries.into_iter().map(|entry| Ok((entry, None)));
    machine.apply(stream::iter(items)).await.expect("they are applied");
}

/// Returns a state machine with a membership and instances, applied up to log index `last`.
async fn filled(dir: &Path, last: u64) -> StateMachine {
    let mut machine = StateMachine::open(dir, Arc::new(())).expect("it opens");
    let mut entries = vec![membership(0), entry(1, EntryPayload::Blank)];
    entries.extend((2..=last).map(register));
    apply(&mut machine, entries).await;
    machine
}

async fn snapshot(machine: &mut StateMachine) -> SnapshotFile {
    let mut builder = machine.get_snapshot_builder().await;
    builder.build_snapshot().await.expect("it is written").snapshot
}

fn files(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).expect("a directory");
    let mut names: Vec<_> =
        entries.map(|e| e.expect("an entry").file_name().to_string_lossy().into_owned()).collect();
    names.sort();
    names
}

fn assert_same(a: &AppliedState, b: &AppliedState) {
    assert_eq!((a.applied, &a.membership), (b.applied, &b.membership));
    let a = &a.version;
    let b = &b.version;
    assert_eq!(a.revision(), b.revision());
    assert_eq!(a.catalog, b.catalog);
    assert_eq!(a.catalog.state_hash(), b.catalog.state_hash());
    assert_eq!(a.catalog.state_hash(), recomputed_hash(b.catalog.records()));
    assert!(a.catalog.hash_marks().eq(b.catalog.hash_marks()));
    assert_eq!((a.catalog.verify(), b.catalog.verify()), (Ok(()), Ok(())));
}

#[tokio::test]
async fn a_snapshot_restores_the_same_state_hash_and_log_position() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut machine = filled(dir.path(), 3000).await;
    let written = snapshot(&mut machine).await;
    assert_eq!(written.index(), 3000);
    assert_eq!(written.bytes, fs::metadata(&written.path).expect("a file").len());
    assert!(written.bytes > 1_000_000, "several blocks");
    let before = machine.published().state();
    let marks: Vec<_> = before.version.catalog.hash_marks().map(|(index, _)| index).collect();
    assert_eq!(marks, [0, 1024, 2048], "every kind of entry passes");
    let again = StateMachine::open(dir.path(), Arc::new(())).expect("it opens");
    assert_same(&before, &again.published().state());
    let newest = again.snapshots().newest().expect("one");
    assert_eq!(
        (newest.index(), newest.bytes, newest.checksum),
        (3000, written.bytes, written.checksum)
    );
}

/// The state does not depend on how entries are batched and when a node restarts.
#[tokio::test]
async fn rings_and_shard_sets_are_the_same_on_every_node_and_after_a_restart() {
    let dirs = [(); 3].map(|()| tempfile::tempdir().expect("a directory"));
    let [mut at_once, mut one_by_one, mut restarted] =
        [0, 1, 2].map(|n: usize| StateMachine::open(dirs[n].path(), Arc::new(())).expect("opens"));
    apply(&mut at_once, (2..400).map(work).collect()).await;
    for index in 2..400 {
        apply(&mut one_by_one, vec![work(index)]).await;
    }
    apply(&mut restarted, (2..218).map(work).collect()).await;
    snapshot(&mut restarted).await;
    let mut restarted = StateMachine::open(dirs[2].path(), Arc::new(())).expect("it opens");
    apply(&mut restarted, (218..400).map(work).collect()).await;

    let state = at_once.published().state();
    assert_same(&state, &one_by_one.published().state());
    assert_same(&state, &restarted.published().state());
    let set =
        state.version.catalog.shard_set(&"metrics".parse().expect("a name")).expect("it is there");
    let counts = set.table.counts();
    assert!(counts.assigned > 0 && counts.unassigned > 0 && counts.deleted > 0, "{counts:?}");
}

#[tokio::test]
async fn a_newer_snapshot_replaces_the_older_one_which_remains_readable_while_open() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut machine = filled(dir.path(), 10).await;
    let older = snapshot(&mut machine).await;
    apply(&mut machine, vec![register(11)]).await;
    let newer = snapshot(&mut machine).await;
    assert_eq!(files(dir.path()), ["snapshot-00000000000000000011.roster", SPARE]);
    assert_eq!(older.read().expect("it is whole").version.revision().0, 10);
    assert_eq!(newer.read().expect("it is whole").version.revision().0, 11);
}

#[tokio::test]
async fn damage_anywhere_in_a_snapshot_is_rejected() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = snapshot(&mut filled(dir.path(), 5).await).await.path;
    let whole = fs::read(&path).expect("a file");
    for at in 0..whole.len() {
        let mut bytes = whole.clone();
        bytes[at] ^= 0x10;
        assert_rejected(dir.path(), &path, &bytes, &format!("byte {at} flipped"));
    }
    for length in [0, 7, 11, 30, whole.len() / 2, whole.len() - 8, whole.len() - 1] {
        assert_rejected(dir.path(), &path, &whole[..length], &format!("cut to {length}"));
    }
    let mut longer = whole.clone();
    longer.push(0);
    assert_rejected(dir.path(), &path, &longer, "one byte more");
    fs::write(&path, &whole).expect("it is written");
    StateMachine::open(dir.path(), Arc::new(())).expect("the whole one opens");
}

/// A snapshot's blocks are decoded in parallel. The reader must still detect every block that is
/// damaged or out of place.
#[tokio::test]
async fn damage_in_any_block_of_a_large_snapshot_is_rejected() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = snapshot(&mut filled(dir.path(), 4000).await).await.path;
    let whole = fs::read(&path).expect("a file");
    for at in (0..whole.len()).step_by(100_003) {
        let mut bytes = whole.clone();
        bytes[at] ^= 1;
        assert_rejected(dir.path(), &path, &bytes, &format!("byte {at} flipped"));
        assert_rejected(dir.path(), &path, &whole[..at], &format!("cut to {at}"));
    }
    let (head, blocks) = split_blocks(&whole);
    assert!(blocks.len() > 5, "several blocks");
    let records = u64::from_be_bytes(whole[whole.len() - 16..][..8].try_into().expect("eight"));
    assert_eq!(join_blocks(&head, &blocks, records), whole, "splitting and joining is lossless");
    let wrong = |change: fn(&mut Vec<Vec<u8>>)| {
        let mut blocks = blocks.clone();
        change(&mut blocks);
        blocks
    };
    let less = wrong(|blocks| drop(blocks.remove(2)));
    let twice = wrong(|blocks| blocks.insert(2, blocks[2].clone()));
    let swapped = wrong(|blocks| blocks.swap(2, 3));
    let shortened = wrong(|blocks| {
        blocks[2].pop();
    });
    for (blocks, what) in [
        (&less, "a block is missing"),
        (&twice, "a block is there twice"),
        (&swapped, "two blocks are swapped"),
        (&shortened, "a record ends too early"),
    ] {
        assert_not_damaged(dir.path(), &path, &join_blocks(&head, blocks, records), what);
    }
    // Drop a block and lower the record count to match. The state hash still reveals the loss.
    let bytes = join_blocks(&head, &less, records - records_missing(&blocks, &less));
    assert_not_damaged(dir.path(), &path, &bytes, "a block is missing and not counted");
    fs::write(&path, join_blocks(&head, &blocks, records)).expect("it is written");
    StateMachine::open(dir.path(), Arc::new(())).expect("the whole one opens");
}

/// Restores a backup into a data directory, which writes the new cluster's first snapshot. Checks that
/// this snapshot contains the restored state, and returns it.
fn restored(backup: &Path, dir: &Path, began_after: Revision) -> SnapshotFile {
    let backup = Backup::open(backup).expect("it opens");
    let restore = Restore {
        began_after,
        session_key: SessionKey::new([7; 16]),
        keeps_tokens: true,
        grace_ms: None,
    };
    let members = [1, 2, 3].map(|id| (id, PeerNode::default())).into();
    let state = AppliedState::of_new_cluster(backup.restore(restore).expect("a state"), members);
    Disk::create(dir, state.clone(), Some((&backup, restore))).expect("it is written");
    let opened = SnapshotFile::open_newest(&dir.join(SNAPSHOTS_DIR), |_| {});
    let (snapshot, loaded) = opened.expect("it is read").expect("a snapshot");
    assert_same(&state, &loaded);
    assert_eq!(loaded.version.revision(), began_after);
    snapshot
}

#[tokio::test]
async fn the_first_snapshot_of_a_restored_cluster_has_its_state_and_can_be_restored_too() {
    let [earlier, first, second] = [(); 3].map(|()| tempfile::tempdir().expect("a directory"));
    let mut machine = filled(earlier.path(), 1).await;
    apply(&mut machine, (2..400).map(work).chain((400..3000).map(register)).collect()).await;
    let version = machine.published().load();
    let backup = earlier.path().join("backup");
    write_backup(fs::File::create(&backup).expect("a file"), &version).expect("it is written");

    let snapshot = restored(&backup, first.path(), Revision(10_000));
    let snapshot = restored(&snapshot.path, second.path(), Revision(20_000));
    let instances = snapshot.read().expect("it is read").version.catalog.instance_count();
    assert_eq!(instances, version.catalog.instance_count());
}

#[tokio::test]
async fn a_backup_of_a_later_version_is_verified_but_rejected_with_both_versions() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = snapshot(&mut filled(dir.path(), 5).await).await.path;
    let (head, blocks) = split_blocks(&fs::read(&path).expect("a file"));
    // The header ends with the cluster version and the writer.
    let cluster_version = head
        .windows(27)
        .rposition(|it| it[..16] == *b"\xafcluster_version" && it.ends_with(b"written_b"));
    let fields = &head[24..cluster_version.expect("it is there")];
    let writer = rmp_serde::to_vec_named(&Binary { version: "7.1.0".into(), cluster_version: 99 });
    let end =
        [b"\xafcluster_version\x63\xaawritten_by", &writer.expect("it is encoded")[..]].concat();
    let summary = Backup::summary_of(&path).expect("it has one");
    let least = rmp_serde::to_vec_named(&summary).expect("it is encoded");
    let least = [b"\x83\xa7summary", &least[..], &end].concat();
    for (format, header, why) in [
        (1_u32, [fields, &end].concat(), "the cluster version is 99"),
        (1, least.clone(), "missing field"),
        (2, least, "unsupported format version 2"),
    ] {
        let length = header.len() as u32;
        let checksum = XxHash64::oneshot(0, &header);
        let numbers = [&format.to_be_bytes()[..], &length.to_be_bytes(), &checksum.to_be_bytes()];
        let head = [&head[..8], &numbers.concat(), &header].concat();
        fs::write(&path, join_blocks(&head, &blocks, 0)).expect("it is written");
        assert_eq!(Backup::verify(&path).expect("it is intact"), summary);
        let rejected = Backup::open(&path).expect_err("it is rejected").to_string();
        for part in
            [why, "was written by Roster 7.1.0 (cluster version 99)", &Binary::this().to_string()]
        {
            assert!(rejected.contains(part) && !rejected.contains("damaged"), "{rejected}");
        }
    }
}

/// Returns the number of records in the block that is in `all` but not in `less`.
fn records_missing(all: &[Vec<u8>], less: &[Vec<u8>]) -> u64 {
    let missing = all.iter().find(|block| !less.contains(block)).expect("one is missing");
    let mut rest = missing.as_slice();
    let mut count = 0;
    while !rest.is_empty() {
        let _: Record = rmp_serde::from_read(&mut rest).expect("a record");
        count += 1;
    }
    count
}

/// Splits a file into its head (everything before the first block of records) and its blocks.
fn split_blocks(file: &[u8]) -> (Vec<u8>, Vec<Vec<u8>>) {
    let block_at = |at: usize| {
        let length = u32::from_be_bytes(file[at..at + 4].try_into().expect("four")) as usize;
        at + 12..at + 12 + length
    };
    let header = block_at(12);
    let mut blocks = Vec::new();
    let mut at = header.end;
    while file[at..at + 4] != [0; 4] {
        let block = block_at(at);
        at = block.end;
        blocks.push(file[block].to_vec());
    }
    (file[..header.end].to_vec(), blocks)
}

/// Builds a file from these blocks, with valid checksums.
fn join_blocks(head: &[u8], blocks: &[Vec<u8>], records: u64) -> Vec<u8> {
    let mut file = head.to_vec();
    for block in blocks {
        file.extend((block.len() as u32).to_be_bytes());
        file.extend(XxHash64::oneshot(0, block).to_be_bytes());
        file.extend(block);
    }
    file.extend([0; 4]);
    file.extend(records.to_be_bytes());
    let checksum = XxHash64::oneshot(0, &file);
    file.extend(checksum.to_be_bytes());
    file
}

/// Checks that a file with valid checksums is rejected as written by another version, not as
/// damaged.
fn assert_not_damaged(dir: &Path, path: &Path, bytes: &[u8], what: &str) {
    fs::write(path, bytes).expect("it is written");
    let error = StateMachine::open(dir, Arc::new(())).err();
    assert!(matches!(error, Some(DiskError::OtherVersion(_))), "{what}: {error:?}");
    assert_eq!(fs::read(path).expect("it stays"), bytes, "{what}");
}

fn assert_rejected(dir: &Path, path: &PathBuf, bytes: &[u8], what: &str) {
    fs::write(path, bytes).expect("it is written");
    match StateMachine::open(dir, Arc::new(())).err() {
        Some(DiskError::Damaged { path: named, .. }) => assert_eq!(named, *path, "{what}"),
        other => panic!("{what}: {other:?}"),
    }
    assert_eq!(fs::read(path).expect("it stays"), bytes, "{what}");
}

#[tokio::test]
async fn a_crash_before_the_rename_leaves_only_the_old_snapshot() {
    let dir = tempfile::tempdir().expect("a directory");
    let old = snapshot(&mut filled(dir.path(), 5).await).await;
    let bytes = fs::read(&old.path).expect("a file");
    fs::write(dir.path().join("snapshot-77.tmp"), &bytes[..bytes.len() / 2]).expect("rubbish");
    let machine = StateMachine::open(dir.path(), Arc::new(())).expect("it opens");
    assert_eq!(machine.published().load().revision().0, 5);
    assert_eq!(files(dir.path()), ["snapshot-00000000000000000005.roster"]);
}

#[tokio::test]
async fn a_crash_before_the_old_snapshot_is_renamed_leaves_the_new_one() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut machine = filled(dir.path(), 5).await;
    let old = snapshot(&mut machine).await;
    let old_bytes = fs::read(&old.path).expect("a file");
    apply(&mut machine, vec![register(6)]).await;
    snapshot(&mut machine).await;
    fs::write(&old.path, old_bytes).expect("it is back");
    let machine = StateMachine::open(dir.path(), Arc::new(())).expect("it opens");
    assert_eq!(machine.published().load().revision().0, 6);
    assert_eq!(files(dir.path()), ["snapshot-00000000000000000006.roster", SPARE]);
}

/// The file of the previous snapshot, retained so that the next snapshot can overwrite it.
const SPARE: &str = "snapshot.spare";

fn inode(path: &Path) -> u64 {
    fs::metadata(path).expect("a file").ino()
}

#[tokio::test]
async fn a_snapshot_overwrites_the_spare_file() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut machine = filled(dir.path(), 40).await;
    let first = snapshot(&mut machine).await;
    let room = inode(&first.path);
    let bytes = first.bytes;
    drop(first);
    apply(&mut machine, vec![register(41)]).await;
    let second = snapshot(&mut machine).await;
    let second_room = inode(&second.path);
    assert_eq!(inode(&dir.path().join(SPARE)), room);
    drop(second);
    // The third snapshot is smaller than the spare file that it overwrites.
    let leaving = (4..40).map(|id| leave(40 + id, id)).collect();
    apply(&mut machine, leaving).await;
    let third = snapshot(&mut machine).await;
    assert_eq!(inode(&third.path), room);
    assert!(third.bytes < bytes, "{} bytes", third.bytes);
    assert_eq!(fs::metadata(&third.path).expect("a file").len(), third.bytes);
    drop(third);
    // A restarted node also reuses the spare file.
    drop(machine);
    let mut machine = StateMachine::open(dir.path(), Arc::new(())).expect("it opens");
    apply(&mut machine, vec![register(90)]).await;
    assert_eq!(inode(&snapshot(&mut machine).await.path), second_room);
    let machine = StateMachine::open(dir.path(), Arc::new(())).expect("it opens");
    assert_eq!(machine.published().load().revision().0, 90);
}

#[tokio::test]
async fn a_snapshot_that_is_still_being_sent_is_not_overwritten() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut machine = filled(dir.path(), 20).await;
    let sent = snapshot(&mut machine).await;
    for index in 21..25 {
        apply(&mut machine, vec![register(index)]).await;
        snapshot(&mut machine).await;
    }
    assert_eq!(sent.read().expect("it is whole").version.revision().0, 20);
}

fn leave(index: u64, id: u64) -> Entry {
    let app = AppName::new("pay").expect("a name");
    let id = InstanceId::new(format!("i{id}")).expect("an id");
    proposed(
        index,
        &Command::Deregister(Deregister {
            key: InstanceKey::new(app, id),
            incarnation: None,
            by_operator: false,
            reason: Default::default(),
            condition: Condition::Any,
        }),
    )
}

#[tokio::test]
async fn a_snapshot_with_a_wrong_file_name_is_rejected() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = snapshot(&mut filled(dir.path(), 5).await).await.path;
    let wrong = dir.path().join("snapshot-00000000000000000009.roster");
    fs::rename(path, wrong).expect("it is renamed");
    assert!(StateMachine::open(dir.path(), Arc::new(())).is_err());
}

/// Sends a snapshot in pieces.
fn send(from: &SnapshotFile, to: &Path) -> Incoming {
    let mut incoming = Incoming::create(to).expect("it begins");
    let mut offset = 0;
    while offset < from.bytes {
        let piece = from.read_at(offset, 1000).expect("a piece");
        incoming.write(&piece).expect("it is taken");
        offset += piece.len() as u64;
    }
    assert!(from.read_at(offset, 1000).expect("nothing").is_empty());
    incoming
}

#[tokio::test]
async fn a_received_snapshot_is_installed_published_and_survives_a_restart() {
    let here = tempfile::tempdir().expect("one");
    let there = tempfile::tempdir().expect("two");
    let mut sender = filled(here.path(), 50).await;
    let sent = snapshot(&mut sender).await;
    let mut receiver = filled(there.path(), 3).await;
    snapshot(&mut receiver).await;
    let received = send(&sent, there.path()).finish(sent.bytes, sent.checksum).expect("all came");
    assert!(received.path.extension().is_some_and(|e| e == "tmp"), "not before it is installed");
    receiver.install_snapshot(&sent.meta, received).await.expect("it is installed");
    // The receiver may still be loading the snapshot. The next entry must nevertheless be applied
    // on top of it.
    for machine in [&mut sender, &mut receiver] {
        apply(machine, vec![register(51)]).await;
    }
    assert_same(&sender.published().state(), &receiver.published().state());
    assert_eq!(files(there.path()), ["snapshot-00000000000000000050.roster", SPARE]);
    let current = receiver.get_current_snapshot().await.expect("it can tell").expect("one");
    assert_eq!(current.snapshot.read().expect("it is whole").version.revision().0, 50);
    let again = StateMachine::open(there.path(), Arc::new(())).expect("it opens");
    assert_same(&sent.read().expect("it is whole"), &again.published().state());
}

#[tokio::test]
async fn a_received_snapshot_that_cannot_be_loaded_fails_the_next_snapshot() {
    let here = tempfile::tempdir().expect("one");
    let there = tempfile::tempdir().expect("two");
    let sent = snapshot(&mut filled(here.path(), 50).await).await;
    let mut receiver = filled(there.path(), 3).await;
    let received = send(&sent, there.path()).finish(sent.bytes, sent.checksum).expect("all came");
    received.file.set_len(sent.bytes / 2).expect("it is cut");
    receiver.install_snapshot(&sent.meta, received).await.expect("it is durable");
    let failed = receiver.get_snapshot_builder().await.build_snapshot().await;
    let why = failed.expect_err("the state is outdated").to_string();
    assert!(why.contains("is damaged") && why.contains("it ends too early"), "{why}");
    assert!(receiver.snapshots().newest().expect("the received one").is_damaged());
}

#[tokio::test]
async fn a_damaged_or_aborted_transfer_leaves_no_files() {
    let here = tempfile::tempdir().expect("one");
    let there = tempfile::tempdir().expect("two");
    let sent = snapshot(&mut filled(here.path(), 20).await).await;
    let error = send(&sent, there.path()).finish(sent.bytes, sent.checksum ^ 1).err();
    assert!(matches!(error, Some(DiskError::Transfer { .. })), "{error:?}");
    let error = send(&sent, there.path()).finish(sent.bytes + 1, sent.checksum).err();
    assert!(matches!(error, Some(DiskError::Transfer { .. })), "{error:?}");
    drop(send(&sent, there.path()));
    drop(send(&sent, there.path()).finish(sent.bytes, sent.checksum).expect("all came"));
    assert!(files(there.path()).is_empty(), "{:?}", files(there.path()));
}

/// Records each `Observer` call. For `applied`, also records the revision that readers could see.
#[derive(Default)]
struct Witness {
    published: Mutex<Option<Published>>,
    seen: Mutex<Vec<(u64, u64, Vec<u64>)>>,
}

impl Observer for Witness {
    fn applied(&self, version: &Arc<Version>, changes: &[Arc<Change>]) {
        let published = self.published.lock().as_ref().expect("it is set").load().revision().0;
        let at = changes.iter().map(|c| c.at.revision.0).collect();
        self.seen.lock().push((published, version.revision().0, at));
    }

    fn replaced(&self, version: &Arc<Version>) {
        self.seen.lock().push((0, version.revision().0, Vec::new()));
    }
}

/// Records the revision of each batch, and whether it was applied on the thread of the test.
struct Threads(ThreadId, Mutex<Vec<(u64, bool)>>);

impl Observer for Threads {
    fn applied(&self, version: &Arc<Version>, _: &[Arc<Change>]) {
        self.1.lock().push((version.revision().0, thread::current().id() == self.0));
    }

    fn replaced(&self, _: &Arc<Version>) {}
}

#[tokio::test]
async fn only_a_little_work_is_applied_on_the_callers_thread() {
    let dir = tempfile::tempdir().expect("a directory");
    let threads = Arc::new(Threads(thread::current().id(), Mutex::default()));
    let mut machine = StateMachine::open(dir.path(), threads.clone()).expect("it opens");
    let app = AppName::new("pay").expect("a name");
    let ring = PutRing { app, seed: 0, replicas: 1, condition: Condition::Any };
    apply(&mut machine, vec![membership(0), register(1), register(2)]).await;
    apply(&mut machine, (3..=300).map(register).collect()).await;
    apply(&mut machine, vec![register(301), proposed(302, &ring.into()), register(303)]).await;
    let batches = [(2, true), (300, false), (301, true), (302, false), (303, false)];
    assert_eq!(*threads.1.lock(), batches);
}

#[tokio::test]
async fn a_batch_is_published_once_and_before_the_observer_is_called() {
    let dir = tempfile::tempdir().expect("a directory");
    let witness = Arc::new(Witness::default());
    let mut machine = StateMachine::open(dir.path(), witness.clone()).expect("it opens");
    *witness.published.lock() = Some(machine.published());
    apply(&mut machine, (1..=513).map(register).collect()).await;
    let seen = witness.seen.lock();
    let expected = [(512, 512, (1..=512).collect::<Vec<_>>()), (513, 513, vec![513])];
    assert_eq!(*seen, expected);
}

#[tokio::test]
async fn a_batch_is_published_in_parts_if_each_entry_copies_a_large_ring() {
    let dir = tempfile::tempdir().expect("a directory");
    let witness = Arc::new(Witness::default());
    let mut machine = StateMachine::open(dir.path(), witness.clone()).expect("it opens");
    *witness.published.lock() = Some(machine.published());
    let app = AppName::new("work").expect("a name");
    let join = |index: u64| {
        let command = Command::Register(Register {
            key: InstanceKey::new(app.clone(), index.to_string().parse().expect("an id")),
            profile: Profile { weight: 1_024, ..Profile::default() }.into(),
            session: None,
            ttl_ms: None,
            takeover: false,
            create_app: Some(0),
            condition: Condition::Any,
        });
        proposed(index, &command)
    };
    let ring = PutRing { app: app.clone(), seed: 7, replicas: 1, condition: Condition::Any };
    let entries = [join(1), proposed(2, &Command::PutRing(ring))].into_iter();
    apply(&mut machine, entries.chain((3..=120).map(join)).collect()).await;
    let seen = witness.seen.lock();
    assert!(seen.len() >= 10, "the copies have 60 MiB, in {} parts", seen.len());
    assert!(seen.iter().flat_map(|(.., at)| at).copied().eq(1..=120));
}

#[tokio::test]
async fn a_purged_log_without_its_snapshot_is_rejected() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut disk = open(dir.path()).expect("it opens");
    apply(&mut disk.state_machine, vec![membership(0), register(1)]).await;
    let path = snapshot(&mut disk.state_machine).await.path;
    disk.log.purge(LogId::new_term_index(3, 1)).await.expect("it is purged");
    disk.log.wait_until_written().expect("it is written");
    drop(disk);
    drop(open(dir.path()).expect("it opens again"));
    fs::remove_file(&path).expect("it is removed");
    let error = open(dir.path()).err().expect("it must not open");
    assert!(matches!(error, DiskError::Missing { .. }), "{error}");
}

#[tokio::test]
async fn the_state_before_an_unreadable_entry_is_saved_only_on_request() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut disk = open(dir.path()).expect("it opens");
    let command = EncodedCommand::from_bytes(b"of an unknown format".to_vec().into());
    let unreadable = entry(3, EntryPayload::Normal(Proposal { stamp: Stamp::default(), command }));
    let entries = [membership(0), register(1), register(2), unreadable, register(4)];
    let (sender, written) = TypeConfig::oneshot();
    disk.log.append(entries, IOFlushed::signal(sender)).await.expect("it is appended");
    written.await.expect("a response").expect("it is durable");
    drop(disk);

    let advice = read_stopped_node(dir.path(), None).expect_err("it stops").to_string();
    assert!(
        advice.contains("revision 3 was written by")
            && advice.contains("is intact")
            && advice.contains("upgrades.md"),
        "{advice}"
    );
    let saved = read_stopped_node(dir.path(), Some(Revision(3))).expect("it is read");
    assert_eq!((saved.revision(), saved.catalog.instance_count()), (Revision(2), 2));
}

fn open(dir: &Path) -> Result<Disk, DiskError> {
    Disk::open(&FileSystem, dir, LogOptions::default(), Arc::new(()), None)
}
