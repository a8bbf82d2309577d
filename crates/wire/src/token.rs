//! Tokens and their grants.

use std::collections::BTreeMap;

use roster_types::names::{Revision, TokenName};
use roster_types::quota::{Quota, Quotas};
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use crate::scalar::{Integer, Millis, Moment};

#[cfg(feature = "openapi")]
use {
    crate::schemas::{Expires, Sha256Text, ShortText},
    utoipa::openapi::schema::{AdditionalProperties, Object, ObjectBuilder, SchemaType, Type},
};

/// The prefix of every token's text. Secret scanners recognize leaked tokens by this prefix.
pub const PREFIX: &str = "rst_";

/// A token to create or change. The cluster gets only the SHA-256 of the token string that clients
/// authenticate with, so nobody but the token's owner knows that string.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", schema(examples(json!({
    "grants": ["join pay-*", "read *"],
    "sha256": "9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08",
    "expires": "90days",
}))))]
pub struct TokenBody {
    /// Grants such as `join pay-*`: an access level, then the apps, shard sets, locks and elections
    /// that it covers, given as a name, a name prefix with `*`, or just `*`. The levels are `read`,
    /// `join`, `operate` and `admin`; each includes those before it. At most 64 grants.
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<String>, max_items = 64))]
    pub grants: Vec<SmolStr>,
    /// The quotas that differ from their defaults.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(schema_with = quotas_schema))]
    pub quotas: Option<BTreeMap<Quota, Option<Integer<u64>>>>,
    /// The SHA-256 of the token's whole text, `rst_<name>_<secret>`. Required for a new token. For
    /// an existing token, it replaces the secret.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Sha256Text>))]
    pub sha256: Option<SmolStr>,
    /// A duration (`"90days"`) or a time after which the new secret expires. Use a time if the
    /// request may be repeated later: repeating it with a duration would revive an expired secret.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Expires>))]
    pub expires: Option<SmolStr>,
    /// Time for which the token's earlier secrets stay valid after a new one is set [default: 0s].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub overlap: Option<Millis>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<ShortText>))]
    pub note: Option<SmolStr>,
}

/// An access token. Its secrets are described only by their times of creation and expiry, since
/// only the token's owner knows their values.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TokenView {
    pub name: String,
    pub grants: Vec<String>,
    /// The quotas that were set for the token.
    #[cfg_attr(feature = "openapi", schema(value_type = BTreeMap<String, u64>))]
    pub quotas: Quotas,
    pub usage: Vec<UsageView>,
    pub note: String,
    /// The secrets that are valid, oldest first. Empty if all have expired.
    pub secrets: Vec<SecretView>,
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub revision: Revision,
}

/// A quota of a token with its use. `objects` and `bytes` count for the whole cluster, the others
/// for the node that answers.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct UsageView {
    pub quota: String,
    pub used: u64,
    /// Null if there is no limit.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub limit: Option<u64>,
}

#[cfg(feature = "openapi")]
fn quotas_schema() -> Object {
    let optional = |of| ObjectBuilder::new().schema_type(SchemaType::from_iter([of, Type::Null]));
    let limit = || optional(Type::Integer).minimum(Some(0));
    let object =
        optional(Type::Object).additional_properties(Some(AdditionalProperties::FreeForm(false)));
    Quota::ALL.iter().fold(object, |object, quota| object.property(quota.as_str(), limit())).build()
}

/// A valid secret of a token.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SecretView {
    pub created_at: Moment,
    /// Null if it does not expire.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub expires_at: Option<Moment>,
}

/// All tokens, in the order of their names.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TokenList {
    pub tokens: Vec<TokenView>,
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub revision: Revision,
}

/// The response to a change of a token.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TokenChanged {
    pub name: String,
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub revision: Revision,
}

impl TokenChanged {
    pub fn new(name: &TokenName, revision: Revision) -> Self {
        Self { name: name.as_str().into(), revision }
    }
}

/// The caller and what it may do.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(feature = "openapi", schema(examples(json!({"name": "ci", "grants": ["join pay-*"]}))))]
pub struct WhoamiView {
    /// The name of the caller's token. `local` for a caller that uses the node's Unix socket
    /// (`admin.sock`). Null if the node does not require tokens.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub name: Option<String>,
    pub grants: Vec<String>,
    /// The quotas of the caller's token. Absent if there is no token.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub usage: Vec<UsageView>,
}
