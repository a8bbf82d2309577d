//! Runs seeds of the fuzzer, on all cores.

use std::collections::BTreeMap;
use std::error::Error;
use std::num::NonZero;
use std::ops::Range;
use std::process::ExitCode;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use clap::Parser;
use cluster_tests::fuzzer::{self, Case};
use parking_lot::Mutex;
use roster_probes::simulation::{Mark, marks};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// A seed takes seconds. One that takes this long has probably met a loop that never yields.
const STUCK_AFTER: Duration = Duration::from_secs(300);

/// Lists the marks that a few seeds need not reach.
const MANUAL: &str = include_str!("../../../docs/internals/simulation.md");

/// Simulates whole clusters with clients and faults, and checks the invariants of ARCHITECTURE.md
#[derive(Parser)]
struct Arguments {
    /// One seed, or a range such as 0..100 [default: random ones, until one fails]
    #[arg(value_parser = seeds)]
    seeds: Option<Range<u64>>,
    /// Leave out these parts of the run, as the report of a failure names them
    #[arg(long, value_delimiter = ',', value_name = "PART,…")]
    without: Vec<String>,
    /// Fail if the seeds miss a mark that docs/internals/simulation.md does not list as rare
    #[arg(long)]
    require_marks: bool,
    /// Print for each mark how many seeds have reached it
    #[arg(long)]
    marks: bool,
    /// Go on after a failure, and print only one line for each
    #[arg(long)]
    keep_going: bool,
    /// Run each seed twice, and fail if the traces differ
    #[arg(long)]
    twice: bool,
    /// Print the whole trace of each seed; ROSTER_LOG=debug makes it longer
    #[arg(long)]
    trace: bool,
    /// Number of seeds that run at the same time [default: the number of cores]
    #[arg(long, short)]
    jobs: Option<NonZero<usize>>,
}

fn seeds(text: &str) -> Result<Range<u64>, Box<dyn Error + Send + Sync>> {
    let seeds = match text.split_once("..") {
        Some((first, end)) => first.parse()?..end.parse()?,
        None => text.parse().map(|seed: u64| seed..seed.saturating_add(1))?,
    };
    if seeds.is_empty() {
        return Err("this range has no seed; its end must be above its beginning".into());
    }
    Ok(seeds)
}

#[derive(Default)]
struct Totals {
    passed: u64,
    failed: u64,
    simulated: Duration,
    /// The number of seeds that have reached each mark.
    reached: BTreeMap<Mark, u64>,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    // A report has the message of its panic.
    if !arguments.trace {
        std::panic::set_hook(Box::new(|_| {}));
    }
    let seeds = arguments.seeds.clone().unwrap_or_else(|| fastrand::u32(..).into()..u64::MAX);
    let jobs =
        arguments.jobs.or_else(|| thread::available_parallelism().ok()).map_or(1, NonZero::get);
    let next = AtomicU64::new(seeds.start);
    let totals = Mutex::<Totals>::default();
    let began = Instant::now();
    let take = || {
        let goes_on = arguments.keep_going || totals.lock().failed == 0;
        Some(next.fetch_add(1, Ordering::Relaxed)).filter(|seed| goes_on && seeds.contains(seed))
    };
    thread::scope(|scope| {
        for _ in 0..jobs {
            scope
                .spawn(|| std::iter::from_fn(take).for_each(|seed| run(seed, &arguments, &totals)));
        }
    });
    let Totals { passed, failed, simulated, reached } = totals.into_inner();
    let wants_marks = passed + failed > 1 || arguments.marks || arguments.require_marks;
    let has_marks = !wants_marks || report_marks(&reached, &arguments);
    let simulated = simulated.as_secs();
    let took = began.elapsed().as_secs_f64();
    println!("{passed} seeds passed, {failed} failed; {simulated} s simulated in {took:.1} s");
    if failed == 0 && has_marks { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Prints the marks that no seed has reached. Returns false if one of them is required.
fn report_marks(reached: &BTreeMap<Mark, u64>, arguments: &Arguments) -> bool {
    let mut all = Vec::from_iter(marks());
    all.sort_by_key(|mark| (mark.file, mark.text));
    let (_, rare) = MANUAL.split_once("\n## Rare marks").expect("the page has that section");
    let mut is_complete = true;
    for mark @ Mark { text, file } in all {
        match reached.get(&mark) {
            Some(count) if arguments.marks => println!("{count:5} seeds: {text} ({file})"),
            Some(_) => {}
            None if rare.contains(text) => println!("not reached, and known as rare: {text}"),
            None => {
                println!("NOT REACHED: {text} ({file})");
                is_complete = false;
            }
        }
    }
    is_complete || !arguments.require_marks
}

fn run(seed: u64, arguments: &Arguments, totals: &Mutex<Totals>) {
    let case = Case { seed, without: arguments.without.iter().cloned().collect() };
    let running = watch_for_hang(seed);
    let mut outcome = fuzzer::run(&case);
    if arguments.twice && outcome.run.failure.is_none() {
        outcome.run.failure = outcome.run.trace.difference(&fuzzer::run(&case).run.trace);
    }
    drop(running);
    if arguments.trace {
        println!("{}", outcome.run.trace.lines.join("\n"));
    }
    if !outcome.unmet.is_empty() {
        eprintln!("--without: seed {seed} has not come to {}", outcome.unmet.join(", "));
    }
    let is_first_failure = {
        let mut totals = totals.lock();
        totals.simulated += outcome.run.lasted;
        outcome.reached.iter().for_each(|mark| *totals.reached.entry(*mark).or_default() += 1);
        if outcome.run.failure.is_some() {
            totals.failed += 1;
        } else {
            totals.passed += 1;
        }
        totals.failed == 1
    };
    let (Some(failure), Some(report)) = (&outcome.run.failure, outcome.report(&case)) else {
        return;
    };
    if arguments.keep_going || !is_first_failure {
        return println!("seed {seed}: {:.300}", failure.replace('\n', " "));
    }
    println!("{report}");
    if !arguments.trace && !arguments.twice {
        println!("\nLooking for a smaller run that fails in the same way; Ctrl-C stops that.");
        let (smallest, outcome) = fuzzer::shrink(case, outcome, |case| println!("  {case}"));
        let report = outcome.report(&smallest).expect("it has failed");
        println!("\n{report}\nThe smallest run has: {}", outcome.parts.join(", "));
    }
}

/// Prints a hint unless the result is dropped in time.
fn watch_for_hang(seed: u64) -> mpsc::Sender<()> {
    let (running, ended) = mpsc::channel();
    thread::spawn(move || {
        if ended.recv_timeout(STUCK_AFTER) == Err(RecvTimeoutError::Timeout) {
            eprintln!(
                "seed {seed} has been running for {STUCK_AFTER:?}. If a task never yields, a \
                 debugger shows it in the thread \"seed {seed}\" of process {}",
                std::process::id()
            );
        }
    });
    running
}
