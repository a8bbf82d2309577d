//! The steady client: a well-behaved client that sends its heartbeats to a majority of the nodes
//! and is never hit by faults. Its session must not be evicted, so the client must never lose its
//! instance, lock or shards.
//!
//! The client also opens one extra session per node, whose heartbeats go only to that node. Such a
//! session must survive as long as the leader is in contact with the node.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use futures::future::join_all;
use reqwest::Method;
use serde_json::json;
use simulator::now;
use tokio::task::spawn_local;
use tokio::time::sleep;

use super::plain::Request;
use super::{FuzzClient, Job, session_number};
use crate::client::instance;
use crate::fuzzer::{any_ms, setup};

/// The session TTL of the client that must never lose its lock or shards. The TTL is long enough
/// for a heartbeat to arrive in time, even if the fuzzer pauses a task for the maximum duration.
const TTL: &str = "8s";
const HEARTBEAT_EVERY: Duration = Duration::from_millis(500);

/// The kind of resource that the fuzzer's fault-free client acquires and must never lose.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Held {
    Lock,
    Shards,
}

impl FuzzClient {
    /// Opens a session, acquires the lock or shards that `held` specifies, and keeps the session
    /// alive. Returns once the cluster has been restored from a backup.
    pub(super) async fn stay(self: &Rc<Self>, held: Held) -> Option<()> {
        let session = self.open_session(super::PATIENCE).await?;
        self.checker.is_steady(session);
        let beating = async {
            while self.checker.generation(session) == self.checker.generation(u64::MAX) {
                let nodes = self.shared.nodes.lock().clone();
                let reached = nodes.into_iter().filter(|it| Some(*it) != self.shared.unreached);
                reached.for_each(|node| self.send_heartbeat(session, node));
                sleep(HEARTBEAT_EVERY).await;
            }
        };
        tokio::select! {
            () = beating => None,
            never = self.keep(held, session) => never,
        }
    }

    /// Opens one session per node, and sends each session's heartbeats only to its node.
    pub(super) async fn stay_loyal(self: &Rc<Self>) -> Option<()> {
        let mut sessions = BTreeMap::new();
        loop {
            let nodes = self.shared.nodes.lock().clone();
            let model = self.checker.model();
            sessions.retain(|_, session| model.sessions.contains_key(session));
            sessions.iter().for_each(|(node, session)| self.send_heartbeat(*session, *node));
            let sent = now();
            let mut missing = nodes.iter().filter(|it| !sessions.contains_key(it));
            if let Some(&node) = missing.next()
                && let Some(session) = self.open_session(HEARTBEAT_EVERY).await
            {
                self.checker.is_loyal(session, node, sent);
                sessions.insert(node, session);
            }
            self.progressed(Job::StayLoyal);
            sleep((sent + HEARTBEAT_EVERY).saturating_sub(now())).await;
        }
    }

    async fn open_session(&self, patience: Duration) -> Option<u64> {
        let open = self.request(Method::POST, "/v1/sessions").json(json!({"ttl": TTL}));
        let opened = self.call_in_order(&Request { patience, ..open }).await.ok()?.json();
        Some(session_number(opened["session"].as_str().expect("a session")))
    }

    fn send_heartbeat(self: &Rc<Self>, session: u64, node: u64) {
        let client = self.clone();
        let sent = now();
        let request = self.request(Method::PUT, format!("/v1/sessions/{session}/heartbeat"));
        spawn_local(async move {
            if client.call_in_order(&request.at(node).patient()).await.is_ok() {
                client.checker.renewed(session, sent);
            }
        });
    }

    /// Sends a write to each node, and closes the connection if the response does not arrive
    /// quickly.
    pub(super) async fn give_up(&self) -> Option<()> {
        let write = async |node: u64| {
            let name = format!("{} at {:?} to node {node}", self.who, now());
            let record = json!({"ip": "192.0.2.1", "ttl": "1m", "metadata": {"write": name}});
            let request = self.request(Method::PUT, instance("hasty", "it")).json(record).at(node);
            self.checker.sends(&name);
            let result =
                self.call_in_order(&Request { patience: any_ms(1..=400), ..request }).await;
            result.inspect_err(|_| self.checker.gave_up(&name)).ok().map(drop)
        };
        let nodes = self.shared.nodes.lock().clone();
        join_all(nodes.into_iter().map(write)).await.into_iter().flatten().next()
    }

    /// Acquires a lock or shards, as selected by `held`. Then loops forever, checking that the
    /// session still holds what it acquired.
    async fn keep(&self, held: Held, session: u64) -> Option<()> {
        let set = setup::STEADY;
        let session = session.to_string();
        let (take, look, pointer) = match held {
            Held::Lock => (
                self.request(Method::POST, format!("/v1/locks/{set}/acquire"))
                    .json(json!({"session": session})),
                format!("/v1/locks/{set}"),
                "/holders/0",
            ),
            Held::Shards => (
                self.request(Method::PUT, instance(set, "it"))
                    .json(json!({"ip": "192.0.2.1", "session": session})),
                format!("/v1/shard-sets/{set}/workers/it"),
                "/shards/0",
            ),
        };
        while self.call_in_order(&take).await.is_err() {
            sleep(HEARTBEAT_EVERY).await;
        }
        let generation = self.checker.generation(u64::MAX);
        let mut first = None;
        loop {
            sleep(HEARTBEAT_EVERY).await;
            let Ok(response) = self.call_in_order(&self.request(Method::GET, &look)).await else {
                continue;
            };
            let now = response.json().pointer(pointer).cloned();
            first = first.or(now.clone());
            let is_same_cluster = self.checker.generation(response.revision) == generation;
            assert!(
                now == first || !is_same_cluster,
                "L1: a steady client had {first:?}, but now has {now:?}"
            );
            now.inspect(|_| self.progressed(Job::Stay(held)));
        }
    }
}
