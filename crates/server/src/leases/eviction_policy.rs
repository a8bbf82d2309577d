//! Self-preservation slows evictions down while many sessions expire at once, and ends by itself.
//! This module decides which expired sessions are evicted when. It is pure: the caller passes the
//! randomness and the time. `now` is in milliseconds of the lease clock, the leader's monotonic
//! clock for session deadlines.
//!
//! # Dead clients or a fault of our own
//!
//! When a client's heartbeats stop, either the client has died, or the network or a node between it
//! and the leader has failed. For a single client the two cases look the same. But many clients
//! seldom die together, while a failed network or node always silences many. So a mass loss is
//! assumed to be our own fault until an operator overrides that or much time has passed. A mass
//! loss is detected in two ways:
//!
//! - **By percentage.** More than a set percentage of one app's instances, or of all instances, is
//!   lost: evicted within the configured time window, or expired now. Deregistered instances do not
//!   count, nor those whose eviction an operator allowed. A loss of only a few sessions never
//!   counts, whatever its percentage: one machine takes a third of an app with three instances
//!   with it, and all the instances of its agents, whose sessions count as one.
//! - **By node.** The leader cannot reach a member. Clients that send their heartbeats to this
//!   member may be alive, so sessions whose last heartbeat came through it are kept until one TTL
//!   after it is back, even if they are a small share of their app.
//!
//!   If only a few sessions are silent, they are evicted immediately. Their clients probably ran on
//!   the member's machine and died with it: live clients switch to another node, if they know one,
//!   within a third of their TTL.
//!
//!   A new leader does not know through which member earlier heartbeats came. So if a session has
//!   been silent since the election, any unreachable member may be blamed.
//!
//! A node that reaches the leader but not its clients cannot be detected here. If it silences many
//! clients, the percentages show the loss.
//!
//! # Exemptions
//!
//! Self-preservation protects the lists that callers read. It is off for sessions whose work would
//! stay undone, see [`ExpiredSession::may_preserve`]. They are evicted at the ordinary rate, and
//! count towards no loss.
//!
//! # Effect
//!
//! An expired session that is not evicted yet can still be renewed. If its eviction is slowed down
//! or suspended, everyone sees it as `suspect`.
//!
//! Self-preservation applies to a [`Scope`]: all instances, those of one app, or those whose last
//! heartbeat came through one node. The expired sessions of a scope in self-preservation are
//! evicted at a steady rate, the last one after the configured time. All other sessions are evicted
//! at the ordinary rate, the general limit on evictions per second. While the whole registry is in
//! self-preservation, apps that lost only a few sessions still have them evicted immediately, but
//! only up to a limit for all apps together: one lost instance in each of many tiny apps is a mass
//! loss too. Apps with a mass loss of their own are also limited to their own rate, or the rate for
//! the large apps would empty the small ones within seconds.
//!
//! A scope leaves self-preservation once its loss has been at most half of the threshold for a
//! whole window.

mod overrides;
mod queue;
mod rate_limit;
mod unreachable_nodes;
mod window;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use fastrand::Rng;
pub use roster_api::registry::SelfPreservationSettings;
use roster_probes::limit;
use roster_registry::command::{SelfPreservationEnd, SuspectChange};
use roster_registry::eviction::{EvictionMode, Scope};
use roster_registry::names::{AppName, HostName, NodeId, Revision, SessionId};

use queue::{EvictionQueue, Group};
use rate_limit::Bucket;
use unreachable_nodes::Fault;
use window::Window;

/// Maximum number of [`Group`]s (expired sessions with the same app and rate limits) examined per
/// iteration of the leader's expiry loop. The other groups follow in later iterations.
const GROUPS_PER_TURN: usize = 2_000;

/// Maximum number of sessions evicted per iteration of the leader's expiry loop, so that no
/// iteration takes long.
const SESSIONS_PER_TURN: usize = 2_000;

/// Maximum number of sessions that a background scan examines per iteration of the leader's expiry
/// loop. One scan updates the `suspect` flags (expired, but not evicted yet). Another revisits the
/// sessions of a node that is reachable again.
const EXAMINED_PER_TURN: usize = 1_000;

/// Interval in milliseconds between checks whether a [`Scope`] (an app, a node, or the whole
/// registry) may leave self-preservation.
const EXIT_CHECK_EVERY_MS: u64 = 500;

/// Capacity of the token bucket that limits all evictions: it holds the tokens that accumulate in
/// this many milliseconds.
const ORDINARY_BURST_MS: u64 = 100;

/// Counts registered instances, including those whose eviction is not applied yet.
pub trait InstanceCounts {
    fn instances(&self) -> u64;
    fn instances_of(&self, app: &AppName) -> u64;
}

/// Source of the last sign of life of a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LastContact {
    /// A heartbeat that the client sent to the node with this id.
    Node(NodeId),
    /// A registration under this leader, without a heartbeat since.
    Registration,
    /// This leader has received nothing from the session's own client yet. Heartbeats that other
    /// processes send on the session's behalf do not count.
    NoneYet,
}

/// The name and the address of a host.
pub type Machine = Arc<(HostName, String)>;

/// Expired session: its deadline passed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExpiredSession {
    pub session: SessionId,
    /// Revision of the session's last registration, update or lock request that the leader has
    /// seen. These requests renew a session, so the eviction is ignored if a newer one is in the
    /// log.
    pub touched: Revision,
    pub ttl_ms: u64,
    pub heard: u64,
    pub by: LastContact,
    /// The machine of its agent, if it has one.
    pub machine: Option<Machine>,
    /// Number of the session's instances by app.
    pub instances_by_app: Vec<(AppName, u64)>,
    /// False if self-preservation is off for the session, see
    /// [`roster_registry::catalog::Catalog::may_preserve`].
    pub may_preserve: bool,
}

impl ExpiredSession {
    fn instances(&self) -> u64 {
        self.instances_by_app.iter().map(|(_, count)| count).sum()
    }

    /// Returns the number of rate limit tokens that evicting the session costs: one per instance,
    /// or 1 if it has no instances.
    fn weight(&self) -> u64 {
        self.instances().max(1)
    }

    /// Iterates over the apps of the session's instances; yields one `None` if there are none.
    fn apps(&self) -> impl Iterator<Item = Option<&AppName>> {
        let none = self.instances_by_app.is_empty().then_some(None);
        self.instances_by_app.iter().map(|(app, _)| Some(app)).chain(none)
    }

    fn first_app(&self) -> Option<AppName> {
        self.instances_by_app.first().map(|(app, _)| app.clone())
    }
}

/// Counts of the instances that a [`Scope`] (an app, a node, or the whole registry) has lost
/// through expiry. Reported in logs and in the replicated state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Loss {
    /// Number of expired instances.
    pub expired: u64,
    /// Highest number of instances that were expired or already evicted since self-preservation
    /// began. It determines the eviction rate.
    pub peak: u64,
    /// Number of instances before the evictions began: those of the app if the loss concerns one
    /// app, otherwise those of the whole registry.
    pub total: u64,
}

/// Reports that a [`Scope`] (an app, a node, or the whole registry) entered or left
/// self-preservation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Transition {
    Entered(Scope, Loss),
    Left(Scope, SelfPreservationEnd),
}

/// State of a [`Scope`] (an app, a node, or the whole registry) in self-preservation.
#[derive(Clone, Debug)]
struct ScopeInSelfPreservation {
    peak: u64,
    total: u64,
    removed: u64,
    recovered: u64,
    /// Time since which the scope's number of lost instances has been at most half of the threshold
    /// for self-preservation. If that lasts for the configured time window, self-preservation ends.
    quiet_since: Option<u64>,
    bucket: Bucket,
    /// True for an app that entered self-preservation while the whole registry is in it. The app's
    /// own eviction rate limit applies, but the app is not reported separately, so that one outage
    /// raises one alarm.
    is_hidden: bool,
}

/// What one app, or the whole registry, has lost.
#[derive(Clone, Debug)]
struct Lost {
    instances: Losses,
    /// Those without a machine, and those of each machine that has lost any.
    sessions: Losses,
    machines: BTreeMap<Machine, Losses>,
    window_ms: u64,
}

/// The instances tell how much is at stake, and the sessions how many clients have fallen silent. Those
/// of one machine count as one.
#[derive(Clone, Copy)]
enum Unit {
    Instances,
    Sessions,
}

impl Lost {
    fn new(window_ms: u64) -> Self {
        let [instances, sessions] = [window_ms; 2].map(Losses::new);
        Self { instances, sessions, machines: BTreeMap::new(), window_ms }
    }

    /// Counts a session with this number of instances.
    fn count(
        &mut self,
        machine: Option<&Machine>,
        instances: u64,
        count: impl Fn(&mut Losses, u64),
    ) {
        count(&mut self.instances, instances);
        let Some(machine) = machine else { return count(&mut self.sessions, instances.min(1)) };
        let of_machine =
            self.machines.entry(machine.clone()).or_insert_with(|| Losses::new(self.window_ms));
        count(of_machine, instances);
        if of_machine.is_empty() {
            self.machines.remove(machine);
        }
    }

    /// Returns a figure of its losses in a unit.
    fn get(&self, unit: Unit, figure: fn(&Losses) -> u64) -> u64 {
        match unit {
            Unit::Instances => figure(&self.instances),
            Unit::Sessions => figure(&self.sessions) + self.machines.len() as u64,
        }
    }

    fn pass(&mut self, now: u64) {
        self.instances.removed.pass(now);
        self.sessions.removed.pass(now);
    }

    fn forget_machines(&mut self, now: u64) {
        self.machines.retain(|_, losses| {
            losses.removed.pass(now);
            !losses.is_empty()
        });
    }
}

/// Counts of expired and recently evicted instances, or of their sessions.
#[derive(Clone, Debug)]
struct Losses {
    /// Number of instances of expired sessions, excluding sessions attributed to an unreachable
    /// node.
    overdue: u64,
    /// Number of instances whose eviction is proposed and not applied yet.
    under_way: u64,
    /// Number of instances recently chosen for eviction, whether or not the eviction is applied
    /// yet. Excludes evictions that an operator allowed.
    removed: Window,
}

impl Losses {
    fn new(window_ms: u64) -> Self {
        Self { overdue: 0, under_way: 0, removed: Window::new(window_ms) }
    }

    fn lost(&self) -> u64 {
        self.overdue + self.removed.sum()
    }

    /// Returns the number of instances before the recent evictions: `live` (registered now) plus
    /// `removed`. Evictions that are not applied yet are in both, so they are subtracted once.
    fn out_of(&self, live: u64) -> u64 {
        (live + self.removed.sum()).saturating_sub(self.under_way)
    }

    fn is_empty(&self) -> bool {
        self.overdue == 0 && self.under_way == 0 && self.removed.is_empty()
    }
}

/// Expired session that waits for its eviction.
#[derive(Debug)]
struct PendingEviction {
    expired: ExpiredSession,
    fault_of: Option<NodeId>,
    /// True for a session that an earlier leader marked as suspect, and that this leader has not
    /// found expired itself yet.
    inherited: bool,
}

/// Decides when each expired session is evicted. Tracks the expired sessions, and the [`Scope`]s
/// (apps, nodes, or the whole registry) in self-preservation. Each new leader creates its own.
#[derive(Debug)]
pub struct EvictionPolicy {
    settings: SelfPreservationSettings,
    pending: BTreeMap<SessionId, PendingEviction>,
    waiting: EvictionQueue,
    /// Sessions chosen for eviction whose outcome is not known yet.
    under_way: BTreeMap<SessionId, ProposedEviction>,
    of_all: Lost,
    /// Losses by app. Sessions without instances are under `None` and count as 1 each.
    of_apps: BTreeMap<Option<AppName>, Lost>,
    /// Apps that may have to enter self-preservation, usually because more of their instances
    /// expired since the last check.
    apps_to_check: BTreeSet<AppName>,
    preserved_scopes: BTreeMap<Scope, ScopeInSelfPreservation>,
    /// Recent evictions that bypassed the self-preservation of the whole registry because their
    /// apps had lost only a few sessions. Counted because their total is limited.
    small_losses: Window,
    overrides: BTreeMap<Scope, EvictionMode>,
    faults: BTreeMap<NodeId, Fault>,
    /// Grace periods as (end time, session). An expired session gets one if its silence is blamed
    /// on a node's outage, and the node is reachable again. The period ends one TTL after the
    /// node's return. From then on the session is treated like any other expired session.
    fault_ends: BTreeSet<(u64, SessionId)>,
    /// Nodes that are reachable again, and whose expired sessions are still being added to
    /// `fault_ends`, a batch at a time. Maps each node to the last session examined so far.
    returned_nodes: BTreeMap<NodeId, Option<SessionId>>,
    /// Sessions whose `suspect` flag (expired, but not evicted yet) in the replicated state may
    /// have to be set or cleared.
    suspects_to_check: VecDeque<SessionId>,
    ordinary: Bucket,
    exit_checked_at: u64,
}

/// Session chosen for eviction.
#[derive(Debug)]
struct ProposedEviction {
    expired: ExpiredSession,
    /// Rate limits that were charged for the eviction, kept to refund them if it is cancelled.
    gate: Gate,
}

impl EvictionPolicy {
    pub fn new(settings: SelfPreservationSettings, now: u64) -> Self {
        Self {
            settings,
            pending: BTreeMap::new(),
            waiting: EvictionQueue::default(),
            under_way: BTreeMap::new(),
            of_all: Lost::new(settings.window_ms),
            of_apps: BTreeMap::new(),
            apps_to_check: BTreeSet::new(),
            preserved_scopes: BTreeMap::new(),
            small_losses: Window::new(settings.window_ms),
            overrides: BTreeMap::new(),
            faults: BTreeMap::new(),
            fault_ends: BTreeSet::new(),
            returned_nodes: BTreeMap::new(),
            suspects_to_check: VecDeque::new(),
            ordinary: Bucket::new(now),
            exit_checked_at: now,
        }
    }

    /// Resumes a self-preservation that an earlier leader began, with the same eviction rate. Call
    /// before [`Self::add_inherited_suspect`].
    pub fn resume(&mut self, scope: Scope, loss: Loss, now: u64) {
        if let Scope::Node(node) = scope {
            // The node counts as unreachable until this leader learns otherwise.
            self.faults.entry(node).or_default();
        }
        self.preserved_scopes
            .insert(scope, ScopeInSelfPreservation::new(loss.peak, loss.total, now));
    }

    /// Adds a session that expired under an earlier leader. It counts towards self-preservation,
    /// but is not evicted until this leader also finds it expired.
    pub fn add_inherited_suspect(&mut self, expired: ExpiredSession, now: u64) {
        let fault_of = self.fault_in(&expired, now);
        self.add_pending(PendingEviction { expired, fault_of, inherited: true });
    }

    // Methods for expired sessions.

    /// Adds an expired session. Returns false, and adds nothing, while an earlier eviction of the
    /// session has no outcome yet. The caller must then add the session again later, because the
    /// earlier eviction may have no effect: the state machine ignores it if a registration has
    /// renewed the session since.
    #[must_use]
    pub fn add_expired(&mut self, expired: ExpiredSession, now: u64) -> bool {
        if self.under_way.contains_key(&expired.session) {
            return false;
        }
        let before = self.remove_pending(expired.session);
        if before.is_none() {
            self.suspects_to_check.push_back(expired.session);
        }
        let fault_of = match before {
            // The session already expired under an earlier leader, so a newer node outage cannot be
            // the cause. Keep `fault_of`, the node blamed for the expiry, as it is.
            Some(before) if before.inherited && expired.may_preserve => before.fault_of,
            Some(_) | None => self.fault_in(&expired, now),
        };
        if let Some(node) = fault_of
            && let Some(back) = self.faults.get(&node).and_then(|fault| fault.back)
        {
            self.fault_ends.insert((back + expired.ttl_ms, expired.session));
        }
        self.add_pending(PendingEviction { expired, fault_of, inherited: false });
        true
    }

    /// Removes a session that was renewed from those that wait for eviction.
    pub fn on_renewed(&mut self, session: SessionId) {
        let Some(pending) = self.remove_pending(session) else { return };
        for scope in scopes_of(&pending) {
            if let Some(preserved) = self.preserved_scopes.get_mut(&scope) {
                preserved.recovered += pending.expired.weight();
            }
        }
        self.suspects_to_check.push_back(session);
    }

    /// Switches self-preservation on or off for a session that waits for its eviction, for example
    /// because the policy of its app has changed.
    pub fn set_may_preserve(&mut self, session: SessionId, may_preserve: bool) {
        let differs = |pending: &PendingEviction| pending.expired.may_preserve != may_preserve;
        if self.pending.get(&session).is_some_and(differs)
            && let Some(mut pending) = self.remove_pending(session)
        {
            for scope in scopes_of(&pending) {
                if let Some(preserved) = self.preserved_scopes.get_mut(&scope) {
                    preserved.removed += pending.expired.weight();
                }
            }
            (pending.expired.may_preserve, pending.fault_of) = (may_preserve, None);
            self.add_pending(pending);
        }
    }

    /// Removes a session that no longer exists, whether evicted or ended otherwise.
    pub fn on_ended(&mut self, session: SessionId) {
        self.remove_pending(session);
        if let Some(ProposedEviction { expired, .. }) = self.under_way.remove(&session) {
            self.update_losses(&expired, |losses, count| losses.under_way -= count);
        }
    }

    /// Cancels an eviction because the session was renewed before the eviction was proposed to
    /// Raft.
    pub fn on_renewed_before_proposal(&mut self, session: SessionId) {
        self.revert_eviction(session);
        self.suspects_to_check.push_back(session);
    }

    /// Cancels an eviction that is known not to have reached the Raft log. The session will be
    /// reported as expired again.
    pub fn on_not_proposed(&mut self, session: SessionId) {
        self.revert_eviction(session);
    }

    /// Reverts everything that was counted for an eviction. Otherwise a session that is chosen
    /// repeatedly but never evicted would count many times, and raise the eviction rate that
    /// self-preservation allows.
    fn revert_eviction(&mut self, session: SessionId) {
        let Some(ProposedEviction { expired, gate }) = self.under_way.remove(&session) else {
            return;
        };
        let weight = expired.weight();
        self.ordinary.give_back(weight);
        for (scope, weight) in &gate.scopes {
            if let Some(preserved) = self.preserved_scopes.get_mut(scope) {
                preserved.bucket.give_back(*weight);
                // Saturates, because self-preservation may have ended and begun again since the
                // session was chosen. Then `removed` has restarted from 0 without this session.
                preserved.removed = preserved.removed.saturating_sub(*weight);
            }
        }
        if gate.single {
            self.small_losses.take_back(1);
        }
        self.update_losses(&expired, |losses, count| {
            losses.under_way -= count;
            if gate.counted {
                losses.removed.take_back(count);
            }
        });
    }

    /// Iterates over the sessions that wait for eviction, in order, starting after the given one.
    pub fn pending_after(&self, after: Option<SessionId>) -> impl Iterator<Item = SessionId> + '_ {
        use std::ops::Bound::{Excluded, Unbounded};
        let from = after.map_or(Unbounded, Excluded);
        self.pending.range((from, Unbounded)).map(|(session, _)| *session)
    }

    /// Returns whether the session waits for eviction and this leader has itself seen it expire.
    /// Returns false if only an earlier leader has.
    pub fn is_overdue(&self, session: SessionId) -> bool {
        self.pending.get(&session).is_some_and(|pending| !pending.inherited)
    }

    fn add_pending(&mut self, pending: PendingEviction) {
        let session = pending.expired.session;
        match pending.fault_of.and_then(|node| self.faults.get_mut(&node)) {
            Some(fault) => {
                fault.sessions += 1;
                fault.instances += pending.expired.instances();
            }
            None => self.update_losses(&pending.expired, |losses, count| losses.overdue += count),
        }
        if !pending.inherited {
            self.waiting.add(session, group_of(&pending));
        }
        self.apps_to_check
            .extend(pending.expired.instances_by_app.iter().map(|(app, _)| app.clone()));
        self.pending.insert(session, pending);
    }

    fn remove_pending(&mut self, session: SessionId) -> Option<PendingEviction> {
        let pending = self.pending.remove(&session)?;
        self.waiting.remove(session);
        match pending.fault_of.and_then(|node| self.faults.get_mut(&node)) {
            Some(fault) => {
                fault.sessions -= 1;
                fault.instances -= pending.expired.instances();
            }
            None => self.update_losses(&pending.expired, |losses, count| losses.overdue -= count),
        }
        Some(pending)
    }

    /// Calls `count` on the [`Losses`] of the whole registry, then on those of each app of the
    /// session. The second argument is the session's number of instances, in total or in that app.
    /// Does nothing if self-preservation is off for the session.
    fn update_losses(&mut self, expired: &ExpiredSession, count: impl Fn(&mut Losses, u64)) {
        if !expired.may_preserve {
            return;
        }
        self.of_all.count(expired.machine.as_ref(), expired.instances(), &count);
        let window_ms = self.settings.window_ms;
        let mut update = |app: Option<&AppName>, instances| {
            let lost = self.of_apps.entry(app.cloned()).or_insert_with(|| Lost::new(window_ms));
            lost.count(expired.machine.as_ref(), instances, &count);
        };
        if expired.instances_by_app.is_empty() {
            update(None, 1);
        }
        for (app, instances) in &expired.instances_by_app {
            update(Some(app), *instances);
        }
    }

    // Methods for scopes in self-preservation.

    /// Starts and ends self-preservation for apps, nodes and the whole registry. Returns these
    /// changes.
    pub fn update_scopes(&mut self, sizes: &impl InstanceCounts, now: u64) -> Vec<Transition> {
        self.of_all.pass(now);
        let mut transitions = self.enter(sizes, now);
        if now >= self.exit_checked_at + EXIT_CHECK_EVERY_MS {
            self.exit_checked_at = now;
            self.pass(now);
            transitions.extend(self.leave(sizes, now));
        }
        transitions
    }

    /// Forgets the evictions that have left the sliding time window, so that they no longer count
    /// towards self-preservation.
    fn pass(&mut self, now: u64) {
        self.small_losses.pass(now);
        self.of_all.forget_machines(now);
        self.of_apps.retain(|_, lost| {
            lost.pass(now);
            lost.forget_machines(now);
            !lost.instances.is_empty()
        });
    }

    fn enter(&mut self, sizes: &impl InstanceCounts, now: u64) -> Vec<Transition> {
        let apps_to_check = std::mem::take(&mut self.apps_to_check);
        let apps = apps_to_check.into_iter().map(Scope::App);
        let nodes: Vec<_> = self.faults.keys().map(|node| Scope::Node(*node)).collect();
        let scopes = [Scope::All].into_iter().chain(apps).chain(nodes);
        let mut transitions = Vec::new();
        for scope in scopes {
            if !self.preserved_scopes.contains_key(&scope) && self.exceeds_threshold(&scope, sizes)
            {
                let loss = Loss { peak: self.weight(&scope), ..self.loss(&scope, sizes) };
                let is_hidden =
                    scope.app().is_some() && self.preserved_scopes.contains_key(&Scope::All);
                let preserved = ScopeInSelfPreservation::new(loss.peak, loss.total, now);
                self.preserved_scopes
                    .insert(scope.clone(), ScopeInSelfPreservation { is_hidden, ..preserved });
                if !is_hidden {
                    transitions.push(Transition::Entered(scope, loss));
                }
            }
        }
        transitions
    }

    fn exceeds_threshold(&self, scope: &Scope, sizes: &impl InstanceCounts) -> bool {
        if self.is_eviction_allowed(scope) {
            return false;
        }
        let is_many = self.lost(scope, Unit::Sessions) > self.min_sessions(scope);
        let is_exceeded = |percent: u64| {
            self.lost(scope, Unit::Instances) * 100 > percent * self.total(scope, sizes)
        };
        is_many && self.threshold_percent(scope).is_none_or(is_exceeded)
    }

    fn leave(&mut self, sizes: &impl InstanceCounts, now: u64) -> Vec<Transition> {
        let scopes: Vec<_> = self.preserved_scopes.keys().cloned().collect();
        let mut transitions = Vec::new();
        for scope in scopes {
            if let Some(reason) = self.exit_reason(&scope, sizes, now)
                && self.preserved_scopes.remove(&scope).is_some_and(|left| !left.is_hidden)
            {
                transitions.push(Transition::Left(scope, reason));
            }
        }
        if !self.preserved_scopes.contains_key(&Scope::All) {
            let mut revealed = Vec::new();
            for (scope, preserved) in &mut self.preserved_scopes {
                // Apps raise no alarm while the whole registry is in self-preservation. That is
                // over, so raise their alarms now, except for apps that have recovered.
                if preserved.quiet_since.is_none() && std::mem::take(&mut preserved.is_hidden) {
                    revealed.push(scope.clone());
                }
            }
            for scope in revealed {
                let loss = self.loss(&scope, sizes);
                transitions.push(Transition::Entered(scope, loss));
            }
        }
        transitions
    }

    fn exit_reason(
        &mut self,
        scope: &Scope,
        sizes: &impl InstanceCounts,
        now: u64,
    ) -> Option<SelfPreservationEnd> {
        if self.is_eviction_allowed(scope) {
            return Some(SelfPreservationEnd::Released);
        }
        let lost = self.lost(scope, Unit::Instances);
        let weight = self.weight(scope);
        let is_many = self.lost(scope, Unit::Sessions) > self.min_sessions(scope) / 2;
        let total = self.total(scope, sizes);
        let percent = self.threshold_percent(scope).unwrap_or(0);
        let back_and_empty = self.is_back_and_empty(scope);
        let preserved = self.preserved_scopes.get_mut(scope)?;
        preserved.peak = preserved.peak.max(preserved.removed + weight);
        preserved.total = preserved.total.max(total);
        if is_many && lost * 200 > percent * preserved.total {
            preserved.quiet_since = None;
            return None;
        }
        let quiet_since = *preserved.quiet_since.get_or_insert(now);
        let quiet = now >= quiet_since + self.settings.window_ms;
        // Not all who are gone were counted: an earlier leader may have evicted them, or an operator.
        let live = scope.app().map_or_else(|| sizes.instances(), |app| sizes.instances_of(app));
        let not_back = preserved.peak.saturating_sub(preserved.recovered);
        let gone = preserved.total.saturating_sub(live).min(not_back).max(preserved.removed);
        (quiet || back_and_empty).then_some(if preserved.recovered >= gone {
            SelfPreservationEnd::Recovered
        } else {
            SelfPreservationEnd::Evicted
        })
    }

    fn threshold_percent(&self, scope: &Scope) -> Option<u64> {
        match scope {
            Scope::All => Some(self.settings.threshold_percent),
            Scope::App(_) => Some(self.settings.app_threshold_percent),
            Scope::Node(_) => None,
        }
    }

    fn min_sessions(&self, scope: &Scope) -> u64 {
        match scope {
            Scope::All => self.settings.min_sessions_of_all(),
            Scope::App(_) | Scope::Node(_) => self.settings.min_sessions,
        }
    }

    /// Returns the size of the loss that decides whether self-preservation starts. For an app or
    /// the whole registry, it counts what is expired or was recently evicted, in a `unit`. For a node,
    /// it counts the silent sessions that are blamed on the node's outage.
    fn lost(&self, scope: &Scope, unit: Unit) -> u64 {
        match scope {
            Scope::All => {
                self.of_all.get(unit, Losses::lost).saturating_sub(self.expired_and_allowed(unit))
            }
            Scope::App(app) => self.losses(app).map_or(0, |lost| lost.get(unit, Losses::lost)),
            Scope::Node(node) => self.faults.get(node).map_or(0, |fault| match fault.back {
                Some(_) => fault.sessions,
                None if fault.sessions == 0 => 0,
                None => fault.sessions.max(fault.late),
            }),
        }
    }

    /// Returns the total [weight](ExpiredSession::weight) of the expired sessions in a [`Scope`],
    /// roughly their number of instances. The eviction rate is derived from it.
    fn weight(&self, scope: &Scope) -> u64 {
        match scope {
            Scope::All => {
                let without = self.of_apps.get(&None).map_or(0, |lost| lost.instances.overdue);
                self.of_all.instances.overdue + without
            }
            Scope::App(app) => self.losses(app).map_or(0, |lost| lost.instances.overdue),
            Scope::Node(node) => {
                self.faults.get(node).map_or(0, |fault| fault.instances.max(fault.sessions))
            }
        }
    }

    fn total(&self, scope: &Scope, sizes: &impl InstanceCounts) -> u64 {
        match scope {
            Scope::All | Scope::Node(_) => self.of_all.instances.out_of(sizes.instances()),
            Scope::App(app) => {
                let live = sizes.instances_of(app);
                self.losses(app).map_or(live, |lost| lost.instances.out_of(live))
            }
        }
    }

    fn losses(&self, app: &AppName) -> Option<&Lost> {
        self.of_apps.get(&Some(app.clone()))
    }

    /// Returns how many instances of a [`Scope`] (an app, a node, or the whole registry) are
    /// expired, and out of how many.
    pub fn loss(&self, scope: &Scope, sizes: &impl InstanceCounts) -> Loss {
        let preserved = self.preserved_scopes.get(scope);
        Loss {
            expired: self.weight(scope),
            peak: preserved.map_or(0, |preserved| preserved.peak),
            total: self.total(scope, sizes).max(preserved.map_or(0, |preserved| preserved.total)),
        }
    }

    /// Iterates over the [`Scope`]s (apps, nodes, or the whole registry) in self-preservation.
    /// Leaves out apps that entered it while the whole registry was in it, so that one outage
    /// raises one alarm.
    pub fn scopes(&self) -> impl Iterator<Item = &Scope> {
        let reported = self.preserved_scopes.iter().filter(|(_, preserved)| !preserved.is_hidden);
        reported.map(|(scope, _)| scope)
    }

    // Methods for evictions.

    /// Chooses as many sessions to evict as the rate limits allow, round-robin from the [`Group`]s
    /// so that a large app cannot delay a small one. The caller reports the outcome of each
    /// eviction with [`Self::on_ended`], [`Self::on_renewed_before_proposal`] or
    /// [`Self::on_not_proposed`].
    pub fn choose_evictions(&mut self, rng: &mut Rng, now: u64) -> Vec<SessionId> {
        self.fill(now);
        let may_evict = |group: &Group| self.may_evict(group);
        let mut groups = self.waiting.random_groups(rng, limit!(GROUPS_PER_TURN), may_evict);
        let mut chosen = Vec::new();
        let mut turn = 0;
        while !groups.is_empty()
            && chosen.len() < limit!(SESSIONS_PER_TURN)
            && self.ordinary.holds(1)
        {
            turn %= groups.len();
            match self.waiting.random_session(&groups[turn], rng) {
                Some(session) if self.try_evict(session, now) => {
                    chosen.push(session);
                    turn += 1;
                }
                Some(_) | None => {
                    groups.swap_remove(turn);
                }
            }
        }
        chosen
    }

    /// Returns false if the rate limits certainly allow no eviction from this group now. This saves
    /// examining its sessions, which may be many.
    fn may_evict(&self, group: &Group) -> bool {
        let holds_one = |scope: &Scope| {
            self.preserved_scopes.get(scope).is_none_or(|preserved| preserved.bucket.holds(1))
        };
        if !group.may_preserve || !self.overrides.is_empty() {
            return true;
        }
        let own = group.app.clone().map(Scope::App);
        let by_node = group.fault_of.map(Scope::Node);
        let is_single = || {
            let lost = self
                .of_apps
                .get(&group.app)
                .map_or(0, |lost| lost.get(Unit::Sessions, Losses::lost));
            lost <= self.settings.min_sessions
                && self.small_losses.sum() < self.settings.min_sessions_of_all()
        };
        own.iter().chain(&by_node).all(holds_one)
            && (group.fault_of.is_some() || holds_one(&Scope::All) || is_single())
    }

    /// Advances the token buckets that limit the eviction rate to `now`, without adding tokens.
    /// Call while evictions are impossible; otherwise the tokens would accumulate, and a burst of
    /// evictions would follow.
    pub fn skip_refill(&mut self, now: u64) {
        self.ordinary.skip_refill(now);
        self.preserved_scopes.values_mut().for_each(|preserved| preserved.bucket.skip_refill(now));
    }

    fn fill(&mut self, now: u64) {
        let rate = self.settings.rate;
        let full = (rate * ORDINARY_BURST_MS / 1_000).max(1);
        self.ordinary.fill(now, rate, 1_000, full);
        for preserved in self.preserved_scopes.values_mut() {
            // The bucket's capacity is one token for each instance that remains to be evicted. With
            // less, a session that owns most of these instances could never be evicted.
            let full = preserved.peak.saturating_sub(preserved.removed).max(1);
            preserved.bucket.fill(now, preserved.peak, self.settings.evict_within_ms, full);
        }
    }

    /// Chooses the session for eviction and returns true, unless its eviction is suspended or a
    /// rate limit of self-preservation has too few tokens.
    fn try_evict(&mut self, session: SessionId, now: u64) -> bool {
        let Some(pending) = self.pending.get(&session) else { return false };
        let Some(gate) = self.gate(pending) else { return false };
        let allows = |(scope, weight): &(Scope, u64)| {
            self.preserved_scopes.get(scope).is_none_or(|preserved| preserved.bucket.holds(*weight))
        };
        if !gate.scopes.iter().all(allows) {
            return false;
        }
        let Some(pending) = self.remove_pending(session) else { return false };
        self.pay(gate, pending.expired, now);
        true
    }

    fn pay(&mut self, gate: Gate, expired: ExpiredSession, now: u64) {
        let weight = expired.weight();
        self.ordinary.take(weight);
        for (scope, weight) in &gate.scopes {
            if let Some(preserved) = self.preserved_scopes.get_mut(scope) {
                preserved.bucket.take(*weight);
                preserved.removed += weight;
            }
        }
        if gate.single {
            self.small_losses.add(now, 1);
        }
        self.update_losses(&expired, |losses, count| {
            losses.under_way += count;
            if gate.counted {
                losses.removed.add(now, count);
            }
        });
        self.under_way.insert(expired.session, ProposedEviction { expired, gate });
    }

    /// Returns the limits on the eviction of a session, or `None` if an operator has suspended
    /// evictions for one of its apps.
    fn gate(&self, pending: &PendingEviction) -> Option<Gate> {
        let modes = || pending.expired.apps().map(|app| self.override_mode(app));
        if modes().any(|override_mode| override_mode == Some(EvictionMode::Suspend)) {
            return None;
        }
        if !pending.expired.may_preserve
            || modes().all(|override_mode| override_mode == Some(EvictionMode::Allow))
        {
            return Some(Gate::default());
        }
        let mut scopes = Vec::new();
        for (app, count) in &pending.expired.instances_by_app {
            scopes.push((Scope::App(app.clone()), *count));
        }
        if let Some(node) = pending.fault_of {
            scopes.push((Scope::Node(node), pending.expired.weight()));
        }
        scopes.retain(|(scope, _)| self.preserved_scopes.contains_key(scope));
        let all_self_preservation =
            self.preserved_scopes.contains_key(&Scope::All) && pending.fault_of.is_none();
        let single = all_self_preservation && self.is_single(pending);
        if all_self_preservation && !single {
            scopes.push((Scope::All, pending.expired.weight()));
        }
        Some(Gate { scopes, single, counted: true })
    }

    /// Returns whether a session may bypass the self-preservation of the whole registry. It may if
    /// each of its apps has lost only a few sessions, and not too many evictions have bypassed it
    /// recently.
    fn is_single(&self, pending: &PendingEviction) -> bool {
        let is_small = |app: Option<&AppName>| {
            let lost = self
                .of_apps
                .get(&app.cloned())
                .map_or(0, |lost| lost.get(Unit::Sessions, Losses::lost));
            lost <= self.settings.min_sessions
        };
        pending.expired.apps().all(is_small)
            && self.small_losses.sum() < self.settings.min_sessions_of_all()
    }

    /// Returns up to `limit` changes to the sessions' `suspect` flags in the replicated state. The
    /// flag marks an expired session whose eviction is slowed down or suspended.
    ///
    /// `known` returns a session's stored revision of its last registration or update, and its
    /// flag.
    pub fn suspect_changes(
        &mut self,
        limit: usize,
        known: impl Fn(SessionId) -> Option<(Revision, bool)>,
    ) -> Vec<SuspectChange> {
        let mut changes = BTreeMap::new();
        for _ in 0..self.suspects_to_check.len().min(limit!(EXAMINED_PER_TURN)) {
            if changes.len() >= limit {
                break;
            }
            let Some(session) = self.suspects_to_check.pop_front() else { break };
            let Some((touched, marked)) = known(session) else { continue };
            let change = match self.pending.get(&session) {
                Some(_) if marked => continue,
                Some(pending) if self.gate(pending).is_some_and(|gate| gate.scopes.is_empty()) => {
                    self.suspects_to_check.push_back(session);
                    continue;
                }
                Some(pending) => {
                    SuspectChange { session, touched: pending.expired.touched, suspect: true }
                }
                None if !marked || self.under_way.contains_key(&session) => continue,
                None => SuspectChange { session, touched, suspect: false },
            };
            changes.insert(session, change);
        }
        changes.into_values().collect()
    }

    /// Queues sessions for [`Self::suspect_changes`], which sets or clears their `suspect` flag
    /// (expired, but not evicted yet).
    pub fn recheck_suspects(&mut self, sessions: impl IntoIterator<Item = SessionId>) {
        self.suspects_to_check.extend(sessions);
    }

    /// Returns true if no session is left in the queue that [`Self::suspect_changes`] works
    /// through.
    pub fn are_suspects_checked(&self) -> bool {
        self.suspects_to_check.is_empty()
    }

    /// Returns the number of sessions that wait for eviction, including those that expired under an
    /// earlier leader.
    pub fn len(&self) -> usize {
        self.pending.len()
    }
}

impl ScopeInSelfPreservation {
    fn new(peak: u64, total: u64, now: u64) -> Self {
        let bucket = Bucket::new(now);
        Self { peak, total, removed: 0, recovered: 0, is_hidden: false, quiet_since: None, bucket }
    }
}

/// Limits that apply to the eviction of a session in addition to the ordinary rate limit.
#[derive(Debug, Default)]
struct Gate {
    /// The session's [`Scope`]s (apps, a node, or the whole registry) that are in
    /// self-preservation, each with the number of tokens that the eviction takes from its rate
    /// limit.
    scopes: Vec<(Scope, u64)>,
    /// True if the session bypasses the self-preservation of the whole registry because its apps
    /// have lost only a few sessions.
    single: bool,
    /// True if the eviction counts towards the thresholds for self-preservation. False if an
    /// operator allowed it, or if self-preservation is off for the session.
    counted: bool,
}

fn group_of(pending: &PendingEviction) -> Group {
    let PendingEviction { expired, fault_of, .. } = pending;
    Group { app: expired.first_app(), fault_of: *fault_of, may_preserve: expired.may_preserve }
}

/// Iterates over the self-preservation scopes of a session: its apps, and either the unreachable
/// node blamed for its expiry or the whole registry. There are none if self-preservation is off for
/// the session.
fn scopes_of(pending: &PendingEviction) -> impl Iterator<Item = Scope> {
    let apps = pending.expired.instances_by_app.iter().map(|(app, _)| Scope::App(app.clone()));
    let node = pending.fault_of.map(Scope::Node);
    let all = pending.fault_of.is_none().then_some(Scope::All);
    apps.chain(node).chain(all).filter(|_| pending.expired.may_preserve)
}

#[cfg(test)]
mod tests;
