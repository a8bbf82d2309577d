//! Builds the endpoint lists for one xDS name. Each list is built and encoded once, and shared by
//! all streams.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use prometheus_client::metrics::gauge::Gauge;
use roster_registry::catalog::State;
use roster_registry::names::AppName;
use roster_util::weak_map::WeakMap;
use roster_wire::zones::stays_in;
use roster_world::wall_ms;
use tokio::sync::watch;
use tokio::time::timeout;

use super::messages::{ASSIGNMENT, ClusterLoadAssignment, LocalityLbEndpoints, Resources};
use crate::cache::{Freshness, Listed, Listing, Unknown, View};
use crate::checks::short;
use crate::datacenters::{Datacenters, HOME, Scope};
use crate::downstreams::{Downstreams, EntryVersion, Mark, Newest, SourceVersions};
use crate::tasks::Tasks;
use crate::yield_queue::YieldQueue;

/// Maximum number of distinct resource names that all streams together can subscribe to.
pub(super) const FEEDS_MAX: usize = 2_000;
/// Maximum length of a resource name.
pub(super) const NAME_BYTES_MAX: usize = 255;

/// Interval at which an endpoint list is rechecked even if no update has arrived. The recheck keeps
/// the app cached, and gradually raises the weights of instances that have just started serving.
const CHECKED_EVERY: Duration = Duration::from_secs(1);

/// The number of steps in which an instance's weight increases during its warm-up.
const STEPS: u64 = 10;

/// Maximum number of endpoints in a list. This limit and `ZONE_BYTES_MAX` keep a list below gRPC's
/// 4 MiB message limit. `WEIGHT_MAX` ensures that the sum of the endpoints' weights fits in 32
/// bits.
const ENDPOINTS_MAX: usize = 10_000;
const WEIGHT_MAX: u32 = u32::MAX / ENDPOINTS_MAX as u32;
const ZONE_BYTES_MAX: usize = 128;

/// Maximum number of instance ids to list in the warning about instances that lack an IP address or
/// a port.
const NAMED_MAX: usize = 5;

/// A placeholder address, used in xDS responses that tell the client to drop all calls. Nothing is
/// expected to listen on this address.
const NOWHERE: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 1);

/// The feeds of an xDS server. A feed is a task that builds the endpoint lists for one xDS
/// resource. The task runs for as long as any stream subscribes to that resource.
pub(super) struct Feeds {
    /// The clusters given by `--xds-app`, which a wildcard subscription receives.
    pub named: BTreeSet<String>,
    /// The running feeds, keyed by resource name. The feed with the key `None` always provides an
    /// empty list. It is used for names that are invalid or not exposed to the client.
    running: WeakMap<Option<String>, Feed>,
    tasks: Tasks,
    context: Arc<FeedContext>,
}

/// State shared by the background tasks that build the xDS endpoint lists.
pub(super) struct FeedContext {
    pub host_name: String,
    pub datacenters: Arc<Datacenters>,
    pub downstreams: Arc<Downstreams>,
    /// Number of instances that should receive traffic, but are omitted from the endpoint lists
    /// because they have no IP address or port.
    pub omitted: Gauge,
    pub queue: YieldQueue,
}

impl Feeds {
    pub fn new(named: BTreeSet<String>, tasks: Tasks, context: FeedContext) -> Self {
        Self { named, running: WeakMap::default(), tasks, context: Arc::new(context) }
    }

    /// Returns the feed for `name`, starting the feed if necessary. Returns `None` if a new feed
    /// would exceed [`FEEDS_MAX`].
    pub fn get(&self, name: &str, shows_all: bool) -> Option<Arc<Feed>> {
        let is_shown = is_valid(name) && (shows_all || self.named.contains(name));
        let key = is_shown.then(|| name.to_owned());
        if let Some(feed) = self.running.get(&key) {
            return Some(feed);
        }
        if self.running.live_count() >= FEEDS_MAX {
            return None;
        }
        let start = || Feed::start(&self.tasks, self.context.clone(), key.clone());
        Some(self.running.get_or_insert_with(key.clone(), start))
    }
}

/// Returns whether `name` is a valid xDS cluster name.
pub(super) fn is_valid(name: &str) -> bool {
    name.len() <= NAME_BYTES_MAX && AppName::check(name).is_ok()
}

/// A source of endpoint lists for one name. Its background task stops when the feed is dropped.
pub(super) struct Feed {
    /// The latest list. It is `None` until data is available, because a client would treat an empty
    /// list as authoritative.
    pub updates: watch::Receiver<Option<FeedUpdate>>,
    pub newest: Newest,
}

#[derive(Clone)]
pub(super) struct FeedUpdate {
    pub list: Arc<List>,
    pub status: ListStatus,
    pub sources: SourceVersions,
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum ListStatus {
    Confirmed,
    /// The endpoint list may be outdated, because it was loaded from disk or came from a node
    /// without a leader. An xDS client may have received a newer list before the agent restarted.
    Unconfirmed,
    /// The list comes from a remote datacenter, because the local datacenter is known to have no
    /// available instances. The list may be stale, because the remote nodes have not yet confirmed
    /// that it is current.
    LeavesHome,
    /// The endpoint list is empty because the client is not allowed to see the app. A client that
    /// already has an endpoint list keeps that list.
    Withheld,
}

pub(super) struct List {
    pub version: u64,
    content: Content,
    /// A cache of encoded responses. The key is the availability zone whose endpoints the client
    /// should prefer, or `None` if no zone is preferred.
    encoded: Mutex<BTreeMap<Option<String>, Resources>>,
}

#[derive(Default, PartialEq)]
struct Content {
    /// The endpoints, keyed by address because gRPC rejects lists with duplicate addresses.
    endpoints: BTreeMap<SocketAddr, Endpoint>,
    own_zone_first: Option<u16>,
}

#[derive(PartialEq)]
struct Endpoint {
    zone: String,
    weight: u32,
    /// The number of instances at this address that are up.
    up: usize,
}

impl Feed {
    /// Starts a background task that produces endpoint lists for `name`. The name must be valid. If
    /// `name` is `None`, the task produces only an empty endpoint list.
    fn start(tasks: &Tasks, context: Arc<FeedContext>, name: Option<String>) -> Self {
        let (sender, updates) = watch::channel(None);
        let newest = Newest::default();
        let mut updater = FeedUpdater {
            context: context.clone(),
            sender,
            newest: newest.clone(),
            made_of: None,
            omitted: 0,
        };
        let closed = updater.sender.clone();
        tasks.spawn(async move {
            let made = async {
                match name {
                    Some(name) => context.queue.pace(updater.run(&name)).await,
                    None => updater.withhold(),
                }
                std::future::pending::<()>().await;
            };
            tokio::select! {
                () = closed.closed() => {}
                () = made => {}
            }
        });
        Self { updates, newest }
    }
}

struct FeedUpdater {
    context: Arc<FeedContext>,
    sender: watch::Sender<Option<FeedUpdate>>,
    newest: Newest,
    /// The cache snapshot from which the last endpoint list was built. It is `None` while the
    /// weights of new instances are still ramping up, because the list must then be rebuilt even if
    /// the snapshot is unchanged.
    made_of: Option<Arc<Listing>>,
    /// The number of instances that were omitted from the latest endpoint list because they have no
    /// IP address or no port.
    omitted: usize,
}

impl FeedUpdater {
    async fn run(&mut self, name: &str) {
        let context = self.context.clone();
        let mut fetched = BTreeMap::new();
        let datacenters = &context.datacenters;
        loop {
            let (app, scope) = self.parse(name);
            let mut seen = Vec::new();
            let mut miss = None;
            let Ok(key) = AppName::new(app) else { return };
            let mut first_was_confirmed = None;
            let look = |dc_index: usize| {
                let known =
                    datacenters[dc_index].try_get(&key).or_else(|| fetched.get(&dc_index).cloned());
                miss = known.is_none().then_some(dc_index);
                if let Some(Ok(View { stamp, was_confirmed: was, .. })) = &known {
                    seen.push((dc_index, *stamp));
                    first_was_confirmed.get_or_insert(*was);
                }
                known
            };
            let chosen = datacenters.choose(scope, |listing| app_in(listing, app), look);
            let change = |(dc_index, stamp): &(usize, EntryVersion)| {
                datacenters[*dc_index].cache.wait_for_update(&key, *stamp)
            };
            let mut changes = FuturesUnordered::from_iter(seen.iter().map(change));
            if let Some(dc_index) = miss {
                tokio::select! {
                    view = datacenters[dc_index].cache.get(&key, Freshness::Cached) => {
                        fetched.insert(dc_index, view);
                    }
                    Some(()) = changes.next() => fetched.clear(),
                }
                continue;
            }
            fetched.clear();
            // The first response from the nodes reveals the datacenter name, which can change how
            // the name parses.
            if self.parse(name).0 != app {
                continue;
            }
            match chosen {
                Some(Ok(view)) => {
                    let mark = |(dc_index, stamp): &(usize, EntryVersion)| Mark {
                        remote: datacenters[*dc_index].cache.remote.clone(),
                        app: app.into(),
                        stamp: *stamp,
                    };
                    let status = match (view.was_confirmed, first_was_confirmed) {
                        (true, _) => ListStatus::Confirmed,
                        (false, Some(true)) => ListStatus::LeavesHome,
                        (false, _) => ListStatus::Unconfirmed,
                    };
                    let marks = seen.iter().map(mark).collect();
                    self.make(app, view.listing, status, marks);
                }
                Some(Err(Unknown::Rejected(_))) => self.withhold(),
                Some(Err(Unknown::Unreachable(_))) | None => {}
            }
            let update = async {
                if changes.next().await.is_none() {
                    std::future::pending::<()>().await;
                }
            };
            drop(timeout(CHECKED_EVERY, update).await);
        }
    }

    /// Splits an xDS name into its app and scope. A `.DATACENTER` suffix restricts the scope to
    /// that datacenter.
    fn parse<'a>(&self, name: &'a str) -> (&'a str, Scope) {
        let datacenters = &self.context.datacenters;
        let qualified = name.rsplit_once('.').filter(|(app, _)| AppName::check(app).is_ok());
        let in_place = qualified.and_then(|(app, last)| {
            let at_home = || (datacenters.home_cache().try_datacenter()? == last).then_some(HOME);
            Some((app, Scope::Only(datacenters.index_of_remote(last).or_else(at_home)?)))
        });
        in_place.unwrap_or((name, Scope::ByPolicy))
    }

    fn withhold(&mut self) {
        self.made_of = None;
        self.set_omitted(0);
        self.publish(Some(Content::default()), ListStatus::Withheld, SourceVersions::default());
    }

    fn make(&mut self, app: &str, listing: Arc<Listing>, status: ListStatus, marks: Arc<[Mark]>) {
        let sources = SourceVersions { marks, ..self.newest.lock().clone() };
        if self.made_of.as_ref().is_some_and(|it| Arc::ptr_eq(it, &listing)) {
            return self.publish(None, status, sources);
        }
        let policy = app_in(&listing, app).map(|it| listing.policy(it)).unwrap_or_default();
        let mut content = Content { own_zone_first: policy.own_zone_first, ..Content::default() };
        let mut omitted = Vec::new();
        let mut is_warm = true;
        let now_ms = wall_ms();
        let instances = listing.apps.get(app).into_iter().flatten();
        for (id, listed) in instances.filter(|(_, it)| it.state.is_in_service()) {
            let age_ms = now_ms.saturating_sub(listed.serving_since_ms);
            let steps =
                age_ms.saturating_mul(STEPS).checked_div(policy.warm_up_ms).unwrap_or(STEPS);
            is_warm &= steps >= STEPS;
            if content.add(listed, steps.clamp(1, STEPS) as u32).is_none() {
                omitted.push(id.as_str());
            }
        }
        content.shorten(&self.context.host_name);
        let detail = (!omitted.is_empty()).then(|| {
            let count = omitted.len();
            let first = &omitted[..omitted.len().min(NAMED_MAX)];
            short(&format!(
                "xDS omits {count} instance(s) that lack an IP address or a port: {}",
                first.join(", ")
            ))
        });
        if let Some(detail) = detail.as_ref().filter(|_| omitted.len() > self.omitted) {
            tracing::warn!(app, detail, "xDS cannot represent some instances");
        }
        self.set_omitted(omitted.len());
        self.made_of = is_warm.then(|| listing.clone());
        self.publish(
            Some(content),
            status,
            SourceVersions { detail: detail.map(Into::into), ..sources },
        );
    }

    fn set_omitted(&mut self, count: usize) {
        let more = count as i64 - std::mem::replace(&mut self.omitted, count) as i64;
        self.context.omitted.inc_by(more);
    }

    /// Publishes an endpoint list. Notifies the subscribed xDS streams if the list's content or its
    /// status has changed. If `content` is `None`, the previous content is kept.
    fn publish(&self, content: Option<Content>, status: ListStatus, sources: SourceVersions) {
        self.sender.send_if_modified(|update| {
            let before = update.take();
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
            let sources = SourceVersions { version, ..sources };
            *self.newest.lock() = sources.clone();
            *update = Some(FeedUpdate { list, status, sources });
            before.is_none_or(|it| (it.list.version, it.status) != (version, status))
        });
        self.context.downstreams.progress.send_replace(());
    }
}

impl Drop for FeedUpdater {
    fn drop(&mut self) {
        self.set_omitted(0);
    }
}

/// Finds `app` in a listing. Unlike in DNS, names are case-sensitive.
fn app_in<'a>(listing: &'a Listing, app: &str) -> Option<&'a AppName> {
    listing.apps.get_key_value(app).map(|(name, _)| name)
}

impl Content {
    /// Adds an instance as an endpoint. Returns `None` if the instance has no IP address or no
    /// port. Host names are not allowed, because gRPC rejects the whole list if any endpoint uses
    /// one.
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

    /// Limits the list to [`ENDPOINTS_MAX`] endpoints. Each host keeps a different subset, which
    /// stays mostly the same when the list changes.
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
    /// Returns the encoded xDS `ClusterLoadAssignment` for a client in `zone`. `name` is the name
    /// of that resource.
    pub fn respond(&self, name: &str, zone: &str, is_java: bool) -> Resources {
        let Content { endpoints, own_zone_first } = &self.content;
        // gRPC for Java acknowledges an empty list, but keeps calling its previous instances.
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
            // Do not cache this response, because many names share the empty list.
            return encode();
        }
        self.encoded.lock().entry(near.map(Into::into)).or_insert_with(encode).clone()
    }
}
