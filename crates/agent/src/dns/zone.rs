//! Builds DNS responses from queries. This module does no socket I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use hickory_proto::op::{Edns, Message, OpCode, ResponseCode};
use hickory_proto::rr::rdata::opt::EdnsOption;
use hickory_proto::rr::rdata::{CNAME, NS, SOA, SRV};
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use roster_registry::names::AppName;
use roster_util::limit_use::LimitUse;
use roster_wire::app::dns_label;
use roster_wire::balancing::Rules;
use tokio::time::Instant;

use super::addresses::{Addresses, Found, LookupError};
use super::names::{Node, origin_of};
use super::query_log::{self, QueryLog, Reason, StateCounts};
use super::settings::Settings;
use super::target::{Host, Target, Weighted, weighted};
use crate::agent::Agent;
use crate::cache::{Cache, Freshness, Listed, Listing, Unknown, View};
use crate::datacenters::{Datacenters, HOME, Scope};
use crate::error::AgentError;

/// Maximum size of a UDP response without EDNS.
const PLAIN_BYTES: u16 = 512;
/// Maximum size of a UDP response with EDNS, chosen to avoid IP fragmentation.
const EDNS_BYTES: u16 = 1232;
/// Maximum size of a TCP response.
const TCP_BYTES: u16 = u16::MAX - NAME_BYTES_MAX;

/// Maximum size of an encoded name. The encoder needs this much spare space, because it writes each
/// name in full before compressing it.
const NAME_BYTES_MAX: u16 = 255;

/// Size of a DNS message header.
const HEADER_BYTES: usize = 12;
/// Size of a question, excluding its name.
const QUESTION_BYTES: usize = 4;
/// Size of an empty OPT record.
const OPT_BYTES: usize = 11;

/// Size of a record, excluding its name and data.
const RECORD_BYTES: usize = 10;
/// Size of a compressed name.
const POINTER_BYTES: usize = 2;
/// Size of an SRV record's data, excluding the target name.
const SRV_BYTES: usize = 6;

/// The TTL of `HEX.addr.ZONE` records, which never change. With a TTL of 0, nginx would query them
/// every second.
const ADDRESS_TTL: u32 = 24 * 60 * 60;

/// The code of the EDNS option for an Extended DNS Error (RFC 8914), and the space reserved for it.
const EXTENDED_ERROR: u16 = 15;
const EXTENDED_ERROR_BYTES: usize = 64;

/// How long the fullest response over TCP is reported as the use of that limit.
const FULLEST_KEPT: Duration = Duration::from_secs(10 * 60);

/// Maximum number of CNAME records in a response.
const ALIASES_MAX: usize = 3;

/// The response codes that are counted in metrics, with their labels. The last entry counts all
/// other codes.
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

/// The DNS zone that an agent serves.
pub struct Zone {
    settings: Settings,
    origin: Name,
    /// A per-host salt for hashing the client's IP address. Local clients connect from `127.0.0.1`,
    /// so without the salt they would get the same hash on every host.
    salt: u64,
    datacenters: Arc<Datacenters>,
    /// The availability zone of this host.
    host_zone: String,
    /// The name of this host in lower case, and its address.
    own: (String, Found),
    /// The host address cache of each datacenter, in the same order as `datacenters`.
    hosts: Vec<Arc<Addresses>>,
    foreign: Arc<Addresses>,
    responses: [Counter; CODES.len()],
    fullest: Mutex<Option<FullestResponse>>,
}

/// The recent response over TCP that was closest to the size limit of a DNS message.
struct FullestResponse {
    name: Name,
    size: AnswerSize,
    at: Instant,
}

/// How many records a name has, and how many of them fit into a response.
#[derive(Clone, Copy, Default)]
struct AnswerSize {
    records: usize,
    fitting: usize,
}

/// A response that has not been sent yet.
pub(super) struct Reply {
    bytes: Vec<u8>,
    code: ResponseCode,
    /// The cache miss that left this response incomplete (SERVFAIL or an unresolved CNAME).
    pub miss: Option<CacheMiss>,
    /// The details to log about the query. Set only if debug logging is enabled.
    log: Option<Box<QueryLog>>,
}

impl Reply {
    /// If the response is incomplete, records that a limit kept the query from waiting for data.
    pub fn explain_unawaited_miss(&mut self) {
        if let (Some(log), Some(_)) = (&mut self.log, &self.miss) {
            log.reason = Some(Reason::TooManyWaiting);
        }
    }
}

/// Data that is needed for a response but is not in the cache. This can be the datacenter name, an
/// app, or the addresses of a name. An app is identified by the index of its datacenter and by its
/// DNS label.
pub(super) enum CacheMiss {
    Datacenter,
    App(usize, AppName),
    Addresses(Arc<Addresses>, String),
}

/// The state of a query that is being resolved. It holds the results of the lookups so far,
/// including failed ones, and records which uncached data must be fetched next.
#[derive(Default)]
struct Search {
    has_awaited_datacenter: bool,
    apps: BTreeMap<(usize, AppName), Result<View, Unknown>>,
    addresses: BTreeMap<String, Result<Found, LookupError>>,
    miss: Option<CacheMiss>,
    /// Why the response is empty or negative. Set only if debug logging is enabled.
    reason: Option<Reason>,
    /// The instances of the queried app. Set only if debug logging is enabled.
    instances: Option<StateCounts>,
    /// See [`QueryLog::omitted`].
    omitted: Option<String>,
    size: AnswerSize,
}

/// Maps each lower-case tag to the addresses of the app's instances that have the tag. The DNS
/// records for a tag are built when the tag is first queried.
type Tagged = BTreeMap<String, (Weighted, OnceLock<Arc<Records>>)>;

/// The records of a name, without duplicates.
#[derive(Default)]
struct Records {
    a: Vec<Data>,
    aaaa: Vec<Data>,
    srv: Vec<Data>,
    /// The CNAME records. Empty if there are address records, because a name cannot have both.
    cname: Vec<Data>,
    /// Whether at least one instance can receive calls.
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
    /// Records why the response is empty or negative. Does nothing unless queries are logged.
    fn explain(&mut self, reason: impl FnOnce() -> Reason) {
        if query_log::is_enabled() {
            self.reason = Some(reason());
        }
    }

    fn datacenter(&mut self, cache: &Cache) -> Option<String> {
        let known = cache.try_datacenter();
        self.miss =
            (known.is_none() && !self.has_awaited_datacenter).then_some(CacheMiss::Datacenter);
        known
    }

    fn app(
        &mut self,
        datacenters: &Datacenters,
        dc_index: usize,
        label: &AppName,
    ) -> Option<Result<View, Unknown>> {
        datacenters[dc_index].try_get(label).or_else(|| {
            let fetched = self.apps.get(&(dc_index, label.clone())).cloned();
            self.miss = fetched.is_none().then(|| CacheMiss::App(dc_index, label.clone()));
            fetched
        })
    }

    fn addresses(&mut self, source: &Arc<Addresses>, name: String) -> Option<Found> {
        source.try_get(&name).or_else(|| {
            let fetched = self.addresses.get(&name).cloned();
            self.miss = fetched.is_none().then(|| CacheMiss::Addresses(source.clone(), name));
            fetched?.map_err(|error| self.explain(|| Reason::AddressLookup(error))).ok()
        })
    }
}

impl Zone {
    /// Creates the zone, and starts watching every app that the settings list without a `*`.
    ///
    /// # Errors
    /// Fails if the settings are invalid.
    pub fn new(agent: &Agent, settings: Settings) -> Result<Arc<Self>, AgentError> {
        let origin = origin_of(&settings.zone)?;
        if settings.apps.is_empty() {
            return Err(AgentError::Invalid(
                "specify the apps to expose over DNS, or * for all".into(),
            ));
        }
        for app in settings.apps.iter().filter(|app| *app != "*") {
            AppName::check(app).map_err(|why| {
                AgentError::Invalid(format!("cannot expose {app:?} over DNS: the app name {why}"))
            })?;
        }
        let salt = hash(&agent.settings().name);
        let cache = agent.datacenters().home_cache();
        let listed = settings.apps.iter().filter(|app| !app.ends_with('*'));
        listed.filter_map(|app| AppName::new(app).ok()).for_each(|app| cache.pin(&app));
        let counter =
            |(_, code)| agent.metrics().dns_responses.get_or_create(&[("code", code)]).clone();
        let host = agent.settings();
        let datacenters = agent.datacenters().iter();
        let zone = Arc::new(Self {
            fullest: Mutex::default(),
            own: (host.name.to_ascii_lowercase(), Host::of(&host.ip).into_iter().collect()),
            hosts: datacenters
                .map(|it| Addresses::of_hosts(agent.tasks(), &it.client, settings.clone()))
                .collect(),
            foreign: Addresses::of_names(agent.tasks()),
            responses: CODES.map(counter),
            settings,
            origin,
            salt,
            datacenters: agent.datacenters().clone(),
            host_zone: host.zone.clone(),
        });
        agent.exposed().dns.get_or_init(|| zone.settings.apps.clone());
        agent.metrics().limits.add(&zone, Self::limit_use);
        Ok(zone)
    }

    fn limit_use(&self) -> LimitUse {
        let fullest = self.fullest.lock();
        let recent = fullest.as_ref().filter(|it| it.at.elapsed() < FULLEST_KEPT);
        let size = recent.map(|it| it.size).unwrap_or_default();
        LimitUse {
            name: "dns_records",
            subject: format!("records of {} that fit into a DNS message", recent.map_or(&self.origin, |it| &it.name)),
            used: size.records as u64,
            max: size.fitting as u64,
            remedy: "Beyond it, each resolver gets another part of the instances. Callers that need all \
                     of them can use the HTTP API or xDS"
                .into(),
        }
    }

    /// Records the size of a response over TCP. If records are missing, says so in an Extended DNS
    /// Error. The truncation flag would make some resolvers discard the response.
    fn report_size(&self, name: &Name, size: AnswerSize, response: &mut Message) {
        let AnswerSize { records, fitting } = size;
        if records > fitting
            && let Some(edns) = &mut response.edns
        {
            let text = format!("only {fitting} of {records} records fit");
            // The first two bytes are the code 0, "Other Error".
            let data = [&[0, 0], text.as_bytes()].concat();
            edns.options_mut().insert(EdnsOption::Unknown(EXTENDED_ERROR, data));
        }
        let mut fullest = self.fullest.lock();
        let is_fuller = |old: &FullestResponse| {
            records * old.size.fitting >= old.size.records * fitting
                || old.at.elapsed() >= FULLEST_KEPT
        };
        if records > 0 && fullest.as_ref().is_none_or(is_fuller) {
            *fullest = Some(FullestResponse { name: name.clone(), size, at: Instant::now() });
        }
    }

    /// Returns the response to a packet, or `None` if the packet is not a query. Waits up to 3 s
    /// for each app or address that is not cached yet.
    pub async fn respond(
        &self,
        packet: &[u8],
        client: IpAddr,
        transport: Transport,
    ) -> Option<Vec<u8>> {
        let mut search = Search::default();
        let datacenters = &self.datacenters;
        loop {
            let mut reply = self.reply(packet, client, transport, &mut search)?;
            match reply.miss.take().filter(|_| {
                search.apps.len() + search.addresses.len() < ALIASES_MAX + datacenters.len()
            }) {
                Some(CacheMiss::Datacenter) => {
                    drop(self.datacenters.home_cache().datacenter().await);
                    search.has_awaited_datacenter = true;
                }
                Some(CacheMiss::App(dc_index, label)) => {
                    let view = datacenters[dc_index].cache.get(&label, Freshness::Cached).await;
                    search.apps.insert((dc_index, label), view);
                }
                Some(CacheMiss::Addresses(source, name)) => {
                    let found = source.get(&name).await;
                    search.addresses.insert(name, found);
                }
                None => return Some(self.finish(reply)),
            }
        }
    }

    pub(super) fn try_respond(
        &self,
        packet: &[u8],
        client: IpAddr,
        transport: Transport,
    ) -> Option<Reply> {
        self.reply(packet, client, transport, &mut Search::default())
    }

    /// Counts and logs a response that is about to be sent, and returns its bytes.
    pub(super) fn finish(&self, reply: Reply) -> Vec<u8> {
        if let Some(log) = &reply.log {
            log.write(reply.code);
        }
        let position = CODES.iter().position(|(code, _)| *code == reply.code);
        self.responses[position.unwrap_or(CODES.len() - 1)].inc();
        reply.bytes
    }

    fn reply(
        &self,
        packet: &[u8],
        client: IpAddr,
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
        let is_tcp = transport == Transport::Tcp;
        let rejection = |code| {
            let log = query_log::is_enabled().then(|| {
                let reason = Some(Reason::UnsupportedQuery);
                Box::new(QueryLog {
                    client,
                    is_tcp,
                    query: None,
                    answers: 0,
                    instances: None,
                    omitted: None,
                    truncated: false,
                    reason,
                })
            });
            Some(Reply {
                bytes: Message::error_msg(id, op_code, code).to_vec().ok()?,
                code,
                miss: None,
                log,
            })
        };
        if op_code != OpCode::Query {
            return rejection(ResponseCode::NotImp);
        }
        // Parse only packets that look like a query: one question and at most one OPT record.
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
        let mut space =
            usize::from(limit) - HEADER_BYTES - name_bytes(&query.name) - QUESTION_BYTES;
        if request.edns.is_some() {
            response.edns.insert(Edns::new()).set_max_payload(EDNS_BYTES);
            space -= OPT_BYTES + if is_tcp { EXTENDED_ERROR_BYTES } else { 0 };
        }
        let is_ours = query.query_class == DNSClass::IN
            && !matches!(query.query_type, RecordType::AXFR | RecordType::IXFR)
            && self.origin.zone_of(&query.name);
        if request.version() > 0 {
            response.metadata.response_code = ResponseCode::BADVERS;
            search.explain(|| Reason::UnsupportedQuery);
        } else if is_ours {
            let wanted =
                if query.query_type == RecordType::ANY { RecordType::A } else { query.query_type };
            let seed = hash(&(self.salt, client));
            let exists = self.fill(&mut response, (&query.name, wanted), space, seed, search);
            response.metadata.authoritative = exists.is_some();
            response.metadata.response_code = match exists {
                Some(true) => ResponseCode::NoError,
                Some(false) => ResponseCode::NXDomain,
                None => ResponseCode::ServFail,
            };
            if exists.is_some() && response.answers.is_empty() && !response.metadata.truncation {
                response.authorities.push(self.soa());
                if search.reason.is_none() {
                    search.explain(|| Reason::NoRecordOfType(wanted));
                }
            }
        } else {
            response.metadata.response_code = ResponseCode::Refused;
            search.explain(|| {
                if self.origin.zone_of(&query.name) {
                    Reason::UnsupportedQuery
                } else {
                    Reason::WrongZone(self.settings.zone.clone())
                }
            });
        }
        let log = query_log::is_enabled().then(|| {
            let is_unknown = response.metadata.response_code == ResponseCode::ServFail;
            Box::new(QueryLog {
                client,
                is_tcp,
                query: Some(query.clone()),
                answers: response.answers.len(),
                instances: search.instances.take(),
                omitted: search.omitted.take(),
                truncated: response.metadata.truncation,
                reason: search.reason.take().or(is_unknown.then_some(Reason::NoDataYet)),
            })
        });
        if is_tcp {
            self.report_size(&query.name, search.size, &mut response);
        }
        response.metadata.truncation &= self.settings.truncates && transport == Transport::Udp;
        response.queries.push(query);
        let miss = search.miss.take();
        // Do not give the encoder a size limit, because it would then drop a final record that
        // fits.
        Some(Reply {
            bytes: response.to_vec().ok()?,
            code: response.metadata.response_code,
            miss,
            log,
        })
    }

    /// Adds the records for a name to `response`, using at most `space` bytes. Returns whether the
    /// name exists, or `None` if that cannot be determined.
    fn fill(
        &self,
        response: &mut Message,
        (name, wanted): (&Name, RecordType),
        space: usize,
        seed: u64,
        search: &mut Search,
    ) -> Option<bool> {
        use RecordType::{A, AAAA};
        let record = |ttl, data| Record::from_rdata(name.clone(), ttl, data);
        let mut only = |record: Record| {
            response.answers.extend(Some(record).filter(|it| it.record_type() == wanted));
            Some(true)
        };
        let at = |found: Found| {
            let target = |host: &Host| (Target { host: host.clone(), port: 0 }, 1.0);
            (Arc::new(self.records(&Vec::from_iter(found.iter().map(target)))), &[A, AAAA][..])
        };
        let Some((node, datacenter)) = Node::of(name, &self.origin) else {
            search.explain(|| Reason::UnknownName);
            return Some(false);
        };
        let remote = datacenter.as_ref().and_then(|it| self.datacenters.index_of_remote(it));
        if let Some(requested) = datacenter.as_ref().filter(|_| remote.is_none()) {
            let local = search.datacenter(self.datacenters.home_cache())?;
            if *requested != local {
                search.explain(|| Reason::WrongDatacenter(local));
                return Some(false);
            }
        }
        let dc_index = remote.unwrap_or(HOME);
        let scope = if datacenter.is_some() { Scope::Only(dc_index) } else { Scope::ByPolicy };
        let (records, types) = match node {
            Node::Empty => return Some(true),
            Node::Apex if wanted == RecordType::SOA => return only(self.soa()),
            Node::Apex => return only(record(0, RData::NS(NS(self.origin.clone())))),
            Node::Address(ip) => return only(record(ADDRESS_TTL, ip.into())),
            Node::App { label, tag, types } => {
                (self.of_app(&label, tag, scope, wanted, search)?, types)
            }
            Node::Query { label, types } => {
                (self.of_app(&label, None, Scope::Preferably(dc_index), wanted, search)?, types)
            }
            Node::Leader { label, types } => (self.of_leader(&label, dc_index, search)?, types),
            Node::Shards { .. } => {
                search.explain(|| Reason::UnknownName);
                return Some(false);
            }
            Node::Host(host) if host == self.own.0 && dc_index == HOME => at(self.own.1.clone()),
            Node::Host(host) => {
                let found = search.addresses(&self.hosts[dc_index], host)?;
                if found.is_empty() {
                    search.explain(|| Reason::UnknownHost);
                }
                at(found)
            }
            Node::Foreign(name) => at(search.addresses(&self.foreign, name)?),
        };
        let ttl = self.settings.ttl.as_secs().min(ADDRESS_TTL.into()) as u32;
        let takes_alias = types.contains(&A) && [A, AAAA, RecordType::CNAME].contains(&wanted);
        let alias = records.cname.iter().min_by_key(|it| mix(it.hash ^ seed));
        if let Some(Data { data: RData::CNAME(target), bytes, .. }) = alias.filter(|_| takes_alias)
        {
            let Some(space) = space.checked_sub(*bytes) else {
                response.metadata.truncation = true;
                return Some(true);
            };
            response.answers.push(record(ttl, RData::CNAME(target.clone())));
            // Resolve the target here, because dnsmasq does not follow CNAMEs. If that finds no
            // address, other resolvers may still find one.
            if wanted != RecordType::CNAME && response.answers.len() < ALIASES_MAX {
                self.fill(response, (target, wanted), space, seed, search);
            }
            return Some(true);
        }
        let all = match wanted {
            _ if !types.contains(&wanted) => &[][..],
            A => &records.a,
            AAAA => &records.aaaa,
            _ => &records.srv,
        };
        let (mut chosen, left) = choose(all, space, name, seed);
        let fitting = if chosen.len() < all.len() {
            chosen.len()
        } else {
            chosen.len() * space / (space - left).max(1)
        };
        search.size = AnswerSize { records: all.len(), fitting };
        fastrand::shuffle(&mut chosen);
        response.answers.extend(chosen.iter().map(|it| record(ttl, it.data.clone())));
        response.metadata.truncation = chosen.len() < all.len();
        response.additionals = glue(&chosen, left);
        Some(records.exists)
    }

    /// Returns the zone's SOA record. Its TTL and minimum are 0, which disables negative caching.
    fn soa(&self) -> Record {
        let soa = SOA::new(self.origin.clone(), self.origin.clone(), 1, 3_600, 600, 86_400, 0);
        Record::from_rdata(self.origin.clone(), 0, RData::SOA(soa))
    }

    /// Returns true if `label` is valid, and `--dns-app` allows it.
    fn is_served(&self, label: &str, search: &mut Search) -> bool {
        if dns_label(label).is_none() {
            search.explain(|| Reason::InvalidLabel);
            return false;
        }
        let is_allowed = self.settings.shows(label, str::eq_ignore_ascii_case);
        if !is_allowed {
            search.explain(|| Reason::NotAllowed);
        }
        is_allowed
    }

    /// Returns the records of an election's leader, or `None` if they cannot be determined.
    fn of_leader(&self, label: &str, dc_index: usize, search: &mut Search) -> Option<Arc<Records>> {
        if !self.is_served(label, search) {
            return Some(Arc::default());
        }
        let view = search.app(&self.datacenters, dc_index, &AppName::new(label).ok()?)?;
        let view = view.map_err(|error| search.explain(|| Reason::LookupFailed(error))).ok()?;
        let leader = view.listing.owners.leader.as_ref();
        let Some(target) = leader.and_then(Target::of_leader) else {
            search.explain(|| leader.map_or(Reason::NoLeader, |_| Reason::LeaderWithoutAddress));
            // Do not trust a stale absence: the election may have a leader by now.
            return view.stale_for.is_none().then(Arc::default);
        };
        Some(Arc::new(self.records(&[(target, 1.0)])))
    }

    /// Returns the records of an app, optionally filtered by tag, or `None` if they cannot be
    /// determined.
    fn of_app(
        &self,
        label: &str,
        tag: Option<String>,
        scope: Scope,
        wanted: RecordType,
        search: &mut Search,
    ) -> Option<Arc<Records>> {
        if !self.is_served(label, search) {
            return Some(Arc::default());
        }
        let datacenters = &self.datacenters;
        let name = AppName::new(label).ok()?;
        let look = |dc_index| search.app(datacenters, dc_index, &name);
        let chosen = datacenters.choose(scope, |listing| self.app_in(listing, label), look)?;
        let View { listing, stale_for, .. } =
            chosen.map_err(|error| search.explain(|| Reason::LookupFailed(error))).ok()?;
        let app = self.app_in(&listing, label);
        let rules = listing.policy(app).rules(&self.host_zone);
        let serving = || {
            let instances = app.into_iter().flat_map(|app| listing.apps[app].values());
            let serving = instances.filter(|it| it.state.is_in_service());
            serving.filter_map(|it| Some((Target::of(&it.instance.profile)?, it)))
        };
        let records = match &tag {
            None => listing.derived("dns", || self.records(&weighted(rules, serving().collect()))),
            // Group by all tags in one pass, so that queries for random tags are cheap.
            Some(tag) => {
                match listing.derived("dns by tag", || by_tag(serving(), rules)).get(tag) {
                    Some((targets, records)) => {
                        records.get_or_init(|| self.records(targets).into()).clone()
                    }
                    None => Arc::default(),
                }
            }
        };
        // If a CNAME leads to another app, keep the counts of the app that was queried.
        if let Some(app) = app.filter(|_| query_log::is_enabled() && search.instances.is_none()) {
            let instances = listing.apps[app].values();
            let tag = tag.as_deref();
            let tagged = serving().filter(|(_, it)| it.has_tag(tag));
            let selected = weighted(rules, tagged.collect());
            search.instances = Some(StateCounts::of(instances.clone()));
            search.omitted =
                query_log::explain_omitted(instances, tag, rules.split, &selected, wanted);
        }
        if !records.exists {
            search.explain(|| {
                let reason = match app {
                    Some(app) => Reason::no_records(listing.apps[app].values(), tag.as_deref()),
                    None if listing.apps.is_empty() => Reason::UnknownApp,
                    // The app differs in case from the name in --dns-app.
                    None => Reason::NotAllowed,
                };
                if stale_for.is_some() { Reason::Stale(reason.into()) } else { reason }
            });
        }
        // Do not trust an empty list that is stale: the app may have instances by now.
        Some(records).filter(|it| it.exists || stale_for.is_none())
    }

    /// Returns the app that the DNS label refers to, ignoring apps that are not exposed through
    /// DNS.
    ///
    /// DNS is case-insensitive, so several app names may match. In that case, returns the app with
    /// the lower-case name, or the first app if there is no such name. Instances of different apps
    /// are never combined.
    fn app_in<'a>(&self, listing: &'a Listing, label: &str) -> Option<&'a AppName> {
        let is_shown = |app: &&AppName| self.settings.shows(app.as_str(), <str as PartialEq>::eq);
        listing.apps.keys().filter(is_shown).min_by_key(|app| app.as_str() != label)
    }

    fn records(&self, targets: &[(Target, f64)]) -> Records {
        let mut weights = BTreeMap::<_, f64>::new();
        for (target, weight) in targets {
            *weights.entry((&target.host, target.port)).or_default() += weight;
        }
        let largest = weights.values().copied().fold(0.0, f64::max);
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
            let weight = (weight * f64::from(u16::MAX) / largest).max(1.0) as u16;
            let bytes = POINTER_BYTES + RECORD_BYTES + SRV_BYTES + name_bytes(&name);
            let data = RData::SRV(SRV::new(1, weight, port, name));
            records.srv.push(Data { data, bytes, hash: hash(&(host, port)), glue: ip });
        }
        records
    }

    /// Returns the target name for an SRV record. An IP address is encoded in the name, so that any
    /// agent can resolve it. Instance ids are not used, because few of them are valid DNS labels.
    fn name_of(&self, host: &Host) -> Option<Name> {
        let name = match host {
            Host::Ip(IpAddr::V4(ip)) => format!("{:08x}.addr.{}", ip.to_bits(), self.origin),
            Host::Ip(IpAddr::V6(ip)) => format!("{:032x}.addr.{}", ip.to_bits(), self.origin),
            Host::Name(name) => format!("{}.", name.trim_end_matches('.')),
        };
        Name::from_ascii(name).ok()
    }
}

fn by_tag<'a>(serving: impl Iterator<Item = (Target, &'a Listed)>, rules: Rules) -> Tagged {
    let mut tagged = BTreeMap::<_, Vec<_>>::new();
    for (target, listed) in serving {
        let tags =
            listed.instance.profile.tags().iter().map(|tag| tag.as_str().to_ascii_lowercase());
        for tag in BTreeSet::from_iter(tags) {
            tagged.entry(tag).or_default().push((target.clone(), listed));
        }
    }
    tagged.into_iter().map(|(tag, all)| (tag, (weighted(rules, all), OnceLock::new()))).collect()
}

/// Returns as many records as fit into `space` bytes, and the space that remains. If not all fit,
/// rendezvous hashing gives each client a stable subset that changes little when instances come and
/// go.
fn choose<'a>(
    all: &'a [Data],
    mut space: usize,
    owner: &Name,
    seed: u64,
) -> (Vec<&'a Data>, usize) {
    /// Maximum number of names that hickory-proto compresses in one DNS message. Any further names
    /// are written uncompressed.
    const COMPRESSED_MAX: usize = 119;
    let mut ranked: Vec<_> = all.iter().map(|data| (mix(data.hash ^ seed), data)).collect();
    let most = all.iter().map(|data| data.bytes).min().map_or(0, |smallest| space / smallest);
    if most < ranked.len() {
        ranked.select_nth_unstable_by_key(most, |(rank, _)| *rank);
        ranked.truncate(most);
    }
    ranked.sort_unstable_by_key(|(rank, _)| *rank);
    let fitting = ranked.into_iter().enumerate().map_while(|(index, (_, data))| {
        let more = if index < COMPRESSED_MAX { 0 } else { name_bytes(owner) - POINTER_BYTES };
        space = space.checked_sub(data.bytes + more)?;
        Some(data)
    });
    (fitting.collect(), space)
}

/// Returns the address records (glue) for the targets of the SRV records, or nothing if they do not
/// all fit.
fn glue(chosen: &[&Data], space: usize) -> Vec<Record> {
    let targets = chosen.iter().filter_map(|it| match &it.data {
        RData::SRV(srv) => Some((it.glue?, &srv.target)),
        _ => None,
    });
    let targets: BTreeMap<_, _> = targets.collect();
    let bytes =
        targets.iter().map(|(ip, name)| name_bytes(name) + RECORD_BYTES + address_bytes(*ip));
    if bytes.sum::<usize>() > space {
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

/// Mixes the bits of a hash value. This is faster than hashing it again.
fn mix(bits: u64) -> u64 {
    let bits = bits.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    (bits ^ bits >> 32).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}
