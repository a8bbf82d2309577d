//! The parameters that Sentinel's clients send, in the query or in a form. All are texts, because
//! the handlers validate them in the order and with the messages of Sentinel's dashboard.

use http::Uri;
use roster_api::http::extract::Content;
use roster_api::http::query::form_pairs;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Map;

/// Number of a request's parameters that are read. A servlet container ignores further ones, too.
const FIELDS_MAX: usize = 64;

/// The fields of a Sentinel client's heartbeat, sent as query parameters or as a form body.
#[derive(Default, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams, utoipa::ToSchema))]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub(crate) struct MachineForm {
    /// The app, at most 256 UTF-16 units.
    pub app: Option<String>,
    /// The transport's address, at most 128 UTF-16 units.
    pub ip: Option<String>,
    /// The transport's port: a number.
    pub port: Option<String>,
    /// At most 256 UTF-16 units.
    pub hostname: Option<String>,
    /// The client's version.
    pub v: Option<String>,
    /// A number chosen by the client, returned as `heartbeatVersion`.
    pub version: Option<String>,
    /// The app type: a number.
    pub app_type: Option<String>,
    /// The id of the transport's process. A changed id means that the process was restarted.
    pub pid: Option<String>,
    /// The start time of the transport's process in milliseconds. A changed time means that the
    /// process was restarted.
    pub start_time: Option<String>,
}

/// The address of the Sentinel client to remove, sent as query parameters or as a form body.
#[derive(Default, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams, utoipa::ToSchema))]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub(crate) struct RemovedForm {
    /// The transport's address.
    pub ip: Option<String>,
    /// The transport's port: a number.
    pub port: Option<String>,
}

/// Reads the parameters of a request from its query and its form. The query takes precedence, the
/// first of several values counts, and unknown parameters are ignored.
pub(crate) fn read_form<T: DeserializeOwned + Default>(uri: &Uri, content: &Content) -> T {
    let query = uri.query().unwrap_or_default().as_bytes();
    let mut fields = Map::new();
    for (name, value) in form_pairs(query).chain(form_pairs(content.form())).take(FIELDS_MAX) {
        fields.entry(name).or_insert(value.into());
    }
    // This cannot fail, since every field of a form is an optional text.
    T::deserialize(fields).unwrap_or_default()
}
