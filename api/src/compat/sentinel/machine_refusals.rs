//! Counts and logs refused heartbeats from Sentinel's transports, the client libraries that report
//! machines to Sentinel's dashboard. A refusal has HTTP status 200, which a transport treats as
//! success. So only this node's log and metrics show why a machine is missing.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use smol_str::SmolStr;

/// Time after which a refused heartbeat is logged again for the same Sentinel client and reason.
const LOGGED_EVERY: Duration = Duration::from_secs(60 * 60);

/// Maximum number of logged refusals that are remembered to suppress duplicate log lines. At the
/// limit, new refusals are counted but not logged until older entries expire after
/// [`LOGGED_EVERY`].
const LOGGED_MAX: usize = 1_000;

/// The reason why the heartbeat of a Sentinel client (a "machine") was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum MachineRefusal {
    InvalidApp,
    /// The Sentinel client sent a host name, or some other text that is not an IP address.
    InvalidIp,
    InvalidPort,
    /// The Sentinel client sent port -1, because it has not yet opened the port on which it takes
    /// commands from dashboards.
    PortNotSet,
    TooLong,
    /// A value that should be a number is not one.
    NotANumber,
}

const ALL: [MachineRefusal; 6] = [
    MachineRefusal::InvalidApp,
    MachineRefusal::InvalidIp,
    MachineRefusal::InvalidPort,
    MachineRefusal::PortNotSet,
    MachineRefusal::TooLong,
    MachineRefusal::NotANumber,
];

impl MachineRefusal {
    /// The value of the label `reason` in metrics.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::InvalidApp => "invalid-app",
            Self::InvalidIp => "invalid-ip",
            Self::InvalidPort => "invalid-port",
            Self::PortNotSet => "port-not-set",
            Self::TooLong => "too-long",
            Self::NotANumber => "not-a-number",
        }
    }

    /// Returns advice for the log on how to fix the Sentinel client's configuration.
    fn remedy(self) -> &'static str {
        match self {
            Self::InvalidApp => "set csp.sentinel.app.name to 1 to 256 printable characters",
            Self::InvalidIp => "set csp.sentinel.heartbeat.client.ip to its IP address",
            Self::InvalidPort | Self::NotANumber => {
                "check csp.sentinel.api.port, and which program sends this"
            }
            Self::PortNotSet => "its command port is not open yet; check csp.sentinel.api.port",
            Self::TooLong => "shorten its host name or version",
        }
    }
}

/// Counts refused heartbeats of Sentinel clients by reason. Logs each reason at most once per
/// client and hour.
#[derive(Default)]
pub(crate) struct MachineRefusals {
    counts: [AtomicU64; ALL.len()],
    logged: Mutex<HashMap<(MachineRefusal, SmolStr), Instant>>,
}

impl MachineRefusals {
    /// Returns each reason with its count.
    pub fn counts(&self) -> impl Iterator<Item = (MachineRefusal, u64)> + '_ {
        ALL.into_iter().zip(self.counts.iter().map(|count| count.load(Ordering::Relaxed)))
    }

    /// Counts a refusal. Also logs it, unless the same reason was recently logged for `machine`,
    /// the Sentinel client that sent the heartbeat.
    pub fn record(&self, why: MachineRefusal, machine: SmolStr, detail: &str) {
        self.counts[why as usize].fetch_add(1, Ordering::Relaxed);
        if self.should_log(why, &machine, Instant::now()) {
            let (reason, remedy) = (why.as_str(), why.remedy());
            // Truncate `detail`, which may quote a value of any length from the client.
            let detail = format!("{detail:.200}");
            tracing::warn!(reason, machine = %machine, "Sentinel heartbeat refused: {detail:?}; {remedy}");
        }
    }

    fn should_log(&self, why: MachineRefusal, machine: &SmolStr, now: Instant) -> bool {
        let mut logged = self.logged.lock();
        let key = (why, machine.clone());
        let is_recent = |at: &Instant| now.saturating_duration_since(*at) < LOGGED_EVERY;
        if logged.get(&key).is_some_and(is_recent) {
            return false;
        }
        if logged.len() >= LOGGED_MAX {
            logged.retain(|_, at| is_recent(at));
        }
        let has_room = logged.len() < LOGGED_MAX;
        if has_room {
            logged.insert(key, now);
        }
        has_room
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_is_logged_once_per_cause_machine_and_hour() {
        let (refusals, now) = (MachineRefusals::default(), Instant::now());
        let logs = |why, machine: &str, minutes: u64| {
            refusals.should_log(why, &machine.into(), now + Duration::from_secs(minutes * 60))
        };
        assert!(logs(MachineRefusal::InvalidIp, "a", 0));
        assert!(!logs(MachineRefusal::InvalidIp, "a", 59));
        assert!(logs(MachineRefusal::InvalidPort, "a", 59));
        assert!(logs(MachineRefusal::InvalidIp, "b", 59));
        assert!(logs(MachineRefusal::InvalidIp, "a", 60));
        for machine in 0..2 * LOGGED_MAX {
            logs(MachineRefusal::InvalidIp, &machine.to_string(), 61);
        }
        assert_eq!(refusals.logged.lock().len(), LOGGED_MAX);
        assert!(!logs(MachineRefusal::InvalidIp, "one more", 62));
        assert!(logs(MachineRefusal::InvalidIp, "one more", 122));
    }

    #[test]
    fn counts_are_in_the_order_of_the_reasons() {
        let refusals = MachineRefusals::default();
        for (times, why) in ALL.into_iter().enumerate() {
            (0..times).for_each(|_| refusals.record(why, "a".into(), ""));
        }
        let counts: Vec<_> = refusals.counts().collect();
        assert_eq!(counts, ALL.into_iter().zip(0..).collect::<Vec<_>>());
    }
}
