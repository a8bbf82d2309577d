//! Checks how nodes handle writes. A write must only be forwarded while its client is still waiting
//! (invariant S19). It must not take effect more often than it was sent (invariant S1).

use std::time::Duration;

use roster_registry::command::EncodedCommand;
use simulator::now;

use super::{Checker, Seen, translate};

/// The maximum time that a running node takes to notice a closed connection.
const NOTICED_WITHIN: Duration = Duration::from_millis(5);

/// The maximum time between a node forwarding a write and the leader appending it
/// (docs/reference/http-api.md), plus a margin for the encoding of the call.
const APPENDED_WITHIN: Duration = Duration::from_millis(520);

/// The further time for each byte of the writes that are forwarded together.
const TIME_PER_BYTE: Duration = Duration::from_micros(8);

/// Tracks all requests sent for one write.
#[derive(Debug, Default)]
pub(super) struct Sent {
    /// The maximum number of times that the write may be applied. Each request that was sent counts
    /// once, unless the cluster is required not to apply that request.
    allowed: usize,
    /// The revisions at which the write took effect.
    effects: Vec<u64>,
    /// The failure message to report if the last request takes effect. Only set if that request
    /// must have no effect. The message names the violated invariant and gives the reason.
    why_not: Option<&'static str>,
    /// The latest time at which the leader may append the write, once it has been forwarded.
    append_by: Option<Duration>,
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

/// Methods that track writes. Each identifies a write by its
/// [`name`](crate::fuzzer::model::Write::name).
impl Checker {
    /// Records that a client is about to send a write.
    pub fn sends(&self, name: &str) {
        let mut seen = self.0.lock();
        let sent = seen.sent.entry(name.into()).or_default();
        sent.allowed += 1;
        sent.why_not = None;
    }

    /// Decrements the number of times that the write `name` may be applied. Call this when an
    /// attempt to send the write has failed and is guaranteed to have no effect.
    pub fn must_not_be_applied(&self, name: &str, why: &'static str) {
        let mut seen = self.0.lock();
        let sent = seen.sent.get_mut(name).expect("it was sent");
        sent.allowed -= 1;
        sent.why_not = Some(why);
        sent.check(name);
    }

    /// Records that a client gave up on a write and closed its connection. Do not call this if an
    /// injected fault could make the node notice the closed connection late.
    pub fn gave_up(&self, name: &str) {
        self.0.lock().sent.get_mut(name).expect("it was sent").given_up = Some(now());
    }

    /// Records that paused nodes were just resumed. They may not have noticed yet that clients have
    /// disconnected.
    pub fn resumed(&self) {
        self.0.lock().resumed = now();
    }
}

impl Seen {
    fn sent_as(&mut self, command: &EncodedCommand) -> Option<(String, &mut Sent)> {
        let name = translate::write(&command.decode().expect("it is readable")).name();
        self.sent.get_mut(&name).map(|sent| (name, sent))
    }

    pub(super) fn passes_on(&mut self, commands: &[EncodedCommand]) {
        let resumed = self.resumed;
        let bytes: usize = commands.iter().map(EncodedCommand::len).sum();
        for command in commands {
            let Some((name, sent)) = self.sent_as(command) else { continue };
            sent.append_by = Some(now() + APPENDED_WITHIN + TIME_PER_BYTE * bytes as u32);
            let is_late = sent.given_up.is_some_and(|it| now() > it.max(resumed) + NOTICED_WITHIN);
            assert!(
                !is_late,
                "S19: the write {name} is forwarded after its client has left: {sent:?}"
            );
        }
    }

    pub(super) fn appends(&mut self, command: &EncodedCommand) {
        let Some((name, sent)) = self.sent_as(command) else { return };
        let is_late = sent.append_by.is_some_and(|it| now() > it);
        assert!(
            !is_late,
            "S19: the write {name} is appended long after it was forwarded: {sent:?}"
        );
    }

    pub(super) fn count_effect(&mut self, name: &str, revision: u64) {
        if let Some(sent) = self.sent.get_mut(name) {
            sent.effects.push(revision);
            sent.check(name);
        }
    }
}
