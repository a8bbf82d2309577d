//! Checks that the formats of stored data and of messages between nodes change only when the
//! cluster version is raised (see docs/internals/formats.md).
//!
//! `crates/xtask/formats/version-N.txt` records the types that make up these formats, one
//! definition per line, as they were when cluster version N was introduced. The definitions are
//! read from the source code, so a change to any field is detected even if no test uses that field.

use std::collections::BTreeSet;
use std::path::Path;
use std::{env, fs};

use crate::run::root;

/// Source files and directories whose serializable types are all written to disk or sent between
/// nodes.
const STORED_OR_SENT: [&str; 13] = [
    "crates/types/src/health.rs",
    "crates/types/src/names.rs",
    "crates/registry/src",
    "storage/src",
    "crates/server/src/disk",
    "crates/server/src/leader",
    "crates/server/src/leases",
    "crates/server/src/listen",
    "crates/server/src/node",
    "crates/server/src/raft",
    "crates/server/src/replica",
    "api/src/registry.rs",
    "api/src/subscribers.rs",
];

/// Additional source files and directories to search for type definitions. A type defined there is
/// checked for format changes only if a stored or transmitted type refers to it.
const MAY_BE_PARTS: [&str; 5] = [
    "crates/types/src",
    "crates/wire/src",
    "api/src/subscribers",
    "crates/server/src/config",
    "crates/server/src/watch",
];

/// Prefixes that identify additional definitions to check. These definitions affect a storage or
/// wire format even though they do not derive a serde trait.
const PREFIXES: [&str; 10] = [
    "type ",
    "commands! {",
    "impl Serialize for ",
    "mod path {",
    "mod header {",
    "mod kind {",
    "mod encoded {",
    "const FROM:",
    "const FORMAT",
    "const HASH_SCHEMA",
];

/// A definition from the source code, reduced to one line and stripped of everything that does not
/// affect its encoding.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Item {
    name: String,
    text: String,
}

#[test]
fn what_nodes_store_and_send_changes_only_with_the_cluster_version() {
    let commands =
        fs::read_to_string(root().join("crates/registry/src/command.rs")).expect("a file");
    let version =
        commands.lines().find_map(|it| it.strip_prefix("pub const CLUSTER_VERSION: u32 = "));
    let version = version.expect("CLUSTER_VERSION is defined").trim_end_matches(';');
    let file = format!("crates/xtask/formats/version-{version}.txt");
    let (aliases, roots) = read(&STORED_OR_SENT).into_iter().partition(Item::is_alias);
    let now = with_parts(roots, [aliases, read(&MAY_BE_PARTS)].concat());
    let limits = limits_of_the_state();
    let now = now.iter().map(|item| &item.text).chain(&limits);
    let now = BTreeSet::from_iter(now.map(String::as_str));
    if env::var_os("WRITE_FORMATS").is_some() && !root().join(&file).exists() {
        let lines: String = now.iter().map(|line| format!("{line}\n")).collect();
        fs::write(root().join(&file), lines).expect("it is written");
    }
    let pinned = fs::read_to_string(root().join(&file));
    let pinned = pinned.unwrap_or_else(|e| panic!("{file}: {e}; `cargo xtask formats` writes it"));
    let pinned = BTreeSet::from_iter(pinned.lines());
    let gone = pinned.difference(&now).map(|line| format!("- {line}\n"));
    let changes: String =
        gone.chain(now.difference(&pinned).map(|line| format!("+ {line}\n"))).collect();
    assert!(
        changes.is_empty(),
        "the stored or transmitted formats differ from those of cluster version {version}; raise \
         the cluster version, see docs/internals/formats.md\n{changes}"
    );
}

#[test]
fn every_part_of_a_command_rejects_unknown_fields() {
    let all = read(&["crates/registry/src", "crates/types/src"]);
    let list = all.iter().find(|item| item.text.starts_with("commands!")).expect("the commands");
    let commands = list.text.split(" -> ").filter_map(|before| before.rsplit(' ').next());
    let commands = BTreeSet::from_iter(commands);
    let (commands, others): (Vec<_>, _) =
        all.iter().cloned().partition(|item| commands.contains(item.name.as_str()));
    assert!(commands.len() > 30, "only {} commands were found", commands.len());
    for Item { name, text } in with_parts(commands, others) {
        let has_fields =
            text.contains(": ") && !text.starts_with("impl") && !text.contains("try_from");
        assert!(
            !has_fields || text.contains("deny_unknown_fields"),
            "S24: {name} needs #[serde(deny_unknown_fields)]"
        );
    }
}

impl Item {
    fn is_alias(&self) -> bool {
        self.text.starts_with("type ") && !self.name.ends_with("Head")
    }
}

/// Returns `items` together with all definitions from `others` that they refer to, directly or
/// indirectly.
fn with_parts(mut items: Vec<Item>, mut others: Vec<Item>) -> Vec<Item> {
    let mut next = 0;
    while let Some(Item { text, .. }) = items.get(next).cloned() {
        let mut named = mentioned(&text);
        named.retain(|name| items.iter().all(|item| item.name != *name));
        items.extend(others.extract_if(.., |other| named.contains(other.name.as_str())));
        next += 1;
    }
    items
}

/// Returns the identifiers that occur in a definition, except the names of fields and variants.
fn mentioned(text: &str) -> BTreeSet<&str> {
    let mut found = BTreeSet::new();
    let mut depth = 0;
    let mut begins = false;
    for piece in text.split(' ') {
        found.extend(words(piece).skip(usize::from(begins && depth == 0)));
        depth += piece.matches(['(', '<']).count();
        depth = depth.saturating_sub(piece.matches([')', '>']).count());
        begins = piece.ends_with(['{', ',']);
    }
    found
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_alphanumeric() && c != '_').filter(|word| !word.is_empty())
}

/// Returns the definitions of the limit constants that the state machine uses. These limits are
/// checked along with the formats, because nodes with different limits would disagree about which
/// commands to reject.
fn limits_of_the_state() -> Vec<String> {
    let code = sources(&root().join("crates/registry/src")).concat();
    let used = BTreeSet::from_iter(words(&code));
    let limits = sources(&root().join("crates/types/src/limits.rs")).concat();
    let limits = limits.lines().filter_map(|line| line.strip_prefix("pub "));
    let is_used = |line: &&str| words(line).nth(1).is_some_and(|name| used.contains(name));
    limits.filter(|line| line.starts_with("const ")).filter(is_used).map(String::from).collect()
}

fn read(paths: &[&str]) -> Vec<Item> {
    let sources = paths.iter().flat_map(|path| sources(&root().join(path)));
    sources.flat_map(|source| items(&source)).collect()
}

/// Reads a file, or all files in a directory.
fn sources(path: &Path) -> Vec<String> {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().flat_map(|entry| sources(&entry.path())).collect(),
        Err(_) => vec![fs::read_to_string(path).expect("a file or a directory")],
    }
}

/// Extracts the definitions from Rust source code, which must be formatted with rustfmt.
fn items(source: &str) -> Vec<Item> {
    let code = source.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
    let lines = code
        .lines()
        .filter(|line| !line.contains("  type "))
        .map(|line| line.split(" //").next().unwrap_or_default().trim());
    let mut lines = lines.filter(|line| !line.is_empty() && !line.starts_with("//")).map(|line| {
        ["pub(crate) ", "pub(super) ", "pub "]
            .iter()
            .fold(line.into(), |it: String, visible| it.replace(visible, ""))
    });
    let mut found = Vec::new();
    let mut attributes = Vec::<String>::new();
    let mut next = || {
        let mut part = lines.next()?;
        while part.starts_with("#[") && !is_closed(&part) {
            part += &lines.next()?;
        }
        Some(part)
    };
    let is_plain = |part: &str| !part.starts_with("#[") || part.contains("serde(");
    while let Some(mut text) = next() {
        if text.starts_with("#[") {
            attributes.push(text);
            continue;
        }
        let attributes = std::mem::take(&mut attributes);
        let derives = attributes.iter().any(|it| it.contains("derive(") && it.contains("erialize"));
        if !derives && !PREFIXES.iter().any(|prefix| text.starts_with(prefix)) {
            continue;
        }
        while !is_closed(&text) || !text.ends_with(['}', ';']) {
            let part = next().expect("the definition ends");
            if is_plain(&part) {
                text = format!("{text} {part}");
            }
        }
        let name = words(&text).skip_while(|it| !["struct", "enum", "type", "for"].contains(it));
        let name = name.skip(1).take(1).collect();
        let parts = attributes.into_iter().filter(|it| is_plain(it)).chain([text]);
        found.push(Item { name, text: Vec::from_iter(parts).join(" ").replace(", }", " }") });
    }
    found
}

fn is_closed(text: &str) -> bool {
    text.matches(['{', '[']).count() == text.matches(['}', ']']).count()
}

#[test]
fn comments_visibility_and_other_attributes_are_no_part_of_a_format() {
    let source = "/// A.\n#[serde(deny_unknown_fields)]\n#[derive(\nDebug, Deserialize\n)]\npub enum A {\n\
        #[error(\n\"{x} fails\"\n)]\nB {\n/// X.\npub x: u8, // small\n},\n}\n\n\
        #[derive(Debug)]\nstruct Plain;\n";
    let [Item { name, text }] = &items(source)[..] else { panic!("not one item") };
    assert_eq!([name, text], ["A", "#[serde(deny_unknown_fields)] enum A { B { x: u8 } }"]);
}
