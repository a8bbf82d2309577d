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

/// Query parameter with which a Eureka client requests instances from remote regions.
#[derive(Default, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(default)]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub(crate) struct RegionsParams {
    /// Must be empty, because Roster does not support remote regions.
    #[cfg_attr(feature = "openapi", param(value_type = Option<String>, max_length = 0))]
    pub regions: String,
}

/// Query parameter that tells the server when a Eureka client last changed its own instance record.
#[derive(Default, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(default)]
#[serde(rename_all = "camelCase")]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub(crate) struct DirtyParams {
    /// The time at which the client last changed its instance record. If this is later than the
    /// timestamp of the stored record, the heartbeat is rejected with 404.
    #[serde(deserialize_with = "roster_wire::query::not_empty")]
    #[cfg_attr(feature = "openapi", param(value_type = Number))]
    pub last_dirty_timestamp: Option<u64>,
}

/// The status that overrides the instance's self-reported status.
#[derive(Default, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(default)]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub(crate) struct OverrideParams {
    /// The new status.
    #[cfg_attr(feature = "openapi", param(value_type = Status, inline, required = true))]
    pub value: String,
}

/// Query parameters of the Eureka request that removes an instance's status override.
#[derive(Default, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(default)]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub(crate) struct EndOverrideParams {
    /// The instance's status after the override is removed. This status applies until the instance
    /// registers again. Defaults to `UNKNOWN`, which causes the client to re-register after its
    /// next heartbeat.
    #[cfg_attr(feature = "openapi", param(value_type = Status, inline))]
    pub value: Option<String>,
}

/// The OpenAPI schema for a Eureka instance status.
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
    /// The VIP address: a service name under which Eureka clients look up instances.
    EurekaVip [
        path::<Name>("vip", "The VIP address."),
    ]
}
