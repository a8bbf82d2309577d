//! The `token-expires` alarm, which warns about token secrets that are about to expire. The alarm
//! is raised even for a token that no client uses any more, unless the token has been revoked.

use roster_registry::access::Access;
use roster_registry::names::TokenName;
use roster_wire::scalar::Moment;

use crate::registry::Alarm;

const DAY_MS: u64 = 24 * 60 * 60 * 1000;

/// Determines how early the `token-expires` alarm is raised. A value of 10 raises the alarm when a
/// tenth of a secret's lifetime remains.
const ALARM_PARTS: u64 = 10;

/// The expiry alarm is raised at most this many milliseconds before a secret expires. Without this
/// limit, the alarm for a long-lived secret would be raised months too early.
const ALARM_BEFORE_MS_MAX: u64 = 30 * DAY_MS;

/// How long the alarm stays active after a secret has expired. This helps operators understand why
/// the instances that were registered with that secret have disappeared.
const ALARM_AFTER_MS: u64 = DAY_MS;

/// Maximum number of tokens that the alarm lists by name.
const NAMED_MAX: usize = 10;

/// A token whose newest secret expires soon, or has just expired. Times are milliseconds since 1970.
pub struct Expiring<'a> {
    name: &'a TokenName,
    alarm_at_ms: u64,
    expires_at_ms: u64,
}

/// Returns the tokens that are about to expire or have just expired, as of `now_ms`. The
/// `token-expires` alarm reports these tokens.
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

/// Returns one alarm for all expiring tokens, or `None` if there are none. The alarm includes the
/// token names only if `may_list` is true.
pub(crate) fn alarm(access: &Access, now_ms: u64, may_list: bool) -> Option<Alarm> {
    let mut due: Vec<_> = expiring(access, now_ms).collect();
    due.sort_by_key(|token| token.expires_at_ms);
    let since_ms = due.iter().map(|token| token.alarm_at_ms).min()?;
    let described = |token: &Expiring<'_>| {
        let verb = if token.expires_at_ms <= now_ms { "expired" } else { "expires" };
        format!("token {} {verb} at {}", token.name, Moment(token.expires_at_ms))
    };
    let which = if may_list {
        let more = (due.len() > NAMED_MAX).then(|| format!("and {} more", due.len() - NAMED_MAX));
        Vec::from_iter(due.iter().take(NAMED_MAX).map(described).chain(more)).join(", ")
    } else {
        "a token expires soon or has expired".to_owned()
    };
    let detail = format!(
        "{which}. Clients cannot renew their instances and locks with an expired token. See \
         `roster token list`, and rotate or revoke each affected token"
    );
    Some(Alarm::new("token-expires", since_ms, detail))
}
