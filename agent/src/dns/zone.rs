//! Turns queries into answers. It knows no sockets.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use hickory_proto::op::{Edns, Message, OpCode, Query, ResponseCode};
use hickory_proto::rr::rdata::{NS, SOA, SRV};
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};
use prometheus_client::metrics::counter::Counter;
use roster_registry::names::AppName;
use roster_wire::app::dns_label;

use super::Settings;
use super::target::{Host, Target};
use crate::cache::{Cache, Listing, Need, View};
use crate::service::is_host_name;
use crate::{Agent, AgentError};

/// The largest answers: by UDP without EDNS, with it (what no network fragments), and by TCP.
const PLAIN_BYTES: u16 = 512;
const EDNS_BYTES: u16 = 1232;
const TCP_BYTES: u16 = u16::MAX - NAME_BYTES_MAX;

/// The encoder writes a name in full before it compresses it, and needs room for that.
const NAME_BYTES_MAX: u16 = 255;

/// Sizes of a message's header, of a question without its name, and of an empty OPT record.
const HEADER_BYTES: usize = 12;
const QUESTION_BYTES: usize = 4;
const OPT_BYTES: usize = 11;

/// Sizes of a record without its name and data, of a compressed name, and of an SRV record's data
/// without its target.
const RECORD_BYTES: usize = 10;
const POINTER_BYTES: usize = 2;
const SRV_BYTES: usize = 6;

/// The TTL of `HEX.addr.ZONE`, which never changes. With 0, nginx would ask every second.
const ADDRESS_TTL: u32 = 24 * 60 * 60;

/// Maximum length of a zone, so that every name in it fits.
const ZONE_BYTES_MAX: usize = 128;

/// The codes by which answers are counted. The last stands for all others.
const CODES: [(ResponseCode, &str); 4] = [
    (ResponseCode::NoError, "NOERROR"),
    (ResponseCode::NXDomain, "NXDOMAIN"),
    (ResponseCode::ServFail, "SERVFAIL"),
    (ResponseCode::Refused, "other"),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transport {
    Udp,
    Tcp,
}

/// The names that an agent answers for.
pub struct Zone {
    settings: Settings,
    origin: Name,
    /// Tells the askers of this agent from those of others, which are all `127.0.0.1`.
    salt: u64,
    cache: Arc<Cache>,
    answers: [Counter; CODES.len()],
}

/// An answer that is not sent yet.
pub(super) struct Reply {
    bytes: Vec<u8>,
    code: ResponseCode,
    /// The label of the app for lack of which the answer is SERVFAIL.
    pub lacks: Option<String>,
}

/// The records of an app, without duplicates.
#[derive(Default)]
struct Records {
    a: Vec<Data>,
    aaaa: Vec<Data>,
    srv: Vec<Data>,
    /// False if no instance may be called.
    exists: bool,
}

struct Data {
    data: RData,
    /// The size of the record in an answer.
    bytes: usize,
    hash: u64,
    /// For SRV: the address of the target, if it is in this zone.
    glue: Option<IpAddr>,
}

/// What a name in the zone stands for.
enum Node {
    Apex,
    /// A name that exists only because there are names below it.
    Empty,
    Address(IpAddr),
    /// An app by its label, with the types that this form of its name has.
    App(String, &'static [RecordType]),
}

impl Zone {
    /// Creates the zone. The apps that it names without `*` are followed from now on.
    ///
    /// # Errors
    /// The settings are not valid.
    pub fn new(agent: &Agent, settings: Settings) -> Result<Arc<Self>, AgentError> {
        let zone = settings.zone.trim_matches('.');
        let origin = Name::from_ascii(format!("{zone}.")).ok();
        let origin = origin.filter(|_| is_host_name(zone) && zone.len() <= ZONE_BYTES_MAX);
        let origin = origin.ok_or_else(|| {
            AgentError::Invalid(format!("the DNS zone {zone:?} is not a domain name"))
        })?;
        if settings.apps.is_empty() {
            return Err(AgentError::Invalid("name the apps that DNS shows, or * for all".into()));
        }
        for app in settings.apps.iter().filter(|app| *app != "*") {
            AppName::check(app)
                .map_err(|why| AgentError::Invalid(format!("the app {app:?} for DNS {why}")))?;
        }
        let (salt, cache) = (hash(&agent.0.settings.name), agent.0.cache.clone());
        settings.apps.iter().filter(|app| !app.ends_with('*')).for_each(|app| cache.pin(app));
        let counter =
            |(_, code)| agent.0.counters.dns_answers.get_or_create(&[("code", code)]).clone();
        Ok(Arc::new(Self { settings, origin, salt, cache, answers: CODES.map(counter) }))
    }

    /// Returns whether a name is among the apps that are shown, if texts are compared by `equals`.
    fn shows(&self, name: &str, equals: fn(&str, &str) -> bool) -> bool {
        self.settings.apps.iter().any(|pattern| match pattern.strip_suffix('*') {
            Some(beginning) => name.get(..beginning.len()).is_some_and(|it| equals(it, beginning)),
            None => equals(name, pattern),
        })
    }

    /// Returns the answer to a packet; `None` if it is no query. Waits for the nodes if the cache lacks
    /// the app, for up to 3 s.
    pub async fn answer(
        &self,
        packet: &[u8],
        asker: IpAddr,
        transport: Transport,
    ) -> Option<Vec<u8>> {
        let mut reply = self.answer_at_once(packet, asker, transport)?;
        if let Some(label) = &reply.lacks {
            let view = self.cache.get(label, Need::Followed).await;
            reply = self.reply(packet, asker, transport, |_| view.ok())?;
        }
        Some(self.counted(reply))
    }

    pub(super) fn answer_at_once(
        &self,
        packet: &[u8],
        asker: IpAddr,
        transport: Transport,
    ) -> Option<Reply> {
        self.reply(packet, asker, transport, |label| self.cache.at_once(label))
    }

    /// Returns the bytes of an answer that is sent now.
    pub(super) fn counted(&self, reply: Reply) -> Vec<u8> {
        let place = CODES.iter().position(|(code, _)| *code == reply.code);
        self.answers[place.unwrap_or(CODES.len() - 1)].inc();
        reply.bytes
    }

    /// `find` returns the apps of a label, if they can be known.
    fn reply(
        &self,
        packet: &[u8],
        asker: IpAddr,
        transport: Transport,
        find: impl FnOnce(&str) -> Option<View>,
    ) -> Option<Reply> {
        let header: &[u8; HEADER_BYTES] = packet.first_chunk()?;
        let is_answer = header[2] & 0x80 != 0;
        if is_answer {
            return None;
        }
        let (id, op_code) =
            (u16::from_be_bytes([header[0], header[1]]), OpCode::from_u8(header[2] >> 3 & 0xf));
        let refusal = |code| {
            Some(Reply {
                bytes: Message::error_msg(id, op_code, code).to_vec().ok()?,
                code,
                lacks: None,
            })
        };
        if op_code != OpCode::Query {
            return refusal(ResponseCode::NotImp);
        }
        // The parser gets only what a query has: one question, and perhaps an OPT record.
        let is_plain = matches!(header[4..], [0, 1, 0, 0, 0, 0, 0, 0 | 1]);
        let Some(mut request) = is_plain.then(|| Message::from_vec(packet).ok()).flatten() else {
            return refusal(ResponseCode::FormErr);
        };
        let query = request.queries.pop()?;
        let mut answer = Message::response(id, op_code);
        answer.metadata.recursion_desired = request.metadata.recursion_desired;
        let limit = match transport {
            Transport::Udp => request.max_payload().clamp(PLAIN_BYTES, EDNS_BYTES),
            Transport::Tcp => TCP_BYTES,
        };
        let mut room = usize::from(limit) - HEADER_BYTES - name_bytes(&query.name) - QUESTION_BYTES;
        if request.edns.is_some() {
            answer.edns.insert(Edns::new()).set_max_payload(EDNS_BYTES);
            room -= OPT_BYTES;
        }
        let is_ours = query.query_class == DNSClass::IN
            && !matches!(query.query_type, RecordType::AXFR | RecordType::IXFR)
            && self.origin.zone_of(&query.name);
        let mut lacks = None;
        if request.version() > 0 {
            answer.metadata.response_code = ResponseCode::BADVERS;
        } else if is_ours {
            let records = |label: &str| {
                if dns_label(label).is_none() || !self.shows(label, str::eq_ignore_ascii_case) {
                    return Some(Arc::default());
                }
                let Some(View { listing, old_for }) = find(label) else {
                    lacks = Some(label.to_owned());
                    return None;
                };
                let records = listing.derived("dns", || self.records(label, &listing));
                // The app may have got instances since.
                Some(records).filter(|it| it.exists || old_for.is_none())
            };
            self.fill(&mut answer, &query, room, hash(&(self.salt, asker)), records);
            answer.metadata.truncation &= self.settings.truncates && transport == Transport::Udp;
        } else {
            answer.metadata.response_code = ResponseCode::Refused;
        }
        answer.queries.push(query);
        // The encoder gets no limit, with which it would drop a last record that fits.
        Some(Reply { bytes: answer.to_vec().ok()?, code: answer.metadata.response_code, lacks })
    }

    /// Adds the records for a name in the zone, in at most `room` bytes. `records` returns those of
    /// a label, if they can be known.
    fn fill(
        &self,
        answer: &mut Message,
        query: &Query,
        room: usize,
        asker: u64,
        records: impl FnOnce(&str) -> Option<Arc<Records>>,
    ) {
        let record = |ttl, data| Record::from_rdata(query.name.clone(), ttl, data);
        let wanted =
            if query.query_type == RecordType::ANY { RecordType::A } else { query.query_type };
        let mut exists = true;
        match self.node(&query.name) {
            Some(Node::Apex) if wanted == RecordType::SOA => answer.answers.push(self.soa()),
            Some(Node::Apex) if wanted == RecordType::NS => {
                answer.answers.push(record(0, RData::NS(NS(self.origin.clone()))));
            }
            Some(Node::Address(ip)) if RData::from(ip).record_type() == wanted => {
                answer.answers.push(record(ADDRESS_TTL, ip.into()));
            }
            Some(Node::App(label, types)) => {
                let Some(records) = records(&label) else {
                    answer.metadata.response_code = ResponseCode::ServFail;
                    return;
                };
                exists = records.exists;
                let all = match wanted {
                    _ if !types.contains(&wanted) => &[][..],
                    RecordType::A => &records.a,
                    RecordType::AAAA => &records.aaaa,
                    _ => &records.srv,
                };
                let (mut chosen, room) = choose(all, room, &query.name, asker);
                fastrand::shuffle(&mut chosen);
                let ttl = self.settings.ttl.as_secs().min(ADDRESS_TTL.into()) as u32;
                answer.answers.extend(chosen.iter().map(|it| record(ttl, it.data.clone())));
                answer.metadata.truncation = chosen.len() < all.len();
                answer.additionals = glue(&chosen, room);
            }
            Some(Node::Apex | Node::Empty | Node::Address(_)) => {}
            None => exists = false,
        }
        answer.metadata.authoritative = true;
        if !exists {
            answer.metadata.response_code = ResponseCode::NXDomain;
        }
        if answer.answers.is_empty() {
            answer.authorities.push(self.soa());
        }
    }

    /// Its TTL and minimum are 0, so that no resolver keeps the news that something is missing.
    fn soa(&self) -> Record {
        let soa = SOA::new(self.origin.clone(), self.origin.clone(), 1, 3_600, 600, 86_400, 0);
        Record::from_rdata(self.origin.clone(), 0, RData::SOA(soa))
    }

    /// Returns what a name in the zone stands for; `None` if there is no such name.
    fn node(&self, name: &Name) -> Option<Node> {
        use RecordType::{A, AAAA, SRV};
        let labels = name.iter().take(name.iter().len() - self.origin.iter().len());
        let labels = labels.map(|label| String::from_utf8(label.to_ascii_lowercase()).ok());
        let labels: Vec<_> = labels.collect::<Option<_>>()?;
        let labels: Vec<_> = labels.iter().map(String::as_str).collect();
        let app = |label: &str, types| Node::App(label.into(), types);
        // Consul's names may have its datacentre.
        Some(match labels.strip_suffix(&["dc1"]).unwrap_or(&labels) {
            [] if labels.is_empty() => Node::Apex,
            [] | ["service" | "addr" | "_tcp"] | ["_tcp", "service"] => Node::Empty,
            [hex, "addr"] => Node::Address(address_of(hex)?),
            [label, "service"] => app(label, &[A, AAAA, SRV]),
            [label, "_tcp"] | [label, "_tcp", "service"] => app(label.strip_prefix('_')?, &[SRV]),
            ["_tcp", label, "service"] => app(label, &[]),
            [port, "_tcp", label, "service"] if port.starts_with('_') => app(label, &[SRV]),
            _ => return None,
        })
    }

    /// Apps are never merged: the one in lower case is taken, or else the first.
    fn records(&self, label: &str, listing: &Listing) -> Records {
        let shown =
            listing.apps.iter().filter(|(app, _)| self.shows(app.as_str(), <str as PartialEq>::eq));
        let instances =
            shown.min_by_key(|(app, _)| app.as_str() != label).map(|(_, it)| it.values());
        let serving = instances.into_iter().flatten().filter(|it| it.state.is_in_service());
        let targets = Vec::from_iter(serving.filter_map(|it| Target::of(&it.instance.profile)));
        let mut weights = BTreeMap::<_, u64>::new();
        for target in &targets {
            *weights.entry((&target.host, target.port)).or_default() += u64::from(target.weight);
        }
        let largest = weights.values().copied().max().unwrap_or_default().max(1);
        let (mut records, mut last) =
            (Records { exists: !targets.is_empty(), ..Records::default() }, None);
        for ((host, port), weight) in weights {
            let ip = if let Host::Ip(ip) = host { Some(*ip) } else { None };
            if let Some(ip) = ip.filter(|ip| last.replace(*ip) != Some(*ip)) {
                let bytes = POINTER_BYTES + RECORD_BYTES + address_bytes(ip);
                let list = if ip.is_ipv4() { &mut records.a } else { &mut records.aaaa };
                list.push(Data { data: ip.into(), bytes, hash: hash(&ip), glue: None });
            }
            let Some(name) = self.name_of(host).filter(|_| port > 0) else { continue };
            // HAProxy divides weights by 256, so they use the whole range.
            let weight = (weight * u64::from(u16::MAX) / largest).max(1) as u16;
            let bytes = POINTER_BYTES + RECORD_BYTES + SRV_BYTES + name_bytes(&name);
            let data = RData::SRV(SRV::new(1, weight, port, name));
            records.srv.push(Data { data, bytes, hash: hash(&(host, port)), glue: ip });
        }
        records
    }

    /// Returns the target of an SRV record. An address is part of its name, so that every agent can
    /// resolve it. Ids of instances are never used, since few of them are labels.
    fn name_of(&self, host: &Host) -> Option<Name> {
        let name = match host {
            Host::Ip(IpAddr::V4(ip)) => format!("{:08x}.addr.{}", ip.to_bits(), self.origin),
            Host::Ip(IpAddr::V6(ip)) => format!("{:032x}.addr.{}", ip.to_bits(), self.origin),
            Host::Name(name) => format!("{}.", name.trim_end_matches('.')),
        };
        Name::from_ascii(name).ok()
    }
}

fn address_of(hex: &str) -> Option<IpAddr> {
    let bits = u128::from_str_radix(hex, 16).ok().filter(|_| !hex.starts_with('+'))?;
    match hex.len() {
        8 => Some(Ipv4Addr::from_bits(bits.try_into().ok()?).into()),
        32 => Some(Ipv6Addr::from_bits(bits).into()),
        _ => None,
    }
}

/// Returns as many records as fit, and the room that is left. If not all fit, an asker gets the same
/// ones every time, and a change of the app exchanges few of them (rendezvous hashing).
fn choose<'a>(
    all: &'a [Data],
    mut room: usize,
    owner: &Name,
    asker: u64,
) -> (Vec<&'a Data>, usize) {
    /// hickory-proto compresses this many names of a message, and writes later ones in full.
    const COMPRESSED_MAX: usize = 119;
    let mut ranked: Vec<_> = all.iter().map(|data| (mix(data.hash ^ asker), data)).collect();
    let most = all.iter().map(|data| data.bytes).min().map_or(0, |smallest| room / smallest);
    if most < ranked.len() {
        ranked.select_nth_unstable_by_key(most, |(rank, _)| *rank);
        ranked.truncate(most);
    }
    ranked.sort_unstable_by_key(|(rank, _)| *rank);
    let fitting = ranked.into_iter().enumerate().map_while(|(index, (_, data))| {
        let more = if index < COMPRESSED_MAX { 0 } else { name_bytes(owner) - POINTER_BYTES };
        room = room.checked_sub(data.bytes + more)?;
        Some(data)
    });
    (fitting.collect(), room)
}

/// Returns the addresses of the targets of SRV records if they all fit, and otherwise none.
fn glue(chosen: &[&Data], room: usize) -> Vec<Record> {
    let targets = chosen.iter().filter_map(|it| match &it.data {
        RData::SRV(srv) => Some((it.glue?, &srv.target)),
        _ => None,
    });
    let targets: BTreeMap<_, _> = targets.collect();
    let bytes =
        targets.iter().map(|(ip, name)| name_bytes(name) + RECORD_BYTES + address_bytes(*ip));
    if bytes.sum::<usize>() > room {
        return Vec::new();
    }
    targets
        .into_iter()
        .map(|(ip, name)| Record::from_rdata(name.clone(), ADDRESS_TTL, ip.into()))
        .collect()
}

fn name_bytes(name: &Name) -> usize {
    name.iter().map(|label| 1 + label.len()).sum::<usize>() + 1
}

fn address_bytes(ip: IpAddr) -> usize {
    if ip.is_ipv4() { 4 } else { 16 }
}

fn hash(value: &impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one(value)
}

/// Spreads a difference in some bits over all of them, faster than hashing again.
fn mix(bits: u64) -> u64 {
    let bits = bits.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    (bits ^ bits >> 32).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}
