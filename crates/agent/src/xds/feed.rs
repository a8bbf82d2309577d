//! Builds the endpoint lists for one xDS name. Each list is built once, and shared by all streams.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use hickory_proto::rr::Name;
use prometheus_client::metrics::gauge::Gauge;
use roster_util::log_limiter::LogLimiter;
use roster_util::weak_map::WeakMap;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::list::{Content, List};
use super::messages::CallPolicy;
use super::selection::{Selection, shard_count};
use super::target::{ParseError, Request, Selector, Target, is_of_set};
use crate::cache::{Freshness, Listing, ROUTED_SHARDS_MAX, Unknown, View};
use crate::checks::short;
use crate::datacenters::Datacenters;
use crate::downstreams::{Downstreams, Mark, Newest, SourceVersions};
use crate::tasks::Tasks;
use crate::yield_queue::YieldQueue;

/// Interval at which an endpoint list is rechecked even if no update has arrived. The recheck keeps
/// the app cached, finds a fallback that has been loaded meanwhile, and gradually raises the weights
/// of instances that have just started serving.
const CHECKED_EVERY: Duration = Duration::from_secs(1);

/// Maximum number of instance ids to list in the warning about instances that lack an IP address or
/// a port.
const NAMED_MAX: usize = 5;

/// The feeds of an xDS server. A feed is a task that builds the endpoint lists for one xDS
/// resource. The task runs for as long as any stream subscribes to that resource.
pub(super) struct Feeds {
    running: WeakMap<Request, Feed>,
    tasks: Tasks,
    context: Arc<FeedContext>,
}

/// State shared by the background tasks that build the xDS endpoint lists.
pub(super) struct FeedContext {
    /// The values of `--xds-app`.
    pub exposed: Vec<String>,
    /// The DNS zone whose names are accepted as targets.
    pub origin: Name,
    pub host_name: String,
    pub datacenters: Arc<Datacenters>,
    pub downstreams: Arc<Downstreams>,
    /// Number of instances that should receive traffic, but are omitted from the endpoint lists
    /// because they have no IP address or port.
    pub omitted: Gauge,
    pub warnings: LogLimiter,
    pub queue: YieldQueue,
}

impl Feeds {
    pub fn new(tasks: Tasks, context: FeedContext) -> Self {
        Self { running: WeakMap::default(), tasks, context: Arc::new(context) }
    }

    /// Logs a warning, unless too many were logged recently.
    pub fn warn(&self, message: String) {
        self.context.warnings.warn(message);
    }

    /// Returns the values of `--xds-app`.
    pub fn exposed(&self) -> &[String] {
        &self.context.exposed
    }

    /// Returns the clusters that a wildcard subscription receives: each `--xds-app` that is a full
    /// name.
    pub fn named(&self) -> impl Iterator<Item = &String> {
        self.context.exposed.iter().filter(|name| !name.ends_with('*'))
    }

    /// Returns the feed for `request`, starting the feed if necessary. The limit on subscriptions
    /// bounds the number of feeds.
    pub fn get(&self, request: &Request) -> Arc<Feed> {
        let start = || Feed::start(&self.tasks, self.context.clone(), request.clone());
        self.running.get_or_insert_with(request.clone(), start)
    }
}

/// A source of endpoint lists for one name. Its background task stops when the feed is dropped.
pub(super) struct Feed {
    /// The latest list. It is `None` until data is available, because a client would treat an empty
    /// list as authoritative.
    pub updates: watch::Receiver<Option<FeedUpdate>>,
    pub newest: Newest,
    /// True if the name is that of a shard set, or of one of its shards.
    pub is_of_set: bool,
}

#[derive(Clone)]
pub(super) struct FeedUpdate {
    pub list: Arc<List>,
    pub calls: CallPolicy,
    pub status: ListStatus,
    pub sources: SourceVersions,
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum ListStatus {
    Confirmed,
    /// The endpoint list may be outdated, because it was loaded from disk or came from a node
    /// without a leader. An xDS client may have received a newer list before the agent restarted.
    Unconfirmed,
    /// The endpoint list is empty because the name is invalid, or the client is not allowed to see
    /// the app. A client that already has an endpoint list keeps that list.
    Withheld,
}

impl ListStatus {
    /// Returns true if data of this status may be sent to a client. `came_with_one` says that the
    /// client may still have the resource from a previous stream.
    pub fn may_be_sent(self, was_sent_before: bool, came_with_one: bool) -> bool {
        match self {
            Self::Confirmed => true,
            Self::Unconfirmed => was_sent_before || !came_with_one,
            Self::Withheld => !was_sent_before && !came_with_one,
        }
    }
}

impl Feed {
    fn start(tasks: &Tasks, context: Arc<FeedContext>, request: Request) -> Self {
        let (sender, updates) = watch::channel(None);
        let newest = Newest::default();
        let is_of_set = is_of_set(&request.name, &context.origin);
        let mut updater = FeedUpdater {
            context: context.clone(),
            sender,
            newest: newest.clone(),
            made_of: Vec::new(),
            omitted: 0,
        };
        let closed = updater.sender.clone();
        tasks.spawn(async move {
            let made = async {
                context.queue.pace(updater.run(&request)).await;
                std::future::pending::<()>().await;
            };
            tokio::select! {
                () = closed.closed() => {}
                () = made => {}
            }
        });
        Self { updates, newest, is_of_set }
    }
}

struct FeedUpdater {
    context: Arc<FeedContext>,
    sender: watch::Sender<Option<FeedUpdate>>,
    newest: Newest,
    /// The cache snapshots from which the last endpoint list was built. It is empty while the
    /// weights of new instances are still ramping up, because the list must then be rebuilt even if
    /// the snapshots are unchanged.
    made_of: Vec<Arc<Listing>>,
    /// The number of instances that were omitted from the latest endpoint list because they have no
    /// IP address or no port.
    omitted: usize,
}

/// The cached apps that a list is built from, by the indexes of their datacenters. Each cache is
/// read only once for a list, so that the list's marks describe exactly what it was built from.
type Views = BTreeMap<usize, Result<View, Unknown>>;

impl FeedUpdater {
    /// Publishes the lists for `request`. Returns only if it will never have one.
    async fn run(&mut self, request: &Request) {
        let Some(target) = self.parse(request).await else { return };
        let context = self.context.clone();
        let datacenters = &context.datacenters;
        let app = &target.app;
        let mut fetched = Views::new();
        loop {
            let mut views = Views::new();
            let mut miss = None;
            let mut look = |dc_index: usize| {
                let known = views.get(&dc_index).cloned();
                let known = known.or_else(|| datacenters[dc_index].try_get(app));
                let known = known.or_else(|| fetched.get(&dc_index).cloned());
                match &known {
                    Some(view) => drop(views.insert(dc_index, view.clone())),
                    None => {
                        datacenters[dc_index].cache.request(app);
                        miss = Some(dc_index);
                    }
                }
                known
            };
            let chosen = datacenters.choose(target.scope, |it| target.app_in(it), &mut look);
            let fallback = chosen.as_ref().and_then(|chosen| {
                let chosen = chosen.as_ref().ok()?;
                datacenters.fallback(target.scope, chosen, |it| target.app_in(it), &mut look)
            });

            let found = || views.iter().filter_map(|(index, it)| Some((*index, it.as_ref().ok()?)));
            let mut changes =
                FuturesUnordered::from_iter(found().map(|(index, view)| {
                    datacenters[index].cache.wait_for_update(app, view.stamp)
                }));
            if let Some(dc_index) = miss.filter(|_| chosen.is_none()) {
                tokio::select! {
                    view = datacenters[dc_index].cache.get(app, Freshness::Cached) => {
                        fetched.insert(dc_index, view);
                    }
                    Some(()) = changes.next() => fetched.clear(),
                }
                continue;
            }
            fetched.clear();
            match chosen {
                Some(Ok(view)) => {
                    let mark = |(dc_index, view): (usize, &View)| Mark {
                        remote: datacenters[dc_index].cache.remote.clone(),
                        app: target.app_in(&view.listing).unwrap_or(app).to_string(),
                        stamp: view.stamp,
                    };
                    self.make(&target, &view, fallback.as_ref(), found().map(mark).collect());
                }
                Some(Err(why @ Unknown::Rejected(_))) => {
                    context.warnings.warn(format!("xDS has no list for {app}: {why}"));
                    self.withhold(Content::default());
                }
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

    /// Parses the requested name. If it has no list, tells the clients and the log why.
    async fn parse(&mut self, request: &Request) -> Option<Target> {
        let context = self.context.clone();
        let FeedContext { origin, exposed, datacenters, warnings, .. } = &*context;
        loop {
            match Target::parse(request, origin, exposed, datacenters) {
                Ok(target) => return Some(target),
                Err(ParseError::Invalid(why)) => {
                    let name = short(&request.name);
                    let problem = format!("Roster's agent has no list for xds:///{name}: {why}");
                    warnings.warn(problem.clone());
                    self.withhold(Content::failing(problem));
                    return None;
                }
                Err(ParseError::HomeUnknown) => {}
            }
            if let Err(why) = datacenters.home_cache().datacenter().await {
                if matches!(why, Unknown::Rejected(_)) {
                    self.withhold(Content::default());
                }
                sleep(CHECKED_EVERY).await;
            }
        }
    }

    fn withhold(&mut self, content: Content) {
        self.made_of.clear();
        self.set_omitted(0);
        let calls = CallPolicy::default();
        self.publish(Some(content), calls, ListStatus::Withheld, SourceVersions::default());
    }

    fn make(&mut self, target: &Target, view: &View, fallback: Option<&View>, marks: Arc<[Mark]>) {
        let status =
            if view.was_confirmed { ListStatus::Confirmed } else { ListStatus::Unconfirmed };
        let sources = SourceVersions { marks, ..self.newest.lock().clone() };
        let traffic = &view.listing.policy(target.app_in(&view.listing)).traffic;
        let timeout = traffic.call_timeout_ms.map(Duration::from_millis);
        let shards = match &target.selector {
            Selector::Set(set) => {
                let count = shard_count(target, set, &view.listing);
                Some(count.filter(|count| *count <= ROUTED_SHARDS_MAX).unwrap_or(0))
            }
            Selector::Instances { .. } | Selector::Shard(..) | Selector::Leader => None,
        };
        let calls =
            CallPolicy { retries: traffic.retries, timeout, shards, has_only_shards: false };
        let listings =
            Vec::from_iter([view].into_iter().chain(fallback).map(|it| it.listing.clone()));
        if listings.iter().map(Arc::as_ptr).eq(self.made_of.iter().map(Arc::as_ptr)) {
            return self.publish(None, calls, status, sources);
        }
        let fallback = fallback.map(|it| &*it.listing);
        let Selection { content, omitted, is_warming_up, problem } =
            Selection::of(target, &view.listing, fallback, &self.context.host_name);
        if let Some(problem) = problem {
            self.context.warnings.warn(format!("xDS fails all calls to a target: {problem}"));
        }
        let detail = (!omitted.is_empty()).then(|| {
            let count = omitted.len();
            let first = &omitted[..omitted.len().min(NAMED_MAX)];
            short(&format!(
                "xDS omits {count} instance(s) that lack an IP address or a port: {}",
                first.join(", ")
            ))
        });
        if let Some(detail) = detail.as_ref().filter(|_| omitted.len() > self.omitted) {
            tracing::warn!(
                app = target.app.as_str(),
                detail,
                "xDS cannot represent some instances"
            );
        }
        self.set_omitted(omitted.len());
        self.made_of = if is_warming_up { Vec::new() } else { listings };
        self.publish(
            Some(content),
            calls,
            status,
            SourceVersions { detail: detail.map(Into::into), ..sources },
        );
    }

    fn set_omitted(&mut self, count: usize) {
        let more = count as i64 - std::mem::replace(&mut self.omitted, count) as i64;
        self.context.omitted.inc_by(more);
    }

    /// Publishes an endpoint list. Notifies the subscribed xDS streams if anything but `sources` has
    /// changed. If `content` is `None`, the previous content is kept.
    fn publish(
        &self,
        content: Option<Content>,
        calls: CallPolicy,
        status: ListStatus,
        sources: SourceVersions,
    ) {
        self.sender.send_if_modified(|update| {
            let before = update.take();
            let list = match (content, before.clone()) {
                (None, Some(same)) => same.list,
                (Some(content), Some(same)) if same.list.content == content => same.list,
                (content, _) => {
                    let version = before.as_ref().map_or(1, |it| it.list.version + 1);
                    Arc::new(List::new(version, content.unwrap_or_default()))
                }
            };
            let version = list.version;
            let sources = SourceVersions { version, ..sources };
            *self.newest.lock() = sources.clone();
            *update = Some(FeedUpdate { list, calls, status, sources });
            before
                .is_none_or(|it| (it.list.version, it.calls, it.status) != (version, calls, status))
        });
        self.context.downstreams.progress.send_replace(());
    }
}

impl Drop for FeedUpdater {
    fn drop(&mut self) {
        self.set_omitted(0);
    }
}
