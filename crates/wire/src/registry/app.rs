use roster_registry::availability::Disruption;
use roster_registry::catalog::{App, Catalog, Counts};
use roster_registry::command::AppPolicy;
use roster_types::health::State;
use roster_types::names::{AppName, Revision};

use crate::app::{AppLine, AppView, CountsView, DisruptionView, dns_label};
use crate::scalar::Millis;

impl AppView {
    pub fn new(
        app: &AppName,
        policy: &AppPolicy,
        counts: Option<Counts>,
        revision: Revision,
    ) -> Self {
        let traffic = policy.traffic.as_deref().cloned().unwrap_or_default();
        Self {
            app: app.as_str().into(),
            dns_label: dns_label(app.as_str()),
            kind: policy.kind,
            ttl: policy.ttl_ms.map(Millis),
            ttl_min: policy.ttl_min_ms.map(Millis),
            ttl_max: policy.ttl_max_ms.map(Millis),
            remove_when_empty_after: policy.remove_when_empty_after_ms.map(Millis),
            default_remove_when_empty_after: None,
            metrics: policy.metrics,
            self_preservation: policy.self_preservation,
            warm_up: policy.warm_up_ms.map(Millis),
            settle: policy.settle_ms.map(Millis),
            own_zone_first: policy.own_zone_first,
            failover: policy.failover,
            min_available: policy.min_available,
            split: traffic.split,
            retries: Some(traffic.retries).filter(|it| *it > 0),
            call_timeout: traffic.call_timeout_ms.map(Millis),
            counts: counts.map(CountsView::from),
            revision,
        }
    }
}

impl From<&Disruption> for DisruptionView {
    fn from(disruption: &Disruption) -> Self {
        Self {
            app: disruption.app.to_string(),
            taken: disruption.taken,
            left: disruption.left,
            min_available: disruption.min_available,
            allowed: disruption.is_allowed(),
            too_few_instances: disruption.has_too_few_instances(),
        }
    }
}

impl From<Counts> for CountsView {
    fn from(counts: Counts) -> Self {
        Self {
            up: counts[State::Up],
            suspect: counts[State::Suspect],
            starting: counts[State::Starting],
            unhealthy: counts[State::Unhealthy],
            draining: counts[State::Draining],
            maintenance: counts[State::Maintenance],
        }
    }
}

impl AppLine {
    pub fn of(catalog: &Catalog, name: &AppName, app: &App) -> Self {
        Self {
            app: name.as_str().into(),
            kind: app.record.policy.kind,
            counts: catalog.counts(name).into(),
            revision: app.record.revision,
        }
    }
}
