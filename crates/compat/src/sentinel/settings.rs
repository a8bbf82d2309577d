//! Settings that mirror those of Sentinel's dashboard.

/// Default TTL for instances that are registered by a Sentinel heartbeat. It equals the default of
/// `unhealthyMachineMillis` in Sentinel's dashboard. The TTL spans several heartbeat intervals,
/// because Sentinel clients never retry a failed heartbeat.
const SENTINEL_TTL_MS: u64 = 60_000;

/// Settings for the endpoints that emulate Sentinel's dashboard. "Machine" is Sentinel's term for
/// an instance.
///
/// All values are in milliseconds. Only `ttl_ms` controls when a machine without heartbeats is
/// removed. The other settings affect only how machines and apps are reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SentinelSettings {
    /// Time without a heartbeat after which a machine is reported as unhealthy. Sentinel's name:
    /// `sentinel.dashboard.unhealthyMachineMillis`.
    unhealthy_machine_ms: u64,
    /// Time without a heartbeat after which a machine is reported as dead; 0 means never.
    /// Sentinel's name: `sentinel.dashboard.autoRemoveMachineMillis`.
    auto_remove_machine_ms: u64,
    /// An app is marked as hidden if none of its Sentinel clients has sent a heartbeat for this
    /// long. If the value is 0, apps are never hidden. Sentinel calls this setting
    /// `sentinel.dashboard.app.hideAppNoMachineMillis`.
    hide_app_no_machine_ms: u64,
    /// An app is marked as dead if none of its Sentinel clients has sent a heartbeat for this long.
    /// If the value is 0, apps are never marked as dead. Sentinel calls this setting
    /// `sentinel.dashboard.removeAppNoMachineMillis`.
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
    /// Creates the settings, normalizing the values as Sentinel's dashboard does. A value of 0
    /// selects the setting's default. Any other value below the setting's minimum is raised to that
    /// minimum.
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

    /// Returns true if Sentinel's dashboard would show an app. `newest_ago_ms` is the time since
    /// the most recent heartbeat from any of the app's machines, or `None` if the app has no
    /// machines.
    pub fn app_shown(&self, newest_ago_ms: Option<u64>) -> bool {
        self.app_rule(newest_ago_ms, self.hide_app_no_machine_ms)
    }

    pub fn app_dead(&self, newest_ago_ms: Option<u64>) -> bool {
        !self.app_rule(newest_ago_ms, self.remove_app_no_machine_ms)
    }

    /// Returns true if an app counts as active, which means that at least one of its machines is
    /// healthy or has sent a heartbeat within `threshold_ms`. If `threshold_ms` is 0, every app
    /// that has a machine is active.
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
