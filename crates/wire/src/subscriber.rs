//! Subscribers: the clients that follow the instances of an app.

use std::collections::BTreeMap;
use std::time::Duration;

use roster_types::names::Revision;
use serde::{Deserialize, Serialize};

use crate::scalar::{Integer, Millis};

/// The time within which a subscriber has found another node, once its own no longer serves it.
/// ARCHITECTURE.md has the rules.
pub const LEASE: Duration = Duration::from_secs(5);

/// A subscriber that acknowledges gets a bookmark at least this often.
pub const BOOKMARK_EVERY: Duration = Duration::from_secs(1);

/// A node gives up on a silent leader after this time, and a subscriber on a silent node. A lease is
/// long enough for that to happen twice.
pub const SILENCE_MAX: Duration = Duration::from_secs(2);

/// The time for which callers that have lost their subscriber are expected back. gRPC's clients pause for
/// up to 23 s after an absence of a minute.
pub const CALLERS_RETURN_WITHIN: Duration = Duration::from_secs(30);

/// Time after which no drain waits any longer for a subscriber or a caller that does not answer.
pub const STALLED_AFTER: Duration = LEASE.saturating_mul(3);

/// A client that follows the instances of an app.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SubscriberView {
    /// The app that the subscriber says it belongs to.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub app: Option<String>,
    /// The name of a subscriber that acknowledges changes; null for all others.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub id: Option<String>,
    /// The name of its token.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub token: Option<String>,
    /// The IP address from which it connects, which may be that of a proxy.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub address: Option<String>,
    /// `watch`, `long-poll`, or the name of another system, such as `consul` or `xds`.
    pub protocol: String,
    /// The node that serves it.
    pub node: String,
    /// False between two requests, and while it reconnects.
    pub connected: bool,
    /// True if it has left a change unacknowledged for 15 s. No drain waits for it until it answers.
    pub stalled: bool,
    /// It is known to have all changes of the app's instances up to this revision. A subscriber with
    /// an `id` is asked only during a drain, so it may have more.
    #[cfg_attr(feature = "openapi", schema(required, value_type = Option<u64>))]
    pub revision: Option<Revision>,
    /// The number of revisions by which it is behind the last change of the app's instances; 0 if it is
    /// current. What it was sent counts, unless it owes a drain an acknowledgement. Null if it has
    /// nothing yet.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub behind: Option<u64>,
    /// What is wrong with its list, such as why it has rejected it. Absent if nothing is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub detail: Option<String>,
}

/// The subscribers of an app on all nodes.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SubscriberList {
    /// The first 10,000, by the apps that they belong to.
    pub subscribers: Vec<SubscriberView>,
    /// Number of further subscribers.
    pub omitted: usize,
    /// Nodes whose subscribers are unknown: they did not answer, or have just started.
    pub unresponsive_nodes: Vec<String>,
    /// The end of the wait for the subscribers, if the request had `wait`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub drain: Option<DrainView>,
}

/// The end of a wait for the subscribers of an app.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DrainView {
    /// True if nobody is left to wait for; false if the wait was over first.
    pub complete: bool,
    /// Up to 100 subscribers that lack the change. After a complete drain, all of them are `stalled`.
    pub lagging: Vec<SubscriberView>,
    /// Number of further subscribers that lack it.
    pub omitted: usize,
    /// Nodes whose subscribers are unknown: they did not answer, are cut off, or have just started. After
    /// a complete drain, their subscribers have had 5 s to move to other nodes.
    pub unresponsive_nodes: Vec<String>,
    /// The rest of the time that subscribers which cannot acknowledge get to act on the change. Absent
    /// if there is none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub settling: Option<Millis>,
}

impl DrainView {
    /// Says who lacks the change, for people. The names are those that the subscribers gave.
    pub fn describe(&self) -> String {
        let subscribers = self.lagging.iter().map(|it| {
            let of_app = it.app.as_ref().map(|app| format!(" of app {app}")).unwrap_or_default();
            let name = it.id.as_ref().unwrap_or(&it.protocol);
            let address = it.address.as_deref().unwrap_or("the admin socket");
            let remark = if it.stalled { Some("stalled") } else { it.detail.as_deref() };
            let remark = remark.map(|text| format!(" ({text})")).unwrap_or_default();
            format!("{name}{of_app} at {address}{remark}")
        });
        let more = (self.omitted > 0).then(|| format!("{} more", self.omitted));
        let nodes = self.unresponsive_nodes.iter();
        let nodes = nodes.map(|node| format!("the subscribers of node {node} (no response)"));
        let settling = self.settling.map(|left| format!("those that settle for another {left}"));
        Vec::from_iter(subscribers.chain(more).chain(nodes).chain(settling)).join(", ")
    }
}

/// The apps that follow other apps, as the edges of a graph.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DependencyList {
    /// At most 10,000.
    pub dependencies: Vec<Dependency>,
    /// Nodes whose subscribers are unknown: they did not answer, or have just started.
    pub unresponsive_nodes: Vec<String>,
}

/// The subscribers of one app that follow another one.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Dependency {
    /// The app that the subscribers say they belong to; null for those that name none.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub from: Option<String>,
    /// The app that they follow; null for all that their token may read.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub to: Option<String>,
    pub subscribers: usize,
}

/// A subscriber's answer to an `ack-request` in its watch.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct AckBody {
    /// The subscriber has stopped using the instances that were out of service at this revision.
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub revision: Integer<u64>,
    /// The apps whose changes it passes on to clients that cannot acknowledge, each with the time that
    /// these need to act, such as `1s`. An app's `settle` takes the place of that time.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<BTreeMap<String, Option<String>>>))]
    pub settling: Option<BTreeMap<String, Option<Millis>>>,
    /// Up to 1,000 callers to which it passes changes on, and which acknowledge them. They are shown as
    /// subscribers until its next acknowledgement, and drains wait for them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub callers: Option<Vec<CallerBody>>,
}

/// A caller of one app behind a subscriber. Its texts, but for `follows`, are cut after 256 bytes.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct CallerBody {
    /// The app whose instances it gets.
    pub follows: String,
    /// A name that no other caller or subscriber has.
    pub id: String,
    /// The app that it says it belongs to.
    pub app: Option<String>,
    /// Its IP address, unless that is the subscriber's.
    pub address: Option<String>,
    pub protocol: String,
    /// False while it is expected back.
    pub connected: bool,
    /// True if no drain is to wait for it.
    pub stalled: bool,
    /// Set if it lacks a change: it has all of them up to this revision.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u64>))]
    pub revision: Option<Integer<u64>>,
    /// What is wrong with its list.
    pub detail: Option<String>,
}

impl CallerBody {
    /// Returns the revision up to which it has all changes, if its subscriber has them up to `own`.
    pub fn known(&self, own: Revision) -> Revision {
        self.revision.map_or(own, |it| own.min(Revision(it.0)))
    }
}

/// The response to a subscriber that acknowledges a revision, or leaves.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SubscriberChanged {
    pub id: String,
}
