//! Load peaks: sessions that return after an outage, mass registrations, and sustained overload.

use std::time::Duration;

use cluster_tests::client::Client;
use cluster_tests::fleet::{Fleet, SLOT};
use cluster_tests::seed::Seed;
use cluster_tests::wait::until;
use cluster_tests::{apply, simulated};
use roster_wire::cluster::ClusterView;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::three_nodes;

/// Number of time slots per second in which the fleet counts heartbeats; see [`SLOT`].
const SECOND: usize = (1_000 / SLOT.as_millis()) as usize;

/// Number of sessions whose heartbeats the test interrupts with an outage of the cluster. Each
/// sends a heartbeat every 10 s.
const SESSIONS: usize = 1_500;
const SESSIONS_TTL: &str = "30s";
const ROUND: usize = 10 * SECOND;

/// Time for which the cluster has no majority. This is longer than a node lets a heartbeat wait for
/// a leader, so clients see their heartbeats rejected.
const OUTAGE: Duration = Duration::from_secs(6);

/// Number of concurrent registrations.
const REGISTRATIONS: usize = 1_000;

#[apply(simulated)]
async fn sessions_return_from_an_outage_without_a_thundering_herd() {
    let mut seed = Seed::from_env("sessions_return_from_an_outage");
    let cluster = three_nodes().start().await;
    let client = cluster.client();
    let mut fleet = Fleet::start(&client, SESSIONS, SESSIONS_TTL, &mut seed).await;
    wait_for_heartbeats(&fleet, SESSIONS as u64).await;
    let (_, followers) = cluster.leader_and_followers().await;

    // Start the outage by pausing both followers. The leader then has no majority and rejects
    // heartbeats, and the followers do not respond at all.
    followers.iter().for_each(|id| cluster.pause(*id));
    sleep(OUTAGE).await;
    followers.iter().for_each(|id| cluster.resume_node(*id));
    let leader = cluster.leader().await;
    let term = term(&client, leader).await;
    let returned = fleet.slot();
    // Meanwhile many other instances register.
    let registering = register_at_once(&client, &mut seed);
    wait_for_heartbeats(&fleet, 3 * SESSIONS as u64).await;
    assert_eq!(registering.await, REGISTRATIONS, "all were registered in the end");

    let calls = fleet.calls(returned..fleet.slot());
    let seconds: Vec<u64> =
        calls.as_chunks::<SECOND>().0.iter().map(|second| second.iter().sum()).collect();
    println!("heartbeats per second after the outage: {seconds:?}");
    let busiest = calls.windows(SECOND).map(|second| second.iter().sum::<u64>()).max();
    assert!(
        busiest < Some(SESSIONS as u64 / 2),
        "half of all sessions sent within one second: {calls:?}"
    );
    // The sessions' heartbeats must spread out over the heartbeat interval. If they still came in
    // bursts, most seconds would have hardly any.
    let after_a_round = &seconds[ROUND / SECOND..];
    let mean = after_a_round.iter().sum::<u64>() / after_a_round.len() as u64;
    let quiet = after_a_round.iter().filter(|calls| **calls < mean / 3).count();
    assert!(quiet * 6 <= after_a_round.len(), "heartbeats are still in step: {calls:?}");
    assert_eq!(self::term(&client, cluster.leader().await).await, term, "the leader changed again");
    assert_eq!(fleet.lost(), [""; 0], "evicted despite heartbeats");
    fleet.stop().await;
}

/// Registers all instances concurrently, with retries; returns their number.
fn register_at_once(client: &Client, seed: &mut Seed) -> impl Future<Output = usize> + use<> {
    let mut all = JoinSet::new();
    for i in 0..REGISTRATIONS {
        let client = client.clone();
        let mut seed = seed.split();
        all.spawn(async move {
            let ids = client.ids();
            loop {
                let at = client.at(ids[seed.below(ids.len())]);
                if at.register("storm", &format!("s{i}"), "10m").await.is_ok() {
                    return;
                }
                let pause = Duration::from_millis(seed.below(1_000) as u64);
                sleep(pause).await;
            }
        });
    }
    async move { all.join_all().await.len() }
}

async fn term(client: &Client, node: u64) -> u64 {
    client.at(node).node().await.expect("its status").term
}

/// Waits for this many further heartbeats to be acknowledged.
async fn wait_for_heartbeats(fleet: &Fleet, more: u64) {
    let wanted = fleet.acknowledged() + more;
    until("heartbeats are acknowledged", Duration::from_secs(120), async || {
        match fleet.acknowledged() {
            count if count >= wanted => Ok(()),
            count => Err(format!("{count} of {wanted}; lost: {:?}", fleet.lost())),
        }
    })
    .await;
}

#[apply(simulated)]
async fn too_many_heartbeats_raise_an_alarm_on_every_node_while_they_last() {
    let mut seed = Seed::from_env("too_many_heartbeats");
    let cluster = three_nodes().set("--max-heartbeats-per-second", 20).start().await;
    let client = cluster.client();
    let wait_for_alarms = async |wanted: &[&str]| {
        for node in cluster.ids() {
            until(&format!("the alarms are {wanted:?}"), Duration::from_secs(30), async || {
                let view: ClusterView =
                    client.at(node).get("/v1/cluster").await.expect("the cluster").parse();
                let codes: Vec<_> = view.alarms.iter().map(|alarm| alarm.code.as_str()).collect();
                if codes == wanted { Ok(()) } else { Err(format!("{:?}", view.alarms)) }
            })
            .await;
        }
    };
    // Each session sends one heartbeat per second.
    let mut fleet = Fleet::start(&client, 50, "3s", &mut seed).await;
    wait_for_alarms(&["too-many-heartbeats"]).await;
    assert_eq!(fleet.lost(), [""; 0], "evicted despite heartbeats");
    fleet.stop().await;
    wait_for_alarms(&[]).await;
    let logs: String = cluster.ids().into_iter().flat_map(|node| cluster.logs(node)).collect();
    assert_eq!(logs.matches("--max-heartbeats-per-second").count(), 2, "its start and its end");
}
