//! Planned work does not take out a service (invariant S26).

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::time::Duration;

use cluster_tests::client_in_order;
use cluster_tests::cluster::Cluster;
use cluster_tests::wait::{holds_throughout, until};
use cluster_tests::{apply, simulated};
use futures::future::join_all;
use roster_client::{Call, Client, Code, Error, InstanceCache};
use roster_wire::host::HostChanged;
use roster_wire::subscriber::LEASE;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::{Host, RECOVERS_WITHIN, service, settings, until_listed};
use crate::drains::hanging;
use crate::{operate, three_nodes};

const WAIT: Duration = Duration::from_secs(600);

fn client(cluster: &Cluster) -> Client {
    client_in_order(&cluster.endpoints(0))
}

fn boot(endpoints: &str, number: usize, apps: &[String]) -> Host {
    let file = apps.iter().map(|app| service(json!({"name": app})));
    Host::with(endpoints, None, settings(number), file.collect())
}

async fn drain(client: &Client, host: usize, wait: Duration) -> Result<HostChanged, Error> {
    client.send_drain(Call::put(format!("/v1/hosts/host-{host}/drain")), wait).await?.json()
}

async fn resume(client: &Client, host: usize) {
    client.send(Call::delete(format!("/v1/hosts/host-{host}/drain"))).await.expect("resumed");
}

#[apply(simulated)]
async fn twenty_hosts_reboot_at_once_while_the_leader_dies_and_no_call_fails() {
    const HOSTS: usize = 20;
    const APPS: usize = 10;
    const MIN_AVAILABLE: usize = 4;
    // Each app has six instances, on hosts that it shares with several other apps.
    let apps_on = |host: usize| [0, 1, 3].map(|step| format!("app-{}", (host + step) % APPS));
    let mut cluster = three_nodes().start().await;
    let endpoints = cluster.endpoints(0);
    let client = client(&cluster);
    let hosts = Vec::from_iter((1..=HOSTS).map(|it| (it, boot(&endpoints, it, &apps_on(it)))));
    let mut callers = Vec::new();
    for app in (0..APPS).map(|number| format!("app-{number}")) {
        let policy = json!({"min_available": MIN_AVAILABLE});
        cluster.client().at(1).put(&format!("/v1/apps/{app}"), &policy).await.expect("it is set");
        callers.push(client.watch_instances(&app).await.expect("a cache"));
    }
    let has_all = |caller: &InstanceCache| caller.instances().len() == 6;
    let all_are_up = async || callers.iter().all(has_all).then_some(()).ok_or("some are missing");
    until("all instances are up", RECOVERS_WITHIN, all_are_up).await;

    let down = RefCell::new(BTreeSet::new());
    let mut most_down = 0;
    let reboot = async |(number, host): (usize, Host)| {
        let drained = drain(&client, number, WAIT).await.expect("its turn comes");
        assert!(drained.drain.is_some_and(|it| it.complete));
        down.borrow_mut().insert(format!("host-{number}"));
        host.agent.stop().await;
        sleep(Duration::from_millis(fastrand::u64(1_000..20_000))).await;
        down.borrow_mut().remove(&format!("host-{number}"));
        // The operator does not wait until the services have registered again.
        resume(&client, number).await;
        boot(&endpoints, number, &apps_on(number))
    };
    let call_all_the_time = async {
        loop {
            for caller in &callers {
                let instances = caller.instances();
                assert!(instances.len() >= MIN_AVAILABLE, "S26: a caller has only {instances:?}");
                let dead = instances.iter().find(|it| down.borrow().contains(it.hostname.as_str()));
                assert!(dead.is_none(), "S20: a call would fail: {dead:?}");
            }
            most_down = most_down.max(down.borrow().len());
            sleep(Duration::from_millis(5)).await;
        }
    };
    let kill_leader = async {
        sleep(Duration::from_millis(fastrand::u64(..20_000))).await;
        let (leader, _) = cluster.leader_and_followers().await;
        cluster.kill(leader);
    };
    let reboots = async { tokio::join!(join_all(hosts.into_iter().map(reboot)), kill_leader) };
    let (_hosts, ()) = tokio::select! {
        rebooted = reboots => rebooted,
        never = call_all_the_time => never,
    };
    until("all instances are back", RECOVERS_WITHIN, all_are_up).await;
    assert!(most_down > 1, "the hosts rebooted one after another");
}

#[apply(simulated)]
async fn a_drain_waits_only_if_another_instance_can_take_over() {
    let cluster = three_nodes().start().await;
    let client = client(&cluster);
    let _one = Host::with_pay(&cluster, 1).await;
    let began = Instant::now();
    let alone = drain(&client, 1, WAIT).await.expect_err("it has the only instance");
    assert!(alone.is(Code::TooFewInstances) && alone.to_string().contains("\"pay\""), "{alone}");
    assert!(began.elapsed() < LEASE);

    let two = Host::with_pay(&cluster, 2).await;
    two.put("check/fail/service:pay", Value::Null).await;
    let timed_out = drain(&client, 1, LEASE).await.expect_err("the other one is unhealthy");
    assert!(timed_out.is(Code::BelowMinAvailable), "{timed_out}");
    until_listed(&cluster, Duration::ZERO, &["pay@host-1 up", "pay@host-2 unhealthy"]).await;

    // Waiting does not fill the log with attempts.
    let recovery = async {
        let revision = async || cluster.client().at(1).list("pay").await.expect("a list").0;
        sleep(LEASE).await;
        let before = revision().await;
        sleep(Duration::from_secs(20)).await;
        let written = revision().await - before;
        assert!(written <= 1, "{written} entries, of which only one can be the clock's");
        two.put("check/pass/service:pay", Value::Null).await;
    };
    let (drained, ()) = tokio::join!(drain(&client, 1, WAIT), recovery);
    drained.expect("it is drained");
    until_listed(&cluster, Duration::ZERO, &["pay@host-1 draining", "pay@host-2 up"]).await;
}

#[apply(simulated)]
async fn a_drain_of_a_host_waits_for_the_subscribers_of_its_self_registered_instances() {
    let cluster = three_nodes().start().await;
    let client = client(&cluster);
    let _host = Host::start(&cluster, 1).await;
    for number in [1, 2] {
        let record = json!({"hostname": format!("host-{number}"), "ttl": "1h"});
        let path = format!("/v1/apps/pay/instances/{number}");
        cluster.client().at(1).put(&path, &record).await.expect("registered");
    }
    sleep(LEASE).await;
    let _watch = hanging(&cluster, 3).await;
    let impatient = drain(&client, 1, Duration::from_secs(1)).await.expect("it is drained");
    assert!(impatient.drain.is_some_and(|it| !it.complete));
    until_listed(&cluster, Duration::ZERO, &["1 draining", "2 up"]).await;
}

#[apply(simulated)]
async fn a_host_is_resumed_only_after_its_dead_instances_are_gone() {
    let cluster = three_nodes().start().await;
    let client = client(&cluster);
    let _hosts = [Host::with_pay(&cluster, 1).await, Host::with_pay(&cluster, 2).await];
    let record = json!({"hostname": "host-1", "ttl": "90s"});
    let path = "/v1/apps/pay/instances/dead";
    cluster.client().at(1).put(path, &record).await.expect("registered");
    drain(&client, 1, WAIT).await.expect("it is drained");
    let resume =
        async |wait| client.send_drain(Call::delete("/v1/hosts/host-1/drain".into()), wait).await;

    // A new leader restarts all TTLs, which is no sign of life.
    let change_leader = async {
        sleep(LEASE).await;
        let (_, followers) = cluster.leader_and_followers().await;
        operate(&cluster.client(), followers[0], "lead").await;
    };
    let (impatient, ()) = tokio::join!(resume(Duration::from_secs(30)), change_leader);
    let error = impatient.expect_err("an instance is silent");
    assert!(error.is(Code::NoHeartbeat) && error.to_string().contains("pay/dead"), "{error}");

    resume(WAIT).await.expect("it is resumed");
    until_listed(&cluster, Duration::ZERO, &["pay@host-1 up", "pay@host-2 up"]).await;
}

#[apply(simulated)]
async fn a_host_with_a_dead_instance_stays_drained_if_the_leader_dies_during_the_resume() {
    let mut cluster = three_nodes().start().await;
    let _hosts = [Host::with_pay(&cluster, 1).await, Host::with_pay(&cluster, 2).await];
    let record = json!({"hostname": "host-1", "ttl": "1h"});
    cluster.client().at(1).put("/v1/apps/pay/instances/dead", &record).await.expect("registered");
    drain(&client(&cluster), 1, WAIT).await.expect("it is drained");

    // The new leader restarts all TTLs. A request must not take that for a heartbeat, at whichever
    // moment of the election it arrives.
    let (leader, followers) = cluster.leader_and_followers().await;
    cluster.kill(leader);
    let client = &Client::new(&format!("http://{}", cluster.api(followers[0]))).expect("a client");
    let resume = async |number| {
        sleep(Duration::from_millis(50) * number).await;
        let call = Call::delete("/v1/hosts/host-1/drain".into());
        client.send_drain(call, Duration::from_secs(10)).await
    };
    for result in join_all((0..20).map(resume)).await {
        let error = result.expect_err("an instance is silent");
        assert!(error.is(Code::NoHeartbeat), "{error}");
    }
}

#[apply(simulated)]
async fn a_request_that_waits_keeps_what_another_operator_has_set_meanwhile() {
    const HOST: &str = "/v1/hosts/host-1/drain";
    const INSTANCE: &str = "/v1/apps/pay/instances/pay@host-1/override";
    let cluster = three_nodes().start().await;
    let client = client(&cluster);
    let hosts = [Host::with_pay(&cluster, 1).await, Host::with_pay(&cluster, 2).await];
    hosts[1].put("check/fail/service:pay", Value::Null).await;
    let put = |path: &str, body: Value| Call::put(path.into()).json(&body).expect("JSON");
    client.send(put("/v1/apps/pay", json!({"min_available": 1}))).await.expect("it is set");
    let force = |path: &str, body| put(&format!("{path}?force=true"), body);
    let overtake = async |waiting: Call, other: Call| {
        let later = async {
            sleep(LEASE).await;
            client.send(other).await.expect("it need not wait");
        };
        tokio::join!(client.send_drain(waiting, WAIT), later).0
    };
    let assert_kept = |result: Result<_, Error>, reason| {
        let error = result.expect_err("the other request came first");
        assert!(error.is(Code::OverrideChanged) && error.to_string().contains(reason), "{error}");
    };

    let drain = put(INSTANCE, json!({"state": "draining"}));
    let maintenance = force(INSTANCE, json!({"state": "maintenance", "reason": "corrupt"}));
    assert_kept(overtake(drain, maintenance).await, "corrupt");
    client.send(Call::delete(INSTANCE.into())).await.expect("resumed");

    let kernel = put(HOST, json!({"reason": "kernel"}));
    assert_kept(overtake(kernel.clone(), force(HOST, json!({"reason": "disk"}))).await, "disk");
    resume(&client, 1).await;

    overtake(kernel, force(HOST, json!({"reason": "kernel"}))).await.expect("they agree");

    let silent = json!({"hostname": "host-1", "ttl": "1h"});
    client.send(put("/v1/apps/pay/instances/dead", silent)).await.expect("registered");
    sleep(LEASE).await;
    let memory = force(HOST, json!({"reason": "memory"}));
    assert_kept(overtake(Call::delete(HOST.into()), memory).await, "memory");
}

#[apply(simulated)]
async fn an_app_with_subscribers_and_no_healthy_instance_raises_an_alarm() {
    let cluster = three_nodes().start().await;
    let host = Host::with_pay(&cluster, 0).await;
    let alarms = async || {
        let status = cluster.client().at(3).get("/v1/cluster").await.expect("a status").json();
        Vec::from_iter(status["alarms"].as_array().expect("a list").iter().cloned())
    };
    let has_no_alarm = async || alarms().await.first().map_or(Ok(()), |it| Err(it.to_string()));
    host.put("check/fail/service:pay", Value::Null).await;
    holds_throughout("nobody needs the app", LEASE, has_no_alarm).await;

    // The subscribers are on two nodes, and neither is the node that is asked.
    let mut callers = Vec::new();
    for node in [1, 2] {
        let client = Client::new(&cluster.api(node).to_string()).expect("a client");
        callers.push(client.watch_instances("pay").await.expect("a cache"));
    }
    until("there is one alarm that names the app", LEASE, async || match &alarms().await[..] {
        [alarm] if alarm["code"] == "no-healthy-instance" => {
            alarm["detail"].to_string().contains("pay").then_some(()).ok_or(alarm.to_string())
        }
        others => Err(format!("{others:?}")),
    })
    .await;
    host.put("check/pass/service:pay", Value::Null).await;
    until("the alarm ends", LEASE, has_no_alarm).await;
}
