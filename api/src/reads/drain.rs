//! Implements drains. A drain waits until a change has reached all subscribers of an app (the
//! clients that watch it), on all nodes. See invariant S20 in `ARCHITECTURE.md`. It also waits until
//! drained workers have handed over their shards, and the routers of keys know that.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use roster_probes::sometimes;
use roster_registry::catalog::Catalog;
use roster_registry::events::{EventFilter, Kind};
use roster_registry::limits::SETTLE_MS_MAX;
use roster_registry::names::{AppName, Incarnation, InstanceId, InstanceKey, NodeId, Revision};
use roster_wire::query::{Consistency, DrainWaitParams, ReadParams};
use roster_wire::scalar::Millis;
use roster_wire::subscriber::{DrainView, DrainingWorker, SubscriberView};
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::convert::scalar;
use crate::error::ApiError;
use crate::http::access::Subject;
use crate::http::budget::{Claim, Work};
use crate::state::Api;
use crate::subscribers::{
    Listed, Name, Protocol, QueryOutcome, Subscriber, SubscriberQuery, Subscription, Watched,
};

/// Bounds of the exponential backoff between two rounds of polling the nodes.
const PAUSE_MIN: Duration = Duration::from_millis(5);
const PAUSE_MAX: Duration = Duration::from_millis(40);

/// Minimum timeout for the first round of polling the nodes, even if the request's `wait` is
/// shorter.
const FIRST_ROUND_MIN: Duration = Duration::from_secs(1);

/// Maximum number of lagging subscribers, and of workers, that a drain's response lists.
const NAMED_MAX: usize = 100;

/// A pending wait for an app's subscribers to receive a change. It counts as one watch against the
/// token's quota.
pub(crate) struct Drain {
    pub deadline: Instant,
    _watch: Claim,
}

impl Drain {
    /// Creates a drain if the request has a `wait` parameter, and returns `None` otherwise.
    /// Creating a drain can fail, so call this before proposing the write.
    pub fn from_params(api: &Api, params: DrainWaitParams) -> Result<Option<Self>, ApiError> {
        let Some(wait) = params.wait else { return Ok(None) };
        let deadline = Instant::now() + scalar::wait(wait)?;
        Ok(Some(Self { deadline, _watch: api.registry.budget.claim_drain()? }))
    }

    /// Returns the options for a read that sees the write at revision `written` without contacting
    /// the leader.
    pub fn reading(written: Revision) -> ReadParams {
        ReadParams { consistency: Consistency::Stale, min_revision: Some(written) }
    }

    /// Waits until the changes of `instances` up to revision `written` have taken effect: all
    /// subscribers of their apps have them, those that are out of service hold no shards, and no
    /// router takes them for the owners of keys.
    pub async fn wait(self, api: &Api, instances: &[InstanceKey], written: Revision) -> DrainView {
        let apps = instances.iter().map(|key| key.app.clone()).collect();
        let view = self.wait_for_subscribers(api, apps, written).await;
        let (workers, is_known) = self.wait_for_handovers(api, instances, written).await;
        let complete = view.complete && is_known && workers.is_empty();
        let handover = last_handover(&api.registry.newest().catalog, instances);
        if complete && let Some(change) = handover {
            sometimes!("a drain waited for the routers of keys");
            let mut of_routers = self.wait_for_change(api, change).await;
            // Name the other subscribers that are stalled, too.
            let is_named =
                |it: &SubscriberView| of_routers.lagging.iter().any(|own| own.id == it.id);
            let others = Vec::from_iter(view.lagging.into_iter().filter(|it| !is_named(it)));
            of_routers.lagging.extend(others);
            return of_routers;
        }
        DrainView { complete, workers, ..view }
    }

    /// Waits until those of `instances` that are out of service after revision `written` have
    /// no shards. Returns the workers that still have some, and false if this node cannot tell.
    async fn wait_for_handovers(
        &self,
        api: &Api,
        instances: &[InstanceKey],
        written: Revision,
    ) -> (Vec<DrainingWorker>, bool) {
        let Ok(version) = api.registry.read(Subject::Node, Self::reading(written)).await else {
            return (Vec::new(), false);
        };
        let catalog = &version.catalog;
        let drained = instances.iter().filter(|key| !catalog.state_of(key).is_in_service());
        let drained =
            drained.filter(|key| catalog.app(&key.app).is_some_and(|it| it.worker_sets > 0));
        let drained = drained.filter_map(|key| Some((key, catalog.instance(key)?.incarnation)));
        let drained = Vec::from_iter(drained);
        drop(version);
        loop {
            let workers = workers_with_shards(&api.registry.newest().catalog, &drained);
            if workers.is_empty() || Instant::now() >= self.deadline {
                return (workers, true);
            }
            sometimes!("a drain waited for a handover");
            sleep_until(self.deadline.min(Instant::now() + PAUSE_MAX)).await;
        }
    }

    /// Waits until all subscribers of the given apps have received the changes up to revision
    /// `written`. Some subscribers cannot acknowledge changes. For those, it also waits for a fixed
    /// delay, the settling time.
    pub async fn wait_for_subscribers(
        &self,
        api: &Api,
        names: BTreeSet<AppName>,
        written: Revision,
    ) -> DrainView {
        let (revision, apps) = change_and_policies(api, names, written).await;
        self.wait_for_change(api, AwaitedChange { revision, apps, only_routers: false }).await
    }

    /// Polls all nodes in rounds, until no node reports a lagging subscriber. A node's response from
    /// an earlier round cannot be reused, because subscribers move between nodes.
    async fn wait_for_change(&self, api: &Api, change: AwaitedChange) -> DrainView {
        let AwaitedChange { revision, apps, only_routers } = change;
        let poll_nodes = |last: &Round| {
            let elsewhere = last.named.keys().cloned().collect();
            let moved = last.acknowledged.iter().cloned().collect();
            api.query_subscribers(SubscriberQuery::Lagging {
                apps: apps.clone(),
                revision,
                elsewhere,
                moved,
                only_routers,
            })
        };
        let unknown = Round { has_unknown: true, ..Round::default() };
        let first =
            timeout_at(self.deadline.max(Instant::now() + FIRST_ROUND_MIN), poll_nodes(&unknown));
        let mut round = first.await.map_or(unknown, Round::from);
        let mut pause = PAUSE_MIN;
        let mut has_waited_for_named = false;
        let mut direct = Settling::default();
        let mut relayed = Settling::default();
        let (complete, settling) = loop {
            let now = Instant::now();
            let is_acknowledged = round.named.values().all(|it| it.view.stalled);
            let is_delivered = round.has_reached_unnamed();
            let direct_left = direct.left(round.settles_in, is_delivered, now);
            let relayed_left = relayed.left(round.relays_in, is_acknowledged, now);
            let settling = direct_left.max(relayed_left);
            let complete = is_acknowledged && is_delivered && settling.is_none();
            if complete || now >= self.deadline {
                break (complete, settling);
            }
            sometimes!(!is_acknowledged, "a drain waited for a subscriber");
            sometimes!(round.has_unknown, "a drain waited for a node");
            sometimes!(settling.is_some(), "a drain waited for subscribers to settle");
            sleep_until(self.deadline.min(now + pause)).await;
            pause = PAUSE_MAX.min(pause * 2);
            has_waited_for_named |= !is_acknowledged;
            match timeout_at(self.deadline, poll_nodes(&round)).await {
                Ok(reports) => round = reports.into(),
                Err(_) => break (false, settling),
            }
        };
        sometimes!(
            complete && has_waited_for_named,
            "a drain was complete after an acknowledgement"
        );
        sometimes!(
            complete && !round.unresponsive_nodes.is_empty(),
            "a drain was complete without a node"
        );
        let (lagging, omitted, unresponsive_nodes) = round.first(NAMED_MAX, api);
        DrainView {
            complete,
            lagging,
            omitted,
            unresponsive_nodes,
            settling: settling.map(Millis::from),
            workers: Vec::new(),
        }
    }
}

/// A change that subscribers must have. The fields are those of [`SubscriberQuery::Lagging`].
struct AwaitedChange {
    revision: Revision,
    apps: Vec<(AppName, Option<Duration>)>,
    only_routers: bool,
}

/// Returns the last change of the owners of keys, in the sets of those `instances` that are out of
/// service. Returns `None` if no such set routes keys.
fn last_handover(catalog: &Catalog, instances: &[InstanceKey]) -> Option<AwaitedChange> {
    let mut revision = None;
    let mut apps = BTreeMap::new();
    for (_, set) in catalog.shard_sets().filter(|(_, set)| set.record.config.settings.route_keys) {
        let app = &set.record.config.workers;
        if instances.iter().any(|key| key.app == *app && !catalog.state_of(key).is_in_service()) {
            let settle_ms = catalog.app(app).and_then(|app| app.record.policy.settle_ms);
            apps.insert(app.clone(), settle_ms.map(Duration::from_millis));
            revision = revision.max(Some(set.table.epoch()));
        }
    }
    Some(AwaitedChange { revision: revision?, apps: Vec::from_iter(apps), only_routers: true })
}

/// Returns those of the `drained` registrations that still hold shards, or are about to get some.
fn workers_with_shards(
    catalog: &Catalog,
    drained: &[(&InstanceKey, Incarnation)],
) -> Vec<DrainingWorker> {
    let is_live = |(key, incarnation): &&(&InstanceKey, Incarnation)| {
        catalog.instance(key).is_some_and(|live| live.incarnation == *incarnation)
    };
    let workers = drained.iter().filter(is_live).flat_map(|(key, _)| {
        let sets = catalog.shard_sets().filter(|(_, set)| set.record.config.workers == key.app);
        sets.filter_map(|(name, set)| {
            let share = set.table.share(&key.id);
            let shards = share.held + share.incoming;
            (shards > 0).then(|| DrainingWorker {
                app: key.app.to_string(),
                id: key.id.to_string(),
                set: name.to_string(),
                shards,
                // Until the next plan, it is not known where the shards go.
                moving: share.revoking > 0 || set.table.rebalance_due().is_some(),
            })
        })
    });
    workers.take(NAMED_MAX).collect()
}

/// A timer for the settling time. Some clients cannot acknowledge changes, so they are given this
/// fixed amount of time to act on a change.
#[derive(Default)]
struct Settling {
    since: Option<Instant>,
    needs: Option<Duration>,
}

impl Settling {
    /// Returns how much longer to wait for clients that cannot send acknowledgements. A timer gives
    /// these clients time to act on a change. Returns `None` if the timer is not running or has
    /// expired.
    ///
    /// The timer is first updated with the latest reports from the nodes.
    fn left(&mut self, needs: Option<Duration>, has_begun: bool, now: Instant) -> Option<Duration> {
        self.since = has_begun.then(|| self.since.unwrap_or(now));
        // Keep the maximum over all rounds: a subscriber that is busy with the change may not poll
        // again before its node forgets it.
        self.needs = self.needs.max(needs);
        Some((self.since? + self.needs?).saturating_duration_since(now)).filter(|it| !it.is_zero())
    }
}

/// Returns the revision that clients watching the apps in `names` must reach. Also returns each
/// app's configured settling time, which is how long to wait for clients that do not acknowledge
/// changes.
///
/// The revision is normally `written`, the revision of the request's write. But a write that
/// changes no instance produces no event for the clients. In that case, the function returns the
/// last revision at which an instance of these apps changed, because the clients may not have
/// received that change yet.
async fn change_and_policies(
    api: &Api,
    names: BTreeSet<AppName>,
    written: Revision,
) -> (Revision, Vec<(AppName, Option<Duration>)>) {
    let version = api.registry.read(Subject::Node, Drain::reading(written)).await;
    let of_app = |name: &AppName| match version.as_ref().map(|it| it.catalog.app(name)) {
        Ok(Some(app)) => (written.min(app.record.members_changed), app.record.policy.settle_ms),
        Ok(None) => (written, None),
        // This node lags behind and cannot read the app's policy, so assume the longest settling
        // time.
        Err(_) => (written, Some(SETTLE_MS_MAX)),
    };
    let changed = names.iter().map(|name| of_app(name).0).max().unwrap_or(written);
    let policy = |name: &AppName| (name.clone(), of_app(name).1.map(Duration::from_millis));
    (changed, names.iter().map(policy).collect())
}

/// The merged, deduplicated subscriber reports from one round of polling all nodes.
#[derive(Default)]
pub(crate) struct Round {
    named: BTreeMap<Name, Listed>,
    unnamed: Vec<Listed>,
    acknowledged: BTreeSet<Name>,
    settles_in: Option<Duration>,
    relays_in: Option<Duration>,
    unresponsive_nodes: Vec<String>,
    /// The number of subscribers that the nodes omitted from their reports.
    omitted: usize,
    /// True if the list of subscribers to wait for may be incomplete. This can happen if a node
    /// truncated its report or did not respond.
    has_unknown: bool,
}

impl From<Vec<(NodeId, QueryOutcome)>> for Round {
    fn from(nodes: Vec<(NodeId, QueryOutcome)>) -> Self {
        let mut round = Self { unresponsive_nodes: unresponsive(&nodes), ..Self::default() };
        for (_, outcome) in nodes {
            let QueryOutcome::Responded(report) = outcome else {
                round.has_unknown |= matches!(outcome, QueryOutcome::Silent);
                continue;
            };
            round.has_unknown |= report.is_new || report.has_more_to_wait_for;
            round.omitted += report.omitted;
            round.settles_in = round.settles_in.max(report.settles_in);
            round.relays_in = round.relays_in.max(report.relays_in);
            round.acknowledged.extend(report.acknowledged);
            for mut listed in report.subscribers {
                let Some(name) = listed.name.take() else {
                    round.unnamed.push(listed);
                    continue;
                };
                sometimes!(round.named.contains_key(&name), "two nodes knew the same subscriber");
                // A subscriber's previous node remembers it for a while, possibly with a dead
                // connection, so prefer the healthier entry.
                let rank = |it: &Listed| (!it.view.stalled, it.view.connected);
                if round.named.get(&name).is_none_or(|other| rank(other) < rank(&listed)) {
                    round.named.insert(name, listed);
                }
            }
        }
        round.named.retain(|name, _| !round.acknowledged.contains(name));
        round
    }
}

impl Round {
    /// Returns whether the change has been sent to all unnamed subscribers. These subscribers have
    /// no id and do not send acknowledgements.
    fn has_reached_unnamed(&self) -> bool {
        !self.has_unknown && self.unnamed.iter().all(|it| it.view.stalled)
    }

    /// Returns the first `limit` subscribers, the number of omitted subscribers, and the nodes
    /// whose subscribers are unknown.
    ///
    /// A subscriber that watches all apps is hidden unless the caller may read all apps or uses the
    /// same token as that subscriber.
    pub fn first(self, limit: usize, to: &Api) -> (Vec<SubscriberView>, usize, Vec<String>) {
        let reads_all = to.registry.readable().is_ok_and(|it| it.is_all());
        let caller_token = to.registry.caller_name().map(|name| name.to_string());
        let count = self.omitted + self.named.len() + self.unnamed.len();
        let all = self.named.into_values().chain(self.unnamed);
        let shown = all.filter(|it| !it.watches_all || reads_all || it.view.token == caller_token);
        let mut all = Vec::from_iter(shown.map(|it| it.view));
        all.sort_unstable();
        all.truncate(limit);
        let omitted = count - all.len();
        (all, omitted, self.unresponsive_nodes)
    }
}

/// Returns the nodes whose subscribers are unknown, because they did not respond or have just
/// restarted.
pub(crate) fn unresponsive(nodes: &[(NodeId, QueryOutcome)]) -> Vec<String> {
    let is_known = |outcome: &QueryOutcome| matches!(outcome, QueryOutcome::Responded(report) if !report.is_new);
    let unknown = nodes.iter().filter(|(_, outcome)| !is_known(outcome));
    unknown.map(|(node, _)| node.to_string()).collect()
}

impl Api {
    /// Sends `query` to all nodes and returns each node's outcome.
    ///
    /// Each token can run only one such query at a time, because every node has to scan its
    /// subscribers. Otherwise a single token could keep the nodes too busy to respond to each
    /// other.
    pub(crate) async fn query_subscribers(
        &self,
        query: SubscriberQuery,
    ) -> Vec<(NodeId, QueryOutcome)> {
        self.registry.budget.yield_to_others().await;
        let _seat = self.registry.budget.seat(Work::SubscriberQuery).await;
        self.registry.ask_all(query).await
    }

    /// Registers the caller as a subscriber (a client that watches an app's instances). Does
    /// nothing unless the filter `interest` selects all instances of one or more apps.
    ///
    /// `id` identifies the subscriber, and is set only if the subscriber acknowledges changes.
    /// `app` is the app that the subscriber claims to belong to.
    pub fn subscribe(
        &self,
        protocol: Protocol,
        interest: &EventFilter,
        id: Option<InstanceId>,
        app: Option<AppName>,
    ) -> Option<Subscription> {
        let watches_apps = interest.kinds.has(Kind::Instance) && interest.id.is_none();
        if !watches_apps || self.registry.authorize(Subject::from(interest)).is_err() {
            return None;
        }
        let address = self.registry.caller_address();
        let token = self.registry.caller_name();
        let watched = match (&interest.names, &interest.apps) {
            (Some(names), _) => Watched::Names(names.clone()),
            (None, Some(apps)) => Watched::Apps(apps.clone()),
            (None, None) => Watched::All,
        };
        let is_router = id.is_some() && interest.kinds.has(Kind::Worker);
        let subscriber =
            Subscriber { address, protocol: protocol.name, token, id, app, watched, is_router };
        Some(self.options.subscribers.subscribe(subscriber, protocol, interest.readable.clone()))
    }
}
