//! Tokens and their grants.

use std::collections::BTreeMap;

use roster_registry::access::{Digest, Grants, LOCAL, Secret, Token};
use roster_registry::command::{Condition, PutToken};
use roster_registry::limits::GRANTS_MAX;
use roster_registry::names::{Revision, TokenName};
use roster_registry::quota::{Quota, Quotas, Usage};
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;
use utoipa::ToSchema;
use utoipa::openapi::schema::{AdditionalProperties, Object, ObjectBuilder, SchemaType, Type};

use super::instance::expires_in;
use super::scalar::{Integer, Millis, Moment, short_text};
use crate::error::Invalid;
use crate::http::budget::{Budget, Resource};
use crate::openapi::schemas::{Expires, Sha256Text, ShortText};

/// A token to create or change. The cluster gets only the SHA-256 of the token string that clients
/// authenticate with, so nobody but the token's owner knows that string.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(examples(json!({
    "grants": ["join pay-*", "read *"],
    "sha256": "9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08",
    "expires": "90days",
})))]
pub(crate) struct TokenBody {
    /// Grants such as `join pay-*`: an access level, then the apps, shard sets, locks and elections
    /// that it covers, given as a name, a name prefix with `*`, or just `*`. The levels are `read`,
    /// `join`, `operate` and `admin`; each includes those before it. At most 64 grants.
    #[schema(value_type = Vec<String>, max_items = 64)]
    grants: Vec<SmolStr>,
    /// The quotas that differ from their defaults.
    #[serde(default)]
    #[schema(schema_with = quotas_schema)]
    quotas: Option<BTreeMap<Quota, Option<Integer<u64>>>>,
    /// The SHA-256 of the token's whole text, `rst_<name>_<secret>`. Required for a new token. For
    /// an existing token, it replaces the secret.
    #[schema(value_type = Option<Sha256Text>)]
    sha256: Option<SmolStr>,
    /// A duration (`"90days"`) or a time after which the new secret expires. Use a time if the
    /// request may be repeated later: repeating it with a duration would revive an expired secret.
    #[schema(value_type = Option<Expires>)]
    expires: Option<SmolStr>,
    /// Time for which the token's earlier secrets stay valid after a new one is set [default: 0s].
    overlap: Option<Millis>,
    #[schema(value_type = Option<ShortText>)]
    note: Option<SmolStr>,
}

impl TokenBody {
    pub fn into_command(self, name: TokenName, condition: Condition) -> Result<PutToken, Invalid> {
        if name.as_str() == LOCAL {
            let why = "cannot be local, which stands for callers through the admin socket";
            return Err(Invalid::new("name", why));
        }
        if self.grants.len() > GRANTS_MAX {
            let why = format!("has {} items; the limit is {GRANTS_MAX}", self.grants.len());
            return Err(Invalid::new("grants", why));
        }
        let grants = self.grants.iter().map(|grant| grant.parse()).collect::<Result<_, _>>();
        let grants =
            grants.map_err(|why| Invalid::new("grants", format!("is not valid: {why}")))?;
        let secret = self.sha256.as_deref().map(digest).transpose()?;
        if name.is_anonymous() && secret.is_some() {
            let why = "cannot be set for anonymous, which holds the grants of callers without a \
                       token";
            return Err(Invalid::new("sha256", why));
        }
        let of_secret = [("expires", self.expires.is_some()), ("overlap", self.overlap.is_some())];
        if let Some((field, _)) =
            of_secret.iter().find(|(_, is_given)| *is_given && secret.is_none())
        {
            return Err(Invalid::new(*field, "is only for a new secret; give its sha256, too"));
        }
        Ok(PutToken {
            name,
            grants: Grants(grants),
            quotas: self
                .quotas
                .into_iter()
                .flatten()
                .filter_map(|(quota, limit)| Some((quota, limit?.0)))
                .collect(),
            note: short_text("note", self.note.unwrap_or_default())?,
            secret,
            expires_in_ms: self.expires.as_deref().map(expires_in).transpose()?,
            overlap_ms: self.overlap.map_or(0, |Millis(ms)| ms),
            condition,
        })
    }
}

/// Parses 64 hexadecimal digits.
fn digest(text: &str) -> Result<Digest, Invalid> {
    let wrong = || Invalid::new("sha256", "must be 64 hexadecimal digits");
    let mut digest = [0; 32];
    if text.len() != 2 * digest.len() || !text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return Err(wrong());
    }
    for (byte, digits) in digest.iter_mut().zip(text.as_bytes().chunks(2)) {
        let digits = str::from_utf8(digits).map_err(|_| wrong())?;
        *byte = u8::from_str_radix(digits, 16).map_err(|_| wrong())?;
    }
    Ok(Digest(digest))
}

/// An access token. Its secrets are described only by their times of creation and expiry, since
/// only the token's owner knows their values.
#[derive(Serialize, ToSchema)]
pub(crate) struct TokenView<'a> {
    name: &'a str,
    grants: Vec<String>,
    /// The quotas that were set for the token.
    #[schema(value_type = BTreeMap<String, u64>)]
    quotas: &'a Quotas,
    usage: Vec<UsageView>,
    note: &'a str,
    /// The secrets that are valid, oldest first. Empty if all have expired.
    secrets: Vec<SecretView>,
    revision: u64,
}

/// A quota of a token with its use. `objects` and `bytes` count for the whole cluster, the others
/// for the node that answers.
#[derive(Serialize, ToSchema)]
pub(crate) struct UsageView {
    quota: &'static str,
    used: u64,
    /// Null if there is no limit.
    #[schema(required)]
    limit: Option<u64>,
}

impl UsageView {
    /// Returns all quotas of the token that has this `budget` and has `stored` this much.
    pub fn all(budget: &Budget, stored: Usage) -> Vec<Self> {
        let used = |quota| match quota {
            Quota::Objects => stored.objects,
            Quota::Bytes => stored.bytes,
            Quota::ShardSets => stored.shard_sets,
            Quota::Connections => budget.used(Resource::Connections),
            Quota::Watches => budget.used(Resource::Watches),
            Quota::BytesInFlight => budget.used(Resource::Traffic),
            Quota::BackgroundPercent => budget.used_background_percent(),
        };
        let view = |quota: Quota| Self {
            quota: quota.as_str(),
            used: used(quota),
            limit: budget.quota(quota),
        };
        Quota::ALL.map(view).into()
    }
}

fn quotas_schema() -> Object {
    let optional = |of| ObjectBuilder::new().schema_type(SchemaType::from_iter([of, Type::Null]));
    let limit = || optional(Type::Integer).minimum(Some(0));
    let object =
        optional(Type::Object).additional_properties(Some(AdditionalProperties::FreeForm(false)));
    Quota::ALL.iter().fold(object, |object, quota| object.property(quota.as_str(), limit())).build()
}

/// A valid secret of a token.
#[derive(Serialize, ToSchema)]
struct SecretView {
    created_at: Moment,
    /// Null if it does not expire.
    #[schema(required)]
    expires_at: Option<Moment>,
}

impl<'a> TokenView<'a> {
    pub fn new(name: &'a TokenName, token: &'a Token, usage: Vec<UsageView>) -> Self {
        let secret = |secret: &Secret| SecretView {
            created_at: Moment(secret.created_at_ms),
            expires_at: secret.expires_wall_ms.map(Moment),
        };
        Self {
            name: name.as_str(),
            grants: texts(&token.grants),
            quotas: &token.quotas,
            usage,
            note: &token.note,
            secrets: token.secrets.iter().map(secret).collect(),
            revision: token.revision.0,
        }
    }
}

fn texts(grants: &Grants) -> Vec<String> {
    grants.0.iter().map(ToString::to_string).collect()
}

/// All tokens, in the order of their names.
#[derive(Serialize, ToSchema)]
pub(crate) struct TokenList<'a> {
    pub tokens: Vec<TokenView<'a>>,
    pub revision: u64,
}

/// The answer to a change of a token.
#[derive(Serialize, ToSchema)]
pub(crate) struct TokenChanged<'a> {
    #[schema(value_type = String)]
    pub name: &'a TokenName,
    pub revision: u64,
}

impl<'a> TokenChanged<'a> {
    pub fn new(name: &'a TokenName, revision: Revision) -> Self {
        Self { name, revision: revision.0 }
    }
}

/// The caller and what it may do.
#[derive(Serialize, ToSchema)]
#[schema(examples(json!({"name": "ci", "grants": ["join pay-*"]})))]
pub(crate) struct WhoamiView {
    /// The name of the caller's token. `local` for a caller that uses the node's Unix socket
    /// (`admin.sock`). Null if the node does not require tokens.
    #[schema(value_type = Option<String>, required)]
    name: Option<TokenName>,
    grants: Vec<String>,
    /// The quotas of the caller's token. Absent if there is no token.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    usage: Vec<UsageView>,
}

impl WhoamiView {
    pub fn new(name: Option<TokenName>, grants: &Grants, usage: Vec<UsageView>) -> Self {
        Self { name, grants: texts(grants), usage }
    }
}
