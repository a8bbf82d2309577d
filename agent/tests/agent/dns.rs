//! The answers of DNS. docs/dns.md says which resolver needs each.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use hickory_proto::op::{Edns, Message, Query, ResponseCode};
use hickory_proto::rr::RecordType::{self, A, AAAA, SRV, TXT};
use hickory_proto::rr::{Name, RData};
use proptest::prelude::*;
use roster_agent::dns::{Settings, Transport, Zone};
use serde_json::{Value, json};

use crate::{Local, service};

const ASKER: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

#[tokio::main(flavor = "current_thread", start_paused = true)]
async fn zone_with(settings: Settings, services: Vec<Value>) -> Arc<Zone> {
    let agent = Local::start().agent;
    let with_id = |(number, mut it): (usize, Value)| {
        it["id"] = format!("10.0.0.1:{number}").into();
        service(it)
    };
    agent.set_services(services.into_iter().enumerate().map(with_id).collect());
    let zone = Zone::follow(&agent, settings).expect("a zone");
    tokio::time::sleep(Duration::from_millis(1)).await;
    zone
}

fn zone(services: Vec<Value>) -> Arc<Zone> {
    zone_with(Settings::of(vec!["*".into()]), services)
}

fn many(count: u32) -> Vec<Value> {
    let ip = |number| Ipv4Addr::from_bits(0x0a00_0001 + number);
    (0..count).map(|number| json!({"name": "pay", "ip": ip(number), "port": 80})).collect()
}

fn query(name: &str, kind: RecordType, edns: Option<u16>) -> Vec<u8> {
    let mut message = Message::query();
    message.add_query(Query::query(Name::from_ascii(format!("{name}.")).expect("a name"), kind));
    edns.map(|bytes| message.edns.insert(Edns::new()).set_max_payload(bytes));
    message.to_vec().expect("a query")
}

fn send(zone: &Zone, query: &[u8], transport: Transport) -> Message {
    Message::from_vec(&zone.answer(query, ASKER, transport).expect("an answer")).expect("DNS")
}

fn data(answer: &Message) -> BTreeSet<String> {
    answer.answers.iter().map(|record| record.data.to_string()).collect()
}

/// Returns the sorted records of an answer, or why it has none.
fn ask(zone: &Zone, name: &str, kind: RecordType) -> String {
    let answer = send(zone, &query(name, kind, None), Transport::Udp);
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

#[test]
fn every_form_of_a_name_gets_the_answer_that_resolvers_need() {
    let zone = zone(vec![
        json!({"name": "pay", "port": 80}),
        json!({"name": "PAY", "ip": "10.0.0.9", "port": 80}),
        json!({"name": "CART", "ip": "fd00::1", "port": 80}),
        json!({"name": "two", "port": 80, "weight": 1024}),
        json!({"name": "two", "port": 81}),
        json!({"name": "db", "ip": "db.example", "port": 5432}),
        json!({"name": "no-port"}),
        json!({"name": "sick", "port": 80, "check": [{"ttl": "1m"}]}),
        json!({"name": "pay.api", "port": 80}),
    ]);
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
        assert_eq!(ask(&zone, name, kind), expected, "{name} {kind}");
    }
}

#[test]
fn only_the_named_apps_are_shown_in_the_named_zone() {
    let settings =
        Settings { zone: "consul".into(), ..Settings::of(vec!["pay-*".into(), "db".into()]) };
    let zone = zone_with(settings, ["pay-a", "db", "db2"].map(|name| json!({"name": name})).into());
    let answers = ["pay-a", "db", "db2"].map(|app| ask(&zone, &format!("{app}.service.consul"), A));
    assert_eq!(answers, ["10.0.0.1", "10.0.0.1", "NXDOMAIN"]);
}

#[test]
fn a_long_answer_has_as_many_records_as_fit_and_all_by_tcp() {
    let zone = zone(many(1_000));
    for (kind, edns, transport, bytes_max, count) in [
        (A, None, Transport::Udp, 512, 29),
        (A, Some(4096), Transport::Udp, 1232, 74),
        (SRV, Some(4096), Transport::Udp, 1232, 29),
        (A, None, Transport::Tcp, 65_535, 1_000),
        (SRV, None, Transport::Tcp, 65_535, 1_000),
    ] {
        let bytes = zone
            .answer(&query("pay.service.roster", kind, edns), ASKER, transport)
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

#[test]
fn the_addresses_of_targets_are_left_out_before_an_answer_is_truncated() {
    for (count, addresses) in [(3, 3), (29, 0)] {
        let answer =
            send(&zone(many(count)), &query("pay.service.roster", SRV, Some(1232)), Transport::Udp);
        let got = (answer.answers.len(), answer.additionals.len(), answer.metadata.truncation);
        assert_eq!(got, (count as usize, addresses, false));
    }
}

#[test]
fn an_asker_keeps_its_part_in_a_new_order_and_another_gets_another() {
    let settings = Settings { truncates: false, ..Settings::of(vec!["*".into()]) };
    let (zone, larger) = (zone_with(settings.clone(), many(100)), zone_with(settings, many(101)));
    let query = query("pay.service.roster", A, None);
    let [first, again, later] =
        [&zone, &zone, &larger].map(|zone| send(zone, &query, Transport::Udp));
    assert!(!first.metadata.truncation);
    assert_eq!(data(&first), data(&again));
    assert_ne!(first.answers, again.answers);
    assert!(data(&first).difference(&data(&later)).count() <= 1);
    let other = zone.answer(&query, [127, 0, 0, 2].into(), Transport::Udp).expect("an answer");
    assert_ne!(data(&first), data(&Message::from_vec(&other).expect("DNS")));
}

#[test]
fn a_damaged_query_gets_a_valid_answer_or_none() {
    let (zone, valid) = (zone(many(100)), query("_http._tcp.pay.service.roster", SRV, Some(1232)));
    assert_eq!(
        send(&zone, &valid[..20], Transport::Udp).metadata.response_code,
        ResponseCode::FormErr
    );
    let answer = zone.answer(&valid, ASKER, Transport::Udp).expect("an answer");
    assert_eq!(zone.answer(&answer, ASKER, Transport::Udp), None, "two servers would never stop");
    let changes = prop::collection::vec((0..valid.len(), any::<u8>()), 0..4);
    let more = prop::collection::vec(any::<u8>(), 0..64);
    let config =
        ProptestConfig { cases: 20_000, failure_persistence: None, ..ProptestConfig::default() };
    proptest!(config, |(changes in changes, length in 0..4 * valid.len(), more in more)| {
        let mut packet = valid.clone();
        changes.into_iter().for_each(|(at, byte)| packet[at] = byte);
        packet.extend(more);
        packet.truncate(length);
        if let Some(answer) = zone.answer(&packet, ASKER, Transport::Udp) {
            prop_assert!(answer.len() <= 1232 && answer[..2] == packet[..2]);
            prop_assert!(Message::from_vec(&answer).is_ok());
        }
    });
}
