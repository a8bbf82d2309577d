//! Near before far: the rule by which callers keep to their own zone. `crates/registry/tests/vectors/zones.json` has
//! its cases, for the agent and the clients in all languages.

/// Returns whether a caller uses only the instances in its own `zone`, which is empty if it has none.
///
/// `own_zone_first` is that of the app's policy, and `up` has the zone of each instance that is `up` and
/// that the caller could use. A `suspect` does not count, since a lost zone leaves many of them.
pub fn stays_in<'a>(
    zone: &str,
    own_zone_first: Option<u16>,
    up: impl IntoIterator<Item = &'a str>,
) -> bool {
    let has_enough =
        |needed| up.into_iter().filter(|it| *it == zone).count() >= usize::from(needed);
    !zone.is_empty() && own_zone_first.is_some_and(has_enough)
}
