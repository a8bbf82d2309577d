//! The settings of the DNS server.

use std::time::Duration;

pub(crate) const DEFAULT_ZONE: &str = "roster";

/// The settings of the agent's DNS server.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The domain, such as `roster` or `consul`.
    pub zone: String,
    /// The apps to expose, each given as a name or as a prefix followed by `*`. DNS has no
    /// authentication, so anyone who can reach the port can see these apps.
    pub apps: Vec<String>,
    /// The TTL of an app's records, rounded down to whole seconds.
    pub ttl: Duration,
    /// Whether to set the truncation flag on oversized UDP responses, so that resolvers retry over
    /// TCP.
    pub truncates: bool,
}

impl Settings {
    /// Returns the default settings for exposing `apps`.
    pub fn of(apps: Vec<String>) -> Self {
        Self { zone: DEFAULT_ZONE.into(), apps, ttl: Duration::ZERO, truncates: true }
    }

    /// Returns whether `name` matches one of the exposed apps, using `equals` to compare strings.
    pub(super) fn shows(&self, name: &str, equals: fn(&str, &str) -> bool) -> bool {
        matches_any(&self.apps, name, equals)
    }
}

/// Returns whether `name` matches one of the patterns, each a name or a prefix followed by `*`.
pub(crate) fn matches_any(patterns: &[String], name: &str, equals: fn(&str, &str) -> bool) -> bool {
    patterns.iter().any(|pattern| match pattern.strip_suffix('*') {
        Some(prefix) => name.get(..prefix.len()).is_some_and(|it| equals(it, prefix)),
        None => equals(name, pattern),
    })
}
