//! Runs the steps of `cargo xtask`, such as builds and test suites, and reports the result of each
//! step.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::time::{Duration, Instant};
use std::{env, fmt, thread};

use crate::tasks::{BINARIES, BUILD, LINT, Plan, Task};

/// The exit code with which a script reports a missing tool, as in automake.
const MISSING_TOOL: i32 = 77;

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Ended {
    Passed,
    Failed,
    /// The step was skipped because a required tool is not installed.
    Skipped,
}

pub struct Step {
    name: &'static str,
    pub ended: Ended,
    took: Duration,
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ended = match self.ended {
            Ended::Passed => "passed",
            Ended::Failed => "FAILED",
            Ended::Skipped => "NOT RUN",
        };
        write!(f, "{:<16}{ended:<8}{:>5} s", self.name, self.took.as_secs())
    }
}

/// The compiler used to build the workspace's crates.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Compiler {
    /// Plain rustc. Build artifacts are shared with ordinary `cargo build` and `cargo test` runs.
    Rustc,
    /// Clippy, which also lints each crate. Warnings are treated as errors.
    Clippy,
}

/// Returns the root of the repository.
pub fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .ancestors()
        .nth(2)
        .expect("this package is in the repository")
}

fn target() -> PathBuf {
    root().join(env::var_os("CARGO_TARGET_DIR").unwrap_or_else(|| "target".into()))
}

/// Runs a task. If `log` is set, the task's output is written to that file and printed all at once
/// when the task has finished.
pub fn step(task: &Task, arguments: &[&str], compiler: Compiler, log: Option<&Path>) -> Step {
    println!("== {} begins", task.name);
    let begun = Instant::now();
    let status =
        execute(task, arguments, compiler, log).inspect_err(|e| eprintln!("{}: {e}", task.name));
    let ended = match status.map(|status| status.code()) {
        Ok(Some(0)) => Ended::Passed,
        Ok(Some(MISSING_TOOL)) => Ended::Skipped,
        _ => Ended::Failed,
    };
    let step = Step { name: task.name, ended, took: begun.elapsed() };
    let output = log.and_then(|log| fs::read(log).ok()).unwrap_or_default();
    println!("{}== {step}", String::from_utf8_lossy(&output));
    step
}

fn execute(
    task: &Task,
    arguments: &[&str],
    compiler: Compiler,
    log: Option<&Path>,
) -> io::Result<ExitStatus> {
    let mut shell = Command::new("sh");
    shell.args(["-c", &format!(r#"{} "$@""#, task.command), task.name]).args(arguments);
    shell
        .current_dir(root())
        .env("target", target())
        .env("roster", target().join("xtask/bin/roster"));
    shell.env("optimized", "--config=.cargo/optimize-server.toml");
    shell.env("long_suites", "--test=scenarios --test=hostile --test=bench");
    // `cargo run` sets these variables for this package. If they were inherited, the build scripts of
    // dependencies would run again.
    for (name, _) in env::vars_os() {
        let is_about_this = |prefix: &&str| name.to_string_lossy().starts_with(*prefix);
        if ["CARGO_PKG_", "CARGO_MANIFEST_"].iter().any(is_about_this) {
            shell.env_remove(name);
        }
    }
    if compiler == Compiler::Clippy {
        shell.env("RUSTC_WORKSPACE_WRAPPER", root().join("crates/xtask/clippy-rustc"));
    }
    if let Some(log) = log {
        fs::create_dir_all(log.parent().expect("it is in a directory"))?;
        let file = File::create(log)?;
        shell.stdout(file.try_clone()?).stderr(file);
    }
    io::stdout().flush()?;
    shell.status()
}

/// The results of all steps that were run for a [`Plan`].
pub struct Report {
    steps: Vec<Step>,
    took: Duration,
}

impl Report {
    /// Runs the steps of a plan and collects their results. A failed step does not stop the run,
    /// unless the code does not compile.
    pub fn of(plan: Plan) -> Self {
        let begun = Instant::now();
        let mut steps = Vec::new();
        for lanes in plan {
            let run = |task: &Task| {
                let log = target().join("xtask").join(task.name).with_extension("log");
                step(task, &[], Compiler::Clippy, (lanes.len() > 1).then_some(&log))
            };
            thread::scope(|scope| {
                let start =
                    |at: usize| scope.spawn(move || lanes[at].iter().map(run).collect::<Vec<_>>());
                let running: Vec<_> = (0..lanes.len()).map(start).collect();
                steps.extend(running.into_iter().flat_map(|lane| lane.join().expect("no panic")));
            });
            let builds = [BINARIES.name, BUILD.name, LINT.name];
            if steps.iter().any(|step| step.ended == Ended::Failed && builds.contains(&step.name)) {
                break;
            }
        }
        Self { steps, took: begun.elapsed() }
    }

    /// Returns the names of the steps that failed. A skipped step counts as failed unless it is
    /// listed in `may_skip`.
    pub fn failed(&self, may_skip: &[&str]) -> Vec<&'static str> {
        let has_failed = |step: &&Step| match step.ended {
            Ended::Passed => false,
            Ended::Failed => true,
            Ended::Skipped => !may_skip.contains(&step.name),
        };
        self.steps.iter().filter(has_failed).map(|step| step.name).collect()
    }

    /// Formats a summary with one line per step, followed by the overall result.
    pub fn summary(&self, may_skip: &[&str]) -> String {
        let steps: String = self.steps.iter().map(|step| format!("{step}\n")).collect();
        let failed = self.failed(may_skip).join(", ");
        let not_passed = self.failed(&[]).join(", ");
        let result = match (failed.is_empty(), not_passed.is_empty()) {
            (true, true) => "all passed".into(),
            (true, false) => format!("passed without {not_passed}"),
            (false, _) => format!("NOT PASSED: {failed}; `cargo xtask STEP` runs one again"),
        };
        format!("{steps}== after {} s: {result}", self.took.as_secs())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tasks::task;

    const fn exits(name: &'static str, command: &'static str) -> Task {
        task(name, "", command)
    }

    #[test]
    fn a_skipped_step_fails_unless_the_caller_has_allowed_that_one() {
        let report = Report::of(&[&[&[exits("a", "exit 77"), exits("b", "exit 77")]]]);
        assert_eq!(report.failed(&[]), ["a", "b"]);
        assert_eq!(report.failed(&["a"]), ["b"]);
        assert!(report.summary(&["a", "b"]).ends_with("passed without a, b"));
    }

    #[test]
    fn a_failed_step_cannot_be_allowed_and_only_a_failed_build_ends_the_run() {
        let report = Report::of(&[
            &[&[exits("test-a", "false")], &[exits("test-b", "true")]],
            &[&[exits("build", "false")]],
            &[&[exits("test-c", "false")]],
        ]);
        assert_eq!(report.failed(&["test-a"]), ["test-a", "build"]);
    }
}
