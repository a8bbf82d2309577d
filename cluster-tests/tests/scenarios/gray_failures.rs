//! Links and disks that half work, so that Raft's heartbeats still get through.

use std::time::Duration;

use cluster_tests::client::{Client, instance};
use cluster_tests::cluster::{Cluster, Plan, READY_WITHIN};
use cluster_tests::simulation::{CLIENTS, certificates};
use cluster_tests::wait::{holds_throughout, until};
use cluster_tests::{apply, simulated};
use reqwest::Method;
use roster_wire::cluster::ClusterView;
use serde_json::json;
use simulator::network::{Impaired, Impairment, impair};
use tokio::time::sleep;

use crate::{operate, three_nodes, wait_for_reason, wait_until_voter};

/// Time after a fault within which writes have to succeed again.
const WRITES_WITHIN: Duration = Duration::from_secs(10);

/// Timeout for a request that may never get a response.
const PATIENCE: Duration = Duration::from_millis(500);

/// A bandwidth of 3 Mbit/s.
const SLOW_LINK: Impairment = Impairment::Bandwidth(375);

#[apply(simulated)]
async fn a_leader_behind_a_firewall_evicts_nobody_and_is_replaced() {
    let cluster = three_nodes().start().await;
    let client = cluster.client();
    let (leader, followers) = cluster.leader_and_followers().await;
    client.at(leader).register("pay", "a", "2s").await.expect("registered");

    let _firewall = impair(Impairment::Filter, move |_, to| to == leader);

    wait_for_writes(&client, followers[0]).await;
    let (_, instances) = client.at(followers[0]).list("pay").await.expect("listed");
    assert_eq!(instances.len(), 1, "its heartbeats could not have reached the leader");
    let detail = wait_for_alarm(&client, followers[0], "link-failing").await;
    let link = format!("cannot reach node {leader} at {}", cluster.peer(leader));
    assert!(detail.contains(&link), "{detail}");
}

#[apply(simulated)]
async fn a_leader_whose_large_packets_are_lost_is_replaced_and_does_not_come_back() {
    let mut cluster = three_nodes().start().await;
    let client = cluster.client();
    let (leader, followers) = cluster.leader_and_followers().await;

    let _mtu = lose_large_packets(move |from| from == leader);
    send_large_write(&client, leader).await;

    wait_for_writes(&client, followers[0]).await;
    let detail = wait_for_alarm(&client, followers[0], "leader-resigned").await;
    assert!(detail.contains("its log entries did not reach nodes 2 and 3"), "{detail}");
    wait_for_reason(&client, leader, &["leader"]).await;

    // The node has the lowest id, so it would usually be the first to stand for election.
    assert_eq!(leader, 1);
    cluster.converged().await;
    cluster.kill(cluster.leader_except(&[leader]).await);
    assert_ne!(cluster.leader_except(&[leader]).await, leader);

    operate(&client, leader, "resume").await;
    assert!(alarm(&client, leader, "leader-resigned").await.is_err());
}

#[apply(simulated)]
async fn a_leader_that_receives_no_large_packets_is_replaced_before_a_write_fails() {
    let cluster = three_nodes().start().await;
    let (leader, followers) = cluster.leader_and_followers().await;

    let _mtu = impair(Impairment::Mtu(1_450), move |from, to| from != CLIENTS && to == leader);

    sleep(WRITES_WITHIN).await;
    let body = json!({"ip": "192.0.2.1", "payload": payload(2_100)});
    cluster.client().at(followers[0]).put(&instance("large", "a"), &body).await.expect("written");
}

#[apply(simulated)]
async fn a_leader_that_accepts_no_new_connections_is_replaced() {
    let cluster = three_nodes().start().await;
    let client = cluster.client();
    let (leader, followers) = cluster.leader_and_followers().await;
    sleep(WRITES_WITHIN).await;

    // The followers have open connections to the leader, but none for writes yet.
    let _firewall = impair(Impairment::Rejection, move |from, to| from != CLIENTS && to == leader);

    tokio::join!(wait_for_writes(&client, followers[0]), wait_for_writes(&client, followers[1]));
    // Wait until the alarms of the old leader have ended, and the new one has raised its own.
    sleep(WRITES_WITHIN).await;
    wait_for_alarm(&client, followers[0], "link-failing").await;
    operate(&client, leader, "resume").await;
    let at = client.at(followers[0]);
    let lead = at.request(Method::POST, &format!("/v1/cluster/nodes/{leader}/lead"));
    let rejected = at.send(lead).await.expect_err("the node would be of no use");
    assert!(rejected.problem().detail.contains("is failing"), "{rejected}");
}

#[apply(simulated)]
async fn three_leaders_in_turn_are_replaced_if_each_is_repaired_before_the_next_fails() {
    let cluster = three_nodes().start().await;
    let client = cluster.client();
    for leader in cluster.ids() {
        operate(&client, leader, "lead").await;
        let follower = leader % 3 + 1;
        let firewall = impair(Impairment::Filter, move |from, to| from != CLIENTS && to == leader);
        wait_for_writes(&client, follower).await;
        drop(firewall);
        cluster.converged().await;
        sleep(2 * PATIENCE).await;
    }
}

#[apply(simulated)]
async fn a_leader_behind_a_firewall_is_replaced_once_a_missing_voter_is_back() {
    let mut cluster = three_nodes().start().await;
    let (leader, followers) = cluster.leader_and_followers().await;
    cluster.kill(followers[0]);
    let _firewall = impair(Impairment::Filter, move |from, to| from != CLIENTS && to == leader);
    sleep(Duration::from_secs(45)).await;

    cluster.start(followers[0], &[]);

    wait_for_writes(&cluster.client(), followers[1]).await;
}

#[apply(simulated)]
async fn a_leader_behind_a_firewall_is_replaced_once_a_standby_has_become_a_voter() {
    let mut cluster = three_nodes().set("--replace-voter-after", "30s").start().await;
    let (leader, followers) = cluster.leader_and_followers().await;
    cluster.join(leader);
    cluster.ready().await;

    cluster.kill(followers[0]);
    let _firewall = impair(Impairment::Filter, move |from, to| from != CLIENTS && to == leader);
    sleep(Duration::from_secs(35)).await;

    wait_for_writes(&cluster.client(), followers[1]).await;
}

#[apply(simulated)]
async fn a_leader_that_reaches_one_of_five_voters_is_replaced_in_a_cluster_that_has_grown() {
    let mut cluster = three_nodes().start().await;
    let client = cluster.client();
    let leader = cluster.leader().await;
    let added = [cluster.join(leader), cluster.join(leader)];
    cluster.ready().await;
    client.at(leader).put("/v1/cluster/voters", &json!({"count": 5})).await.expect("changed");
    for id in added {
        wait_until_voter(&client, leader, id).await;
    }
    cluster.converged().await;
    let (_, followers) = cluster.leader_and_followers().await;

    cluster.kill(followers[0]);
    cluster.network().cut([(leader, followers[1]), (leader, followers[2])]);

    wait_for_writes(&client, followers[1]).await;
}

#[apply(simulated)]
async fn a_leader_that_cannot_commit_and_cannot_be_replaced_says_so_and_evicts_nobody() {
    let mut cluster = three_nodes().start().await;
    let client = cluster.client();
    let (leader, followers) = cluster.leader_and_followers().await;
    cluster.kill(followers[0]);
    client.at(leader).register("pay", "a", "5s").await.expect("registered");

    let mtu = lose_large_packets(move |from| from == leader);
    send_large_write(&client, leader).await;

    let detail = wait_for_alarm(&client, leader, "link-failing").await;
    let link = format!("do not reach node {} at {}", followers[1], cluster.peer(followers[1]));
    assert!(detail.contains(&link), "{detail}");
    for node in [leader, followers[1]] {
        wait_for_reason(&client, node, &["only 1 of 3 nodes"]).await;
    }
    holds_throughout("it serves reads, but is not ready", WRITES_WITHIN, async || {
        assert!(client.at(leader).ready().await.is_err());
        client.at(leader).list("pay").await.map(drop)
    })
    .await;

    drop(mtu);
    wait_for_writes(&client, followers[1]).await;
    let (_, instances) = client.at(leader).list("pay").await.expect("listed");
    assert_eq!(instances.len(), 1, "its TTL was paused");
    until("the alarms end", READY_WITHIN, async || {
        let codes =
            Vec::from_iter(view(&client, leader).await.alarms.into_iter().map(|it| it.code));
        if codes == ["quorum-at-risk"] { Ok(()) } else { Err(format!("{codes:?}")) }
    })
    .await;
}

#[apply(simulated)]
async fn the_leader_stays_if_all_disks_are_equally_slow() {
    let cluster = three_nodes().start().await;
    let client = cluster.client();
    let leader = cluster.leader().await;
    let term = view(&client, leader).await.term;

    cluster.ids().into_iter().for_each(|id| cluster.disk(id).slow_down(Duration::from_secs(8)));

    for _ in 0..3 {
        send_large_write(&client, leader).await;
        let detail = wait_for_alarm(&client, leader, "follower-behind").await;
        assert!(detail.contains("Check its disk"), "{detail}");
        sleep(WRITES_WITHIN).await;
    }
    assert_eq!(view(&client, leader).await.term, term);
}

#[apply(simulated)]
async fn the_leader_stays_if_all_links_are_equally_slow() {
    let cluster = three_nodes().start().await;
    let client = cluster.client();
    let leader = cluster.leader().await;
    let term = view(&client, leader).await.term;

    let _slow = impair(Impairment::Bandwidth(100), |from, to| from != CLIENTS && to != CLIENTS);

    // Sending this batch takes 7 s, which is longer than the request timeout.
    drop(client.at(leader).post_once("/v1/instances:batch", "once", &batch(12)).await);
    wait_for_instances(&cluster, leader, 12).await;
    assert_eq!(view(&client, leader).await.term, term);
}

#[apply(simulated)]
async fn the_leader_stays_while_its_own_transfer_delays_its_heartbeats() {
    let cluster = three_nodes().start().await;
    let client = cluster.client();
    let leader = cluster.leader().await;
    let term = view(&client, leader).await.term;
    let between_nodes = |from, to| from != CLIENTS && to != CLIENTS;

    let _slow = impair(Impairment::Bandwidth(25), between_nodes);
    // Sending this batch takes 10 s. Soon it has filled the queues, in which all packets wait.
    let impatient = client.with_timeout(Duration::from_secs(1));
    drop(impatient.at(leader).post_once("/v1/instances:batch", "once", &batch(4)).await);
    let queues = impair(Impairment::Delay(Duration::from_millis(600)), between_nodes);
    sleep(Duration::from_secs(6)).await;
    drop(queues);

    wait_for_instances(&cluster, leader, 4).await;
    assert_eq!(view(&client, leader).await.term, term);
    assert!(cluster.last_log(leader).contains("is saturating the network"));
}

#[apply(simulated)]
async fn followers_do_not_replace_a_leader_whose_transfer_holds_up_its_heartbeats() {
    let cluster = three_nodes().start().await;
    let client = cluster.client();
    let leader = cluster.leader().await;
    let term = view(&client, leader).await.term;
    let from_leader = move |from, to| from == leader && to != CLIENTS;

    let _slow = impair(Impairment::Bandwidth(25), from_leader);
    let impatient = client.with_timeout(Duration::from_secs(2));
    drop(impatient.at(leader).post_once("/v1/instances:batch", "once", &batch(4)).await);
    // Pausing the transfer comes too late for the heartbeats that are already in this queue.
    let queue = impair(Impairment::Delay(Duration::from_millis(1_500)), from_leader);
    sleep(Duration::from_secs(1)).await;
    drop(queue);

    wait_for_instances(&cluster, leader, 4).await;
    assert_eq!(view(&client, leader).await.term, term);
}

#[apply(simulated)]
async fn five_nodes_with_slow_uplinks_keep_their_leader_while_one_gets_log_entries() {
    catch_up_over_slow_uplinks(three_nodes(), 1).await;
}

#[apply(simulated)]
async fn five_nodes_with_slow_uplinks_keep_their_leader_while_one_gets_a_snapshot() {
    let log = catch_up_over_slow_uplinks(three_nodes().snapshot_every(10), 1).await;
    assert!(log.contains("sending snapshot"), "{log}");
}

#[apply(simulated)]
async fn five_nodes_with_slow_uplinks_keep_their_leader_while_two_get_a_snapshot() {
    let log = catch_up_over_slow_uplinks(three_nodes().snapshot_every(10), 2).await;
    assert!(log.contains("sending snapshot"), "{log}");
}

/// Lets `count` followers catch up by 1.3 MB in all, while all nodes have 1 Mbit/s. Returns the
/// leader's log.
async fn catch_up_over_slow_uplinks(plan: Plan, count: usize) -> String {
    let mut cluster = plan.nodes(5).start().await;
    let client = cluster.client();
    let (leader, followers) = cluster.leader_and_followers().await;
    let term = view(&client, leader).await.term;
    let (lagging, instances) = (&followers[..count], 22 / count);
    for follower in lagging {
        cluster.kill(*follower);
    }
    let large = batch(instances);
    client.at(leader).post_once("/v1/instances:batch", "once", &large).await.expect("sent");
    for _ in 0..30 {
        wait_for_writes(&client, leader).await;
        sleep(Duration::from_millis(100)).await;
    }

    let _slow = impair(Impairment::Uplink(125), |from, to| from != CLIENTS && to != CLIENTS);
    for follower in lagging {
        cluster.start(*follower, &[]);
    }
    for _ in 0..4 {
        sleep(Duration::from_secs(2)).await;
        client.at(leader).register("mail", "a", "10m").await.expect("the transfer leaves room");
    }

    for follower in lagging {
        wait_for_instances(&cluster, *follower, instances).await;
    }
    assert_eq!(view(&client, leader).await.term, term);
    cluster.last_log(leader)
}

#[apply(simulated)]
async fn a_snapshot_for_a_frozen_follower_does_not_delay_that_of_another() {
    catch_up_beside(|cluster, other| cluster.pause(other)).await;
}

#[apply(simulated)]
async fn a_snapshot_over_a_slow_link_does_not_delay_that_of_another_follower() {
    catch_up_beside(|_, other| impair(Impairment::Bandwidth(50), move |_, to| to == other)).await;
}

/// Lets a follower catch up under steady writes, while `obstruct` holds up another follower that
/// also needs a snapshot. A snapshot that had to wait would be too old to continue from the log.
async fn catch_up_beside<Guard>(obstruct: impl FnOnce(&Cluster, u64) -> Guard) {
    let mut cluster = three_nodes().nodes(5).snapshot_every(10).start().await;
    let client = cluster.client();
    let (leader, followers) = cluster.leader_and_followers().await;
    let (follower, other) = (followers[0], followers[1]);
    cluster.kill(follower);
    cluster.network().cut([(leader, other)]);
    client.at(leader).post_once("/v1/instances:batch", "once", &batch(22)).await.expect("sent");
    let mut writes = 0;
    let mut write = async || {
        writes += 1;
        client.at(leader).register("mail", &writes.to_string(), "10m").await.expect("registered");
        sleep(Duration::from_millis(50)).await;
        instance("mail", &writes.to_string())
    };
    for _ in 0..100 {
        write().await;
    }

    let _obstructed = obstruct(&cluster, other);
    cluster.network().cut([]);
    for _ in 0..20 {
        write().await;
    }
    cluster.start(follower, &[]);

    until("the follower keeps up with the writes", WRITES_WITHIN, async || {
        let written = write().await;
        client.at(follower).get(&format!("{written}?consistency=stale")).await
    })
    .await;
}

/// A link on which the snapshot of [`fall_behind`] takes 13 s.
const SNAPSHOT_LINK: Impairment = Impairment::Bandwidth(100);

/// Stops `nodes`, and writes until they need a snapshot of 1.3 MB.
async fn fall_behind(cluster: &mut Cluster, leader: u64, nodes: &[u64]) {
    nodes.iter().for_each(|node| cluster.kill(*node));
    let client = cluster.client();
    client.at(leader).post_once("/v1/instances:batch", "once", &batch(22)).await.expect("sent");
    for _ in 0..100 {
        wait_for_writes(&client, leader).await;
        sleep(Duration::from_millis(50)).await;
    }
}

#[apply(simulated)]
async fn a_node_that_cannot_take_a_snapshot_rejects_it_before_its_end() {
    let mut cluster = three_nodes().snapshot_every(10).start().await;
    let (leader, followers) = cluster.leader_and_followers().await;
    let follower = followers[0];
    fall_behind(&mut cluster, leader, &[follower]).await;

    let _slow = impair(SNAPSHOT_LINK, move |from, to| (from, to) == (leader, follower));
    // An emptied node rejects calls in the same way as one that is loading its state.
    cluster.wipe(follower);
    cluster.start(follower, &[]);

    sleep(Duration::from_secs(5)).await;
    let log = cluster.last_log(leader);
    let rejection = format!("cannot send a snapshot, trying again: node {follower} at");
    assert!(log.contains(&rejection), "{log}");
}

#[apply(simulated)]
async fn a_standby_that_waits_for_a_snapshot_gets_no_vote() {
    let mut cluster = three_nodes().snapshot_every(10).start().await;
    let (leader, _) = cluster.leader_and_followers().await;
    let standbys = [cluster.join(leader), cluster.join(leader)];
    cluster.ready().await;
    let client = cluster.client();
    fall_behind(&mut cluster, leader, &standbys).await;

    let slow = impair(SNAPSHOT_LINK, move |from, to| from == leader && standbys.contains(&to));
    standbys.iter().for_each(|id| cluster.start(*id, &[]));
    sleep(Duration::from_secs(3)).await;
    let five = json!({"count": 5});
    holds_throughout("the voters stay", Duration::from_secs(5), async || {
        drop(client.at(leader).put("/v1/cluster/voters", &five).await);
        let voters = view(&client, leader).await.nodes.iter().filter(|it| it.votes).count();
        if voters == 3 { Ok(()) } else { Err(format!("there are {voters}")) }
    })
    .await;

    drop(slow);
    cluster.ready().await;
    client.at(leader).put("/v1/cluster/voters", &five).await.expect("both have caught up");
    wait_until_voter(&client, leader, standbys[0]).await;
}

#[apply(simulated)]
async fn a_leader_whose_firewall_opens_only_for_moments_is_replaced() {
    let cluster = three_nodes().start().await;
    let (leader, followers) = cluster.leader_and_followers().await;

    for _ in 0..10 {
        let firewall = impair(Impairment::Filter, move |from, to| from != CLIENTS && to == leader);
        sleep(Duration::from_millis(1_200)).await;
        drop(firewall);
        sleep(Duration::from_millis(800)).await;
    }

    assert_ne!(view(&cluster.client(), followers[0]).await.leader, Some(leader.to_string()));
}

#[apply(simulated)]
async fn a_long_fault_that_has_ended_is_not_held_against_the_leader() {
    let cluster = three_nodes().start().await;
    let client = cluster.client();
    let (leader, followers) = cluster.leader_and_followers().await;
    let firewall = || impair(Impairment::Filter, move |from, to| from != CLIENTS && to == leader);
    // A follower with a full disk cannot lead, so the leader stays in spite of the firewall.
    followers.iter().for_each(|id| cluster.disk(*id).set_full(true));
    sleep(WRITES_WITHIN).await;
    let long = firewall();
    sleep(Duration::from_secs(60)).await;
    drop(long);
    sleep(WRITES_WITHIN).await;
    followers.iter().for_each(|id| cluster.disk(*id).set_full(false));
    sleep(2 * WRITES_WITHIN).await;
    let term = view(&client, leader).await.term;

    let brief = firewall();
    sleep(Duration::from_millis(1_200)).await;
    drop(brief);

    sleep(WRITES_WITHIN).await;
    assert_eq!(view(&client, leader).await.term, term);
}

#[apply(simulated)]
async fn the_leadership_does_not_go_round_if_all_nodes_lose_large_packets() {
    let cluster = three_nodes().start().await;
    let client = cluster.client();
    let term = view(&client, 1).await.term;

    let _mtu = lose_large_packets(|_| true);

    for node in [1, 2, 3].repeat(30) {
        send_large_write(&client, node).await;
    }
    let elections = view(&client, 1).await.term - term;
    assert_eq!(elections, 2, "each node leads once, and the last one stays");
}

#[apply(simulated)]
async fn the_leadership_does_not_go_round_if_all_nodes_lose_large_packets_for_moments() {
    let cluster = three_nodes().start().await;
    let client = cluster.client();
    let term = view(&client, 1).await.term;

    for _ in 0..20 {
        let mtu = lose_large_packets(|_| true);
        sleep(Duration::from_millis(1_500)).await;
        drop(mtu);
        sleep(Duration::from_millis(1_500)).await;
    }

    let elections = view(&client, 1).await.term - term;
    assert_eq!(elections, 1, "only the first leader cannot know that the others fare no better");
}

#[apply(simulated)]
async fn a_follower_catches_up_over_a_slow_link() {
    let cluster = three_nodes().start().await;
    let client = cluster.client();
    let (leader, followers) = cluster.leader_and_followers().await;
    let follower = followers[0];

    cluster.network().cut([(leader, follower)]);
    client.at(leader).post_once("/v1/instances:batch", "once", &batch(22)).await.expect("sent");
    sleep(Duration::from_secs(5)).await;

    let _slow = impair(SLOW_LINK, move |from, to| from == leader && to == follower);
    cluster.network().cut([]);

    wait_for_instances(&cluster, follower, 22).await;
    let log = cluster.last_log(leader);
    assert!(!log.contains("do not reach"), "the earlier failures are held against the link: {log}");
}

#[apply(simulated)]
async fn a_transfer_does_not_pause_because_the_nodes_are_far_apart() {
    let cluster = three_nodes().start().await;
    let client = cluster.client();
    let leader = cluster.leader().await;
    let between_nodes = |from, to| from != CLIENTS && to != CLIENTS;
    let _far = impair(Impairment::Delay(Duration::from_millis(85)), between_nodes);
    wait_for_alarm(&client, leader, "slow-network").await;

    // A pause for heartbeats that are always this late would last for 3 s.
    let impatient = client.with_timeout(Duration::from_secs(2));
    impatient.at(leader).post_once("/v1/instances:batch", "once", &batch(4)).await.expect("sent");
}

#[apply(simulated)]
async fn a_follower_whose_link_is_too_slow_for_the_writes_raises_an_alarm() {
    let cluster = three_nodes().start().await;
    let client = cluster.client();
    let (leader, followers) = cluster.leader_and_followers().await;
    let follower = followers[0];

    let _slow = impair(SLOW_LINK, move |from, to| from == leader && to == follower);
    for round in 0..6 {
        let key = format!("round-{round}");
        client.at(leader).post_once("/v1/instances:batch", &key, &batch(22)).await.expect("sent");
    }

    let detail = wait_for_alarm(&client, leader, "follower-behind").await;
    assert!(detail.starts_with(&format!("node {follower} at")), "{detail}");
    assert!(cluster.last_log(leader).contains(&detail));
    until("the alarm ends", READY_WITHIN, async || {
        alarm(&client, leader, "follower-behind").await.map_or(Ok(()), Err)
    })
    .await;
}

#[apply(simulated)]
async fn a_frozen_node_does_not_hold_up_the_status_with_a_tls_handshake() {
    let plan = three_nodes().set("--certs", certificates()).set("--allow-unauthenticated", true);
    let cluster = plan.start().await;
    let (leader, followers) = cluster.leader_and_followers().await;
    cluster.pause(followers[0]);

    let impatient = cluster.client().with_timeout(3 * PATIENCE);
    for _ in 0..10 {
        view(&impatient, leader).await;
    }
}

/// Drops the packets above 1,450 bytes that the chosen nodes send to other nodes.
fn lose_large_packets(is_sender: impl Fn(u64) -> bool + 'static) -> Impaired {
    impair(Impairment::Mtu(1_450), move |from, to| {
        from != CLIENTS && to != CLIENTS && is_sender(from)
    })
}

/// Sends a registration of 2 kB, which cannot be committed in time.
async fn send_large_write(client: &Client, node: u64) {
    let body = json!({"ip": "192.0.2.1", "ttl": "10m", "payload": payload(2_100)});
    let client = client.with_timeout(PATIENCE);
    client.at(node).put(&instance("large", "a"), &body).await.expect_err("it is not committed");
}

/// Returns a payload of this number of bytes, in Base64.
fn payload(bytes: usize) -> String {
    "AAAA".repeat(bytes / 3)
}

/// Returns a batch that registers `count` instances of 60 kB each.
fn batch(count: usize) -> serde_json::Value {
    let payload = payload(60_000);
    let register = |id: usize| json!({"op": "register", "app": "large", "id": id.to_string(), "ip": "::1", "ttl": "10m", "payload": payload});
    json!({"items": Vec::from_iter((0..count).map(register))})
}

async fn wait_for_instances(cluster: &Cluster, node: u64, count: usize) {
    let client = cluster.client();
    until("the node has the last instance", WRITES_WITHIN, async || {
        let last = instance("large", &(count - 1).to_string());
        client.at(node).get(&format!("{last}?consistency=stale")).await
    })
    .await;
}

async fn wait_for_writes(client: &Client, node: u64) {
    let client = client.with_timeout(PATIENCE);
    let write = async || client.at(node).register("mail", "a", "10m").await;
    until("a write succeeds", WRITES_WITHIN, write).await;
}

async fn view(client: &Client, node: u64) -> ClusterView {
    client.at(node).get("/v1/cluster").await.expect("the node reports its status").parse()
}

/// Returns the detail of the alarm with this code.
async fn alarm(client: &Client, node: u64, code: &str) -> Result<String, String> {
    let alarms = view(client, node).await.alarms;
    let found = alarms.iter().find(|alarm| alarm.code == code);
    found.map(|alarm| alarm.detail.clone()).ok_or_else(|| format!("{alarms:?}"))
}

async fn wait_for_alarm(client: &Client, node: u64, code: &str) -> String {
    let what = format!("node {node} reports {code}");
    until(&what, READY_WITHIN, async || alarm(client, node, code).await).await
}
