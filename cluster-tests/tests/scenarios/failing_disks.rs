//! A failed sync stops a node, at whatever moment it comes (invariant S7).

use std::any::Any;
use std::time::Duration;

use cluster_tests::history::check_leaders;
use cluster_tests::{apply, simulated};
use roster_probes::simulation::{self, Mark, Probe, Stall, marks};
use tokio::time::sleep;

use crate::three_nodes;

const STOPS_WITHIN: Duration = Duration::from_secs(20);

#[apply(simulated)]
async fn a_node_that_fails_to_store_its_vote_names_no_second_leader_for_its_term() {
    let mut cluster = three_nodes().nodes(5).start().await;
    let (leader, followers) = cluster.leader_and_followers().await;
    let late = followers[0];
    cluster.network().cut(cluster.ids().into_iter().map(|other| (late, other)));
    cluster.kill(leader);
    cluster.leader_except(&[late]).await;

    cluster.disk(late).set_failing(true);
    cluster.network().cut([]);
    let (status, log) = cluster.ends(late, STOPS_WITHIN).await;
    assert_eq!(status.code(), Some(1), "{log}");
    check_leaders(&cluster);
}

#[apply(simulated)]
async fn a_leader_whose_disk_fails_stops_even_if_a_heartbeat_is_due_first() {
    let place = marks().find(|it| it.text == "a node stood still after Raft had stopped");
    simulation::install(StandsStill(place.expect("the place is marked")));
    let mut cluster = three_nodes().set("--election-timeout", "150ms").start().await;
    let (leader, _) = cluster.leader_and_followers().await;

    cluster.disk(leader).set_failing(true);
    drop(cluster.client().at(leader).register("pay", "a", "10s").await);
    let (status, log) = cluster.ends(leader, STOPS_WITHIN).await;
    assert_eq!(status.code(), Some(1), "{log}");
}

/// Holds up each task that gets to this place, for a few of Raft's heartbeats.
struct StandsStill(Mark);

impl Probe for StandsStill {
    fn stall(&self, place: Mark) -> Option<Stall> {
        (place == self.0).then(|| Box::pin(sleep(Duration::from_millis(200))) as Stall)
    }

    fn reach(&self, _: Mark) {}

    fn limit(&self, _: &'static str) -> Option<u8> {
        None
    }

    fn observe(&self, _: &dyn Any) {}
}
