//! Subscribers: the clients that watch the instances of an app.

use std::collections::BTreeMap;
use std::time::Duration;

use roster_types::names::Revision;
use serde::{Deserialize, Serialize};

use crate::scalar::{Integer, Millis};

/// How long a subscriber (a client that watches an app) has to reconnect to another node after its
/// current node stops serving it. ARCHITECTURE.md calls this the subscriber's lease and describes
/// the rules.
pub const LEASE: Duration = Duration::from_secs(5);

/// Maximum interval between bookmarks in a watch stream. Applies only if the watching client
/// acknowledges changes.
pub const BOOKMARK_EVERY: Duration = Duration::from_secs(1);

/// How long a node waits for an unresponsive leader, and how long a watching client waits for an
/// unresponsive node. A client can be delayed by both timeouts in a row, so [`LEASE`] is more than
/// twice this value.
pub const SILENCE_MAX: Duration = Duration::from_secs(2);

/// How long clients are expected to take to reconnect to a relay, such as an agent, that forwards
/// changes to them.
///
/// The value is chosen to cover gRPC's reconnect backoff, which reaches up to 23 s after a
/// one-minute outage.
pub const CALLERS_RETURN_WITHIN: Duration = Duration::from_secs(30);

/// How long to wait for a subscriber (a client that watches the app) to acknowledge a change when
/// an instance is taken out of service. If the subscriber relays changes to downstream clients, the
/// same timeout applies to those clients.
pub const STALLED_AFTER: Duration = LEASE.saturating_mul(3);

/// A client that watches the instances of an app.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SubscriberView {
    /// The app that the subscriber claims to belong to.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub app: Option<String>,
    /// The subscriber's id if it acknowledges changes; null otherwise.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub id: Option<String>,
    /// The name of the subscriber's token.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub token: Option<String>,
    /// The IP address that the subscriber connects from, which may be a proxy's address.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub address: Option<String>,
    /// How the subscriber receives changes: `watch`, `long-poll`, or another system's protocol,
    /// such as `consul` or `xds`.
    pub protocol: String,
    /// The node that serves the subscriber.
    pub node: String,
    /// Whether the subscriber has a request open. False between two polls, and while it reconnects.
    pub connected: bool,
    /// True if the subscriber has left a change unacknowledged for 15 s. Drains do not wait for it
    /// until it acknowledges again.
    pub stalled: bool,
    /// The revision up to which the subscriber is known to have received all changes to the app's
    /// instances.
    ///
    /// If `id` is set, this value comes from the subscriber's acknowledgements. Acknowledgements
    /// are sent only while an instance is being taken out of service, so the subscriber may be
    /// further ahead.
    #[cfg_attr(feature = "openapi", schema(required, value_type = Option<u64>))]
    pub revision: Option<Revision>,
    /// The number of revisions by which the subscriber lags behind the last change to the app's
    /// instances. It is 0 if the subscriber is up to date, and null if the subscriber has received
    /// nothing yet.
    ///
    /// A change normally counts as received as soon as it is sent. However, a drain (a request to
    /// take an instance out of service) may ask the subscriber to acknowledge a change. That change
    /// counts as received only after the acknowledgement.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub behind: Option<u64>,
    /// A problem that the subscriber reported with its instance list, such as why it rejected the
    /// list. Absent if there is none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub detail: Option<String>,
}

/// The subscribers of an app on all nodes.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SubscriberList {
    /// The subscribers, sorted by the app that they belong to, and limited to the first 10,000.
    pub subscribers: Vec<SubscriberView>,
    /// Number of subscribers omitted from the list.
    pub omitted: usize,
    /// Nodes whose subscribers are unknown, because the node did not respond or has just started.
    pub unresponsive_nodes: Vec<String>,
    /// The result of waiting for the subscribers to receive all changes. Only present if the
    /// request had the `wait` parameter.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub drain: Option<DrainView>,
}

/// The result of waiting for an app's subscribers to receive a change, and for workers that are out
/// of service to hand over their shards.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DrainView {
    /// True if there is nothing more to wait for; false if the wait timed out first.
    pub complete: bool,
    /// Up to 100 subscribers (clients that watch the app) that have not yet received the change
    /// that takes instances out of service. A drain does not wait for stalled subscribers. If
    /// `complete` is true, the list contains only stalled subscribers.
    pub lagging: Vec<SubscriberView>,
    /// Number of lagging subscribers omitted from `lagging`.
    pub omitted: usize,
    /// Nodes whose subscribers (clients that watch the app) are unknown, because the node did not
    /// respond, is partitioned or has just started. The drain does not complete until those
    /// subscribers have had 5 s to reconnect to other nodes.
    pub unresponsive_nodes: Vec<String>,
    /// The remaining time to wait for clients that cannot acknowledge changes. These clients are
    /// expected to stop using the drained instance within this time. Absent once the time has
    /// elapsed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub settling: Option<Millis>,
    /// Up to 100 workers that are out of service, but still have shards.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub workers: Vec<DrainingWorker>,
}

/// A worker that has not handed over all its shards of one set yet.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DrainingWorker {
    pub app: String,
    pub id: String,
    pub set: String,
    pub shards: usize,
    /// False if none of the shards is moving: no other worker is up and has room, or the others
    /// have failed with them.
    pub moving: bool,
}

impl DrainView {
    /// Returns a human-readable list of the subscribers that have not received the change, using
    /// their self-reported names, and of the workers that still have shards.
    pub fn describe(&self) -> String {
        let subscribers = self.lagging.iter().map(|it| {
            let of_app = it.app.as_ref().map(|app| format!(" of app {app}")).unwrap_or_default();
            let name = it.id.as_ref().unwrap_or(&it.protocol);
            let address = it.address.as_deref().unwrap_or("the admin socket");
            let remark = if it.stalled { Some("stalled") } else { it.detail.as_deref() };
            let remark = remark.map(|remark| format!(" ({remark})")).unwrap_or_default();
            format!("{name}{of_app} at {address}{remark}")
        });
        let more = (self.omitted > 0).then(|| format!("{} more", self.omitted));
        let nodes = self.unresponsive_nodes.iter();
        let nodes =
            nodes.map(|node| format!("any subscribers connected to unresponsive node {node}"));
        let settling = self.settling.map(|left| {
            format!(
                "subscribers that cannot acknowledge changes (the wait for them ends in {left})"
            )
        });
        let workers =
            self.workers.iter().map(|DrainingWorker { id, set, shards, moving, .. }| {
                let noun = if *shards == 1 { "shard" } else { "shards" };
                let remark = if *moving { "" } else { " (no other worker can take over)" };
                format!("the handover of {shards} {noun} of set {set} from worker {id}{remark}")
            });
        Vec::from_iter(subscribers.chain(more).chain(nodes).chain(settling).chain(workers))
            .join(", ")
    }
}

/// The dependency graph between apps, as a list of edges: which apps subscribe to which.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DependencyList {
    /// The edges of the graph, at most 10,000.
    pub dependencies: Vec<Dependency>,
    /// True if the list has reached its limit, so edges may be missing and counts too low. The
    /// subscribers of a single app can still be listed. Omitted if false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub truncated: bool,
    /// Nodes whose subscribers are unknown, because the node did not respond or has just started.
    pub unresponsive_nodes: Vec<String>,
}

/// A dependency between two apps: clients in the app `from` watch the app `to`. The `subscribers`
/// field is the number of these clients.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Dependency {
    /// The app that the subscribers claim to belong to; null if they did not specify one.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub from: Option<String>,
    /// The app that the subscribers watch; null if they watch all apps that their token may read.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub to: Option<String>,
    pub subscribers: usize,
}

/// A subscriber's acknowledgement, sent in response to an `ack-request` on its watch.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct AckBody {
    /// The acknowledged revision. The subscriber has stopped using all instances that were out of
    /// service at this revision.
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub revision: Integer<u64>,
    /// A number that increases with each acknowledgement. A node ignores an acknowledgement that
    /// arrives after one with a higher number. Set this field if you send `settling` or `callers`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u64>))]
    pub sequence: Option<Integer<u64>>,
    /// For each app, how long your own clients need to act on a change, such as `1s`. Set this
    /// field if you relay changes to clients that cannot acknowledge them. The `settle` setting in
    /// an app's policy overrides this value.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<BTreeMap<String, Option<String>>>))]
    pub settling: Option<BTreeMap<String, Option<Millis>>>,
    /// The clients to which the subscriber relays changes. List at most 1,000 clients, and only
    /// those that acknowledge changes. Each acknowledgement replaces the previous list.
    ///
    /// These clients are shown when subscribers are listed. A request to drain an instance (take it
    /// out of service) also waits for them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub callers: Option<Vec<CallerBody>>,
}

/// A client that receives an app's instances indirectly, through another client that watches the
/// app (a subscriber). An example is an xDS client that is connected to an agent.
///
/// All strings except `watched_app` are truncated to 256 bytes.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct CallerBody {
    /// The app whose instances the caller receives.
    pub watched_app: String,
    /// The caller's name, which must be unique among all callers and subscribers.
    pub id: String,
    /// The app that the caller claims to belong to.
    pub app: Option<String>,
    /// The client's IP address. Omitted if the client has the same address as the subscriber (such
    /// as an agent) that relays changes to it.
    pub address: Option<String>,
    pub protocol: String,
    /// False if the caller has disconnected and is expected to reconnect.
    pub connected: bool,
    /// True if the cluster should not wait for this client's acknowledgement when an instance is
    /// drained (taken out of service).
    pub stalled: bool,
    /// The revision up to which this client has received all changes. The changes are relayed to
    /// the client by a subscriber, such as an agent that watches the app. This field is set only if
    /// the client lags behind the subscriber.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u64>))]
    pub revision: Option<Integer<u64>>,
    /// The client's own description of a problem with the instance list that it received.
    pub detail: Option<String>,
}

impl CallerBody {
    /// Returns the revision up to which this client has received all changes.
    ///
    /// The client receives its changes through a relay, such as an agent. `subscriber_revision` is
    /// the revision that the relay has reached. The result is the same revision, unless the client
    /// lags behind the relay.
    pub fn effective_revision(&self, subscriber_revision: Revision) -> Revision {
        self.revision.map_or(subscriber_revision, |it| subscriber_revision.min(Revision(it.0)))
    }
}

/// The response to an acknowledgement, to a change of a name watch, and to unsubscribing.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SubscriberChanged {
    pub id: String,
}
