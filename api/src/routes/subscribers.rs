//! Handlers for `/v1/apps/{app}/subscribers`, `/v1/dependencies` and `/v1/subscribers/{id}`.

use std::collections::BTreeMap;
use std::time::Duration;

use roster_probes::sometimes;
use roster_registry::limits::{HEALTH_DETAIL_BYTES_MAX, SETTLE_MS_MAX};
use roster_registry::names::{AppName, Revision};
use roster_wire::query::{DrainWaitParams, LIMIT_MAX, VALUES_MAX};
use roster_wire::scalar::Millis;
use roster_wire::subscriber::{
    AckBody, CallerBody, Dependency, DependencyList, SubscriberChanged, SubscriberList,
};

use crate::error::Invalid;
use crate::http::access::Subject;
use crate::http::extract::{App, Content, Id, LINEARIZABLE_READ, Unconditional};
use crate::http::query::Query;
use crate::http::response::{ApiResponse, HandlerResult};
use crate::reads::drain::{Drain, Round, unresponsive};
use crate::registry::Unavailable;
use crate::route::{Routes, routes};
use crate::state::Api;
use crate::subscribers::{
    Ack, DEPENDENCIES_MAX, Dependencies, LEFT, Name, QueryOutcome, SubscriberQuery,
};

#[cfg(feature = "openapi")]
use crate::openapi::rejections::{BODY, READ, Rejected};

pub(super) fn routes() -> Routes {
    routes! {
        GET "/v1/apps/{app}/subscribers" => list [is_frequent];
        GET "/v1/dependencies" => dependencies;
        PUT "/v1/subscribers/{id}" => acknowledge [has_reserve];
        DELETE "/v1/subscribers/{id}" => leave [is_priority];
    }
}

/// Lists the clients that subscribe to an app's instances, across all nodes. Works without a
/// leader.
///
/// The app does not need to exist. With the `wait` parameter, the response is delayed until all
/// subscribers have received every change made so far. Waiting requires a leader.
#[cfg_attr(feature = "openapi", utoipa::path(
    get,
    path = "/v1/apps/{app}/subscribers",
    operation_id = "listSubscribers",
    tag = "apps",
    params(App, DrainWaitParams),
    responses(
        (status = 200, description = "The subscribers.", body = SubscriberList),
        Rejected::<{ READ }>,
    ),
))]
async fn list(api: Api, App(app): App, Query(params): Query<DrainWaitParams>) -> HandlerResult {
    api.registry.authorize(Subject::from(&app))?;
    let mut drain = None;
    if let Some(requested) = Drain::from_params(&api, params)? {
        let revision = api.read(&app, LINEARIZABLE_READ).await?.revision();
        drain = Some(requested.wait_for_subscribers(&api, [app.clone()].into(), revision).await);
    }
    let changed = api.registry.newest().catalog.app(&app).map(|it| it.record.members_changed);
    let reports =
        api.query_subscribers(SubscriberQuery::Subscribers(app, changed.unwrap_or_default())).await;
    let caller = api.clone();
    let render = async move {
        let (subscribers, omitted, unresponsive_nodes) =
            Round::from(reports).first(LIMIT_MAX, &caller);
        ApiResponse::json(&SubscriberList { subscribers, omitted, unresponsive_nodes, drain })
    };
    api.run_in_background(render).await
}

/// Lists the dependencies between apps, that is, which apps subscribe to which. Includes only
/// subscriptions to apps that the caller may read. Works without a leader.
#[cfg_attr(feature = "openapi", utoipa::path(
    get,
    path = "/v1/dependencies",
    operation_id = "listDependencies",
    tag = "apps",
    responses(
        (status = 200, description = "The dependencies.", body = DependencyList),
        Rejected::<{ READ }>,
    ),
))]
async fn dependencies(api: Api, _: Query<()>) -> HandlerResult {
    let reports =
        api.query_subscribers(SubscriberQuery::Dependencies(api.registry.readable()?)).await;
    let render = async move {
        let unresponsive_nodes = unresponsive(&reports);
        let mut sums = BTreeMap::new();
        let of_nodes = reports.into_iter().filter_map(|(_, outcome)| match outcome {
            QueryOutcome::Responded(report) => Some(report.dependencies.fair_share()),
            QueryOutcome::Silent | QueryOutcome::Lapsed => None,
        });
        for (_, edge, count) in Dependencies::from_iter(of_nodes.flatten()).fair_share() {
            *sums.entry(edge).or_default() += count;
        }
        let to_string = |app: Option<AppName>| app.map(|app| app.to_string());
        let edge = |((to, from), subscribers)| Dependency {
            from: to_string(from),
            to: to_string(to),
            subscribers,
        };
        let truncated = sums.len() >= DEPENDENCIES_MAX;
        let dependencies = sums.into_iter().map(edge).collect();
        ApiResponse::json(&DependencyList { dependencies, truncated, unresponsive_nodes })
    };
    api.run_in_background(render).await
}

/// Acknowledges a revision. A client calls this when its watch delivers an `ack-request`. The
/// acknowledgement may be sent to any node, but must use the same token as the watch.
#[cfg_attr(feature = "openapi", utoipa::path(
    put,
    path = "/v1/subscribers/{id}",
    operation_id = "acknowledge",
    tag = "events",
    params(Id),
    request_body = AckBody,
    responses(
        (status = 200, description = "The revision is acknowledged.", body = SubscriberChanged),
        Rejected::<{ READ | BODY }>,
    ),
))]
async fn acknowledge(
    api: Api,
    id: Id,
    _: Unconditional,
    _: Query<()>,
    content: Content,
) -> HandlerResult {
    let AckBody { revision, sequence, settling, callers } = content.json()?;
    let settling = settling.unwrap_or_default();
    let mut callers = callers.unwrap_or_default();
    for (field, count) in [("settling", settling.len()), ("callers", callers.len())] {
        if count > VALUES_MAX {
            return Err(Invalid::new(field, format!("must have at most {VALUES_MAX} items")).into());
        }
    }
    let mut times = BTreeMap::<AppName, Duration>::new();
    for (app, time) in settling {
        let (Ok(app), Some(time)) = (AppName::new(app), time) else { continue };
        let longest = times.entry(app.folded()).or_default();
        *longest = Millis(time.0.min(SETTLE_MS_MAX)).duration().max(*longest);
    }
    callers.retain(|caller| AppName::check(&caller.watched_app).is_ok());
    for CallerBody { id, app, address, protocol, detail, .. } in &mut callers {
        for value in [id, protocol].into_iter().chain(app).chain(address).chain(detail) {
            let prefix = &value[..value.floor_char_boundary(HEALTH_DETAIL_BYTES_MAX)];
            *value = prefix.replace(char::is_control, " ");
        }
    }
    let revision = Revision(revision.0);
    let sequence = sequence.map(|it| it.0);
    record(&api, id, Ack { revision, sequence, settling: times, callers }).await
}

/// Unsubscribes a subscriber permanently, so that drains no longer wait for it to reconnect.
#[cfg_attr(feature = "openapi", utoipa::path(
    delete,
    path = "/v1/subscribers/{id}",
    operation_id = "unsubscribe",
    tag = "events",
    params(Id),
    responses(
        (status = 200, description = "The subscriber has left.", body = SubscriberChanged),
        Rejected::<{ READ }>,
    ),
))]
async fn leave(api: Api, id: Id, _: Unconditional, _: Query<()>) -> HandlerResult {
    record(&api, id, Ack { revision: LEFT, ..Ack::default() }).await
}

async fn record(api: &Api, Id(id): Id, ack: Ack) -> HandlerResult {
    // A caller that may not read anything cannot have subscribed.
    api.registry.readable()?;
    let view = SubscriberChanged { id: id.to_string() };
    let name = Name { token: api.registry.caller_name(), id };
    api.registry.budget.yield_to_others().await;
    if !api.options.subscribers.acknowledge(&name, &ack) {
        sometimes!("an acknowledgement came to another node than its watch");
        let is_leaving = ack.revision == LEFT;
        let nodes = api.registry.ask_all(SubscriberQuery::Acknowledged(name, ack)).await;
        let has_missed_one =
            nodes.iter().any(|(_, outcome)| matches!(outcome, QueryOutcome::Silent));
        if has_missed_one && !is_leaving && !api.options.subscribers.holds_lease() {
            let why = "this node cannot reach the other nodes to forward the acknowledgement";
            return Err(Unavailable::NoLeader(why.into()).into());
        }
    }
    Ok(ApiResponse::json(&view))
}
