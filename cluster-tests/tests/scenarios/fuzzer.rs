//! Fixed seeds of the fuzzer. `.ci/run` adds more. A change to the fuzzer gives a seed another course,
//! so a bug that it has found is best kept as a scenario.

use cluster_tests::fuzzer::{report, run};
use simulator::Trace;

fn passes(seed: u64) -> Trace {
    let run = run(seed);
    if let Some(report) = report(seed, &run) {
        panic!("{report}");
    }
    run.trace
}

#[test]
fn a_seed_gives_the_same_trace_each_time() {
    assert_eq!(passes(3).difference(&passes(3)), None);
}

#[test]
fn a_node_that_fails_to_store_its_vote_names_no_second_leader_for_its_term() {
    passes(16);
}

#[test]
fn a_node_that_a_late_request_removes_while_it_joins_ends() {
    passes(1258);
}

#[test]
fn a_leader_whose_disk_fails_just_as_a_heartbeat_is_due_stops() {
    passes(3047);
}
