//! What the agent reports about the health of a service or of the host, and when.
//!
//! Each report is a write, which wakes all subscribers. So a check's output is never published on its
//! own while the check passes, and rarely otherwise. Bad news is published at once, and good news at
//! a limited rate, so that a flapping service stays out of service.

use std::time::Duration;

use roster_client::{CheckResult, CheckStatus, Health, HealthStatus};
use roster_registry::limits::HEALTH_DETAIL_BYTES_MAX;
use roster_util::leaky_bucket::LeakyBucket;
use tokio::time::Instant;

use crate::checks::{Reading, short};

/// Burst size of the rate limit on changes. After the burst, one change is allowed per
/// [`CHANGE_EVERY`].
const CHANGES_AT_ONCE: u32 = 8;
const CHANGE_EVERY: Duration = Duration::from_secs(30);

/// Minimum interval between updates that change which checks fail, but not the health.
const NAMES_EVERY: Duration = Duration::from_secs(1);
/// Minimum interval between updates that change only the output of checks.
const DETAIL_EVERY: Duration = Duration::from_secs(60);

/// The health of a service or a host, and the checks that explain it.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Report {
    pub health: Health,
    pub checks: Vec<Reading>,
}

impl Report {
    /// Combines the results of checks. `forced` overrides them, as maintenance does.
    pub fn new(checks: Vec<Reading>, forced: Option<Health>) -> Self {
        Self { health: forced.unwrap_or_else(|| health_of(&checks)), checks }
    }

    pub fn results(&self) -> Vec<CheckResult> {
        self.checks.iter().map(|check| check.result.clone()).collect()
    }

    /// Returns the checks without their results.
    fn definitions(&self) -> impl Iterator<Item = [&str; 4]> {
        let results = self.checks.iter().map(|check| &check.result);
        results.map(|it| [&it.id, &it.name, &it.kind, &it.notes].map(|text| text.as_str()))
    }

    /// Returns the status of each check, with its output unless it passes.
    fn findings(&self) -> impl Iterator<Item = (CheckStatus, &str)> {
        self.checks.iter().map(|Reading { result, .. }| match result.status {
            CheckStatus::Passing => (result.status, ""),
            CheckStatus::Warning | CheckStatus::Critical => (result.status, result.output.as_str()),
        })
    }

    /// Like [`Self::findings`], but tells only whether there is any output.
    fn statuses(&self) -> impl Iterator<Item = (CheckStatus, bool)> {
        self.findings().map(|(status, output)| (status, !output.is_empty()))
    }
}

/// Combines check results into one health value with the worst status. The detail lists each failing
/// check as `NAME: OUTPUT`, separated by `; `. The name is omitted if there is a single unnamed check.
fn health_of(checks: &[Reading]) -> Health {
    let (failing, passing): (Vec<_>, Vec<_>) =
        checks.iter().partition(|check| check.result.status == CheckStatus::Critical);
    let is_starting = failing.iter().all(|check| check.is_starting);
    let status = if is_starting { HealthStatus::Starting } else { HealthStatus::Unhealthy };
    match &failing[..] {
        [] => {
            let worst = passing.iter().rev().max_by_key(|check| check.result.status);
            Health::new(
                HealthStatus::Healthy,
                worst.map(|it| it.result.output.clone()).unwrap_or_default(),
            )
        }
        [only] if passing.is_empty() && only.label.starts_with("service:") => {
            Health::new(status, only.result.output.clone())
        }
        _ => Health::new(status, named(&failing)),
    }
}

/// Formats the names and outputs of failing checks as one string of limited length. Each output is
/// truncated to an equal share of the space that remains after the names.
fn named(checks: &[&Reading]) -> String {
    let names: usize = checks.iter().map(|check| check.label.len() + ": ; ".len()).sum();
    let each = HEALTH_DETAIL_BYTES_MAX.saturating_sub(names) / checks.len();
    let part = |Reading { label, result, .. }: &&Reading| {
        let output = &result.output[..result.output.floor_char_boundary(each)];
        let part = if output.is_empty() { label.clone() } else { format!("{label}: {output}") };
        part.replace("; ", ", ")
    };
    short(&Vec::from_iter(checks.iter().map(part)).join("; "))
}

/// The last published [`Report`], and the rate limit on changes to it.
pub(crate) struct Published {
    pub report: Report,
    changed_at: Instant,
    rate_limit: LeakyBucket,
    /// Whether the next update is exempt from the rate limit.
    is_requested: bool,
    /// Whether an update is waiting for the rate limit. Used to log each delay only once.
    is_delayed: bool,
}

impl Published {
    pub fn new(report: Report) -> Self {
        let now = Instant::now();
        Self {
            report,
            changed_at: now,
            rate_limit: LeakyBucket::new(now),
            is_requested: false,
            is_delayed: false,
        }
    }

    /// Exempts the next update from the rate limit, because a client has asked for the change and is
    /// told that it has taken effect.
    pub fn skip_rate_limit(&mut self) {
        self.is_requested = true;
    }

    /// Returns the earliest time at which `current` may be published, or `None` if it need not be.
    pub fn due(&self, current: &Report) -> Option<Instant> {
        let known = &self.report;
        let with_left =
            |changes: u32| self.rate_limit.ready_at(CHANGE_EVERY * (CHANGES_AT_ONCE - changes));
        let at_once = self.changed_at;
        let was_healthy = known.health.status == HealthStatus::Healthy;
        let is_healthy = current.health.status == HealthStatus::Healthy;
        let has_same_health = known.health == current.health || (was_healthy && is_healthy);
        let is_worse = known.findings().zip(current.findings()).any(|(was, is)| is.0 > was.0);
        if known.definitions().ne(current.definitions()) {
            Some(at_once)
        } else if has_same_health && known.findings().eq(current.findings()) {
            None
        } else if self.is_requested || (was_healthy && (!is_healthy || is_worse)) {
            Some(at_once)
        } else if known.health.status != current.health.status
            || (!is_healthy && known.health.detail.is_empty())
        {
            Some(with_left(1))
        } else if known.statuses().ne(current.statuses()) {
            // These updates must leave enough of the rate limit for the service to become healthy.
            Some(with_left(CHANGES_AT_ONCE / 2).max(self.changed_at + NAMES_EVERY))
        } else {
            Some(with_left(1).max(self.changed_at + DETAIL_EVERY))
        }
    }

    /// Publishes `current` if that is due, and returns whether it was. `service` is the id of the
    /// service for the log, or `None` for the host.
    pub fn update(&mut self, now: Instant, current: Report, service: Option<&str>) -> bool {
        let due = self.due(&current);
        let is_requested = std::mem::take(&mut self.is_requested);
        let was_delayed = std::mem::take(&mut self.is_delayed);
        let Some(due) = due else { return false };
        let status = current.health.status.as_str();
        if now < due {
            if !was_delayed {
                tracing::debug!(service, status, delay = ?(due - now), "health update delayed by the rate limit");
            }
            self.is_delayed = true;
            return false;
        }
        tracing::info!(service, status, detail = current.health.detail.as_str(), "health changed");
        self.changed_at = now;
        if !is_requested && self.report.definitions().eq(current.definitions()) {
            self.rate_limit.charge(now, CHANGE_EVERY);
        }
        self.report = current;
        true
    }
}
