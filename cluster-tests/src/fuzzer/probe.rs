//! The fuzzer's implementation of the `roster_probes` macros. This module also tracks the named
//! parts of a fuzzer run, such as rounds, faults and client jobs. The `--without` option skips
//! parts by name.

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use roster_probes::simulation::{self, Mark, Stall};
use simulator::{Host, log, now};
use tokio::task;

use super::Case;
use super::checker::Checker;
use super::edge::FAR;
use super::setup::{Setup, Shape};

/// A `sometimes!` or `may_stall!` call site counts as rare until a node has executed it this many
/// times.
const RARE_UNTIL: u32 = 4;

/// Names of the limits that the fuzzer rarely lowers, because low values keep clients from making
/// progress. Nodes then constantly reject requests: heartbeats, writes with an idempotency key, or
/// watches, depending on the limit.
const STARVING: [&str; 3] = ["waiting_max", "IDEMPOTENCY_BYTES_MAX", "watchers_max"];
const STARVING_ONE_IN: u64 = 8;

/// Names of the limits on the size of a replication message. They are not lowered in a run with
/// [`Shape::Crowd`]. With one entry per message, a crowd writes as fast as a follower can replicate,
/// so a follower that has fallen behind would never catch up.
const REPLICATION_LIMITS: [&str; 2] = ["READ_BYTES_MAX", "max_payload_entries"];

/// Controls the test hooks (the `roster_probes` macros) in the simulated nodes, and records which
/// hooks are reached. Also records the rounds, faults, jobs and other parts of the fuzzer run. This
/// handle is cheap to clone.
#[derive(Clone)]
pub struct Probe(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    case: Case,
    /// The names of the parts of the run (rounds, faults, jobs and so on) that have started so far,
    /// in order.
    parts: Vec<String>,
    skipped: BTreeSet<String>,
    reached: BTreeMap<(Mark, Host), u32>,
    /// The nodes that have executed a rarely reached line of instrumented code since the last call
    /// to [`Probe::take_rare`].
    rare: Vec<Host>,
    /// The probability, in percent, that the fuzzer lowers a given limit in this run. The limits in
    /// `STARVING` are lowered less often. A limit can be lowered only if the node's code wraps it
    /// in the `limit!` macro.
    shrunk_percent: u64,
    is_crowd: bool,
    limits: BTreeMap<&'static str, Option<u8>>,
    stalls: Vec<Stalls>,
    hiccups: Option<Hiccups>,
    /// The number of new Roster releases that this run has simulated so far. Each release has its
    /// own cluster version.
    releases: u32,
    /// The nodes that still run the previous release.
    outdated: BTreeSet<Host>,
}

/// Frequent short stalls that change the order in which tasks run. A fifth of the `may_stall!` call
/// sites are selected. A task that reaches a selected site stalls with a probability of 1/3.
///
/// After a stall, the task is exempt at that site for as long as it has stalled. Otherwise, the
/// stalls in a loop would add up to more than a fault-free period allows.
struct Hiccups {
    longest: Duration,
    salt: u64,
    random: fastrand::Rng,
    exempt_until: BTreeMap<(Mark, Option<task::Id>), Duration>,
}

/// An injected fault that makes tasks stall. The fault selects a third of the `may_stall!` call
/// sites, and causes one stall at each selected site.
struct Stalls {
    /// The affected node, or `None` for all nodes.
    node: Option<Host>,
    span: Duration,
    salt: u64,
    used: BTreeSet<Mark>,
}

fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

impl State {
    fn has(&mut self, part: &str) -> bool {
        let is_enabled = !self.case.without.contains(part);
        if !is_enabled {
            self.skipped.insert(part.into());
        } else if !self.parts.iter().any(|known| known == part) {
            self.parts.push(part.into());
        }
        is_enabled
    }

    fn stall(&mut self, node: Host, place: Mark) -> Option<Duration> {
        let stalls = self.stalls.iter_mut().find(|it| {
            let is_chosen = hash((it.salt, place.text)).is_multiple_of(3);
            is_chosen && it.node.is_none_or(|only| only == node) && !it.used.contains(&place)
        })?;
        stalls.used.insert(place);
        Some(stalls.span)
    }

    fn hiccup(&mut self, place: Mark) -> Option<Duration> {
        let Hiccups { longest, salt, random, exempt_until } = self.hiccups.as_mut()?;
        let key = (place, task::try_id());
        let is_chosen = hash((*salt, place.text)).is_multiple_of(5);
        let is_exempt = exempt_until.get(&key).is_some_and(|until| now() <= *until);
        if !is_chosen || is_exempt || random.u8(..3) != 0 {
            return None;
        }
        let span = longest.mul_f64(random.f64());
        exempt_until.insert(key, now() + 2 * span);
        Some(span)
    }
}

impl Probe {
    pub fn new(case: Case) -> Self {
        Self(Arc::new(Mutex::new(State { case, ..State::default() })))
    }

    /// Installs this probe on the current thread. The `roster_probes` macros in the simulated nodes
    /// then call this probe.
    pub fn install(&self, checker: &Checker, setup: &Setup) {
        let mut state = self.0.lock();
        state.shrunk_percent = setup.shrunk_percent;
        state.is_crowd = setup.shape == Shape::Crowd;
        simulation::install(Installed(self.clone(), checker.clone()));
    }

    /// Returns whether the run includes the named part, such as a fault or a kind of client. Also
    /// reseeds the random generator from the part's name, so that skipping other parts does not
    /// change this part's random choices.
    pub fn has(&self, part: &str) -> bool {
        let mut state = self.0.lock();
        fastrand::seed(hash((state.case.seed, part)));
        state.has(part)
    }

    /// Wraps a task so that it has its own random number stream, independent of what other tasks
    /// draw.
    pub fn apart<F: Future>(
        &self,
        name: &str,
        task: F,
    ) -> impl Future<Output = F::Output> + use<F> {
        let mut task_seed = hash((self.0.lock().case.seed, name));
        let mut task = Box::pin(task);
        poll_fn(move |context| {
            let others = fastrand::get_seed();
            fastrand::seed(task_seed);
            let polled = task.as_mut().poll(context);
            task_seed = fastrand::get_seed();
            fastrand::seed(others);
            polled
        })
    }

    /// Simulates the release of a new Roster version. The given `nodes` stay on the previous
    /// version, and all other nodes are upgraded. Does nothing if one of the given nodes is already
    /// a version behind.
    pub fn release_beside(&self, nodes: BTreeSet<Host>) {
        let mut state = self.0.lock();
        if state.outdated.is_disjoint(&nodes) {
            state.releases += 1;
            state.outdated = nodes;
        }
    }

    /// Sets whether a stopped node will start with the previous release or the newest one.
    pub fn set_outdated(&self, node: Host, is_outdated: bool) {
        let outdated = &mut self.0.lock().outdated;
        outdated.remove(&node);
        outdated.extend(is_outdated.then_some(node));
    }

    pub fn parts(&self) -> Vec<String> {
        self.0.lock().parts.clone()
    }

    pub fn reached(&self) -> BTreeSet<Mark> {
        self.0.lock().reached.keys().map(|(mark, _)| *mark).collect()
    }

    /// Returns whether the limit with this name is reduced in this run.
    pub fn has_shrunk(&self, limit: &str) -> bool {
        self.0.lock().parts.iter().any(|part| part == limit)
    }

    /// Returns whether this run has lowered one of the limits in [`STARVING`], which prevents some
    /// clients from making progress.
    pub fn starves_clients(&self) -> bool {
        STARVING.iter().any(|limit| self.has_shrunk(limit))
    }

    /// Returns the names in the `--without` option that had no effect, because the fuzzer never
    /// reached a round, fault or other part of the run with that name.
    pub fn unmet(&self) -> Vec<String> {
        let state = self.0.lock();
        state.case.without.difference(&state.skipped).cloned().collect()
    }

    pub fn take_rare(&self) -> Vec<Host> {
        std::mem::take(&mut self.0.lock().rare)
    }

    /// Makes some tasks pause for the duration `span` at their next `may_stall!` call. Affects the
    /// given node, or all nodes if `node` is `None`.
    pub fn stall(&self, node: Option<Host>, span: Duration) {
        self.0.lock().stalls.push(Stalls {
            node,
            span,
            salt: fastrand::u64(..),
            used: BTreeSet::new(),
        });
    }

    /// Starts injecting frequent stalls into tasks on all nodes. The stalls occur at a few randomly
    /// chosen `may_stall!` calls. `longest` is the maximum duration of one stall.
    pub fn begin_hiccups(&self, longest: Duration) {
        let salt = fastrand::u64(..);
        let random = fastrand::Rng::with_seed(fastrand::u64(..));
        let exempt_until = BTreeMap::new();
        self.0.lock().hiccups = Some(Hiccups { longest, salt, random, exempt_until });
    }

    /// Stops injecting stalls. Tasks that are already stalled wait out their remaining time.
    pub fn end_stalls(&self) {
        let mut state = self.0.lock();
        (state.stalls, state.hiccups) = Default::default();
    }
}

/// The hooks that the fuzzer installs on the simulation thread to inject faults and run checks.
/// Failover tests also use a remote cluster, which is exempt from these faults and checks.
struct Installed(Probe, Checker);

impl simulation::Probe for Installed {
    fn reach(&self, mark: Mark) {
        let node = simulator::host();
        let mut state = self.0.0.lock();
        let count = state.reached.entry((mark, node)).or_default();
        *count += 1;
        if *count <= RARE_UNTIL && node != FAR {
            state.rare.push(node);
            log(mark.text);
        }
    }

    fn limit(&self, expression: &'static str) -> Option<u8> {
        let mut state = (simulator::host() != FAR).then(|| self.0.0.lock())?;
        if let Some(known) = state.limits.get(expression) {
            return *known;
        }
        let name = expression.rsplit('.').next()?.trim_end_matches(['(', ')', '?']);
        let drawn = hash((state.case.seed, name));
        let out_of = if STARVING.contains(&name) { 100 * STARVING_ONE_IN } else { 100 };
        let is_exempt = state.is_crowd && REPLICATION_LIMITS.contains(&name);
        let is_shrunk = !is_exempt && drawn % out_of < state.shrunk_percent && state.has(name);
        let small = is_shrunk.then_some((drawn / out_of % 3 + 1) as u8);
        small.inspect(|small| log(format!("the limit {name} is {small}")));
        *state.limits.entry(expression).or_insert(small)
    }

    fn stall(&self, place: Mark) -> Option<Stall> {
        let mut state = (simulator::host() != FAR).then(|| self.0.0.lock())?;
        let span = state.stall(simulator::host(), place).or_else(|| state.hiccup(place))?;
        Some(Box::pin(tokio::time::sleep(span)))
    }

    fn versions_ahead(&self) -> u32 {
        let state = self.0.0.lock();
        state.releases - u32::from(state.outdated.contains(&simulator::host()))
    }

    fn observe(&self, event: &dyn Any) {
        if simulator::host() != FAR {
            self.1.observe(event);
        }
    }
}
