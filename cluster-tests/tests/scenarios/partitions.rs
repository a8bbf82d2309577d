//! Partial partitions: some nodes reach each other and others do not. Wherever three of five nodes
//! all reach each other, the cluster has to work.

use std::time::Duration;

use cluster_tests::client::{CallError, Client};
use cluster_tests::cluster::{Cluster, Plan};
use cluster_tests::wait::{holds_throughout, until};
use cluster_tests::watch::{Form, Line, Stream};
use cluster_tests::{apply, simulated};
use futures::future::{join_all, select_ok};
use simulator::network::{Impairment, impair, reset};
use tokio::time::sleep;

use crate::three_nodes;

const NODES: usize = 5;

/// Timeout for electing a new leader, long enough for several election attempts.
const NEW_LEADER_WITHIN: Duration = Duration::from_secs(30);

/// Time for which writes have to keep succeeding in each partition, longer than an election
/// timeout.
const SPAN: Duration = Duration::from_millis(1_300);

/// The links that still work in a partition, as pairs of node indexes with the lower index first.
/// Index 0 is the node that was the leader when the partition began.
type Links = Vec<(usize, usize)>;

#[apply(simulated)]
async fn a_leader_that_is_cut_off_from_a_majority_is_replaced() {
    let partitions: Vec<_> = partitions().into_iter().filter(|links| !leads(links)).collect();
    assert_eq!(partitions.len(), 12);
    let cluster = five_nodes().start().await;
    for links in partitions {
        cut_to(&cluster, &links).await;
        until(&format!("a write succeeds with {links:?}"), NEW_LEADER_WITHIN, async || {
            write_anywhere(&cluster.client()).await
        })
        .await;
    }
}

#[apply(simulated)]
async fn an_election_ends_no_watch() {
    let mut cluster = three_nodes().start().await;
    let client = cluster.client();
    let (leader, followers) = cluster.leader_and_followers().await;
    let from = client.at(leader).register("pay", "a", "10m").await.expect("registered").incarnation;
    let query = format!("app=pay&from={from}");
    let mut watch =
        Stream::open(&client.at(followers[0]), &query, Form::Lines).await.expect("it begins");
    cluster.cut_power(leader);
    assert!(matches!(watch.next().await, Ok(Line::Bookmark(_))));
}

#[apply(simulated)]
async fn a_node_that_is_cut_off_ends_its_watches_unless_they_accept_stale_data() {
    let cluster = three_nodes().start().await;
    let client = cluster.client();
    let (leader, followers) = cluster.leader_and_followers().await;
    let from = client.at(leader).register("pay", "a", "10m").await.expect("registered").incarnation;
    let open = async |consistency| {
        let query = format!("app=pay&from={from}&consistency={consistency}");
        Stream::open(&client.at(followers[0]), &query, Form::Lines).await
    };
    let mut usual = open("linearizable").await.expect("it begins");
    let mut stale = open("stale").await.expect("it begins");
    cluster.network().cut([(followers[0], leader), (followers[0], followers[1])]);
    client.at(leader).register("pay", "missed", "10m").await.expect("registered");

    assert!(matches!(usual.next().await, Ok(Line::Bye(revision)) if revision == from.0));
    for _ in 0..3 {
        assert!(matches!(stale.next().await, Ok(Line::Bookmark(_))));
    }
    assert_eq!(open("linearizable").await.err().expect("it is not resumed").code(), "no-leader");
    open("stale").await.expect("it is resumed");
    let resumed = Stream::open(&client.at(followers[0]), &format!("from={from}"), Form::Sse).await;
    resumed.expect("an EventSource would not reconnect");
}

#[apply(simulated)]
async fn a_node_that_is_cut_off_rejects_long_polls_unless_they_want_stale_data() {
    let cluster = three_nodes().start().await;
    let client = cluster.client();
    let (leader, followers) = cluster.leader_and_followers().await;
    let index =
        client.at(leader).register("pay", "a", "10m").await.expect("registered").incarnation;
    let at = client.at(followers[0]);
    let of_consul = at.get("/v1/health/service/pay").await.expect("a list").consul_index;
    let of_consul = of_consul.expect("an index");
    let polls = [
        (format!("/v1/apps/pay/instances?index={index}"), "consistency=stale"),
        (format!("/v1/changes?app=pay&index={index}"), "consistency=stale"),
        (format!("/v1/health/service/pay?index={of_consul}"), "stale"),
    ];
    let poll = async |(path, stale): &(String, &str)| {
        let usual = format!("{path}&wait=4s");
        let stale = format!("{path}&wait=4s&{stale}");
        let (usual, stale) = tokio::join!(at.get(&usual), at.get(&stale));
        assert_eq!(usual.expect_err("the client has to try another node").status(), Some(503));
        stale.expect("it stays");
    };
    let cut = async {
        sleep(Duration::from_millis(500)).await;
        cluster.network().cut([(followers[0], leader), (followers[0], followers[1])]);
    };
    tokio::join!(join_all(polls.iter().map(poll)), cut);
}

#[apply(simulated)]
async fn a_node_that_reaches_the_leader_but_gets_no_entries_ends_its_watches() {
    let cluster = three_nodes().start().await;
    let client = cluster.client();
    let (leader, followers) = cluster.leader_and_followers().await;
    let from = client.at(leader).register("pay", "a", "10m").await.expect("registered").incarnation;
    let walled = followers[0];
    let query = format!("app=pay&from={from}");
    let open = async || Stream::open(&client.at(walled), &query, Form::Lines).await;
    let mut watch = open().await.expect("it begins");
    for _ in 0..3 {
        assert!(matches!(watch.next().await, Ok(Line::Bookmark(_))), "a healthy node keeps it");
    }
    let _firewall = impair(Impairment::Rejection, move |from, to| (from, to) == (leader, walled));
    reset(leader, walled);
    client.at(leader).register("pay", "missed", "10m").await.expect("registered");

    assert!(matches!(watch.next().await, Ok(Line::Bye(revision)) if revision == from.0));
    assert!(open().await.is_err());
}

#[apply(simulated)]
async fn a_leader_that_reaches_a_majority_is_not_disturbed_by_the_others() {
    let cluster = five_nodes().start().await;
    for links in partitions().into_iter().filter(leads) {
        cut_to(&cluster, &links).await;
        holds_throughout(&format!("writes succeed with {links:?}"), SPAN, async || {
            sleep(SPAN / 10).await;
            write_anywhere(&cluster.client()).await
        })
        .await;
    }
}

fn five_nodes() -> Plan {
    three_nodes().nodes(NODES as u64)
}

/// Heals the network, waits for a leader that all nodes know, and then cuts all links between nodes
/// except `links`.
async fn cut_to(cluster: &Cluster, links: &Links) {
    cluster.network().cut([]);
    let (leader, others) = cluster.leader_and_followers().await;
    let ids: Vec<_> = [leader].into_iter().chain(others).collect();
    let cut = pairs().into_iter().filter(|pair| !links.contains(pair));
    cluster.network().cut(cut.map(|(a, b)| (ids[a], ids[b])));
}

/// Sends a write to all nodes concurrently; succeeds as soon as one node accepts it.
async fn write_anywhere(client: &Client) -> Result<(), CallError> {
    let client = &client.with_timeout(Duration::from_secs(2));
    let write = |node| async move { client.at(node).register("pay", "a", "1m").await };
    select_ok(client.ids().into_iter().map(|node| Box::pin(write(node)))).await.map(drop)
}

fn pairs() -> Links {
    (0..NODES).flat_map(|a| (a + 1..NODES).map(move |b| (a, b))).collect()
}

/// Returns every network partition in which at least three nodes all reach each other. Partitions
/// that differ only in the numbering of the followers are included once.
fn partitions() -> Vec<Links> {
    let pairs = pairs();
    let all = (0..1_u32 << pairs.len()).map(|bits| -> Links {
        pairs
            .iter()
            .enumerate()
            .filter(|(i, _)| bits >> i & 1 == 1)
            .map(|(_, pair)| *pair)
            .collect()
    });
    let has_majority = |links: &Links| {
        let linked = |a, b| links.contains(&(a, b));
        pairs
            .iter()
            .any(|&(a, b)| linked(a, b) && (b + 1..NODES).any(|c| linked(a, c) && linked(b, c)))
    };
    let orders = orders_of_followers();
    let is_first_of_its_kind = |links: &Links| {
        orders.iter().all(|order| {
            let mut renamed: Links = links
                .iter()
                .map(|&(a, b)| (order[a].min(order[b]), order[a].max(order[b])))
                .collect();
            renamed.sort_unstable();
            *links <= renamed
        })
    };
    all.filter(|links| has_majority(links) && is_first_of_its_kind(links)).collect()
}

fn orders_of_followers() -> Vec<[usize; NODES]> {
    let all = (0..NODES.pow(NODES as u32)).map(|mut number| {
        [(); NODES].map(|()| {
            let digit = number % NODES;
            number /= NODES;
            digit
        })
    });
    let is_order = |order: &[usize; NODES]| order[0] == 0 && (0..NODES).all(|i| order.contains(&i));
    all.filter(is_order).collect()
}

/// Returns whether the leader still reaches a majority.
fn leads(links: &Links) -> bool {
    links.iter().filter(|(a, _)| *a == 0).count() + 1 > NODES / 2
}
