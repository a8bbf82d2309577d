//! The record of a run.

use std::fmt;
use std::hash::{DefaultHasher, Hash, Hasher};

use crate::with;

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

    /// Returns the last `count` lines as one text.
    pub fn tail(&self, count: usize) -> String {
        self.lines[self.lines.len().saturating_sub(count)..].join("\n")
    }
}

/// Adds a line to the output of the calling process, and to the trace.
pub fn log(line: impl fmt::Display) {
    let line = line.to_string();
    with(|simulation| {
        let process = &mut simulation.processes[simulation.current.index()];
        process.output.extend([&line, "\n"]);
        let line = line.replace(&*simulation.folder.path().to_string_lossy(), "FOLDER");
        let seconds = simulation.now.as_secs_f64();
        simulation.trace.lines.push(format!("{seconds:8.3} {:<9} {line}", process.name));
    });
}
