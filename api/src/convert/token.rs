//! Validates requests that create or update tokens, and reports each token's quota usage.

use roster_registry::access::{Digest, Grants, LOCAL};
use roster_registry::catalog::Catalog;
use roster_registry::command::{Condition, PutToken};
use roster_registry::limits::GRANTS_MAX;
use roster_registry::names::TokenName;
use roster_registry::quota::Quota;
use roster_wire::scalar::Millis;
use roster_wire::token::{TokenBody, UsageView};

use super::instance::expires_in;
use super::scalar::short_text;
use crate::error::Invalid;
use crate::http::budget::Budget;

pub(crate) fn put_token(
    body: TokenBody,
    name: TokenName,
    condition: Condition,
) -> Result<PutToken, Invalid> {
    if name.as_str() == LOCAL {
        let why = "must not be \"local\"; that name is reserved for callers on the admin socket";
        return Err(Invalid::new("name", why));
    }
    if body.grants.len() > GRANTS_MAX {
        let why = format!("has {} items; the limit is {GRANTS_MAX}", body.grants.len());
        return Err(Invalid::new("grants", why));
    }
    let grants = body.grants.iter().map(|grant| grant.parse()).collect::<Result<_, _>>();
    let grants = grants.map_err(|why| Invalid::new("grants", format!("is not valid: {why}")))?;
    let secret = body.sha256.as_deref().map(digest).transpose()?;
    if name.is_anonymous() && secret.is_some() {
        let why = "cannot be set for the token \"anonymous\", which only defines what \
                   unauthenticated callers may do";
        return Err(Invalid::new("sha256", why));
    }
    let of_secret = [("expires", body.expires.is_some()), ("overlap", body.overlap.is_some())];
    if let Some((field, _)) = of_secret.iter().find(|(_, is_given)| *is_given && secret.is_none()) {
        return Err(Invalid::new(*field, "applies only to a new secret; specify sha256 as well"));
    }
    Ok(PutToken {
        name,
        grants: Grants(grants),
        quotas: body
            .quotas
            .into_iter()
            .flatten()
            .filter_map(|(quota, limit)| Some((quota, limit?.0)))
            .collect(),
        note: short_text("note", body.note.unwrap_or_default())?,
        secret,
        expires_in_ms: body.expires.as_deref().map(expires_in).transpose()?,
        overlap_ms: body.overlap.map_or(0, |Millis(ms)| ms),
        condition,
    })
}

/// Parses a SHA-256 digest from 64 hexadecimal digits.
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

/// Returns a token's current usage and limit for each quota. `budget` tracks the resources that the
/// token uses on this node.
pub(crate) fn usage(catalog: &Catalog, token: &TokenName, budget: &Budget) -> Vec<UsageView> {
    let stored = catalog.usage_of(token);
    let view = |quota: Quota| UsageView {
        quota: quota.as_str().into(),
        used: stored.of(quota).unwrap_or_else(|| budget.use_of(quota)),
        limit: catalog.storage_quota(token, quota).or(budget.quota(quota)),
    };
    Quota::ALL.map(view).into()
}
