//! Types that only describe HTTP bodies in the OpenAPI document. The handlers build or parse these
//! bodies piece by piece, so there is no other type to derive their schemas from.
#![expect(dead_code, reason = "these types exist only for their schemas")]

use roster_wire::event::{EventView, MarkView};
use roster_wire::heartbeat::RenewedView;
use roster_wire::instance::RegisteredView;
use serde::Serialize;
use serde_json::Value;
use utoipa::ToSchema;

/// A document: any JSON value.
#[derive(ToSchema)]
#[schema(value_type = Value)]
pub(crate) struct AnyDocument(Value);

/// The value of a key: any bytes, at most 512 KiB.
#[derive(ToSchema)]
#[schema(value_type = String, format = Binary)]
pub struct AnyBytes(Vec<u8>);

/// A line of a watch: an event, or a marker such as a bookmark.
#[derive(Serialize, ToSchema)]
#[serde(untagged)]
pub(crate) enum WatchLine {
    Event(Box<EventLine>),
    Mark(MarkView),
}

/// An event in a watch.
#[derive(Serialize, ToSchema)]
pub(crate) struct EventLine {
    #[serde(flatten)]
    event: EventView,
    /// True if more events of this revision follow.
    #[serde(skip_serializing_if = "Option::is_none")]
    more: Option<bool>,
}

/// The response to a heartbeat. If the instance is unknown and the heartbeat includes its full
/// record, the instance is registered and the response is a registration response.
#[derive(Serialize, ToSchema)]
#[serde(untagged)]
pub(crate) enum RenewedOrRegistered {
    Registered(RegisteredView),
    Renewed(RenewedView),
}
