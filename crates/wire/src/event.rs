//! Events in watches and in the history, and the markers with which a watch reports its progress or
//! its end.

use std::collections::BTreeSet;

use roster_types::names::{Incarnation, Revision};
use roster_types::ring::Description;
use serde::de::DeserializeOwned;
use serde::de::value::StrDeserializer;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use smol_str::SmolStr;

use crate::app::AppView;
use crate::document::DocumentView;
use crate::instance::InstanceView;
use crate::lock::LockRequestView;
use crate::scalar::Moment;
use crate::self_preservation::AlarmView;
use crate::shard::ShardView;

#[cfg(feature = "openapi")]
use {crate::ring::RingDescription, crate::schemas::EventKind};

/// A change to one object.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct EventView {
    /// `put` or `delete`.
    #[serde(rename = "event")]
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub action: Action,
    #[cfg_attr(feature = "openapi", schema(value_type = EventKind))]
    pub kind: String,
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub revision: Revision,
    /// The leader's wall-clock time of the change; absent in the initial state.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub time: Option<Moment>,
    /// Absent for locks and elections, which do not belong to an app.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub app: Option<String>,
    /// The id or name of the object within its app.
    pub id: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u64>))]
    pub incarnation: Option<Incarnation>,
    /// The shard set. Only present in events about a worker's assignments, and about deleted shards
    /// that were in a set.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub set: Option<String>,
    /// The shard. Only present in events about a worker's assignments.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shard: Option<String>,
    /// In the event about a shard's deletion: the worker that held the shard in `set`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub holder: Option<String>,
    /// In the event about a shard's deletion: its shard sets other than `set`, with their holders.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub also_held: Vec<HeldView>,
    /// In the event about the end of a shard's assignment to a worker: its fencing token.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u64>))]
    pub fencing_token: Option<Revision>,
    /// The object after the change. Absent in `delete` events, except for locks, elections and
    /// alarms: there it is the lock request, candidacy or alarm that ended.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<EventValue>))]
    pub value: Option<Box<RawValue>>,
    /// The reason for a deletion, or for a change of state, in one word.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// A human-readable explanation of the change.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub detail: Option<String>,
    /// The name of the token that requested the change. For a deleted document, it also has the
    /// request's `?by=`; with neither a token nor `?by=`, it is the client's address.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub by: Option<String>,
    /// In a watch: true if more events of this revision follow.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[cfg_attr(feature = "openapi", schema(ignore))]
    pub more: bool,
}

impl EventView {
    /// Deserializes the value; `None` if there is none or it does not match `T`. [`EventValue`]
    /// lists the types that it can have.
    pub fn value_as<T: DeserializeOwned>(&self) -> Option<T> {
        serde_json::from_str(self.value.as_ref()?.get()).ok()
    }
}

/// The kind of change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Action {
    /// The object was created or changed. The event has the object's value. If an operator made the
    /// change, the event also has a reason.
    #[default]
    Put,
    /// The object was deleted. The event has the reason.
    Delete,
}

impl Action {
    /// Returns the word that stands for it in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Put => "put",
            Self::Delete => "delete",
        }
    }
}

// The `kind` of an event says which type its value has, so readers use `EventView::value_as`.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(untagged)]
pub enum EventValue {
    App(AppView),
    Instance(Box<InstanceView>),
    Shard(ShardView),
    Document(DocumentView),
    #[cfg_attr(feature = "openapi", schema(value_type = RingDescription))]
    Ring(Description),
    Work(AssignmentView),
    LockRequest(LockRequestView),
    Alarm(AlarmView),
    Token(GrantedView),
}

/// A token's grants after a change.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct GrantedView {
    pub name: String,
    pub grants: Vec<String>,
}

/// Part of the event about a shard's deletion: a shard set that contained the shard, and the worker
/// that held it in that set.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct HeldView {
    pub set: String,
    #[cfg_attr(feature = "openapi", schema(required))]
    pub holder: Option<String>,
}

/// The assignment of a shard to a worker.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AssignmentView {
    pub set: String,
    pub worker: String,
    pub shard: String,
    #[cfg_attr(feature = "openapi", schema(required))]
    pub app: Option<String>,
    #[cfg_attr(feature = "openapi", schema(required))]
    pub instance: Option<String>,
    /// The address of the instance; null if the shard is deleted.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub ip: Option<String>,
    #[cfg_attr(feature = "openapi", schema(required))]
    pub port: Option<u32>,
    /// The fencing token of the assignment.
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub fencing_token: Revision,
    /// True if the shard is being revoked: the worker has to stop using it and release it.
    pub revoking: bool,
}

/// A marker in a watch: its progress, or the reason for its end.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MarkView {
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub event: MarkKind,
    /// The revision of the initial state, or the revision up to which all changes were sent.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u64>))]
    pub revision: Option<Revision>,
    /// The revision from which to continue with a new watch.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u64>))]
    pub restart_from: Option<Revision>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub detail: Option<String>,
}

/// The kind of a marker in a watch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum MarkKind {
    /// The events that follow list the objects that exist at `revision`.
    InitialStateBegin,
    /// The initial state is complete.
    InitialStateEnd,
    /// All changes up to `revision` were sent.
    Bookmark,
    /// A drain waits until the subscriber acknowledges `revision`, up to which all changes were sent.
    AckRequest,
    /// The watch was read too slowly, and ends after `revision`.
    Lagging,
    /// The next changes are no longer kept on the node.
    Compacted,
    /// The node stops serving, and the watch ends after `revision`.
    Bye,
    /// The token was revoked or lost the grant for this watch.
    Forbidden,
}

impl MarkKind {
    /// Returns the word that stands for it in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::InitialStateBegin => "initial-state-begin",
            Self::InitialStateEnd => "initial-state-end",
            Self::Bookmark => "bookmark",
            Self::AckRequest => "ack-request",
            Self::Lagging => "lagging",
            Self::Compacted => "compacted",
            Self::Bye => "bye",
            Self::Forbidden => "forbidden",
        }
    }
}

/// A line of a watch.
#[derive(Clone, Debug, Serialize)]
#[serde(untagged)]
pub enum WatchLine {
    Event(Box<EventView>),
    Mark(MarkView),
}

impl WatchLine {
    /// Parses a line. Returns `None` for a kind of line that is newer than this program, which the
    /// protocol allows ignoring.
    pub fn parse(json: &str) -> Result<Option<Self>, serde_json::Error> {
        #[derive(Deserialize)]
        struct Tagged {
            event: SmolStr,
        }

        let Tagged { event } = serde_json::from_str(json)?;
        let word = || StrDeserializer::<serde_json::Error>::new(&event);
        if Action::deserialize(word()).is_ok() {
            serde_json::from_str(json).map(Self::Event).map(Some)
        } else if MarkKind::deserialize(word()).is_ok() {
            serde_json::from_str(json).map(Self::Mark).map(Some)
        } else {
            Ok(None)
        }
    }
}

/// A page of events from the history.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(feature = "openapi", schema(bound = ""))]
pub struct EventList<E = EventView> {
    // `E` is `Box<RawValue>` where the events are wanted as JSON.
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<EventView>))]
    pub events: Vec<E>,
    /// Null on the last page.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub next_cursor: Option<String>,
    /// The ranges of revisions, each as `[first, last]`, for which this node has stored every
    /// event.
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<(u64, u64)>))]
    pub covered: Vec<(Revision, Revision)>,
    /// The cluster's first revision. If the first range in `covered` begins with it, no older
    /// events are missing.
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub first_revision: Revision,
}

/// The objects that changed after a revision.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ChangesView {
    /// The revision up to which changes are included. Pass it as `?index=` in the next request.
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub revision: Revision,
    pub changed: BTreeSet<Changed>,
}

/// An object that changed or was deleted.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Changed {
    #[cfg_attr(feature = "openapi", schema(value_type = EventKind))]
    pub kind: String,
    /// Absent for locks and elections, which do not belong to an app.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub app: Option<String>,
    pub id: String,
}
