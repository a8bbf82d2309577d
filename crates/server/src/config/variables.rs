//! Warns about `ROSTER_…` environment variables that are not settings, since most of them are
//! typos. They are not errors, because other applications may use such names too.

use super::nearest::nearest;
use super::settings::{PREFIX, Settings, variable};

/// Roster environment variables that are not node settings. They are used by other `roster`
/// subcommands, by tests, and by the child processes that Roster runs while holding a lock or after
/// winning an election.
const OTHER_VARIABLES: [&str; 9] = [
    "ROSTER_CONFIG",
    "ROSTER_ENDPOINT",
    "ROSTER_CA_FILE",
    "ROSTER_TOKEN_FILE",
    "ROSTER_TOKEN",
    "ROSTER_LOCK_NAME",
    "ROSTER_FENCING_TOKEN",
    "ROSTER_ELECTION_NAME",
    "ROSTER_BINARY",
];

/// Prefix of the environment variables that Roster's tests use.
const TEST_PREFIX: &str = "ROSTER_TEST_";

/// Returns a warning for each `ROSTER_` variable in `names` that Roster does not know.
pub fn unknown_variables(names: impl IntoIterator<Item = String>) -> Vec<String> {
    let settings: Vec<String> = Settings::keys().iter().map(|key| variable(key)).collect();
    let is_unknown = |name: &String| {
        name.starts_with(PREFIX)
            && !settings.contains(name)
            && !OTHER_VARIABLES.contains(&name.as_str())
            && !name.starts_with(TEST_PREFIX)
            && !is_from_kubernetes(name)
    };
    let mut unknown: Vec<String> = names.into_iter().filter(is_unknown).collect();
    unknown.sort();
    unknown.iter().map(|name| warning(name, &settings)).collect()
}

fn warning(name: &str, settings: &[String]) -> String {
    // Compare the names without `ROSTER_`, which would make all of them look similar.
    let without_prefix = |name: &'static str| name.trim_start_matches(PREFIX);
    let names = settings.iter().map(|name| name.trim_start_matches(PREFIX));
    match nearest(name.trim_start_matches(PREFIX), names.chain(OTHER_VARIABLES.map(without_prefix)))
    {
        Some(near) => {
            format!("{name} is not a setting and is ignored; did you mean {PREFIX}{near}?")
        }
        None => {
            format!(
                "{name} is not a setting and is ignored; `roster serve --help` lists all settings"
            )
        }
    }
}

/// Returns whether Kubernetes sets a variable of this name. Kubernetes does so for each service in
/// the namespace: for a service called `roster`, it sets `ROSTER_SERVICE_HOST`,
/// `ROSTER_PORT_7400_TCP_ADDR` and so on.
fn is_from_kubernetes(name: &str) -> bool {
    let is_number = |suffix: &str| suffix.starts_with(|c: char| c.is_ascii_digit());
    name.ends_with("_SERVICE_HOST")
        || name.contains("_SERVICE_PORT")
        || name.ends_with("_PORT")
        || name.split_once("_PORT_").is_some_and(|(_, rest)| is_number(rest))
}

/// Returns the names of this process's environment variables that are valid UTF-8.
pub fn own_names() -> impl Iterator<Item = String> {
    std::env::vars_os().filter_map(|(name, _)| name.into_string().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn warnings(names: &[&str]) -> Vec<String> {
        unknown_variables(names.iter().map(|name| (*name).to_owned()))
    }

    #[test]
    fn an_unknown_variable_is_reported_with_the_nearest_setting() {
        let warnings = warnings(&["ROSTER_QWERTZ", "ROSTER_LISSTEN", "LISSTEN", "PATH"]);
        assert_eq!(
            warnings,
            [
                "ROSTER_LISSTEN is not a setting and is ignored; did you mean ROSTER_LISTEN?",
                "ROSTER_QWERTZ is not a setting and is ignored; `roster serve --help` lists all \
                 settings",
            ]
        );
    }

    #[test]
    fn settings_and_variables_of_other_applications_are_not_reported() {
        let settings: Vec<_> = Settings::keys().iter().map(|key| variable(key)).collect();
        assert_eq!(unknown_variables(settings), [""; 0]);
        assert_eq!(warnings(&OTHER_VARIABLES), [""; 0]);
        let of_kubernetes = [
            "ROSTER_SERVICE_HOST",
            "ROSTER_SERVICE_PORT_HTTP",
            "ROSTER_PEERS_PORT",
            "ROSTER_PORT_7400_TCP_ADDR",
            "ROSTER_TEST_SEED",
        ];
        assert_eq!(warnings(&of_kubernetes), [""; 0]);
    }
}
