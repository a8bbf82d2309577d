//! Tests that run in a simulation, and the reports of their failures.

use crate::{Run, run};

/// The seed of all tests, unless `ROSTER_TEST_SEED` names another.
const SEED: u64 = 1;

/// Makes an `async fn` a test that runs in a simulation: `#[apply(simulated)]`.
#[macro_export]
macro_rules! simulated {
    ($(#[$attribute:meta])* async fn $name:ident() $body:block) => {
        $(#[$attribute])*
        #[test]
        fn $name() {
            $crate::run_scenario(stringify!($name), || async $body);
        }
    };
}

/// Returns the value of `ROSTER_TEST_SEED`.
pub fn given_seed() -> Option<u64> {
    let text = std::env::var("ROSTER_TEST_SEED").ok()?;
    Some(text.parse().unwrap_or_else(|e| panic!("ROSTER_TEST_SEED is not a number: {e}")))
}

/// Runs the body of a `simulated` test; panics if it fails.
pub fn run_scenario<F: Future<Output = ()> + 'static>(name: &str, test: impl FnOnce() -> F + Send) {
    let seed = given_seed().unwrap_or(SEED);
    let replay = format!("ROSTER_TEST_SEED={seed} cargo test --workspace {name}");
    if let Some(report) = run(seed, test).report(&replay) {
        panic!("{report}");
    }
}

impl Run {
    /// Describes the failure of the run, if it has failed. `replay` is the command that repeats it.
    pub fn report(&self, replay: &str) -> Option<String> {
        let failure = self.failure.as_ref()?;
        let events = self.trace.about(failure);
        Some(format!("{events}\n\nFailed after {:?}: {failure}\nReplay: {replay}", self.lasted))
    }
}
