//! The fuzzer's command line. Runs seeds in parallel, on all cores by default.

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
use cluster_tests::fuzzer::{self, Case, rare_marks};
use parking_lot::Mutex;
use roster_probes::simulation::{Mark, marks};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The real time after which a seed is reported as stuck. A seed normally takes seconds, so one
/// that takes this long is probably in a loop that never yields.
const STUCK_AFTER: Duration = Duration::from_secs(300);

/// Simulate whole clusters with clients and faults, and check the invariants in ARCHITECTURE.md
#[derive(Parser)]
struct Arguments {
    /// A seed, or a range of seeds such as 0..100 [default: random seeds until one fails]
    #[arg(value_parser = seeds)]
    seeds: Option<Range<u64>>,
    /// Skip these parts of the run, such as round2 or fault3.1. The names of the parts are shown in
    /// failure reports
    #[arg(long, value_delimiter = ',', value_name = "PART,…")]
    without: Vec<String>,
    /// Fail unless every sometimes! and may_stall! call is reached by at least one seed. Calls
    /// listed in rare_marks.rs are exempt. Also fail if that file lists a call that does not exist
    #[arg(long)]
    require_marks: bool,
    /// Print how many seeds reached each mark (each sometimes! or may_stall! probe)
    #[arg(long)]
    marks: bool,
    /// Continue after a failure, and print only one line per failing seed
    #[arg(long)]
    keep_going: bool,
    /// Run each seed twice, and fail if the traces differ
    #[arg(long)]
    twice: bool,
    /// Print the full trace of each seed; set ROSTER_LOG=debug for more detail
    #[arg(long)]
    trace: bool,
    /// Number of seeds to run in parallel [default: the number of cores]
    #[arg(long, short)]
    jobs: Option<NonZero<usize>>,
}

fn seeds(argument: &str) -> Result<Range<u64>, Box<dyn Error + Send + Sync>> {
    let seeds = match argument.split_once("..") {
        Some((first, end)) => first.parse()?..end.parse()?,
        None => argument.parse().map(|seed: u64| seed..seed.saturating_add(1))?,
    };
    if seeds.is_empty() {
        return Err("the range is empty; its end must be greater than its start".into());
    }
    Ok(seeds)
}

#[derive(Default)]
struct Totals {
    passed: u64,
    failed: u64,
    simulated: Duration,
    /// For each call site of `sometimes!` or `may_stall!`, the number of seeds that reached it.
    reached: BTreeMap<Mark, u64>,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    // Silence panic output, because the failure report includes the panic message.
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
        let continues = arguments.keep_going || totals.lock().failed == 0;
        Some(next.fetch_add(1, Ordering::Relaxed)).filter(|seed| continues && seeds.contains(seed))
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

/// Prints two kinds of problem with `sometimes!` and `may_stall!` calls:
///
/// - calls that no seed reached,
/// - entries in `rare_marks.rs` (the list of rarely reached calls) that match no call.
///
/// With `--require-marks`, returns false if there is any problem. Calls that are listed in
/// `rare_marks.rs` do not have to be reached.
fn report_marks(reached: &BTreeMap<Mark, u64>, arguments: &Arguments) -> bool {
    let mut all = Vec::from_iter(marks());
    all.sort_by_key(|mark| (mark.file, mark.text));
    let mut is_complete = true;
    for label in rare_marks::labels().filter(|label| all.iter().all(|mark| mark.text != *label)) {
        println!("NO SUCH MARK: {label} (update cluster-tests/src/fuzzer/rare_marks.rs)");
        is_complete = false;
    }
    for mark @ Mark { text, file } in all {
        match (reached.get(&mark), rare_marks::reason(text)) {
            (Some(count), _) if arguments.marks => println!("{count:5} seeds: {text} ({file})"),
            (Some(_), _) => {}
            (None, Some(reason)) => println!("not reached, known to be rare: {text} ({reason})"),
            (None, None) => {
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
        eprintln!("--without: seed {seed} never reached {}", outcome.unmet.join(", "));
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
        println!("\nLooking for a smaller run that fails in the same way; press Ctrl-C to stop.");
        let (smallest, outcome) = fuzzer::shrink(case, outcome, |case| println!("  {case}"));
        let report = outcome.report(&smallest).expect("it has failed");
        println!("\n{report}\nParts of the smallest run: {}", outcome.parts.join(", "));
    }
}

/// Prints a debugging hint if the returned guard is not dropped within [`STUCK_AFTER`].
fn watch_for_hang(seed: u64) -> mpsc::Sender<()> {
    let (running, ended) = mpsc::channel();
    thread::spawn(move || {
        if ended.recv_timeout(STUCK_AFTER) == Err(RecvTimeoutError::Timeout) {
            eprintln!(
                "seed {seed} has been running for {STUCK_AFTER:?}. To find a task that never \
                 yields, attach a debugger to process {} and inspect the thread \"seed {seed}\"",
                std::process::id()
            );
        }
    });
    running
}
