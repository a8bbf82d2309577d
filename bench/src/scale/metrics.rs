//! The metrics that the benchmark measures, and the table of results.

use std::collections::BTreeMap;
use std::fmt::{self, Display};

use clap::ValueEnum;
use serde::Serialize;

use crate::scale::SMALL;

/// A measured quantity, shown as one line of the results table. `ValueEnum` is derived only to
/// iterate over the variants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Metric {
    HeartbeatCpu,
    Register,
    RegisterBatched,
    MemorySmall,
    Memory,
    EvictionMedian,
    EvictionWorst,
    EvictionBusy,
    RestartSmall,
    Restart,
    NewLeader,
    OutageMedian,
    OutageWorst,
    ListCpu,
    TransferMedian,
    TransferWorst,
    NewVoter,
    BackupTime,
    BackupWrites,
    BackupSize,
    Restore,
}

#[derive(Clone, Copy, Serialize)]
struct Unit {
    #[serde(rename = "unit")]
    name: &'static str,
    /// Number of decimals to show.
    #[serde(skip)]
    decimals: usize,
}

impl Unit {
    const fn new(name: &'static str, decimals: usize) -> Self {
        Self { name, decimals }
    }

    fn show(self, value: f64) -> String {
        if self.decimals == 0 { grouped(value) } else { format!("{value:.*}", self.decimals) }
    }
}

const PER_SECOND: Unit = Unit::new("per second", 0);
const CPU: Unit = Unit::new("CPU s per 1,000", 4);
const BYTES: Unit = Unit::new("bytes", 0);
const MS: Unit = Unit::new("ms", 0);
const PERCENT: Unit = Unit::new("%", 0);
const SECONDS: Unit = Unit::new("s", 2);

impl Metric {
    /// Returns the metric's name and its unit.
    fn definition(self) -> (&'static str, Unit) {
        match self {
            Self::HeartbeatCpu => ("heartbeats, 64 connections", CPU),
            Self::Register => ("register, single calls, 64 writers", PER_SECOND),
            Self::RegisterBatched => ("register, 5,000 per call", PER_SECOND),
            Self::MemorySmall | Self::Memory => ("memory per instance", BYTES),
            Self::EvictionMedian => ("eviction after TTL, idle, p50", MS),
            Self::EvictionWorst => ("eviction after TTL, idle, p99", MS),
            Self::EvictionBusy => ("eviction after TTL, under load, p99", MS),
            Self::RestartSmall | Self::Restart => ("restart until all is served", SECONDS),
            Self::NewLeader => ("kill of the leader until heartbeats", SECONDS),
            Self::OutageMedian => ("write outage, leader killed, p50", SECONDS),
            Self::OutageWorst => ("write outage, leader killed, worst", SECONDS),
            Self::ListCpu => ("list of 100, linearizable", CPU),
            Self::TransferMedian => ("write outage, leader transfer, p50", MS),
            Self::TransferWorst => ("write outage, leader transfer, worst", MS),
            Self::NewVoter => ("empty node until it votes", SECONDS),
            Self::BackupTime => ("backup while 64 clients write", SECONDS),
            Self::BackupWrites => ("backup: fewer writes meanwhile", PERCENT),
            Self::BackupSize => ("backup: size per instance", BYTES),
            Self::Restore => ("backup: restore until the first response", SECONDS),
        }
    }

    /// Returns the metric's name in the results table. The number of instances is a separate
    /// column.
    pub fn what(self) -> &'static str {
        self.definition().0
    }

    /// Returns how many instances are registered while this metric is measured. Some metrics use
    /// fewer instances than `fleet`, the total for the benchmark run. Returns `None` if `fleet` is
    /// too small for this metric.
    fn size(self, fleet: usize) -> Option<usize> {
        match self {
            Self::MemorySmall | Self::RestartSmall => Some(fleet.min(SMALL)),
            Self::Memory | Self::Restart => (fleet > SMALL).then_some(fleet),
            Self::OutageMedian | Self::OutageWorst => Some(0),
            _ => Some(fleet),
        }
    }
}

/// Formats a rounded number with thousands separators.
pub fn grouped(value: f64) -> String {
    let digits = format!("{:.0}", value.abs());
    let mut text = String::from(if value < 0.0 { "-" } else { "" });
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

/// The results of a run.
#[derive(Clone, Debug, Default)]
pub struct Measured {
    values: BTreeMap<Metric, Result<f64, String>>,
    notes: BTreeMap<Metric, String>,
}

impl Measured {
    pub fn set(&mut self, metric: Metric, value: f64) {
        self.values.insert(metric, Ok(value));
    }

    pub fn fail(&mut self, metric: Metric, why: &str) {
        self.values.entry(metric).or_insert_with(|| Err(why.to_owned()));
    }

    /// Adds a note, shown below the metric.
    pub fn note(&mut self, metric: Metric, note: String) {
        self.notes.insert(metric, note);
    }

    fn value(&self, metric: Metric) -> Option<f64> {
        self.values.get(&metric)?.as_ref().ok().copied()
    }

    pub fn has_failed(&self) -> bool {
        self.values.values().any(Result::is_err)
    }

    /// Formats the results of `metrics` as a progress message for the terminal.
    pub fn progress(&self, metrics: &[Metric]) -> String {
        let shown = metrics.iter().filter_map(|metric| {
            let (what, unit) = metric.definition();
            Some(match self.values.get(metric)? {
                Ok(value) => format!("{what}: {} {}", unit.show(*value), unit.name),
                Err(e) => format!("{what}: failed: {e}"),
            })
        });
        shown.collect::<Vec<_>>().join("; ")
    }
}

/// A result in the table and in the JSON report.
#[derive(Serialize)]
pub struct Line {
    what: &'static str,
    /// Number of registered instances, or 0 if the metric does not depend on that number.
    instances: usize,
    /// The unit of the `measured` value.
    #[serde(flatten)]
    unit: Unit,
    /// `None` if not measured.
    measured: Option<f64>,
    failure: Option<String>,
    note: Option<String>,
}

impl Line {
    /// Creates the table line for a metric. `fleet` is the number of instances that the benchmark
    /// registers; returns `None` if that is too few for this metric.
    pub fn new(metric: Metric, fleet: usize, results: &Measured) -> Option<Self> {
        let (what, unit) = metric.definition();
        let measured = results.value(metric);
        Some(Self {
            what,
            instances: metric.size(fleet)?,
            unit,
            measured,
            failure: results.values.get(&metric).and_then(|value| value.clone().err()),
            note: results.notes.get(&metric).cloned(),
        })
    }
}

/// The header of the table, whose lines are [`Line`]s.
pub const HEADER: &str = "benchmark                                 instances   measured unit";

impl Display for Line {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let measured = self.measured.map_or("-".into(), |value| self.unit.show(value));
        let instances = grouped(self.instances as f64);
        write!(f, "{:<41} {instances:>9} {measured:>10} {}", self.what, self.unit.name)?;
        for (name, text) in [("failed: ", &self.failure), ("", &self.note)] {
            if let Some(text) = text {
                write!(f, "\n    {name}{text}")?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_grouped_by_thousands() {
        let shown = [0.4, 999.6, 12_000.0, 1_000_000.0, -1_500.0].map(grouped);
        assert_eq!(shown, ["0", "1,000", "12,000", "1,000,000", "-1,500"]);
    }

    #[test]
    fn each_line_shows_its_value_or_why_it_has_none() {
        let mut roster = Measured::default();
        roster.set(Metric::HeartbeatCpu, 0.05);
        roster.set(Metric::Register, 15_000.0);
        roster.fail(Metric::Restart, "there is no leader");
        let line = |metric| {
            let line = Line::new(metric, 200_000, &roster).expect("a line").to_string();
            line.split_whitespace().collect::<Vec<_>>().join(" ")
        };
        let heartbeat = line(Metric::HeartbeatCpu);
        assert!(heartbeat.ends_with("200,000 0.0500 CPU s per 1,000"), "{heartbeat}");
        let register = line(Metric::Register);
        assert!(register.ends_with("200,000 15,000 per second"), "{register}");
        let restart = line(Metric::Restart);
        assert!(restart.ends_with("200,000 - s failed: there is no leader"), "{restart}");
    }

    #[test]
    fn a_small_fleet_omits_the_lines_for_large_ones() {
        let none = Measured::default();
        let metrics = Metric::value_variants().iter();
        let lines: Vec<Line> =
            metrics.filter_map(|metric| Line::new(*metric, 2_000, &none)).collect();
        let count = |what: &str| lines.iter().filter(|line| line.what.starts_with(what)).count();
        assert_eq!((count("memory per instance"), count("restart until")), (1, 1));
        assert_eq!(lines.len(), 19);
    }
}
