//! The benchmarked figures, and the table of results.

use std::collections::BTreeMap;
use std::fmt::{self, Display};

use clap::ValueEnum;
use serde::Serialize;

use crate::scale::SMALL;

/// A measured quantity, shown as one line of the results table. `ValueEnum` is derived only to
/// iterate over the variants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Figure {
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

impl Figure {
    /// Returns the figure's name and its unit.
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

    /// Returns the figure's name in the results table. The number of instances is a separate
    /// column.
    pub fn what(self) -> &'static str {
        self.definition().0
    }

    /// Returns the number of instances at which the figure is measured. `fleet` is the number that
    /// the run registers in total; returns `None` if that is too few for this figure.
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
    values: BTreeMap<Figure, Result<f64, String>>,
    notes: BTreeMap<Figure, String>,
}

impl Measured {
    pub fn set(&mut self, figure: Figure, value: f64) {
        self.values.insert(figure, Ok(value));
    }

    pub fn fail(&mut self, figure: Figure, why: &str) {
        self.values.entry(figure).or_insert_with(|| Err(why.to_owned()));
    }

    /// Adds a note, shown below the figure.
    pub fn note(&mut self, figure: Figure, note: String) {
        self.notes.insert(figure, note);
    }

    fn value(&self, figure: Figure) -> Option<f64> {
        self.values.get(&figure)?.as_ref().ok().copied()
    }

    pub fn has_failed(&self) -> bool {
        self.values.values().any(Result::is_err)
    }

    /// Formats the results of `figures` as a progress message for the terminal.
    pub fn progress(&self, figures: &[Figure]) -> String {
        let shown = figures.iter().filter_map(|figure| {
            let (what, unit) = figure.definition();
            Some(match self.values.get(figure)? {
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
    /// Number of registered instances; 0 if the figure does not depend on it.
    instances: usize,
    /// The unit of `measured`.
    #[serde(flatten)]
    unit: Unit,
    /// `None` if not measured.
    measured: Option<f64>,
    failure: Option<String>,
    note: Option<String>,
}

impl Line {
    /// Creates the table line for a figure. `fleet` is the number of instances that the benchmark
    /// registers; returns `None` if that is too few for this figure.
    pub fn new(figure: Figure, fleet: usize, results: &Measured) -> Option<Self> {
        let (what, unit) = figure.definition();
        let measured = results.value(figure);
        Some(Self {
            what,
            instances: figure.size(fleet)?,
            unit,
            measured,
            failure: results.values.get(&figure).and_then(|value| value.clone().err()),
            note: results.notes.get(&figure).cloned(),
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
        roster.set(Figure::HeartbeatCpu, 0.05);
        roster.set(Figure::Register, 15_000.0);
        roster.fail(Figure::Restart, "there is no leader");
        let line = |figure| {
            let line = Line::new(figure, 200_000, &roster).expect("a line").to_string();
            line.split_whitespace().collect::<Vec<_>>().join(" ")
        };
        let heartbeat = line(Figure::HeartbeatCpu);
        assert!(heartbeat.ends_with("200,000 0.0500 CPU s per 1,000"), "{heartbeat}");
        let register = line(Figure::Register);
        assert!(register.ends_with("200,000 15,000 per second"), "{register}");
        let restart = line(Figure::Restart);
        assert!(restart.ends_with("200,000 - s failed: there is no leader"), "{restart}");
    }

    #[test]
    fn a_small_fleet_omits_the_lines_for_large_ones() {
        let none = Measured::default();
        let figures = Figure::value_variants().iter();
        let lines: Vec<Line> =
            figures.filter_map(|figure| Line::new(*figure, 2_000, &none)).collect();
        let count = |what: &str| lines.iter().filter(|line| line.what.starts_with(what)).count();
        assert_eq!((count("memory per instance"), count("restart until")), (1, 1));
        assert_eq!(lines.len(), 19);
    }
}
