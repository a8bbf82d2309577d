//! Consul's keys and sessions through an agent, while nodes and agents fail.

use std::time::Duration;

use cluster_tests::client::{CallResult, Client};
use cluster_tests::cluster::Cluster;
use cluster_tests::wait::{holds_throughout, until};
use cluster_tests::{apply, simulated};
use futures::future::join_all;
use reqwest::Method;
use serde_json::{Value, json};
use simulator::MAIN_HOST;
use simulator::network::{Impairment, impair};
use tokio::time::{Instant, sleep};

use super::tenants::{secured, start};
use super::{Host, RECOVERS_WITHIN, lasting, put_secret, status};
use crate::three_nodes;

/// A client of an agent that holds the key `leader`.
struct Holder {
    port: Client,
    session: String,
}

impl Holder {
    /// Creates a session with these options, and acquires the key.
    async fn new(host: &Host, options: Value) -> Self {
        let port = host.port.with_timeout(Duration::from_secs(600));
        let created = port.at(0).put("/v1/session/create", &options).await.expect("a session");
        let holder = Self { port, session: created.json()["ID"].as_str().expect("an id").into() };
        assert!(holder.acquire("leader").await);
        holder
    }

    async fn acquire(&self, key: &str) -> bool {
        let path = format!("/v1/kv/{key}?acquire={}", self.session);
        self.port.at(0).put(&path, &1).await.expect("a response").json() == true
    }

    async fn renew(&self) -> CallResult {
        self.port.at(0).put(&format!("/v1/session/renew/{}", self.session), &()).await
    }

    /// Waits for a change of the key, as the holder of a lock does.
    async fn next_change(&self) -> CallResult {
        let index = self.port.at(0).get("/v1/kv/leader").await?.consul_index.expect("an index");
        self.port.at(0).get(&format!("/v1/kv/leader?consistent&index={index}")).await
    }
}

async fn is_held(cluster: &Cluster) -> Result<(), String> {
    let key = cluster.client().at(1).get("/v1/keys/leader").await.map_err(|e| e.to_string())?;
    if key.json()["session"].is_string() { Ok(()) } else { Err("it was released".into()) }
}

/// Counts up with check-and-set through an agent at the leader, while `fail` takes that node away.
async fn no_request_fails_and_the_lock_stays_when(fail: impl FnOnce(&mut Cluster, u64)) {
    let mut cluster = three_nodes().start().await;
    let leader = cluster.leader().await;
    let host = Host::start(&cluster, leader as usize - 1).await;
    let holder = Holder::new(&host, json!({"TTL": "10s"})).await;
    let at = holder.port.at(0);
    let count = async {
        let mut index = json!(0);
        for number in 0..600 {
            let written = at.put(&format!("/v1/kv/count?cas={index}"), &number).await;
            assert_eq!(written.expect("a response").json(), true, "write {number}");
            index =
                at.get("/v1/kv/count").await.expect("a response").json()[0]["ModifyIndex"].take();
            holder.renew().await.expect("it is renewed");
            sleep(Duration::from_millis(50)).await;
        }
    };
    let fault = async {
        sleep(Duration::from_secs(3)).await;
        fail(&mut cluster, leader);
    };
    tokio::select! {
        _ = async { tokio::join!(count, fault) } => {}
        change = holder.next_change() => panic!("the holder would give up its lock: {change:?}"),
    }
}

#[apply(simulated)]
async fn the_holder_of_a_key_does_not_notice_that_the_leader_is_killed() {
    no_request_fails_and_the_lock_stays_when(Cluster::kill).await;
}

#[apply(simulated)]
async fn the_holder_of_a_key_does_not_notice_that_the_leader_freezes() {
    no_request_fails_and_the_lock_stays_when(|cluster, node| cluster.pause(node)).await;
}

#[apply(simulated)]
async fn the_holder_of_a_key_does_not_notice_that_the_leader_is_cut_off() {
    no_request_fails_and_the_lock_stays_when(|cluster, node| {
        cluster.network().cut((1..=3).filter(|it| *it != node).map(|it| (node, it)));
    })
    .await;
}

#[apply(simulated)]
async fn a_write_whose_response_is_lost_takes_effect_once_and_succeeds() {
    let cluster = three_nodes().start().await;
    let host = Host::start(&cluster, 0).await;
    let port = host.port.with_timeout(Duration::from_secs(60));
    port.at(0).put("/v1/kv/opens-the-connection", &1).await.expect("it is written");
    let _lost = impair(Impairment::Cut, |from, to| (from, to) == (1, MAIN_HOST));
    let began = Instant::now();
    let created = port.at(0).put("/v1/kv/new?cas=0", &1).await.expect("a response");
    assert!(began.elapsed() > Duration::from_secs(1), "the first attempt got its response");
    assert_eq!(created.json(), true);
}

#[apply(simulated)]
async fn without_a_quorum_every_request_fails_with_500_before_the_session_could_end() {
    let cluster = three_nodes().start().await;
    let host = Host::start(&cluster, 1).await;
    let holder = Holder::new(&host, json!({"TTL": "10s"})).await;
    let fault = async {
        sleep(Duration::from_secs(1)).await;
        cluster.network().cut([(1, 2), (1, 3), (2, 3)]);
        Instant::now()
    };
    let (change, since) = tokio::join!(holder.next_change(), fault);
    assert_eq!(status(change), 500);
    assert!(since.elapsed() < Duration::from_secs(15), "it took {:?}", since.elapsed());
    let at = holder.port.at(0);
    assert_eq!(status(at.get("/v1/kv/leader").await), 500);
    assert_eq!(status(at.put("/v1/kv/other", &1).await), 500);
    assert_eq!(status(holder.renew().await), 500);
    assert_eq!(
        at.get("/v1/kv/leader?stale").await.expect("a response").json()[0]["Session"],
        holder.session
    );
}

#[apply(simulated)]
async fn a_session_lives_twice_its_ttl_even_if_all_sessions_fall_silent() {
    let cluster = three_nodes().nodes(1).start().await;
    let host = Host::start(&cluster, 0).await;
    // These fall silent first, which starts self-preservation for the whole registry.
    for id in 0..100 {
        cluster.client().at(1).register("pay", &id.to_string(), "10s").await.expect("registered");
    }
    let options = json!({"TTL": "10s", "Checks": []});
    for _ in 0..50 {
        host.port.at(0).put("/v1/session/create", &options).await.expect("a session");
    }
    let holder = Holder::new(&host, options).await;
    holds_throughout("the key is held", Duration::from_secs(19), async || is_held(&cluster).await)
        .await;
    sleep(Duration::from_secs(3)).await;
    assert_eq!(is_held(&cluster).await, Err("it was released".into()));
    assert_eq!(status(holder.renew().await), 404);
    let (_, preserved) = cluster.client().at(1).list("pay").await.expect("a list");
    assert!(preserved.len() > 50, "only {} instances were preserved", preserved.len());
    assert_eq!(host.port.at(0).get("/v1/session/list").await.expect("a list").json(), json!([]));
}

#[apply(simulated)]
async fn a_session_survives_the_restart_of_its_agent_but_not_its_death() {
    let cluster = three_nodes().nodes(1).start().await;
    let start = || Host::with(&cluster.endpoints(0), None, lasting(1), Vec::new());
    let host = start();
    Holder::new(&host, json!({})).await;
    host.agent.stop_for_restart().await;
    sleep(Duration::from_secs(5)).await;
    let host = start();
    holds_throughout("the key is held", 3 * RECOVERS_WITHIN, async || is_held(&cluster).await)
        .await;
    host.agent.stop_for_restart().await;
    sleep(RECOVERS_WITHIN).await;
    assert_eq!(is_held(&cluster).await, Err("it was released".into()));
}

#[apply(simulated)]
async fn a_session_ends_when_its_check_fails_and_the_lock_delay_keeps_others_out() {
    let cluster = three_nodes().nodes(1).start().await;
    let host = Host::with_pay(&cluster, 0).await;
    let other = Holder::new(&host, json!({"LockDelay": "0s"})).await;
    other.port.at(0).delete("/v1/kv/leader").await.expect("deleted");
    let holder = Holder::new(&host, json!({"ServiceChecks": [{"ID": "service:pay"}]})).await;
    let fail = async {
        sleep(Duration::from_secs(1)).await;
        host.put("check/fail/service:pay", Value::Null).await;
    };
    let (change, ()) = tokio::join!(holder.next_change(), fail);
    assert_eq!(change.expect("the key").json()[0]["Session"], Value::Null);
    sleep(Duration::from_secs(14)).await;
    assert!(!other.acquire("leader").await);
    sleep(Duration::from_secs(2)).await;
    assert!(other.acquire("leader").await);
}

#[apply(simulated)]
async fn many_blocking_queries_share_one_on_the_nodes_and_all_see_the_change() {
    let cluster = three_nodes().nodes(1).start().await;
    let host = Host::start(&cluster, 0).await;
    let holder = Holder::new(&host, json!({})).await;
    let change = async {
        sleep(Duration::from_secs(2)).await;
        let used = host.metric("limit_used{limit=\"key_queries\"}").await;
        cluster.client().at(1).put("/v1/keys/leader", &2).await.expect("written");
        used
    };
    let (responses, used) = tokio::join!(join_all((0..50).map(|_| holder.next_change())), change);
    assert_eq!(used, 1);
    for response in responses {
        assert_eq!(response.expect("the key").json()[0]["Value"], "Mg==");
    }
}

#[apply(simulated)]
async fn a_caller_reaches_only_the_keys_of_its_own_token() {
    let cluster = secured().await;
    let (host, port) = start(&cluster).await;
    let token = put_secret(&cluster, "db", "A", json!({"grants": ["write-keys db/*"]})).await;
    let caller = port.with_token(Some(token));
    assert_eq!(status(caller.at(0).put("/v1/kv/db/leader", &1).await), 200);
    assert_eq!(status(caller.at(0).put("/v1/kv/other", &1).await), 403);
    assert_eq!(status(host.port.at(0).get("/v1/kv/db/leader").await), 403);

    let created = caller.at(0).put("/v1/session/create", &json!({"TTL": "10s"})).await;
    let session = created.expect("a session").json()["ID"].take();
    let acquire = format!("/v1/kv/db/leader?acquire={}", session.as_str().expect("an id"));
    assert_eq!(caller.at(0).put(&acquire, &1).await.expect("a response").json(), true);
    cluster.client().at(1).delete("/v1/tokens/db").await.expect("revoked");
    let key = cluster.client().at(1).get("/v1/keys/db/leader").await.expect("it stays");
    assert_eq!(key.json()["session"], Value::Null);
    until("the agent rejects the token", RECOVERS_WITHIN, async || {
        let status = status(caller.at(0).get("/v1/kv/db/leader").await);
        if status == 403 { Ok(()) } else { Err(status) }
    })
    .await;
}

#[apply(simulated)]
async fn an_idle_caller_keeps_a_session_that_depends_on_the_agent() {
    let cluster = secured().await;
    let (_host, port) = start(&cluster).await;
    let token = put_secret(&cluster, "db", "A", json!({"grants": ["write-keys *"]})).await;
    let caller = port.with_token(Some(token));
    let session =
        caller.at(0).put("/v1/session/create", &()).await.expect("a session").json()["ID"].take();
    let acquire = format!("/v1/kv/leader?acquire={}", session.as_str().expect("an id"));
    caller.at(0).put(&acquire, &1).await.expect("a response");
    sleep(Duration::from_mins(16)).await;
    assert_eq!(is_held(&cluster).await, Ok(()));
}

#[apply(simulated)]
async fn unfinished_large_requests_delay_only_other_large_ones_and_time_out() {
    let cluster = three_nodes().nodes(1).start().await;
    let host = Host::start(&cluster, 0).await;
    let port = host.port.with_timeout(Duration::from_secs(600));
    let at = port.at(0);
    let unfinished = |_| {
        let body =
            reqwest::Body::wrap_stream(futures::stream::pending::<std::io::Result<Vec<u8>>>());
        at.send(at.request(Method::PUT, "/v1/kv/a").body(body))
    };
    let others = async {
        sleep(Duration::from_secs(30)).await;
        let mut seconds = Vec::new();
        for bytes in [100, 100_000] {
            let began = Instant::now();
            at.put("/v1/kv/b", &"x".repeat(bytes)).await.expect("it is written");
            seconds.push(began.elapsed().as_secs_f32().round());
        }
        seconds
    };
    let (responses, seconds) = tokio::join!(join_all((0..40).map(unfinished)), others);
    assert_eq!(seconds, [0.0, 30.0]);
    assert!(responses.into_iter().all(|response| status(response) == 500));
}
