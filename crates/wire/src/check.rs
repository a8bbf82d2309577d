//! The named health checks of instances and hosts.

use roster_types::health::{CheckResult, CheckStatus};
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use crate::scalar::null_as_default;

#[cfg(feature = "openapi")]
use crate::schemas::{CheckText, CheckWord, Name};

/// The latest result of a named health check.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", schema(examples(json!({"id": "disk", "status": "warning", "output": "91 % full"}))))]
pub struct CheckBody {
    /// Unique among the checks of the instance or host.
    #[cfg_attr(feature = "openapi", schema(value_type = Name))]
    pub id: SmolStr,
    #[cfg_attr(feature = "openapi", schema(value_type = CheckWord))]
    pub status: CheckStatus,
    #[serde(default, deserialize_with = "null_as_default", skip_serializing_if = "str::is_empty")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<CheckText>))]
    pub name: SmolStr,
    /// How the check is run, such as `http` or `ttl`.
    #[serde(default, deserialize_with = "null_as_default", skip_serializing_if = "str::is_empty")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<CheckText>))]
    pub kind: SmolStr,
    /// A fixed description for operators.
    #[serde(default, deserialize_with = "null_as_default", skip_serializing_if = "str::is_empty")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<CheckText>))]
    pub notes: SmolStr,
    /// The message of the run that produced `status`, or of a later one.
    #[serde(default, deserialize_with = "null_as_default", skip_serializing_if = "str::is_empty")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<CheckText>))]
    pub output: SmolStr,
    /// True if the check is about the host, and so affects all of its services.
    #[serde(
        default,
        deserialize_with = "null_as_default",
        skip_serializing_if = "std::ops::Not::not"
    )]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<bool>))]
    pub is_of_host: bool,
}

impl CheckBody {
    pub fn all<'a>(checks: impl IntoIterator<Item = &'a CheckResult>) -> Vec<Self> {
        checks.into_iter().cloned().map(Self::from).collect()
    }
}

impl From<CheckResult> for CheckBody {
    fn from(
        CheckResult { id, name, kind, status, notes, output, is_of_host }: CheckResult,
    ) -> Self {
        Self { id, status, name, kind, notes, output, is_of_host }
    }
}

impl From<CheckBody> for CheckResult {
    fn from(CheckBody { id, status, name, kind, notes, output, is_of_host }: CheckBody) -> Self {
        Self { id, name, kind, status, notes, output, is_of_host }
    }
}

/// Converts checks from their form in messages.
pub fn results(checks: Vec<CheckBody>) -> Vec<CheckResult> {
    checks.into_iter().map(CheckResult::from).collect()
}
