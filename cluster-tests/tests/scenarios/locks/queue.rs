//! Queues of locks: each waiter keeps its place and acquires the lock once.

use std::collections::BTreeSet;
use std::time::Duration;

use cluster_tests::client::NodeClient;
use cluster_tests::cluster::Cluster;
use cluster_tests::locks::{
    QueueEvent, acquire, all_nodes_agree, holds, queue_events, release, session, session_number,
    wait_for_queue_length,
};
use cluster_tests::seed::Seed;
use cluster_tests::wait::until;
use cluster_tests::{apply, simulated};
use roster_client::{AcquiredLock, Client as Waiting, Error, LockMode};
use tokio::task::JoinSet;

use crate::three_nodes;

const LOCK: &str = "db";
const PATH: &str = "/v1/locks/db";
const WAITERS: usize = 300;

/// A timeout that is longer than any test.
const LONG: Duration = Duration::from_secs(300);

#[apply(simulated)]
async fn a_lock_survives_a_leader_crash_and_a_restart_of_all_nodes() {
    let mut cluster = three_nodes().start().await;
    let client = cluster.client();
    let first = client.at(cluster.leader().await);
    let [holder, other] = ["holder", "other"].map(|name| session(&first, name, "10m"));
    let holder = holder.await;
    let other = other.await;
    let fencing_token = acquire(&first, LOCK, &holder, "0s").await.expect("it is free");
    for all_die in [false, true] {
        let leader = cluster.leader().await;
        if all_die {
            cluster.kill_all();
        } else {
            cluster.kill(leader);
        }
        for node in cluster.ids().into_iter().filter(|id| !cluster.runs(*id)).collect::<Vec<_>>() {
            cluster.start(node, &[]);
        }
        cluster.ready().await;
        cluster.leader().await;
        for node in cluster.ids() {
            let at = client.at(node);
            assert!(holds(&at, LOCK, fencing_token).await.expect("a response"), "node {node}");
            let rejected = acquire(&at, LOCK, &other, "0s").await.expect_err("it is held");
            assert_eq!(rejected.code(), "lock-held", "node {node}");
            let again = acquire(&at, LOCK, &holder, "0s").await.expect("it is its own");
            assert_eq!(
                again, fencing_token,
                "node {node} returned another fencing token to the holder"
            );
        }
    }
    release(&client.at(1), LOCK, fencing_token).await.expect("released");
    let next = acquire(&client.at(2), LOCK, &other, "0s").await.expect("it is free");
    assert!(next > fencing_token);
    all_nodes_agree(&cluster, &client, "lock=db").await;
}

#[apply(simulated)]
async fn a_waiter_keeps_its_place_when_it_reconnects_to_another_node() {
    let mut cluster = three_nodes().start().await;
    let client = cluster.client();
    for killed in [false, true] {
        let (leader, followers) = cluster.leader_and_followers().await;
        let at = client.at(leader);
        let mut sessions = Vec::new();
        for name in ["holder", "second", "third"] {
            sessions.push(session(&at, &format!("{name} {killed}"), "10m").await);
        }
        let [holder, second, third] = &sessions[..] else { panic!("three sessions") };
        let fencing_token = acquire(&at, LOCK, holder, "0s").await.expect("it is free");

        let lost_node = followers[0];
        let mut second_wins =
            tokio::spawn(acquire_exclusive(client_preferring(&cluster, lost_node), second.clone()));
        wait_for_queue_length(&at, PATH, 1).await;
        let mut third_wins =
            tokio::spawn(acquire_exclusive(client_preferring(&cluster, leader), third.clone()));
        wait_for_queue_length(&at, PATH, 2).await;

        let before = touched(&at, second).await.expect("it is there");
        if killed {
            cluster.kill(lost_node);
        } else {
            cluster.stop(lost_node).await;
        }
        wait_for_new_request(&at, second, &before).await;
        wait_for_queue_length(&at, PATH, 2).await;
        release(&at, LOCK, fencing_token).await.expect("released");
        let second = tokio::select! {
            won = &mut second_wins => won.expect("no panic").expect("it wins"),
            won = &mut third_wins => panic!("the second waiter got the lock first: {won:?}"),
        };
        assert!(second.fencing_token.0 > fencing_token);
        release(&at, LOCK, second.fencing_token.0).await.expect("released");
        let third = third_wins.await.expect("no panic").expect("it wins");
        assert!(third.fencing_token > second.fencing_token);
        release(&at, LOCK, third.fencing_token.0).await.expect("released");
        cluster.start(lost_node, &[]);
        cluster.ready().await;
    }
    all_nodes_agree(&cluster, &client, "lock=db").await;
}

/// The waiter sends its request to a paused node, gives up on that node, and queues through another
/// one. When the paused node resumes, it notices that the connection is closed, and drops the request.
#[apply(simulated)]
async fn a_waiter_that_has_left_a_hanging_node_keeps_waiting_when_that_node_resumes() {
    let mut cluster = three_nodes().start().await;
    let client = cluster.client();
    let (leader, followers) = cluster.leader_and_followers().await;
    let at = client.at(leader);
    let hanging = followers[0];
    let holder = session(&at, "holder", "10m").await;
    let waiter = session(&at, "waiter", "10m").await;
    let fencing_token = acquire(&at, LOCK, &holder, "0s").await.expect("it is free");
    cluster.pause(hanging);
    let wins =
        tokio::spawn(acquire_exclusive(client_preferring(&cluster, hanging), waiter.clone()));
    wait_for_queue_length(&at, PATH, 1).await;
    cluster.resume_node(hanging);
    cluster.ready().await;
    wait_for_queue_length(&at, PATH, 1).await;
    release(&at, LOCK, fencing_token).await.expect("released");
    let won = wins.await.expect("no panic").expect("it wins");
    assert!(won.fencing_token.0 > fencing_token);
    all_nodes_agree(&cluster, &client, "lock=db").await;
}

/// After a long wait for a lock, the client closes the connection and resends its request. It keeps
/// its place in the queue only if the new request arrives within 2 s. So it must use the same node
/// again, not the next one, which hangs in this test.
#[apply(simulated)]
async fn a_waiter_keeps_its_place_while_the_next_node_of_its_list_hangs() {
    let cluster = three_nodes().start().await;
    let client = cluster.client();
    let (leader, followers) = cluster.leader_and_followers().await;
    let at = client.at(leader);
    let holder = session(&at, "holder", "10m").await;
    let waiter = session(&at, "waiter", "10m").await;
    let fencing_token = acquire(&at, LOCK, &holder, "0s").await.expect("it is free");
    let nodes = [leader, followers[0], followers[1]].map(|node| cluster.api(node).to_string());
    let waiting = Waiting::new(&nodes.join(",")).expect("a client");
    let wins = tokio::spawn(acquire_exclusive(waiting, waiter.clone()));
    wait_for_queue_length(&at, PATH, 1).await;
    let before = touched(&at, &waiter).await.expect("it is there");
    cluster.pause(followers[0]);
    wait_for_new_request(&at, &waiter, &before).await;
    wait_for_queue_length(&at, PATH, 1).await;
    release(&at, LOCK, fencing_token).await.expect("released");
    wins.await.expect("no panic").expect("it wins");

    let is_of_waiter = |one: &&QueueEvent| one.session == session_number(&waiter);
    let events = queue_events(&at, "lock=db", |events| {
        events.iter().filter(is_of_waiter).any(|one| one.fencing_token.is_some())
    })
    .await;
    let has_left = events.iter().filter(is_of_waiter).any(|one| one.what != "put");
    assert!(!has_left, "the waiter has lost its place: {events:?}");
}

/// A waiter disconnects while the cluster has no leader. Its node has to remove it from the queue
/// as soon as there is a leader again, so that it does not block other waiters.
#[apply(simulated)]
async fn a_waiter_that_disconnects_without_a_leader_leaves_the_queue_once_there_is_one() {
    let cluster = three_nodes().start().await;
    let client = cluster.client();
    let (leader, followers) = cluster.leader_and_followers().await;
    let at = client.at(leader);
    let follower = client.at(followers[0]);
    let holder = session(&at, "holder", "10m").await;
    let waiter = session(&at, "waiter", "10m").await;
    let fencing_token = acquire(&at, LOCK, &holder, "0s").await.expect("it is free");
    let with_timeout = client.with_timeout(LONG);
    let node = followers[0];
    let waiting =
        tokio::spawn(async move { acquire(&with_timeout.at(node), LOCK, &waiter, "10m").await });
    wait_for_queue_length(&at, PATH, 1).await;

    let paused = [leader, followers[1]];
    paused.iter().for_each(|node| cluster.pause(*node));
    waiting.abort();
    assert!(waiting.await.expect_err("the connection was closed").is_cancelled());
    // Waits until the node's first attempt to dequeue the disconnected waiter has failed. This
    // write goes through the same node after that attempt, so it fails no earlier.
    let failed = acquire(&follower, LOCK, &holder, "0s").await.expect_err("there is no leader");
    assert!(failed.status().is_none_or(|status| status >= 500), "{failed}");
    paused.iter().for_each(|node| cluster.resume_node(*node));

    wait_for_queue_length(&follower, PATH, 0).await;
    release(&follower, LOCK, fencing_token).await.expect("released");
    assert!(follower.get(PATH).await.is_err(), "nobody holds it");
    all_nodes_agree(&cluster, &client, "lock=db").await;
}

#[apply(simulated)]
async fn when_a_session_expires_the_next_waiter_gets_the_lock_in_the_same_revision() {
    let cluster = three_nodes().start().await;
    let client = cluster.client();
    let (leader, followers) = cluster.leader_and_followers().await;
    let at = client.at(leader);
    let next = session(&at, "next", "10m").await;
    let silent = session(&at, "silent", "2s").await;
    let first = acquire(&at, LOCK, &silent, "0s").await.expect("it is free");
    let waits = client.with_timeout(LONG);
    let fencing_token =
        acquire(&waits.at(followers[0]), LOCK, &next, "60s").await.expect("it wins");
    assert!(fencing_token > first);
    for node in cluster.ids() {
        let events =
            queue_events(&client.at(node), "lock=db", |queue_events| queue_events.len() >= 4).await;
        let handover: Vec<_> =
            events.into_iter().filter(|one| one.revision == fencing_token).collect();
        let is = |what: &str, session: &str, fencing_token| QueueEvent {
            revision: fencing_token,
            what: what.into(),
            session: session_number(session).into(),
            fencing_token: Some(fencing_token),
        };
        let ended =
            QueueEvent { fencing_token: Some(first), ..is("expired", &silent, fencing_token) };
        assert_eq!(handover, [ended, is("put", &next, fencing_token)], "node {node}");
    }
    all_nodes_agree(&cluster, &client, "lock=db").await;
}

#[apply(simulated)]
async fn many_waiters_get_the_lock_once_each_in_the_order_of_their_requests() {
    let mut seed = Seed::from_env("many_waiters_get_the_lock");
    let cluster = three_nodes().start().await;
    let client = cluster.client().with_timeout(LONG);
    let at = client.at(cluster.leader().await);
    let holder = session(&at, "holder", "10m").await;
    let fencing_token = acquire(&at, LOCK, &holder, "0s").await.expect("it is free");
    let mut waiter_tasks = JoinSet::new();
    for number in 0..WAITERS {
        let client = client.clone();
        let mut seed = seed.split();
        waiter_tasks.spawn(async move {
            let mut any = || 1 + seed.below(3) as u64;
            let own = session(&client.at(any()), &format!("waiter {number}"), "10m").await;
            let fencing_token =
                acquire(&client.at(any()), LOCK, &own, "5m").await.expect("it wins");
            if number % 10 == 0 {
                let stale = release(&client.at(any()), LOCK, fencing_token - 1).await;
                assert_eq!(stale.expect_err("nobody holds it").code(), "stale-fencing-token");
            }
            release(&client.at(any()), LOCK, fencing_token).await.expect("released");
            (own, fencing_token)
        });
    }
    wait_for_queue_length(&at, PATH, WAITERS as u64).await;
    release(&at, LOCK, fencing_token).await.expect("released");
    let mut served = waiter_tasks.join_all().await;
    served.sort_by_key(|(_, fencing_token)| *fencing_token);
    let tokens: BTreeSet<_> = served.iter().map(|(_, fencing_token)| *fencing_token).collect();
    assert_eq!(tokens.len(), WAITERS, "two holders got the same fencing token");

    let all = 2 + WAITERS * 3;
    let events = queue_events(&at, "lock=db", |queue_events| queue_events.len() >= all).await;
    assert_eq!(events.len(), all, "each waiter has to wait, acquire and release once");
    let puts = |won: bool| {
        let puts = events
            .iter()
            .filter(move |one| one.what == "put" && one.fencing_token.is_some() == won);
        puts.map(|one| one.session.as_str()).filter(|session| *session != session_number(&holder))
    };
    let queued: Vec<_> = puts(false).collect();
    let won: Vec<_> = puts(true).collect();
    assert_eq!(queued.len(), WAITERS);
    assert_eq!(won, queued, "the lock was not granted in the order of the requests");
    let responded: Vec<_> = served.iter().map(|(session, _)| session_number(session)).collect();
    assert_eq!(responded, won, "the responses and the events name different holders");
    all_nodes_agree(&cluster, &client, "lock=db").await;
}

async fn acquire_exclusive(client: Waiting, session: String) -> Result<AcquiredLock, Error> {
    client.acquire_lock(LOCK, &session, "", LockMode::Exclusive, LONG).await
}

/// Returns a client that tries this node first.
fn client_preferring(cluster: &Cluster, node: u64) -> Waiting {
    Waiting::new(&cluster.endpoints(node as usize - 1)).expect("a client")
}

/// Returns the `ETag` of a session, which changes with each of its lock requests.
async fn touched(at: &NodeClient<'_>, session: &str) -> Option<String> {
    at.get(&format!("/v1/sessions/{session}")).await.ok()?.etag
}

/// Waits until the session makes a new lock request, which changes its `ETag` from `before`.
async fn wait_for_new_request(at: &NodeClient<'_>, session: &str, before: &str) {
    until("the waiter has resent its request", LONG, async || match touched(at, session).await {
        Some(now) if now != before => Ok(()),
        now => Err(format!("{now:?}")),
    })
    .await;
}
