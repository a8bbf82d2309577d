//! The trace of a run: log lines and a digest of the network traffic.

use std::collections::BTreeMap;
use std::fmt;
use std::hash::{DefaultHasher, Hash, Hasher};

use crate::with;

/// The number of lines that a failure report shows from each category (see [`Trace::about`]).
const LINES_SHOWN: usize = 30;
/// A failure report truncates lines to this many characters.
const LINE_CHARS_MAX: usize = 400;

/// All lines that the processes have logged, and a digest of the time and order of all packets.
#[derive(Clone, Debug, Default)]
pub struct Trace {
    /// The log lines. Each starts with the simulated time in seconds and the name of the process.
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

    /// Returns the trace lines most likely to explain the failure `message`.
    ///
    /// The result contains the last lines of the trace. It also contains the most recent lines
    /// that:
    ///
    /// - mention a path-like name or a long number from the message,
    /// - were logged by the main process, or
    /// - were logged by a process that is mentioned in the message.
    ///
    /// If the message contains a time such as "since 1.5s", more lines are added. They are selected
    /// in the same way, as if the trace had ended shortly after that time.
    pub fn about(&self, message: &str) -> String {
        let words = message.split(|c: char| !c.is_alphanumeric() && !"/-_.:".contains(c));
        let is_subject = |word: &&str| {
            (word.len() > 2 && word.contains('/'))
                || (word.len() > 9 && word.chars().all(|c| c.is_ascii_hexdigit()))
        };
        let subjects =
            Vec::from_iter(words.map(|word| word.trim_end_matches(['.', ':'])).filter(is_subject));
        // The instance `a/1` appears in API paths as `a/instances/1`.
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

/// Parses the time at the start of a string, in seconds. Accepts a plain number of seconds or the
/// `Debug` format of a `Duration`.
fn seconds(input: &str) -> Option<f64> {
    let input = input.trim_start();
    let (number, unit) = input.split_at(input.find(|c: char| !c.is_ascii_digit() && c != '.')?);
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
