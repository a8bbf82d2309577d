//! Tests of the catalogue as scripts. Each `tests/scripts/*.script` begins with a comment that says
//! what it shows. Its blocks contain commands, `---`, and their effects.
//!
//! Each command is applied as the next log entry; revisions begin at 1. Only `tick` advances the
//! time. The commands are described in `scripts/actions.rs`, the effects in `scripts/effects.rs`.
//! After every entry, both the catalogue and a copy loaded from its snapshot must pass `verify`.
//!
//! `cargo xtask scripts` writes the actual effects to the files.

mod actions;
mod effects;

use std::fmt::Write;
use std::fs;
use std::path::{Path, PathBuf};

use roster_registry::access::{Author, SessionKey};
use roster_registry::catalog::{
    At, Catalog, CatalogBuilder, HashedRecords, Inconsistent, Restore, Restorer,
};
use roster_registry::command::{Command, Stamp};
use roster_registry::names::{Revision, TokenName};

use actions::{Action, parse};

#[test]
fn every_script_shows_the_actual_effects() {
    let files = script_files();
    assert!(!files.is_empty(), "no scripts found");
    let failed: Vec<String> = files.iter().filter_map(|file| failure_of(file)).collect();
    assert!(failed.is_empty(), "{}", failed.join("\n"));
}

fn script_files() -> Vec<PathBuf> {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/scripts");
    let entries = fs::read_dir(dir).expect("tests/scripts is there");
    let mut files: Vec<_> = entries.map(|entry| entry.expect("readable").path()).collect();
    files.retain(|file| file.extension().is_some_and(|e| e == "script"));
    files.sort();
    files
}

/// Runs a script and returns the differences, or updates the file if `UPDATE_SCRIPTS=1` is set.
fn failure_of(file: &Path) -> Option<String> {
    let expected = fs::read_to_string(file).expect("readable");
    let actual = run(&expected).unwrap_or_else(|e| panic!("{}: {e}", file.display()));
    if actual == expected {
        return None;
    }
    if updates() {
        fs::write(file, actual).expect("writable");
        return None;
    }
    Some(format!("{}:\n{}", file.display(), difference(&expected, &actual)))
}

#[expect(clippy::disallowed_methods, reason = "affects only the test, not the state")]
fn updates() -> bool {
    std::env::var("UPDATE_SCRIPTS").is_ok_and(|value| value == "1")
}

/// Runs a script. Returns its text, with the expected output after each `---` replaced by the
/// actual output.
fn run(script: &str) -> Result<String, String> {
    let mut world = World { term: 1, ..World::default() };
    let mut blocks = Vec::new();
    for block in script.split("\n\n").map(str::trim).filter(|block| !block.is_empty()) {
        let actions = block.split("\n---").next().unwrap_or_default();
        if actions.lines().all(|line| line.starts_with('#')) {
            blocks.push(actions.to_string());
            continue;
        }
        let mut effects = String::new();
        for action in parse(actions)? {
            world.play(action, &mut effects)?;
        }
        blocks.push(format!("{actions}\n---\n{}", effects.trim_end()));
    }
    Ok(blocks.join("\n\n") + "\n")
}

#[derive(Default)]
struct World {
    catalog: Catalog,
    at: At,
    term: u64,
    author: Option<TokenName>,
}

impl World {
    fn play(&mut self, action: Action, effects: &mut String) -> Result<(), String> {
        match action {
            Action::Term(term) => self.term = term,
            Action::Author(author) => self.author = author,
            Action::ShowHost(host) => effects.push_str(&effects::format_host(&self.catalog, &host)),
            Action::ShowKeys(range) => {
                effects.push_str(&effects::format_keys(&self.catalog, range));
            }
            Action::WallClock(wall_ms) => self.at.stamp.wall_ms = wall_ms,
            Action::Restore(began_after) => {
                let backup = HashedRecords::new(self.catalog.for_backup().records().collect());
                let session_key = SessionKey::new([0; 16]);
                let mut restorer = Restorer::new(Restore {
                    began_after,
                    session_key,
                    keeps_tokens: true,
                    grace_ms: None,
                });
                let restored = restorer.add_all(backup).and_then(|()| restorer.finish());
                self.catalog = restored.map_err(|e| e.to_string())?;
                self.at.revision = began_after;
                let _ = writeln!(effects, "restored state_hash={:016x}", self.catalog.state_hash());
            }
            Action::Show => effects.push_str(&effects::format_catalog(&self.catalog)),
            Action::ShowShardSets => effects.push_str(&effects::format_shard_sets(&self.catalog)),
            Action::ShowLocks => effects.push_str(&effects::format_locks(&self.catalog)),
            Action::ShowDates => effects.push_str(&effects::format_dates(&self.catalog)),
            Action::ShowPreserved => effects.push_str(&effects::format_preserved(&self.catalog)),
            Action::Command(command) => return self.apply(&command, self.at.stamp, effects),
            Action::Tick(by) => {
                let cluster_ms = self.at.stamp.cluster_ms.saturating_add_signed(by);
                let stamp = Stamp { cluster_ms, wall_ms: cluster_ms };
                return self.apply(&Command::Tick, stamp, effects);
            }
        }
        Ok(())
    }

    fn apply(
        &mut self,
        command: &Command,
        stamp: Stamp,
        effects: &mut String,
    ) -> Result<(), String> {
        let revision = Revision(self.at.revision.0 + 1);
        self.at = At { revision, term: self.term, stamp };
        let mut command = command.clone();
        if let Command::AcquireLock(c) = &mut command {
            // The request id is the revision, so that scripts can name a lock request by it.
            c.request_id = revision.0;
        }
        let author = self.author.clone().map(|name| Author { name, known_at: revision });
        let (outcome, events) = self.catalog.apply_by(self.at, command.clone(), author.as_ref());
        self.catalog.verify().map_err(|e| format!("r{revision}, {command:?}: {e}"))?;
        let loaded = loaded(&self.catalog).and_then(|catalog| catalog.verify());
        loaded.map_err(|e| format!("r{revision}, {command:?}, loaded from a snapshot: {e}"))?;
        let _ =
            write!(effects, "r{revision} {}", effects::format_result(revision, &outcome, &events));
        Ok(())
    }
}

/// Returns the catalogue as a node loads it from a snapshot.
fn loaded(catalog: &Catalog) -> Result<Catalog, Inconsistent> {
    let mut builder = CatalogBuilder::default();
    catalog.records().try_for_each(|record| builder.add(record))?;
    Ok(builder.finish())
}

/// Returns the lines that differ, with their line numbers.
fn difference(expected: &str, actual: &str) -> String {
    let expected: Vec<_> = expected.lines().collect();
    let actual: Vec<_> = actual.lines().collect();
    let mut text = String::new();
    for line in 0..expected.len().max(actual.len()) {
        let e = expected.get(line).unwrap_or(&"");
        let a = actual.get(line).unwrap_or(&"");
        if e != a {
            let _ = writeln!(text, "  line {}\n    expected: {e}\n    actual:   {a}", line + 1);
        }
    }
    text
}
