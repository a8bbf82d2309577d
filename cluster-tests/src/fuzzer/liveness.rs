//! What has to work once the faults have ended: the invariants L1 to L5, L8 and L9.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use reqwest::Method;
use roster_wire::cluster::ClusterView;
use serde_json::json;
use simulator::{log, now};

use super::faults::STALL_MS_MAX;
use super::model::{Condition, Write};
use super::setup::STEADY;
use super::{ASKS_FOR, Fuzzer, one_in};
use crate::client::instance;
use crate::watch::{Form, Stream};

/// The TTL of the instances that send no heartbeats, and the time after it in which they must go.
const TTL: Duration = Duration::from_secs(1);
const EVICTED_WITHIN: Duration = Duration::from_secs(1);

/// The time after a fault in which TCP sends again what was lost.
const RETRANSMITTED_WITHIN: Duration = Duration::from_secs(2);

/// The time for which a node with a full disk misses the writes of the others.
const FALLS_BEHIND_FOR: Duration = Duration::from_secs(1);

/// The time in which the clients work without any fault, and the longest for which a task stands still
/// meanwhile, each second at other places.
const CALM: Duration = Duration::from_secs(4);
const CALM_HICCUP: Duration = Duration::from_millis(80);

/// The longest TTL of the clients' sessions, but for those that outlast a run, and the steady ones.
const SHORT_TTL_MS: u64 = 4_000;

/// The number of instances that fall silent together.
const MASS: usize = 30;

/// The number of searches, and of watches that nobody reads, beside which a heartbeat must pass.
const FLOOD: usize = 20;

impl Fuzzer {
    /// Checks that the others elect a leader without the last one, in whatever state the faults have
    /// left them (L5).
    pub(super) async fn check_election(&mut self) {
        let lost = self.leader;
        log(format!("node {lost} stays away until the others have a leader"));
        let arguments = self.members.remove(&lost);
        if fastrand::bool() && self.cluster.runs(lost) {
            self.cluster.kill(lost);
        }
        self.cut_power(lost);
        self.put("/v1/apps/pay/documents/election", json!(now().as_millis() as u64)).await;
        self.members.extend(arguments.map(|arguments| (lost, arguments)));
    }

    /// Waits until all nodes are ready, and lets the clients work for a while. Unless a node is broken
    /// or rejects much, that time is calm.
    pub(super) async fn calm_down(&mut self) {
        self.settle().await;
        for id in Vec::from_iter(self.members.keys().copied()) {
            self.until("L5: a node has to be ready", async |it: &Self| {
                let client = it.client();
                let path = format!("/v1/cluster/nodes/{id}/resume");
                let at = client.at(id);
                at.send(at.request(Method::POST, &path)).await?;
                at.ready().await
            })
            .await;
        }
        if self.probe.has_shrunk("watch_cache_size") {
            self.checker.let_readers_wait_for_history();
        }
        self.checker.set_calm(self.broken.is_empty() && !self.probe.starves_clients());
        for _ in 0..CALM.as_secs() {
            self.probe.begin_hiccups(CALM_HICCUP);
            self.pass(Duration::from_secs(1)).await;
        }
        self.probe.end_stalls();
    }

    pub(super) async fn check_liveness(&mut self) {
        log("the liveness phase begins");
        let began = now();
        self.agents.end_faults();
        self.edge.iter().for_each(|edge| edge.end_faults());
        if self.broken.is_empty() {
            self.check_full_disk().await;
        }
        self.pass(RETRANSMITTED_WITHIN.max(Duration::from_millis(STALL_MS_MAX))).await;
        self.calm_down().await;
        if self.probe.starves_clients() {
            return;
        }
        self.check_evictions().await;
        self.check_priority().await;
        self.until("L5: all clients have to work again", async |it: &Self| {
            let idle = it.checker.idle_since(began);
            idle.map_or(Ok(()), |(job, last)| Err(format!("{job} has not since {last:?}")))
        })
        .await;
        self.check_shards().await;
        self.check_agents().await;
        self.check_failover().await;
        self.clients.kill_all();
        self.until("L1: what nobody renews has to end", async |it: &Self| {
            it.checker.model().any_ending_within(SHORT_TTL_MS).map_or(Ok(()), Err)
        })
        .await;
        self.end_self_preservation().await;
    }

    /// The suspects go at once if their apps or the operator no longer want them kept (L2).
    async fn end_self_preservation(&mut self) {
        let model = self.checker.model();
        if one_in(3) {
            self.put("/v1/cluster/evictions", json!({"scope": "all", "mode": "allow"})).await;
        } else {
            for app in BTreeSet::from_iter(model.suspects().map(|key| &key.app)) {
                let write = Write::PutApp { app: app.clone(), condition: Condition::Any };
                let path = format!("/v1/apps/{app}");
                let body = json!({"self_preservation": false});
                self.until("L5: a policy has to be changed", async |it: &Self| {
                    it.checker.sends(&write.name());
                    it.client().at(it.any_member()).put(&path, &body).await
                })
                .await;
            }
        }
        self.until("L2: suspects that are not to be kept have to end", async |it: &Self| {
            let now = it.checker.model();
            let left = model.suspects().find(|key| now.suspects().any(|it| it == *key));
            left.map_or(Ok(()), |key| {
                Err(format!("{key:?} of session {} is left", now.instances[key].session))
            })
        })
        .await;
    }

    /// Each shard gets a holder, and the workers that release theirs get even shares.
    async fn check_shards(&mut self) {
        for (set, imbalance_max) in [("poll", 1.0), (STEADY, 0.0), ("b", f64::MAX)] {
            self.until("L5: shards have to be shared", async |it: &Self| {
                let response =
                    it.client().at(it.any_member()).get(&format!("/v1/shard-sets/{set}")).await;
                let view = response.map_err(|e| e.to_string())?.json();
                let counts = &view["counts"];
                let is_shared =
                    counts["unassigned"] == 0 && view["imbalance"].as_f64() <= Some(imbalance_max);
                if is_shared || counts["available_workers"] == 0 {
                    Ok(())
                } else {
                    Err(view.to_string())
                }
            })
            .await;
        }
    }

    /// L1 and L2: of many silent instances most stay, with an alarm, but not those whose app has
    /// self-preservation switched off.
    async fn check_evictions(&mut self) {
        let record = |app, number| json!({"op": "register", "app": app, "id": format!("silent-{number}"), "ip": "192.0.2.1", "ttl": "1s"});
        let items: Vec<_> =
            (0..MASS).map(|n| record("mass", n)).chain([record("brief", 0)]).collect();
        let client = self.client();
        let body = json!({"items": items});
        let at = client.at(self.any_member());
        at.post_once("/v1/instances:batch", "mass", &body).await.expect("L5: a write succeeds");
        let is_gone = async |it: &Self| match it
            .client()
            .at(it.any_member())
            .get(&instance("brief", "silent-0"))
            .await
        {
            Err(error) if error.status() == Some(404) => Ok(()),
            other => Err(format!("{other:?}")),
        };
        self.pass(TTL + EVICTED_WITHIN).await;
        // A broken node that gets heartbeats pauses the TTLs for up to a minute (rule 5).
        let is_slow = ["LEASES_PER_BATCH", "SESSIONS_PER_TURN"].map(|it| self.probe.has_shrunk(it));
        if is_slow.contains(&true) || !self.broken.is_empty() {
            self.until("L1: a silent instance has to be evicted", is_gone).await;
            self.pass(EVICTED_WITHIN).await;
        } else if let Err(found) = is_gone(self).await {
            panic!("L1: the silent instance brief/silent-0 is not evicted: {found}");
        }
        let (_, left) = at.list("mass").await.expect("L5: a read succeeds");
        // If they began one after the other, half of them have gone before their loss is a mass.
        let gone = if self.probe.has_shrunk("COMMAND_BYTES_MAX") { MASS / 2 + 2 } else { MASS / 2 };
        assert!(
            left.len() > MASS - gone,
            "L2: only {} of {MASS} silent instances are left",
            left.len()
        );
        // The node waits a second for a member that is cut off.
        let status = at.request(Method::GET, "/v1/cluster").timeout(2 * ASKS_FOR);
        let view: ClusterView = at.send(status).await.expect("L5: a node has a status").parse();
        let has_alarm = view.alarms.iter().any(|alarm| alarm.code == "self-preservation");
        assert!(has_alarm, "L2: there is no alarm: {:?}", view.alarms);
    }

    /// L3: a heartbeat waits in no queue with searches and watches. Whether it gets a thread before
    /// them, only real processes show.
    async fn check_priority(&self) {
        let client = self.client();
        let at = client.at(self.any_member());
        let alive = at.register("brief", "alive", "5s").await.expect("L5: a write succeeds");
        let watches = join_all((0..FLOOD).map(|_| Stream::open(&at, "", Form::Lines)));
        let searches = join_all((0..FLOOD).map(|_| at.get("/v1/instances?q=silent")));
        let (_, _, heartbeat) =
            tokio::join!(watches, searches, at.heartbeat("brief", "alive", alive.incarnation));
        heartbeat.expect("L3: a heartbeat succeeds beside searches and watches");
    }

    /// L4: a node with a full disk rejects writes while the others take them, and then recovers.
    async fn check_full_disk(&mut self) {
        let full = self.any_member();
        let write =
            async |it: &Self, node| it.client().at(node).register("brief", "disk", "1s").await;
        self.cluster.disk(full).set_full(true);
        self.until("L4: a full node has to be read-only", async |it: &Self| {
            match write(it, full).await {
                Err(rejected) if rejected.code() == "read-only" => Ok(()),
                other => Err(format!("{other:?}")),
            }
        })
        .await;
        self.put("/v1/apps/pay/documents/disk", json!(full)).await;
        self.pass(FALLS_BEHIND_FOR).await;
        self.cluster.disk(full).set_full(false);
        self.until("L4: a node with space has to accept writes", async |it: &Self| {
            write(it, full).await
        })
        .await;
    }
}
