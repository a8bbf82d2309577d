//! Writes metric families, one after another, with the encoder of prometheus-client.

use std::fmt::Error;

use prometheus_client::encoding::{DescriptorEncoder, MetricEncoder};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::exemplar::Exemplar;
use prometheus_client::registry::Unit;
use roster_registry::histogram::Distribution;

type Labels<'a> = Vec<(&'a str, &'a str)>;

/// The value to pass for the encoder's exemplar argument. Roster's metrics have no exemplars.
const NO_EXEMPLAR: Option<&Exemplar<Labels<'static>, f64>> = None;

/// Nanoseconds per second.
pub const NANOSECONDS: f64 = 1e9;

/// Name, help text and unit of a Prometheus metric family. The unit is appended to the name.
#[derive(Clone, Debug)]
pub struct Family {
    name: &'static str,
    help: &'static str,
    unit: Option<Unit>,
}

/// Creates a Prometheus metric family with the given name and help text. The family has no unit.
pub fn family(name: &'static str, help: &'static str) -> Family {
    Family { name, help, unit: None }
}

impl Family {
    pub fn seconds(self) -> Self {
        Self { unit: Some(Unit::Seconds), ..self }
    }

    pub fn bytes(self) -> Self {
        Self { unit: Some(Unit::Bytes), ..self }
    }
}

/// Encoder of metric families.
pub struct Families<'a>(pub DescriptorEncoder<'a>);

impl Families<'_> {
    /// Writes a gauge. With `None`, the value is unknown and only the family's header is written.
    pub fn gauge(&mut self, family: Family, value: Option<f64>) -> Result<(), Error> {
        self.gauges(family, value.map(|value| (Labels::new(), value)))
    }

    pub fn gauges<'l>(
        &mut self,
        family: Family,
        values: impl IntoIterator<Item = (Labels<'l>, f64)>,
    ) -> Result<(), Error> {
        self.write(family, MetricType::Gauge, values, |to, value| to.encode_gauge(&value))
    }

    pub fn counter(&mut self, family: Family, value: Option<f64>) -> Result<(), Error> {
        self.counters(family, value.map(|value| (Labels::new(), value)))
    }

    pub fn counters<'l>(
        &mut self,
        family: Family,
        values: impl IntoIterator<Item = (Labels<'l>, f64)>,
    ) -> Result<(), Error> {
        self.write(family, MetricType::Counter, values, |to, value| {
            to.encode_counter(&value, NO_EXEMPLAR)
        })
    }

    pub fn histogram(
        &mut self,
        family: Family,
        per_unit: f64,
        value: Option<Distribution>,
    ) -> Result<(), Error> {
        self.histograms(family, per_unit, value.map(|value| (Labels::new(), value)))
    }

    /// Writes histograms. Recorded values are divided by `per_unit` to convert them to the metric's
    /// unit, for example by 1e9 from nanoseconds to seconds.
    pub fn histograms<'l>(
        &mut self,
        family: Family,
        per_unit: f64,
        values: impl IntoIterator<Item = (Labels<'l>, Distribution)>,
    ) -> Result<(), Error> {
        self.write(family, MetricType::Histogram, values, |to, Distribution { sum, counts }| {
            let bound = |bound: Option<u64>| bound.map_or(f64::INFINITY, |b| b as f64 / per_unit);
            let buckets: Vec<_> = counts.into_iter().map(|(b, count)| (bound(b), count)).collect();
            let count = buckets.iter().map(|(_, count)| count).sum();
            to.encode_histogram::<Labels<'_>>(sum as f64 / per_unit, count, &buckets, None)
        })
    }

    fn write<'l, T>(
        &mut self,
        Family { name, help, unit }: Family,
        kind: MetricType,
        values: impl IntoIterator<Item = (Labels<'l>, T)>,
        encode: impl Fn(&mut MetricEncoder<'_>, T) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let mut encoder = self.0.encode_descriptor(name, help, unit.as_ref(), kind)?;
        for (labels, value) in values {
            if labels.is_empty() {
                encode(&mut encoder, value)?;
            } else {
                encode(&mut encoder.encode_family(&labels)?, value)?;
            }
        }
        Ok(())
    }
}
