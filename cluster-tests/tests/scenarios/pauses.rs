//! Leaders that are paused and then resume.

use std::collections::BTreeSet;
use std::time::Duration;

use cluster_tests::client::Client;
use cluster_tests::history::{History, Incarnation, Sent, logged_removals};
use cluster_tests::load::{Load, Shape};
use cluster_tests::seed::Seed;
use cluster_tests::wait::{holds_throughout, until};
use cluster_tests::{apply, simulated};
use futures::future::join_all;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::three_nodes;

const TTL: Duration = Duration::from_secs(2);

/// Number of heartbeats that wait in the paused node's sockets.
const WAITING_HEARTBEATS: usize = 20;

/// Number of reads that wait in the paused node's sockets, and are served as soon as the node
/// resumes.
const WAITING_READS: usize = 20;

/// A leader that is paused for 2.5 election timeouts has to stay the leader. openraft's election
/// timer alone would replace it after two timeouts, but Roster waits for four.
#[apply(simulated)]
async fn a_leader_that_pauses_for_a_moment_is_not_replaced() {
    let cluster = three_nodes().set("--election-timeout", "1s").start().await;
    let client = cluster.client();
    let leader = cluster.leader().await;
    let term = client.at(leader).node().await.expect("responds").term;
    cluster.pause(leader);
    sleep(Duration::from_millis(2_500)).await;
    cluster.resume_node(leader);
    client.at(leader).register("pay", "a", "1m").await.expect("registered");
    assert_eq!(client.at(leader).node().await.expect("responds").term, term, "it was replaced");
}

#[apply(simulated)]
async fn a_resumed_leader_evicts_no_live_instance_and_serves_no_stale_read() {
    let mut seed = Seed::from_env("a_resumed_leader");
    // The app `late` loses all of its instances at the end. With thresholds of 100 %, this does not
    // start self-preservation, so the instances are evicted without delay.
    let plan = three_nodes()
        .set("--self-preservation-threshold", "100")
        .set("--self-preservation-app-threshold", "100");
    let cluster = plan.start().await;
    let client = cluster.client();
    let history = History::new();
    let shape = Shape {
        app: "pay".into(),
        writers: 1,
        readers: 1,
        renewers: 8,
        renewer_ttl: TTL,
        lockers: 0,
    };
    let load = Load::start(&client, &history, &shape, &mut seed);
    until("all renewers send heartbeats", Duration::from_secs(10), async || {
        if load.heartbeats() >= 40 { Ok(()) } else { Err(load.heartbeats()) }
    })
    .await;

    let (paused, others) = cluster.leader_and_followers().await;
    // These instances will send their last heartbeat to the paused leader. If it acknowledges one
    // after resuming, that instance must live for another full TTL (S4 in ARCHITECTURE.md).
    let registering = (0..WAITING_HEARTBEATS).map(async |i| {
        let sent = Sent::now();
        let one = client.at(others[0]).register("late", &format!("l{i}"), "2s").await;
        history.registered(&one.expect("registered"), sent)
    });
    let late: BTreeSet<_> = join_all(registering).await.into_iter().collect();
    cluster.pause(paused);
    let leader = cluster.leader_except(&[paused]).await;
    assert!(others.contains(&leader));
    holds_throughout("the other nodes keep all instances", TTL * 2, async || {
        for incarnation in &late {
            if !heartbeat(client.clone(), history.clone(), leader, incarnation.clone()).await {
                return Err(format!("{incarnation:?} is not renewed"));
            }
        }
        let (_, listed) = client.at(leader).list("pay").await.map_err(|e| e.to_string())?;
        let renewers = listed.iter().filter(|instance| instance.id.starts_with('k')).count();
        if renewers == shape.renewers {
            Ok(())
        } else {
            Err(format!("only {renewers} renewers are listed"))
        }
    })
    .await;

    // Register a marker at the new leader. A read from the paused node that misses it is stale.
    let marker = client.at(leader).register("pay", "marker", "1m").await.expect("registered");
    let mut reads = JoinSet::new();
    for _ in 0..WAITING_READS {
        reads.spawn(read(client.clone(), paused));
    }
    assert_no_response(&mut reads, Duration::from_millis(800)).await;
    let mut heartbeats = JoinSet::new();
    for incarnation in late.clone() {
        heartbeats.spawn(heartbeat(client.clone(), history.clone(), paused, incarnation));
    }
    assert_no_response(&mut heartbeats, Duration::from_millis(200)).await;
    cluster.resume_node(paused);
    let renewed = heartbeats.join_all().await.into_iter().filter(|renewed| *renewed).count();
    println!("the resumed node acknowledged {renewed} of {WAITING_HEARTBEATS} waiting heartbeats");
    let mut served = 0;
    while let Some(response) = reads.join_next().await {
        let Some((revision, ids)) = response.expect("it read") else { continue };
        served += 1;
        assert!(
            revision >= marker.revision.0,
            "S3: a read at {revision}, before {}",
            marker.revision
        );
        assert!(ids.iter().any(|id| id == "marker"), "S3: a read at {revision} misses the marker");
    }
    println!("the resumed node served {served} of {WAITING_READS} waiting reads");

    until("the resumed node is a follower", Duration::from_secs(10), async || {
        let status = client.at(paused).node().await.map_err(|e| e.to_string())?;
        match (status.role.as_str(), &status.leader) {
            ("follower", Some(_)) => Ok(()),
            (role, leader) => Err(format!("{role} of {leader:?}")),
        }
    })
    .await;
    holds_throughout("the resumed leader evicts no live instance", TTL, async || {
        let removed = logged_removals(&cluster);
        let others = removed.iter().filter(|removal| !late.contains(&removal.incarnation)).count();
        if others == 0 { Ok(()) } else { Err(format!("{removed:?}")) }
    })
    .await;
    until("the late instances are evicted", Duration::from_secs(30), async || {
        let gone =
            logged_removals(&cluster).iter().filter(|d| late.contains(&d.incarnation)).count();
        if gone == late.len() * cluster.ids().len() { Ok(()) } else { Err(gone) }
    })
    .await;
    load.stop().await;
    history.check(&cluster).await;
}

/// Sends one heartbeat to a node; returns whether it was acknowledged.
async fn heartbeat(client: Client, history: History, node: u64, incarnation: Incarnation) -> bool {
    let sent = Sent::now();
    let response =
        client.at(node).heartbeat(&incarnation.app, &incarnation.id, incarnation.number()).await;
    if response.is_ok() {
        history.renewed(&incarnation, sent);
    }
    response.is_ok()
}

/// Lists the instances at a node (a linearizable read); returns `None` if the node rejects it.
async fn read(client: Client, node: u64) -> Option<(u64, Vec<String>)> {
    let (revision, listed) = client.at(node).list("pay").await.ok()?;
    Some((revision, listed.into_iter().map(|instance| instance.id.into()).collect()))
}

/// Checks that a paused node responds to none of these requests during `span`.
async fn assert_no_response<T: 'static>(requests: &mut JoinSet<T>, span: Duration) {
    sleep(span).await;
    assert!(requests.try_join_next().is_none(), "a paused node has responded");
}
