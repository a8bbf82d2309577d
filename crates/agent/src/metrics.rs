//! The metrics that the agent updates while it serves clients. All other metrics are computed when
//! `/metrics` is scraped.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;

use crate::limits::LimitMeters;

pub(crate) type Label = [(&'static str, &'static str); 1];

/// The counters and gauges of one agent. Clones share their values.
#[derive(Clone, Default)]
pub(crate) struct Metrics {
    /// DNS responses by response code.
    pub dns_responses: Family<Label, Counter>,
    pub closed_connections: Counter,
    /// Number of open xDS streams.
    pub xds_streams: Gauge,
    pub xds_streams_rejected: Counter,
    pub xds_rejections: Counter,
    pub xds_omitted: Gauge,
    pub limits: LimitMeters,
}

/// A guard that increments a gauge when created and decrements the gauge when dropped.
pub(crate) struct GaugeGuard(Gauge);

impl GaugeGuard {
    pub fn new(gauge: &Gauge) -> Self {
        gauge.inc();
        Self(gauge.clone())
    }
}

impl Drop for GaugeGuard {
    fn drop(&mut self) {
        self.0.dec();
    }
}
