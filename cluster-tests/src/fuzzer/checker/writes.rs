//! The checks of the way of a write: it is passed on only while its client waits (S19), and takes
//! effect no more often than it was sent (S1).

use std::time::Duration;

use roster_registry::command::EncodedCommand;
use simulator::now;

use super::{Checker, Seen, translate};

/// The time in which a running node notices that a connection is closed.
const NOTICED_WITHIN: Duration = Duration::from_millis(5);

/// The longest time from a node to the leader's log (docs/reference/http-api.md), with a margin for large calls.
const APPENDED_WITHIN: Duration = Duration::from_millis(600);

/// All requests for one write.
#[derive(Debug, Default)]
pub(super) struct Sent {
    /// The number of those that may have an effect.
    allowed: usize,
    /// The revisions of their effects.
    effects: Vec<u64>,
    /// The invariant and the reason for which the last one must have none.
    why_not: Option<&'static str>,
    passed_on: Option<Duration>,
    given_up: Option<Duration>,
}

impl Sent {
    fn check(&self, name: &str) {
        let Self { allowed, effects, why_not, .. } = self;
        assert!(
            effects.len() <= *allowed,
            "{}, but the write {name} takes effect at {effects:?}",
            why_not.unwrap_or("S1: a request has at most one effect")
        );
    }
}

/// Each of these takes the name of a write.
impl Checker {
    /// Records that a client is about to send a write.
    pub fn sends(&self, name: &str) {
        let mut seen = self.0.lock();
        let sent = seen.sent.entry(name.into()).or_default();
        (sent.allowed, sent.why_not) = (sent.allowed + 1, None);
    }

    /// Records that one request for a write must have no effect.
    pub fn must_not_be_applied(&self, name: &str, why: &'static str) {
        let mut seen = self.0.lock();
        let sent = seen.sent.get_mut(name).expect("it was sent");
        (sent.allowed, sent.why_not) = (sent.allowed - 1, Some(why));
        sent.check(name);
    }

    /// Records that a client has closed the connection of a write, and that no fault holds that up.
    pub fn gave_up(&self, name: &str) {
        self.0.lock().sent.get_mut(name).expect("it was sent").given_up = Some(now());
    }

    /// Records that paused nodes go on, and have yet to look at their connections.
    pub fn resumed(&self) {
        self.0.lock().resumed = now();
    }
}

impl Seen {
    fn sent_as(&mut self, command: &EncodedCommand) -> Option<(String, &mut Sent)> {
        let name = translate::write(&command.decode().expect("it is readable")).name();
        self.sent.get_mut(&name).map(|sent| (name, sent))
    }

    pub(super) fn passes_on(&mut self, command: &EncodedCommand) {
        let resumed = self.resumed;
        let Some((name, sent)) = self.sent_as(command) else { return };
        sent.passed_on = Some(now());
        let is_late = sent.given_up.is_some_and(|it| now() > it.max(resumed) + NOTICED_WITHIN);
        assert!(!is_late, "S19: the write {name} is passed on after its client has gone: {sent:?}");
    }

    pub(super) fn appends(&mut self, command: &EncodedCommand) {
        let Some((name, sent)) = self.sent_as(command) else { return };
        let is_late = sent.passed_on.is_some_and(|it| now() > it + APPENDED_WITHIN);
        assert!(
            !is_late,
            "S19: the write {name} is appended long after it was passed on: {sent:?}"
        );
    }

    pub(super) fn count_effect(&mut self, name: &str, revision: u64) {
        if let Some(sent) = self.sent.get_mut(name) {
            sent.effects.push(revision);
            sent.check(name);
        }
    }
}
