//! The record of a run.

use std::collections::BTreeMap;
use std::fmt;
use std::hash::{DefaultHasher, Hash, Hasher};

use crate::with;

/// A failure shows this many lines of each kind, and so much of each line.
const LINES_SHOWN: usize = 30;
const LINE_CHARS_MAX: usize = 400;

/// All lines that the processes have logged, and a digest of the time and order of all packets.
#[derive(Clone, Debug, Default)]
pub struct Trace {
    /// Each line begins with the time in seconds, and the name of its process.
    pub lines: Vec<String>,
    packets: DefaultHasher,
}

impl Trace {
    pub(crate) fn record_packet(&mut self, packet: impl Hash) {
        packet.hash(&mut self.packets);
    }

    /// Describes the first difference from another trace; `None` if they are equal.
    pub fn difference(&self, other: &Self) -> Option<String> {
        let count = self.lines.len().max(other.lines.len());
        let mut lines = (0..count).map(|at| (self.lines.get(at), other.lines.get(at)));
        match lines.find(|(own, other)| own != other) {
            Some((own, other)) => Some(format!("one run has {own:?}, the other {other:?}")),
            None if self.packets.finish() == other.packets.finish() => None,
            None => Some("the lines are equal, but the packets differ".into()),
        }
    }

    /// Returns the lines that may explain a failure: the last ones, and before them those that have
    /// a name or a long number of its `message`, and those of the main process and of any that it
    /// names. If it says that something is so "since 1.5s", also such lines up to just after then.
    pub fn about(&self, message: &str) -> String {
        let words = message.split(|c: char| !c.is_alphanumeric() && !"/-_.:".contains(c));
        let is_subject = |word: &&str| {
            (word.len() > 2 && word.contains('/'))
                || (word.len() > 9 && word.chars().all(|c| c.is_ascii_hexdigit()))
        };
        let subjects =
            Vec::from_iter(words.map(|word| word.trim_end_matches(['.', ':'])).filter(is_subject));
        // The API has an instance `a/1` in its paths as `a/instances/1`.
        let paths = Vec::from_iter(subjects.iter().map(|it| it.replacen('/', "/instances/", 1)));
        let is_about = |line: &str| {
            subjects
                .iter()
                .copied()
                .chain(paths.iter().map(String::as_str))
                .any(|it| line.contains(it))
        };
        let is_main = |line: &str| line.split_whitespace().nth(1) == Some(crate::MAIN_NAME);
        let is_named = |line: &str| {
            let name = Vec::from_iter(line.split_whitespace().skip(1).take(2)).join(" ");
            message.contains(&name)
        };
        let kinds: [&dyn Fn(&str) -> bool; 4] = [&|_| true, &is_about, &is_main, &is_named];
        let moments = message.split("since ").skip(1).filter_map(seconds);
        let mut shown = BTreeMap::new();
        for moment in moments.chain([f64::MAX]) {
            let end = self.lines.partition_point(|line| seconds(line) <= Some(moment));
            let lines = self.lines.iter().enumerate().take(end + LINES_SHOWN / 3).rev();
            for wanted in kinds {
                shown.extend(lines.clone().filter(|(_, line)| wanted(line)).take(LINES_SHOWN));
            }
        }
        Vec::from_iter(shown.values().map(|line| format!("{line:.LINE_CHARS_MAX$}"))).join("\n")
    }
}

/// Returns the time with which a text begins: a number of seconds, or a `Duration` as it is printed.
fn seconds(text: &str) -> Option<f64> {
    let text = text.trim_start();
    let (number, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit() && c != '.')?);
    let units = [("ms", 1e-3), ("µs", 1e-6), ("ns", 1e-9)];
    let scale = units.iter().find(|(name, _)| unit.starts_with(name)).map_or(1.0, |it| it.1);
    Some(number.parse::<f64>().ok()? * scale)
}

/// Adds a line to the output of the calling process, and to the trace.
pub fn log(line: impl fmt::Display) {
    let line = line.to_string();
    with(|simulation| {
        let process = &mut simulation.processes[simulation.current.index()];
        process.output.extend([&line, "\n"]);
        let line = line.replace(&*simulation.dir.path().to_string_lossy(), "DIRECTORY");
        let seconds = simulation.now.as_secs_f64();
        simulation.trace.lines.push(format!("{seconds:8.3} {:<9} {line}", process.name));
    });
}
