//! Targets for Prometheus' HTTP service discovery.

use std::sync::Arc;

use bytes::Bytes;
use http::Method;
use roster_api::error::{ApiError, Invalid};
use roster_api::http::query::Query;
use roster_api::http::response::{ApiResponse, HandlerResult};
use roster_api::reads::background::{TimedOut, YieldTimer};
use roster_api::reads::filter::InstanceFilter;
use roster_api::reads::lists::ListCache;
use roster_api::reads::shared_responses::{Compression, ListRequest};
use roster_api::route::{Routes, routes};
use roster_api::state::Api;
use roster_registry::catalog::{App, Catalog};
use roster_registry::names::{AppName, InstanceId, ShardSetName};
use roster_registry::version::Version;
use roster_wire::scalar::Millis;
use serde::Deserialize;

use crate::discovery::{Apps, Member, array, cached_lists, instance_count, push_item};
use crate::prometheus::messages::TargetGroup;
use crate::prometheus::sharded;

#[cfg(feature = "openapi")]
use {
    roster_api::openapi::rejections::{
        READ, Rejected, SETTING_REQUIRED, UNKNOWN_INSTANCE, UNKNOWN_SHARD_SET,
    },
    roster_wire::schemas::Name,
};

pub(crate) fn routes() -> Routes {
    routes! {
        GET "/v1/prometheus/targets" => targets;
    }
}

/// Query parameters that select which instances are returned as Prometheus targets.
#[derive(Default, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(default)]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
struct TargetsParams {
    /// Returns only instances of this app. By default, instances of all apps are returned.
    #[cfg_attr(feature = "openapi", param(value_type = Name))]
    app: Option<AppName>,
    /// Returns only instances that match this label selector. The syntax is the same as for listing
    /// instances.
    filter: Option<String>,
    /// Returns only the instances whose shards in this set belong to `worker`. The set must have
    /// `"handover":"overlap"`. Cannot be combined with `app` or `filter`.
    #[cfg_attr(feature = "openapi", param(value_type = Name))]
    set: Option<ShardSetName>,
    /// The id under which this Prometheus server is registered as a worker of `set`.
    #[cfg_attr(feature = "openapi", param(value_type = Name))]
    worker: Option<InstanceId>,
    /// The scrape interval of these targets. A target that moves to this server stays with the
    /// previous one until this server must have scraped it [default: 1m].
    #[cfg_attr(feature = "openapi", param(value_type = Millis))]
    scrape_interval: Option<Millis>,
}

/// Lists the instances of an app, or of all apps, as targets for Prometheus (`http_sd_configs`).
///
/// The list is not paginated. An app that does not exist has no targets. If there is no leader, the
/// response is served from this node's local state.
///
/// With `set` and `worker`, several servers share the targets. A request with the grant `join` for
/// the set acknowledges the list, which lets targets pass from one server to another.
#[cfg_attr(feature = "openapi", utoipa::path(
    get,
    path = "/v1/prometheus/targets",
    operation_id = "listPrometheusTargets",
    tag = "prometheus",
    params(TargetsParams),
    responses(
        (status = 200, description = "The targets.", body = Vec<TargetGroup>),
        Rejected::<{ READ | UNKNOWN_SHARD_SET | UNKNOWN_INSTANCE | SETTING_REQUIRED }>,
    ),
))]
async fn targets(
    api: Api,
    method: Method,
    compression: Compression,
    Query(params): Query<TargetsParams>,
) -> HandlerResult {
    let TargetsParams { app, filter, set, worker, scrape_interval } = params;
    match (set, worker) {
        (Some(_), Some(_)) if app.is_some() || filter.is_some() => {
            let why = "cannot be combined with app or filter; the set selects the targets";
            return Err(Invalid::new("set", why).into());
        }
        (Some(set), Some(worker)) => {
            return sharded::targets(api, &method, set, worker, scrape_interval).await;
        }
        (None, None) if scrape_interval.is_none() => {}
        (Some(_), None) => return Err(Invalid::new("worker", "is required with set").into()),
        (None, _) => {
            return Err(Invalid::new("set", "is required with worker and scrape_interval").into());
        }
    }
    let wanted = InstanceFilter::new(filter.as_deref(), None)?;
    let apps = app.map_or_else(|| Apps::readable(&api), |app| Ok(Apps::One(app)))?;
    let version = api.read_even_without_leader(apps.subject()).await?;
    let cache_key = format!("prometheus {apps:?} {filter:?}");
    let shared_request = match &apps {
        Apps::One(app) if wanted.is_all() => {
            ListRequest::about(instance_count(&version.catalog, app), cache_key, compression)
        }
        Apps::One(_) | Apps::Readable(_) => ListRequest::long(cache_key, compression),
    };
    let response = move |api: Api, version: Arc<Version>| async move {
        let lists = if wanted.is_all() {
            cached_lists(&api.cache::<Targets>().0, &version.catalog, &apps).await
        } else {
            let too_long =
                |_| ApiError::overloaded("the filter takes too long; limit the request with ?app=");
            vec![matching(&version, &apps, &wanted).await.map_err(too_long)?]
        };
        Ok(ApiResponse::json_body(array(lists)))
    };
    api.shared_response(shared_request, version, response).await
}

/// A cache of each app's instances, encoded as Prometheus targets.
struct Targets(ListCache);

impl Default for Targets {
    fn default() -> Self {
        Self(ListCache::new(encode))
    }
}

/// Encodes an app's instances as Prometheus targets. The result is a fragment of a JSON array,
/// which `array` joins with those of other apps.
fn encode(catalog: &Catalog, name: &AppName, app: &App) -> Bytes {
    let mut list = Vec::new();
    for (id, instance) in &app.instances {
        if let Some(member) = Member::of(catalog, name, id, instance) {
            push_item(&mut list, &TargetGroup::from(member));
        }
    }
    list.into()
}

async fn matching(
    version: &Version,
    apps: &Apps,
    wanted: &InstanceFilter,
) -> Result<Bytes, TimedOut> {
    let mut timer = YieldTimer::default();
    let mut list = Vec::new();
    for (name, app) in apps.of(&version.catalog) {
        for (id, instance) in &app.instances {
            timer.maybe_yield().await?;
            let member = Member::of(&version.catalog, name, id, instance);
            let matches = |m: &Member<'_>| wanted.matches(name, id, instance, m.state.as_str());
            if let Some(member) = member.filter(matches) {
                push_item(&mut list, &TargetGroup::from(member));
            }
        }
    }
    Ok(list.into())
}
