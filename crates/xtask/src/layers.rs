//! Checks that the modules of each crate depend one way.
//!
//! Two modules are compared where their paths part: if `a::x` uses `b::y`, then `a` depends on `b`.
//! What a module and its own submodules use of each other does not count, nor do comments and tests.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use crate::run::root;

/// The crates that have rooms, and down to which depth their modules are checked.
const CRATES: [(&str, usize); 4] =
    [("api", 2), ("crates/compat", 1), ("crates/server", 1), ("crates/cli", 1)];

/// For each module, those that it depends on.
type Graph = BTreeMap<String, BTreeSet<String>>;

#[test]
fn the_modules_of_each_crate_depend_one_way() {
    let circles = CRATES.iter().filter_map(|(name, depth)| {
        let mut files = BTreeMap::new();
        read(&root().join(name).join("src"), &[], &mut files);
        Some(format!("{name}: {}", circle(&graph(&files, *depth))?.join(" -> ")))
    });
    let circles: Vec<_> = circles.collect();
    assert!(circles.is_empty(), "modules use each other in a circle: {circles:#?}");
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

/// Returns the paths that begin with `crate` or `super` in a module's source, from the crate's root.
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

/// Reads the path or group of paths at the start of `text`, which continues `path`. Returns the rest.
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

/// Returns a circle, whose first and last module are the same.
fn circle(graph: &Graph) -> Option<Vec<String>> {
    // Removes modules that depend on none of the rest. Each that remains leads to a circle.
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

fn circle_in(files: &[(&str, &str)], depth: usize) -> Option<String> {
    let module = |path: &str| path.split("::").map(String::from).collect();
    let files = files.iter().map(|(path, source)| (module(path), (*source).into())).collect();
    circle(&graph(&files, depth)).map(|circle| circle.join(" "))
}

#[test]
fn a_circle_is_found_through_groups_and_relative_paths() {
    let files = [
        ("a", ""),
        ("a::x", "use crate::{Root, b::{self, y::Y as Z}};"),
        ("b", "fn f() { super::c::g() }"),
        ("c", "use crate::{\n    d::D,\n    a::x::X,\n};"),
        ("d", ""),
    ];
    assert_eq!(circle_in(&files, 1).as_deref(), Some("a b c a"));
}

#[test]
fn files_of_one_directory_count_only_at_their_depth() {
    let files =
        [("a", "use crate::a::x;"), ("a::x", "use super::y::Y;"), ("a::y", "use super::{A, x};")];
    assert_eq!(circle_in(&files, 1), None);
    assert_eq!(circle_in(&files, 2).as_deref(), Some("a::x a::y a::x"));
}

#[test]
fn comments_and_tests_do_not_count() {
    let b = "/// See [`crate::a`].\n#[cfg(test)]\nmod tests {\n    use crate::a;\n}";
    assert_eq!(circle_in(&[("a", "use crate::b;"), ("b", b)], 1), None);
}
