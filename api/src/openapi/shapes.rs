//! Types that only describe HTTP bodies in the OpenAPI document. The handlers build or parse these
//! bodies piece by piece, so there is no other type to derive their schemas from.
#![expect(dead_code, reason = "these types exist only for their schemas")]

use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::ToSchema;

use crate::compat::sentinel::messages::MachineInfo;
use crate::wire::event::{EventView, MarkView};
use crate::wire::heartbeat::RenewedView;
use crate::wire::instance::RegisteredView;

/// A document: any JSON value.
#[derive(ToSchema)]
#[schema(value_type = Value)]
pub(crate) struct AnyDocument(Value);

/// A page of events from the history.
#[derive(ToSchema)]
pub(crate) struct EventList<'a> {
    events: Vec<EventView<'a>>,
    /// Null on the last page.
    #[schema(required)]
    next_cursor: Option<String>,
    /// The ranges of revisions, each as `[first, last]`, for which this node has stored every
    /// event.
    covered: Vec<(u64, u64)>,
    /// The cluster's first revision. If the first range in `covered` begins with it, no older
    /// events are missing.
    first_revision: u64,
}

/// A line of a watch: an event, or a marker such as a bookmark.
#[derive(Serialize, ToSchema)]
#[serde(untagged)]
pub(crate) enum WatchLine<'a> {
    Event(Box<EventLine<'a>>),
    Mark(MarkView),
}

/// An event in a watch.
#[derive(Serialize, ToSchema)]
pub(crate) struct EventLine<'a> {
    #[serde(flatten)]
    event: EventView<'a>,
    /// True if more events of this revision follow.
    #[serde(skip_serializing_if = "Option::is_none")]
    more: Option<bool>,
}

/// The answer to a heartbeat. A heartbeat that carries the instance's record registers the instance
/// if it is unknown, and then gets the answer of a registration.
#[derive(Serialize, ToSchema)]
#[serde(untagged)]
pub(crate) enum RenewedOrRegistered<'a> {
    Registered(RegisteredView<'a>),
    Renewed(RenewedView),
}

/// The fields of a Sentinel client's heartbeat, sent as query parameters or as a form body.
#[derive(Deserialize, ToSchema)]
pub(crate) struct MachineForm {
    app: Option<String>,
    ip: Option<String>,
    port: Option<String>,
    hostname: Option<String>,
    v: Option<String>,
    version: Option<String>,
    app_type: Option<String>,
    pid: Option<String>,
    start_time: Option<String>,
}

/// The address of the Sentinel client to remove, sent as query parameters or as a form body.
#[derive(Deserialize, ToSchema)]
pub(crate) struct RemovedForm {
    ip: Option<String>,
    port: Option<String>,
}

/// A response that only reports success or failure, in the format of Sentinel's dashboard.
#[derive(ToSchema)]
pub(crate) struct SentinelAnswer {
    success: bool,
    /// 0 on success, else an error code.
    code: i32,
    msg: String,
    /// Always null.
    #[schema(required)]
    data: Option<bool>,
}

/// Roster's version, in the format of Sentinel's dashboard.
#[derive(ToSchema)]
pub(crate) struct SentinelVersion {
    success: bool,
    code: i32,
    msg: String,
    /// Roster's version; null if it is unknown.
    #[schema(required)]
    data: Option<String>,
}

/// The machines of an app, in the format of Sentinel's dashboard.
#[derive(ToSchema)]
pub(crate) struct Machines<'a> {
    success: bool,
    code: i32,
    msg: String,
    /// Null if the app does not exist.
    #[schema(required)]
    data: Option<Vec<MachineInfo<'a>>>,
}
