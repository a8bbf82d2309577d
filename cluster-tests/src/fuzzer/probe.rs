//! The fuzzer's end of the macros in the nodes, and the parts of a run that can be left out.

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use roster_probes::simulation::{self, Mark, Stall};
use simulator::{Host, log};

use super::Case;
use super::checker::Checker;
use super::edge::FAR;

/// A mark counts as rare until a node has reached it this often.
const RARE_UNTIL: u32 = 4;

/// Nodes reject heartbeats, keyed writes or watches all the time if one of these limits is small, so
/// few seeds shrink them.
const STARVING: [&str; 3] = ["waiting_max", "IDEMPOTENCY_BYTES_MAX", "watchers_max"];
const STARVING_ONE_IN: u64 = 8;

/// Cheap to clone.
#[derive(Clone)]
pub struct Probe(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    case: Case,
    /// The names of the parts that have begun, in that order.
    parts: Vec<String>,
    left_out: BTreeSet<String>,
    reached: BTreeMap<(Mark, Host), u32>,
    /// The nodes that have reached a rare mark since [`Probe::take_rare`].
    rare: Vec<Host>,
    /// Of a hundred limits, this many are shrunk.
    shrunk_percent: u64,
    limits: BTreeMap<&'static str, Option<u8>>,
    stalls: Vec<Stalls>,
    hiccups: Option<Hiccups>,
    /// The number of releases that have come out in this run, each with a level of its own.
    releases: u32,
    /// The nodes that have the release before the newest.
    outdated: BTreeSet<Host>,
}

/// Holds up tasks at a fifth of the places, every third time, so that other tasks overtake them.
struct Hiccups {
    longest: Duration,
    salt: u64,
    random: fastrand::Rng,
}

/// Holds up a third of the places, each of them once.
struct Stalls {
    /// `None` for all nodes.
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
        let is_kept = !self.case.without.contains(part);
        if !is_kept {
            self.left_out.insert(part.into());
        } else if !self.parts.iter().any(|known| known == part) {
            self.parts.push(part.into());
        }
        is_kept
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
        let Hiccups { longest, salt, random } = self.hiccups.as_mut()?;
        let is_chosen = hash((*salt, place.text)).is_multiple_of(5);
        (is_chosen && random.u8(..3) == 0).then(|| longest.mul_f64(random.f64()))
    }
}

impl Probe {
    pub fn new(case: Case) -> Self {
        Self(Arc::new(Mutex::new(State { case, ..State::default() })))
    }

    /// Connects the macros of this run's nodes.
    pub fn install(&self, checker: &Checker, shrunk_percent: u64) {
        self.0.lock().shrunk_percent = shrunk_percent;
        simulation::install(Installed(self.clone(), checker.clone()));
    }

    /// Returns whether the run has a part, such as a fault or a kind of client. The random choices
    /// that follow depend on its name, so they are the same if other parts are left out.
    pub fn has(&self, part: &str) -> bool {
        let mut state = self.0.lock();
        fastrand::seed(hash((state.case.seed, part)));
        state.has(part)
    }

    /// Gives a task random choices of its own, which are the same whatever other tasks draw.
    pub fn apart<F: Future>(
        &self,
        name: &str,
        task: F,
    ) -> impl Future<Output = F::Output> + use<F> {
        let mut own = hash((self.0.lock().case.seed, name));
        let mut task = Box::pin(task);
        poll_fn(move |context| {
            let others = fastrand::get_seed();
            fastrand::seed(own);
            let polled = task.as_mut().poll(context);
            own = fastrand::get_seed();
            fastrand::seed(others);
            polled
        })
    }

    /// Brings out a release, which all but these nodes have, unless one of them lacks the last one.
    pub fn release_beside(&self, nodes: BTreeSet<Host>) {
        let mut state = self.0.lock();
        if state.outdated.is_disjoint(&nodes) {
            (state.releases, state.outdated) = (state.releases + 1, nodes);
        }
    }

    /// Gives a node that does not run the newest release, or the one before.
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

    /// Returns whether the limit with this name is small.
    pub fn has_shrunk(&self, limit: &str) -> bool {
        self.0.lock().parts.iter().any(|part| part == limit)
    }

    /// Returns whether the limits are too small for all clients to work.
    pub fn starves_clients(&self) -> bool {
        STARVING.iter().any(|limit| self.has_shrunk(limit))
    }

    /// Returns the parts that were to be left out, and that the run has not come to.
    pub fn unmet(&self) -> Vec<String> {
        let state = self.0.lock();
        state.case.without.difference(&state.left_out).cloned().collect()
    }

    pub fn take_rare(&self) -> Vec<Host> {
        std::mem::take(&mut self.0.lock().rare)
    }

    /// Lets some tasks of a node, or of all nodes, stand still when they next get to a marked place.
    pub fn stall(&self, node: Option<Host>, span: Duration) {
        self.0.lock().stalls.push(Stalls {
            node,
            span,
            salt: fastrand::u64(..),
            used: BTreeSet::new(),
        });
    }

    /// Lets tasks of all nodes often stand still at a few places, for up to `longest`.
    pub fn begin_hiccups(&self, longest: Duration) {
        let salt = fastrand::u64(..);
        let random = fastrand::Rng::with_seed(fastrand::u64(..));
        self.0.lock().hiccups = Some(Hiccups { longest, salt, random });
    }

    /// Tasks that stand still already do so to the end of their time.
    pub fn end_stalls(&self) {
        let mut state = self.0.lock();
        (state.stalls, state.hiccups) = Default::default();
    }
}

/// It leaves the far cluster alone.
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
        let is_shrunk = drawn % out_of < state.shrunk_percent && state.has(name);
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
