//! The wait until every subscriber of an app, on every node, has a change (invariant S20).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use roster_probes::sometimes;
use roster_registry::events::{EventFilter, Kind};
use roster_registry::names::{AppName, InstanceId, NodeId, Revision};
use roster_wire::query::{Consistency, DrainWaitParams, ReadParams};
use roster_wire::subscriber::{DrainView, SubscriberView};
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::convert::scalar;
use crate::error::ApiError;
use crate::http::access::Subject;
use crate::http::budget::{Claim, Resource};
use crate::state::Api;
use crate::subscribers::{Name, Protocol, Question, Report, Subscriber, Subscription};

/// The nodes are asked again after a pause, which doubles from the first to the second of these.
const PAUSE_MIN: Duration = Duration::from_millis(5);
const PAUSE_MAX: Duration = Duration::from_millis(40);

/// Maximum number of subscribers that the answer names.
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

    /// Waits until all subscribers of `app` have its changes up to the revision `written`.
    ///
    /// All nodes are asked together, again and again, until none knows of a subscriber that lacks
    /// them. A node's earlier answer would not do, because subscribers move between the nodes.
    pub async fn wait(self, api: &Api, app: &AppName, written: Revision) -> DrainView {
        let revision = last_change(api, app, written).await;
        let ask = |elsewhere| {
            api.registry.ask_all(Question::Lacking { app: app.clone(), revision, elsewhere })
        };
        let (mut round, mut pause) = (Round::from(ask(Vec::new()).await), PAUSE_MIN);
        let mut elsewhere = BTreeSet::new();
        while !round.is_complete() && Instant::now() < self.deadline {
            sometimes!(!round.named.is_empty(), "a drain waited for a subscriber");
            sometimes!(!round.unanswered_nodes.is_empty(), "a drain waited for a node");
            sleep_until(self.deadline.min(Instant::now() + pause)).await;
            pause = PAUSE_MAX.min(pause * 2);
            elsewhere.retain(|name| round.acknowledged.contains(name));
            elsewhere.extend(round.named.keys().cloned());
            match timeout_at(self.deadline, ask(elsewhere.iter().cloned().collect())).await {
                Ok(reports) => round = reports.into(),
                Err(_) => break,
            }
        }
        let complete = round.is_complete();
        sometimes!(
            complete && !elsewhere.is_empty(),
            "a drain was complete after an acknowledgement"
        );
        let (lacking, left_off, unanswered_nodes) = round.first(NAMED_MAX);
        DrainView { complete, lacking, left_off, unanswered_nodes }
    }
}

/// Returns the revision to wait for. If the write has changed no instance, subscribers get no event
/// for it, but they may lack an earlier one.
async fn last_change(api: &Api, app: &AppName, written: Revision) -> Revision {
    let reading = ReadParams { consistency: Consistency::Stale, min_revision: Some(written) };
    let Ok(version) = api.registry.read(app, reading).await else { return written };
    version.catalog.app(app).map_or(written, |app| written.min(app.record.members_changed))
}

/// The subscribers that all nodes have reported at one time, each of them once.
#[derive(Default)]
pub(crate) struct Round {
    named: BTreeMap<Name, SubscriberView>,
    unnamed: Vec<SubscriberView>,
    acknowledged: BTreeSet<Name>,
    unanswered_nodes: Vec<String>,
}

impl From<Vec<(NodeId, Option<Report>)>> for Round {
    fn from(reports: Vec<(NodeId, Option<Report>)>) -> Self {
        let mut round = Self { unanswered_nodes: unanswered(&reports), ..Self::default() };
        for report in reports.into_iter().filter_map(|(_, report)| report) {
            round.acknowledged.extend(report.acknowledged);
            for (name, view) in report.subscribers {
                let Some(name) = name else {
                    round.unnamed.push(view);
                    continue;
                };
                sometimes!(round.named.contains_key(&name), "two nodes knew the same subscriber");
                // The node that it has left remembers it for a while.
                if round.named.get(&name).is_none_or(|other| !other.connected) {
                    round.named.insert(name, view);
                }
            }
        }
        round.named.retain(|name, _| !round.acknowledged.contains(name));
        round
    }
}

impl Round {
    fn is_complete(&self) -> bool {
        self.named.is_empty() && self.unnamed.is_empty() && self.unanswered_nodes.is_empty()
    }

    /// Returns the first `limit` subscribers, the number of the others, and the nodes whose
    /// subscribers are unknown.
    pub fn first(self, limit: usize) -> (Vec<SubscriberView>, usize, Vec<String>) {
        let mut all = Vec::from_iter(self.named.into_values().chain(self.unnamed));
        all.sort_unstable();
        let left_off = all.len().saturating_sub(limit);
        all.truncate(limit);
        (all, left_off, self.unanswered_nodes)
    }
}

/// Returns the nodes whose subscribers are unknown.
pub(crate) fn unanswered(reports: &[(NodeId, Option<Report>)]) -> Vec<String> {
    let unknown = reports.iter().filter(|(_, report)| report.as_ref().is_none_or(|it| it.is_new));
    unknown.map(|(node, _)| node.to_string()).collect()
}

impl Api {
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
        let (address, token) = (self.registry.caller_address(), self.registry.caller_name());
        let follows = interest.apps.clone();
        let subscriber = Subscriber { address, protocol: protocol.name, token, id, app, follows };
        Some(self.options.subscribers.subscribe(subscriber, protocol, interest.readable.clone()))
    }
}
