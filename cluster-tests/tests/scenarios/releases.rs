//! The data of every release is archived in `cluster-tests/releases` and must stay readable forever
//! (invariant S24). If one of these tests fails, fix the code and not the data: see
//! docs/internals/formats.md.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use cluster_tests::client::Credentials;
use cluster_tests::cluster::{Cluster, READY_WITHIN, TOKEN};
use cluster_tests::faults::{copy_dir, files_in};
use cluster_tests::wait::until;
use roster_registry::catalog::{At, Record};
use roster_registry::command::{CLUSTER_VERSION, Command, EncodedCommand};
use roster_registry::events::{Change, Event, EventFilter, Kind};
use roster_registry::names::Revision;
use roster_storage::disk::{Backup, Disk, LOG_DIR, LogOptions};
use roster_storage::history::{History, HistoryLimits, Sizes};
use roster_storage::raft_types::EntryPayload;
use roster_storage::volume::{FileSystem, Volume};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tempfile::TempDir;

use crate::three_nodes;

/// The addresses with which the archived data directories joined their cluster.
const PEER: &str = "127.72.0.1:7500";
const API: &str = "127.72.0.1:7400";

/// Returns a copy of each release's directory, the oldest first.
fn releases() -> Vec<TempDir> {
    let all = files_in(&Path::new(env!("CARGO_MANIFEST_DIR")).join("releases"));
    let copy = |release: &PathBuf| {
        let name = release.file_name().expect("a version");
        let copy = TempDir::with_prefix(name).expect("a directory");
        copy_dir(release, copy.path());
        copy
    };
    let copies = Vec::from_iter(all.iter().filter(|path| path.is_dir()).map(copy));
    assert!(!copies.is_empty(), "no release is archived");
    copies
}

/// Returns the names of an enum's variants, taken from serde's error for an unknown variant.
fn variants<T: DeserializeOwned + Debug>() -> BTreeSet<String> {
    let error = serde_json::from_str::<T>(r#""?""#).expect_err("there is none").to_string();
    error.split('`').skip(3).step_by(2).map(String::from).collect()
}

fn variant(value: &impl Debug) -> String {
    format!("{value:?}").split(['(', ' ']).next().expect("a name").into()
}

fn stored_changes(node: &Path) -> Vec<Arc<Change>> {
    let unlimited = [HistoryLimits { bytes_max: u64::MAX, age_max_ms: u64::MAX }];
    let opened = History::open(&FileSystem, &node.join("history"), &unlimited, Sizes::default());
    let history = opened.expect("it opens").remove(0);
    let [(after, upto)] = history.covered_ranges()[..] else { panic!("{:?}", history.gaps()) };
    let all = EventFilter { kinds: Kind::VISIBLE.into_iter().collect(), ..EventFilter::all() };
    let (changes, reached) = history.after(after, &all, usize::MAX).expect("it is read");
    assert_eq!((reached, history.take_log_messages()), (upto, Vec::new()));
    changes
}

#[test]
fn every_archived_log_leads_from_its_snapshot_to_the_same_state_and_events() {
    for release in releases() {
        let node = release.path().join("node");
        let backup = Backup::open(&release.path().join("backup")).expect("it is intact");
        let expected = backup.read().expect("it is read");
        let changes = stored_changes(&node);
        let disk = Disk::open(&FileSystem, &node, LogOptions::default(), Arc::new(()), None);
        let first = disk.expect("it opens").state_machine.published().load();
        let (log, _) =
            FileSystem.open_log(&node.join(LOG_DIR), LogOptions::default()).expect("it opens");
        let mut catalog = first.catalog.clone();
        let mut seen = BTreeSet::new();
        let from = first.revision().0 + 1;
        let to = expected.revision().0 + 1;
        let read = log.read(from, to, &mut |entry| {
            let EntryPayload::Normal(proposal) = entry.payload else { return true };
            let revision = entry.log_id.index;
            let term = entry.log_id.committed_leader_id().term;
            let command = proposal.command.decode().expect("it is a command");
            let author = proposal.command.author().expect("it has one or none");
            // During an upgrade, nodes of that release must be able to read what this one writes.
            let again = match &author {
                Some(author) => EncodedCommand::by(&command, author),
                None => EncodedCommand::new(&command),
            };
            assert_eq!(again.expect("it is small").as_bytes(), proposal.command.as_bytes());
            assert!(command.cluster_version() <= backup.summary.cluster_version, "{command:?}");
            seen.insert(variant(&command));
            let at = At { revision: Revision(revision), term, stamp: proposal.stamp };
            let (_, events) = catalog.apply_by(at, command, author.as_ref());
            let stored = changes.iter().find(|change| change.at == at);
            let stored = stored.map_or(&[][..], |change| &change.events);
            assert_eq!(Vec::from_iter(events.into_iter().filter(Event::is_visible)), stored);
            true
        });
        read.expect("it is read");
        assert_eq!(catalog.for_backup().state_hash(), expected.catalog.state_hash());

        if backup.summary.cluster_version == CLUSTER_VERSION {
            assert_eq!(seen, variants::<Command>(), "the archived commands");
            let records = first.catalog.records().chain(expected.catalog.records());
            let records = BTreeSet::from_iter(records.map(|record| variant(&record)));
            assert_eq!(records, variants::<Record>(), "the archived records");
            let events = changes.iter().flat_map(|change| &change.events).map(variant);
            let unstored = ["SessionPut", "SessionEnded"].map(String::from);
            assert_eq!(BTreeSet::from_iter(events.chain(unstored)), variants::<Event>());
        }
    }
}

/// Returns whether `response` contains everything in `archived`. Additional fields are allowed.
fn has_all_of(archived: &Value, response: &Value) -> bool {
    match (archived, response) {
        (Value::Object(archived), _) => {
            archived.iter().all(|(name, it)| has_all_of(it, &response[name]))
        }
        (Value::Array(archived), Value::Array(items)) => {
            archived.len() == items.len()
                && archived.iter().zip(items).all(|(a, b)| has_all_of(a, b))
        }
        _ => archived == response,
    }
}

async fn started_with(release: &TempDir) -> Cluster {
    let plan = three_nodes().nodes(1).set("--advertise-peer", PEER).set("--advertise-api", API);
    let mut cluster = plan.prepare();
    copy_dir(&release.path().join("node"), cluster.data_dir(1));
    cluster.start_with_setting(1, "--cluster", &format!("1={PEER}"));
    cluster.ready().await;
    cluster
}

#[tokio::test]
async fn a_node_starts_with_every_archived_directory_and_responds_as_that_release_did() {
    for release in releases() {
        let cluster = started_with(&release).await;
        let archived = fs::read(release.path().join("responses.json")).expect("a file");
        let archived: serde_json::Map<_, _> = serde_json::from_slice(&archived).expect("JSON");
        for (path, mut archived) in archived {
            let response = cluster.client().at(1).get(&path).await.expect("a response").json();
            archived["revision"] = response["revision"].clone();
            assert!(has_all_of(&archived, &response), "{path}: {archived} has become {response}");
        }
    }
}

#[tokio::test]
async fn before_the_upgrade_an_agent_leaves_its_checks_out_and_keys_are_rejected() {
    let first_release = releases().remove(0);
    let cluster = started_with(&first_release).await;
    let file = cluster.dir().join("agent.toml");
    let check = format!("{{ tcp = \"{}\" }}", cluster.api(1));
    fs::write(&file, format!("[[service]]\nname = \"checked\"\nport = 80\ncheck = [{check}]"))
        .expect("it is written");
    let agent = cluster.spawn(&["agent", "--no-listen", &format!("--file={}", file.display())]);
    let client = cluster.client();
    until("the service is up", READY_WITHIN, async || {
        let listed = client.at(1).list("checked").await.map_err(|_| agent.log())?.1;
        let states = Vec::from_iter(listed.iter().map(|it| it.state.as_str()));
        if states == ["up"] { Ok(()) } else { Err(format!("{states:?}")) }
    })
    .await;
    assert!(agent.log().contains("leaving out the named checks"), "{}", agent.log());

    let early = client.at(1).put("/v1/keys/a", &1).await.expect_err("it is too early");
    assert!(early.problem().detail.contains("`roster cluster upgrade`"), "{early:?}");
    let upgraded = cluster.run(&["cluster", "upgrade"]).await;
    assert!(upgraded.status.success(), "{upgraded:?}");
    client.at(1).put("/v1/keys/a", &1).await.expect("it is written");
}

#[tokio::test]
async fn every_archived_backup_is_restored() {
    for release in releases() {
        let file = release.path().join("backup");
        let mut cluster = three_nodes().nodes(1).set("--restore", file.display()).prepare();
        let checked = cluster.run(&["backup", "check", file.to_str().expect("UTF-8")]).await;
        assert!(checked.status.success(), "{checked:?}");
        cluster.start_all();
        cluster.ready().await;
        let (_, listed) = cluster.client().at(1).list("pay-a").await.expect("listed");
        assert_eq!(Vec::from_iter(listed.iter().map(|it| it.id.as_str())), ["a", "b", "c", "d"]);
    }
}

#[tokio::test]
async fn an_agent_starts_with_every_archived_directory_and_registers_its_own_and_tenant_services() {
    for release in releases() {
        let mut cluster = three_nodes().nodes(1).prepare();
        let certs = cluster.create_certificates("certs", &[]);
        cluster.use_credentials(Credentials { ca_file: certs.join("ca.crt"), token: TOKEN.into() });
        cluster.start(1, &["--certs", &certs.join("1").to_string_lossy()]);
        cluster.ready().await;
        cluster.create_token(1).await;
        let dir = format!("--data-dir={}", release.path().join("agent").display());
        let agent = cluster.spawn(&["agent", "--listen=0.0.0.0:0", &dir]);
        for app in ["web", "tenant"] {
            until("its service is registered", READY_WITHIN, async || {
                let listed = cluster.client().at(1).list(app).await.map_err(|_| agent.log())?.1;
                let listed = Vec::from_iter(listed.iter().map(|it| (it.port, it.state.as_str())));
                if listed == [(80, "maintenance")] { Ok(()) } else { Err(format!("{listed:?}")) }
            })
            .await;
        }
        assert!(!agent.log().contains("starting without it"), "{}", agent.log());
    }
}
