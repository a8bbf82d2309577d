//! A deterministic simulator that runs many processes on one thread, in simulated time. A single
//! seed determines everything that happens, so a run can be replayed exactly.
//!
//! - Each [`Process`] has its own tokio runtime with a paused clock. The simulator advances the
//!   processes one after another, in steps of one millisecond. Computation takes no simulated time.
//! - A process reaches clocks, sockets and threads through [`roster_world`], which the simulator
//!   implements.
//! - [`network`] simulates TCP between the hosts, and [`clocks`] simulates their clocks.
//!
//! [`run`] starts a simulation, and [`simulated`] runs a test inside one. The functions for
//! processes, clocks and the network must be called from inside a simulation.
//!
//! The turmoil crate takes the same approach, but it cannot pause a process or make its clock
//! drift. Its TCP also does not retransmit lost data, so a request could never arrive late.

pub mod clocks;
pub mod network;
mod process;
mod scenario;
mod trace;
mod world;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::panic;
use std::path::PathBuf;
use std::sync::Once;
use std::time::Duration;

use futures::FutureExt;
use tempfile::TempDir;

pub use macro_rules_attribute::apply;
pub use process::{Exit, Process, spawn};
pub use scenario::{given_seed, run_scenario};
pub use trace::{Trace, log};

use clocks::Clock;
use network::Network;
use process::{Executor, ProcessState};

/// A machine. Host `n` has the address `127.0.1.n`.
pub type Host = u64;

/// The host that executes the `main` function passed to [`run`].
pub const MAIN_HOST: Host = 0;
const MAIN_NAME: &str = "test";

/// The resolution of simulated time. It matches the resolution of tokio's timers.
const STEP: Duration = Duration::from_millis(1);

/// A run that lasts this long in simulated time is considered hung, and fails.
const TIME_MAX: Duration = Duration::from_secs(2 * 60 * 60);

/// Stack size of the simulation thread. It is generous because futures are large in debug builds.
const STACK_BYTES: usize = 32 << 20;

/// The result of a [`run`].
#[derive(Debug)]
pub struct Run {
    /// The duration of the run, in simulated time.
    pub lasted: Duration,
    pub trace: Trace,
    /// The reason why the run failed, usually the message of the first panic in any task of any
    /// process. `None` if the run passed.
    pub failure: Option<String>,
}

/// The state shared by all processes of a run.
struct Simulation {
    now: Duration,
    processes: Vec<ProcessState>,
    /// The process that is currently executing.
    current: Process,
    network: Network,
    clocks: BTreeMap<Host, Clock>,
    trace: Trace,
    dir: TempDir,
}

thread_local! {
    static SIMULATION: RefCell<Option<Simulation>> = const { RefCell::new(None) };
    static FIRST_PANIC: RefCell<Option<String>> = const { RefCell::new(None) };
}

fn with<T>(act: impl FnOnce(&mut Simulation) -> T) -> T {
    SIMULATION.with_borrow_mut(|simulation| act(simulation.as_mut().expect("inside a simulation")))
}

/// Returns whether the caller is inside a [`run`].
pub fn is_running() -> bool {
    SIMULATION.with_borrow(Option::is_some)
}

/// Returns the simulated time since the start of the run, unaffected by clock drift. Use it to
/// compare times across processes, because an `Instant` is only valid within one process.
pub fn now() -> Duration {
    with(|simulation| simulation.now)
}

/// Returns the host of the calling process.
pub fn host() -> Host {
    with(|simulation| simulation.processes[simulation.current.index()].host)
}

/// Returns a temporary directory on the real file system, which is removed after the run. Its path
/// is masked in the trace.
pub fn dir() -> PathBuf {
    with(|simulation| simulation.dir.path().to_owned())
}

/// Runs a simulation with `main` as its first process, until `main` returns or any task panics.
pub fn run<F>(seed: u64, main: impl FnOnce() -> F + Send) -> Run
where
    F: Future<Output = ()> + 'static,
{
    record_panics();
    // Libraries keep random generators in thread-locals, so each run needs a new thread.
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().name(format!("seed {seed}"));
        let thread = thread.stack_size(STACK_BYTES).spawn_scoped(scope, || drive(seed, main));
        thread.expect("a thread").join().unwrap_or_else(|why| panic::resume_unwind(why))
    })
}

/// Installs a panic hook that records the first panic. Otherwise tokio would hide a panic in the
/// `JoinHandle` of its task.
fn record_panics() {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let print = panic::take_hook();
        panic::set_hook(Box::new(move |panic| {
            let message = panic.payload_as_str().unwrap_or("a panic without a message");
            FIRST_PANIC.with_borrow_mut(|first| *first = first.take().or(Some(message.into())));
            print(panic);
        }));
    });
}

fn drive<F: Future<Output = ()> + 'static>(seed: u64, main: impl FnOnce() -> F) -> Run {
    // Prefer a directory in memory, where fsync is instant.
    let dir = TempDir::with_prefix_in("simulation-", "/dev/shm");
    let dir = dir.or_else(|_| TempDir::with_prefix("simulation-")).expect("a directory");
    fastrand::seed(seed);
    SIMULATION.set(Some(Simulation {
        now: Duration::ZERO,
        processes: Vec::new(),
        current: Process::MAIN,
        network: Network::default(),
        clocks: BTreeMap::new(),
        trace: Trace::default(),
        dir,
    }));
    let mut main = Some(main().map(|()| Exit::Code(0)));
    spawn(MAIN_HOST, MAIN_NAME, move || main.take().expect("it does not restart"));

    let mut executors: Vec<Option<Executor>> = Vec::new();
    let failure = loop {
        process::step_all(&mut executors);
        if let Some(message) = FIRST_PANIC.take() {
            break Some(message);
        }
        if Process::MAIN.exit_code().is_some() {
            break None;
        }
        if now() >= TIME_MAX {
            break Some(format!("the run did not finish within {TIME_MAX:?} of simulated time"));
        }
        with(|simulation| {
            simulation.now += STEP;
            simulation.network.step(simulation.now, &mut simulation.trace);
        });
    };
    let (lasted, trace) =
        with(|simulation| (simulation.now, std::mem::take(&mut simulation.trace)));
    // Destructors still use the simulation, so drop it last.
    drop(executors);
    drop(with(|simulation| {
        simulation.processes.iter_mut().map(ProcessState::take_main).collect::<Vec<_>>()
    }));
    drop(SIMULATION.take());
    Run { lasted, trace, failure }
}
