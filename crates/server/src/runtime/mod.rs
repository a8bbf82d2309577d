//! The threads of a node. They are split into three groups, so that client requests cannot starve
//! Raft of CPU time and cause an unnecessary election.
//!
//! - The **core** runs Raft, the peer port and the loop that expires sessions. It also forwards
//!   requests to the leader, except for heartbeats. All work that reaches the core is already
//!   bounded and batched, and large writes are applied on the blocking thread pool.
//! - The **client threads** serve the API: they parse requests, handle the cheap ones and write to
//!   sockets. They also build subscriber reports in small steps, and send heartbeats to the leader
//!   in batches. Nothing slow may run on these threads, because it would delay the heartbeats.
//! - The **background threads** do the slow work: searches, long lists, the initial state of
//!   watches, and reads of the history. They run at low priority.

pub(crate) mod background;
pub mod process;

use std::cell::Cell;
use std::time::Duration;

use tokio::runtime::{Builder, Handle, Runtime};

/// Nice value of the background threads. When they compete with the node's other threads for a CPU,
/// they get about a tenth of its time.
const BACKGROUND_NICE: i32 = 10;

/// How long shutdown waits for blocking tasks that are still running on the `core` runtime after
/// the node has stopped. Without a timeout, a lookup at an unresponsive DNS server could delay the
/// exit until the service manager kills the process.
const LAST_WORK_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum number of core threads. Disk writes run on separate threads.
const CORE_THREADS_MAX: usize = 4;

/// Number of worker threads in each of the node's three tokio runtimes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ThreadCounts {
    pub core: usize,
    pub clients: usize,
    pub background: usize,
}

impl ThreadCounts {
    /// Returns the thread counts for the CPU cores available to this process. The `clients` runtime
    /// gets half of the cores. The `core` and `background` runtimes each get a quarter.
    pub fn of_this_machine() -> Self {
        Self { core: cores(4).min(CORE_THREADS_MAX), clients: cores(2), background: cores(4) }
    }
}

/// Returns the number of CPU cores divided by `share`, but at least one.
///
/// Running more threads than cores wastes CPU time, because the threads keep waking each other. For
/// example, with three nodes on two cores, a registration takes 25% less CPU time if each node
/// handles all requests on one thread rather than on two.
fn cores(share: usize) -> usize {
    let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    (cores / share).max(1)
}

/// The three tokio runtimes of a node. Dropping this value stops their threads.
#[derive(Debug)]
pub struct Threads {
    core: Runtime,
    clients: Runtime,
    background: Runtime,
}

/// Handles to the tokio runtimes of the client threads and the background threads.
#[derive(Clone, Debug)]
pub struct RuntimeHandles {
    pub clients: Handle,
    pub background: Handle,
}

impl Threads {
    pub fn start(counts: ThreadCounts) -> std::io::Result<Self> {
        let mut background = group("background", counts.background);
        background.on_thread_start(lower_priority);
        // Worker threads and blocking threads come from the same pool and start with the same name.
        // Only workers park, so the park hook can rename them.
        let mut core = group("blocking", counts.core);
        core.on_thread_park(name_as_core);
        Ok(Self {
            core: core.build()?,
            clients: group("clients", counts.clients).build()?,
            background: background.build()?,
        })
    }

    pub fn runtimes(&self) -> RuntimeHandles {
        RuntimeHandles {
            clients: self.clients.handle().clone(),
            background: self.background.handle().clone(),
        }
    }

    /// Runs the `node` future on the `core` runtime. When the future completes, the `background`
    /// and `clients` runtimes are shut down immediately. The `core` runtime gets at most
    /// `LAST_WORK_TIMEOUT` to finish its remaining work.
    pub fn run<T>(self, node: impl Future<Output = T>) -> T {
        let ended = self.core.block_on(node);
        self.background.shutdown_background();
        self.clients.shutdown_background();
        self.core.shutdown_timeout(LAST_WORK_TIMEOUT);
        ended
    }
}

fn group(name: &str, threads: usize) -> Builder {
    let mut builder = Builder::new_multi_thread();
    builder.worker_threads(threads).thread_name(name).enable_all();
    builder
}

/// Renames the calling thread to "core", as shown by `top`. This writes to `/proc`, so it only
/// works on Linux.
fn name_as_core() {
    thread_local!(static IS_NAMED: Cell<bool> = const { Cell::new(false) });
    if !IS_NAMED.replace(true) {
        drop(std::fs::write("/proc/thread-self/comm", "core"));
    }
}

/// Lowers the priority of the calling thread. On Linux `nice` affects only that thread.
fn lower_priority() {
    if let Err(e) = rustix::process::nice(BACKGROUND_NICE) {
        tracing::warn!(
            "cannot lower the priority of the background threads, so searches and large list \
             requests may delay other requests: {e}"
        );
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn a_hanging_thread_does_not_delay_the_end_of_a_node() {
        let one_each = ThreadCounts { core: 1, clients: 1, background: 1 };
        let threads = Threads::start(one_each).expect("they start");
        let (response, name_server) = mpsc::channel::<()>();
        let (sender, ended) = mpsc::channel();
        #[expect(clippy::disallowed_methods, reason = "the test is about real threads")]
        std::thread::spawn(move || {
            threads.run(async {
                drop(roster_world::blocking(move || name_server.recv()));
            });
            sender.send(())
        });
        ended.recv_timeout(Duration::from_secs(60)).expect("it ends");
        drop(response);
    }
}
