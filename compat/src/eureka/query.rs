//! The query parameters that Eureka's clients send.

use roster_api::openapi::parameters::path;
use roster_wire::schemas::{Name, Number};
use serde::Deserialize;
use utoipa::openapi::schema::{ObjectBuilder, Type};
use utoipa::openapi::{RefOr, Schema};
use utoipa::{IntoParams, ToSchema};

use crate::eureka::messages::STATUSES;

/// The other regions whose instances a client asks for.
#[derive(Default, Deserialize, IntoParams)]
#[serde(default)]
#[into_params(parameter_in = Query)]
pub(crate) struct RegionsParams {
    /// Must be empty: Roster knows no other regions.
    #[param(value_type = Option<String>, max_length = 0)]
    pub regions: String,
}

/// The version of a client's own record.
#[derive(Default, Deserialize, IntoParams)]
#[serde(default)]
#[serde(rename_all = "camelCase")]
#[into_params(parameter_in = Query)]
pub(crate) struct DirtyParams {
    /// When the client last changed its record. A heartbeat with a later time than the registered
    /// one gets 404.
    #[param(value_type = Number)]
    pub last_dirty_timestamp: Option<u64>,
}

/// What clients add to their heartbeats. Eureka heeds it only in requests from its other servers.
#[derive(Default, Deserialize, IntoParams)]
#[serde(default)]
#[into_params(parameter_in = Query)]
pub(crate) struct IgnoredParams {
    /// Has no effect, as in Eureka.
    pub status: Option<String>,
    /// Has no effect, as in Eureka.
    pub overriddenstatus: Option<String>,
}

/// The status that overrides the one which an instance reports for itself.
#[derive(Default, Deserialize, IntoParams)]
#[serde(default)]
#[into_params(parameter_in = Query)]
pub(crate) struct OverrideParams {
    /// The new status.
    #[param(value_type = Status, inline, required = true)]
    pub value: String,
}

/// The status of an instance after its override has ended.
#[derive(Default, Deserialize, IntoParams)]
#[serde(default)]
#[into_params(parameter_in = Query)]
pub(crate) struct EndOverrideParams {
    /// The status until the instance registers again [default: `UNKNOWN`, which makes it do so
    /// after its next heartbeat].
    #[param(value_type = Status, inline)]
    pub value: Option<String>,
}

/// The schema of a status.
enum Status {}

impl utoipa::PartialSchema for Status {
    fn schema() -> RefOr<Schema> {
        ObjectBuilder::new().schema_type(Type::String).enum_values(Some(STATUSES)).into()
    }
}

impl ToSchema for Status {}

roster_api::parameters! {
    /// The name by which Eureka's clients look for instances.
    EurekaVip [
        path::<Name>("vip", "The VIP address."),
    ]
}
