//! Applies log entries with `Catalog::apply`, and publishes the resulting versions of the state.
//!
//! Entries are applied in batches. Each batch creates one new [`Version`], which is published
//! atomically and passed to the [`Observer`] before the batch's clients get their responses. As a
//! result, clients read their own writes. The published state also always corresponds to the log
//! index that it reports as applied (invariant S8).
//!
//! Small batches are applied inline, since waking another thread would take longer. All other work
//! is moved off Raft's threads, so that it cannot delay a Raft heartbeat.

use std::io;
use std::iter::Peekable;
use std::sync::Arc;

use openraft::storage::{ApplyResponder, EntryResponder};
use roster_probes::{limit, observe, sometimes};
use roster_registry::access::Author;
use roster_registry::binary::OtherVersion;
use roster_registry::catalog::At;
use roster_registry::command::{Command, EncodedCommand, Outcome, Reply, UnreadableCommand};
use roster_registry::events::Change;
use roster_registry::limits::{LARGE_WORK, SMALL_WORK_MAX};
use roster_registry::names::Revision;
use roster_registry::version::Version;
use roster_world as world;

use super::decoding::Decoder;
use super::measures::{ApplyMeasures, Stopwatch};
use crate::raft_types::{Entry, EntryPayload, StoredMembership, TypeConfig};
use crate::version::{AppliedState, Observer, Published};

/// Maximum number of records that one batch of log entries may change. Each batch is applied on a
/// blocking thread.
///
/// The limit also bounds memory use, because each change may hold its own copy of a hash ring.
const BATCH_WORK_MAX: usize = 4 * SMALL_WORK_MAX;

/// An entry that this node has just applied, as reported to a simulation's invariant checks.
#[derive(Debug)]
pub struct Applied {
    pub entry: Entry,
    pub outcome: Outcome,
    /// The state after the log entry was applied.
    pub state: AppliedState,
}

/// A log entry with its decoded command, if it has one, and the command's author.
struct Decoded {
    entry: Entry,
    command: Option<(Command, Option<Author>)>,
}

/// Committed entries in log order, each with the responder for its client.
type Entries = Peekable<Box<dyn Iterator<Item = io::Result<(Decoded, Responder)>> + Send>>;
type Responder = Option<ApplyResponder<TypeConfig>>;

#[derive(Clone)]
pub(super) struct Applier {
    pub published: Published,
    pub observer: Arc<dyn Observer>,
    pub measures: Arc<ApplyMeasures>,
}

impl Applier {
    pub async fn apply(
        &self,
        entries: Vec<io::Result<EntryResponder<TypeConfig>>>,
    ) -> io::Result<()> {
        let count = entries.len();
        let small = limit!(SMALL_WORK_MAX);
        let decoder = Decoder::of(entries.iter().flatten().filter_map(|(it, _)| command_of(it)));
        let observer = self.observer.clone();
        let decoded = entries.into_iter().map(move |next| {
            let (entry, responder) = next?;
            let decoded = Decoded::new(entry, &decoder).inspect_err(|it| observer.cannot_read(it));
            Ok((decoded.map_err(io::Error::other)?, responder))
        });
        let mut rest: Entries =
            (Box::new(decoded) as Box<dyn Iterator<Item = _> + Send>).peekable();
        let first = self.published.peek(|version| work_of_next(&mut rest, version));
        if count <= small && first <= Some(small) {
            self.apply_batch(&mut rest, small)?;
        }
        while rest.peek().is_some() {
            sometimes!("entries were applied on another thread");
            let this = self.clone();
            let apply = move || this.apply_batch(&mut rest, BATCH_WORK_MAX).map(|()| rest);
            rest = world::blocking(apply).await??;
        }
        Ok(())
    }

    /// Applies the next entry, and further entries while the total work stays within `work_max`.
    /// Then publishes the new state and responds to the clients.
    fn apply_batch(&self, rest: &mut Entries, work_max: usize) -> io::Result<()> {
        let since = Stopwatch::start();
        let mut count = 0;
        let mut total = 0;
        let mut state = AppliedState::clone(&self.published.state());
        let mut changes = Vec::new();
        let mut responses = Vec::new();
        while let Some(work) = work_of_next(rest, &state.version)
            && (count == 0 || total + work <= work_max)
            && let Some(next) = rest.next()
        {
            let (decoded, responder) = next?;
            let large = (work >= LARGE_WORK).then(Stopwatch::start);
            let (outcome, change) = decoded.apply(&mut state);
            if let Some(change) = change {
                if let Some((since, token)) = large.zip(change.by.as_ref()) {
                    self.measures.charge(token.clone(), since, state.version.catalog.access());
                }
                changes.push(Arc::new(change));
            }
            responses.extend(responder.map(|responder| (responder, outcome)));
            count += 1;
            total += work;
        }
        sometimes!(count > 1, "several entries were applied in one batch");
        let version = state.version.clone();
        self.published.store(state);
        self.observer.applied(&version, &changes);
        for (responder, outcome) in responses {
            responder.send(outcome);
        }
        self.measures.applied(count, since);
        Ok(())
    }

    /// Applies `entries` to a copy of the current state and returns the copy. The first entry must
    /// directly follow the last applied one.
    pub fn replay(&self, entries: Vec<Entry>) -> Result<AppliedState, OtherVersion> {
        let mut state = AppliedState::clone(&self.published.state());
        for entry in entries {
            Decoded::new(entry, &Decoder::Inline)?.apply(&mut state);
        }
        Ok(state)
    }
}

/// Estimates how many records the next log entry will change. Returns `None` if there are no more
/// entries.
fn work_of_next(rest: &mut Entries, version: &Version) -> Option<usize> {
    Some(rest.peek()?.as_ref().map_or(0, |(next, _)| next.work(version)))
}

fn command_of(entry: &Entry) -> Option<&EncodedCommand> {
    match &entry.payload {
        EntryPayload::Normal(proposal) => Some(&proposal.command),
        EntryPayload::Blank | EntryPayload::Membership(_) => None,
    }
}

impl Decoded {
    /// Decodes a log entry. Fails if this binary cannot decode the command, and that error stops
    /// the node. The entry must not be skipped, or this node's state would diverge from the other
    /// nodes.
    fn new(entry: Entry, decoder: &Decoder) -> Result<Self, OtherVersion> {
        let id = entry.log_id;
        let decode = |it: &EncodedCommand| decoder.decode(it).and_then(|c| Ok((c, it.author()?)));
        let unreadable = |UnreadableCommand(why)| {
            OtherVersion::new(format!("the log entry of revision {}", id.index), why)
        };
        let command = command_of(&entry).map(decode).transpose().map_err(unreadable)?;
        Ok(Self { entry, command })
    }

    fn work(&self, Version { catalog, .. }: &Version) -> usize {
        match (&self.entry.payload, &self.command) {
            (EntryPayload::Normal(proposal), Some((command, _))) => {
                catalog.work_of(command) + catalog.work_of_timers(proposal.stamp.cluster_ms)
            }
            _ => 1,
        }
    }

    /// Applies an entry of any kind and advances the applied index.
    fn apply(self, state: &mut AppliedState) -> (Outcome, Option<Change>) {
        let Self { entry, command } = self;
        let id = entry.log_id;
        let revision = Revision(entry.log_id.index);
        if let EntryPayload::Membership(membership) = &entry.payload {
            state.membership = StoredMembership::new(Some(id), membership.clone());
        }
        // Readers share the published version, so the first entry of a batch copies it.
        let version = Arc::make_mut(&mut state.version);
        let (outcome, change) = match (&entry.payload, command) {
            (EntryPayload::Normal(proposal), Some((command, author))) => {
                let at =
                    At { revision, term: id.committed_leader_id().term, stamp: proposal.stamp };
                let (outcome, events) = version.catalog.apply_by(at, command, author.as_ref());
                (outcome, Some(Change::new(at, events).requested_by(author.map(|it| it.name))))
            }
            _ => (Outcome { revision, result: Ok(Reply::Done) }, None),
        };
        state.applied = Some(id);
        version.mark_applied(revision);
        observe!(Applied { entry, outcome: outcome.clone(), state: state.clone() });
        (outcome, change)
    }
}
