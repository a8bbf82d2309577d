//! Validation of app policies.

use std::collections::BTreeMap;

use roster_registry::command::{AppPolicy, TrafficPolicy};
use roster_registry::limits::{
    CALL_TIMEOUT_MS_MAX, RETRIES_MAX, SETTLE_MS_MAX, SPLIT_VERSIONS_MAX, TTL_MS_MAX, TTL_MS_MIN,
    WARM_UP_MS_MAX,
};
use roster_wire::app::PolicyBody;
use roster_wire::balancing::Split;
use roster_wire::scalar::Integer;
use smol_str::SmolStr;

use super::scalar::{short_text, ttl};
use crate::error::Invalid;

pub(crate) fn policy(body: PolicyBody) -> Result<AppPolicy, Invalid> {
    let traffic = traffic_policy(&body)?;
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
        traffic: (traffic != TrafficPolicy::default()).then(|| Box::new(traffic)),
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

fn traffic_policy(body: &PolicyBody) -> Result<TrafficPolicy, Invalid> {
    let retries = u8::try_from(body.retries.unwrap_or_default().0).ok();
    let retries = retries
        .filter(|it| *it <= RETRIES_MAX)
        .ok_or_else(|| Invalid::new("retries", format!("must not exceed {RETRIES_MAX}")))?;
    let call_timeout_ms = body.call_timeout.map(|ms| ms.0);
    if call_timeout_ms.is_some_and(|ms| !(1..=CALL_TIMEOUT_MS_MAX).contains(&ms)) {
        return Err(Invalid::new("call_timeout", "must be between 1ms and 24h; omit it for none"));
    }
    let split = body.split.as_ref().map(split).transpose()?.unwrap_or_default();
    Ok(TrafficPolicy { split, retries, call_timeout_ms })
}

fn split(given: &BTreeMap<SmolStr, Integer<u64>>) -> Result<Split, Invalid> {
    if given.len() > SPLIT_VERSIONS_MAX {
        return Err(Invalid::new("split", format!("has more than {SPLIT_VERSIONS_MAX} versions")));
    }
    let sum = given.values().fold(0, |sum, it| it.0.saturating_add(sum));
    if sum != 100 && !given.is_empty() {
        let why = format!("has percentages that add up to {sum}; they must add up to 100");
        return Err(Invalid::new("split", why));
    }
    let entries = given
        .iter()
        .map(|(version, percent)| Ok((short_text("split", version.clone())?, percent.0 as u8)));
    entries.collect()
}
