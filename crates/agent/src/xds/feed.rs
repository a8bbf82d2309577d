//! The lists of one name. Each is made and encoded once, for all streams.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use roster_registry::catalog::State;
use roster_registry::names::AppName;
use roster_wire::zones::stays_in;
use roster_world::wall_ms;
use tokio::sync::watch;
use tokio::time::timeout;

use super::Server;
use super::messages::{ASSIGNMENT, ClusterLoadAssignment, LocalityLbEndpoints, Resources};
use crate::cache::{Listed, Listing, Need, Unknown, View, key_of};
use crate::callers::{Basis, Mark, Newest, Stamp};
use crate::checks::short;
use crate::datacenters::{HOME, Scope};

/// Interval at which a list is checked without any news: for warm-ups, and for new apps.
const CHECKED_EVERY: Duration = Duration::from_secs(1);

/// A weight rises in this many steps during the warm-up.
const STEPS: u64 = 10;

/// Maximum number of endpoints in a list, the weight of one, and the size of its zone. So a list stays below
/// the 4 MiB that gRPC takes, and the sum of its weights within 32 bits.
const ENDPOINTS_MAX: usize = 10_000;
const WEIGHT_MAX: u32 = u32::MAX / ENDPOINTS_MAX as u32;
const ZONE_BYTES_MAX: usize = 128;

/// Maximum number of instances that are named as left out.
const NAMED_MAX: usize = 5;

/// Stands in a list for which all calls are dropped. Nothing is expected to listen there.
const NOWHERE: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 1);

/// Its task ends when it is dropped.
pub(super) struct Feed {
    /// `None` while nothing is known, since a client would take an empty list for the truth.
    pub offers: watch::Receiver<Option<Offer>>,
    pub newest: Newest,
}

#[derive(Clone)]
pub(super) struct Offer {
    pub list: Arc<List>,
    pub standing: Standing,
    pub basis: Basis,
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Standing {
    Confirmed,
    /// It is from the data directory or a node without a leader, so a client may have a newer one from an earlier
    /// agent.
    Unconfirmed,
    /// The same for the list of a remote datacentre, while it is confirmed that home has no instance.
    LeavesHome,
    /// It is empty because the app is not shown. A client that has a list keeps that.
    Withheld,
}

pub(super) struct List {
    pub version: u64,
    content: Content,
    /// The responses, by the zone that comes first.
    encoded: Mutex<BTreeMap<Option<String>, Resources>>,
}

#[derive(Default, PartialEq)]
struct Content {
    /// gRPC rejects a list that has an address twice.
    endpoints: BTreeMap<SocketAddr, Endpoint>,
    own_zone_first: Option<u16>,
}

#[derive(PartialEq)]
struct Endpoint {
    zone: String,
    weight: u32,
    /// The number of its instances that are up.
    up: usize,
}

impl Feed {
    /// Starts the feed of a valid name. Without one, it has only an empty list.
    pub fn start(server: &Server, name: Option<String>) -> Arc<Self> {
        let (sender, offers) = watch::channel(None);
        let newest = Newest::default();
        let (made_of, left_out) = Default::default();
        let mut maker =
            Maker { server: server.clone(), sender, newest: newest.clone(), made_of, left_out };
        let own = server.clone();
        let closed = maker.sender.clone();
        server.0.agent.spawn(async move {
            let made = async {
                match name {
                    Some(name) => own.0.turns_of_feeds.pace(maker.follow(&name)).await,
                    None => maker.withhold(),
                }
                std::future::pending::<()>().await;
            };
            tokio::select! {
                () = closed.closed() => {}
                () = made => {}
            }
        });
        Arc::new(Self { offers, newest })
    }
}

struct Maker {
    server: Server,
    sender: watch::Sender<Option<Offer>>,
    newest: Newest,
    /// The listing of the last list, unless time alone changes that list.
    made_of: Option<Arc<Listing>>,
    /// The number of instances that the last list leaves out.
    left_out: usize,
}

impl Maker {
    async fn follow(&mut self, name: &str) {
        let agent = self.server.0.agent.clone();
        let mut fetched = BTreeMap::new();
        let datacenters = &agent.0.datacenters;
        loop {
            let (app, scope) = self.parse(name);
            let mut seen = Vec::new();
            let mut lacks = None;
            let key = key_of(app);
            let mut first_was_confirmed = None;
            let look = |place: usize| {
                let known =
                    datacenters[place].at_once(&key).or_else(|| fetched.get(&place).cloned());
                lacks = known.is_none().then_some(place);
                if let Some(Ok(View { stamp, was_confirmed: was, .. })) = &known {
                    seen.push((place, *stamp));
                    first_was_confirmed.get_or_insert(*was);
                }
                known
            };
            let chosen = datacenters.choose(scope, |listing| app_in(listing, app), look);
            let change =
                |(place, stamp): &(usize, Stamp)| datacenters[*place].cache.news(&key, *stamp);
            let mut changes = FuturesUnordered::from_iter(seen.iter().map(change));
            if let Some(place) = lacks {
                tokio::select! {
                    view = datacenters[place].cache.get(app, Need::Followed) => drop(fetched.insert(place, view)),
                    Some(()) = changes.next() => fetched.clear(),
                }
                continue;
            }
            fetched.clear();
            // The first response of the nodes has brought the name of their datacentre.
            if self.parse(name).0 != app {
                continue;
            }
            match chosen {
                Some(Ok(view)) => {
                    let mark = |(place, stamp): &(usize, Stamp)| Mark {
                        remote: datacenters[*place].cache.remote.clone(),
                        app: app.into(),
                        stamp: *stamp,
                    };
                    let standing = match (view.was_confirmed, first_was_confirmed) {
                        (true, _) => Standing::Confirmed,
                        (false, Some(true)) => Standing::LeavesHome,
                        (false, _) => Standing::Unconfirmed,
                    };
                    let marks = seen.iter().map(mark).collect();
                    self.make(app, view.listing, standing, marks);
                }
                Some(Err(Unknown::Rejected(_))) => self.withhold(),
                Some(Err(Unknown::Unreachable(_))) | None => {}
            }
            let news = async {
                if changes.next().await.is_none() {
                    std::future::pending::<()>().await;
                }
            };
            drop(timeout(CHECKED_EVERY, news).await);
        }
    }

    /// Returns the app of a name, which ends with that of a datacentre if it is for this one alone.
    fn parse<'a>(&self, name: &'a str) -> (&'a str, Scope) {
        let agent = &self.server.0.agent.0;
        let qualified = name.rsplit_once('.').filter(|(app, _)| AppName::check(app).is_ok());
        let in_place = qualified.and_then(|(app, last)| {
            let at_home = || (agent.cache.datacenter_at_once()? == last).then_some(HOME);
            Some((app, Scope::Only(agent.datacenters.place_of_remote(last).or_else(at_home)?)))
        });
        in_place.unwrap_or((name, Scope::ByPolicy))
    }

    fn withhold(&mut self) {
        self.made_of = None;
        self.leave_out(0);
        self.offer(Some(Content::default()), Standing::Withheld, Basis::default());
    }

    fn make(&mut self, app: &str, listing: Arc<Listing>, standing: Standing, marks: Arc<[Mark]>) {
        let basis = Basis { marks, ..self.newest.lock().clone() };
        if self.made_of.as_ref().is_some_and(|it| Arc::ptr_eq(it, &listing)) {
            return self.offer(None, standing, basis);
        }
        let policy = app_in(&listing, app).map(|it| listing.policy(it)).unwrap_or_default();
        let mut content = Content { own_zone_first: policy.own_zone_first, ..Content::default() };
        let mut left_out = Vec::new();
        let mut is_warm = true;
        let now_ms = wall_ms();
        let instances = listing.apps.get(app).into_iter().flatten();
        for (id, listed) in instances.filter(|(_, it)| it.state.is_in_service()) {
            let age_ms = now_ms.saturating_sub(listed.serving_since_ms);
            let steps =
                age_ms.saturating_mul(STEPS).checked_div(policy.warm_up_ms).unwrap_or(STEPS);
            is_warm &= steps >= STEPS;
            if content.add(listed, steps.clamp(1, STEPS) as u32).is_none() {
                left_out.push(id.as_str());
            }
        }
        content.shorten(&self.server.0.agent.0.settings.name);
        let detail = (!left_out.is_empty()).then(|| {
            let count = left_out.len();
            let first = &left_out[..left_out.len().min(NAMED_MAX)];
            short(&format!(
                "leaves out {count} without an IP address and a port: {}",
                first.join(", ")
            ))
        });
        if let Some(detail) = detail.as_ref().filter(|_| left_out.len() > self.left_out) {
            tracing::warn!(app, "xDS {detail}");
        }
        self.leave_out(left_out.len());
        self.made_of = is_warm.then(|| listing.clone());
        self.offer(Some(content), standing, Basis { detail: detail.map(Into::into), ..basis });
    }

    fn leave_out(&mut self, count: usize) {
        let more = count as i64 - std::mem::replace(&mut self.left_out, count) as i64;
        self.server.0.agent.0.counters.xds_left_out.inc_by(more);
    }

    /// Wakes the streams if the content or its standing is new. `None` is the same content as before.
    fn offer(&self, content: Option<Content>, standing: Standing, basis: Basis) {
        self.sender.send_if_modified(|offer| {
            let before = offer.take();
            let list = match (content, before.clone()) {
                (None, Some(same)) => same.list,
                (Some(content), Some(same)) if same.list.content == content => same.list,
                (content, _) => Arc::new(List {
                    version: before.as_ref().map_or(1, |it| it.list.version + 1),
                    content: content.unwrap_or_default(),
                    encoded: Mutex::default(),
                }),
            };
            let version = list.version;
            let basis = Basis { version, ..basis };
            *self.newest.lock() = basis.clone();
            *offer = Some(Offer { list, standing, basis });
            before.is_none_or(|it| (it.list.version, it.standing) != (version, standing))
        });
        self.server.0.agent.0.callers.progress.send_replace(());
    }
}

impl Drop for Maker {
    fn drop(&mut self) {
        self.leave_out(0);
    }
}

/// Names are exact here, unlike those of DNS.
fn app_in<'a>(listing: &'a Listing, app: &str) -> Option<&'a AppName> {
    listing.apps.get_key_value(app).map(|(name, _)| name)
}

impl Content {
    /// Returns `None` for an instance that xDS cannot carry. One host name would make gRPC reject the list.
    fn add(&mut self, Listed { instance, state, .. }: &Listed, warmth: u32) -> Option<()> {
        let profile = &instance.profile;
        let ip = profile.ip().parse::<IpAddr>().ok()?.to_canonical();
        let port =
            u16::try_from(profile.port()).ok().filter(|port| *port > 0 && !ip.is_unspecified())?;
        let new = || Endpoint { zone: profile.zone().into(), weight: 0, up: 0 };
        let endpoint = self.endpoints.entry((ip, port).into()).or_insert_with(new);
        endpoint.weight =
            (endpoint.weight + u32::from(profile.weight()) * warmth).clamp(1, WEIGHT_MAX);
        endpoint.up += usize::from(*state == State::Up);
        Some(())
    }

    /// Keeps [`ENDPOINTS_MAX`] endpoints: others on each host, and mostly the same after a change.
    fn shorten(&mut self, host: &str) {
        if self.endpoints.len() > ENDPOINTS_MAX {
            let rank = |address: &SocketAddr| {
                BuildHasherDefault::<DefaultHasher>::new().hash_one((host, address))
            };
            let mut ranks = Vec::from_iter(self.endpoints.keys().map(rank));
            let first_beyond = *ranks.select_nth_unstable(ENDPOINTS_MAX).1;
            self.endpoints.retain(|address, _| rank(address) < first_beyond);
        }
    }
}

impl List {
    /// Returns the response for a client in `zone` that has asked for `name`.
    pub fn respond(&self, name: &str, zone: &str, is_java: bool) -> Resources {
        let Content { endpoints, own_zone_first } = &self.content;
        // gRPC for Java acknowledges an empty list, and goes on calling the instances that it had.
        let drops_all = is_java && endpoints.is_empty();
        let up = endpoints.values().flat_map(|it| std::iter::repeat_n(it.zone.as_str(), it.up));
        let near = stays_in(zone, *own_zone_first, up).then_some(zone);
        let encode = || {
            let locality = |(address, Endpoint { zone, weight, .. }): (&SocketAddr, &Endpoint)| {
                let priority = near.is_some_and(|near| near != zone).into();
                let zone = &zone[..zone.floor_char_boundary(ZONE_BYTES_MAX)];
                LocalityLbEndpoints::of(*address, zone, *weight, priority)
            };
            let assignment = if drops_all {
                ClusterLoadAssignment::dropping_all(name, NOWHERE)
            } else {
                ClusterLoadAssignment::new(name, endpoints.iter().map(locality).collect())
            };
            Resources::new(ASSIGNMENT, [assignment])
        };
        if endpoints.is_empty() {
            // Any number of names have the list that is withheld.
            return encode();
        }
        self.encoded.lock().entry(near.map(Into::into)).or_insert_with(encode).clone()
    }
}
