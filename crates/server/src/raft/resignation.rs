//! The record of a leader's resignation.
//!
//! openraft has no call that makes a leader step down, and a leadership transfer needs the very
//! links that may be failing. So a leader resigns by sending no Raft messages for a while. Its lease
//! expires, and the other nodes hold an ordinary election. If they cannot elect anybody, the old
//! leader is still in office when it resumes.

use std::time::Duration;

use parking_lot::Mutex;
use roster_api::registry::Alarm;
use tokio::time::Instant;

/// Maximum time for which a node that has resigned because of its links lets the other nodes win
/// elections.
const DEFERS_FOR: Duration = Duration::from_secs(60);

/// How long the `leader-resigned` alarm lasts. The fault may be invisible while the node is a
/// follower, so the alarm cannot end together with it.
const ALARM_LASTS: Duration = Duration::from_mins(15);

/// This node's latest resignation as the leader.
#[derive(Debug, Default)]
pub struct Resignation(Mutex<Option<Resigned>>);

#[derive(Debug)]
struct Resigned {
    term: u64,
    at: Instant,
    silence: Duration,
    alarm: Option<Alarm>,
    defers: bool,
}

impl Resignation {
    /// Stops this node's Raft messages of `term` for the duration of `silence`.
    ///
    /// `alarm` describes the fault if the node could otherwise be elected again despite that fault.
    /// A node that has lost its majority cannot, and passes `None`.
    pub fn resign(&self, term: u64, silence: Duration, alarm: Option<Alarm>) {
        let defers = alarm.is_some();
        *self.0.lock() = Some(Resigned { term, at: Instant::now(), silence, alarm, defers });
    }

    /// Returns whether this node must not send Raft messages of `term` now.
    pub fn is_silent(&self, term: u64) -> bool {
        self.0.lock().as_ref().is_some_and(|it| it.term == term && it.at.elapsed() < it.silence)
    }

    /// Returns whether this node should let the other nodes win elections.
    pub fn defers_to_others(&self) -> bool {
        self.0.lock().as_ref().is_some_and(|it| it.defers && it.at.elapsed() < DEFERS_FOR)
    }

    /// Records that this node works well with another leader, so it need not defer any more.
    pub fn stop_deferring(&self) {
        self.0.lock().iter_mut().for_each(|it| it.defers = false);
    }

    /// Returns the `leader-resigned` alarm while it lasts.
    pub fn alarm(&self) -> Option<Alarm> {
        self.0.lock().as_ref().filter(|it| it.at.elapsed() < ALARM_LASTS)?.alarm.clone()
    }

    /// Forgets the resignation, because the fault has ended.
    pub fn clear(&self) {
        *self.0.lock() = None;
    }
}
