//! A test server: the real router and state machine on a single node without a Raft log.

#![allow(dead_code, reason = "each test file uses only part of this module")]

pub mod document;
pub mod schema;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use axum::body::Body;
use bytes::Bytes;
use document::Document;
use futures::future::BoxFuture;
use http::{HeaderMap, Request, StatusCode};
use http_body_util::BodyExt;
use parking_lot::Mutex;
use roster_api::registry::*;
use roster_api::subscribers::{QueryOutcome, SubscriberQuery, Subscribers};
use roster_api::{ApiOptions, ClientConnection, InUse};
use roster_compat::{ApiService, Counters, Settings, service};
use roster_registry::access::{Access, Author, SessionKey};
use roster_registry::catalog::{At, Catalog, CatalogBuilder, Record};
use roster_registry::command::{
    AppPolicy, CLUSTER_VERSION, Command, Condition, EncodedCommand, Outcome, PutApp,
    RaiseClusterVersion, Rebalance, Stamp,
};
use roster_registry::events::{Change, EventFilter, Kinds, WatchCache, WatchCacheLimits};
use roster_registry::names::{
    AppName, NodeId, Revision, SessionId, ShardId, ShardSetName, TokenName,
};
use roster_registry::shards::Cost;
use roster_registry::version::Version;
use serde_json::Value;
use tokio::sync::Notify;
use tokio::sync::mpsc;
use tower::ServiceExt;

tokio::task_local! {
    /// Set while a background job runs.
    static IN_BACKGROUND: ();
}

/// Panics if called within a job of `run_in_background`. Such a job must not wait for the leader,
/// because it could block the other jobs for seconds.
fn assert_not_in_background() {
    assert!(IN_BACKGROUND.try_with(|()| ()).is_err(), "a background job waits for the leader");
}

pub const NODE: NodeId = 1;
pub const STARTED_MS: u64 = 1_795_293_377_350;

#[derive(Default)]
pub struct SingleNode {
    pub subscribers: Subscribers,
    /// Number of subscriber queries in flight.
    queries_in_flight: AtomicU64,
    /// High-water mark of `queries_in_flight`.
    pub max_queries_in_flight: AtomicU64,
    version: Mutex<Arc<Version>>,
    heard: Mutex<BTreeMap<SessionId, LastHeartbeat>>,
    pub commands: Mutex<Vec<Command>>,
    pub reported_costs: Mutex<Vec<(ShardId, Cost)>>,
    pub fail: Mutex<Option<Unavailable>>,
    /// Number of written commands after which further commands fail with the error in `fail`.
    pub fail_after: AtomicU64,
    /// If set, the next command is stored in `delayed` instead of being applied, and its caller
    /// gets an "outcome unknown" error.
    pub delay_next: AtomicBool,
    pub delayed: Mutex<Option<Command>>,
    /// If set, commands take effect immediately, but their callers wait briefly for the outcome.
    pub responds_slowly: AtomicBool,
    /// If set, the next write is delayed by one second before it is appended to the log.
    pub delays_next_write: AtomicBool,
    /// Number of commands that failed.
    pub failed: AtomicU64,
    pub not_ready: AtomicBool,
    /// If set, stale reads fail.
    pub state_unavailable: AtomicBool,
    /// If set, another entry is applied right after each read, as may happen on a busy node.
    pub busy_writer: AtomicBool,
    /// A command to apply right after the next read has taken its snapshot of the state.
    pub after_next_read: Mutex<Option<Command>>,
    /// Revision of the state that the last read returned.
    pub read_at: Mutex<Option<Revision>>,
    pub ago_ms: AtomicU64,
    /// The apply time to report for the large writes of each token.
    pub apply_times: Mutex<BTreeMap<&'static str, Duration>>,
    /// The leader's wall clock at the first entry, if it is not [`STARTED_MS`].
    pub started_ms: Mutex<Option<u64>>,
    /// Added to the revision in heartbeat responses, to simulate a leader that is ahead of this
    /// node.
    pub ahead: AtomicU64,
    /// The `if_busy` argument of each call of `run_in_background`.
    pub background_calls: Mutex<Vec<IfBusy>>,
    /// Error returned for new background jobs, to simulate busy background threads.
    pub busy: Mutex<Option<Unavailable>>,
    /// Background jobs wait while a test holds this lock.
    pub background_gate: tokio::sync::Mutex<()>,
    pub log: Arc<SharedCache>,
}

/// The cache of recent changes from which watches read, and a signal that wakes the watchers when a
/// change is added.
pub struct SharedCache {
    log: Mutex<WatchCache>,
    grown: Notify,
    pub stopping: AtomicBool,
}

impl Default for SharedCache {
    fn default() -> Self {
        let limits = WatchCacheLimits { changes_max: 10_000, bytes_max: u64::MAX };
        Self {
            log: Mutex::new(WatchCache::starting_after(Revision(0), limits)),
            grown: Notify::new(),
            stopping: AtomicBool::new(false),
        }
    }
}

impl SharedCache {
    /// Drops all events, as a node does when it installs a snapshot.
    pub fn forget(&self) {
        let mut log = self.log.lock();
        let newest = log.newest();
        log.reset_to(newest);
    }

    pub fn stop(&self) {
        self.stopping.store(true, Ordering::Relaxed);
        self.grown.notify_waiters();
    }
}

/// A subscription that reads the changes after `position` from the cache.
struct CacheReader {
    cache: Arc<SharedCache>,
    interest: EventFilter,
    position: Revision,
}

#[async_trait]
impl Feed for CacheReader {
    async fn next(&mut self, max_wait: Duration) -> FeedItem {
        loop {
            let grown = self.cache.grown.notified();
            if self.cache.stopping.load(Ordering::Relaxed) {
                return FeedItem::Stopping(self.position);
            }
            let step = self.cache.log.lock().after(self.position, 1);
            let (mut changes, upto) = match step {
                Ok(step) => step,
                Err(_) => {
                    return FeedItem::Compacted { restart_from: self.cache.log.lock().newest() };
                }
            };
            // Advance even if `changes` is empty: some log entries produce no events.
            self.position = upto;
            if changes.is_empty() && tokio::time::timeout(max_wait, grown).await.is_err() {
                return FeedItem::UpTo(self.position);
            }
            changes.retain(|change| self.interest.matches_change(change));
            if !changes.is_empty() {
                return FeedItem::Changes(changes);
            }
        }
    }

    fn set_names(&mut self, names: Arc<BTreeSet<AppName>>) {
        self.interest.names = Some(names);
    }
}

impl SingleNode {
    /// Proposes a rebalance of a shard set, as the leader does after relevant changes.
    pub async fn rebalance(&self, set: &str) {
        let sets = vec![set.parse().expect("a name")];
        let outcome = self.propose(Command::Rebalance(Rebalance { sets }), None).await;
        outcome.expect("a response").result.expect("a plan");
    }

    /// Raises the cluster version to the newest one.
    pub async fn upgrade(&self) {
        let raise = RaiseClusterVersion { cluster_version: CLUSTER_VERSION };
        self.propose(Command::RaiseClusterVersion(raise), None).await.expect("a response");
    }

    /// Installs a key that signs session ids, as in every real cluster. Without a key, session ids
    /// are plain numbers, which tests can hard-code.
    pub fn sign_session_ids(&self) {
        let mut version = self.version.lock();
        let mut builder = CatalogBuilder::default();
        let others = version.catalog.records().filter(|it| !matches!(it, Record::SessionKey(_)));
        for record in others.chain([Record::SessionKey(SessionKey::new([7; 16]))]) {
            builder.add(record).expect("it is consistent");
        }
        *version = Arc::new(Version::new(builder.finish(), version.revision()));
    }

    fn check(&self) -> Result<(), Unavailable> {
        self.fail.lock().clone().map_or(Ok(()), Err)
    }

    fn renew(&self, catalog: &Catalog, heartbeat: Heartbeat) -> Result<Renewed, HeartbeatError> {
        let Heartbeat { target, heartbeat_version: mark, sender: _ } = heartbeat;
        let is_observed = matches!(target, HeartbeatTarget::Observed { .. });
        let session = match target {
            HeartbeatTarget::Session(session) => session,
            HeartbeatTarget::Instance { key, incarnation }
            | HeartbeatTarget::Observed { key, incarnation } => match catalog.instance(&key) {
                None => return Err(HeartbeatError::UnknownInstance),
                Some(live) if incarnation.is_some_and(|i| i != live.incarnation) => {
                    return Err(HeartbeatError::StaleIncarnation { current: live.incarnation });
                }
                Some(live) => live.session,
            },
        };
        let known = catalog.session(session).ok_or(HeartbeatError::UnknownSession(session))?;
        let heard = LastHeartbeat {
            wall_ms: STARTED_MS + 500,
            ago_ms: 0,
            mark,
            is_observed,
            is_assumed: false,
        };
        self.heard.lock().insert(session, heard);
        let ttl_ms = known.ttl_ms();
        Ok(Renewed { session, ttl_ms, is_shared: false })
    }

    pub fn version(&self) -> Arc<Version> {
        self.version.lock().clone()
    }

    pub fn written(&self) -> usize {
        self.commands.lock().len()
    }
}

impl SingleNode {
    fn append(&self, command: Command, author: Option<Author>) -> Result<Outcome, Unavailable> {
        if self.written() as u64 >= self.fail_after.load(Ordering::Relaxed) {
            self.check().inspect_err(|_| {
                self.failed.fetch_add(1, Ordering::Relaxed);
            })?;
        }
        if self.delay_next.swap(false, Ordering::Relaxed) {
            *self.delayed.lock() = Some(command);
            return Err(Unavailable::Unknown("the connection broke".into()));
        }
        let command = EncodedCommand::new(&command)?.decode().expect("it was just encoded");
        let mut current = self.version.lock();
        let mut next = Version::clone(&current);
        let index = next.revision().0 + 1;
        let wall_ms = self.started_ms.lock().unwrap_or(STARTED_MS) + index;
        let stamp = Stamp { cluster_ms: index * 10, wall_ms };
        let at = At { revision: Revision(index), term: 1, stamp };
        let (outcome, events) = next.catalog.apply_by(at, command.clone(), author.as_ref());
        next.mark_applied(at.revision);
        *current = Arc::new(next);
        self.log
            .log
            .lock()
            .push(Arc::new(Change::new(at, events).requested_by(author.map(|author| author.name))));
        self.log.grown.notify_waiters();
        self.commands.lock().push(command);
        Ok(outcome)
    }
}

#[async_trait]
impl Administration for SingleNode {
    async fn change_node(
        &self,
        node: NodeId,
        _: NodeChange,
    ) -> Result<Result<(), NodeRejection>, Unavailable> {
        self.check()?;
        Ok(if node == NODE { Ok(()) } else { Err(NodeRejection::UnknownNode(node)) })
    }

    async fn drain(&self, node: NodeId, _: bool) -> Result<Result<(), NodeRejection>, Unavailable> {
        self.change_node(node, NodeChange::Lead).await
    }
}

#[async_trait]
impl Store for SingleNode {
    async fn propose(
        &self,
        command: Command,
        author: Option<Author>,
    ) -> Result<Outcome, Unavailable> {
        if self.delays_next_write.swap(false, Ordering::Relaxed) {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        let outcome = self.append(command, author);
        if self.responds_slowly.load(Ordering::Relaxed) {
            tokio::task::yield_now().await;
        }
        outcome
    }

    async fn read(
        &self,
        consistency: Consistency,
        _: Option<Revision>,
    ) -> Result<Arc<Version>, Unavailable> {
        match consistency {
            Consistency::Linearizable => {
                assert_not_in_background();
                self.check()?;
            }
            Consistency::Stale if self.state_unavailable.load(Ordering::Relaxed) => {
                return Err(Unavailable::NotReady("the state is not loaded".into()));
            }
            Consistency::Stale => {}
        }
        let version = self.version();
        *self.read_at.lock() = Some(version.revision());
        let racing = self.after_next_read.lock().take();
        if let Some(command) = racing {
            self.propose(command, None).await?;
        }
        if self.busy_writer.load(Ordering::Relaxed) {
            let app = "busy".parse().expect("a name");
            let policy = AppPolicy::default();
            self.propose(Command::PutApp(PutApp { app, policy, condition: Condition::Any }), None)
                .await?;
        }
        Ok(version)
    }

    fn newest(&self) -> Arc<Version> {
        self.version()
    }

    async fn send_backup(&self, out: mpsc::Sender<Bytes>, version: &Version) -> io::Result<()> {
        let text = format!("the state at revision {}", version.revision());
        out.send(text.into()).await.map_err(io::Error::other)
    }

    fn access(&self) -> Option<Arc<Access>> {
        Some(self.version().catalog.access().clone())
    }
}

#[async_trait]
impl Heartbeats for SingleNode {
    async fn report_costs(
        &self,
        _: ShardSetName,
        costs: Vec<(ShardId, Cost)>,
    ) -> Result<(), Unavailable> {
        self.check()?;
        self.reported_costs.lock().extend(costs);
        Ok(())
    }

    async fn heartbeat(&self, heartbeat: Heartbeat) -> Result<Renewal, Unavailable> {
        self.check()?;
        let version = self.version();
        let revision = Revision(version.revision().0 + self.ahead.load(Ordering::Relaxed));
        Ok(Renewal { revision, result: self.renew(&version.catalog, heartbeat) })
    }
}

#[async_trait]
impl Events for SingleNode {
    async fn watch(
        &self,
        interest: EventFilter,
        after: Revision,
        _: Duration,
    ) -> Result<Box<dyn Feed>, SubscribeError> {
        let current = self.version().revision();
        if current < after {
            return Err(SubscribeError::Ahead { current });
        }
        if let Some(why) = self.fail.lock().clone() {
            return Err(why.into());
        }
        let cache = self.log.clone();
        if cache.log.lock().after(after, 1).is_err() {
            return Err(SubscribeError::Compacted { restart_from: current });
        }
        Ok(Box::new(CacheReader { cache, interest, position: after }))
    }

    async fn query_history(&self, query: HistoryQuery) -> Result<HistoryPage, Unavailable> {
        let log = self.log.log.lock();
        let (mut changes, reached) = if query.newest_first {
            log.before(Revision(query.upto.0 + 1), 1)
        } else {
            log.after(query.after.max(log.floor()), 1).expect("the revision is retained")
        };
        changes.retain(|change| {
            change.at.revision > query.after
                && change.at.revision <= query.upto
                && query.interest.matches_change(change)
        });
        let reached =
            if query.newest_first { reached.max(query.after) } else { reached.min(query.upto) };
        Ok(HistoryPage { changes, reached })
    }
}

#[async_trait]
impl HistoryIndex for SingleNode {
    async fn covered_ranges(&self, _: Kinds) -> Vec<(Revision, Revision)> {
        let log = self.log.log.lock();
        vec![(Revision(log.floor().0 + 1), log.newest())]
    }

    async fn start_revision_for_time(&self, _: Kinds, wall_ms: u64) -> Revision {
        let log = self.log.log.lock();
        let (changes, _) = log.after(log.floor(), usize::MAX).expect("the changes are retained");
        let found = changes.iter().take_while(|change| change.at.stamp.wall_ms <= wall_ms).last();
        found.map(|change| change.at.revision).unwrap_or_default()
    }

    async fn last_revision_before(&self, _: Kinds, wall_ms: u64) -> Revision {
        let (changes, _) = self.log.log.lock().before(Revision(u64::MAX), usize::MAX);
        let found = changes.iter().find(|change| change.at.stamp.wall_ms < wall_ms);
        found.map(|change| change.at.revision).unwrap_or_default()
    }
}

#[async_trait]
impl Background for SingleNode {
    async fn run_in_background(
        &self,
        work: BoxFuture<'static, ()>,
        if_busy: IfBusy,
    ) -> Result<(), Unavailable> {
        self.background_calls.lock().push(if_busy);
        drop(self.background_gate.lock().await);
        if let (Some(why), IfBusy::Reject) = (self.busy.lock().clone(), if_busy) {
            return Err(why);
        }
        IN_BACKGROUND.scope((), work).await;
        Ok(())
    }
}

impl Health for SingleNode {
    fn response_header(&self) -> ResponseHeader {
        ResponseHeader { node: NODE, term: 1, applied: self.version().revision() }
    }

    fn leader(&self) -> Option<u64> {
        self.fail.lock().is_none().then_some(NODE)
    }

    fn node(&self) -> NodeStatus {
        let version = self.version();
        let result = if self.not_ready.load(Ordering::Relaxed) {
            Err("no leader is known".to_owned())
        } else {
            Ok(())
        };
        NodeStatus {
            id: NODE,
            cluster_id: Some("c1".into()),
            role: Role::Leader,
            leader: Some(NODE),
            term: 1,
            commit: version.revision().0,
            applied: version.revision().0,
            state_hash: 0xabc,
            state_hashes: vec![(1024, 0xdef)],
            version: "0.1.0",
            checks: vec![
                Check { name: CheckName::Disk, result: Ok(()) },
                Check { name: CheckName::Leader, result },
            ],
            cpu_seconds: 1.5,
            memory_bytes: 4096,
            certificate_expires_at_ms: None,
            loading: None,
        }
    }
}

#[async_trait]
impl Monitoring for SingleNode {
    async fn ask_all(&self, query: SubscriberQuery) -> Vec<(NodeId, QueryOutcome)> {
        let in_flight = self.queries_in_flight.fetch_add(1, Ordering::Relaxed) + 1;
        self.max_queries_in_flight.fetch_max(in_flight, Ordering::Relaxed);
        for _ in 0..10 {
            tokio::task::yield_now().await;
        }
        self.queries_in_flight.fetch_sub(1, Ordering::Relaxed);
        let report = self.subscribers.report(1, &self.version().catalog, &query).await;
        vec![(1, QueryOutcome::Responded(report))]
    }

    fn apply_time_of(&self, token: &TokenName) -> Duration {
        self.apply_times.lock().get(token.as_str()).copied().unwrap_or_default()
    }

    async fn last_heard(
        &self,
        sessions: Vec<SessionId>,
    ) -> Result<Vec<Option<LastHeartbeat>>, Unavailable> {
        assert_not_in_background();
        self.check()?;
        let heard = self.heard.lock();
        let fresh = LastHeartbeat {
            wall_ms: STARTED_MS,
            ago_ms: 0,
            mark: None,
            is_observed: false,
            is_assumed: false,
        };
        let ago_ms = self.ago_ms.load(Ordering::Relaxed);
        let of = |id| LastHeartbeat { ago_ms, ..heard.get(id).copied().unwrap_or(fresh) };
        Ok(sessions.iter().map(|id| Some(of(id))).collect())
    }

    fn metrics(&self, form: Exposition) -> String {
        format!("{form:?}")
    }

    fn self_preservation_settings(&self) -> SelfPreservationSettings {
        SelfPreservationSettings::default()
    }

    fn samples(&self) -> Vec<Sample> {
        let sample = |at_ms, heartbeats_per_second| Sample {
            at_ms,
            up: 1,
            instances: 2,
            heartbeats_per_second,
        };
        vec![sample(STARTED_MS, None), sample(STARTED_MS + 5_000, Some(3))]
    }

    fn desired_workers(&self, _: &ShardSetName) -> Vec<DesiredWorkers> {
        vec![DesiredWorkers { at_ms: STARTED_MS, desired: 2 }]
    }

    async fn cluster(&self) -> ClusterStatus {
        let response = ClusterNodeResponse {
            role: Role::Leader,
            commit: 9,
            applied: 7,
            state_hash: 0xabc,
            version: "0.1.0".into(),
            cluster_version: CLUSTER_VERSION,
            is_drained: false,
            backup_served_at_ms: Some(STARTED_MS),
        };
        let node = |id, response: Option<_>| ClusterNode {
            keeps_up: response.is_some(),
            id,
            api: format!("127.0.0.1:740{id}"),
            peer: format!("127.0.0.1:750{id}"),
            votes: true,
            response,
        };
        ClusterStatus {
            cluster_id: Some("c1".into()),
            leader: Some(NODE),
            term: 1,
            cluster_version: CLUSTER_VERSION,
            nodes: vec![node(1, Some(response)), node(2, None)],
            alarms: vec![Alarm::new("disk-full", STARTED_MS, "low".into())],
            heartbeats_per_second: Some(3),
            voters: 2,
        }
    }
}

/// The API of a single node.
pub struct Server {
    pub registry: Arc<SingleNode>,
    pub service: ApiService,
}

pub struct Reply {
    pub status: StatusCode,
    pub headers: HeaderMap,
    pub body: Vec<u8>,
}

impl Server {
    pub fn new() -> Self {
        Self::with(ApiOptions::default())
    }

    pub fn with(options: ApiOptions) -> Self {
        Self::with_protocols(options, Settings::default(), Counters::default())
    }

    pub fn with_eureka(options: ApiOptions) -> Self {
        let settings = Settings { eureka: true, ..Settings::default() };
        Self::with_protocols(options, settings, Counters::default())
    }

    pub fn with_protocols(options: ApiOptions, settings: Settings, counters: Counters) -> Self {
        let registry = Arc::new(SingleNode::default());
        let options = ApiOptions { subscribers: registry.subscribers.clone(), ..options };
        Self { service: service(registry.clone(), options, settings, counters), registry }
    }

    /// Sends a request and checks the response against the OpenAPI document.
    pub async fn send(&self, request: Request<Body>) -> Reply {
        let method = request.method().to_string();
        let path = request.uri().to_string();
        let reply = self.send_unchecked(request).await;
        let document = Document::get();
        document.describes((&method, &path), reply.status, &reply.headers, &reply.body);
        reply
    }

    /// Like [`Self::send`], without the OpenAPI check. Uses a [`ClientConnection`] extension, if
    /// set.
    pub async fn send_unchecked(&self, mut request: Request<Body>) -> Reply {
        if request.extensions().get::<ClientConnection>().is_some() {
            request.extensions_mut().insert(InUse::default());
        }
        let response = self.service.clone().oneshot(request).await.expect("infallible");
        let (parts, body) = response.into_parts();
        let body = body.collect().await.expect("a body").to_bytes().to_vec();
        Reply { status: parts.status, headers: parts.headers, body }
    }

    /// Sends a request without a body, and does not check the response against the OpenAPI document.
    pub async fn plain(&self, line: &str) -> Reply {
        let (method, path) = line.split_once(' ').expect("a method and a path");
        let request = Request::builder().method(method).uri(path);
        self.send_unchecked(request.body(Body::empty()).expect("a request")).await
    }

    /// Sends a request such as `call("PUT /v1/apps/a", "{}")`. An empty string means no body.
    pub async fn call(&self, line: &str, body: &str) -> Reply {
        self.call_with(line, &[("content-type", "application/json")], body.to_owned()).await
    }

    pub async fn get(&self, path: &str) -> Reply {
        self.call_with(&format!("GET {path}"), &[], "").await
    }

    pub async fn call_with(
        &self,
        line: &str,
        headers: &[(&str, &str)],
        body: impl Into<Body>,
    ) -> Reply {
        let (method, path) = line.split_once(' ').expect("a method and a path");
        let mut request = Request::builder().method(method).uri(path);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        self.send(request.body(body.into()).expect("a request")).await
    }
}

impl Reply {
    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_else(|e| panic!("{e}: {}", self.text()))
    }

    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    pub fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", |value| value.to_str().expect("a string"))
    }

    /// Returns the status and code of an error, and checks that it is a complete problem document.
    pub fn problem(&self) -> (u16, String) {
        assert_eq!(self.header("content-type"), "application/problem+json", "{}", self.text());
        let json = self.json();
        for member in [
            "type",
            "title",
            "status",
            "detail",
            "code",
            "outcome",
            "retryable",
            "leader",
            "revision",
            "request_id",
            "errors",
        ] {
            assert!(json.get(member).is_some(), "no {member} in {json}");
        }
        assert_eq!(json["request_id"], self.header("request-id"));
        assert_eq!(json["status"], self.status.as_u16());
        (self.status.as_u16(), json["code"].as_str().expect("a code").to_owned())
    }
}

/// A streaming response, read line by line.
pub struct Stream {
    pub status: StatusCode,
    pub headers: HeaderMap,
    body: Body,
    read: Vec<u8>,
}

impl Server {
    pub async fn stream(&self, path: &str, headers: &[(&str, &str)]) -> Stream {
        let mut request = Request::builder().uri(path);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        self.open(request.body(Body::empty()).expect("a request")).await
    }

    /// Sends a request and returns as soon as the response headers arrive. The body is a stream.
    pub async fn open(&self, request: Request<Body>) -> Stream {
        let response = self.service.clone().oneshot(request).await.expect("infallible");
        let (parts, body) = response.into_parts();
        Stream { status: parts.status, headers: parts.headers, body, read: Vec::new() }
    }

    /// Returns the problem document if the response is an error. Other responses are not read,
    /// because they may never end.
    pub async fn problem_at(&self, line: &str) -> Option<Value> {
        let (method, path) = line.split_once(' ').expect("a method and a path");
        let request = Request::builder().method(method).uri(path).body(Body::empty());
        let response = self.service.clone().oneshot(request.expect("a request")).await;
        let response = response.expect("infallible");
        if response.headers()["content-type"] != "application/problem+json" {
            return None;
        }
        let body = response.into_body().collect().await.expect("a body").to_bytes();
        Some(serde_json::from_slice(&body).expect("a problem"))
    }

    /// Opens a stream with one JSON object per line.
    pub async fn lines(&self, path: &str) -> Stream {
        self.stream(path, &[("accept", "application/x-ndjson")]).await
    }
}

impl Stream {
    /// Returns the next piece of the body, or `None` at its end.
    pub async fn next(&mut self) -> Option<String> {
        let data = self.body.frame().await?.expect("a frame").into_data().expect("data");
        Some(String::from_utf8_lossy(&data).into_owned())
    }

    /// Returns the next line without its line break, or `None` at the end of the stream.
    pub async fn line(&mut self) -> Option<String> {
        loop {
            if let Some(end) = self.read.iter().position(|byte| *byte == b'\n') {
                let line = self.read.drain(..=end).take(end).collect();
                return Some(String::from_utf8(line).expect("a string"));
            }
            let frame = self.body.frame().await?.expect("a frame");
            self.read.extend_from_slice(&frame.into_data().expect("data"));
        }
    }

    pub async fn some(&mut self, count: usize) -> String {
        let mut text = String::new();
        for _ in 0..count {
            text += &self.line().await.expect("a line");
            text.push('\n');
        }
        text
    }

    /// Returns the remaining lines up to the end of the stream.
    pub async fn rest(&mut self) -> String {
        let mut text = String::new();
        while let Some(line) = self.line().await {
            text += &line;
            text.push('\n');
        }
        text
    }
}
