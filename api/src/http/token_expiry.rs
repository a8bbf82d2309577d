//! The alarm `token-expires`. Every token counts as being in use until it is revoked.

use roster_registry::access::Access;
use roster_registry::names::TokenName;
use roster_wire::scalar::Moment;

use crate::registry::Alarm;

const DAY_MS: u64 = 24 * 60 * 60 * 1000;

/// The alarm begins when one part in this many is left of a secret's lifetime.
const ALARM_PARTS: u64 = 10;

/// The alarm begins at most this long before the end, since nobody needs months for a rotation.
const ALARM_BEFORE_MS_MAX: u64 = 30 * DAY_MS;

/// The alarm outlasts the secret by this time, to explain why instances have left.
const ALARM_AFTER_MS: u64 = DAY_MS;

/// The number of tokens that the alarm names.
const NAMED_MAX: usize = 10;

/// A token whose newest secret expires soon, or has just expired. Times are milliseconds since 1970.
pub struct Expiring<'a> {
    name: &'a TokenName,
    alarm_at_ms: u64,
    expires_at_ms: u64,
}

/// Returns the tokens that raise the alarm at `now_ms`.
pub fn expiring(access: &Access, now_ms: u64) -> impl Iterator<Item = Expiring<'_>> {
    access.tokens.iter().filter_map(move |(name, token)| {
        let newest = token.secrets.last().or(token.expired.as_ref())?;
        let expires_at_ms = newest.expires_wall_ms?;
        let lifetime_ms = expires_at_ms.saturating_sub(newest.created_at_ms);
        let alarm_at_ms = expires_at_ms - (lifetime_ms / ALARM_PARTS).min(ALARM_BEFORE_MS_MAX);
        let is_due = (alarm_at_ms..expires_at_ms.saturating_add(ALARM_AFTER_MS)).contains(&now_ms);
        is_due.then_some(Expiring { name, alarm_at_ms, expires_at_ms })
    })
}

/// Returns one alarm for all such tokens. Only those who may list the tokens learn which they are.
pub(crate) fn alarm(access: &Access, now_ms: u64, may_list: bool) -> Option<Alarm> {
    let mut due: Vec<_> = expiring(access, now_ms).collect();
    due.sort_by_key(|token| token.expires_at_ms);
    let since_ms = due.iter().map(|token| token.alarm_at_ms).min()?;
    let described = |token: &Expiring<'_>| {
        let verb = if token.expires_at_ms <= now_ms { "expired" } else { "expires" };
        format!("token {} {verb} at {}", token.name, Moment(token.expires_at_ms))
    };
    let which = if may_list {
        due.iter().take(NAMED_MAX).map(described).collect::<Vec<_>>().join(", ")
    } else {
        "a token expires soon or has expired".to_owned()
    };
    let detail = format!(
        "{which}; its clients can then no longer renew their instances and locks. See `roster token \
         list`, and rotate or revoke it"
    );
    Some(Alarm::new("token-expires", since_ms, detail))
}
