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

/// The prefix of every token string. Secret scanners recognize leaked tokens by this prefix.
pub const PREFIX: &str = "rst_";

/// The settings for creating or updating a token. The request contains only the SHA-256 digest of
/// the token string, so the cluster never stores the secret itself.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", schema(examples(json!({
    "grants": ["join pay-*", "read *"],
    "sha256": "9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08",
    "expires": "90days",
}))))]
pub struct TokenBody {
    /// The token's grants, at most 64. A grant such as `join pay-*` consists of an access level and
    /// a name pattern.
    ///
    /// The levels are `read`, `join`, `operate` and `admin`, and each includes those before it. The
    /// pattern selects apps, shard sets, locks and elections. It is an exact name, a prefix
    /// followed by `*`, or just `*`.
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<String>, max_items = 64))]
    pub grants: Vec<SmolStr>,
    /// The quotas that differ from their defaults.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(schema_with = quotas_schema))]
    pub quotas: Option<BTreeMap<Quota, Option<Integer<u64>>>>,
    /// The SHA-256 hash of the whole token string, `rst_<name>_<secret>`. Required for a new token.
    /// For an existing token, set this field to change the secret.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Sha256Text>))]
    pub sha256: Option<SmolStr>,
    /// When the new secret expires, as a duration from now (`"90days"`) or an absolute time. Use an
    /// absolute time if the request might be sent again later. A duration starts over each time the
    /// request is sent, which could make an expired secret valid again.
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

/// An access token. The view shows when each secret was created and when it expires, but never the
/// secret itself.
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

/// One of a token's quotas, with its current usage. `objects` and `bytes` apply to the whole
/// cluster; the other quotas apply to the responding node.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct UsageView {
    pub quota: String,
    pub used: u64,
    /// The quota's limit. Null if it is unlimited.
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

/// The creation and expiry times of one of a token's currently valid secrets.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SecretView {
    pub created_at: Moment,
    /// The time at which the secret expires. Null if it never does.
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

/// The response to creating, updating or revoking a token.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TokenChanged {
    pub name: String,
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub revision: Revision,
    /// Only present if the request had the `dry_run` parameter.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dry_run: Option<RevocationView>,
}

/// What a token would lose by being revoked, or by getting other grants.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RevocationView {
    /// The instances that would be removed, each written as `APP/ID`.
    pub removed_instances: NameList,
    /// The persistent instances that would stay, although the token may no longer change them.
    pub kept_instances: NameList,
    /// The locks and elections that the token's sessions would no longer hold or wait for.
    pub locks: NameList,
    /// The number of keys that the token's sessions would no longer hold.
    #[serde(default)]
    pub held_keys: usize,
    /// The hosts that would pass to the next token that uses their names.
    pub hosts: NameList,
}

/// A number of objects, with the names of the first 100.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct NameList {
    pub count: usize,
    pub names: Vec<String>,
}

impl NameList {
    const NAMES_MAX: usize = 100;

    pub fn new(names: impl ExactSizeIterator<Item = impl ToString>) -> Self {
        let count = names.len();
        Self { count, names: names.take(Self::NAMES_MAX).map(|it| it.to_string()).collect() }
    }
}

impl TokenChanged {
    pub fn new(name: &TokenName, revision: Revision) -> Self {
        Self { name: name.as_str().into(), revision, dry_run: None }
    }
}

/// The caller's identity, grants and quota usage.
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
    /// When the secret in the request expires. Absent if it never does.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_at: Option<Moment>,
}
