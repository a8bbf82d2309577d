//! Handover of keys between the members of a ring. Each change of the ring starts a new epoch. A
//! member acknowledges the epoch when it has stopped working on the keys that it lost. Once all
//! members have done so, the epoch is stable, and the new owners may start.

use cluster_tests::client::{CallError, Client, instance};
use cluster_tests::cluster::{Cluster, READY_WITHIN};
use cluster_tests::rings::{epoch_of, keys, owners, ring};
use cluster_tests::wait::until;
use cluster_tests::{apply, simulated};
use serde_json::{Value, json};

use super::enable_ring;
use crate::three_nodes;

const APP: &str = "fetchers";

/// TTL much longer than any of these tests, so that no member expires.
const TTL: &str = "10m";

/// A member of the ring, simulated by the test.
struct Member {
    id: String,
    session: String,
    /// Highest epoch (version) of the ring that was reported to this member as stable, that is, as
    /// acknowledged by all members.
    stable_epochs: u64,
}

impl Member {
    /// Opens a session without registering an instance.
    async fn open_session(client: &Client, node: u64, id: &str, key: &str) -> Self {
        let (at, body) = (client.at(node), json!({"ttl": TTL, "name": id}));
        let opened = at.post_once("/v1/sessions", key, &body).await.expect("opened").json();
        let session = opened["session"].as_str().expect("a session").to_owned();
        Self { id: id.into(), session, stable_epochs: 0 }
    }

    async fn join(client: &Client, node: u64, id: &str) -> Self {
        let member = Self::open_session(client, node, id, id).await;
        let record = json!({"ip": "192.0.2.1", "port": 1, "session": member.session});
        client.at(node).put(&instance(APP, id), &record).await.expect("registered");
        member
    }

    /// Sends a heartbeat that acknowledges an epoch (version) of the ring. Returns the stable epoch
    /// from the answer: the newest one that all members have acknowledged.
    async fn ack_epoch(
        &mut self,
        client: &Client,
        node: u64,
        acked_epochs: u64,
    ) -> Result<u64, CallError> {
        let path = format!("/v1/sessions/{}/heartbeat", self.session);
        let answer =
            client.at(node).put(&path, &json!({"acked_epochs": {APP: acked_epochs}})).await?.json();
        let stable_epochs = answer["stable_epochs"][APP].as_u64();
        let stable_epochs =
            stable_epochs.unwrap_or_else(|| panic!("no stable epoch for {}: {answer}", self.id));
        self.stable_epochs = self.stable_epochs.max(stable_epochs);
        Ok(stable_epochs)
    }

    /// Like [`ack_epoch`](Self::ack_epoch), but retries until a node serves the request.
    async fn ack_epoch_with_retries(
        &mut self,
        client: &Client,
        node: u64,
        acked_epochs: u64,
    ) -> u64 {
        until("the leader receives the heartbeat", READY_WITHIN, async || {
            match self.ack_epoch(client, node, acked_epochs).await {
                Err(failed) if failed.status().is_some_and(|status| status < 500) => {
                    panic!("{} at node {node}: {failed}", self.id)
                }
                other => other,
            }
        })
        .await
    }

    /// Acknowledges the ring version `epoch` at each node, and checks that none reports it as
    /// stable (acknowledged by all members).
    async fn expect_not_stable(&mut self, client: &Client, nodes: &[u64], epoch: u64, why: &str) {
        for node in nodes {
            let stable_epochs = self.ack_epoch_with_retries(client, *node, epoch).await;
            assert!(
                stable_epochs < epoch,
                "{}, but node {node} reports {stable_epochs} as stable",
                why
            );
        }
    }

    /// Checks that every node reports the epoch as stable.
    async fn expect_stable(&mut self, client: &Client, nodes: &[u64], epoch: u64) {
        for node in nodes {
            let stable_epochs = self.ack_epoch_with_retries(client, *node, epoch).await;
            assert_eq!(stable_epochs, epoch, "{} at node {node}", self.id);
        }
    }
}

async fn epoch(client: &Client, node: u64) -> u64 {
    epoch_of(&ring(&client.at(node), APP).await.expect("a ring"))
}

async fn owners_of_keys(client: &Client, node: u64) -> Vec<Value> {
    let answer = owners(&client.at(node), APP, &keys(100), None).await.expect("owners");
    answer["results"].as_array().expect("results").clone()
}

/// Creates a ring with two members, which have both acknowledged its current epoch (version).
async fn a_stable_pair(cluster: &Cluster, client: &Client) -> (Member, Member) {
    let leader = cluster.leader().await;
    let mut a = Member::join(client, leader, "a").await;
    enable_ring(&client.at(leader), APP).await;
    let mut b = Member::join(client, leader, "b").await;
    let first = epoch(client, leader).await;
    a.ack_epoch_with_retries(client, leader, first).await;
    b.expect_stable(client, &cluster.ids(), first).await;
    (a, b)
}

#[apply(simulated)]
async fn a_new_owner_may_begin_when_the_old_one_has_stopped() {
    let cluster = three_nodes().start().await;
    let client = cluster.client();
    let (leader, followers) = cluster.leader_and_followers().await;
    let nodes = cluster.ids();
    let (mut a, mut b) = a_stable_pair(&cluster, &client).await;
    let (first, before) = (epoch(&client, leader).await, owners_of_keys(&client, leader).await);

    let mut c = Member::join(&client, followers[0], "c").await;
    let (second, after) = (epoch(&client, leader).await, owners_of_keys(&client, leader).await);
    assert!(second > first);
    let from_a = |(was, is): (&Value, &Value)| was["owners"][0] == "a" && is["owners"][0] == "c";
    assert!(before.iter().zip(&after).any(from_a), "c gained no key of a: {after:?}");

    c.expect_not_stable(&client, &nodes, second, "neither a nor b has stopped").await;
    b.ack_epoch_with_retries(&client, followers[0], second).await;
    c.expect_not_stable(&client, &nodes, second, "a has not stopped").await;
    // Member `a` acknowledges only the old epoch, which does not confirm that it has stopped
    // working on the keys that moved to `c`.
    a.ack_epoch_with_retries(&client, leader, first).await;
    a.ack_epoch_with_retries(&client, followers[1], first).await;
    c.expect_not_stable(&client, &nodes, second, "a acked only the previous epoch").await;
    a.ack_epoch_with_retries(&client, followers[1], second).await;
    c.expect_stable(&client, &nodes, second).await;
    b.expect_stable(&client, &nodes, second).await;
}

#[apply(simulated)]
async fn a_draining_or_leaving_member_delays_others_only_while_it_works() {
    let cluster = three_nodes().start().await;
    let client = cluster.client();
    let (leader, followers) = cluster.leader_and_followers().await;
    let (mut a, mut b) = a_stable_pair(&cluster, &client).await;
    let at = client.at(followers[0]);
    let word = format!("{}/override", instance(APP, "b"));
    at.put(&word, &json!({"state": "draining"})).await.expect("set");
    let drained = epoch(&client, leader).await;
    a.expect_not_stable(&client, &cluster.ids(), drained, "b is draining and may still work").await;
    b.ack_epoch_with_retries(&client, leader, drained).await;
    a.expect_stable(&client, &cluster.ids(), drained).await;

    let mut c = Member::join(&client, leader, "c").await;
    let joined = epoch(&client, leader).await;
    c.expect_not_stable(&client, &cluster.ids(), joined, "a has not stopped").await;
    at.delete(&instance(APP, "a")).await.expect("it leaves");
    let left = epoch(&client, leader).await;
    assert!(left > joined);
    c.expect_stable(&client, &cluster.ids(), left).await;
}

#[apply(simulated)]
async fn replacing_a_member_starts_a_new_epoch_although_no_key_moves() {
    let cluster = three_nodes().start().await;
    let client = cluster.client();
    let (leader, followers) = cluster.leader_and_followers().await;
    let (mut a, b) = a_stable_pair(&cluster, &client).await;
    let before = ring(&client.at(leader), APP).await.expect("a ring");
    let mut successor = Member::open_session(&client, followers[0], "b", "b-again").await;
    let record = json!({"ip": "192.0.2.1", "port": 1, "session": successor.session});
    let path = format!("{}?takeover=true", instance(APP, "b"));
    let taken = client.at(followers[1]).put(&path, &record).await.expect("taken over");
    for node in cluster.ids() {
        let after = ring(&client.at(node), APP).await.expect("a ring");
        assert_eq!(epoch_of(&after), taken.revision, "node {node} has no new epoch");
        assert_eq!(after["slots"], before["slots"], "node {node}");
    }
    assert!(b.stable_epochs < taken.revision);
    successor
        .expect_not_stable(&client, &cluster.ids(), taken.revision, "a has not acked the epoch")
        .await;
    a.ack_epoch_with_retries(&client, leader, taken.revision).await;
    successor.expect_stable(&client, &cluster.ids(), taken.revision).await;
}

#[apply(simulated)]
async fn a_new_leader_reports_no_epoch_as_stable_until_all_members_have_acked_it() {
    let mut cluster = three_nodes().start().await;
    let client = cluster.client();
    let (leader, followers) = cluster.leader_and_followers().await;
    let (mut a, mut b) = a_stable_pair(&cluster, &client).await;
    let mut c = Member::join(&client, followers[0], "c").await;
    let now = epoch(&client, leader).await;
    b.ack_epoch_with_retries(&client, followers[1], now).await;
    let kept = b.stable_epochs;
    assert!(kept > 0 && kept < now, "the previous epoch is stable: {kept} of {now}");

    cluster.kill(leader);
    // Acknowledgements are kept only in the leader's memory, so the new leader does not know that
    // `b` has acknowledged the current epoch.
    a.expect_not_stable(&client, &followers, now, "the new leader has heard from a only").await;
    c.expect_not_stable(&client, &followers, now, "the new leader has not heard from b").await;
    assert_eq!(b.stable_epochs, kept, "the stable epoch went back");
    cluster.start(leader, &[]);
    cluster.ready().await;
    c.expect_not_stable(&client, &cluster.ids(), now, "the new leader has not heard from b").await;
    b.expect_stable(&client, &cluster.ids(), now).await;
    for member in [&mut a, &mut c] {
        member.expect_stable(&client, &cluster.ids(), now).await;
    }
}
