//! Detects Sentinel machines whose heartbeat interval is longer than their TTL. Such a machine is
//! evicted after each heartbeat and registered again by the next one. The time between its
//! registrations therefore equals its heartbeat interval, from which this module computes a TTL
//! that is long enough. Only registrations are tracked, so ordinary heartbeats cost nothing extra.

use std::collections::HashMap;
use std::time::Duration;

use parking_lot::Mutex;
use roster_probes::limit;
use roster_registry::limits::HEARTBEATS_PER_TTL;
use roster_registry::names::InstanceKey;
use tokio::time::Instant;

/// Maximum TTL that a Sentinel client can be given automatically. A client's TTL is extended if its
/// heartbeats are too far apart for the normal TTL.
const TTL_MAX: Duration = Duration::from_secs(10 * 60);

/// Minimum time for which [`RareHeartbeats`] remembers a Sentinel client's last registration. Older
/// entries may be dropped when the table is full.
const REMEMBERED: Duration = Duration::from_secs(60 * 60);

/// Maximum number of Sentinel clients whose last registration is tracked. When the table is full,
/// new clients are not tracked until existing entries become older than [`REMEMBERED`].
const MACHINES_MAX: usize = 10_000;

/// Tracks when each Sentinel client last registered, to detect clients whose heartbeats are too far
/// apart. The table is local to this node. A Sentinel client always sends its heartbeats to the
/// same node, so that node sees all of the client's registrations.
#[derive(Default)]
pub(crate) struct RareHeartbeats(Mutex<HashMap<InstanceKey, LastRegistration>>);

struct LastRegistration {
    at: Instant,
    /// Time between the Sentinel client's last two registrations, or `None` if it has registered
    /// only once.
    interval: Option<Duration>,
}

/// A heartbeat interval that is too long for the TTL. A Sentinel client with such an interval is
/// evicted between heartbeats, and each heartbeat registers the client again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RareInterval {
    pub interval: Duration,
    /// A TTL that is long enough to keep the client registered between heartbeats, or `None` if the
    /// heartbeat interval exceeds [`TTL_MAX`].
    pub ttl: Option<Duration>,
}

impl RareHeartbeats {
    /// Records that a Sentinel client was added to the registry when its heartbeat arrived.
    ///
    /// A client whose heartbeats are too far apart expires and is added again each time. If this
    /// happens at a regular interval, returns that interval. The interval counts as regular if the
    /// last two intervals differ by less than 10 %.
    pub fn registered(&self, key: &InstanceKey, now: Instant) -> Option<RareInterval> {
        let mut machines = self.0.lock();
        if machines.len() >= limit!(MACHINES_MAX) {
            machines.retain(|_, last| now.saturating_duration_since(last.at) < REMEMBERED);
        }
        let Some(last) = machines.get_mut(key) else {
            if machines.len() < limit!(MACHINES_MAX) {
                machines.insert(key.clone(), LastRegistration { at: now, interval: None });
            }
            return None;
        };
        let interval = now.saturating_duration_since(last.at);
        let before = last.interval.replace(interval);
        last.at = now;
        let is_regular = before.is_some_and(|before| before.abs_diff(interval) < interval / 10);
        let ttl = (interval * HEARTBEATS_PER_TTL as u32).min(TTL_MAX);
        is_regular.then_some(RareInterval { interval, ttl: (interval < TTL_MAX).then_some(ttl) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_regular_interval_between_registrations_gives_a_longer_ttl() {
        let machines = RareHeartbeats::default();
        let begun = Instant::now();
        let key =
            |id: &str| InstanceKey::new("pay".parse().expect("a name"), id.parse().expect("an id"));
        let seconds = Duration::from_secs;
        let ttl = |id, at| machines.registered(&key(id), begun + seconds(at)).map(|rare| rare.ttl);
        assert_eq!(
            [0, 90, 181, 270].map(|at| ttl("a", at)),
            [None, None, Some(Some(seconds(273))), Some(Some(seconds(267)))]
        );
        // Irregular intervals, as between restarts of a process, do not lengthen the TTL.
        assert_eq!([0, 90, 300, 370].map(|at| ttl("b", at)), [None; 4]);
        assert_eq!([0, 500, 1_000].map(|at| ttl("c", at)), [None, None, Some(Some(TTL_MAX))]);
        assert_eq!([0, 700, 1_400].map(|at| ttl("d", at)), [None, None, Some(None)]);
    }

    #[test]
    fn the_number_of_remembered_machines_is_limited() {
        let machines = RareHeartbeats::default();
        let begun = Instant::now();
        let register = |number: usize, at| {
            let id = number.to_string().parse().expect("an id");
            machines.registered(&InstanceKey::new("pay".parse().expect("a name"), id), at);
        };
        (0..=MACHINES_MAX).for_each(|number| register(number, begun));
        assert_eq!(machines.0.lock().len(), MACHINES_MAX);
        register(MACHINES_MAX, begun + REMEMBERED);
        assert_eq!(machines.0.lock().len(), 1);
    }
}
