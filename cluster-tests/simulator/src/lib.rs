//! Runs many processes on one thread, in simulated time. One seed decides all that happens, so a
//! run can be repeated exactly.
//!
//! - Each [`Process`] has a tokio runtime of its own, whose clock is paused. The simulator advances
//!   them in turn, a millisecond at a time. Computing takes no time.
//! - A process reaches clocks, sockets and threads through [`roster_world`], which the simulator
//!   implements.
//! - [`network`] is the TCP between the hosts, and [`clocks`] has their clocks.
//!
//! [`run`] begins a run, and [`simulated`] makes a test one. Functions about processes, clocks and
//! the network must be called from inside it.
//!
//! turmoil works in the same way. But it cannot pause a process or let its clock drift, and its TCP
//! does not send lost data again, so that no request would ever arrive late.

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

/// The host of the function that [`run`] is given.
pub const MAIN_HOST: Host = 0;
const MAIN_NAME: &str = "test";

/// The resolution of simulated time, which is that of tokio's timers.
const STEP: Duration = Duration::from_millis(1);

/// Simulated time after which a run counts as hanging.
const TIME_MAX: Duration = Duration::from_secs(2 * 60 * 60);

/// The futures of a debug build are large.
const STACK_BYTES: usize = 32 << 20;

/// The result of a [`run`].
#[derive(Debug)]
pub struct Run {
    /// The simulated time that has passed.
    pub lasted: Duration,
    pub trace: Trace,
    /// The message of the first panic in any task of any process, which has ended the run.
    pub failure: Option<String>,
}

/// All that the processes of a run share.
struct Simulation {
    now: Duration,
    processes: Vec<ProcessState>,
    /// The process that is running at this moment.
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

/// Returns the true time since the start of the run. `Instant`s are only good within one process.
pub fn now() -> Duration {
    with(|simulation| simulation.now)
}

/// Returns the host of the calling process.
pub fn host() -> Host {
    with(|simulation| simulation.processes[simulation.current.index()].host)
}

/// Returns a real directory that is removed after the run. The trace does not show its name.
pub fn dir() -> PathBuf {
    with(|simulation| simulation.dir.path().to_owned())
}

/// Runs `main` as the first process, until it ends or anything panics.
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

/// Makes panics visible that tokio would keep in the handle of their task.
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
    // A directory in memory needs no time for its fsyncs.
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
            break Some(format!("the run has not ended within {TIME_MAX:?} of simulated time"));
        }
        with(|simulation| {
            simulation.now += STEP;
            simulation.network.step(simulation.now, &mut simulation.trace);
        });
    };
    let (lasted, trace) =
        with(|simulation| (simulation.now, std::mem::take(&mut simulation.trace)));
    // Destructors still use the simulation, so it goes last.
    drop(executors);
    drop(with(|simulation| {
        simulation.processes.iter_mut().map(ProcessState::take_main).collect::<Vec<_>>()
    }));
    drop(SIMULATION.take());
    Run { lasted, trace, failure }
}
