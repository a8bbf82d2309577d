//! Counts and logs rejected heartbeats from Sentinel clients. For compatibility, a rejection is
//! sent with HTTP status 200, which the client treats as success. This node's log and metrics are
//! therefore the only places that show why a client is not registered.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use roster_util::log_limiter::{LogLimiter, LogLimits};
use smol_str::SmolStr;

/// Rate limit for logging rejected heartbeats: one line per hour for each combination of Sentinel
/// client and reason.
const LOG_LIMITS: LogLimits =
    LogLimits { lines_max: 1, period: Duration::from_secs(60 * 60), keys_max: 1_000 };

/// The reason why the heartbeat of a Sentinel client (a "machine") was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum MachineRejection {
    InvalidApp,
    /// The Sentinel client sent a host name, or some other string that is not an IP address.
    InvalidIp,
    InvalidPort,
    /// The Sentinel client sent port -1, which means that it has not opened its command port yet.
    /// The command port is where it receives commands from the dashboard.
    PortNotSet,
    TooLong,
    /// A numeric parameter could not be parsed as a number.
    NotANumber,
}

const ALL: [MachineRejection; 6] = [
    MachineRejection::InvalidApp,
    MachineRejection::InvalidIp,
    MachineRejection::InvalidPort,
    MachineRejection::PortNotSet,
    MachineRejection::TooLong,
    MachineRejection::NotANumber,
];

impl MachineRejection {
    /// Returns the value to use for the `reason` label in metrics.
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

    /// Returns a hint on how to fix the Sentinel client's configuration. The hint is included in
    /// the log message.
    fn remedy(self) -> &'static str {
        match self {
            Self::InvalidApp => {
                "set csp.sentinel.app.name to a name of 1 to 256 printable characters"
            }
            Self::InvalidIp => "set csp.sentinel.heartbeat.client.ip to its IP address",
            Self::InvalidPort | Self::NotANumber => {
                "check csp.sentinel.api.port and find out which application is sending these heartbeats"
            }
            Self::PortNotSet => "its command port is not open yet; check csp.sentinel.api.port",
            Self::TooLong => "shorten its host name or version",
        }
    }
}

/// Counts rejected heartbeats from Sentinel clients by reason. For each client, each reason is
/// logged at most once per hour.
pub(crate) struct MachineRejections {
    counts: [AtomicU64; ALL.len()],
    log: LogLimiter<(MachineRejection, SmolStr)>,
}

impl Default for MachineRejections {
    fn default() -> Self {
        Self { counts: Default::default(), log: LogLimiter::new(LOG_LIMITS) }
    }
}

impl MachineRejections {
    /// Returns each reason with its count.
    pub fn counts(&self) -> impl Iterator<Item = (MachineRejection, u64)> + '_ {
        ALL.into_iter().zip(self.counts.iter().map(|count| count.load(Ordering::Relaxed)))
    }

    /// Counts a rejection. Also logs it, unless the same reason was recently logged for `machine`,
    /// the Sentinel client that sent the heartbeat.
    pub fn record(&self, why: MachineRejection, machine: SmolStr, detail: &str) {
        self.counts[why as usize].fetch_add(1, Ordering::Relaxed);
        if self.log.admit((why, machine.clone())).is_some() {
            let reason = why.as_str();
            let remedy = why.remedy();
            // Truncate `detail`, which may quote a value of any length from the client.
            let detail = format!("{detail:.200}");
            tracing::warn!(reason, machine = %machine, "Sentinel heartbeat rejected: {detail:?}; {remedy}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_rejection_is_logged_once_per_cause_machine_and_hour() {
        let rejections = MachineRejections::default();
        let would_log = |why, machine: &str| rejections.log.admit((why, machine.into())).is_some();
        rejections.record(MachineRejection::InvalidIp, "a".into(), "");
        tokio::time::advance(Duration::from_secs(59 * 60)).await;
        assert!(!would_log(MachineRejection::InvalidIp, "a"));
        assert!(would_log(MachineRejection::InvalidPort, "a"));
        assert!(would_log(MachineRejection::InvalidIp, "b"));
        tokio::time::advance(Duration::from_secs(60)).await;
        assert!(would_log(MachineRejection::InvalidIp, "a"));
    }

    #[test]
    fn counts_are_in_the_order_of_the_reasons() {
        let rejections = MachineRejections::default();
        for (times, why) in ALL.into_iter().enumerate() {
            (0..times).for_each(|_| rejections.record(why, "a".into(), ""));
        }
        let counts: Vec<_> = rejections.counts().collect();
        assert_eq!(counts, ALL.into_iter().zip(0..).collect::<Vec<_>>());
    }
}
