//! Tracks the order of a watch's events and the position of the watch. This module does no I/O and
//! does not read the clock.
//!
//! The position is the last revision that was delivered completely. The events of the next revision
//! are buffered until all of them have arrived, and are then delivered together. After a broken
//! connection, the watch can therefore resume from its position without losing an event,
//! duplicating an event, or delivering only part of a revision.

use std::collections::VecDeque;

use roster_types::names::Revision;

use crate::event::{Event, Message};
use crate::watch::Item;

/// Maximum size of the buffered events of one revision, in bytes on the wire. That is enough for
/// the events of some 150,000 instances. A revision can still exceed it, because deleting an app
/// deletes all of its instances in one revision.
const BUFFERED_BYTES_MAX: usize = 64 * 1024 * 1024;

/// The action that the watch takes after a message.
#[derive(Debug)]
pub(super) enum Next {
    /// Keep reading.
    Continue,
    /// Keep reading. The stream is making progress: it has just delivered the last event of a
    /// revision, the end of the initial state, or a bookmark.
    Complete,
    /// Keep reading. The node has delivered all changes up to this revision, and asks the client to
    /// acknowledge them. A request to drain an instance (take it out of service) is waiting for the
    /// acknowledgement.
    AckRequest(Revision),
    /// The node is closing the stream because this client reads too slowly.
    Lagging(String),
    /// The node is closing the stream because it is shutting down.
    Bye(String),
    /// The node has compacted the changes that the watch needs next.
    Compacted { restart_from: Revision, detail: String, line: Box<str> },
    /// The node is closing the stream because the token was revoked or lost its grant.
    Forbidden(String),
}

/// A message that the watch cannot accept.
#[derive(Debug)]
pub(super) enum Rejected {
    /// The message is out of order, so the stream cannot be trusted any more.
    OutOfOrder(String),
    /// The events of one revision are too large to buffer. Any other node would send the same
    /// events, so the watch can continue only by starting over with the initial state.
    TooLarge { revision: Revision, bytes_max: usize },
}

#[derive(Debug)]
pub(super) struct WatchState {
    /// The last revision that was delivered completely; `None` while the watch waits for a complete
    /// initial state.
    position: Option<Revision>,
    in_initial_state: bool,
    buffered: Vec<Event>,
    buffered_bytes: usize,
}

impl WatchState {
    /// Creates the state for a watch that starts after revision `from`. If `from` is `None`, the
    /// watch first receives the initial state.
    pub fn new(from: Option<Revision>) -> Self {
        Self { position: from, in_initial_state: false, buffered: Vec::new(), buffered_bytes: 0 }
    }

    /// Returns the revision after which the watch should resume. Returns `None` if the watch must
    /// first receive the initial state.
    pub fn position(&self) -> Option<Revision> {
        self.position
    }

    /// Drops buffered events after the stream broke. The next stream sends them again.
    pub fn broken(&mut self) {
        self.in_initial_state = false;
        self.clear_buffer();
    }

    /// Forgets the resume position, so that the watch starts over with the initial state.
    pub fn start_over(&mut self) {
        self.broken();
        self.position = None;
    }

    /// Processes a message and appends to `out` the items that are ready for delivery.
    pub fn take(&mut self, message: Message, out: &mut VecDeque<Item>) -> Result<Next, Rejected> {
        match message {
            Message::InitialStateBegin { revision, line } => {
                self.start_over();
                self.in_initial_state = true;
                out.push_back(Item::InitialStateBegin { revision, line });
                Ok(Next::Continue)
            }
            Message::InitialStateEnd { revision, began_after, line } if self.in_initial_state => {
                self.in_initial_state = false;
                self.position = Some(revision);
                out.push_back(Item::InitialStateEnd { revision, began_after, line });
                Ok(Next::Complete)
            }
            Message::InitialStateEnd { revision, .. } => Err(Rejected::OutOfOrder(format!(
                "received the end of the initial state (revision {revision}) without its start"
            ))),
            Message::Change(event) if self.in_initial_state => {
                out.push_back(Item::Listed(*event));
                Ok(Next::Continue)
            }
            Message::Change(event) => self.change(*event, out),
            Message::Bookmark { revision, line } => self.bookmark(revision, line, out),
            Message::AckRequest { revision } => Ok(Next::AckRequest(revision)),
            Message::Lagging { revision, detail } => {
                self.stop(revision);
                Ok(Next::Lagging(detail))
            }
            Message::Bye { revision, detail } => {
                self.stop(revision);
                Ok(Next::Bye(detail))
            }
            Message::Compacted { restart_from, detail, line } => {
                self.broken();
                Ok(Next::Compacted { restart_from, detail, line })
            }
            // `position` stays as it is: unlike `bye` and `lagging`, a `forbidden` message does not
            // guarantee that all changes up to its revision were sent.
            Message::Forbidden { detail } => Ok(Next::Forbidden(detail)),
            Message::Unknown => Ok(Next::Continue),
        }
    }

    fn change(&mut self, event: Event, out: &mut VecDeque<Item>) -> Result<Next, Rejected> {
        let revision = event.revision;
        match self.position {
            None => {
                return Err(Rejected::OutOfOrder(format!(
                    "received a change at revision {revision} before the initial state"
                )));
            }
            // Delivered already.
            Some(position) if revision <= position => return Ok(Next::Continue),
            Some(_) => {}
        }
        match self.buffered.last().map(|buffered| buffered.revision) {
            Some(buffered) if buffered > revision => {
                return Err(Rejected::OutOfOrder(format!("revision {revision} after {buffered}")));
            }
            // Events of a revision are contiguous, so an event of a later revision shows that the
            // buffered revision is complete.
            Some(buffered) if buffered < revision => self.release(out),
            Some(_) | None => {}
        }
        self.buffer(event)?;
        match self.buffered.last() {
            Some(last) if last.more => Ok(Next::Continue),
            Some(_) | None => {
                self.release(out);
                Ok(Next::Complete)
            }
        }
    }

    fn buffer(&mut self, event: Event) -> Result<(), Rejected> {
        self.buffered_bytes += event.line.len();
        if self.buffered_bytes > BUFFERED_BYTES_MAX {
            return Err(Rejected::TooLarge {
                revision: event.revision,
                bytes_max: BUFFERED_BYTES_MAX,
            });
        }
        self.buffered.push(event);
        Ok(())
    }

    fn release(&mut self, out: &mut VecDeque<Item>) {
        let Some(last) = self.buffered.last_mut() else { return };
        last.view.more = false;
        self.position = Some(last.revision);
        out.extend(self.buffered.drain(..).map(Item::Changed));
        self.clear_buffer();
    }

    /// Empties the buffer. Also frees its memory, so that a rare large revision does not keep it
    /// allocated.
    fn clear_buffer(&mut self) {
        self.buffered = Vec::new();
        self.buffered_bytes = 0;
    }

    fn bookmark(
        &mut self,
        revision: Revision,
        line: Box<str>,
        out: &mut VecDeque<Item>,
    ) -> Result<Next, Rejected> {
        let Some(position) = self.position else {
            return Err(Rejected::OutOfOrder(format!(
                "received a bookmark at revision {revision} before the end of the initial state"
            )));
        };
        if revision < position {
            return Ok(Next::Continue);
        }
        match self.buffered.last().map(|buffered| buffered.revision) {
            Some(buffered) if buffered > revision => return Ok(Next::Continue),
            Some(_) => self.release(out),
            None => {}
        }
        self.position = Some(revision);
        out.push_back(Item::Bookmark { revision, line });
        Ok(Next::Complete)
    }

    /// Handles a node's message that it is closing the stream. Normally, the watch's position
    /// advances to the `revision` in that message. The position stays unchanged if the watch is
    /// partway through a revision or the initial state, because advancing it could skip changes.
    fn stop(&mut self, revision: Revision) {
        if self.buffered.is_empty() && !self.in_initial_state {
            self.position = self.position.map(|position| position.max(revision));
        }
        self.broken();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(revision: u64, id: &str, more: bool) -> Message {
        let line = format!(
            r#"{{"event":"put","kind":"instance","revision":{revision},"app":"a","id":"{id}","more":{more}}}"#
        );
        Message::parse(line).expect("a change")
    }

    fn message(line: &str) -> Message {
        Message::parse(line.into()).expect("a message")
    }

    /// Processes the messages and returns the delivered items as strings.
    fn play(state: &mut WatchState, messages: Vec<Message>) -> Vec<String> {
        let mut out = VecDeque::new();
        for message in messages {
            state.take(message, &mut out).expect("in order");
        }
        out.iter().map(describe).collect()
    }

    fn describe(item: &Item) -> String {
        match item {
            Item::InitialStateBegin { revision, .. } => format!("begin {revision}"),
            Item::Listed(event) => format!("listed {} {}", event.revision, event.id),
            Item::InitialStateEnd { revision, .. } => format!("end {revision}"),
            Item::Changed(event) => format!("{} {} {}", event.revision, event.id, event.more),
            Item::Bookmark { revision, .. } => format!("bookmark {revision}"),
            Item::Compacted { .. }
            | Item::Interrupted { .. }
            | Item::AccessChanged
            | Item::Resumed { .. }
            | Item::AckRequested { .. } => {
                unreachable!("only a connection produces these items")
            }
        }
    }

    #[test]
    fn a_revision_is_buffered_until_its_last_event() {
        let mut state = WatchState::new(Some(Revision(4)));
        let half = vec![change(5, "x", true), change(5, "y", true)];
        assert!(play(&mut state, half).is_empty());
        assert_eq!(state.position(), Some(Revision(4)));
        let all = play(&mut state, vec![change(5, "z", false)]);
        assert_eq!(all, ["5 x true", "5 y true", "5 z false"]);
        assert_eq!(state.position(), Some(Revision(5)));
    }

    #[test]
    fn a_revision_interrupted_by_a_broken_stream_is_delivered_once() {
        let mut state = WatchState::new(Some(Revision(4)));
        assert!(play(&mut state, vec![change(5, "x", true)]).is_empty());
        state.broken();
        let again = play(&mut state, vec![change(5, "x", true), change(5, "y", false)]);
        assert_eq!(again, ["5 x true", "5 y false"]);
    }

    #[test]
    fn delivered_events_are_not_delivered_again() {
        let mut state = WatchState::new(Some(Revision(4)));
        let twice = vec![change(5, "x", false), change(5, "x", false), change(6, "y", false)];
        assert_eq!(play(&mut state, twice), ["5 x false", "6 y false"]);
    }

    #[test]
    fn a_later_revision_or_a_bookmark_completes_the_buffered_one() {
        let mut state = WatchState::new(Some(Revision(4)));
        let first = play(&mut state, vec![change(5, "x", true), change(6, "y", true)]);
        assert_eq!(first, ["5 x false"]);
        let bookmark = message(r#"{"event":"bookmark","revision":9}"#);
        assert_eq!(play(&mut state, vec![bookmark]), ["6 y false", "bookmark 9"]);
        assert_eq!(state.position(), Some(Revision(9)));
    }

    #[test]
    fn an_initial_state_moves_the_position_only_when_complete() {
        let mut state = WatchState::new(None);
        let begin = r#"{"event":"initial-state-begin","revision":9}"#;
        let out = play(&mut state, vec![message(begin), change(7, "x", false)]);
        assert_eq!(out, ["begin 9", "listed 7 x"]);
        state.take(message(r#"{"event":"bye","revision":9}"#), &mut VecDeque::new()).expect("");
        assert_eq!(state.position(), None);
        let end = message(r#"{"event":"initial-state-end","revision":9,"began_after":0}"#);
        play(&mut state, vec![message(begin), end]);
        assert_eq!(state.position(), Some(Revision(9)));
    }

    #[test]
    fn a_closed_stream_moves_the_position_unless_a_revision_is_incomplete() {
        let lagging = || message(r#"{"event":"lagging","revision":8}"#);
        let mut state = WatchState::new(Some(Revision(4)));
        play(&mut state, vec![lagging()]);
        assert_eq!(state.position(), Some(Revision(8)));
        let mut state = WatchState::new(Some(Revision(4)));
        play(&mut state, vec![change(8, "x", true), lagging()]);
        assert_eq!(state.position(), Some(Revision(4)));
    }

    #[test]
    fn an_out_of_order_revision_is_an_error() {
        let mut state = WatchState::new(Some(Revision(4)));
        play(&mut state, vec![change(8, "x", true)]);
        let error_of = |state: &mut WatchState| {
            let back = state.take(change(7, "y", false), &mut VecDeque::new());
            match back.expect_err("out of order") {
                Rejected::OutOfOrder(why) => why,
                Rejected::TooLarge { .. } => unreachable!("it is small"),
            }
        };
        assert!(error_of(&mut state).contains("revision 7 after 8"));
        assert!(error_of(&mut WatchState::new(None)).contains("before the initial state"));
    }
}
