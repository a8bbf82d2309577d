//! An app's traffic policy in DNS and xDS: the shares of its instances, its retries and its timeout.

use std::collections::BTreeMap;
use std::time::Duration;

use cluster_tests::xds::{GO, PYTHON, Stream};
use cluster_tests::{apply, simulated};
use hickory_proto::rr::RecordType;
use prost::Message;
use roster_agent::Settings;
use roster_agent::xds::messages::{ASSIGNMENT, CallPolicy, LISTENER, Listener};
use roster_wire::subscriber::LEASE;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::xds::{XdsCaller, last_number, put, register};
use super::{Host, dns, settings};
use crate::three_nodes;

#[derive(Deserialize)]
struct Case {
    name: String,
    zone: String,
    own_zone_first: Option<u16>,
    split: Value,
    instances: Vec<Instance>,
}

#[derive(Deserialize)]
struct Instance {
    version: String,
    zone: String,
    state: String,
    weight: u16,
    warmth: f64,
    share: f64,
}

impl Instance {
    fn record(&self) -> Value {
        let mut record = json!({"version": self.version, "zone": self.zone, "weight": self.weight});
        match self.state.as_str() {
            "up" => {}
            "suspect" => record["ttl"] = "1s".into(),
            status => record["health"] = json!({"status": status}),
        }
        record
    }
}

impl Case {
    /// Compares the shares with `weights`, whose keys number the instances from 1.
    fn check(&self, protocol: &str, weights: &BTreeMap<u8, u32>) {
        let total = f64::from(weights.values().sum::<u32>());
        for (id, instance) in (1..).zip(&self.instances) {
            let is_right = weights.get(&id).map_or(instance.share == 0.0, |weight| {
                instance.share > 0.0 && (f64::from(*weight) / total - instance.share).abs() < 1e-3
            });
            assert!(is_right, "{protocol}: {}: {weights:?}", self.name);
        }
    }
}

/// Returns the weights of an app's SRV records, by the last octets of their addresses.
async fn srv_weights(host: &Host, app: &str) -> BTreeMap<u8, u32> {
    let records = dns::ask(&host.zone, &format!("{app}.service.roster"), RecordType::SRV).await;
    let parse = |record: &str| {
        let [_, weight, _, target] = Vec::from_iter(record.split(' '))[..] else { return None };
        Some((u8::from_str_radix(&target[6..8], 16).ok()?, weight.parse().ok()?))
    };
    records.split(", ").filter_map(parse).collect()
}

/// Returns the weights of the first priority, by the last octets of their addresses.
async fn xds_weights(stream: &mut Stream, app: &str) -> BTreeMap<u8, u32> {
    stream.ask(ASSIGNMENT, &[app]);
    let (_, list) = stream.list().await.expect("a list");
    let first = list.iter().filter(|(_, (priority, _))| *priority == 0);
    first.map(|(address, (_, weight))| (last_number(address), *weight)).collect()
}

#[apply(simulated)]
async fn dns_and_xds_divide_calls_as_the_test_vectors_specify() {
    const WARM_UP: Duration = Duration::from_secs(100);
    let cases = include_str!("../../../../crates/registry/tests/vectors/balancing.json");
    let cases: Vec<Case> = serde_json::from_str(cases).expect("cases");
    let cluster = three_nodes().nodes(1).start().await;
    put(&cluster, "cluster/evictions", json!({"scope": "all", "mode": "suspend", "expires": "1h"}))
        .await;
    for (number, case) in cases.iter().enumerate() {
        let warm_up = format!("{WARM_UP:?}");
        let policy =
            json!({"own_zone_first": case.own_zone_first, "split": case.split, "warm_up": warm_up});
        put(&cluster, &format!("apps/app{number}"), policy).await;
        for (id, instance) in (1..).zip(&case.instances).filter(|(_, it)| it.warmth == 1.0) {
            register(&cluster, &format!("app{number}"), id, instance.record()).await;
        }
    }
    sleep(WARM_UP + LEASE).await;
    for (number, case) in cases.iter().enumerate() {
        let app = format!("app{number}");
        let cold = Vec::from_iter((1..).zip(&case.instances).filter(|(_, it)| it.warmth < 1.0));
        for (id, instance) in &cold {
            register(&cluster, &app, *id, instance.record()).await;
        }
        let in_zone = Settings { zone: case.zone.clone(), ..settings(number) };
        let host = Host::with(&cluster.endpoints(0), None, in_zone, Vec::new());
        if cold.is_empty() {
            case.check("DNS", &srv_weights(&host, &app).await);
        }

        // A stream uses the zone that it specifies, and defaults to its agent's zone.
        let mut local = XdsCaller::using(PYTHON, host.serve_xds()).await;
        case.check("xDS", &xds_weights(&mut local, &app).await);
        let elsewhere = Host::start(&cluster, 100 + number).await;
        let mut naming = XdsCaller::using(GO, elsewhere.serve_xds()).await;
        naming.set_zone(&case.zone);
        case.check("xDS with a zone", &xds_weights(&mut naming, &app).await);
    }
}

/// Acknowledges the next response, and returns its listeners.
pub(super) async fn listeners(caller: &mut XdsCaller) -> Vec<Listener> {
    let response = timeout(4 * LEASE, caller.response()).await.expect("a response comes");
    let resources = &response.expect("a response").resources;
    let decoded = resources.iter().map(|it| Listener::decode(&it.value[..]).expect("a listener"));
    let all = decoded.collect();
    caller.respond(None);
    all
}

#[apply(simulated)]
async fn a_listener_has_its_policy_from_the_start_and_keeps_it_through_an_outage() {
    let cluster = three_nodes().nodes(1).start().await;
    put(&cluster, "apps/pay", json!({"retries": 2})).await;
    let host = Host::start(&cluster, 1).await;
    let mut caller = XdsCaller::using(GO, host.serve_xds()).await;
    caller.ask(LISTENER, &["pay"]);
    let pay = |retries, timeout| {
        Listener::new("pay", CallPolicy { retries, timeout, ..CallPolicy::default() })
    };
    assert_eq!(listeners(&mut caller).await, [pay(2, None)]);

    register(&cluster, "pay", 1, json!({})).await;
    put(&cluster, "apps/pay", json!({"retries": 1, "call_timeout": "5s"})).await;
    assert_eq!(listeners(&mut caller).await, [pay(1, Some(Duration::from_secs(5)))]);

    // An agent that cannot load the app must not replace the policy with its default.
    cluster.pause(1);
    let next = Host::with(&cluster.endpoints(0), None, settings(2), Vec::new());
    let mut returned = XdsCaller::using(GO, next.serve_xds()).await;
    returned.memory = caller.memory.clone();
    returned.ask(LISTENER, &["pay"]);
    assert!(timeout(4 * LEASE, returned.response()).await.is_err());
    cluster.resume_node(1);
    assert_eq!(listeners(&mut returned).await, [pay(1, Some(Duration::from_secs(5)))]);
}
