//! Runs tests inside a simulation, and reports their failures.

use crate::{Run, run};

/// The default seed for all tests. `ROSTER_TEST_SEED` overrides it.
const SEED: u64 = 1;

/// Turns an `async fn` into a test that runs in a simulation. Use it as `#[apply(simulated)]`.
#[macro_export]
macro_rules! simulated {
    ($(#[$attribute:meta])* async fn $name:ident() $body:block) => {
        $(#[$attribute])*
        #[test]
        fn $name() {
            $crate::run_scenario(env!("CARGO_CRATE_NAME"), stringify!($name), || async $body);
        }
    };
}

/// Returns the seed from the `ROSTER_TEST_SEED` environment variable, if it is set.
pub fn given_seed() -> Option<u64> {
    let value = std::env::var("ROSTER_TEST_SEED").ok()?;
    Some(value.parse().unwrap_or_else(|e| panic!("ROSTER_TEST_SEED is not a number: {e}")))
}

/// Runs the body of a `simulated` test, and panics if it fails. `suite` is the name of the test
/// binary, and `name` is the name of the test.
pub fn run_scenario<F: Future<Output = ()> + 'static>(
    suite: &str,
    name: &str,
    test: impl FnOnce() -> F + Send,
) {
    let seed = given_seed().unwrap_or(SEED);
    let command = if suite == "scenarios" { "xtask long-tests" } else { "test --workspace" };
    let replay = format!("ROSTER_TEST_SEED={seed} cargo {command} {name}");
    if let Some(report) = run(seed, test).report(&replay) {
        panic!("{report}");
    }
}

impl Run {
    /// Returns a failure report, or `None` if the run passed. `replay` is the command that
    /// reproduces the run, and is included in the report.
    pub fn report(&self, replay: &str) -> Option<String> {
        let failure = self.failure.as_ref()?;
        let events = self.trace.about(failure);
        Some(format!("{events}\n\nFailed after {:?}: {failure}\nReplay: {replay}", self.lasted))
    }
}
