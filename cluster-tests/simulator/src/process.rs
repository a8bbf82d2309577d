//! Simulated processes and their tokio runtimes.

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::LocalBoxFuture;
use tokio::runtime::{Builder, RngSeed, Runtime};
use tokio::task::LocalSet;
use tokio::time::{advance, sleep};

use crate::world::SimulatedWorld;
use crate::{Host, STEP, with};

/// How the main function of a simulated process exits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exit {
    Code(u8),
    /// The process loses its tasks and sockets and starts again, like after `exec`.
    Restart,
}

/// The exit code of a killed process, as shells report it.
const KILLED: u8 = 137;

/// The maximum number of task polls in one step before the run fails. Computation takes no
/// simulated time, so a task that busy-waits for a deadline would otherwise spin forever.
const POLLS_MAX: u32 = 200_000;

thread_local! {
    static POLLS: Cell<u32> = const { Cell::new(0) };
}

/// A handle to a process. Dropping it has no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Process(usize);

type Main = Box<dyn FnMut() -> LocalBoxFuture<'static, Exit>>;

pub(crate) struct ProcessState {
    pub host: Host,
    pub name: String,
    pub output: String,
    main: Option<Main>,
    is_paused: bool,
    exit: Option<Exit>,
}

impl ProcessState {
    pub fn take_main(&mut self) -> Option<Main> {
        self.main.take()
    }
}

/// Starts a process, and powers its host on.
pub fn spawn<F>(host: Host, name: &str, mut main: impl FnMut() -> F + 'static) -> Process
where
    F: Future<Output = Exit> + 'static,
{
    let main: Option<Main> = Some(Box::new(move || main().boxed_local()));
    let name = name.to_owned();
    let output = String::new();
    let state = ProcessState { host, name, output, main, is_paused: false, exit: None };
    with(|simulation| {
        simulation.network.power_on(host);
        simulation.processes.push(state);
        Process(simulation.processes.len() - 1)
    })
}

impl Process {
    pub(crate) const MAIN: Self = Self(0);

    pub(crate) fn index(self) -> usize {
        self.0
    }

    fn state<T>(self, act: impl FnOnce(&mut ProcessState) -> T) -> T {
        with(|simulation| act(&mut simulation.processes[self.0]))
    }

    /// Kills the process, like SIGKILL. Its host closes its connections.
    pub fn kill(self) {
        self.end(Exit::Code(KILLED));
    }

    /// Kills the process and powers off its host, so that peers are not notified.
    pub fn cut_power(self) {
        let host = self.state(|state| state.host);
        with(|simulation| simulation.network.power_off(host));
        self.kill();
    }

    fn end(self, exit: Exit) {
        if self.exit_code().is_none() {
            self.state(|state| state.exit = Some(exit));
        }
        with(|simulation| simulation.network.close_all_of(self));
    }

    /// Suspends the process, like SIGSTOP. Its clocks keep running, and its host still accepts
    /// connections and data.
    pub fn pause(self) {
        self.state(|state| state.is_paused = true);
    }

    pub fn resume(self) {
        self.state(|state| state.is_paused = false);
    }

    /// Returns the exit code, or `None` if the process has not exited.
    pub fn exit_code(self) -> Option<u8> {
        match self.state(|state| state.exit)? {
            Exit::Code(code) => Some(code),
            Exit::Restart => None,
        }
    }

    /// Returns the lines that the process has passed to [`crate::log`].
    pub fn output(self) -> String {
        self.state(|state| state.output.clone())
    }
}

/// The runtime and the tasks of one process.
pub(crate) struct Executor {
    process: Process,
    world: Arc<SimulatedWorld>,
    /// The task set and its runtime. `None` only while the executor is being dropped.
    tasks: Option<(LocalSet, Runtime)>,
    /// How far the runtime's clock lags behind the host's clock.
    owed: Duration,
}

/// Advances all processes by one step. `executors` holds one slot per process.
pub(crate) fn step_all(executors: &mut Vec<Option<Executor>>) {
    executors.resize_with(with(|simulation| simulation.processes.len()), || None);
    // Step in start order, so that a killed process is dropped before its successor starts.
    for (process, executor) in (0..).map(Process).zip(executors) {
        match process.state(|state| state.exit) {
            None => executor.get_or_insert_with(|| Executor::start(process)).step(),
            Some(Exit::Code(_)) => *executor = None,
            Some(Exit::Restart) => {
                *executor = None;
                process.state(|state| state.exit = None);
            }
        }
    }
}

impl Executor {
    fn start(process: Process) -> Self {
        let seed = RngSeed::from_bytes(&fastrand::u64(..).to_le_bytes());
        let mut runtime = Builder::new_current_thread();
        runtime.enable_time().start_paused(true).rng_seed(seed).on_before_task_poll(|task| {
            POLLS.set(POLLS.get() + 1);
            let place = task.spawned_at();
            assert!(POLLS.get() < POLLS_MAX, "busy loop detected; last task spawned at {place}");
        });
        let runtime = runtime.build().expect("a runtime");
        let host = process.state(|state| state.host);
        let world = Arc::new(runtime.block_on(async { SimulatedWorld::new(host, process) }));
        let tasks = LocalSet::new();
        tasks.spawn_local(async move {
            let mut main = process.state(ProcessState::take_main).expect("a main function");
            let running = main();
            process.state(|state| state.main = Some(main));
            process.end(running.await);
        });
        Self { process, world, tasks: Some((tasks, runtime)), owed: Duration::ZERO }
    }

    fn step(&mut self) {
        let (drift_ppm, is_paused) = with(|simulation| {
            simulation.current = self.process;
            let state = &simulation.processes[self.process.0];
            (simulation.clocks.get(&state.host).map_or(0, |it| it.drift_ppm), state.is_paused)
        });
        self.owed += STEP.mul_f64(1.0 + drift_ppm as f64 / 1e6);
        let Some((tasks, runtime)) = self.tasks.as_ref().filter(|_| !is_paused) else { return };
        let due = Duration::from_millis(self.owed.as_millis() as u64);
        let Some(missed) = due.checked_sub(STEP) else { return };
        self.owed -= due;
        let step = async {
            if !missed.is_zero() {
                advance(missed).await;
            }
            // A paused clock advances only when all tasks are idle.
            sleep(STEP).await;
        };
        POLLS.set(0);
        let step = || roster_world::enter(self.world.clone(), || tasks.block_on(runtime, step));
        // Ignore panics here: the panic hook has already recorded them, which ends the run.
        drop(catch_unwind(AssertUnwindSafe(step)));
    }
}

impl Drop for Executor {
    fn drop(&mut self) {
        with(|simulation| simulation.current = self.process);
        let Some((tasks, runtime)) = self.tasks.take() else { return };
        let lines = with(|simulation| simulation.trace.lines.len());
        roster_world::enter(self.world.clone(), || {
            let entered = runtime.enter();
            drop(tasks);
            drop(entered);
            drop(runtime);
        });
        with(|simulation| {
            // Destructors may have opened connections.
            simulation.network.close_all_of(self.process);
            // Discard what destructors logged. It is not deterministic, because tokio drops tasks
            // in an order that depends on task ids, which are shared by all threads.
            simulation.trace.lines.truncate(lines);
        });
    }
}
