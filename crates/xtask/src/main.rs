//! `cargo xtask`: runs this repository's checks and maintenance tasks, in the same way locally and
//! in CI.

#[cfg(test)]
mod formats;
#[cfg(test)]
mod layers;
#[cfg(test)]
mod limits;
mod run;
mod tasks;
#[cfg(test)]
mod workflows;

use std::process::ExitCode;

use crate::run::{Compiler, Ended, Report};
use crate::tasks::{BINARIES, CHECK, CHORES, CI, LINT, NIGHTLY, Plan, Task, steps};

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let passed = match arguments[..] {
        [] | ["help" | "-h" | "--help"] => {
            print!("{}", help());
            Ok(true)
        }
        ["check", ref options @ ..] => run_plan(CHECK, options),
        ["ci", ref options @ ..] => run_plan(CI, options),
        ["nightly", ref options @ ..] => run_plan(NIGHTLY, options),
        [name, ref more @ ..] => find(name).map(|task| run_task(task, more)),
    };
    match passed {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(usage) => {
            eprintln!("error: {usage}");
            ExitCode::from(2)
        }
    }
}

fn help() -> String {
    let list = |tasks: &mut dyn Iterator<Item = &Task>| -> String {
        tasks.map(|task| format!("  {:<16}{}\n", task.name, task.about)).collect()
    };
    let check: Vec<_> = steps(CHECK).map(|step| step.name).collect();
    let not_in_ci = |plan| steps(plan).filter(|step| steps(CI).all(|it| it.name != step.name));
    format!(
        "Usage: cargo xtask TASK [ARGUMENT]...\n\n  \
         check         Before a commit: {}\n  \
         ci            The steps for a pull request\n  \
         nightly       The steps that are too slow for that\n\n\
         A step fails if a tool is missing, unless --may-skip STEP,... names it.\n\n\
         Steps:\n{}\nNightly steps:\n{}\nChores:\n{}",
        check.join(", "),
        list(&mut steps(CI).chain(not_in_ci(CHECK))),
        list(&mut not_in_ci(NIGHTLY)),
        list(&mut CHORES.iter()),
    )
}

fn find(name: &str) -> Result<&'static Task, String> {
    let found = tasks::all().find(|task| task.name == name);
    found.ok_or_else(|| format!("there is no task `{name}`; `cargo xtask` lists all"))
}

fn run_plan(plan: Plan, options: &[&str]) -> Result<bool, String> {
    let may_skip: Vec<_> = match options {
        [] => Vec::new(),
        ["--may-skip", names] => {
            names.split(',').map(|name| Ok(find(name)?.name)).collect::<Result<_, String>>()?
        }
        _ => return Err("the only option is --may-skip STEP,...".into()),
    };
    let report = Report::of(plan);
    println!("\n{}", report.summary(&may_skip));
    Ok(report.failed(&may_skip).is_empty())
}

fn run_task(task: &Task, arguments: &[&str]) -> bool {
    let compiler = if task.name == LINT.name { Compiler::Clippy } else { Compiler::Rustc };
    let passes =
        |task, arguments| run::step(task, arguments, compiler, None).ended == Ended::Passed;
    (!task.needs_binaries() || passes(&BINARIES, &[])) && passes(task, arguments)
}
