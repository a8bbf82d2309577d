//! Apps and their policies.

use roster_registry::catalog::{App, Catalog, Counts};
use roster_registry::command::AppPolicy;
use roster_registry::limits::{TTL_MS_MAX, TTL_MS_MIN};
use roster_registry::names::{AppName, Revision};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::scalar::{Integer, Millis, ttl};
use crate::error::Invalid;
use crate::openapi::schemas::AppKind;

/// The policy of an app. Fields that are left out get their default values.
#[derive(Clone, Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(examples(json!({
    "kind": 0, "ttl": "15s", "ttl_min": "5s", "ttl_max": "1m", "remove_when_empty_after": "1h",
})))]
pub(crate) struct PolicyBody {
    #[schema(value_type = Option<AppKind>)]
    kind: Option<Integer<i32>>,
    /// Default TTL of the app's instances.
    ttl: Option<Millis>,
    /// Minimum TTL that an instance may choose.
    ttl_min: Option<Millis>,
    /// Maximum TTL that an instance may choose.
    ttl_max: Option<Millis>,
    /// Time without instances after which the app is deleted; never if left out.
    remove_when_empty_after: Option<Millis>,
    /// Makes every node export the app's instance counts as the metric `roster_app_instances`. At
    /// most 200 apps can enable this.
    metrics: Option<bool>,
    /// Whether evictions of the app's instances slow down when many expire at once. If left out,
    /// they do, except for workers of shard sets and for instances whose session holds or waits for
    /// a lock or an election.
    self_preservation: Option<bool>,
}

impl PolicyBody {
    pub fn into_policy(self) -> Result<AppPolicy, Invalid> {
        let policy = AppPolicy {
            kind: self.kind.unwrap_or_default().0,
            ttl_ms: ttl("ttl", self.ttl)?,
            ttl_min_ms: ttl("ttl_min", self.ttl_min)?,
            ttl_max_ms: ttl("ttl_max", self.ttl_max)?,
            remove_when_empty_after_ms: self.remove_when_empty_after.map(|ms| ms.0),
            metrics: self.metrics.unwrap_or_default(),
            self_preservation: self.self_preservation,
        };
        let (min, max) =
            (policy.ttl_min_ms.unwrap_or(TTL_MS_MIN), policy.ttl_max_ms.unwrap_or(TTL_MS_MAX));
        if min > max {
            return Err(Invalid::new("ttl_min", "must not be over ttl_max"));
        }
        if policy.ttl_ms.is_some_and(|ttl| !(min..=max).contains(&ttl)) {
            return Err(Invalid::new("ttl", "must be between ttl_min and ttl_max"));
        }
        Ok(policy)
    }
}

/// An app with its policy and the number of its instances.
#[derive(Serialize, ToSchema)]
pub(crate) struct AppView<'a> {
    app: &'a str,
    kind: i32,
    #[schema(required)]
    ttl: Option<Millis>,
    #[schema(required)]
    ttl_min: Option<Millis>,
    #[schema(required)]
    ttl_max: Option<Millis>,
    #[schema(required)]
    remove_when_empty_after: Option<Millis>,
    metrics: bool,
    #[schema(required)]
    self_preservation: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    counts: Option<CountsView>,
    revision: u64,
}

impl<'a> AppView<'a> {
    pub fn new(
        app: &'a AppName,
        policy: &AppPolicy,
        counts: Option<Counts>,
        revision: Revision,
    ) -> Self {
        Self {
            app: app.as_str(),
            kind: policy.kind,
            ttl: policy.ttl_ms.map(Millis),
            ttl_min: policy.ttl_min_ms.map(Millis),
            ttl_max: policy.ttl_max_ms.map(Millis),
            remove_when_empty_after: policy.remove_when_empty_after_ms.map(Millis),
            metrics: policy.metrics,
            self_preservation: policy.self_preservation,
            counts: counts.map(CountsView::from),
            revision: revision.0,
        }
    }
}

/// Number of live instances by state.
#[derive(Default, Serialize, ToSchema)]
pub(crate) struct CountsView {
    up: u64,
    suspect: u64,
    draining: u64,
    maintenance: u64,
}

impl From<Counts> for CountsView {
    fn from(counts: Counts) -> Self {
        let Counts { up, suspect, draining, maintenance } = counts;
        Self { up, suspect, draining, maintenance }
    }
}

/// An app in a list.
#[derive(Serialize, ToSchema)]
pub(crate) struct AppLine<'a> {
    app: &'a str,
    kind: i32,
    counts: CountsView,
    revision: u64,
}

impl<'a> AppLine<'a> {
    pub fn of(catalog: &'a Catalog, name: &'a AppName, app: &App) -> Self {
        Self {
            app: name.as_str(),
            kind: app.record.policy.kind,
            counts: catalog.counts(name).into(),
            revision: app.record.revision.0,
        }
    }
}

/// The answer to the deletion of an app.
#[derive(Serialize, ToSchema)]
pub(crate) struct AppDeleted<'a> {
    pub app: &'a str,
    /// Number of instances that were deleted with the app.
    pub instances: u64,
    pub revision: u64,
}
