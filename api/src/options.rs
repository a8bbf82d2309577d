//! The API's settings.

use roster_registry::limits::SENTINEL_TTL_MS;
use serde_json::{Map, Value};

use crate::http::traffic::Traffic;
use crate::subscribers::Subscribers;

/// Maximum size of a request body: twice that of a batch of 5,000 typical registrations.
const BODY_BYTES_MAX: usize = 4 * 1024 * 1024;

/// Handling of requests without a token.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Authentication {
    /// Everybody may do everything.
    #[default]
    Off,
    /// Requests without a token may do everything; requests with a token are limited to its grants.
    /// Meant as a transition while the clients of a cluster are being given tokens.
    Optional,
    /// Requests without a token only have the grants of the token `anonymous`, if there is one.
    Required,
}

/// Settings of the API, fixed at start.
#[derive(Clone, Debug)]
pub struct ApiOptions {
    pub authentication: Authentication,
    /// The names under which clients call this node, if they are known. The node then refuses
    /// requests without a token unless their `Host` is one of them, `localhost` or an IP address,
    /// because a malicious web page could send such requests through a browser (DNS rebinding).
    pub host_names: Option<Vec<String>>,
    /// Maximum size of a request body in bytes; larger ones get 413 `too-large`.
    pub body_bytes_max: usize,
    pub limits: NodeLimits,
    pub sentinel: SentinelSettings,
    /// True if the node serves clients of Eureka.
    pub eureka: bool,
    /// The version reported by `/version`.
    pub version: String,
    /// The counters of requests.
    pub traffic: Traffic,
    /// The clients that follow apps at this node.
    pub subscribers: Subscribers,
    /// The node's settings by their names, for `roster diagnose`. None of the values is secret.
    pub settings: Map<String, Value>,
    /// Returns the last lines of the node's text log (not the Raft log), oldest first.
    pub log: fn() -> Vec<String>,
}

impl Default for ApiOptions {
    fn default() -> Self {
        Self {
            authentication: Authentication::default(),
            host_names: None,
            body_bytes_max: BODY_BYTES_MAX,
            limits: NodeLimits::default(),
            sentinel: SentinelSettings::default(),
            eureka: false,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            traffic: Traffic::default(),
            subscribers: Subscribers::default(),
            settings: Map::new(),
            log: Vec::new,
        }
    }
}

/// What all clients of a node may use together. The default quotas of a token are parts of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeLimits {
    pub connections: u64,
    /// Watches, long polls and waits for locks.
    pub watches: u64,
    /// Bytes of the requests that are being served, and of the answers that are being sent.
    pub bytes_in_flight: u64,
    /// Size of the state in bytes, as counted for quotas, at which nothing more is stored.
    pub state_bytes: u64,
    /// Number of searches and long lists that run at the same time; at least 1.
    pub background_tasks: u64,
}

impl Default for NodeLimits {
    fn default() -> Self {
        Self {
            connections: 50_000,
            watches: 20_000,
            bytes_in_flight: 256 << 20,
            state_bytes: 2 << 30,
            background_tasks: 2,
        }
    }
}

/// Settings for the routes that imitate Sentinel's dashboard, where instances are called machines.
/// All are in milliseconds. Only `ttl_ms` removes silent machines; the others only affect
/// responses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SentinelSettings {
    /// Time without a heartbeat after which a machine is reported as unhealthy. Sentinel's name:
    /// `sentinel.dashboard.unhealthyMachineMillis`.
    unhealthy_machine_ms: u64,
    /// Time without a heartbeat after which a machine is reported as dead; 0 means never.
    /// Sentinel's name: `sentinel.dashboard.autoRemoveMachineMillis`.
    auto_remove_machine_ms: u64,
    /// Time without a heartbeat from any of an app's machines after which the app is reported as
    /// hidden; 0 turns this off. Sentinel's name: `sentinel.dashboard.app.hideAppNoMachineMillis`.
    hide_app_no_machine_ms: u64,
    /// Time without a heartbeat from any of an app's machines after which the app is reported as
    /// dead; 0 turns this off. Sentinel's name: `sentinel.dashboard.removeAppNoMachineMillis`.
    remove_app_no_machine_ms: u64,
    /// The TTL of machines that register through the API of Sentinel's dashboard.
    ttl_ms: u64,
}

impl Default for SentinelSettings {
    fn default() -> Self {
        Self::new(0, 0, 0, 0)
    }
}

impl SentinelSettings {
    /// Creates the settings by the rules of Sentinel's dashboard: 0 selects a setting's default,
    /// and other values below its minimum are raised to that minimum.
    pub fn new(
        unhealthy_machine_ms: i64,
        auto_remove_machine_ms: i64,
        hide_app_no_machine_ms: i64,
        remove_app_no_machine_ms: i64,
    ) -> Self {
        Self {
            unhealthy_machine_ms: setting(unhealthy_machine_ms, 60_000, 30_000),
            auto_remove_machine_ms: setting(auto_remove_machine_ms, 0, 300_000),
            hide_app_no_machine_ms: setting(hide_app_no_machine_ms, 0, 60_000),
            remove_app_no_machine_ms: setting(remove_app_no_machine_ms, 0, 120_000),
            ttl_ms: SENTINEL_TTL_MS,
        }
    }

    /// Sets the TTL of Sentinel machines.
    #[must_use]
    pub fn with_ttl(self, ttl_ms: u64) -> Self {
        Self { ttl_ms, ..self }
    }

    /// Returns the TTL of Sentinel machines.
    pub fn ttl_ms(&self) -> u64 {
        self.ttl_ms
    }

    pub fn unhealthy_ms(&self) -> u64 {
        self.unhealthy_machine_ms
    }

    /// Returns the time in milliseconds without a heartbeat after which Sentinel's dashboard would
    /// remove a machine; `None` if automatic removal is off.
    pub fn dead_ms(&self) -> Option<u64> {
        Some(self.auto_remove_machine_ms).filter(|ms| *ms > 0)
    }

    pub fn hide_app_ms(&self) -> Option<u64> {
        Some(self.hide_app_no_machine_ms).filter(|ms| *ms > 0)
    }

    pub fn remove_app_ms(&self) -> Option<u64> {
        Some(self.remove_app_no_machine_ms).filter(|ms| *ms > 0)
    }

    /// Returns true if a Sentinel machine whose last heartbeat is `ago_ms` old counts as healthy.
    pub fn healthy(&self, ago_ms: u64) -> bool {
        ago_ms < self.unhealthy_machine_ms
    }

    /// Returns true if Sentinel's dashboard would have removed a machine whose last heartbeat is
    /// `ago_ms` old.
    pub fn machine_dead(&self, ago_ms: u64) -> bool {
        self.auto_remove_machine_ms > 0 && ago_ms > self.auto_remove_machine_ms
    }

    /// Returns true if Sentinel's dashboard would show an app. `newest_ago_ms` is the age of the
    /// latest heartbeat of the app's machines, `None` if it has no machines.
    pub fn app_shown(&self, newest_ago_ms: Option<u64>) -> bool {
        self.app_rule(newest_ago_ms, self.hide_app_no_machine_ms)
    }

    pub fn app_dead(&self, newest_ago_ms: Option<u64>) -> bool {
        !self.app_rule(newest_ago_ms, self.remove_app_no_machine_ms)
    }

    /// Returns true if an app counts as active: one of its machines is healthy, or sent a heartbeat
    /// within `threshold_ms`. If `threshold_ms` is 0, every app with a machine is active.
    fn app_rule(&self, newest_ago_ms: Option<u64>, threshold_ms: u64) -> bool {
        newest_ago_ms
            .is_some_and(|ago| threshold_ms == 0 || self.healthy(ago) || ago < threshold_ms)
    }
}

fn setting(value: i64, default: u64, least: u64) -> u64 {
    match value {
        0 => default,
        value => u64::try_from(value).unwrap_or(0).max(least),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zero_means_the_default_and_low_values_are_raised_to_the_minimum() {
        let raised = SentinelSettings::new(1, -5, 59_999, 120_001);
        assert!(raised.healthy(29_999) && !raised.healthy(30_000));
        assert!(raised.machine_dead(300_001) && !raised.machine_dead(300_000));
        assert_eq!(raised.hide_app_no_machine_ms, 60_000);
        assert_eq!(raised.remove_app_no_machine_ms, 120_001);
        assert_eq!(SentinelSettings::default().unhealthy_machine_ms, 60_000);
    }

    #[test]
    fn an_app_without_machines_is_dead_and_not_shown_whatever_the_settings() {
        for settings in [SentinelSettings::default(), SentinelSettings::new(0, 0, 60_000, 120_000)]
        {
            assert!(settings.app_dead(None));
            assert!(!settings.app_shown(None));
        }
    }

    #[test]
    fn an_app_of_expired_machines_is_hidden_after_its_threshold_if_set() {
        assert!(SentinelSettings::default().app_shown(Some(1 << 40)));
        let settings = SentinelSettings::new(0, 0, 90_000, 120_000);
        assert!(settings.app_shown(Some(89_999)));
        assert!(!settings.app_shown(Some(90_000)));
        assert!(!settings.app_dead(Some(119_999)));
        assert!(settings.app_dead(Some(120_000)));
    }
}
