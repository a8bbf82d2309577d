//! Zone-aware routing: the rule that decides when a client uses only instances in its own zone. The
//! test vectors in `crates/registry/tests/vectors/zones.json` are shared by the agent and the
//! clients in all languages.

/// Returns whether a client should use only the instances in its own `zone`. Pass an empty string
/// if the client has no zone.
///
/// `own_zone_first` is the minimum number of available instances that the zone must have. It comes
/// from the app's policy.
///
/// `up` yields the zone of each available instance. An instance is available if the client can use
/// it and its state is "up". Leave out instances that have expired but have not been evicted yet,
/// because a failed zone still has many such instances.
pub fn stays_in<'a>(
    zone: &str,
    own_zone_first: Option<u16>,
    up: impl IntoIterator<Item = &'a str>,
) -> bool {
    let has_enough =
        |needed| up.into_iter().filter(|it| *it == zone).count() >= usize::from(needed);
    !zone.is_empty() && own_zone_first.is_some_and(has_enough)
}
