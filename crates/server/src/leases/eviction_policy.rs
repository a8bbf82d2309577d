//! Decides which expired sessions are evicted, and when. Self-preservation slows evictions down
//! when many sessions expire together, and ends automatically. This module is pure: the caller
//! passes in the randomness and the time. `now` is in milliseconds on the lease clock, the leader's
//! monotonic clock for session deadlines.
//!
//! # Client failure or infrastructure failure
//!
//! When a client's heartbeats stop, either the client has died, or the network or a node between it
//! and the leader has failed. For a single client the two cases look the same. But many clients
//! rarely die together, while a network or node failure always silences many. So a mass loss is
//! assumed to be an infrastructure failure until an operator overrides that or a long time has
//! passed. A mass loss is detected in two ways:
//!
//! - **By percentage.** More than a configured percentage of one app's instances, or of all
//!   instances, is lost, meaning currently expired or evicted within the configured time window.
//!   Deregistered instances do not count, nor do instances whose eviction an operator allowed. A
//!   loss of only a few sessions never counts, whatever its percentage: a single machine failure
//!   removes a third of an app with three instances. It also removes all instances of that
//!   machine's agents, so their sessions count as one.
//! - **By node.** The leader cannot reach a member. Clients that send their heartbeats to this
//!   member may be alive, so sessions whose last heartbeat came through it are retained until one
//!   TTL after it is back, even if they are a small share of their app.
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
//! Self-preservation protects the instance lists that callers read. It does not apply to sessions
//! whose work would be left undone while they wait for eviction (see
//! [`ExpiredSession::may_preserve`]). These sessions are evicted at the ordinary rate, and do not
//! count as losses.
//!
//! # Effect
//!
//! An expired session that is not evicted yet can still be renewed. If its eviction is slowed down
//! or suspended, it is shown as `suspect`.
//!
//! Self-preservation applies to a [`Scope`]: all instances, the instances of one app, or the
//! instances whose last heartbeat came through one node. The expired sessions of a scope in
//! self-preservation are evicted at a steady rate that spreads them over the configured time. All
//! other sessions are evicted at the ordinary rate, the general limit on evictions per second.
//!
//! While the whole registry is in self-preservation, apps that lost only a few sessions still have
//! them evicted immediately, but only up to a combined limit for all apps: one lost instance in
//! each of many tiny apps is a mass loss too. Apps with a mass loss of their own are also limited
//! to their own rate. Otherwise the rate for the large apps would empty the small apps within
//! seconds.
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
const GROUPS_PER_ITERATION: usize = 2_000;

/// Maximum number of sessions evicted per iteration of the leader's expiry loop, so that no
/// iteration takes long.
const EVICTIONS_PER_ITERATION: usize = 2_000;

/// Maximum number of sessions that each background scan examines per iteration of the leader's
/// expiry loop.
///
/// There are two scans. One updates the sessions' `suspect` flags. The other runs after a node
/// recovers from an outage, and rechecks the sessions that expired because of that outage.
const SCANNED_PER_ITERATION: usize = 1_000;

/// How often the policy checks whether self-preservation can end for a [`Scope`] (an app, a node,
/// or the whole registry), in milliseconds.
const EXIT_CHECK_EVERY_MS: u64 = 500;

/// Sets the burst size of the rate limiter for all evictions. A burst may contain as many evictions
/// as the rate limit allows in this many milliseconds.
const ORDINARY_BURST_MS: u64 = 100;

/// Provides the number of registered instances. An instance that is being evicted still counts
/// until its eviction has been applied.
pub trait InstanceCounts {
    fn instances(&self) -> u64;
    fn instances_of(&self, app: &AppName) -> u64;
}

/// The kind of message that the leader most recently received from a session's client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LastContact {
    /// A heartbeat that the client sent to the node with this id.
    Node(NodeId),
    /// The session registered with this leader, and has not sent a heartbeat since.
    Registration,
    /// This leader has received nothing from the session's own client yet. Heartbeats that other
    /// processes send on the session's behalf do not count.
    NoneYet,
}

/// The name and the address of a host.
pub type Machine = Arc<(HostName, String)>;

/// A session whose deadline has passed, with the details that the eviction policy needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExpiredSession {
    pub session: SessionId,
    /// Revision of the session's latest registration, update or lock request, as far as the leader
    /// knows. If the log contains such a request with a higher revision, that request has renewed
    /// the session, and the state machine ignores the eviction.
    pub touched: Revision,
    pub ttl_ms: u64,
    pub heard: u64,
    pub by: LastContact,
    /// The machine on which the session's agent runs, or `None` if the session has no agent.
    pub machine: Option<Machine>,
    /// Number of the session's instances by app.
    pub instances_by_app: Vec<(AppName, u64)>,
    /// False if the session is exempt from self-preservation. See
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

    /// Iterates over the apps that have instances in this session. If the session has no instances,
    /// yields a single `None`.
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
    /// Peak number of lost instances (expired or already evicted) since self-preservation began.
    /// The eviction rate is derived from this number.
    pub peak: u64,
    /// Total number of instances before the evictions began. If the scope is an app, this counts
    /// the app's instances. Otherwise, it counts all instances in the registry.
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
    /// The time since which few instances have been lost (expired or recently evicted). "Few" means
    /// at most half of the threshold that starts self-preservation, the mode that slows down mass
    /// evictions. The mode ends once this has lasted for the configured window.
    quiet_since: Option<u64>,
    bucket: Bucket,
    /// True if this app is not reported separately, because the whole registry was already in
    /// self-preservation when the app entered it. This way, one outage raises only one alarm. The
    /// app still has its own eviction rate limit.
    is_hidden: bool,
}

/// Counts the instances and sessions that have expired or were recently evicted. The counts cover
/// either one app or the whole registry.
#[derive(Clone, Debug)]
struct Lost {
    instances: Losses,
    /// Counts the expired or recently evicted sessions that are not associated with a machine.
    /// Sessions that have a machine are counted in `machines` instead.
    sessions: Losses,
    machines: BTreeMap<Machine, Losses>,
    window_ms: u64,
}

/// Selects whether to count expired instances or expired sessions.
///
/// The instance count shows how much of the registry is affected. The session count shows how many
/// clients have stopped sending heartbeats. For this purpose, all sessions on the same machine are
/// counted as one.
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

    /// Calls the `count` callback on each counter that one session contributes to. `instances` is
    /// the number of instances in that session.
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

    /// Returns a count of expired or recently evicted instances or sessions. `unit` chooses between
    /// instances and sessions. `metric` extracts the count from a `Losses` value.
    fn get(&self, unit: Unit, metric: fn(&Losses) -> u64) -> u64 {
        match unit {
            Unit::Instances => metric(&self.instances),
            Unit::Sessions => metric(&self.sessions) + self.machines.len() as u64,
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

/// Counters for instances that have expired or were recently evicted. The same type is also used to
/// count sessions instead of instances.
#[derive(Clone, Debug)]
struct Losses {
    /// Number of instances whose sessions have expired. Sessions that probably expired because a
    /// node is unreachable are not counted.
    overdue: u64,
    /// Number of instances whose eviction is proposed but not applied yet.
    under_way: u64,
    /// Number of instances recently chosen for eviction, including those whose eviction has not
    /// been applied yet. Evictions that an operator permitted with `roster cluster evictions allow`
    /// are not counted.
    removed: Window,
}

impl Losses {
    fn new(window_ms: u64) -> Self {
        Self { overdue: 0, under_way: 0, removed: Window::new(window_ms) }
    }

    fn lost(&self) -> u64 {
        self.overdue + self.removed.sum()
    }

    /// Returns the number of instances that existed before the recent evictions. This is the number
    /// of currently registered instances (`live`) plus the number of recently evicted ones.
    /// Instances whose eviction has not been applied yet appear in both numbers, but are counted
    /// only once.
    fn out_of(&self, live: u64) -> u64 {
        (live + self.removed.sum()).saturating_sub(self.under_way)
    }

    fn is_empty(&self) -> bool {
        self.overdue == 0 && self.under_way == 0 && self.removed.is_empty()
    }
}

/// An expired session that is waiting to be evicted.
#[derive(Debug)]
struct PendingEviction {
    expired: ExpiredSession,
    fault_of: Option<NodeId>,
    /// True if the session expired under an earlier leader, which marked it as suspect, and the
    /// current leader's own timer for the session has not run out yet.
    inherited: bool,
}

/// Decides when each expired session is evicted. Tracks the expired sessions, and which [`Scope`]s
/// (apps, nodes, or the whole registry) are in self-preservation. Each newly elected leader creates
/// a new policy.
#[derive(Debug)]
pub struct EvictionPolicy {
    settings: SelfPreservationSettings,
    pending: BTreeMap<SessionId, PendingEviction>,
    waiting: EvictionQueue,
    /// Evictions that have been started but whose outcome is not known yet, keyed by session.
    under_way: BTreeMap<SessionId, ProposedEviction>,
    of_all: Lost,
    /// The number of expired instances and sessions in each app. A session without instances
    /// belongs to no app. It is counted under the key `None`, as if it had one instance.
    of_apps: BTreeMap<Option<AppName>, Lost>,
    /// Apps that may have to enter self-preservation, usually because more of their instances
    /// expired since the last check.
    apps_to_check: BTreeSet<AppName>,
    preserved_scopes: BTreeMap<Scope, ScopeInSelfPreservation>,
    /// Counts recent evictions that were exempt from registry-wide self-preservation, which slows
    /// down mass evictions. An eviction can be exempt if only a few of the app's sessions have
    /// expired. This count is used to limit the number of exemptions.
    small_losses: Window,
    overrides: BTreeMap<Scope, EvictionMode>,
    faults: BTreeMap<NodeId, Fault>,
    /// Grace periods, as (end time, session) pairs. A session that expired because of a node outage
    /// gets a grace period when the node recovers. The period lasts for one TTL. After that, the
    /// session is treated like any other expired session.
    fault_ends: BTreeSet<(u64, SessionId)>,
    /// The progress of the session scan for each node that has recovered from an outage. The scan
    /// runs incrementally and gives a grace period to each session that expired during the outage
    /// (see `fault_ends`). The map's value is the last session that was scanned.
    returned_nodes: BTreeMap<NodeId, Option<SessionId>>,
    /// Sessions whose `suspect` flag in the replicated state may need to be updated. The flag marks
    /// a session that has expired but has not been evicted yet.
    suspects_to_check: VecDeque<SessionId>,
    ordinary: Bucket,
    exit_checked_at: u64,
}

/// A session whose eviction has been proposed. The outcome of the proposal is not known yet.
#[derive(Debug)]
struct ProposedEviction {
    expired: ExpiredSession,
    /// The rate limits that were charged for the eviction, so that they can be refunded if it is
    /// cancelled.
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

    /// Resumes self-preservation that an earlier leader started, with the same eviction rate. Call
    /// this before [`Self::add_inherited_suspect`].
    pub fn resume(&mut self, scope: Scope, loss: Loss, now: u64) {
        if let Scope::Node(node) = scope {
            // The node counts as unreachable until this leader learns otherwise.
            self.faults.entry(node).or_default();
        }
        self.preserved_scopes
            .insert(scope, ScopeInSelfPreservation::new(loss.peak, loss.total, now));
    }

    /// Adds a session that a previous leader marked as expired. The session counts towards the
    /// thresholds for self-preservation, which slows down mass evictions. It is not evicted until
    /// the current leader's own timer for the session has also run out.
    pub fn add_inherited_suspect(&mut self, expired: ExpiredSession, now: u64) {
        let fault_of = self.fault_in(&expired, now);
        self.add_pending(PendingEviction { expired, fault_of, inherited: true });
    }

    // Methods for expired sessions.

    /// Adds an expired session to the eviction queue.
    ///
    /// Returns false without adding the session if an earlier eviction of it is still in flight.
    /// The caller must then try again later, because the earlier eviction may have no effect. For
    /// example, the state machine ignores it if a registration has renewed the session in the
    /// meantime.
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

    /// Removes a renewed session from the eviction queue.
    pub fn on_renewed(&mut self, session: SessionId) {
        let Some(pending) = self.remove_pending(session) else { return };
        for scope in scopes_of(&pending) {
            if let Some(preserved) = self.preserved_scopes.get_mut(&scope) {
                preserved.recovered += pending.expired.weight();
            }
        }
        self.suspects_to_check.push_back(session);
    }

    /// Sets whether self-preservation, which slows down mass evictions, may delay the pending
    /// eviction of `session`. Called, for example, when the policy of the session's app changes.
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
            pending.expired.may_preserve = may_preserve;
            pending.fault_of = None;
            self.add_pending(pending);
        }
    }

    /// Removes a session that no longer exists, whether it was evicted or ended in another way.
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

    /// Undoes all counter updates for a cancelled eviction. Without this, a session that is
    /// repeatedly chosen but never evicted would be counted many times, which would inflate the
    /// eviction rate during self-preservation.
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

    /// Iterates over the sessions that are waiting to be evicted, in id order, starting after
    /// `after`.
    pub fn pending_after(&self, after: Option<SessionId>) -> impl Iterator<Item = SessionId> + '_ {
        use std::ops::Bound::{Excluded, Unbounded};
        let from = after.map_or(Unbounded, Excluded);
        self.pending.range((from, Unbounded)).map(|(session, _)| *session)
    }

    /// Returns whether the session is waiting for eviction and the current leader has seen it
    /// expire. Returns false if only a previous leader found the session to be expired.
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

    /// Updates the counters of expired and evicted instances ([`Losses`]) for one expired session.
    ///
    /// The `count` callback performs the update. It receives the counters to update and a number of
    /// instances. The first call passes the registry-wide counters and the session's total number
    /// of instances. Each further call passes one app's counters and the number of instances that
    /// the session has in that app.
    ///
    /// These counters drive self-preservation, which slows down mass evictions. They are not
    /// updated for a session that is exempt from self-preservation.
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

    /// Decides for each app, each node and the whole registry whether self-preservation (which
    /// slows down mass evictions) should start or end. Applies the resulting transitions and
    /// returns them.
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

    /// Discards the evictions that are older than the sliding time window. They then no longer
    /// count towards the threshold for slowing down evictions (self-preservation).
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
        // `removed` may be too low, because an earlier leader or an operator may have evicted some
        // of the instances.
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

    /// Returns the number of losses in `scope`. Self-preservation compares this number with its
    /// threshold to decide whether to slow down evictions.
    ///
    /// For an app or the whole registry, counts what has expired or was recently evicted. `unit`
    /// selects whether instances or sessions are counted.
    ///
    /// For a node, counts the sessions that are assumed to have missed heartbeats because the node
    /// was down.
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

    /// Returns the total [weight](ExpiredSession::weight) of the expired sessions in a [`Scope`]. A
    /// session's weight is roughly the number of instances in the session. The total determines the
    /// eviction rate.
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

    /// Returns the number of expired instances and the total number of instances in a [`Scope`] (an
    /// app, a node, or the whole registry).
    pub fn loss(&self, scope: &Scope, sizes: &impl InstanceCounts) -> Loss {
        let preserved = self.preserved_scopes.get(scope);
        Loss {
            expired: self.weight(scope),
            peak: preserved.map_or(0, |preserved| preserved.peak),
            total: self.total(scope, sizes).max(preserved.map_or(0, |preserved| preserved.total)),
        }
    }

    /// Iterates over the [`Scope`]s (apps, nodes, or the whole registry) in which self-preservation
    /// is slowing down evictions.
    ///
    /// An app is omitted if evictions were already slowed for the whole registry when its own
    /// slowdown began. This way, a single outage raises only one alarm.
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
        let mut groups = self.waiting.random_groups(rng, limit!(GROUPS_PER_ITERATION), may_evict);
        let mut chosen = Vec::new();
        let mut index = 0;
        while !groups.is_empty()
            && chosen.len() < limit!(EVICTIONS_PER_ITERATION)
            && self.ordinary.holds(1)
        {
            index %= groups.len();
            match self.waiting.random_session(&groups[index], rng) {
                Some(session) if self.try_evict(session, now) => {
                    chosen.push(session);
                    index += 1;
                }
                Some(_) | None => {
                    groups.swap_remove(index);
                }
            }
        }
        chosen
    }

    /// Returns whether the rate limits might allow evicting one of the sessions in `group` now. If
    /// the result is false, the caller can skip the whole group, which may contain many sessions.
    fn may_evict(&self, group: &Group) -> bool {
        let holds_one = |scope: &Scope| {
            self.preserved_scopes.get(scope).is_none_or(|preserved| preserved.bucket.holds(1))
        };
        if !group.may_preserve || !self.overrides.is_empty() {
            return true;
        }
        let by_app = group.app.clone().map(Scope::App);
        let by_node = group.fault_of.map(Scope::Node);
        let is_single = || {
            let lost = self
                .of_apps
                .get(&group.app)
                .map_or(0, |lost| lost.get(Unit::Sessions, Losses::lost));
            lost <= self.settings.min_sessions
                && self.small_losses.sum() < self.settings.min_sessions_of_all()
        };
        by_app.iter().chain(&by_node).all(holds_one)
            && (group.fault_of.is_some() || holds_one(&Scope::All) || is_single())
    }

    /// Skips the refill of the eviction rate limiters (token buckets) for the time up to `now`.
    /// Call this while evictions are impossible. Otherwise tokens would accumulate, and a burst of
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

    /// Tries to choose a session for eviction, and returns whether it was chosen. Returns false if
    /// an operator has suspended the eviction, or if a self-preservation rate limit does not allow
    /// it yet.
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

    /// Returns the additional rate limits that apply to evicting this session. These limits come
    /// from self-preservation, which slows down mass evictions. Returns `None` if an operator has
    /// suspended evictions for one of the session's apps.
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

    /// Returns whether a session's expiry is an isolated failure. Such a session is exempt from
    /// registry-wide self-preservation, which slows down mass evictions. Both of these conditions
    /// must hold:
    ///
    /// - None of the session's apps has recently lost more than `min_sessions` sessions.
    /// - The number of recent exemptions is below its limit.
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

    /// Returns up to `limit` updates that need to be made to the sessions' `suspect` flags in the
    /// replicated state. A session is suspect if it has expired but its eviction is being delayed
    /// or suspended.
    ///
    /// The `stored` callback looks up a session in the replicated state. It returns two values: the
    /// revision of the session's last registration or update, and the current `suspect` flag.
    pub fn suspect_changes(
        &mut self,
        limit: usize,
        stored: impl Fn(SessionId) -> Option<(Revision, bool)>,
    ) -> Vec<SuspectChange> {
        let mut changes = BTreeMap::new();
        for _ in 0..self.suspects_to_check.len().min(limit!(SCANNED_PER_ITERATION)) {
            if changes.len() >= limit {
                break;
            }
            let Some(session) = self.suspects_to_check.pop_front() else { break };
            let Some((touched, marked)) = stored(session) else { continue };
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

    /// Queues sessions to have their `suspect` flag rechecked by [`Self::suspect_changes`]. The
    /// flag marks a session that has expired but is not evicted yet.
    pub fn recheck_suspects(&mut self, sessions: impl IntoIterator<Item = SessionId>) {
        self.suspects_to_check.extend(sessions);
    }

    /// Returns true if [`Self::suspect_changes`] has no sessions left to check. That method
    /// determines which sessions to mark as suspect (expired, but not evicted yet).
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

/// The self-preservation limits that apply to one session's eviction, in addition to the general
/// eviction rate limit.
#[derive(Debug, Default)]
struct Gate {
    /// The rate limits that apply to this eviction, each with the number of tokens to take from its
    /// bucket. Each limit belongs to a [`Scope`] (an app, a node, or the whole registry) where
    /// self-preservation is slowing down evictions.
    scopes: Vec<(Scope, u64)>,
    /// True if this eviction is exempt from the registry-wide rate limit that applies during
    /// self-preservation. An eviction can be exempt if each app with instances on this session has
    /// only a few expired sessions.
    single: bool,
    /// True if the eviction counts towards the thresholds for self-preservation. False if an
    /// operator allowed it, or if self-preservation is off for the session.
    counted: bool,
}

fn group_of(pending: &PendingEviction) -> Group {
    let PendingEviction { expired, fault_of, .. } = pending;
    Group { app: expired.first_app(), fault_of: *fault_of, may_preserve: expired.may_preserve }
}

/// Returns the [`Scope`]s affected by an expired session. Self-preservation counts expired sessions
/// per scope to decide where to slow down evictions.
///
/// The result includes every app in which the session has instances. It also includes one more
/// scope: the unreachable node that caused the expiry, or the whole registry if there is no such
/// node. The result is empty if the session is exempt from self-preservation.
fn scopes_of(pending: &PendingEviction) -> impl Iterator<Item = Scope> {
    let apps = pending.expired.instances_by_app.iter().map(|(app, _)| Scope::App(app.clone()));
    let node = pending.fault_of.map(Scope::Node);
    let all = pending.fault_of.is_none().then_some(Scope::All);
    apps.chain(node).chain(all).filter(|_| pending.expired.may_preserve)
}

#[cfg(test)]
mod tests;
