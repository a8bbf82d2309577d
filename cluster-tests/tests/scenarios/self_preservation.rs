//! Self-preservation: when many instances expire together, they become suspect and are evicted
//! slowly or recover. Single expired instances are still evicted immediately (invariant L2 in
//! ARCHITECTURE.md).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::Mutex;
use std::time::Duration;

use cluster_tests::client::{Client, NodeClient};
use cluster_tests::cluster::{Cluster, Plan};
use cluster_tests::history::logged_removals;
use cluster_tests::locks::{acquire, session};
use cluster_tests::metrics::Metrics;
use cluster_tests::wait::{holds_throughout, until};
use cluster_tests::{apply, simulated};
use futures::future::join_all;
use reqwest::Method;
use serde_json::{Value, json};
use tokio::task::JoinHandle;
use tokio::time::sleep;

use crate::three_nodes;

const TTL: Duration = Duration::from_secs(2);

/// Heartbeat interval of the instances of an [`InstanceGroup`].
const HEARTBEAT_EVERY: Duration = Duration::from_millis(400);

/// Timeout when waiting for an effect of self-preservation.
const SEEN_WITHIN: Duration = Duration::from_secs(30);

/// Value for `--self-preservation-evict-within` that is so long that self-preservation evicts no
/// instance during a test.
const NO_EVICTIONS: &str = "24h";

/// Configures three nodes whose self-preservation counts expired instances over only 2 s, and
/// evicts them within `evict_within`.
fn with_eviction_time(evict_within: &str) -> Plan {
    three_nodes()
        .set("--self-preservation-window", "2s")
        .set("--self-preservation-evict-within", evict_within)
}

/// A group of instances whose heartbeats go through one node. The instances in `silent` send none.
struct InstanceGroup {
    ids: Vec<String>,
    silent: Arc<Mutex<BTreeSet<String>>>,
    task: JoinHandle<()>,
}

impl InstanceGroup {
    async fn start(client: &Client, via: u64, app: &str, name: &str, count: usize) -> Self {
        let ids: Vec<_> = (0..count).map(|n| format!("{name}-{n}")).collect();
        let ttl = format!("{}ms", TTL.as_millis());
        let items: Vec<_> = ids
            .iter()
            .map(|id| {
                json!({"op": "register", "app": app, "id": id, "ip": "192.0.2.1", "port": 1,
                             "ttl": ttl})
            })
            .collect();
        let batch = client.at(via).request(Method::POST, "/v1/instances:batch");
        let response = client.at(via).send(batch.json(&json!({"items": items}))).await;
        assert_eq!(
            response.expect("registered").json()["results"].as_array().map(Vec::len),
            Some(count)
        );
        let silent = Arc::new(Mutex::new(BTreeSet::new()));
        let heartbeats =
            heartbeat(client.clone(), via, app.to_owned(), ids.clone(), silent.clone());
        Self { ids, silent, task: tokio::spawn(heartbeats) }
    }

    /// Stops the heartbeats of the first `count` instances.
    fn stop(&self, count: usize) {
        self.silent.lock().expect("a lock").extend(self.ids.iter().take(count).cloned());
    }

    /// Resumes all heartbeats.
    fn resume(&self) {
        self.silent.lock().expect("a lock").clear();
    }
}

impl Drop for InstanceGroup {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn heartbeat(
    client: Client,
    via: u64,
    app: String,
    ids: Vec<String>,
    silent: Arc<Mutex<BTreeSet<String>>>,
) {
    let client = client.with_timeout(Duration::from_secs(1));
    loop {
        let heartbeats: Vec<_> = {
            let silent = silent.lock().expect("a lock");
            let heartbeats = ids.iter().filter(|id| !silent.contains(*id));
            heartbeats.map(|id| format!("/v1/apps/{app}/instances/{id}/heartbeat")).collect()
        };
        let at = client.at(via);
        // Failures are ignored: the TTL leaves time for several attempts.
        join_all(heartbeats.iter().map(|path| at.send(at.request(Method::PUT, path)))).await;
        sleep(HEARTBEAT_EVERY).await;
    }
}

/// Counts an app's instances by state.
async fn states(at: &NodeClient<'_>, app: &str) -> Result<BTreeMap<String, usize>, String> {
    let path = format!("/v1/apps/{app}/instances?limit=10000");
    let list = at.get(&path).await.map_err(|e| e.to_string())?.json();
    let mut states = BTreeMap::new();
    for instance in list["instances"].as_array().into_iter().flatten() {
        let state = instance["state"].as_str().unwrap_or_default().to_owned();
        *states.entry(state).or_default() += 1;
    }
    Ok(states)
}

/// Waits until an app has exactly `up` healthy and `suspect` suspect instances.
async fn wait_for(at: &NodeClient<'_>, app: &str, up: usize, suspect: usize) {
    let wanted: BTreeMap<String, usize> = [("up", up), ("suspect", suspect)]
        .into_iter()
        .filter(|(_, count)| *count > 0)
        .map(|(state, count)| (state.to_owned(), count))
        .collect();
    until(&format!("{app} has {wanted:?}"), SEEN_WITHIN, async || {
        let states = states(at, app).await?;
        if states == wanted { Ok(()) } else { Err(format!("{states:?}")) }
    })
    .await;
}

/// Returns the groups of instances that are in self-preservation, for example `app pay` or `all`.
async fn preserved_scopes(at: &NodeClient<'_>) -> Result<Vec<String>, String> {
    let status = at.get("/v1/cluster/evictions").await.map_err(|e| e.to_string())?.json();
    let scope = |self_preservation: &Value| {
        let of = ["scope", "app", "node"]
            .map(|field| self_preservation[field].as_str().unwrap_or_default());
        of.join(" ").trim_end().to_owned()
    };
    Ok(status["scopes"].as_array().into_iter().flatten().map(scope).collect())
}

async fn wait_for_preserved_scopes(at: &NodeClient<'_>, wanted: &[&str]) {
    until(&format!("self-preservation in {wanted:?}"), SEEN_WITHIN, async || {
        let preserved_scopes = preserved_scopes(at).await?;
        if preserved_scopes == wanted { Ok(()) } else { Err(format!("{preserved_scopes:?}")) }
    })
    .await;
}

/// Overrides self-preservation for an app, as an operator would. `mode` is `allow` (evict at the
/// normal rate) or `suspend` (evict nothing).
async fn set_override(at: &NodeClient<'_>, app: &str, mode: &str) {
    let body = json!({"scope": "app", "app": app, "mode": mode, "reason": "a test"});
    at.put("/v1/cluster/evictions", &body).await.expect("the override is set");
}

/// Returns the reason why self-preservation last ended, from the event history.
async fn last_end(at: &NodeClient<'_>) -> Option<String> {
    let events = at.get("/v1/events?kind=alarm&limit=1000").await.ok()?.json();
    let mut events = events["events"].as_array()?.iter();
    let end = events.find(|event| event["event"] == "delete")?;
    end["reason"].as_str().map(str::to_owned)
}

async fn wait_for_end(at: &NodeClient<'_>, reason: &str) {
    until("the history has the reason of its end", SEEN_WITHIN, async || {
        let end = last_end(at).await;
        if end.as_deref() == Some(reason) { Ok(()) } else { Err(format!("{end:?}")) }
    })
    .await;
}

/// Checks that `count` instances of the app were removed, and that the nodes agree on the revision
/// of each removal.
fn check_removed_once(cluster: &Cluster, app: &str, count: usize) {
    let mut removals: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for removal in logged_removals(cluster).into_iter().filter(|d| d.incarnation.app == app) {
        removals
            .entry(removal.incarnation.id.clone())
            .or_default()
            .push((removal.node, removal.revision));
    }
    assert_eq!(removals.len(), count, "{removals:?}");
    for (id, seen) in removals {
        let nodes: BTreeSet<_> = seen.iter().map(|(node, _)| node).collect();
        let revisions: BTreeSet<_> = seen.iter().map(|(_, revision)| revision).collect();
        assert_eq!(
            (nodes.len(), revisions.len()),
            (seen.len(), 1),
            "{id} was removed more than once"
        );
    }
}

#[apply(simulated)]
async fn a_mass_loss_marks_instances_suspect_and_all_can_recover() {
    let cluster = with_eviction_time(NO_EVICTIONS).start().await;
    let client = cluster.client();
    let (leader, followers) = cluster.leader_and_followers().await;
    let pay = InstanceGroup::start(&client, followers[0], "pay", "p", 40).await;
    let other = InstanceGroup::start(&client, followers[1], "other", "o", 200).await;
    let at = client.at(leader);
    pay.stop(35);
    wait_for(&at, "pay", 5, 35).await;
    wait_for_preserved_scopes(&at, &["app pay"]).await;
    // `/v1/cluster` reads the follower's local state. A linearizable read makes the follower catch
    // up first.
    wait_for(&client.at(followers[0]), "pay", 5, 35).await;
    let seen = client.at(followers[0]).get("/v1/cluster").await.expect("the cluster").json();
    assert_eq!(seen["alarms"][0]["code"], "self-preservation", "{seen}");
    assert_eq!(seen["counts"]["suspect"], 35, "{seen}");

    // A single expired instance of another app is still evicted.
    other.stop(1);
    wait_for(&at, "other", 199, 0).await;
    assert_eq!(states(&at, "pay").await.expect("a list")["suspect"], 35);

    pay.resume();
    wait_for(&at, "pay", 40, 0).await;
    wait_for_preserved_scopes(&at, &[]).await;
    wait_for_end(&at, "recovered").await;
    check_removed_once(&cluster, "pay", 0);
}

#[apply(simulated)]
async fn self_preservation_evicts_slowly_and_ends_automatically() {
    let cluster = with_eviction_time("20s").start().await;
    let client = cluster.client();
    let (leader, followers) = cluster.leader_and_followers().await;
    let pay = InstanceGroup::start(&client, followers[0], "pay", "p", 40).await;
    let _other = InstanceGroup::start(&client, followers[0], "other", "o", 200).await;
    let at = client.at(leader);
    pay.stop(40);
    wait_for_preserved_scopes(&at, &["app pay"]).await;
    until("some are evicted and others are suspect", SEEN_WITHIN, async || {
        let states = states(&at, "pay").await?;
        match states.get("suspect") {
            Some(1..40) => Ok(()),
            _ => Err(format!("{states:?}")),
        }
    })
    .await;
    wait_for(&at, "pay", 0, 0).await;
    wait_for_preserved_scopes(&at, &[]).await;
    wait_for_end(&at, "evicted").await;
    cluster.converged().await;
    check_removed_once(&cluster, "pay", 40);
}

#[apply(simulated)]
async fn overrides_suspend_a_small_eviction_and_allow_a_large_one() {
    let cluster = with_eviction_time(NO_EVICTIONS).start().await;
    let client = cluster.client();
    let (leader, followers) = cluster.leader_and_followers().await;
    let pay = InstanceGroup::start(&client, leader, "pay", "p", 40).await;
    let _other = InstanceGroup::start(&client, leader, "other", "o", 200).await;
    let at = client.at(followers[0]);
    set_override(&at, "pay", "suspend").await;
    pay.stop(3);
    wait_for(&at, "pay", 37, 3).await;
    at.delete("/v1/cluster/evictions?scope=app&app=pay").await.expect("cleared");
    wait_for(&at, "pay", 37, 0).await;

    pay.stop(40);
    wait_for_preserved_scopes(&at, &["app pay"]).await;
    wait_for(&at, "pay", 0, 37).await;
    set_override(&at, "pay", "allow").await;
    wait_for(&at, "pay", 0, 0).await;
    wait_for_preserved_scopes(&at, &[]).await;
    wait_for_end(&at, "operator").await;
    cluster.converged().await;
    check_removed_once(&cluster, "pay", 40);
}

/// Waits until the shard set `poll` has these numbers of assigned shards, of shards that suspects
/// hold, and of workers.
async fn wait_for_shards(at: &NodeClient<'_>, wanted: [u64; 3]) {
    until(&format!("the set has {wanted:?}"), SEEN_WITHIN, async || {
        let set = at.get("/v1/shard-sets/poll").await.map_err(|e| e.to_string())?.json();
        let counts = ["assigned", "suspect", "workers"].map(|name| set["counts"][name].clone());
        if counts == wanted { Ok(()) } else { Err(set.to_string()) }
    })
    .await;
}

/// Starts 24 workers that share 48 shards. Returns the workers and the shards' instances.
async fn start_workers(client: &Client, via: u64) -> [InstanceGroup; 2] {
    let workers = InstanceGroup::start(client, via, "work", "w", 24).await;
    let pay = InstanceGroup::start(client, via, "pay", "p", 48).await;
    let set = json!({"workers": "work", "apps": ["pay"]});
    client.at(via).put("/v1/shard-sets/poll", &set).await.expect("created");
    wait_for_shards(&client.at(via), [48, 0, 24]).await;
    [workers, pay]
}

#[apply(simulated)]
async fn others_take_over_after_a_mass_loss_of_workers_and_lock_holders() {
    let cluster = with_eviction_time(NO_EVICTIONS).start().await;
    let client = cluster.client();
    let (leader, _) = cluster.leader_and_followers().await;
    let at = client.at(leader);
    let [workers, _pay] = start_workers(&client, leader).await;
    workers.stop(16);
    wait_for_shards(&at, [48, 0, 8]).await;

    // Suspend evictions until all holders have expired, so that they count as one mass loss.
    let suspend = json!({"scope": "all", "mode": "suspend"});
    at.put("/v1/cluster/evictions", &suspend).await.expect("suspended");
    for n in 0..40 {
        let name = format!("holder-{n}");
        let session = session(&at, &name, "2s").await;
        let member = json!({"ip": "192.0.2.1", "port": 1, "session": session});
        at.put(&format!("/v1/apps/jobs/instances/{name}"), &member).await.expect("registered");
        acquire(&at, &name, &session, "0s").await.expect("it is free");
    }
    wait_for(&at, "jobs", 0, 40).await;
    at.delete("/v1/cluster/evictions?scope=all").await.expect("cleared");
    wait_for(&at, "jobs", 0, 0).await;
    assert_eq!(at.get("/v1/locks").await.expect("listed").json()["locks"], json!([]));
    assert_eq!(at.events("kind=alarm").await.expect("the history"), [Value::Null; 0]);
}

#[apply(simulated)]
async fn a_policy_keeps_silent_workers_until_it_is_changed() {
    let cluster = with_eviction_time(NO_EVICTIONS).start().await;
    let client = cluster.client();
    let (leader, _) = cluster.leader_and_followers().await;
    let at = client.at(leader);
    let set_policy = async |is_on| {
        at.put("/v1/apps/work", &json!({"self_preservation": is_on})).await.expect("stored");
    };
    set_policy(true).await;
    let [workers, _pay] = start_workers(&client, leader).await;
    workers.stop(16);
    wait_for_shards(&at, [48, 32, 24]).await;
    let _new = InstanceGroup::start(&client, leader, "pay", "new", 44).await;
    wait_for_shards(&at, [92, 32, 24]).await;
    let seen = at.get("/v1/cluster").await.expect("the cluster").json();
    assert_eq!(seen["alarms"][0]["code"], "no-workers", "{seen}");
    let metrics = Metrics::of(&at).await.expect("the metrics");
    assert_eq!(metrics.value("roster_suspect_shards", &[]), 32.0);
    assert_eq!(metrics.value("roster_shard_workers", &[("state", "suspect")]), 16.0);

    set_policy(false).await;
    wait_for_shards(&at, [92, 0, 8]).await;
}

#[apply(simulated)]
async fn instances_behind_an_unreachable_node_are_not_evicted() {
    let cluster = with_eviction_time(NO_EVICTIONS).start().await;
    let client = cluster.client();
    let (leader, followers) = cluster.leader_and_followers().await;
    // The 20 `far` instances send their heartbeats through the node that will be paused. They are
    // too small a part of the app to start self-preservation for the app, so only self-preservation
    // for that node can protect them.
    let _near = InstanceGroup::start(&client, leader, "pay", "near", 100).await;
    let _far = InstanceGroup::start(&client, followers[0], "pay", "far", 20).await;
    let single = InstanceGroup::start(&client, followers[1], "pay", "single", 1).await;
    let at = client.at(leader);
    wait_for(&at, "pay", 121, 0).await;
    cluster.pause(followers[0]);
    let by_node = format!("node  {}", followers[0]);
    wait_for(&at, "pay", 101, 20).await;
    wait_for_preserved_scopes(&at, &[&by_node]).await;
    single.stop(1);
    wait_for(&at, "pay", 100, 20).await;
    holds_throughout("no instance is evicted", TTL * 2, async || {
        let states = states(&at, "pay").await?;
        if states.values().sum::<usize>() == 120 { Ok(()) } else { Err(format!("{states:?}")) }
    })
    .await;
    cluster.resume_node(followers[0]);
    wait_for(&at, "pay", 120, 0).await;
    wait_for_preserved_scopes(&at, &[]).await;
    check_removed_once(&cluster, "pay", 1);
}

#[apply(simulated)]
async fn self_preservation_survives_a_leader_change() {
    let mut cluster = with_eviction_time(NO_EVICTIONS).start().await;
    let client = cluster.client();
    let (leader, followers) = cluster.leader_and_followers().await;
    let pay = InstanceGroup::start(&client, followers[0], "pay", "p", 40).await;
    let _other = InstanceGroup::start(&client, followers[0], "other", "o", 200).await;
    pay.stop(35);
    wait_for(&client.at(leader), "pay", 5, 35).await;
    cluster.kill(leader);
    let next = cluster.leader_except(&[leader]).await;
    let at = client.at(next);
    holds_throughout("the new leader evicts none of them", TTL * 3, async || {
        let states = states(&at, "pay").await.unwrap_or_default();
        match states.get("suspect") {
            Some(35) | None => Ok(()),
            Some(_) => Err(format!("{states:?}")),
        }
    })
    .await;
    wait_for(&at, "pay", 5, 35).await;
    assert_eq!(preserved_scopes(&at).await.expect("the scopes in self-preservation"), ["app pay"]);
    // Suspect instances are up again after a heartbeat to the new leader.
    pay.resume();
    wait_for(&at, "pay", 40, 0).await;
    pay.stop(35);
    wait_for(&at, "pay", 5, 35).await;
    set_override(&at, "pay", "allow").await;
    wait_for(&at, "pay", 5, 0).await;
    cluster.start(leader, &[]);
    cluster.ready().await;
    cluster.converged().await;
    check_removed_once(&cluster, "pay", 35);
}
