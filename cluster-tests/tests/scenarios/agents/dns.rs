//! The agent's DNS responses. docs/guides/dns.md explains which resolver depends on each behaviour.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use cluster_tests::cluster::Cluster;
use cluster_tests::{apply, simulated};
use futures::FutureExt;
use futures::future::join_all;
use hickory_proto::op::{Edns, Message, Query, ResponseCode};
use hickory_proto::rr::RecordType::{self, A, AAAA, SRV, TXT};
use hickory_proto::rr::rdata::opt::EdnsOption;
use hickory_proto::rr::{Name, RData};
use roster_agent::dns::{Settings, Transport, Zone};
use serde_json::{Value, json};
use simulator::network::set_name;
use tokio::time::sleep;

use super::Host;
use crate::three_nodes;

const CLIENT_IP: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

/// Returns a cluster with these instances. The field `app` of each instance names its app.
pub(super) async fn cluster_with(instances: Vec<Value>) -> Cluster {
    let cluster = three_nodes().nodes(1).start().await;
    let item = |(number, fields): (usize, Value)| {
        let mut item =
            json!({"op": "register", "id": number.to_string(), "ip": "10.0.0.1", "ttl": "1h"});
        item.as_object_mut().expect("a map").extend(fields.as_object().cloned().expect("a map"));
        item
    };
    let body = json!({"items": Vec::from_iter(instances.into_iter().enumerate().map(item))});
    cluster
        .client()
        .at(1)
        .post_once("/v1/instances:batch", "all", &body)
        .await
        .expect("registered");
    cluster
}

async fn zone_with(settings: Settings, instances: Vec<Value>) -> (Cluster, Arc<Zone>) {
    let cluster = cluster_with(instances).await;
    let zone = Zone::new(&Host::start(&cluster, 0).await.agent, settings).expect("a zone");
    (cluster, zone)
}

async fn zone(instances: Vec<Value>) -> (Cluster, Arc<Zone>) {
    zone_with(Settings::of(vec!["*".into()]), instances).await
}

fn many(count: u32) -> Vec<Value> {
    let ip = |number| Ipv4Addr::from_bits(0x0a00_0001 + number);
    (0..count).map(|number| json!({"app": "pay", "ip": ip(number), "port": 80})).collect()
}

pub(super) fn query(name: &str, kind: RecordType, edns: Option<u16>) -> Vec<u8> {
    let mut message = Message::query();
    message.add_query(Query::query(Name::from_ascii(format!("{name}.")).expect("a name"), kind));
    edns.map(|bytes| message.edns.insert(Edns::new()).set_max_payload(bytes));
    message.to_vec().expect("a query")
}

async fn send(zone: &Zone, query: &[u8], transport: Transport) -> Message {
    Message::from_vec(&zone.respond(query, CLIENT_IP, transport).await.expect("a response"))
        .expect("DNS")
}

fn data(response: &Message) -> BTreeSet<String> {
    response.answers.iter().map(|record| record.data.to_string()).collect()
}

/// Sends a query and returns the sorted records of the response, or the reason why there are none.
pub(super) async fn ask(zone: &Zone, name: &str, kind: RecordType) -> String {
    let response = send(zone, &query(name, kind, None), Transport::Udp).await;
    let mut owner = format!("{name}.");
    for record in &response.answers {
        assert_eq!(record.name.to_ascii(), owner, "the case of the question, or the last alias");
        if let RData::CNAME(target) = &record.data {
            owner = target.to_ascii();
        }
    }
    let missing = match response.metadata.response_code {
        ResponseCode::NoError if response.answers.is_empty() => "NODATA",
        ResponseCode::NoError => return Vec::from_iter(data(&response)).join(", "),
        ResponseCode::NXDomain => "NXDOMAIN",
        other => return other.to_string(),
    };
    let soa = &response.authorities[0];
    assert!(response.metadata.authoritative && soa.ttl == 0, "{response}");
    assert!(matches!(&soa.data, RData::SOA(soa) if soa.minimum == 0), "{response}");
    missing.into()
}

#[apply(simulated)]
async fn every_form_of_a_name_gets_the_response_that_resolvers_need() {
    let (_cluster, zone) = zone(vec![
        json!({"app": "pay", "port": 80}),
        json!({"app": "PAY", "ip": "10.0.0.9", "port": 80}),
        json!({"app": "CART", "ip": "fd00::1", "port": 80}),
        json!({"app": "two", "port": 80, "weight": 1024}),
        json!({"app": "two", "port": 81}),
        json!({"app": "db", "ip": "db.example", "port": 5432}),
        json!({"app": "no-port"}),
        json!({"app": "sick", "port": 80, "health": {"status": "unhealthy"}}),
        json!({"app": "pay.api", "port": 80}),
    ])
    .await;
    let pay = "1 65535 80 0a000001.addr.roster.";
    for (name, kind, expected) in [
        ("pay.service.roster", A, "10.0.0.1"),
        ("pAy.Service.ROSTER", A, "10.0.0.1"),
        ("pay.service.dc1.roster", A, "10.0.0.1"),
        ("pay.service.roster", AAAA, "NODATA"),
        ("pay.service.roster", TXT, "NODATA"),
        ("pay.service.roster", SRV, pay),
        ("_pay._tcp.service.roster", SRV, pay),
        ("_pay._tcp.roster", SRV, pay),
        ("_http._tcp.pay.service.roster", SRV, pay),
        ("_tcp.pay.service.roster", A, "NODATA"),
        ("0a000001.addr.roster", A, "10.0.0.1"),
        ("0a000001.addr.roster", AAAA, "NODATA"),
        ("cart.service.roster", AAAA, "fd00::1"),
        ("fd000000000000000000000000000001.addr.roster", AAAA, "fd00::1"),
        ("two.service.roster", A, "10.0.0.1"),
        (
            "two.service.roster",
            SRV,
            "1 63 81 0a000001.addr.roster., 1 65535 80 0a000001.addr.roster.",
        ),
        ("db.service.roster", SRV, "1 65535 5432 db.example."),
        ("db.service.roster", A, "db.example."),
        ("no-port.service.roster", SRV, "NODATA"),
        ("sick.service.roster", A, "NXDOMAIN"),
        ("sick.service.roster", TXT, "NXDOMAIN"),
        ("pay.api.service.roster", A, "NXDOMAIN"),
        ("service.roster", A, "NODATA"),
        ("roster", A, "NODATA"),
        ("pay.service.consul", A, "Query Refused"),
        ("example.com", A, "Query Refused"),
    ] {
        assert_eq!(ask(&zone, name, kind).await, expected, "{name} {kind}");
    }
}

#[apply(simulated)]
async fn a_tag_selects_instances_in_any_case_and_may_have_dots() {
    let (_cluster, zone) = zone(vec![
        json!({"app": "db", "port": 1, "tags": ["Primary", "v1.2", "primary", "node"]}),
        json!({"app": "db", "ip": "10.0.0.2", "port": 2, "tags": ["Replica", "v1.2"]}),
        json!({"app": "db", "ip": "10.0.0.3", "tags": ["old"], "health": {"status": "unhealthy"}}),
        json!({"app": "service", "tags": ["service"]}),
    ])
    .await;
    let primary = "1 65535 1 0a000001.addr.roster.";
    for (name, kind, expected) in [
        ("primary.db.service.roster", A, "10.0.0.1"),
        ("REPLICA.db.service.dc1.roster", A, "10.0.0.2"),
        ("v1.2.db.service.roster", A, "10.0.0.1, 10.0.0.2"),
        ("node.db.service.roster", A, "10.0.0.1"),
        ("service.service.service.roster", A, "10.0.0.1"),
        ("primary.db.service.roster", AAAA, "NODATA"),
        ("primary.db.service.roster", SRV, primary),
        ("_db._primary.service.roster", SRV, primary),
        ("_db._primary.roster", SRV, primary),
        ("_db._udp.service.roster", SRV, "NXDOMAIN"),
        ("old.db.service.roster", A, "NXDOMAIN"),
        ("v1.db.service.roster", A, "NXDOMAIN"),
    ] {
        assert_eq!(ask(&zone, name, kind).await, expected, "{name} {kind}");
    }
}

#[apply(simulated)]
async fn a_host_name_is_an_alias_with_the_addresses_of_its_target() {
    let (_cluster, zone) = zone(vec![
        json!({"app": "db", "port": 1}),
        json!({"app": "db", "ip": "db.example", "port": 1}),
        json!({"app": "store", "ip": "db.service.roster"}),
        json!({"app": "here", "ip": "host-0.node.roster"}),
        json!({"app": "loop", "ip": "loop.service.roster"}),
        json!({"app": "long", "ip": vec!["a".repeat(62); 4].join("."), "tags": [vec!["t".repeat(56); 4].join(".")]}),
    ])
    .await;
    for (name, kind, expected) in [
        ("db.service.roster", A, "10.0.0.1"),
        ("store.service.roster", A, "10.0.0.1, db.service.roster."),
        ("store.service.roster", AAAA, "db.service.roster."),
        ("store.service.roster", RecordType::CNAME, "db.service.roster."),
        ("store.service.roster", TXT, "NODATA"),
        ("here.service.roster", A, "10.0.0.0, host-0.node.roster."),
        ("loop.service.roster", A, "loop.service.roster."),
    ] {
        assert_eq!(ask(&zone, name, kind).await, expected, "{name} {kind}");
    }
    let long =
        query(&format!("{}.long.service.roster", vec!["t".repeat(56); 4].join(".")), A, None);
    assert!(send(&zone, &long, Transport::Udp).await.metadata.truncation);
    assert_eq!(send(&zone, &long, Transport::Tcp).await.answers.len(), 1);
}

#[apply(simulated)]
async fn the_target_of_an_alias_keeps_its_addresses_for_five_minutes_without_a_resolver() {
    let (_cluster, zone) = zone(vec![json!({"app": "db", "ip": "db.example"})]).await;
    for (host, seconds, expected) in [
        (Some(7), 0, "127.0.1.7, db.example."),
        (Some(8), 6, "127.0.1.8, db.example."),
        (None, 6, "127.0.1.8, db.example."),
        (None, 290, "127.0.1.8, db.example."),
        (None, 20, "db.example."),
        (Some(9), 2, "127.0.1.9, db.example."),
    ] {
        set_name("db.example", host);
        sleep(Duration::from_secs(seconds)).await;
        assert_eq!(ask(&zone, "db.service.roster", A).await, expected, "after {seconds} s");
    }
}

#[apply(simulated)]
async fn a_host_has_its_address_whatever_its_health_and_also_in_an_outage() {
    let mut cluster =
        cluster_with(vec![json!({"app": "db", "id": "outside", "ip": "db.example", "port": 1})])
            .await;
    let one = Host::start(&cluster, 1).await;
    let two = Host::start(&cluster, 2).await;
    two.put(
        "service/register",
        json!({"Name": "pay", "Address": "10.9.9.9", "Check": {"TTL": "1h"}}),
    )
    .await;
    let only = |app: &str| Zone::new(&one.agent, Settings::of(vec![app.into()])).expect("a zone");
    for (zone, name, expected) in [
        (&one.zone, "HOST-1.node.roster", "10.0.0.1"),
        (&one.zone, "host-2.node.dc1.roster", "10.0.0.2"),
        (&one.zone, "outside.node.roster", "db.example."),
        (&one.zone, "host-3.node.roster", "NXDOMAIN"),
        (&one.zone, "node.roster", "NODATA"),
        (&only("pay"), "host-2.node.roster", "10.0.0.2"),
        (&only("db"), "host-2.node.roster", "NXDOMAIN"),
    ] {
        assert_eq!(ask(zone, name, A).await, expected, "{name}");
    }

    cluster.kill(1);
    sleep(Duration::from_secs(60)).await;
    // In the second iteration, the lookups started by the first one have already failed.
    for _ in 0..2 {
        assert_eq!(ask(&one.zone, "host-2.node.roster", A).await, "10.0.0.2");
        assert_eq!(ask(&one.zone, "host-3.node.roster", A).await, "Server Failure");
    }
}

#[apply(simulated)]
async fn random_hosts_cost_few_requests_and_do_not_block_queries_for_a_known_host() {
    let cluster = cluster_with(vec![json!({"app": "db", "id": "known", "port": 1})]).await;
    let zone = Host::start(&cluster, 1).await.zone;
    assert_eq!(ask(&zone, "known.node.roster", A).await, "10.0.0.1");
    sleep(Duration::from_secs(60)).await;
    let names = (0..1_000).map(|number| format!("none-{number}")).chain(["known".into()]);
    let responses =
        join_all(names.map(async |it| ask(&zone, &format!("{it}.node.roster"), A).await)).await;
    let looked_up = responses.iter().filter(|it| *it == "NXDOMAIN").count();
    assert!((1..=32).contains(&looked_up), "{looked_up} in 3 s");
    assert_eq!(responses[1_000], "10.0.0.1");
}

#[apply(simulated)]
async fn consuls_weights_keep_their_ratio_above_the_limit_of_an_instance() {
    let cluster = three_nodes().nodes(1).start().await;
    let host = Host::start(&cluster, 1).await;
    for (port, weight) in [(1, 2_000), (2, 6_000)] {
        let service = json!({"Name": "pay", "ID": port.to_string(), "Port": port, "Weights": {"Passing": weight}});
        host.put("service/register", service).await;
    }
    let expected = "1 21845 1 0a000001.addr.roster., 1 65535 2 0a000001.addr.roster.";
    assert_eq!(ask(&host.zone, "pay.service.roster", SRV).await, expected);
}

#[apply(simulated)]
async fn only_the_named_apps_are_shown_in_the_named_zone() {
    let settings =
        Settings { zone: "consul".into(), ..Settings::of(vec!["pay-*".into(), "db".into()]) };
    let instances = ["pay-a", "db", "db2", "PAY-b"].map(|name| json!({"app": name}));
    let (_cluster, zone) = zone_with(settings, instances.into()).await;
    for (app, expected) in
        [("pay-a", "10.0.0.1"), ("db", "10.0.0.1"), ("db2", "NXDOMAIN"), ("pay-b", "NXDOMAIN")]
    {
        assert_eq!(ask(&zone, &format!("{app}.service.consul"), A).await, expected);
    }
}

#[apply(simulated)]
async fn a_long_response_has_as_many_records_as_fit_and_all_over_tcp() {
    let (_cluster, zone) = zone(many(1_000)).await;
    for (kind, edns, transport, bytes_max, count) in [
        (A, None, Transport::Udp, 512, 29),
        (A, Some(4096), Transport::Udp, 1232, 74),
        (SRV, Some(4096), Transport::Udp, 1232, 29),
        (A, None, Transport::Tcp, 65_535, 1_000),
        (SRV, None, Transport::Tcp, 65_535, 1_000),
    ] {
        let bytes = zone
            .respond(&query("pay.service.roster", kind, edns), CLIENT_IP, transport)
            .await
            .expect("a response");
        let response = Message::from_vec(&bytes).expect("DNS");
        assert!(bytes.len() <= bytes_max);
        assert_eq!(
            (data(&response).len(), response.metadata.truncation),
            (count, count < 1_000),
            "{kind} {edns:?}"
        );
    }
}

#[apply(simulated)]
async fn the_addresses_of_targets_are_omitted_before_a_response_is_truncated() {
    let few = (1..=3).map(|last| json!({"app": "few", "ip": format!("10.0.0.{last}"), "port": 80}));
    let (_cluster, zone) = zone(few.chain(many(29)).collect()).await;
    for (app, count, addresses) in [("few", 3, 3), ("pay", 29, 0)] {
        let query = query(&format!("{app}.service.roster"), SRV, Some(1232));
        let response = send(&zone, &query, Transport::Udp).await;
        let got =
            (response.answers.len(), response.additionals.len(), response.metadata.truncation);
        assert_eq!(got, (count, addresses, false));
    }
}

#[apply(simulated)]
async fn a_client_keeps_its_subset_in_a_new_order_and_another_client_gets_a_different_one() {
    let settings = Settings { truncates: false, ..Settings::of(vec!["*".into()]) };
    let (cluster, zone) = zone_with(settings, many(100)).await;
    let query = query("pay.service.roster", A, None);
    let first = send(&zone, &query, Transport::Udp).await;
    let again = send(&zone, &query, Transport::Udp).await;
    let path = "/v1/apps/pay/instances/new";
    cluster.client().at(1).put(path, &json!({"ip": "10.0.1.1"})).await.expect("registered");
    sleep(Duration::from_secs(1)).await;
    let later = send(&zone, &query, Transport::Udp).await;
    assert!(!first.metadata.truncation);
    assert_eq!(data(&first), data(&again));
    assert_ne!(first.answers, again.answers);
    assert!(data(&first).difference(&data(&later)).count() <= 1);
    let other =
        zone.respond(&query, [127, 0, 0, 2].into(), Transport::Udp).await.expect("a response");
    assert_ne!(data(&first), data(&Message::from_vec(&other).expect("DNS")));
}

#[apply(simulated)]
async fn a_damaged_query_gets_a_valid_response_or_none() {
    let (_cluster, zone) = zone(many(100)).await;
    let valid = query("_http._tcp.pay.service.roster", SRV, Some(1232));
    let rejection = send(&zone, &valid[..20], Transport::Udp).await;
    assert_eq!(rejection.metadata.response_code, ResponseCode::FormErr);
    let response = zone.respond(&valid, CLIENT_IP, Transport::Udp).await.expect("a response");
    assert_eq!(
        zone.respond(&response, CLIENT_IP, Transport::Udp).await,
        None,
        "two servers would reply to each other forever"
    );
    for _ in 0..20_000 {
        let mut packet = valid.clone();
        for _ in 0..fastrand::u8(..4) {
            packet[fastrand::usize(..valid.len())] = fastrand::u8(..);
        }
        packet.extend((0..fastrand::u8(..64)).map(|_| fastrand::u8(..)));
        packet.truncate(fastrand::usize(..4 * valid.len()));
        // If the damage changed the app's name, the query would wait for the node.
        if let Some(response) =
            zone.respond(&packet, CLIENT_IP, Transport::Udp).now_or_never().flatten()
        {
            assert!(response.len() <= 1232 && response[..2] == packet[..2], "{packet:?}");
            assert!(Message::from_vec(&response).is_ok(), "{packet:?}");
        }
    }
}

#[apply(simulated)]
async fn a_response_over_tcp_says_how_many_records_did_not_fit() {
    let cluster = cluster_with(many(1_000)).await;
    let more = (1_000..2_000).map(|id| {
        let ip = Ipv4Addr::from_bits(0x0a00_0001 + id);
        json!({"op": "register", "app": "pay", "id": id.to_string(), "ip": ip, "port": 80})
    });
    let host = Host::start(&cluster, 0).await;
    let response = async |kind| {
        send(&host.zone, &query("pay.service.roster", kind, Some(1_232)), Transport::Tcp).await
    };
    let notice = |response: &Message| {
        let options = response.edns.as_ref().expect("EDNS").options().as_ref();
        options.iter().find_map(|(_, option)| match option {
            EdnsOption::Unknown(15, data) => Some(String::from_utf8_lossy(&data[2..]).into_owned()),
            _ => None,
        })
    };
    let complete = response(A).await;
    assert_eq!((complete.answers.len(), notice(&complete)), (1_000, None));

    let body = json!({"items": Vec::from_iter(more)});
    cluster.client().at(1).post_once("/v1/instances:batch", "more", &body).await.expect("added");
    sleep(Duration::from_secs(1)).await;
    for kind in [A, SRV] {
        let partial = response(kind).await;
        let expected = format!("only {} of 2000 records fit", partial.answers.len());
        assert_eq!(notice(&partial), Some(expected));
    }
    assert_eq!(host.metric(r#"limit_used{limit="dns_records"}"#).await, 2_000);
}
