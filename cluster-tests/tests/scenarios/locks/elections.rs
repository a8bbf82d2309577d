//! Elections among clients: the revision that evicts a dead winner also elects the next candidate.

use std::future::pending;
use std::time::Duration;

use cluster_tests::client_in_order;
use cluster_tests::cluster::Cluster;
use cluster_tests::locks::{QueueEvent, all_nodes_agree, resign, wait_for_queue_length};
use cluster_tests::watch::{Event, Form, Line, Stream};
use cluster_tests::{apply, simulated};
use roster_client::{Error, SessionSettings};
use simulator::{Exit, Host, Process};
use tokio::time::{advance, sleep, timeout};

use crate::three_nodes;

const PATH: &str = "/v1/elections/scheduler";

/// Timeout for the eviction of a dead candidate.
const EVENT_TIMEOUT: Duration = Duration::from_secs(30);

/// Starts a process that stands for election.
fn candidate(cluster: &Cluster, host: Host, value: &'static str) -> Process {
    let endpoints = cluster.endpoints(host as usize);
    simulator::spawn(host, value, move || {
        let client = client_in_order(&endpoints);
        async move {
            let session = SessionSettings {
                name: value.into(),
                ttl: Some(Duration::from_secs(2)),
                ..Default::default()
            };
            let elected = client.lead_unless("scheduler", &session, value, pending::<Error>());
            elected.await.expect("it is elected").lost().await;
            Exit::Code(1)
        }
    })
}

#[apply(simulated)]
async fn a_leader_learns_that_it_was_deposed_although_it_started_watching_during_an_outage() {
    let cluster = three_nodes().start().await;
    let client = client_in_order(&cluster.endpoints(0));
    let session =
        SessionSettings { name: "a".into(), ttl: Some(10 * EVENT_TIMEOUT), ..Default::default() };
    let elected = client.lead_unless("scheduler", &session, "a", pending::<Error>());
    let mut elected = elected.await.expect("it is elected");
    cluster.network().cut([(1, 2), (1, 3), (2, 3)]);
    sleep(EVENT_TIMEOUT).await;
    timeout(EVENT_TIMEOUT, elected.lost()).await.expect_err("its lease lasts");

    cluster.network().cut([]);
    let (leader, _) = cluster.leader_and_followers().await;
    cluster.client().at(leader).delete(PATH).await.expect("it is deposed");
    timeout(EVENT_TIMEOUT, elected.lost()).await.expect("it learns that");
}

#[apply(simulated)]
async fn when_a_leader_dies_the_next_candidate_is_elected_in_the_same_revision() {
    let cluster = three_nodes().start().await;
    let client = cluster.client();
    let (leader, followers) = cluster.leader_and_followers().await;
    let at = client.at(leader);
    let mut stream = Stream::open(&client.at(followers[1]), "election=scheduler", Form::Lines)
        .await
        .expect("a stream");
    let first = candidate(&cluster, 101, "10.0.0.1:1");
    let leads = next_revision_events(&mut stream).await;
    assert_eq!(leads.len(), 1, "{leads:?}");
    let second = candidate(&cluster, 102, "10.0.0.2:2");
    let waits = next_revision_events(&mut stream).await;
    assert_eq!(
        (waits.len(), QueueEvent::of(&waits[0].object).fencing_token),
        (1, None),
        "{waits:?}"
    );
    wait_for_queue_length(&at, PATH, 1).await;

    first.kill();
    let handover = next_revision_events(&mut stream).await;
    let [gone, next] = &handover[..] else { panic!("{handover:?}") };
    let was = QueueEvent::of(&leads[0].object);
    assert_eq!(QueueEvent::of(&gone.object).what, "expired");
    assert_eq!(QueueEvent::of(&gone.object).fencing_token, was.fencing_token);
    assert_eq!(
        QueueEvent::of(&next.object).fencing_token,
        Some(next.revision),
        "S2: the fencing token is not the revision"
    );
    assert_eq!(next.object["value"]["value"], "10.0.0.2:2");
    assert_eq!(gone.revision, next.revision);
    for node in cluster.ids() {
        let stale =
            resign(&client.at(node), "scheduler", was.fencing_token.expect("a fencing token"))
                .await;
        assert_eq!(
            stale.expect_err("it is no longer the leader").code(),
            "stale-fencing-token",
            "node {node}"
        );
        let election = client.at(node).get(PATH).await.expect("an election").json();
        let reported = (&election["value"], &election["fencing_token"], &election["waiting"]);
        assert_eq!(*reported.0, "10.0.0.2:2", "node {node}");
        assert_eq!((reported.1.as_u64(), reported.2.as_u64()), (Some(next.revision), Some(0)));
    }
    second.kill();
    all_nodes_agree(&cluster, &client, "election=scheduler").await;
}

/// Returns all events of the next revision that has any.
async fn next_revision_events(stream: &mut Stream) -> Vec<Event> {
    let mut together = Vec::new();
    loop {
        let line = stream.next_within(EVENT_TIMEOUT).await.expect("a line in time");
        match line.expect("the stream goes on") {
            Line::Event(event) => {
                let more = event.more;
                together.push(event);
                if !more {
                    return together;
                }
            }
            Line::InitialStateBegin(_) | Line::InitialStateEnd(_) | Line::Bookmark(_) => {}
            line @ (Line::Lagging(_) | Line::Compacted { .. } | Line::Bye(_) | Line::Forbidden) => {
                panic!("{line:?}")
            }
        }
    }
}

#[apply(simulated)]
async fn a_victory_that_is_read_after_the_lease_is_an_error() {
    let cluster = three_nodes().nodes(1).start().await;
    let client = client_in_order(&cluster.endpoints(0));
    let ttl = Duration::from_secs(2);
    let session = SessionSettings { ttl: Some(ttl), ..Default::default() };
    // Whether the client first notices the response or the expiry of the lease is random.
    for _ in 0..16 {
        let win_and_stall = async |_: &str| {
            advance(ttl).await;
            Ok(())
        };
        let held = client.keep_session_for(&session, pending::<Error>(), win_and_stall).await;
        assert!(matches!(held, Err(Error::Unacknowledged { .. })), "{held:?}");
    }
}
