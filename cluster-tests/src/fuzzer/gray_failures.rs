//! Checks that the cluster recovers while a link that half works stays that way (invariant L10).

use std::collections::BTreeSet;
use std::time::Duration;

use roster_wire::cluster::ClusterView;
use serde_json::json;
use simulator::network::{Impairment, impair};
use simulator::{log, now};

use super::{Fuzzer, any};
use crate::client::{CallResult, instance};

/// The time within which writes have to succeed again, with the default election timeout or a
/// shorter one. It grows in proportion to a longer one.
const WRITES_WITHIN: Duration = Duration::from_secs(10);
const DEFAULT_ELECTION_TIMEOUT: Duration = Duration::from_millis(250);

/// A bandwidth at which an entry of [`LARGE_BYTES`] takes longer than an append's timeout.
const SLOW_LINK: Impairment = Impairment::Bandwidth(15);
const LARGE_BYTES: usize = 60_000;

#[derive(Clone, Copy, Debug)]
enum GrayFailure {
    /// The other nodes cannot call the leader.
    Firewall,
    /// The leader's large packets are lost.
    Mtu,
    /// One of five voters is down, and the leader reaches only one other.
    Minority,
    /// The leader's link to one follower is slow.
    Bandwidth,
}

impl Fuzzer {
    /// Puts one gray failure into a cluster that works, and checks that the cluster copes with it.
    pub(super) async fn check_gray_failure(&mut self) {
        self.resume_all().await;
        let view = async |it: &Self| it.client().at(it.any_member()).get("/v1/cluster").await;
        let view: ClusterView = self.until("L5: a node has to report", view).await.parse();
        let Some(leader) = view.leader.and_then(|id| id.parse::<u64>().ok()) else { return };
        let voters = view.nodes.iter().filter(|node| node.votes);
        let voters = voters.filter_map(|node| node.id.parse::<u64>().ok());
        let mut followers = Vec::from_iter(voters.filter(|id| *id != leader));
        fastrand::shuffle(&mut followers);
        let nodes = BTreeSet::from_iter(self.members.keys().copied());
        let failure = match followers.len() {
            0 | 1 => return,
            4 if fastrand::bool() => GrayFailure::Minority,
            _ => any([GrayFailure::Firewall, GrayFailure::Mtu, GrayFailure::Bandwidth]),
        };
        log(format!("gray failure at node {leader}: {failure:?}, with followers {followers:?}"));
        let follower = followers[0];
        match failure {
            GrayFailure::Firewall => {
                let is_blocked = move |from, to| nodes.contains(&from) && to == leader;
                let _firewall = impair(Impairment::Filter, is_blocked);
                self.check_writes(follower).await;
            }
            GrayFailure::Mtu => {
                let is_sent = move |from, to| from == leader && nodes.contains(&to);
                let _mtu = impair(Impairment::Mtu(1_450), is_sent);
                drop(self.write_large(leader, 2_000).await);
                self.check_writes(follower).await;
            }
            GrayFailure::Minority => {
                let down = followers[3];
                let arguments = self.members.remove(&down);
                self.cut_power(down);
                let cut = [[leader, follower], [leader, followers[1]]];
                let is_cut = move |from, to| cut.contains(&[from, to]) || cut.contains(&[to, from]);
                let _partition = impair(Impairment::Cut, is_cut);
                self.check_writes(follower).await;
                self.members.extend(arguments.map(|arguments| (down, arguments)));
            }
            GrayFailure::Bandwidth => {
                let _slow = impair(SLOW_LINK, move |from, to| from == leader && to == follower);
                self.check_catch_up(leader, follower).await;
            }
        }
        log("the gray failure ends");
    }

    async fn check_writes(&mut self, node: u64) {
        let began = now();
        let write = async |it: &Self| it.client().at(node).register("brief", "gray", "1s").await;
        self.until("L10: a write has to succeed", write).await;
        let took = now() - began;
        let factor = self.setup.election_timeout.div_duration_f64(DEFAULT_ELECTION_TIMEOUT);
        let limit = WRITES_WITHIN.mul_f64(factor.max(1.0));
        assert!(took <= limit, "L10: writes failed for {took:?}, since {began:?}");
    }

    async fn check_catch_up(&mut self, leader: u64, follower: u64) {
        let write = async |it: &Self| it.write_large(leader, LARGE_BYTES).await;
        let revision = self.until("L10: a write has to succeed", write).await.revision;
        self.until("L10: a follower has to catch up over a slow link", async |it: &Self| {
            let applied = it.client().at(follower).node().await.map_err(|e| e.to_string())?.applied;
            if applied >= revision { Ok(()) } else { Err(format!("it is at {applied}")) }
        })
        .await;
    }

    async fn write_large(&self, node: u64, bytes: usize) -> CallResult {
        // A payload is in Base64.
        let body = json!({"ip": "192.0.2.1", "ttl": "1s", "payload": "AAAA".repeat(bytes / 3)});
        self.client().at(node).put(&instance("brief", "large"), &body).await
    }
}
