//! The wait until every subscriber of an app, on every node, has a change (invariant S20).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use roster_probes::sometimes;
use roster_registry::events::{EventFilter, Kind};
use roster_registry::limits::SETTLE_MS_MAX;
use roster_registry::names::{AppName, InstanceId, NodeId, Revision};
use roster_wire::query::{Consistency, DrainWaitParams, ReadParams};
use roster_wire::scalar::Millis;
use roster_wire::subscriber::{DrainView, SubscriberView};
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::convert::scalar;
use crate::error::ApiError;
use crate::http::access::Subject;
use crate::http::budget::{Claim, Resource, Work};
use crate::state::Api;
use crate::subscribers::{Asked, Listed, Name, Protocol, Question, Subscriber, Subscription};

/// The nodes are asked again after a pause, which doubles from the first to the second of these.
const PAUSE_MIN: Duration = Duration::from_millis(5);
const PAUSE_MAX: Duration = Duration::from_millis(40);

/// Time that the first round gets, however short the wait is.
const FIRST_ROUND_MIN: Duration = Duration::from_secs(1);

/// Maximum number of subscribers that the response names.
const NAMED_MAX: usize = 100;

/// A request's wait for subscribers. It counts as a watch of its token.
pub(crate) struct Drain {
    deadline: Instant,
    _watch: Claim,
}

impl Drain {
    /// Returns the wait that a request asks for, if any. Call it before the write, since it can fail.
    pub fn asked(api: &Api, params: DrainWaitParams) -> Result<Option<Self>, ApiError> {
        let Some(wait) = params.wait else { return Ok(None) };
        let deadline = Instant::now() + scalar::wait(wait)?;
        Ok(Some(Self { deadline, _watch: api.registry.budget.claim(Resource::Watches, 1)? }))
    }

    /// Returns the way to read the state after a write, which needs no leader.
    pub fn reading(written: Revision) -> ReadParams {
        ReadParams { consistency: Consistency::Stale, min_revision: Some(written) }
    }

    /// Like [`Self::wait_for_all`], for one app.
    pub async fn wait(self, api: &Api, app: &AppName, written: Revision) -> DrainView {
        self.wait_for_all(api, [app.clone()].into(), written).await
    }

    /// Waits until all subscribers of some apps have their changes up to the revision `written`, and
    /// those that cannot acknowledge have had their settling time.
    ///
    /// All nodes are asked together, again and again, until none knows of a subscriber that lacks
    /// them. A node's earlier answer would not do, because subscribers move between the nodes.
    pub async fn wait_for_all(
        self,
        api: &Api,
        names: BTreeSet<AppName>,
        written: Revision,
    ) -> DrainView {
        let (revision, apps) = change_and_policies(api, names, written).await;
        let ask = |last: &Round| {
            let elsewhere = last.named.keys().cloned().collect();
            let moved = last.acknowledged.iter().cloned().collect();
            api.ask_in_turn(Question::Lagging { apps: apps.clone(), revision, elsewhere, moved })
        };
        let unknown = Round { has_unknown: true, ..Round::default() };
        let first = timeout_at(self.deadline.max(Instant::now() + FIRST_ROUND_MIN), ask(&unknown));
        let mut round = first.await.map_or(unknown, Round::from);
        let mut pause = PAUSE_MIN;
        let (mut has_waited_for_named, mut direct, mut relayed) = Default::default();
        let (complete, settling) = loop {
            let now = Instant::now();
            let is_acknowledged = round.named.values().all(|it| it.view.stalled);
            let is_delivered = round.has_reached_unnamed();
            let settling = Settling::left(&mut direct, round.settles_in, is_delivered, now)
                .max(Settling::left(&mut relayed, round.relays_in, is_acknowledged, now));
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
            match timeout_at(self.deadline, ask(&round)).await {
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
        }
    }
}

/// The time that clients which cannot acknowledge get to act on a change.
#[derive(Default)]
struct Settling {
    since: Option<Instant>,
    needs: Option<Duration>,
}

impl Settling {
    /// Takes the news of a round, and returns the rest of the time if there is any.
    fn left(&mut self, needs: Option<Duration>, has_begun: bool, now: Instant) -> Option<Duration> {
        self.since = has_begun.then(|| self.since.unwrap_or(now));
        // A subscriber that is busy with the change may not poll again before it is forgotten.
        self.needs = self.needs.max(needs);
        Some((self.since? + self.needs?).saturating_duration_since(now)).filter(|it| !it.is_zero())
    }
}

/// Returns the revision to wait for, and the apps with their own settling times. If the write has
/// changed no instance, subscribers get no event for it, but they may lack an earlier one.
async fn change_and_policies(
    api: &Api,
    names: BTreeSet<AppName>,
    written: Revision,
) -> (Revision, Vec<(AppName, Option<Duration>)>) {
    let version = api.registry.read(Subject::Node, Drain::reading(written)).await;
    let of_app = |name: &AppName| match version.as_ref().map(|it| it.catalog.app(name)) {
        Ok(Some(app)) => (written.min(app.record.members_changed), app.record.policy.settle_ms),
        Ok(None) => (written, None),
        // This node lags, so the app may have any policy.
        Err(_) => (written, Some(SETTLE_MS_MAX)),
    };
    let changed = names.iter().map(|name| of_app(name).0).max().unwrap_or(written);
    let policy = |name: &AppName| (name.clone(), of_app(name).1.map(Duration::from_millis));
    (changed, names.iter().map(policy).collect())
}

/// The subscribers that all nodes have reported at one time, each of them once.
#[derive(Default)]
pub(crate) struct Round {
    named: BTreeMap<Name, Listed>,
    unnamed: Vec<Listed>,
    acknowledged: BTreeSet<Name>,
    settles_in: Option<Duration>,
    relays_in: Option<Duration>,
    unresponsive_nodes: Vec<String>,
    /// The number of subscribers that the nodes have not named.
    omitted: usize,
    /// True if one of them is to be waited for, or if one of those nodes may have subscribers that no
    /// other node knows yet.
    has_unknown: bool,
}

impl From<Vec<(NodeId, Asked)>> for Round {
    fn from(nodes: Vec<(NodeId, Asked)>) -> Self {
        let mut round = Self { unresponsive_nodes: unanswered(&nodes), ..Self::default() };
        for (_, asked) in nodes {
            let Asked::Responded(report) = asked else {
                round.has_unknown |= matches!(asked, Asked::Silent);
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
                // The node that it has left remembers it for a while, perhaps with a dead connection.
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
    /// Returns whether the change has gone out to all subscribers that cannot acknowledge it.
    fn has_reached_unnamed(&self) -> bool {
        !self.has_unknown && self.unnamed.iter().all(|it| it.view.stalled)
    }

    /// Returns the first `limit` subscribers, the number of the others, and the nodes whose
    /// subscribers are unknown. Those that follow all apps are shown only to their own token, and to a
    /// caller that may read all.
    pub fn first(self, limit: usize, to: &Api) -> (Vec<SubscriberView>, usize, Vec<String>) {
        let reads_all = to.registry.readable().is_ok_and(|it| it.is_all());
        let own = to.registry.caller_name().map(|name| name.to_string());
        let count = self.omitted + self.named.len() + self.unnamed.len();
        let all = self.named.into_values().chain(self.unnamed);
        let shown = all.filter(|it| !it.follows_all || reads_all || it.view.token == own);
        let mut all = Vec::from_iter(shown.map(|it| it.view));
        all.sort_unstable();
        all.truncate(limit);
        let omitted = count - all.len();
        (all, omitted, self.unresponsive_nodes)
    }
}

/// Returns the nodes whose subscribers are unknown.
pub(crate) fn unanswered(nodes: &[(NodeId, Asked)]) -> Vec<String> {
    let is_known = |asked: &Asked| matches!(asked, Asked::Responded(report) if !report.is_new);
    let unknown = nodes.iter().filter(|(_, asked)| !is_known(asked));
    unknown.map(|(node, _)| node.to_string()).collect()
}

impl Api {
    /// Asks all nodes a question for which each looks at many subscribers. A token asks one at a time,
    /// so that its drains and lists cannot keep the nodes from answering each other.
    pub(crate) async fn ask_in_turn(&self, question: Question) -> Vec<(NodeId, Asked)> {
        self.registry.budget.take_turn().await;
        let _seat = self.registry.budget.seat(Work::Question).await;
        self.registry.ask_all(question).await
    }

    /// Makes the caller a subscriber, if `interest` follows the instances of whole apps. `id` is its
    /// name if it acknowledges, and `app` the one that it says it belongs to.
    pub fn subscribe(
        &self,
        protocol: Protocol,
        interest: &EventFilter,
        id: Option<InstanceId>,
        app: Option<AppName>,
    ) -> Option<Subscription> {
        let follows_apps = interest.kinds.has(Kind::Instance) && interest.id.is_none();
        if !follows_apps || self.registry.authorize(Subject::from(interest)).is_err() {
            return None;
        }
        let address = self.registry.caller_address();
        let token = self.registry.caller_name();
        let follows = interest.apps.clone();
        let subscriber = Subscriber { address, protocol: protocol.name, token, id, app, follows };
        Some(self.options.subscribers.subscribe(subscriber, protocol, interest.readable.clone()))
    }
}
