//! This node's part in the lease of subscribers: it stays in touch with the leader, and asks the other
//! nodes about theirs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt};
use roster_api::subscribers::{Asked, Question, Subscribers};
use roster_registry::names::NodeId;
use roster_wire::subscriber::SILENCE_MAX;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until};

use super::Replica;
use super::status::Status;
use crate::leader::forward::Forward;
use crate::raft::rpc::SubscribersResponse;

const CHECK_IN_EVERY: Duration = Duration::from_millis(500);

/// Checks in with the leader again and again, and tells `subscribers` whether this node is in touch
/// (rule 6 in ARCHITECTURE.md).
pub async fn renew_node_lease(
    replica: Arc<Replica>,
    forward: Arc<Forward>,
    subscribers: Subscribers,
) {
    let mut ticks = interval(CHECK_IN_EVERY);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut until = Instant::now();
    loop {
        let renewal = async {
            ticks.tick().await;
            replica.leader.serving_nodes();
            let sent = Instant::now();
            let response = forward.check_in().await.ok()?;
            subscribers.were_last_served(response.last_ago);
            if replica.raft.leading_term().is_none() {
                replica.disk.set_majority(response.majority_full);
            }
            // There is no limit, so that a node that gets no entries does not check in either.
            replica.wait_applied(response.revision.0, Duration::MAX).await.ok()?;
            Some(sent + SILENCE_MAX)
        };
        let lapse = async {
            sleep_until(until).await;
            subscribers.set_lease_expiry(false);
            std::future::pending().await
        };
        let renewed = tokio::select! {
            biased;
            renewed = renewal => renewed,
            never = lapse => never,
        };
        until = renewed.unwrap_or(until);
        subscribers.set_lease_expiry(Instant::now() < until);
    }
}

/// Run it on the client threads, which also change the subscribers.
pub async fn respond_about_subscribers(
    replica: &Replica,
    subscribers: &Subscribers,
    question: &Question,
) -> SubscribersResponse {
    let (serving, is_certain) = replica.leader.serving_nodes();
    let report = subscribers.report(replica.id(), question).await;
    SubscribersResponse { report, serving: is_certain.then_some(serving) }
}

/// Asks all members at once. As soon as the leader has answered, no longer waits for those that have
/// lapsed.
pub async fn ask_about_subscribers(
    replica: &Replica,
    status: &Status,
    subscribers: &Subscribers,
    question: &Question,
) -> Vec<(NodeId, Asked)> {
    let ask = async |node| {
        if node == replica.id() {
            return (node, Some(respond_about_subscribers(replica, subscribers, question).await));
        }
        (node, status.ask_subscribers(node, question).await)
    };
    let members = BTreeSet::from_iter(replica.members().into_keys().chain([replica.id()]));
    let mut calls = FuturesUnordered::from_iter(members.iter().copied().map(ask));
    let mut reports = BTreeMap::new();
    let mut serving = None;
    while let Some((node, response)) = calls.next().await {
        let Some(response) = response else { continue };
        reports.insert(node, response.report);
        serving = serving.or(response.serving);
        if serving.as_ref().is_some_and(|all| all.iter().all(|it| reports.contains_key(it))) {
            break;
        }
    }
    let serving = serving.unwrap_or_else(|| &replica.leader.serving_nodes().0 | &members);
    let outcome = |node: &NodeId| match reports.remove(node) {
        _ if !serving.contains(node) => (*node, Asked::Lapsed),
        Some(report) => (*node, Asked::Responded(report)),
        None => (*node, Asked::Silent),
    };
    members.union(&serving).map(outcome).collect()
}
