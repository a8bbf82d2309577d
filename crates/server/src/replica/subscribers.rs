//! Coordinates with the other nodes to serve subscribers (clients that watch an app).
//!
//! A node may serve subscribers only while it holds a lease from the leader. This module renews
//! that lease. It also asks the other nodes which subscribers they serve.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt};
use roster_api::subscribers::{QueryOutcome, SubscriberQuery, Subscribers};
use roster_registry::names::NodeId;
use roster_wire::subscriber::SILENCE_MAX;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until};

use super::Replica;
use super::status::Status;
use crate::leader::forward::Forward;
use crate::raft::rpc::SubscribersResponse;

const CHECK_IN_EVERY: Duration = Duration::from_millis(500);

/// Renews the node lease, which allows this node to serve subscribers, by periodically checking in
/// with the leader. Keeps the `subscribers` registry informed of whether the lease is currently
/// valid (rule 6 in ARCHITECTURE.md).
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
            subscribers.record_previous_check_in(response.last_ago);
            if replica.raft.leading_term().is_none() {
                replica.disk.set_majority(response.majority_full);
            }
            // Wait without a timeout, so that a node that receives no entries also stops checking
            // in.
            replica.wait_applied(response.revision.0, Duration::MAX).await.ok()?;
            Some(sent + SILENCE_MAX)
        };
        let lapse = async {
            sleep_until(until).await;
            subscribers.set_holds_lease(false);
            std::future::pending().await
        };
        let renewed = tokio::select! {
            biased;
            renewed = renewal => renewed,
            never = lapse => never,
        };
        until = renewed.unwrap_or(until);
        subscribers.set_holds_lease(Instant::now() < until);
    }
}

/// Builds this node's response to a query about its subscribers. Run this on the threads that serve
/// clients, because those threads also modify the subscriber state.
pub async fn respond_about_subscribers(
    replica: &Replica,
    subscribers: &Subscribers,
    query: &SubscriberQuery,
) -> SubscribersResponse {
    let (serving, is_certain) = replica.leader.serving_nodes();
    let version = replica.published.load();
    let report = subscribers.report(replica.id(), &version.catalog, query).await;
    SubscribersResponse { report, serving: is_certain.then_some(serving) }
}

/// Queries all nodes concurrently about their subscribers. The leader's response lists the nodes
/// that may still be serving subscribers. After the leader has responded, this function waits only
/// for the nodes on that list.
pub async fn ask_about_subscribers(
    replica: &Replica,
    status: &Status,
    subscribers: &Subscribers,
    query: &SubscriberQuery,
) -> Vec<(NodeId, QueryOutcome)> {
    let ask = async |node| {
        if node == replica.id() {
            return (node, Some(respond_about_subscribers(replica, subscribers, query).await));
        }
        (node, status.ask_subscribers(node, query).await)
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
        _ if !serving.contains(node) => (*node, QueryOutcome::Lapsed),
        Some(report) => (*node, QueryOutcome::Responded(report)),
        None => (*node, QueryOutcome::Silent),
    };
    members.union(&serving).map(outcome).collect()
}
