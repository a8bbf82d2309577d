//! Checks in the logs of workers that no two of them ever worked on one shard at the same time.
//!
//! Workers hold a fencing token for each shard, and the tokens of a shard only grow. Only a worker
//! that was frozen may overlap with its successor, and it has to stop as soon as it runs again.

use std::collections::BTreeMap;
use std::fmt;

use crate::exclusive_work::{escaped, number, unescaped};

/// A line of a worker's log. Times are microseconds, read from
/// [`now_us`](crate::exclusive_work::now_us).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Entry {
    Begin { shard: String, fencing_token: u64, at_us: u64 },
    End { shard: String, fencing_token: u64, at_us: u64 },
    Work { shard: String, fencing_token: u64, at_us: u64 },
}

impl fmt::Display for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (kind, (shard, fencing_token, at_us)) = match self {
            Self::Begin { shard, fencing_token, at_us } => ("begin", (shard, fencing_token, at_us)),
            Self::End { shard, fencing_token, at_us } => ("end", (shard, fencing_token, at_us)),
            Self::Work { shard, fencing_token, at_us } => ("work", (shard, fencing_token, at_us)),
        };
        write!(f, "{kind} {} {fencing_token} {at_us}", escaped(shard))
    }
}

impl Entry {
    /// Parses a line; returns `None` for a line that was not written completely.
    pub fn parse(line: &str) -> Option<Self> {
        let words: Vec<_> = line.strip_suffix('\n')?.split(' ').collect();
        let [kind, shard, fencing_token, at_us] = words[..] else {
            panic!("not an entry: {line:?}")
        };
        let (shard, fencing_token, at_us) =
            (unescaped(shard), number(fencing_token), number(at_us));
        Some(match kind {
            "begin" => Self::Begin { shard, fencing_token, at_us },
            "end" => Self::End { shard, fencing_token, at_us },
            "work" => Self::Work { shard, fencing_token, at_us },
            _ => panic!("not an entry: {line:?}"),
        })
    }
}

/// Log of one worker process, from its start to its end.
#[derive(Clone, Debug)]
pub struct ProcessLog {
    /// Name of the process, for failure messages.
    pub who: String,
    pub entries: Vec<Entry>,
    /// Time of death, if the process was killed.
    pub killed_us: Option<u64>,
    /// Intervals during which the process was frozen.
    pub frozen: Vec<(u64, u64)>,
}

/// Uninterrupted work on one shard under one fencing token.
#[derive(Clone, Debug)]
struct Span {
    log_index: usize,
    fencing_token: u64,
    begun_us: u64,
    /// `u64::MAX` while the work still goes on.
    ended_us: u64,
    worked_us: Vec<u64>,
}

/// Counts of the checked items.
#[derive(Clone, Copy, Debug, Default)]
pub struct Checked {
    pub shards: usize,
    pub spans: usize,
    /// Number of spans that overlap with another worker's span because their worker was frozen.
    pub frozen: usize,
    pub pieces: usize,
}

/// Compares the logs of all workers; panics if two worked on one shard at the same time.
pub fn check(logs: &[ProcessLog]) -> Checked {
    let mut by_shard: BTreeMap<String, Vec<Span>> = BTreeMap::new();
    for (number, log) in logs.iter().enumerate() {
        for (shard, span) in spans(number, log) {
            by_shard.entry(shard).or_default().push(span);
        }
    }
    let mut checked = Checked { shards: by_shard.len(), ..Checked::default() };
    for (shard, spans) in &mut by_shard {
        spans.sort_by_key(|span| (span.fencing_token, span.begun_us));
        checked.spans += spans.len();
        checked.pieces += spans.iter().map(|span| span.worked_us.len()).sum::<usize>();
        for (at, span) in spans.iter().enumerate() {
            checked.frozen +=
                usize::from(overlaps_after_freeze(logs, shard, span, &spans[at + 1..]));
        }
    }
    checked
}

/// Returns true if another worker began work on the shard before `span` ended. Such an overlap is
/// legal only if the worker of `span` was frozen (paused by the test) and stopped working when it
/// resumed. Panics on any other overlap.
fn overlaps_after_freeze(logs: &[ProcessLog], shard: &str, span: &Span, later: &[Span]) -> bool {
    let who = &logs[span.log_index].who;
    for next in later.iter().filter(|next| next.fencing_token == span.fencing_token) {
        assert_eq!(
            next.log_index, span.log_index,
            "two workers of {shard} had one fencing token: {who} {span:?}, {next:?}"
        );
        assert!(
            next.begun_us >= span.ended_us,
            "{who} worked on {shard} twice at once: {span:?} {next:?}"
        );
    }
    let newer = later.iter().filter(|next| next.fencing_token > span.fencing_token);
    let Some(next) = newer.min_by_key(|next| next.begun_us) else { return false };
    if next.begun_us >= span.ended_us {
        return false;
    }
    let successor = &logs[next.log_index].who;
    let frozen = logs[span.log_index]
        .frozen
        .iter()
        .find(|(from_us, _)| (span.begun_us..=next.begun_us).contains(from_us));
    let Some((_, thawed_us)) = frozen else {
        panic!("{who} and {successor} worked on {shard} at once: {span:?} {next:?}");
    };
    // A resumed worker may only finish the piece of work during which it was frozen.
    let late = span.worked_us.iter().filter(|worked| *worked > thawed_us).count();
    assert!(
        late <= 1,
        "{who} resumed and kept working on {shard}, now of {successor}: {span:?} {next:?}"
    );
    true
}

fn spans(number: usize, log: &ProcessLog) -> Vec<(String, Span)> {
    let end = log.killed_us.unwrap_or(u64::MAX);
    let mut open: BTreeMap<String, Span> = BTreeMap::new();
    let mut done = Vec::new();
    for entry in &log.entries {
        match entry {
            Entry::Begin { shard, fencing_token, at_us } => {
                let span = Span {
                    log_index: number,
                    fencing_token: *fencing_token,
                    begun_us: *at_us,
                    ended_us: end,
                    worked_us: Vec::new(),
                };
                let before = open.insert(shard.clone(), span);
                assert!(before.is_none(), "{} began {shard} twice: {before:?}", log.who);
            }
            Entry::Work { shard, fencing_token, at_us } => {
                let span = open.get_mut(shard).filter(|span| span.fencing_token == *fencing_token);
                span.unwrap_or_else(|| panic!("{}: {entry}", log.who)).worked_us.push(*at_us);
            }
            Entry::End { shard, fencing_token, at_us } => {
                let span = open.remove(shard).filter(|span| span.fencing_token == *fencing_token);
                let mut span = span.unwrap_or_else(|| panic!("{}: {entry}", log.who));
                span.ended_us = *at_us;
                done.push((shard.clone(), span));
            }
        }
    }
    done.extend(open);
    done
}
