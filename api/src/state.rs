//! The state shared by all handlers. Handlers access the node through [`Api`], which enforces the
//! caller's grants (permissions).

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{FromRef, FromRequestParts};
use futures::future::BoxFuture;
use http::request::Parts;
use http::{Extensions, HeaderMap, StatusCode};
use parking_lot::Mutex;
use roster_probes::sometimes;
use roster_registry::command::{Command, Operation};
use roster_registry::names::Revision;
use roster_registry::quota::Quota;
use roster_registry::version::Version;
use roster_wire::query::ReadParams;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};

use crate::error::{ApiError, decided};
use crate::http::access::{GuardedRegistry, Principal, Subject};
use crate::http::conventions::{record_read, record_stale_fallback};
use crate::http::extract::{BodyLimit, LINEARIZABLE_READ, STALE_READ};
use crate::http::in_flight::InFlight;
use crate::http::in_use::InUse;
use crate::http::options::ApiOptions;
use crate::registry::{
    Check, CheckName, ClusterStatus, Consistency, Health, Registry, Unavailable,
};

/// Maximum time to wait for a linearizable read before falling back to a stale read. It is short
/// because some clients written for other registries time out after a few seconds.
const LEADER_WAIT: Duration = Duration::from_secs(1);

/// The state shared by all requests.
pub struct ApiState {
    /// Private, so that handlers reach the node only through [`Api`], which checks the caller's
    /// grants.
    registry: Arc<dyn Registry>,
    pub options: ApiOptions,
    /// A type map in which other modules store their caches. [`Self::cache`] looks up a cache by
    /// its Rust type.
    caches: Mutex<Extensions>,
    /// A semaphore with one permit, so that the node sends only one backup at a time.
    pub backup_slot: Arc<Semaphore>,
    pub(crate) started: Instant,
}

impl FromRef<Arc<ApiState>> for BodyLimit {
    fn from_ref(state: &Arc<ApiState>) -> Self {
        Self(state.options.body_bytes_max)
    }
}

impl ApiState {
    pub fn new(registry: Arc<dyn Registry>, options: ApiOptions) -> Self {
        Self {
            registry,
            options,
            caches: Mutex::default(),
            backup_slot: Arc::new(Semaphore::new(1)),
            started: Instant::now(),
        }
    }

    /// Returns this node's single cache of type `T`, creating it on first use. Looking caches up by
    /// type lets each module keep its cache type private.
    pub fn cache<T: Default + Send + Sync + 'static>(&self) -> Arc<T> {
        self.cache_with(T::default)
    }

    /// Like [`Self::cache`], but creates the cache with `make`. `make` must not look up another
    /// cache, which would deadlock.
    pub fn cache_with<T: Send + Sync + 'static>(&self, make: impl FnOnce() -> T) -> Arc<T> {
        self.caches.lock().get_or_insert_with(|| Arc::new(make())).clone()
    }

    /// Returns the interface for querying this node's health. Health checks need no permissions to
    /// use it.
    pub fn node(&self) -> &dyn Health {
        &*self.registry
    }

    /// Checks whether the node can serve stale reads. Needs no grant, since it reveals no data.
    pub async fn check_stale_reads(&self) -> Check {
        let read = self.registry.read(Consistency::Stale, None).await;
        Check::new(CheckName::State, read.map(drop))
    }

    /// Authenticates a request and returns an [`Api`] handle with the caller's grants. Fails if the
    /// request's token is not valid, or has too many connections or too many bytes in flight.
    pub fn on_behalf_of(
        self: &Arc<Self>,
        headers: &HeaderMap,
        extensions: &Extensions,
    ) -> Result<Api, ApiError> {
        let access = self.registry.access();
        let caller =
            Principal::of(headers, extensions, &self.options, access).map_err(|rejected| {
                // After a restart, a node does not know the newest tokens until it has caught up.
                // The token may be valid, so return `not-ready`, which clients retry, instead of
                // 401.
                let is_behind =
                    rejected.status() == StatusCode::UNAUTHORIZED && !self.registry.is_ready();
                sometimes!(is_behind, "a node that was not ready did not know a token");
                let why =
                    "this node is not ready, and may not know this token yet; use another node";
                if is_behind { ApiError::not_ready(why).in_place_of(rejected) } else { rejected }
            })?;
        let registry = GuardedRegistry::new(self.registry.clone(), caller, &self.options.accounts);
        let connected = extensions.get::<InUse>().map_or(Ok(()), |it| it.set_for(&registry));
        let is_connection_counted = connected.is_ok();
        if let Some(in_flight) = extensions.get::<InFlight>() {
            if !in_flight.bypasses_quotas() {
                connected?;
            }
            in_flight.admit(&registry.budget)?;
        }
        Ok(Api { registry, state: self.clone(), is_connection_counted })
    }
}

/// An extractor through which a handler accesses the node with the caller's permissions. Handlers
/// list this extractor first, so that a wrong token is rejected before the rest of the request is
/// validated.
#[derive(Clone)]
pub struct Api {
    pub registry: GuardedRegistry,
    state: Arc<ApiState>,
    /// False if the request was admitted although its token has too many connections.
    is_connection_counted: bool,
}

impl Deref for Api {
    type Target = ApiState;

    fn deref(&self) -> &ApiState {
        &self.state
    }
}

impl FromRequestParts<Arc<ApiState>> for Api {
    type Rejection = ApiError;

    async fn from_request_parts(
        parts: &mut Parts,
        state: &Arc<ApiState>,
    ) -> Result<Self, ApiError> {
        state.on_behalf_of(&parts.headers, &parts.extensions)
    }
}

impl Api {
    /// Fails if the request's connection exceeds its token's quota. The node closes such a
    /// connection early, so it is of no use for a stream.
    pub(crate) fn check_connection(&self) -> Result<(), ApiError> {
        let budget = &self.registry.budget;
        if self.is_connection_counted { Ok(()) } else { Err(budget.reached(Quota::Connections)) }
    }

    /// Checks that the caller may read `subject`, and returns a snapshot of the replicated state.
    /// Also records the snapshot's revision for the `Roster-Revision` response header.
    pub fn read<'a>(
        &'a self,
        subject: impl Into<Subject<'a>>,
        reading: ReadParams,
    ) -> BoxFuture<'a, Result<Arc<Version>, ApiError>> {
        Box::pin(self.read_subject(subject.into(), reading))
    }

    async fn read_subject(
        &self,
        subject: Subject<'_>,
        reading: ReadParams,
    ) -> Result<Arc<Version>, ApiError> {
        let version = self.registry.read(subject, reading).await?;
        // Yield first, because the handler may do expensive work with the state.
        self.registry.budget.yield_to_others().await;
        record_read(&version, reading.consistency);
        Ok(version)
    }

    /// Returns the cluster's status with an up-to-date member list.
    ///
    /// A node that has just joined or reconnected may have an incomplete list. This method
    /// therefore performs a linearizable read first, and fails if there is no leader.
    pub(crate) async fn current_cluster(&self) -> Result<ClusterStatus, ApiError> {
        self.registry.read(Subject::Node, LINEARIZABLE_READ).await?;
        Ok(self.registry.cluster().await)
    }

    /// Proposes a command, and returns its reply with the revision, or the rejection as an error.
    pub async fn propose<C: Operation>(
        &self,
        command: C,
    ) -> Result<(Revision, C::Reply), ApiError> {
        decided(self.registry.propose(command).await?)
    }

    /// Checks that the caller may propose `command`, and returns the current state, from which a
    /// dry run can tell what the command would do.
    pub(crate) async fn read_for_dry_run(
        &self,
        command: impl Into<Command>,
    ) -> Result<Arc<Version>, ApiError> {
        let command = command.into();
        self.registry.check_grants(|grants| command.authorize(grants))?;
        self.read(Subject::Node, LINEARIZABLE_READ).await
    }

    /// Runs `work`, a future that waits for changes.
    ///
    /// Fails if this node's lease from the leader is missing or expires during the wait. A node
    /// without a lease could miss changes made by the rest of the cluster. Stale reads do not
    /// require a lease.
    pub(crate) async fn while_lease_held<T>(
        &self,
        consistency: Consistency,
        work: impl Future<Output = Result<T, ApiError>>,
    ) -> Result<T, ApiError> {
        if consistency == Consistency::Stale {
            return work.await;
        }
        let subscribers = &self.options.subscribers;
        if timeout(LEADER_WAIT, subscribers.wait_for_lease(true)).await.is_ok() {
            tokio::select! {
                biased;
                done = work => return done,
                () = subscribers.wait_for_lease(false) => {}
            }
        }
        sometimes!("a node without a lease refused to wait for changes");
        let why = "this node has lost contact with the leader, so it may miss changes";
        Err(ApiError::of_read(Unavailable::NoLeader(why.into())))
    }

    /// Tries a linearizable read, and falls back to a stale read if that fails or takes longer than
    /// a second. The `Roster-Consistency` header reports which kind of read was used.
    ///
    /// This is for clients that use another registry's protocol. They cannot ask for stale reads,
    /// and stale data is more useful to them than an error.
    pub async fn read_even_without_leader(
        &self,
        subject: Subject<'_>,
    ) -> Result<Arc<Version>, ApiError> {
        match timeout(LEADER_WAIT, self.read(subject.clone(), LINEARIZABLE_READ)).await {
            Ok(Ok(version)) => Ok(version),
            Ok(Err(_)) | Err(_) => {
                sometimes!("a client of another registry got a stale response");
                let version = self.read(subject, STALE_READ).await?;
                if self.registry.leader().is_none() {
                    record_stale_fallback();
                }
                Ok(version)
            }
        }
    }
}
