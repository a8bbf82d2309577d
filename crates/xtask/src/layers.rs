//! Checks that there are no dependency cycles between the modules of a crate.
//!
//! A dependency is recorded at the level where two module paths diverge: if `a::x` uses `b::y`,
//! then `a` depends on `b`. Uses between a module and its own submodules are ignored, as are
//! comments and tests.
//!
//! That rule misses cycles that pass through a parent module. For example, if the crate root
//! defines a struct with fields from `a` and `b`, the two modules can reach each other through that
//! struct. For the crates listed in [`WITHOUT_UPWARD_USES`], a second check therefore forbids using
//! items from a parent module.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use crate::run::root;

/// The crates to check for dependency cycles between modules. The number says how many levels of
/// nested modules are checked.
const CRATES: [(&str, usize); 5] = [
    ("api", 2),
    ("crates/compat", 1),
    ("crates/server", 1),
    ("crates/agent", 3),
    ("crates/cli", 1),
];

/// The crates in which a module must not use items from its parent modules or from the crate root.
const WITHOUT_UPWARD_USES: [&str; 1] = ["crates/agent"];

/// A dependency graph that maps each module to the modules that it depends on.
type Graph = BTreeMap<String, BTreeSet<String>>;

#[test]
fn the_modules_of_each_crate_depend_one_way() {
    let cycles = CRATES.iter().filter_map(|(name, depth)| {
        let mut files = BTreeMap::new();
        read(&root().join(name).join("src"), &[], &mut files);
        Some(format!("{name}: {}", cycle(&graph(&files, *depth))?.join(" -> ")))
    });
    let cycles: Vec<_> = cycles.collect();
    assert!(cycles.is_empty(), "found dependency cycles between modules: {cycles:#?}");
}

#[test]
fn no_module_uses_items_of_its_ancestors() {
    for name in WITHOUT_UPWARD_USES {
        let mut files = BTreeMap::new();
        read(&root().join(name).join("src"), &[], &mut files);
        let uses = upward_uses(&files);
        assert!(uses.is_empty(), "{name}: move these items into modules of their own: {uses:#?}");
    }
}

/// Finds the places where a module uses an item that one of its ancestor modules defines or
/// re-exports.
fn upward_uses(files: &BTreeMap<Vec<String>, String>) -> Vec<String> {
    let mut uses = Vec::new();
    for (module, source) in files {
        for used in paths(module, source) {
            // The item is defined in the module whose path is the longest prefix of the item's path
            // that has a source file.
            let length = (1..=used.len()).rfind(|length| files.contains_key(&used[..*length]));
            let owner = &used[..length.unwrap_or(0)];
            let is_ancestor = owner.len() < module.len() && module.starts_with(owner);
            if is_ancestor {
                uses.push(format!("{} uses crate::{}", module.join("::"), used.join("::")));
            }
        }
    }
    uses
}

/// Reads the source of each module in a directory.
fn read(dir: &Path, parent: &[String], files: &mut BTreeMap<Vec<String>, String>) {
    let entries = fs::read_dir(dir).unwrap_or_else(|e| panic!("{}: {e}", dir.display()));
    for path in entries.flatten().map(|entry| entry.path()) {
        let name = path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
        let is_parent = name == "mod" || name == "lib";
        let module = if is_parent { parent.to_vec() } else { [parent, &[name]].concat() };
        if path.is_dir() {
            read(&path, &module, files);
        } else if module.last().is_none_or(|name| name != "tests") {
            files.insert(module, fs::read_to_string(&path).unwrap_or_default());
        }
    }
}

fn graph(files: &BTreeMap<Vec<String>, String>, depth: usize) -> Graph {
    let mut graph = Graph::new();
    for (module, source) in files {
        for used in paths(module, source) {
            let common = module.iter().zip(&used).take_while(|(a, b)| a == b).count();
            let from = module.get(..=common);
            let to = used.get(..=common);
            if let (Some(from), Some(to)) = (from, to.filter(|to| files.contains_key(*to)))
                && common < depth
            {
                graph.entry(from.join("::")).or_default().insert(to.join("::"));
            }
        }
    }
    graph
}

/// Finds the paths in a module's source that start with `crate` or `super`, and returns them
/// relative to the crate root.
fn paths(module: &[String], source: &str) -> Vec<Vec<String>> {
    let code = source.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
    let lines = code.lines().filter(|line| !line.trim_start().starts_with("//"));
    let code = lines.collect::<Vec<_>>().join(" ");
    let mut found = Vec::new();
    for (at, _) in code.match_indices("crate::").chain(code.match_indices("super::")) {
        if !code[..at].ends_with(':') {
            follow(&code[at..], module.to_vec(), &mut found);
        }
    }
    found
}

/// Parses a Rust path, or a `{…}` group of paths, at the start of `text`, and adds the results to
/// `found`. The `path` argument holds the preceding segments, which are prepended to each result.
/// Returns the unparsed remainder of `text`.
fn follow<'a>(text: &'a str, mut path: Vec<String>, found: &mut Vec<Vec<String>>) -> &'a str {
    let mut text = text.trim_start();
    if text.starts_with('{') {
        while text.starts_with(['{', ',']) {
            let rest = follow(&text[1..], path.clone(), found);
            text = rest.trim_start_matches(|c| c != ',' && c != '}');
        }
        return text.get(1..).unwrap_or_default();
    }
    let rest = text.trim_start_matches(|c: char| c.is_alphanumeric() || c == '_');
    match &text[..text.len() - rest.len()] {
        "crate" => path.clear(),
        "super" => drop(path.pop()),
        name => path.push(name.to_owned()),
    }
    if let Some(rest) = rest.strip_prefix("::") {
        return follow(rest, path, found);
    }
    found.push(path);
    rest
}

/// Returns a dependency cycle, if there is one, as a list that starts and ends with the same
/// module.
fn cycle(graph: &Graph) -> Option<Vec<String>> {
    // Repeatedly remove the modules that depend on no remaining module. Every module that is left
    // leads to a cycle.
    let mut rest = graph.clone();
    while let Some(end) = rest.keys().find(|it| !rest[*it].iter().any(|to| rest.contains_key(to))) {
        rest.remove(&end.clone());
    }
    let mut way = vec![rest.keys().next()?.clone()];
    loop {
        let next = rest[way.last()?].iter().find(|to| rest.contains_key(*to))?.clone();
        if let Some(start) = way.iter().position(|module| *module == next) {
            return Some([&way[start..], &[next]].concat());
        }
        way.push(next);
    }
}

fn cycle_in(files: &[(&str, &str)], depth: usize) -> Option<String> {
    let module = |path: &str| path.split("::").map(String::from).collect();
    let files = files.iter().map(|(path, source)| (module(path), (*source).into())).collect();
    cycle(&graph(&files, depth)).map(|cycle| cycle.join(" "))
}

#[test]
fn a_cycle_is_found_through_groups_and_relative_paths() {
    let files = [
        ("a", ""),
        ("a::x", "use crate::{Root, b::{self, y::Y as Z}};"),
        ("b", "fn f() { super::c::g() }"),
        ("c", "use crate::{\n    d::D,\n    a::x::X,\n};"),
        ("d", ""),
    ];
    assert_eq!(cycle_in(&files, 1).as_deref(), Some("a b c a"));
}

#[test]
fn files_of_one_directory_count_only_at_their_depth() {
    let files =
        [("a", "use crate::a::x;"), ("a::x", "use super::y::Y;"), ("a::y", "use super::{A, x};")];
    assert_eq!(cycle_in(&files, 1), None);
    assert_eq!(cycle_in(&files, 2).as_deref(), Some("a::x a::y a::x"));
}

#[test]
fn a_cycle_through_the_crate_root_or_a_parent_is_found() {
    let files = [
        ("a", "use crate::{Shared, b::B};"),
        ("a::x", "use super::{A, y::Y};"),
        ("a::y", "use crate::b;"),
        ("b", "fn f(shared: &crate::Shared) {}"),
    ];
    let module = |path: &str| path.split("::").map(String::from).collect();
    let files = files.iter().map(|(path, source)| (module(path), (*source).into())).collect();
    assert_eq!(
        upward_uses(&files),
        ["a uses crate::Shared", "a::x uses crate::a::A", "b uses crate::Shared"]
    );
}

#[test]
fn comments_and_tests_do_not_count() {
    let b = "/// See [`crate::a`].\n#[cfg(test)]\nmod tests {\n    use crate::a;\n}";
    assert_eq!(cycle_in(&[("a", "use crate::b;"), ("b", b)], 1), None);
}
