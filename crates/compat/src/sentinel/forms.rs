//! The parameters that Sentinel clients send in the query string or in a form body. All are
//! deserialized as strings and parsed later by the handlers, which must validate them in the same
//! order and with the same error messages as Sentinel's dashboard.

use http::Uri;
use roster_api::http::extract::Content;
use roster_api::http::query::form_pairs;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Map;

/// Maximum number of parameters read from a request. The rest are ignored, as in a servlet
/// container.
const FIELDS_MAX: usize = 64;

/// The fields of a Sentinel client's heartbeat, sent as query parameters or as a form body.
#[derive(Default, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams, utoipa::ToSchema))]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub(crate) struct MachineForm {
    /// The app name, at most 256 UTF-16 code units.
    pub app: Option<String>,
    /// The client's IP address, at most 128 UTF-16 code units.
    pub ip: Option<String>,
    /// The port on which the client receives commands from Sentinel's dashboard. Must be an
    /// integer.
    pub port: Option<String>,
    /// The client's host name, at most 256 UTF-16 code units.
    pub hostname: Option<String>,
    /// The client's version.
    pub v: Option<String>,
    /// A number chosen by the client, returned as `heartbeatVersion`.
    pub version: Option<String>,
    /// Sentinel's numeric code for the type of the app. Must be an integer.
    pub app_type: Option<String>,
    /// The client's process id. If it differs from the previous heartbeat's, the process has
    /// restarted.
    pub pid: Option<String>,
    /// The start time of the client's process in milliseconds. If it differs from the previous
    /// heartbeat's, the process has restarted.
    pub start_time: Option<String>,
}

/// The address of the Sentinel client to remove, sent as query parameters or as a form body.
#[derive(Default, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams, utoipa::ToSchema))]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub(crate) struct RemovedForm {
    /// The client's IP address.
    pub ip: Option<String>,
    /// The port on which the client receives commands from Sentinel's dashboard. Must be an
    /// integer.
    pub port: Option<String>,
}

/// Parses a request's parameters from its query string and its form body. The query string takes
/// precedence. If a parameter is repeated, its first value is used. Unknown parameters are ignored.
pub(crate) fn read_form<T: DeserializeOwned + Default>(uri: &Uri, content: &Content) -> T {
    let query = uri.query().unwrap_or_default().as_bytes();
    let mut fields = Map::new();
    for (name, value) in form_pairs(query).chain(form_pairs(content.form())).take(FIELDS_MAX) {
        fields.entry(name).or_insert(value.into());
    }
    // This cannot fail, since every field of a form is an optional string.
    T::deserialize(fields).unwrap_or_default()
}
