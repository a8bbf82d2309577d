//! The query parameters and response headers that all of Consul's routes have in common.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::FromRequestParts;
use axum::response::IntoResponse;
use http::request::Parts;
use http::{HeaderValue, StatusCode};
use roster_api::error::{ApiError, Invalid};
use roster_api::http::access::Subject;
use roster_api::http::extract::{LINEARIZABLE_READ, STALE_READ};
use roster_api::http::query::{counted_query, form_pairs};
use roster_api::http::response::ApiResponse;
use roster_api::reads::long_poll::Poll;
use roster_api::reads::shared_responses::Compression;
use roster_api::state::{Api, ApiState};
use roster_registry::names::Revision;
use roster_registry::version::Version;
use roster_wire::consul::{INDEX, Indexes, KNOWN_LEADER, LAST_CONTACT, Query, check_datacenter};
use roster_world::wall_ms;

/// The [`Query`] parameters of a Consul request, and the response compression that the client
/// accepts.
pub(crate) struct ConsulQuery {
    pub params: Query,
    pub compression: Compression,
}

impl FromRequestParts<Arc<ApiState>> for ConsulQuery {
    type Rejection = ApiError;

    async fn from_request_parts(
        parts: &mut Parts,
        state: &Arc<ApiState>,
    ) -> Result<Self, ApiError> {
        let Ok(compression) = Compression::from_request_parts(parts, state).await;
        let invalid = |(name, why)| Invalid::new(name, why);
        let params = Query::parse(form_pairs(counted_query(parts)?.as_bytes())).map_err(invalid)?;
        check_datacenter(params.datacenter.as_deref(), &state.options.datacenter)
            .map_err(invalid)?;
        Ok(Self { params, compression })
    }
}

impl ConsulQuery {
    pub async fn read(&self, api: &Api, subject: Subject<'_>) -> Result<Arc<Version>, ApiError> {
        match (self.params.is_consistent, self.params.is_stale) {
            (true, _) => api.read(subject, LINEARIZABLE_READ).await,
            (false, true) => api.read(subject, STALE_READ).await,
            (false, false) => api.read_even_without_leader(subject).await,
        }
    }

    /// Like [`Self::read`], but never returns stale data unless the client has asked for it.
    pub async fn read_fresh(
        &self,
        api: &Api,
        subject: Subject<'_>,
    ) -> Result<Arc<Version>, ApiError> {
        let is_stale = self.params.is_stale && !self.params.is_consistent;
        api.read(subject, if is_stale { STALE_READ } else { LINEARIZABLE_READ }).await
    }

    /// Returns the long poll for a blocking query, or `None` if the request should get an immediate
    /// response. That is the case if the query is not blocking, or if its index was issued by
    /// another cluster, which means that the client does not have this cluster's data yet.
    pub async fn poll(&self, api: &Api, subject: Subject<'_>) -> Result<Option<Poll>, ApiError> {
        if self.params.index == 0 {
            return Ok(None);
        }
        let reached = |version: &Version| {
            let revision = Indexes::of(&version.catalog).revision(self.params.index);
            revision.filter(|revision| *revision <= version.revision())
        };
        let revision = match reached(&api.registry.newest()) {
            Some(revision) => Some(revision),
            // The index may come from a node that is ahead of this one.
            None => reached(&*api.read_even_without_leader(subject).await?),
        };
        let reading = if self.params.is_stale { STALE_READ } else { LINEARIZABLE_READ };
        Ok(revision.map(|revision| Poll::new(revision, self.params.wait, reading.consistency)))
    }
}

/// Builds a JSON response whose `X-Consul-Index` corresponds to the revision `changed`.
pub(super) fn indexed(version: &Version, changed: Revision, body: Body) -> ApiResponse {
    ApiResponse::json_body(body).header(INDEX, Indexes::of(&version.catalog).index(changed).into())
}

/// Adds the Consul headers that tell the client how stale the response may be. If the cluster has
/// no leader, `X-Consul-LastContact` is the time since the last change that this node has applied.
pub(super) fn with_staleness_headers(api: &Api, response: ApiResponse) -> ApiResponse {
    let has_leader = api.registry.leader().is_some();
    let known_leader = HeaderValue::from_static(if has_leader { "true" } else { "false" });
    let age_ms = || wall_ms().saturating_sub(api.registry.newest().catalog.clock().wall_ms).max(1);
    let last_contact_ms = if has_leader { 0 } else { age_ms() };
    response.header(KNOWN_LEADER, known_leader).header(LAST_CONTACT, last_contact_ms.into())
}

/// Changes the status of a response that is part of Consul's protocol, such as the 404 for a missing
/// key. Agents pass such responses on, unlike problem documents.
pub(super) fn with_status(status: StatusCode, response: ApiResponse) -> ApiResponse {
    (status, response).into_response().into()
}
