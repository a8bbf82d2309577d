//! The state shared by all handlers, and [`Api`], the handle through which a handler acts with its
//! caller's grants.

use std::future::Future;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{FromRef, FromRequestParts};
use http::request::Parts;
use http::{Extensions, HeaderMap, StatusCode};
use parking_lot::Mutex;
use roster_registry::command::{Command, Reply};
use roster_registry::names::Revision;
use roster_registry::version::Version;
use roster_wire::query::ReadParams;
use tokio::sync::Semaphore;
use tokio::time::sleep;
use utoipa_axum::router::OpenApiRouter;

use crate::compat::sentinel::rare_heartbeats::RareHeartbeats;
use crate::error::{ApiError, decided};
use crate::http::access::{Caller, GuardedRegistry, Subject};
use crate::http::budget::Accounts;
use crate::http::conventions::record_read;
use crate::http::extract::BodyLimit;
use crate::http::in_flight::InFlight;
use crate::http::in_use::InUse;
use crate::options::ApiOptions;
use crate::reads::background;
use crate::reads::kept_versions::KeptVersions;
use crate::reads::lists::{self, ListCache, ListId, Page, Paging, Pins};
use crate::registry::{Check, Consistency, Health, IfBusy, Registry};

/// Interval at which waiting work checks how much the state has changed.
const CHANGE_CHECK_EVERY: Duration = Duration::from_millis(20);

/// Routes whose handlers share the [`ApiState`], together with their OpenAPI descriptions.
pub(crate) type ApiRouter = OpenApiRouter<Arc<ApiState>>;

/// The state shared by all requests.
pub(crate) struct ApiState {
    /// Private, so that handlers reach the node only through [`Api`], which checks the caller's
    /// grants.
    registry: Arc<dyn Registry>,
    pub options: ApiOptions,
    pub lists: ListCache,
    pub pins: Arc<Pins>,
    pub kept_versions: Arc<KeptVersions>,
    pub accounts: Accounts,
    /// The caches of other modules, one per type. See [`Self::cache`].
    caches: Mutex<Extensions>,
    pub rare_heartbeats: RareHeartbeats,
    /// A semaphore with one permit, so that the node sends only one backup at a time.
    pub backup_slot: Arc<Semaphore>,
}

impl FromRef<Arc<ApiState>> for BodyLimit {
    fn from_ref(state: &Arc<ApiState>) -> Self {
        Self(state.options.body_bytes_max)
    }
}

impl ApiState {
    pub fn new(registry: Arc<dyn Registry>, options: ApiOptions) -> Self {
        let kept_versions = Arc::new(KeptVersions::new(options.limits.state_bytes));
        let pins = Arc::new(Pins::new(registry.response_header().node, kept_versions.clone()));
        Self {
            registry,
            accounts: Accounts::new(options.limits),
            kept_versions,
            options,
            lists: ListCache::new(lists::encode),
            pins,
            caches: Mutex::default(),
            rare_heartbeats: RareHeartbeats::default(),
            backup_slot: Arc::new(Semaphore::new(1)),
        }
    }

    /// Returns this node's single cache of type `T`, creating it on first use. Looking caches up by
    /// type lets each module keep its cache type private.
    pub fn cache<T: Default + Send + Sync + 'static>(&self) -> Arc<T> {
        self.caches.lock().get_or_insert_default::<Arc<T>>().clone()
    }

    /// Returns what health checks ask the node, for which they need no grant.
    pub fn node(&self) -> &dyn Health {
        &*self.registry
    }

    /// Checks whether the node answers stale reads. Needs no grant, since it reveals no data.
    pub async fn check_stale_reads(&self) -> Check {
        let read = self.registry.read(Consistency::Stale, None).await;
        Check { name: "state", result: read.map(drop).map_err(|why| why.to_string()) }
    }

    /// Authenticates a request and returns an [`Api`] handle with the caller's grants. Fails if the
    /// request's token is not valid, or has too many connections or too much in flight.
    pub fn on_behalf_of(
        self: &Arc<Self>,
        headers: &HeaderMap,
        extensions: &Extensions,
    ) -> Result<Api, ApiError> {
        let access = self.registry.access();
        let caller = Caller::of(headers, extensions, &self.options, access).map_err(|refused| {
            // After a restart, a node does not know the newest tokens until it has caught up. The
            // token may be valid, so answer `not-ready`, which clients retry, instead of 401.
            let is_behind =
                refused.status() == StatusCode::UNAUTHORIZED && !self.registry.is_ready();
            let why = "this node is not ready, and may not know this token yet; use another one";
            if is_behind { ApiError::not_ready(why).in_place_of(refused) } else { refused }
        })?;
        let registry = GuardedRegistry::new(self.registry.clone(), caller, &self.accounts);
        let connected = extensions.get::<InUse>().map_or(Ok(()), |it| it.set_for(&registry));
        if let Some(in_flight) = extensions.get::<InFlight>() {
            if !in_flight.is_upkeep() {
                connected?;
            }
            in_flight.admit(&registry.budget)?;
        }
        Ok(Api { registry, state: self.clone() })
    }
}

/// A handler's access to the node, limited to the caller's grants. Handlers list this extractor
/// first, so that a request with a wrong token is refused before anything else in it is validated.
#[derive(Clone)]
pub(crate) struct Api {
    pub registry: GuardedRegistry,
    state: Arc<ApiState>,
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
    /// Returns a version of the state, after checking that the caller may read `subject`. Also
    /// records the version's revision for the response's `Roster-Revision` header.
    pub async fn read(
        &self,
        subject: impl Into<Subject<'_>>,
        reading: ReadParams,
    ) -> Result<Arc<Version>, ApiError> {
        let version = self.registry.read(subject, reading).await?;
        // What a handler makes of the state may be costly.
        self.registry.budget.take_turn().await;
        record_read(&version, reading.consistency);
        Ok(version)
    }

    /// Proposes a command, and returns its reply with the revision, or the refusal as an error.
    pub async fn propose(&self, command: Command) -> Result<(Revision, Reply), ApiError> {
        decided(self.registry.propose(command).await?)
    }

    /// Opens a page of a list. A request with a cursor reads the version of the state that the
    /// earlier pages came from; a request without one reads the current state.
    pub async fn page(
        &self,
        listed: ListId,
        reading: ReadParams,
        paging: Paging,
    ) -> Result<Page, ApiError> {
        let mut listed = ListId { caller: self.registry.caller_name(), ..listed };
        if listed.app.is_none() && listed.set.is_none() {
            listed.readable = self.registry.readable()?;
        }
        if let Some(cursor) = paging.cursor() {
            self.registry.authorize(listed.subject())?;
            let restart_from = self.registry.response_header().applied;
            let page = self.pins.page(listed, cursor, paging.limit, restart_from)?;
            record_read(&page.version, page.consistency);
            return Ok(page);
        }
        let version = self.read(listed.subject(), reading).await?;
        Ok(Page::new(listed, version, reading.consistency, paging, self.pins.clone()))
    }

    /// Runs long work in the background; fails with `overloaded` if the queue is full. The work
    /// must not wait for the leader or for a change, because it would block the queued work
    /// meanwhile.
    pub async fn run_in_background<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Result<T, ApiError> {
        let _place = tokio::select! {
            biased;
            place = self.registry.budget.background_place(IfBusy::Refuse) => place?,
            () = self.until_state_is_replaced() => return Err(ApiError::overloaded(
                "the state changed too much while this request waited for others of its token; \
                 try again",
            )),
        };
        background::run(&*self.registry, work, IfBusy::Refuse).await
    }

    /// Waits until as much has been replaced or removed as the state may have. Work that waits keeps
    /// the version that it will read, and with it all of that.
    async fn until_state_is_replaced(&self) {
        let freed_bytes = || self.registry.newest().catalog.freed_bytes();
        let before = freed_bytes();
        while freed_bytes().abs_diff(before) < self.options.limits.state_bytes {
            sleep(CHANGE_CHECK_EVERY).await;
        }
    }

    /// Like [`Self::run_in_background`], for short work that waits as long as needed.
    pub async fn run_when_free<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Result<T, ApiError> {
        let _place = self.registry.budget.background_place(IfBusy::Wait).await?;
        background::run(&*self.registry, work, IfBusy::Wait).await
    }
}
