//! The answers of DNS. docs/dns.md says which resolver needs each.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use cluster_tests::cluster::Cluster;
use cluster_tests::{apply, simulated};
use futures::FutureExt;
use hickory_proto::op::{Edns, Message, Query, ResponseCode};
use hickory_proto::rr::RecordType::{self, A, AAAA, SRV, TXT};
use hickory_proto::rr::{Name, RData};
use roster_agent::dns::{Settings, Transport, Zone};
use serde_json::{Value, json};

use super::Host;
use crate::three_nodes;

const ASKER: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

/// Returns a cluster with these instances, each of which names its app.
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
    Message::from_vec(&zone.answer(query, ASKER, transport).await.expect("an answer")).expect("DNS")
}

fn data(answer: &Message) -> BTreeSet<String> {
    answer.answers.iter().map(|record| record.data.to_string()).collect()
}

/// Returns the sorted records of an answer, or why it has none.
pub(super) async fn ask(zone: &Zone, name: &str, kind: RecordType) -> String {
    let answer = send(zone, &query(name, kind, None), Transport::Udp).await;
    assert!(answer.answers.iter().all(|it| it.name.to_ascii() == format!("{name}.")), "the case");
    let missing = match answer.metadata.response_code {
        ResponseCode::NoError if answer.answers.is_empty() => "NODATA",
        ResponseCode::NoError => return Vec::from_iter(data(&answer)).join(", "),
        ResponseCode::NXDomain => "NXDOMAIN",
        other => return other.to_string(),
    };
    let soa = &answer.authorities[0];
    assert!(answer.metadata.authoritative && soa.ttl == 0, "{answer}");
    assert!(matches!(&soa.data, RData::SOA(soa) if soa.minimum == 0), "{answer}");
    missing.into()
}

#[apply(simulated)]
async fn every_form_of_a_name_gets_the_answer_that_resolvers_need() {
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
        ("db.service.roster", A, "NODATA"),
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
async fn a_long_answer_has_as_many_records_as_fit_and_all_by_tcp() {
    let (_cluster, zone) = zone(many(1_000)).await;
    for (kind, edns, transport, bytes_max, count) in [
        (A, None, Transport::Udp, 512, 29),
        (A, Some(4096), Transport::Udp, 1232, 74),
        (SRV, Some(4096), Transport::Udp, 1232, 29),
        (A, None, Transport::Tcp, 65_535, 1_000),
        (SRV, None, Transport::Tcp, 65_535, 1_000),
    ] {
        let bytes = zone
            .answer(&query("pay.service.roster", kind, edns), ASKER, transport)
            .await
            .expect("an answer");
        let answer = Message::from_vec(&bytes).expect("DNS");
        assert!(bytes.len() <= bytes_max);
        assert_eq!(
            (data(&answer).len(), answer.metadata.truncation),
            (count, count < 1_000),
            "{kind} {edns:?}"
        );
    }
}

#[apply(simulated)]
async fn the_addresses_of_targets_are_left_out_before_an_answer_is_truncated() {
    let few = (1..=3).map(|last| json!({"app": "few", "ip": format!("10.0.0.{last}"), "port": 80}));
    let (_cluster, zone) = zone(few.chain(many(29)).collect()).await;
    for (app, count, addresses) in [("few", 3, 3), ("pay", 29, 0)] {
        let query = query(&format!("{app}.service.roster"), SRV, Some(1232));
        let answer = send(&zone, &query, Transport::Udp).await;
        let got = (answer.answers.len(), answer.additionals.len(), answer.metadata.truncation);
        assert_eq!(got, (count, addresses, false));
    }
}

#[apply(simulated)]
async fn an_asker_keeps_its_part_in_a_new_order_and_another_gets_another() {
    let settings = Settings { truncates: false, ..Settings::of(vec!["*".into()]) };
    let (cluster, zone) = zone_with(settings, many(100)).await;
    let query = query("pay.service.roster", A, None);
    let (first, again) =
        (send(&zone, &query, Transport::Udp).await, send(&zone, &query, Transport::Udp).await);
    let path = "/v1/apps/pay/instances/new";
    cluster.client().at(1).put(path, &json!({"ip": "10.0.1.1"})).await.expect("registered");
    tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    let later = send(&zone, &query, Transport::Udp).await;
    assert!(!first.metadata.truncation);
    assert_eq!(data(&first), data(&again));
    assert_ne!(first.answers, again.answers);
    assert!(data(&first).difference(&data(&later)).count() <= 1);
    let other =
        zone.answer(&query, [127, 0, 0, 2].into(), Transport::Udp).await.expect("an answer");
    assert_ne!(data(&first), data(&Message::from_vec(&other).expect("DNS")));
}

#[apply(simulated)]
async fn a_damaged_query_gets_a_valid_answer_or_none() {
    let (_cluster, zone) = zone(many(100)).await;
    let valid = query("_http._tcp.pay.service.roster", SRV, Some(1232));
    let refusal = send(&zone, &valid[..20], Transport::Udp).await;
    assert_eq!(refusal.metadata.response_code, ResponseCode::FormErr);
    let answer = zone.answer(&valid, ASKER, Transport::Udp).await.expect("an answer");
    assert_eq!(
        zone.answer(&answer, ASKER, Transport::Udp).await,
        None,
        "two servers would never stop"
    );
    for _ in 0..20_000 {
        let mut packet = valid.clone();
        for _ in 0..fastrand::u8(..4) {
            packet[fastrand::usize(..valid.len())] = fastrand::u8(..);
        }
        packet.extend((0..fastrand::u8(..64)).map(|_| fastrand::u8(..)));
        packet.truncate(fastrand::usize(..4 * valid.len()));
        // A query that has become one for another app would wait for the node.
        if let Some(answer) = zone.answer(&packet, ASKER, Transport::Udp).now_or_never().flatten() {
            assert!(answer.len() <= 1232 && answer[..2] == packet[..2], "{packet:?}");
            assert!(Message::from_vec(&answer).is_ok(), "{packet:?}");
        }
    }
}
