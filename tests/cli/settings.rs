//! `roster config`, which needs no running node.

use std::path::{Path, PathBuf};
use std::process::{Command, Output};

struct Directory(tempfile::TempDir);

impl Directory {
    fn new() -> Self {
        Self(tempfile::tempdir().expect("a directory"))
    }

    fn file(&self, text: &str) -> PathBuf {
        let path = self.0.path().join("roster.toml");
        std::fs::write(&path, text).expect("written");
        path
    }
}

/// Runs `roster config` with only these environment variables.
fn config(arguments: &[&str], file: &Path, variables: &[(&str, &str)]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_roster"));
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("ROSTER_") {
            command.env_remove(name);
        }
    }
    let command = command.arg("config").args(arguments).arg("--config").arg(file);
    command.envs(variables.iter().copied()).output().expect("it runs")
}

fn text(output: &[u8]) -> String {
    String::from_utf8(output.to_vec()).expect("text")
}

const WHOLE: &str = "node_id = 2\ndata_dir = \"/nowhere\"\ncluster = \"1=a:1,2=b:1,3=c:1\"\n";

#[test]
fn config_check_validates_settings() {
    let dir = Directory::new();
    let right = config(&["check"], &dir.file(WHOLE), &[]);
    assert!(right.status.success(), "{}", text(&right.stderr));
    assert!(text(&right.stdout).contains("node 2 of 3"), "{}", text(&right.stdout));
    for (file, named) in [
        (
            format!("{WHOLE}self_preservation_threshold = 101\n"),
            "--self-preservation-threshold: 101 is too high",
        ),
        (
            format!("{WHOLE}self_preservation_shares = 10\n"),
            "roster.toml: line 4: there is no setting `self_preservation_shares`; did you mean `self_preservation_threshold`?\n  \
             4 | self_preservation_shares = 10\n",
        ),
        (format!("{WHOLE}allow_unauthenticated = \"yes\"\n"), "expected a boolean\n  4 | allow_"),
        (format!("{WHOLE}log = \"foo=bar=baz\"\n"), "--log: \"foo=bar=baz\" is not a log filter"),
        (
            format!("{WHOLE}advertise_api = \"fd00::1:7400\"\n"),
            "--advertise-api: \"fd00::1:7400\" is not HOST:PORT; an IPv6 address needs brackets: \
             [fd00::1]:7400",
        ),
        ("node_id = 2\n".to_owned(), "--data-dir: missing"),
        ("node_id = \n".to_owned(), "\n  1 | node_id = \n"),
    ] {
        let wrong = config(&["check"], &dir.file(&file), &[]);
        assert_eq!(wrong.status.code(), Some(2), "{file}");
        assert!(text(&wrong.stderr).contains(named), "{file}: {}", text(&wrong.stderr));
    }
    let none = config(&["check"], Path::new("not-there.toml"), &[]);
    assert_eq!(none.status.code(), Some(2));
    assert!(text(&none.stderr).contains("not-there.toml"), "{}", text(&none.stderr));
}

#[test]
fn a_misspelled_variable_causes_a_warning() {
    let dir = Directory::new();
    let variables = [("ROSTER_LISSTEN", "1"), ("ROSTER_ENDPOINT", "a:1")];
    let checked = config(&["check"], &dir.file(WHOLE), &variables);
    assert!(checked.status.success(), "{}", text(&checked.stderr));
    assert_eq!(
        text(&checked.stderr),
        "roster: ROSTER_LISSTEN is not a setting and is ignored; did you mean ROSTER_LISTEN?\n"
    );
    let right = config(&["check"], &dir.file(WHOLE), &variables[1..]);
    assert_eq!(text(&right.stderr), "");
}

#[test]
fn a_boolean_variable_accepts_yes_no_and_digits() {
    let dir = Directory::new();
    let file = dir.file(WHOLE);
    for (value, expected) in
        [("1", true), ("yes", true), ("true", true), ("0", false), ("No", false)]
    {
        let output = config(&["show", "-o", "json"], &file, &[("ROSTER_LEASE_READS", value)]);
        let output: serde_json::Value = serde_json::from_slice(&output.stdout).expect("JSON");
        assert_eq!(output["lease_reads"]["value"], expected, "{value}");
    }
    let wrong = config(&["check"], &file, &[("ROSTER_LEASE_READS", "maybe")]);
    assert_eq!(wrong.status.code(), Some(2));
    assert!(text(&wrong.stderr).contains("expected true or false"), "{}", text(&wrong.stderr));
}

#[test]
fn config_show_names_the_origin_of_each_value() {
    let dir = Directory::new();
    let file = dir.file(&format!("{WHOLE}max_watchers = 2\nhistory_mib = 2\nlog = \"warn\"\n"));
    let variables = [("ROSTER_MAX_WATCHERS", "3"), ("ROSTER_LOG", "debug")];
    let output = config(&["show", "--log", "trace"], &file, &variables);
    let output = text(&output.stdout);
    let line = |key: &str| {
        let line = output.lines().find(|line| line.starts_with(&format!("{key} = ")));
        let line = line.unwrap_or_else(|| panic!("{key}: {output}")).split("  #");
        line.map(|part| part.trim().to_owned()).collect::<Vec<_>>().join(" from ")
    };
    let in_file = format!("file {}", file.display());
    assert_eq!(line("history_mib"), format!("history_mib = 2 from {in_file}"));
    assert_eq!(line("max_watchers"), "max_watchers = 3 from environment ROSTER_MAX_WATCHERS");
    assert_eq!(line("log"), r#"log = "trace" from flag --log"#);
    assert!(!output.contains("default"), "{output}");

    let all = config(&["show", "--effective", "-o", "json"], &file, &variables);
    let all: serde_json::Value = serde_json::from_slice(&all.stdout).expect("JSON");
    assert_eq!(
        all["self_preservation_evict_within"],
        serde_json::json!({"value": "15m", "origin": "default"})
    );
    assert_eq!(all["advertise_peer"]["value"], "b:1");
    assert_eq!(all["sentinel_dead"]["value"], serde_json::Value::Null);
}

#[test]
fn the_output_of_config_show_is_a_valid_config_file() {
    let dir = Directory::new();
    let output = config(&["show", "--effective"], &dir.file(WHOLE), &[]);
    let again = config(&["show", "--effective"], &dir.file(&text(&output.stdout)), &[]);
    let values = |output: &Output| {
        let lines = text(&output.stdout);
        let values =
            lines.lines().map(|line| line.split("  #").next().unwrap_or("").trim().to_owned());
        values.collect::<Vec<_>>()
    };
    assert_eq!(values(&again), values(&output), "{}", text(&again.stderr));
}
