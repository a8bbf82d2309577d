//! Types that exist only to describe responses in the OpenAPI document.
#![expect(dead_code, reason = "these types exist only for their schemas")]

use utoipa::ToSchema;

use crate::sentinel::messages::MachineInfo;

/// A response that only reports success or failure, in the format of Sentinel's dashboard.
#[derive(ToSchema)]
pub(crate) struct SentinelResponse {
    success: bool,
    /// 0 on success, else an error code.
    code: i32,
    msg: String,
    /// Always null.
    #[schema(required)]
    data: Option<bool>,
}

/// The response to a version request. It reports Roster's version, using the response format of the
/// Sentinel dashboard.
#[derive(ToSchema)]
pub(crate) struct SentinelVersion {
    success: bool,
    code: i32,
    msg: String,
    /// Roster's version; null if it is unknown.
    #[schema(required)]
    data: Option<String>,
}

/// The response that lists an app's Sentinel clients (machines), in the format of Sentinel's
/// dashboard.
#[derive(ToSchema)]
pub(crate) struct Machines<'a> {
    success: bool,
    code: i32,
    msg: String,
    /// Null if the app does not exist.
    #[schema(required)]
    data: Option<Vec<MachineInfo<'a>>>,
}
