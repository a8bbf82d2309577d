//! Tests of the fuzzer itself; `.ci/run` runs more seeds. Any code change alters what a seed does,
//! so each bug that the fuzzer finds gets a scenario as its regression test.

use cluster_tests::fuzzer::{Case, run};
use simulator::Trace;

fn passes(case: &Case) -> Trace {
    let outcome = run(case);
    if let Some(report) = outcome.report(case) {
        panic!("{report}");
    }
    outcome.run.trace
}

#[test]
fn a_seed_gives_the_same_trace_each_time() {
    let case = Case { seed: 3, without: ["round4", "round5", "round6"].map(String::from).into() };
    assert_eq!(passes(&case).difference(&passes(&case)), None);
}
