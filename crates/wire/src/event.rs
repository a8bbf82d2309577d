//! Events in watches and in the history. Also defines markers, the lines in a watch stream that
//! report progress or the end of the stream.

use std::collections::BTreeSet;
use std::num::NonZeroU32;

use roster_types::names::{Incarnation, Revision};
use roster_types::ring::Description;
use roster_types::shard::HandoverMode;
use serde::de::DeserializeOwned;
use serde::de::value::StrDeserializer;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use smol_str::SmolStr;

use crate::app::AppView;
use crate::document::DocumentView;
use crate::instance::InstanceView;
use crate::kv::KeyValueView;
use crate::lock::LockRequestView;
use crate::name_watch::NamesView;
use crate::scalar::Moment;
use crate::self_preservation::AlarmView;
use crate::shard::ShardView;

#[cfg(feature = "openapi")]
use {
    crate::ring::RingDescription,
    crate::schemas::{EventKind, HandoverName},
};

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
    /// The app that the object belongs to. Absent for locks, elections and keys, which do not
    /// belong to an app.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub app: Option<String>,
    /// The id or name of the object within its app.
    pub id: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u64>))]
    pub incarnation: Option<Incarnation>,
    /// The name of the shard set. Only present in shard assignment events, and in the deletion
    /// event of a shard that belonged to a set.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub set: Option<String>,
    /// The shard. Only present in events about a worker's assignments.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shard: Option<String>,
    /// The worker that held the deleted shard. The `set` field names the shard set in which the
    /// worker held it. Only present when a shard is deleted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub holder: Option<String>,
    /// The other shard sets that contained the deleted shard, in addition to `set`. Each entry
    /// includes the worker that held the shard. Only present when a shard that belonged to several
    /// sets is deleted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub also_held: Vec<HeldView>,
    /// The fencing token of a shard assignment. Only present in events about the end of an
    /// assignment.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u64>))]
    pub fencing_token: Option<Revision>,
    /// The object after the change. Most `delete` events have no value. For locks, elections and
    /// alarms, a `delete` event contains the lock request, candidacy or alarm that ended.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<EventValue>))]
    pub value: Option<Box<RawValue>>,
    /// The reason for a deletion, or for a change of state, in one word.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// A human-readable explanation of the change.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub detail: Option<String>,
    /// Identifies who made the change. This is normally the name of the client's access token.
    ///
    /// For a document deletion, the value also includes the request's `?by=` parameter. If the
    /// deletion request had neither a token nor `?by=`, the value is the client's address.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub by: Option<String>,
    /// True if more events of this revision follow. Only set in a watch.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[cfg_attr(feature = "openapi", schema(ignore))]
    pub more: bool,
}

impl EventView {
    /// Deserializes the event's value. Returns `None` if the event has no value or the value is not
    /// a `T`. See [`EventValue`] for the possible types.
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
    /// The object was deleted. The event's `reason` field says why.
    Delete,
}

impl Action {
    /// Returns the action's name as used in JSON.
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
    Key(KeyValueView),
}

/// A token's grants after a change.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct GrantedView {
    pub name: String,
    pub grants: Vec<String>,
}

/// Describes where a shard was assigned before it was deleted. Contains a shard set and the worker
/// that held the shard in that set. Shard deletion events include this information.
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
    /// The IP address of the instance that the shard represents. Null if the shard has been
    /// deleted.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub ip: Option<String>,
    #[cfg_attr(feature = "openapi", schema(required))]
    pub port: Option<u32>,
    /// The fencing token of the assignment.
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub fencing_token: Revision,
    /// True if the shard is being revoked: the worker has to stop using it and release it.
    pub revoking: bool,
    /// Only in events of the kind `handover`: with `prepare`, the worker must not start the shard yet.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<HandoverName>))]
    pub handover: Option<HandoverMode>,
    /// The number of shards among which all keys are divided, if the set routes keys. Absent in
    /// events of the kind `handover`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u32>))]
    pub key_shards: Option<NonZeroU32>,
}

/// A marker line in a watch, which reports the watch's progress or the reason why it ends.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MarkView {
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub event: MarkKind,
    /// For `initial-state-begin` and `initial-state-end`, the revision of the initial state. For
    /// other markers, the revision up to which all changes have been sent.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u64>))]
    pub revision: Option<Revision>,
    /// The revision from which to continue with a new watch.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u64>))]
    pub restart_from: Option<Revision>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub detail: Option<String>,
    /// Present only on `initial-state-end`: the revision at which the cluster was created or
    /// restored. Objects from a backup have this revision until they change.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u64>))]
    pub began_after: Option<Revision>,
    /// Present only on `initial-state-end` in a name watch.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub names: Option<Box<NamesView>>,
}

/// The kind of a marker in a watch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum MarkKind {
    /// Marks the start of the initial state. The next events describe the objects that exist at
    /// `revision`.
    InitialStateBegin,
    /// The initial state is complete.
    InitialStateEnd,
    /// All changes up to `revision` were sent.
    Bookmark,
    /// A drain is waiting for the subscriber to acknowledge `revision`. All changes up to that
    /// revision have been sent.
    AckRequest,
    /// The client read too slowly, so the watch ends after `revision`.
    Lagging,
    /// The node no longer retains the changes that the watch needs in order to continue.
    Compacted,
    /// The node stops serving, and the watch ends after `revision`.
    Bye,
    /// The client's token was revoked, or no longer has the permission that this watch requires.
    Forbidden,
}

impl MarkKind {
    /// Returns the marker's name as used in JSON.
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

/// One line of a watch stream: an event or a marker.
#[derive(Clone, Debug, Serialize)]
#[serde(untagged)]
pub enum WatchLine {
    Event(Box<EventView>),
    Mark(MarkView),
}

impl WatchLine {
    /// Parses a line of a watch stream. Returns `None` for a kind of line that this version does
    /// not know, which the protocol allows clients to ignore.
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
    // `E` is `Box<RawValue>` where the events are handled as raw JSON.
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<EventView>))]
    pub events: Vec<E>,
    /// The cursor for the next page. Null on the last page.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub next_cursor: Option<String>,
    /// The revision ranges for which this node's event history is complete, each as
    /// `[first, last]`.
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<(u64, u64)>))]
    pub covered: Vec<(Revision, Revision)>,
    /// The cluster's first revision. If `covered` begins at this revision, the history goes back to
    /// the creation of the cluster.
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
    /// The app that the object belongs to. Absent for locks, elections and keys, which do not
    /// belong to an app.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub app: Option<String>,
    pub id: String,
}
