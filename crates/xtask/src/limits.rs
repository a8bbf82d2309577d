//! Keeps docs/reference/limits.md current.
//!
//! `crates/xtask/limits.txt` records the definition of each limit of nodes and agents, as it was when
//! someone last compared it with that page. A limit is a constant that the page names, or whose name
//! contains `_MAX`. Those that the page omits are internal: no user can reach them.

use std::collections::BTreeSet;
use std::path::Path;
use std::{env, fs};

use crate::run::root;

const PAGE: &str = "docs/reference/limits.md";
const RECORD: &str = "crates/xtask/limits.txt";

/// The source of nodes and agents. Agents call the nodes with the Rust client.
const SOURCES: [&str; 11] = [
    "api/src",
    "clients/rust/src",
    "crates/agent/src",
    "crates/compat/src",
    "crates/logging/src",
    "crates/registry/src",
    "crates/server/src",
    "crates/types/src",
    "crates/util/src",
    "crates/wire/src",
    "storage/src",
];

/// A constant's file, relative to the repository, and its name.
type Constant = (String, String);

/// Returns the constants that the page names. The last cell of a row lists them, each group followed
/// by the file that defines it.
fn on_page() -> BTreeSet<Constant> {
    let page = fs::read_to_string(root().join(PAGE)).expect(PAGE);
    let mut constants = BTreeSet::new();
    for row in page.lines().filter(|line| line.ends_with(".rs` |")) {
        let cell = row.rsplit('|').nth(1).expect("a cell");
        let mut file = "";
        for word in cell.rsplit('`').skip(1).step_by(2) {
            if word.ends_with(".rs") {
                file = word;
            } else {
                constants.insert((file.into(), word.into()));
            }
        }
    }
    constants
}

/// Returns the constants in a file or directory, each with its value as written.
fn definitions(path: &Path) -> Vec<(Constant, String)> {
    if let Ok(entries) = fs::read_dir(root().join(path)) {
        return entries.flatten().flat_map(|it| definitions(&path.join(it.file_name()))).collect();
    }
    let source = fs::read_to_string(root().join(path)).unwrap_or_default();
    let code = source.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
    let definition = |text: &str| {
        let (name, rest) = text.split_once(':')?;
        let (value, _) = rest.split_once('=')?.1.split_once(";\n")?;
        let value = Vec::from_iter(value.split_whitespace()).join(" ");
        let is_name =
            name.chars().all(|it| it.is_ascii_uppercase() || it.is_ascii_digit() || it == '_');
        is_name.then(|| ((path.display().to_string(), name.to_owned()), value))
    };
    code.split("const ").skip(1).filter_map(definition).collect()
}

#[test]
fn every_limit_on_the_reference_page_is_in_the_source() {
    let constants = on_page();
    assert!(!constants.is_empty(), "{PAGE} names no constant");
    for constant in constants {
        let is_defined = definitions(Path::new(&constant.0)).iter().any(|(it, _)| *it == constant);
        assert!(is_defined, "{PAGE} names {constant:?}, which does not exist");
    }
}

#[test]
fn no_limit_changes_without_a_look_at_the_reference_page() {
    let on_page = on_page();
    let mut lines = BTreeSet::new();
    for (constant, value) in SOURCES.iter().flat_map(|it| definitions(Path::new(it))) {
        let kind = if on_page.contains(&constant) { "listed" } else { "internal" };
        if kind == "listed" || constant.1.contains("_MAX") {
            lines.insert(format!("{} {kind} {} = {value}\n", constant.0, constant.1));
        }
    }
    if env::var_os("WRITE_LIMITS").is_some() {
        fs::write(root().join(RECORD), String::from_iter(lines.clone())).expect(RECORD);
    }
    let recorded = fs::read_to_string(root().join(RECORD)).expect(RECORD);
    let recorded = BTreeSet::from_iter(recorded.split_inclusive('\n').map(str::to_owned));
    let gone = recorded.difference(&lines).map(|line| format!("- {line}"));
    let changes: String =
        gone.chain(lines.difference(&recorded).map(|line| format!("+ {line}"))).collect();
    assert!(
        changes.is_empty(),
        "limits have changed; update {PAGE}, then run `cargo xtask limits`\n{changes}"
    );
}
