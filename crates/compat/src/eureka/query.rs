//! The query parameters that Eureka's clients send.

use serde::Deserialize;

#[cfg(feature = "openapi")]
use {
    crate::eureka::messages::STATUSES,
    roster_api::openapi::parameters::path,
    roster_wire::schemas::{Name, Number},
    utoipa::ToSchema,
    utoipa::openapi::schema::{ObjectBuilder, Type},
    utoipa::openapi::{RefOr, Schema},
};

/// The other regions whose instances a client asks for.
#[derive(Default, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(default)]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub(crate) struct RegionsParams {
    /// Must be empty: Roster knows no other regions.
    #[cfg_attr(feature = "openapi", param(value_type = Option<String>, max_length = 0))]
    pub regions: String,
}

/// The version of a client's own record.
#[derive(Default, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(default)]
#[serde(rename_all = "camelCase")]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub(crate) struct DirtyParams {
    /// When the client last changed its record. A heartbeat with a later time than the registered
    /// one gets 404.
    #[serde(deserialize_with = "roster_wire::query::not_empty")]
    #[cfg_attr(feature = "openapi", param(value_type = Number))]
    pub last_dirty_timestamp: Option<u64>,
}

/// The status that overrides the one which an instance reports for itself.
#[derive(Default, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(default)]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub(crate) struct OverrideParams {
    /// The new status.
    #[cfg_attr(feature = "openapi", param(value_type = Status, inline, required = true))]
    pub value: String,
}

/// The status of an instance after its override has ended.
#[derive(Default, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(default)]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub(crate) struct EndOverrideParams {
    /// The status until the instance registers again [default: `UNKNOWN`, which makes it do so
    /// after its next heartbeat].
    #[cfg_attr(feature = "openapi", param(value_type = Status, inline))]
    pub value: Option<String>,
}

/// The schema of a status.
#[cfg(feature = "openapi")]
enum Status {}

#[cfg(feature = "openapi")]
impl utoipa::PartialSchema for Status {
    fn schema() -> RefOr<Schema> {
        ObjectBuilder::new().schema_type(Type::String).enum_values(Some(STATUSES)).into()
    }
}

#[cfg(feature = "openapi")]
impl ToSchema for Status {}

#[cfg(feature = "openapi")]
roster_api::parameters! {
    /// The name by which Eureka's clients look for instances.
    EurekaVip [
        path::<Name>("vip", "The VIP address."),
    ]
}
