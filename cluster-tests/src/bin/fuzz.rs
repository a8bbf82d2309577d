//! Runs seeds of the fuzzer, on all cores.

use std::num::NonZero;
use std::ops::Range;
use std::process::ExitCode;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use clap::Parser;
use cluster_tests::fuzzer;
use parking_lot::Mutex;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// A seed takes seconds. One that takes this long has probably met a loop that never yields.
const STUCK_AFTER: Duration = Duration::from_secs(300);

/// Simulates whole clusters with clients and faults, and checks the invariants of ARCHITECTURE.md
#[derive(Parser)]
struct Arguments {
    /// One seed, or a range such as 0..100 [default: random ones, until one fails]
    #[arg(value_parser = seeds)]
    seeds: Option<Range<u64>>,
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

fn seeds(text: &str) -> Result<Range<u64>, std::num::ParseIntError> {
    match text.split_once("..") {
        Some((first, end)) => Ok(first.parse()?..end.parse()?),
        None => text.parse().map(|seed: u64| seed..seed.saturating_add(1)),
    }
}

#[derive(Default)]
struct Totals {
    passed: u64,
    failed: u64,
    simulated: Duration,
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
    let (next, totals, began) =
        (AtomicU64::new(seeds.start), Mutex::<Totals>::default(), Instant::now());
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
    let Totals { passed, failed, simulated } = totals.into_inner();
    let (simulated, took) = (simulated.as_secs(), began.elapsed().as_secs_f64());
    println!("{passed} seeds passed, {failed} failed; {simulated} s simulated in {took:.1} s");
    if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn run(seed: u64, arguments: &Arguments, totals: &Mutex<Totals>) {
    let (_running, ended) = mpsc::channel::<()>();
    thread::spawn(move || {
        if ended.recv_timeout(STUCK_AFTER) == Err(RecvTimeoutError::Timeout) {
            eprintln!(
                "seed {seed} has been running for {STUCK_AFTER:?}. If a task never yields, a \
                 debugger shows it in the thread \"seed {seed}\" of process {}",
                std::process::id()
            );
        }
    });
    let mut run = fuzzer::run(seed);
    if arguments.twice && run.failure.is_none() {
        run.failure = run.trace.difference(&fuzzer::run(seed).trace);
    }
    if arguments.trace {
        println!("{}", run.trace.lines.join("\n"));
    }
    match &run.failure {
        Some(failure) if arguments.keep_going => {
            println!("seed {seed}: {:.300}", failure.replace('\n', " "));
        }
        _ => fuzzer::report(seed, &run).iter().for_each(|report| println!("{report}")),
    }
    let mut totals = totals.lock();
    totals.simulated += run.lasted;
    if run.failure.is_some() { totals.failed += 1 } else { totals.passed += 1 }
}
