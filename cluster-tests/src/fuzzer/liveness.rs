//! Checks the liveness invariants L1 to L5, L8, L9, L11 and L12 after the faults have ended.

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
use super::{Fuzzer, REQUEST_TIMEOUT, one_in};
use crate::client::instance;
use crate::watch::{Form, Stream};

/// The TTL of the instances that send no heartbeats.
const TTL: Duration = Duration::from_secs(1);
/// The maximum time between an instance's expiry and its eviction.
const EVICTED_WITHIN: Duration = Duration::from_secs(1);

/// The maximum time that TCP takes to retransmit lost data after a fault has ended.
const RETRANSMITTED_WITHIN: Duration = Duration::from_secs(2);

/// How long a node's disk stays full while the other nodes accept writes.
const FALLS_BEHIND_FOR: Duration = Duration::from_secs(1);

/// The duration of a calm period, in which the clients work without any faults.
const CALM: Duration = Duration::from_secs(4);
/// The maximum duration of a task stall during an otherwise fault-free period. Every second, the
/// fuzzer chooses new places in the code at which tasks stall.
const CALM_HICCUP: Duration = Duration::from_millis(80);

/// The longest TTL of an ordinary client session, in milliseconds. The limit does not apply to the
/// client that is exempt from faults (see the `steady` module), or to sessions that are meant to
/// outlast the run.
const SHORT_TTL_MS: u64 = 4_000;

/// The number of instances that expire together in the self-preservation check.
const MASS: usize = 30;

/// The number of searches, and of watches, that are started concurrently to put a node under load.
/// The test never reads from the watches. A heartbeat must still succeed under this load.
const FLOOD: usize = 20;

impl Fuzzer {
    /// Takes down the most recent leader, and checks that the other nodes elect a new one, whatever
    /// state the faults left them in (invariant L5).
    pub(super) async fn check_election(&mut self) {
        let lost = self.leader;
        log(format!("node {lost} stays down until the others elect a leader"));
        let arguments = self.members.remove(&lost);
        if fastrand::bool() && self.cluster.runs(lost) {
            self.cluster.kill(lost);
        }
        self.cut_power(lost);
        self.put("/v1/apps/pay/documents/election", json!(now().as_millis() as u64)).await;
        self.members.extend(arguments.map(|arguments| (lost, arguments)));
    }

    /// Ends the drains of all nodes, and waits until they are ready.
    pub(super) async fn resume_all(&mut self) {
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
    }

    /// Waits until all nodes are ready, then lets the clients work for a while.
    ///
    /// The checker treats this time as a fault-free period, unless the fuzzer has permanently
    /// broken a node or has set a limit so low that the nodes reject many requests.
    pub(super) async fn calm_down(&mut self) {
        self.resume_all().await;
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
        self.workers.iter().for_each(|workers| workers.end_faults());
        if self.broken.is_empty() {
            if !self.probe.starves_clients() && self.probe.has("gray") {
                self.check_gray_failure().await;
            }
            self.check_full_disk().await;
        }
        self.pass(RETRANSMITTED_WITHIN.max(Duration::from_millis(STALL_MS_MAX))).await;
        self.calm_down().await;
        if self.probe.starves_clients() {
            return;
        }
        self.check_evictions().await;
        self.check_priority().await;
        // Plain HTTP jobs never retry, so they succeed only by luck while they use a broken node.
        // Drains also wait for each watch that such a node has rejected.
        self.clients.avoid(self.broken.keys());
        self.until("L5: all clients have to work again", async |it: &Self| {
            let idle = it.checker.idle_since(began);
            idle.map_or(Ok(()), |(job, last)| Err(format!("{job} last succeeded at {last:?}")))
        })
        .await;
        self.check_shards().await;
        self.check_agents().await;
        self.check_failover().await;
        self.check_split().await;
        self.clients.kill_all();
        self.check_workers().await;
        self.until("L1: sessions without heartbeats have to expire", async |it: &Self| {
            it.checker.model().any_ending_within(SHORT_TTL_MS).map_or(Ok(()), Err)
        })
        .await;
        self.end_self_preservation().await;
    }

    /// Turns self-preservation off, either per app or for the whole cluster. Then checks that the
    /// expired instances that it was retaining are all evicted (invariant L2).
    async fn end_self_preservation(&mut self) {
        let model = self.checker.model();
        if one_in(3) {
            self.put("/v1/cluster/evictions", json!({"scope": "all", "mode": "allow"})).await;
        } else {
            for app in BTreeSet::from_iter(model.suspects().map(|key| &key.app)) {
                let write = Write::PutApp {
                    app: app.clone(),
                    min_available: None,
                    condition: Condition::Any,
                };
                let path = format!("/v1/apps/{app}");
                let body = json!({"self_preservation": false});
                self.until("L5: a policy has to be changed", async |it: &Self| {
                    it.checker.sends(&write.name());
                    it.client().at(it.any_member()).put(&path, &body).await
                })
                .await;
            }
        }
        self.until("L2: unprotected suspects have to be evicted", async |it: &Self| {
            let now = it.checker.model();
            let left = model.suspects().find(|key| now.suspects().any(|it| it == *key));
            left.map_or(Ok(()), |key| {
                Err(format!("{key:?} of session {} remains", now.instances[key].session))
            })
        })
        .await;
    }

    /// Checks that every shard gets a holder. Also checks that shards are balanced across the
    /// cooperative workers, which release a shard when asked to.
    async fn check_shards(&mut self) {
        for (set, imbalance_max) in [("poll", 1.0), (STEADY, 0.0), ("b", f64::MAX)] {
            self.until("L5: shards have to be assigned", async |it: &Self| {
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

    /// Lets many instances expire together, and checks that self-preservation retains most of them
    /// and raises an alarm (invariant L2). Also checks that an expired instance is still evicted if
    /// its app has self-preservation turned off (invariant L1).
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
        // A broken node that receives heartbeats pauses the TTLs for up to a minute (rule 5).
        let is_slow =
            ["LEASES_PER_BATCH", "EVICTIONS_PER_ITERATION"].map(|it| self.probe.has_shrunk(it));
        if is_slow.contains(&true) || !self.broken.is_empty() {
            self.until("L1: a silent instance has to be evicted", is_gone).await;
            self.pass(EVICTED_WITHIN).await;
        } else if let Err(found) = is_gone(self).await {
            panic!("L1: the silent instance brief/silent-0 is not evicted: {found}");
        }
        let (_, left) = at.list("mass").await.expect("L5: a read succeeds");
        // If the batch was split, the instances expire one by one, and half of them are evicted
        // before self-preservation starts.
        let gone = if self.probe.has_shrunk("COMMAND_BYTES_MAX") { MASS / 2 + 2 } else { MASS / 2 };
        assert!(
            left.len() > MASS - gone,
            "L2: only {} of {MASS} silent instances are left",
            left.len()
        );
        // The node waits up to a second for an unreachable member.
        let status = at.request(Method::GET, "/v1/cluster").timeout(2 * REQUEST_TIMEOUT);
        let view: ClusterView =
            at.send(status).await.expect("L5: a node must report its status").parse();
        let has_alarm = view.alarms.iter().any(|alarm| alarm.code == "self-preservation");
        assert!(has_alarm, "L2: there is no alarm: {:?}", view.alarms);
    }

    /// Checks that heartbeats do not queue behind searches and watches (invariant L3). Thread
    /// priorities are not covered, because they can only be tested with real processes.
    async fn check_priority(&self) {
        let client = self.client();
        let at = client.at(self.any_member());
        let alive = at.register("brief", "alive", "5s").await.expect("L5: a write succeeds");
        let watches = join_all((0..FLOOD).map(|_| Stream::open(&at, "", Form::Lines)));
        let searches = join_all((0..FLOOD).map(|_| at.get("/v1/instances?q=silent")));
        let (_, _, heartbeat) =
            tokio::join!(watches, searches, at.heartbeat("brief", "alive", alive.incarnation));
        heartbeat.expect("L3: a heartbeat succeeds during searches and watches");
    }

    /// Checks that a node with a full disk rejects writes while the other nodes accept them, and
    /// that it recovers once there is space (invariant L4).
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
