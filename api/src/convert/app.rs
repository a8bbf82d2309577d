//! Validation of app policies.

use roster_registry::command::AppPolicy;
use roster_registry::limits::{SETTLE_MS_MAX, TTL_MS_MAX, TTL_MS_MIN, WARM_UP_MS_MAX};
use roster_wire::app::PolicyBody;

use super::scalar::ttl;
use crate::error::Invalid;

pub(crate) fn policy(body: PolicyBody) -> Result<AppPolicy, Invalid> {
    let policy = AppPolicy {
        kind: body.kind.unwrap_or_default().0,
        ttl_ms: ttl("ttl", body.ttl)?,
        ttl_min_ms: ttl("ttl_min", body.ttl_min)?,
        ttl_max_ms: ttl("ttl_max", body.ttl_max)?,
        remove_when_empty_after_ms: body.remove_when_empty_after.map(|ms| ms.0),
        metrics: body.metrics.unwrap_or_default(),
        self_preservation: body.self_preservation,
        warm_up_ms: body.warm_up.map(|ms| ms.0),
        settle_ms: body.settle.map(|ms| ms.0),
        own_zone_first: body.own_zone_first.map(|count| count.0).filter(|count| *count > 0),
        failover: body.failover.unwrap_or_default(),
        min_available: body.min_available.map(|count| count.0),
    };
    if policy.settle_ms > Some(SETTLE_MS_MAX) {
        return Err(Invalid::new("settle", "must not exceed 10m"));
    }
    if policy.warm_up_ms > Some(WARM_UP_MS_MAX) {
        return Err(Invalid::new("warm_up", "must not exceed 1h"));
    }
    let min = policy.ttl_min_ms.unwrap_or(TTL_MS_MIN);
    let max = policy.ttl_max_ms.unwrap_or(TTL_MS_MAX);
    if min > max {
        return Err(Invalid::new("ttl_min", "must not exceed ttl_max"));
    }
    if policy.ttl_ms.is_some_and(|ttl| !(min..=max).contains(&ttl)) {
        return Err(Invalid::new("ttl", "must be between ttl_min and ttl_max"));
    }
    Ok(policy)
}
