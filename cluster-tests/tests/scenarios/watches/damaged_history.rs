//! A deleted or damaged event history: the node starts, logs a warning, and never skips events.

use std::fs::{self, OpenOptions};
use std::path::{Path, PathBuf};

use cluster_tests::cluster::{Cluster, Plan, READY_WITHIN};
use cluster_tests::faults::{files_in, flip_a_bit};
use cluster_tests::seed::Seed;
use cluster_tests::wait::until;
use cluster_tests::watch::WatchHistory;

use super::{reference, register, resume_from_each_revision, written_to_history};
use crate::{newest_snapshot, three_nodes};

/// Number of changes that a test makes in a row. A node keeps fewer in memory
/// (`--watch-cache-size`), so watches have to read the older ones from disk.
const CHANGES: usize = 120;

/// An offset in the history's file that lies within the first batch of changes.
const WITHIN_FIRST_WRITE: usize = 150;

fn little_in_memory() -> Plan {
    three_nodes().set("--watch-cache-size", 64).snapshot_every(40)
}

fn history_of(cluster: &Cluster, node: u64) -> PathBuf {
    cluster.data_dir(node).join("history")
}

#[tokio::test]
async fn watches_resume_from_the_history_on_disk_even_after_a_restart() {
    let mut cluster = little_in_memory().start().await;
    let client = cluster.client();
    let watch_history = WatchHistory::new();
    let (writer, followers) = cluster.leader_and_followers().await;
    let reference = reference(&client, writer, &watch_history).await;
    let mut first = 0;
    let mut last = 0;
    for i in 0..CHANGES {
        last = register(&client, writer, "pay", &format!("i{}", i % 9)).await;
        first = if i == 0 { last } else { first };
        if i % 32 == 31 {
            for node in [followers[0], writer] {
                written_to_history(&client, node, last).await;
            }
        }
    }
    reference.ends_at(last).await;
    cluster.converged().await;
    for node in [followers[0], writer] {
        let rejected = resume_from_each_revision(&client, node, first..=last, &watch_history).await;
        assert_eq!(rejected, 0, "node {node}");
    }
    cluster.stop(followers[0]).await;
    cluster.start(followers[0], &[]);
    cluster.ready().await;
    let rejected =
        resume_from_each_revision(&client, followers[0], first..=last, &watch_history).await;
    assert_eq!(rejected, 0, "after the restart");
    watch_history.check();
}

#[tokio::test]
async fn a_damaged_history_neither_stops_a_node_nor_hides_events() {
    let mut seed = Seed::from_env("a_damaged_history");
    let mut cluster = little_in_memory().start().await;
    let client = cluster.client();
    let watch_history = WatchHistory::new();
    let (writer, followers) = cluster.leader_and_followers().await;
    let victim = followers[0];
    let reference = reference(&client, writer, &watch_history).await;
    let mut last = 0;
    for damage in ["deleted", "first write flipped", "emptied", "flipped", "cut"] {
        let first = register(&client, writer, "pay", damage).await;
        for i in 0..CHANGES {
            last = register(&client, writer, "pay", &format!("i{}", i % 9)).await;
        }
        cluster.converged().await;
        // A starting node writes the changes after its snapshot to the history again.
        until("a snapshot has half of the changes", READY_WITHIN, async || {
            let newest = newest_snapshot(&cluster.data_dir(victim).join("snapshots"));
            if newest > Some(first.midpoint(last)) { Ok(()) } else { Err(format!("{newest:?}")) }
        })
        .await;
        cluster.stop(victim).await;
        do_damage(&history_of(&cluster, victim), damage, &mut seed);
        cluster.start(victim, &[]);
        cluster.ready().await;
        let rejected =
            resume_from_each_revision(&client, victim, first..=last, &watch_history).await;
        println!("{damage}: {rejected} of {} revisions rejected", last - first + 1);
        let log = cluster.last_log(victim);
        let warnings: Vec<_> = log.lines().filter(|line| warns_about_history(line)).collect();
        warnings.iter().for_each(|line| println!("  {line}"));
        assert!(rejected == 0 || !warnings.is_empty(), "{damage}: no warning in the log");
        if !matches!(damage, "flipped" | "cut") {
            assert!(rejected > CHANGES / 4, "{damage}: only {rejected} requests were rejected");
        }
    }
    reference.ends_at(last).await;
    watch_history.check();
}

fn do_damage(history: &Path, damage: &str, seed: &mut Seed) {
    if damage == "deleted" {
        return fs::remove_dir_all(history).expect("it goes");
    }
    let files = files_in(history).into_iter().filter(|file| file.is_file());
    let largest = files.max_by_key(|file| length(file)).expect("a file");
    let cut_to = |bytes: u64| {
        let file = OpenOptions::new().write(true).open(&largest).expect("it can be opened");
        file.set_len(bytes).expect("it can be cut");
    };
    let anywhere = seed.below(written(&largest));
    match damage {
        // sled takes the damage for the end of its log, and opens without an error and without data.
        "first write flipped" => flip_a_bit(&largest, WITHIN_FIRST_WRITE),
        "emptied" => cut_to(0),
        "flipped" => flip_a_bit(&largest, anywhere),
        _ => cut_to(anywhere as u64),
    }
}

fn length(file: &Path) -> u64 {
    fs::metadata(file).expect("its length").len()
}

/// Returns the length of the written part of a preallocated file.
fn written(file: &Path) -> usize {
    let bytes = fs::read(file).expect("it can be read");
    bytes.iter().rposition(|byte| *byte != 0).map_or(1, |last| last + 1)
}

fn warns_about_history(line: &str) -> bool {
    let line: serde_json::Value = serde_json::from_str(line).unwrap_or_default();
    let warns = line["level"] == "WARN" || line["level"] == "ERROR";
    warns && line["message"].as_str().is_some_and(|message| message.contains("history"))
}
