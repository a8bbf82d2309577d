//! Checks the lines of one watch stream.

use std::collections::{BTreeMap, BTreeSet};

use roster_client::Item;
use serde_json::Value;

use super::{End, Event, Line};

/// Filter of a watch. An empty set matches everything.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Interest {
    pub apps: BTreeSet<String>,
    pub kinds: BTreeSet<String>,
}

impl Interest {
    pub fn all() -> Self {
        Self::default()
    }

    pub fn app(app: &str) -> Self {
        Self { apps: [app.to_owned()].into(), ..Self::default() }
    }

    pub fn is_all(&self) -> bool {
        self.apps.is_empty() && self.kinds.is_empty()
    }

    pub fn wants(&self, event: &Value) -> bool {
        let among = |set: &BTreeSet<String>, value: Option<&str>| {
            set.is_empty() || value.is_some_and(|value| set.contains(value))
        };
        among(&self.apps, Self::name_in(event)) && among(&self.kinds, event["kind"].as_str())
    }

    /// Returns the name to match against a watch's app filter. This is normally the name of the
    /// event's app. Locks and elections do not belong to an app, so the name of the lock or
    /// election is used instead.
    pub fn name_in(event: &Value) -> Option<&str> {
        let of = if event["kind"] == "lock" || event["kind"] == "election" { "id" } else { "app" };
        event[of].as_str()
    }

    /// Returns the filter as query parameters, each with a leading `&`.
    pub fn query(&self) -> String {
        let apps = self.apps.iter().map(|app| format!("&app={app}"));
        let kinds = self.kinds.iter().map(|kind| format!("&kind={kind}"));
        apps.chain(kinds).collect()
    }
}

/// A gapless sequence of events from one stream. It contains all events in the revision range
/// `(after, upto]` that match the stream's filter.
#[derive(Clone, Debug)]
pub struct EventRun {
    /// Name of the stream, for failure messages.
    pub who: String,
    pub interest: Interest,
    pub after: u64,
    pub upto: u64,
    /// Events by revision, in the order of the stream.
    pub revisions: BTreeMap<u64, Vec<Value>>,
}

/// Initial state of a watch: all objects that match the filter at one revision.
#[derive(Clone, Debug)]
pub struct Snapshot {
    pub who: String,
    pub interest: Interest,
    pub revision: u64,
    pub events: Vec<Value>,
}

/// Consumes the lines of one watch stream. Panics at the first line that breaks the watch's
/// guarantees.
#[derive(Clone, Debug)]
pub struct Listener {
    who: String,
    interest: Interest,
    run: Option<EventRun>,
    /// Events of the current revision, collected until its last event arrives.
    partial: Vec<Value>,
    /// The initial state while it is still being received.
    snapshot: Option<Snapshot>,
    over: bool,
    compacted: bool,
    runs: Vec<EventRun>,
    snapshots: Vec<Snapshot>,
}

impl Listener {
    /// Creates a listener for a watch that resumes after the given revision. If no revision is
    /// given, the watch must begin with the initial state.
    pub fn new(who: impl Into<String>, interest: Interest, after: Option<u64>) -> Self {
        let mut listener = Self {
            who: who.into(),
            interest,
            run: None,
            partial: Vec::new(),
            snapshot: None,
            over: false,
            compacted: false,
            runs: Vec::new(),
            snapshots: Vec::new(),
        };
        listener.run = after.map(|after| listener.run_after(after));
        listener
    }

    fn run_after(&self, after: u64) -> EventRun {
        EventRun {
            who: self.who.clone(),
            interest: self.interest.clone(),
            after,
            upto: after,
            revisions: BTreeMap::new(),
        }
    }

    /// Returns the revision up to which the stream has delivered all events, or `None` before the
    /// initial state is complete.
    pub fn upto(&self) -> Option<u64> {
        self.run.as_ref().map(|run| run.upto)
    }

    /// Returns the gapless sequence of events that the stream is currently delivering. Panics if
    /// the stream has not delivered its complete initial state yet.
    pub fn run(&self) -> &EventRun {
        self.run.as_ref().unwrap_or_else(|| panic!("{} has no run", self.who))
    }

    pub fn snapshots(&self) -> &[Snapshot] {
        &self.snapshots
    }

    /// Returns true after the node has announced the end of the stream.
    pub fn is_over(&self) -> bool {
        self.over
    }

    /// Returns whether the node has announced that the stream will end. A `compacted` message also
    /// counts as such an announcement.
    pub fn is_end_announced(&self) -> bool {
        self.over || self.compacted
    }

    /// Returns true if the stream's last message was `compacted`: the node no longer has the next
    /// revisions.
    pub fn is_compacted(&self) -> bool {
        self.compacted
    }

    /// Checks that the node has announced the end of the stream, unless the connection broke.
    pub fn ended(&self, end: &End) {
        let announced = *end != End::Closed || self.is_end_announced();
        assert!(announced, "S10: {}: the stream ended unannounced", self.who);
    }

    /// Returns all gapless sequences of events that the stream delivered, and all initial states
    /// that it delivered completely.
    pub fn into_observations(mut self) -> (Vec<EventRun>, Vec<Snapshot>) {
        self.runs.extend(self.run);
        (self.runs, self.snapshots)
    }

    /// Consumes an item from the Rust client's watch, which resumes automatically.
    pub fn take_item(&mut self, item: &Item) {
        match item {
            Item::InitialStateBegin { line, .. }
            | Item::InitialStateEnd { line, .. }
            | Item::Bookmark { line, .. } => self.take(Line::parse(line)),
            Item::Listed(event) | Item::Changed(event) => {
                let Line::Event(parsed) = Line::parse(&event.line) else {
                    panic!("not an event: {event:?}")
                };
                self.take(Line::Event(Event { more: event.more, ..parsed }));
            }
            Item::Compacted { restart_from, .. } => {
                self.take(Line::Compacted { restart_from: restart_from.0 });
            }
            Item::Interrupted { .. } => self.snapshot = None,
            Item::AccessChanged | Item::AckRequested { .. } | Item::Resumed { .. } => {}
        }
    }

    pub fn take(&mut self, line: Line) {
        assert!(!self.over, "S10: {}: {line:?} after the end", self.who);
        match line {
            Line::InitialStateBegin(revision) => {
                assert!(self.run.is_none(), "S10: {}: unexpected initial state", self.who);
                self.compacted = false;
                let who = self.who.clone();
                let interest = self.interest.clone();
                self.snapshot = Some(Snapshot { who, interest, revision, events: Vec::new() });
            }
            Line::InitialStateEnd(revision) => self.end_snapshot(revision),
            Line::Event(event) => match &mut self.snapshot {
                Some(snapshot) => {
                    let newest = snapshot.revision;
                    assert!(
                        event.revision <= newest,
                        "S10: {event:?} in an initial state of revision {newest}"
                    );
                    snapshot.events.push(event.object);
                }
                None => self.change(event),
            },
            Line::Bookmark(revision) => self.mark("bookmark", revision),
            Line::Lagging(revision) => self.end("lagging", revision),
            Line::Bye(revision) => self.end("bye", revision),
            Line::Forbidden => self.over = true,
            Line::Compacted { restart_from } => {
                self.assert_no_partial_revision("compacted");
                self.compacted = true;
                if let Some(run) = self.run.take() {
                    let EventRun { who, upto, .. } = &run;
                    assert!(restart_from >= *upto, "S10: {who} went back: {restart_from} < {upto}");
                    self.runs.push(run);
                }
            }
        }
    }

    fn end_snapshot(&mut self, revision: u64) {
        let snapshot = self.snapshot.take();
        let snapshot = snapshot
            .unwrap_or_else(|| panic!("{}: end of an initial state that never began", self.who));
        assert_eq!(snapshot.revision, revision, "an initial state has one revision");
        self.snapshots.push(snapshot);
        self.run = Some(self.run_after(revision));
    }

    fn change(&mut self, event: Event) {
        let Event { revision, more, object } = event;
        let who = &self.who;
        let run = self
            .run
            .as_mut()
            .unwrap_or_else(|| panic!("S10: {who}: {object} before the initial state"));
        let upto = run.upto;
        assert!(revision > upto, "S10: {who}: revision {upto} was complete before {object}");
        assert!(run.interest.wants(&object), "S10: {who}: the filter excludes {object}");
        if let Some(partial) = self.partial.first() {
            assert_eq!(
                partial["revision"], revision,
                "S10: {who}: {object} within the revision of {partial}"
            );
        }
        self.partial.push(object);
        if !more {
            run.revisions.insert(revision, std::mem::take(&mut self.partial));
            run.upto = revision;
        }
    }

    fn mark(&mut self, what: &str, revision: u64) {
        self.assert_no_partial_revision(what);
        let who = &self.who;
        let run = self
            .run
            .as_mut()
            .unwrap_or_else(|| panic!("S10: {who}: {what} before the initial state"));
        let upto = run.upto;
        assert!(
            revision >= upto,
            "S10: {who}: revision {upto} was complete before {what} {revision}"
        );
        run.upto = revision;
    }

    fn end(&mut self, what: &str, revision: u64) {
        self.over = true;
        // A watch cannot resume from the middle of an initial state. So if the stream ends there,
        // discard the partial state and ignore the revision.
        if self.snapshot.take().is_none() {
            self.mark(what, revision);
        }
    }

    fn assert_no_partial_revision(&self, what: &str) {
        let who = &self.who;
        let partial = &self.partial;
        assert!(partial.is_empty(), "S10: {who}: {what} within a revision: {partial:?}");
    }
}
