//! Fixed seeds of the fuzzer: those that have found bugs. `.ci/run` adds more.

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
    passes(50);
}

#[test]
fn a_disk_that_is_replaced_while_the_voters_change_removes_no_other_node() {
    passes(187);
}

#[test]
fn a_joining_node_asks_again_if_the_leader_fails_before_it_has_committed_the_admission() {
    passes(1019);
}
