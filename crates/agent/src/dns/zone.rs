//! Turns queries into answers. It knows no sockets.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};

use hickory_proto::op::{Edns, Message, OpCode, ResponseCode};
use hickory_proto::rr::rdata::{CNAME, NS, SOA, SRV};
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};
use prometheus_client::metrics::counter::Counter;
use roster_registry::catalog::State;
use roster_registry::names::AppName;
use roster_wire::app::dns_label;
use roster_wire::zones::stays_in;

use super::Settings;
use super::addresses::{Addresses, Found};
use super::names::Node;
use super::target::{Host, Target};
use crate::cache::{Cache, Listed, Listing, Need, Unknown, View};
use crate::datacenters::{Datacenters, HOME, Scope};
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

/// Maximum number of CNAME records in a response.
const ALIASES_MAX: usize = 3;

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
    agent: Agent,
    /// The name of this host in lower case, and its address.
    own: (String, Found),
    /// By the place of their datacentre.
    hosts: Vec<Arc<Addresses>>,
    foreign: Arc<Addresses>,
    responses: [Counter; CODES.len()],
}

/// A response that is not sent yet.
pub(super) struct Reply {
    bytes: Vec<u8>,
    code: ResponseCode,
    /// That for lack of which the response is SERVFAIL, or ends with a CNAME.
    pub lacks: Option<Lack>,
}

/// What a response may have to wait for: the name of the datacentre, an app by its place and label, or the
/// addresses of a name.
pub(super) enum Lack {
    Datacenter,
    App(usize, String),
    Addresses(Arc<Addresses>, String),
}

/// What one query has waited for, also in vain, and what it lacks next.
#[derive(Default)]
struct Search {
    has_awaited_datacenter: bool,
    apps: BTreeMap<(usize, String), Result<View, Unknown>>,
    addresses: BTreeMap<String, Option<Found>>,
    lacks: Option<Lack>,
}

/// The targets of an app by their tags in lower case. Their records are made at the first question.
type Tagged = BTreeMap<String, (Vec<Target>, OnceLock<Arc<Records>>)>;

/// The records of a name, without duplicates.
#[derive(Default)]
struct Records {
    a: Vec<Data>,
    aaaa: Vec<Data>,
    srv: Vec<Data>,
    /// Empty if there are addresses, since a name cannot have both.
    cname: Vec<Data>,
    /// False if no instance may be called.
    exists: bool,
}

struct Data {
    data: RData,
    /// The size of the record in a response.
    bytes: usize,
    hash: u64,
    /// For SRV: the address of the target, if it is in this zone.
    glue: Option<IpAddr>,
}

impl Search {
    fn datacenter(&mut self, cache: &Cache) -> Option<String> {
        let known = cache.datacenter_at_once();
        self.lacks = (known.is_none() && !self.has_awaited_datacenter).then_some(Lack::Datacenter);
        known
    }

    fn app(
        &mut self,
        datacenters: &Datacenters,
        place: usize,
        label: &str,
    ) -> Option<Result<View, Unknown>> {
        datacenters[place].at_once(label).or_else(|| {
            let fetched = self.apps.get(&(place, label.into())).cloned();
            self.lacks = fetched.is_none().then(|| Lack::App(place, label.into()));
            fetched
        })
    }

    fn addresses(&mut self, source: &Arc<Addresses>, name: String) -> Option<Found> {
        source.at_once(&name).or_else(|| {
            let fetched = self.addresses.get(&name).cloned();
            self.lacks = fetched.is_none().then(|| Lack::Addresses(source.clone(), name));
            fetched?
        })
    }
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
        let salt = hash(&agent.0.settings.name);
        let cache = &agent.0.cache;
        settings.apps.iter().filter(|app| !app.ends_with('*')).for_each(|app| cache.pin(app));
        let counter =
            |(_, code)| agent.0.counters.dns_responses.get_or_create(&[("code", code)]).clone();
        let host = &agent.0.settings;
        let datacenters = agent.0.datacenters.iter();
        Ok(Arc::new(Self {
            own: (host.name.to_ascii_lowercase(), Host::of(&host.ip).into_iter().collect()),
            hosts: datacenters
                .map(|it| Addresses::of_hosts(agent, &it.client, settings.clone()))
                .collect(),
            foreign: Addresses::of_names(agent),
            responses: CODES.map(counter),
            settings,
            origin,
            salt,
            agent: agent.clone(),
        }))
    }

    /// Returns the response to a packet; `None` if it is no query. Waits for up to 3 s for each app and
    /// address that is not known yet.
    pub async fn respond(
        &self,
        packet: &[u8],
        asker: IpAddr,
        transport: Transport,
    ) -> Option<Vec<u8>> {
        let mut search = Search::default();
        let datacenters = &self.agent.0.datacenters;
        loop {
            let mut reply = self.reply(packet, asker, transport, &mut search)?;
            match reply.lacks.take().filter(|_| {
                search.apps.len() + search.addresses.len() < ALIASES_MAX + datacenters.len()
            }) {
                Some(Lack::Datacenter) => {
                    drop(self.agent.0.cache.datacenter().await);
                    search.has_awaited_datacenter = true;
                }
                Some(Lack::App(place, label)) => {
                    let view = datacenters[place].cache.get(&label, Need::Followed).await;
                    search.apps.insert((place, label), view);
                }
                Some(Lack::Addresses(source, name)) => {
                    let found = source.get(&name).await;
                    search.addresses.insert(name, found);
                }
                None => return Some(self.counted(reply)),
            }
        }
    }

    pub(super) fn respond_at_once(
        &self,
        packet: &[u8],
        asker: IpAddr,
        transport: Transport,
    ) -> Option<Reply> {
        self.reply(packet, asker, transport, &mut Search::default())
    }

    /// Returns the bytes of a response that is sent now.
    pub(super) fn counted(&self, reply: Reply) -> Vec<u8> {
        let place = CODES.iter().position(|(code, _)| *code == reply.code);
        self.responses[place.unwrap_or(CODES.len() - 1)].inc();
        reply.bytes
    }

    fn reply(
        &self,
        packet: &[u8],
        asker: IpAddr,
        transport: Transport,
        search: &mut Search,
    ) -> Option<Reply> {
        let header: &[u8; HEADER_BYTES] = packet.first_chunk()?;
        let is_response = header[2] & 0x80 != 0;
        if is_response {
            return None;
        }
        let id = u16::from_be_bytes([header[0], header[1]]);
        let op_code = OpCode::from_u8(header[2] >> 3 & 0xf);
        let rejection = |code| {
            Some(Reply {
                bytes: Message::error_msg(id, op_code, code).to_vec().ok()?,
                code,
                lacks: None,
            })
        };
        if op_code != OpCode::Query {
            return rejection(ResponseCode::NotImp);
        }
        // The parser gets only what a query has: one question, and perhaps an OPT record.
        let is_plain = matches!(header[4..], [0, 1, 0, 0, 0, 0, 0, 0 | 1]);
        let Some(mut request) = is_plain.then(|| Message::from_vec(packet).ok()).flatten() else {
            return rejection(ResponseCode::FormErr);
        };
        let query = request.queries.pop()?;
        let mut response = Message::response(id, op_code);
        response.metadata.recursion_desired = request.metadata.recursion_desired;
        let limit = match transport {
            Transport::Udp => request.max_payload().clamp(PLAIN_BYTES, EDNS_BYTES),
            Transport::Tcp => TCP_BYTES,
        };
        let mut room = usize::from(limit) - HEADER_BYTES - name_bytes(&query.name) - QUESTION_BYTES;
        if request.edns.is_some() {
            response.edns.insert(Edns::new()).set_max_payload(EDNS_BYTES);
            room -= OPT_BYTES;
        }
        let is_ours = query.query_class == DNSClass::IN
            && !matches!(query.query_type, RecordType::AXFR | RecordType::IXFR)
            && self.origin.zone_of(&query.name);
        if request.version() > 0 {
            response.metadata.response_code = ResponseCode::BADVERS;
        } else if is_ours {
            let wanted =
                if query.query_type == RecordType::ANY { RecordType::A } else { query.query_type };
            let asker = hash(&(self.salt, asker));
            let exists = self.fill(&mut response, (&query.name, wanted), room, asker, search);
            response.metadata.authoritative = exists.is_some();
            response.metadata.response_code = match exists {
                Some(true) => ResponseCode::NoError,
                Some(false) => ResponseCode::NXDomain,
                None => ResponseCode::ServFail,
            };
            if exists.is_some() && response.answers.is_empty() && !response.metadata.truncation {
                response.authorities.push(self.soa());
            }
            response.metadata.truncation &= self.settings.truncates && transport == Transport::Udp;
        } else {
            response.metadata.response_code = ResponseCode::Refused;
        }
        response.queries.push(query);
        let lacks = search.lacks.take();
        // The encoder gets no limit, with which it would drop a last record that fits.
        Some(Reply { bytes: response.to_vec().ok()?, code: response.metadata.response_code, lacks })
    }

    /// Adds the records of a name, in at most `room` bytes. Returns whether the name exists; `None` if that
    /// cannot be known.
    fn fill(
        &self,
        response: &mut Message,
        (name, wanted): (&Name, RecordType),
        room: usize,
        asker: u64,
        search: &mut Search,
    ) -> Option<bool> {
        use RecordType::{A, AAAA};
        let record = |ttl, data| Record::from_rdata(name.clone(), ttl, data);
        let mut only = |record: Record| {
            response.answers.extend(Some(record).filter(|it| it.record_type() == wanted));
            Some(true)
        };
        let at = |found: Found| {
            let target = |host: &Host| Target { host: host.clone(), port: 0, weight: 1 };
            (Arc::new(self.records(&Vec::from_iter(found.iter().map(target)))), &[A, AAAA][..])
        };
        let Some((node, datacenter)) = Node::of(name, &self.origin) else { return Some(false) };
        let remote =
            datacenter.as_ref().and_then(|it| self.agent.0.datacenters.place_of_remote(it));
        if let Some(asked) = datacenter.as_ref().filter(|_| remote.is_none())
            && *asked != search.datacenter(&self.agent.0.cache)?
        {
            return Some(false);
        }
        let place = remote.unwrap_or(HOME);
        let scope = if datacenter.is_some() { Scope::Only(place) } else { Scope::ByPolicy };
        let (records, types) = match node {
            Node::Empty => return Some(true),
            Node::Apex if wanted == RecordType::SOA => return only(self.soa()),
            Node::Apex => return only(record(0, RData::NS(NS(self.origin.clone())))),
            Node::Address(ip) => return only(record(ADDRESS_TTL, ip.into())),
            Node::App { label, tag, types } => (self.of_app(&label, tag, scope, search)?, types),
            Node::Query { label, types } => {
                (self.of_app(&label, None, Scope::Preferably(place), search)?, types)
            }
            Node::Host(host) if host == self.own.0 && place == HOME => at(self.own.1.clone()),
            Node::Host(host) => at(search.addresses(&self.hosts[place], host)?),
            Node::Foreign(name) => at(search.addresses(&self.foreign, name)?),
        };
        let ttl = self.settings.ttl.as_secs().min(ADDRESS_TTL.into()) as u32;
        let takes_alias = types.contains(&A) && [A, AAAA, RecordType::CNAME].contains(&wanted);
        let alias = records.cname.iter().min_by_key(|it| mix(it.hash ^ asker));
        if let Some(Data { data: RData::CNAME(target), bytes, .. }) = alias.filter(|_| takes_alias)
        {
            let Some(room) = room.checked_sub(*bytes) else {
                response.metadata.truncation = true;
                return Some(true);
            };
            response.answers.push(record(ttl, RData::CNAME(target.clone())));
            // dnsmasq follows no CNAME. If the target has no address here, other resolvers may find one.
            if wanted != RecordType::CNAME && response.answers.len() < ALIASES_MAX {
                self.fill(response, (target, wanted), room, asker, search);
            }
            return Some(true);
        }
        let all = match wanted {
            _ if !types.contains(&wanted) => &[][..],
            A => &records.a,
            AAAA => &records.aaaa,
            _ => &records.srv,
        };
        let (mut chosen, room) = choose(all, room, name, asker);
        fastrand::shuffle(&mut chosen);
        response.answers.extend(chosen.iter().map(|it| record(ttl, it.data.clone())));
        response.metadata.truncation = chosen.len() < all.len();
        response.additionals = glue(&chosen, room);
        Some(records.exists)
    }

    /// Its TTL and minimum are 0, so that no resolver keeps the news that something is missing.
    fn soa(&self) -> Record {
        let soa = SOA::new(self.origin.clone(), self.origin.clone(), 1, 3_600, 600, 86_400, 0);
        Record::from_rdata(self.origin.clone(), 0, RData::SOA(soa))
    }

    /// Returns the records of an app, or of its instances with a tag; `None` if they cannot be known.
    fn of_app(
        &self,
        label: &str,
        tag: Option<String>,
        scope: Scope,
        search: &mut Search,
    ) -> Option<Arc<Records>> {
        if dns_label(label).is_none() || !self.settings.shows(label, str::eq_ignore_ascii_case) {
            return Some(Arc::default());
        }
        let datacenters = &self.agent.0.datacenters;
        let look = |place| search.app(datacenters, place, label);
        let View { listing, stale_for, .. } =
            datacenters.choose(scope, |listing| self.app_in(listing, label), look)?.ok()?;
        let app = self.app_in(&listing, label);
        let own_zone_first = app.and_then(|it| listing.policy(it).own_zone_first);
        let serving = || {
            let instances = app.into_iter().flat_map(|app| listing.apps[app].values());
            let serving = instances.filter(|it| it.state.is_in_service());
            serving.filter_map(|it| Some((Target::of(&it.instance.profile)?, it)))
        };
        let near = |candidates| self.near(own_zone_first, candidates);
        let records = match tag {
            None => listing.derived("dns", || self.records(&near(serving().collect()))),
            // All tags are sorted out at once, so that random ones cost nothing.
            Some(tag) => {
                match listing.derived("dns by tag", || by_tag(serving(), near)).get(&tag) {
                    Some((targets, records)) => {
                        records.get_or_init(|| self.records(targets).into()).clone()
                    }
                    None => Arc::default(),
                }
            }
        };
        // The app may have got instances since.
        Some(records).filter(|it| it.exists || stale_for.is_none())
    }

    /// Apps are never merged: the one in lower case is taken, or else the first.
    fn app_in<'a>(&self, listing: &'a Listing, label: &str) -> Option<&'a AppName> {
        let is_shown = |app: &&AppName| self.settings.shows(app.as_str(), <str as PartialEq>::eq);
        listing.apps.keys().filter(is_shown).min_by_key(|app| app.as_str() != label)
    }

    /// Returns the targets in the zone of this host if enough are up there, and otherwise all.
    fn near(&self, own_zone_first: Option<u16>, all: Vec<(Target, &Listed)>) -> Vec<Target> {
        let zone = self.agent.0.settings.zone.as_str();
        let up = all.iter().filter(|(_, it)| it.state == State::Up);
        let stays = stays_in(zone, own_zone_first, up.map(|(_, it)| it.instance.profile.zone()));
        let used = all.into_iter().filter(|(_, it)| !stays || it.instance.profile.zone() == zone);
        used.map(|(target, _)| target).collect()
    }

    fn records(&self, targets: &[Target]) -> Records {
        let mut weights = BTreeMap::<_, u64>::new();
        for target in targets {
            *weights.entry((&target.host, target.port)).or_default() += u64::from(target.weight);
        }
        let largest = weights.values().copied().max().unwrap_or_default().max(1);
        let mut records = Records { exists: !targets.is_empty(), ..Records::default() };
        let mut last = None;
        for ((host, port), weight) in weights {
            let ip = if let Host::Ip(ip) = host { Some(*ip) } else { None };
            if let Some(ip) = ip.filter(|ip| last.replace(*ip) != Some(*ip)) {
                let bytes = POINTER_BYTES + RECORD_BYTES + address_bytes(ip);
                let list = if ip.is_ipv4() { &mut records.a } else { &mut records.aaaa };
                list.push(Data { data: ip.into(), bytes, hash: hash(&ip), glue: None });
            }
            // Addresses are sorted before names.
            if let Some(name) = last.is_none().then(|| self.name_of(host)).flatten() {
                let bytes = POINTER_BYTES + RECORD_BYTES + name_bytes(&name);
                let data = RData::CNAME(CNAME(name));
                records.cname.push(Data { data, bytes, hash: hash(host), glue: None });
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

fn by_tag<'a>(
    serving: impl Iterator<Item = (Target, &'a Listed)>,
    near: impl Fn(Vec<(Target, &'a Listed)>) -> Vec<Target>,
) -> Tagged {
    let mut tagged = BTreeMap::<_, Vec<_>>::new();
    for (target, listed) in serving {
        let tags =
            listed.instance.profile.tags().iter().map(|tag| tag.as_str().to_ascii_lowercase());
        for tag in BTreeSet::from_iter(tags) {
            tagged.entry(tag).or_default().push((target.clone(), listed));
        }
    }
    tagged.into_iter().map(|(tag, all)| (tag, (near(all), OnceLock::new()))).collect()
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
