//! `/v1/apps/{app}/subscribers`, `/v1/dependencies` and `/v1/subscribers/{id}`

use std::collections::BTreeMap;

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
use crate::reads::drain::{Drain, Round, unanswered};
use crate::registry::Unavailable;
use crate::route::{Routes, routes};
use crate::state::Api;
use crate::subscribers::{Asked, Dependencies, LEFT, Name, Question, Relayed};

#[cfg(feature = "openapi")]
use crate::openapi::rejections::{BODY, READ, Rejected};

pub(super) fn routes() -> Routes {
    routes! {
        GET "/v1/apps/{app}/subscribers" => list [is_frequent];
        GET "/v1/dependencies" => dependencies;
        PUT "/v1/subscribers/{id}" => acknowledge;
        DELETE "/v1/subscribers/{id}" => leave;
    }
}

/// Lists the clients that follow the instances of an app, on all nodes. Works without a leader.
///
/// The app need not exist. With `wait`, which needs a leader, the response comes when they have all
/// changes so far: a drain that changes nothing.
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
    if let Some(asked) = Drain::asked(&api, params)? {
        let revision = api.read(&app, LINEARIZABLE_READ).await?.revision();
        drain = Some(asked.wait(&api, &app, revision).await);
    }
    let changed = api.registry.newest().catalog.app(&app).map(|it| it.record.members_changed);
    let reports = api.ask_in_turn(Question::Subscribers(app, changed.unwrap_or_default())).await;
    let caller = api.clone();
    let render = async move {
        let (subscribers, omitted, unresponsive_nodes) =
            Round::from(reports).first(LIMIT_MAX, &caller);
        ApiResponse::json(&SubscriberList { subscribers, omitted, unresponsive_nodes, drain })
    };
    api.run_in_background(render).await
}

/// Lists which apps follow which, among the followed apps that the caller may read. Works without a
/// leader.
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
    let reports = api.ask_in_turn(Question::Dependencies(api.registry.readable()?)).await;
    let render = async move {
        let unresponsive_nodes = unanswered(&reports);
        let mut sums = BTreeMap::new();
        let of_nodes = reports.into_iter().filter_map(|(_, asked)| match asked {
            Asked::Responded(report) => Some(report.dependencies.fair_share()),
            Asked::Silent | Asked::Lapsed => None,
        });
        for (_, edge, count) in Dependencies::from_iter(of_nodes.flatten()).fair_share() {
            *sums.entry(edge).or_default() += count;
        }
        let text = |app: Option<AppName>| app.map(|app| app.to_string());
        let edge =
            |((to, from), subscribers)| Dependency { from: text(from), to: text(to), subscribers };
        let dependencies = sums.into_iter().map(edge).collect();
        ApiResponse::json(&DependencyList { dependencies, unresponsive_nodes })
    };
    api.run_in_background(render).await
}

/// Answers an `ack-request` of a watch, at any node, with the token of that watch.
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
    let AckBody { revision, settling, callers } = content.json()?;
    let settling = settling.unwrap_or_default();
    let mut callers = callers.unwrap_or_default();
    for (field, count) in [("settling", settling.len()), ("callers", callers.len())] {
        if count > VALUES_MAX {
            return Err(Invalid::new(field, format!("must have at most {VALUES_MAX} items")).into());
        }
    }
    let settling = settling.into_iter().filter(|(app, _)| AppName::check(app).is_ok());
    let settling = settling
        .filter_map(|(app, time)| Some((app, Millis(time?.0.min(SETTLE_MS_MAX)).duration())));
    callers.retain(|caller| AppName::check(&caller.follows).is_ok());
    for CallerBody { id, app, address, protocol, detail, .. } in &mut callers {
        for text in [id, protocol].into_iter().chain(app).chain(address).chain(detail) {
            let beginning = &text[..text.floor_char_boundary(HEALTH_DETAIL_BYTES_MAX)];
            *text = beginning.replace(char::is_control, " ");
        }
    }
    record(&api, id, Revision(revision.0), Relayed { settling: settling.collect(), callers }).await
}

/// Says that a subscriber has ended for good, so that no drain waits for its return.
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
    record(&api, id, LEFT, Relayed::default()).await
}

async fn record(api: &Api, Id(id): Id, revision: Revision, relayed: Relayed) -> HandlerResult {
    // Only who may read something can have subscribed.
    api.registry.readable()?;
    let view = SubscriberChanged { id: id.to_string() };
    let name = Name { token: api.registry.caller_name(), id };
    api.registry.budget.take_turn().await;
    if !api.options.subscribers.acknowledge(&name, revision, &relayed) {
        sometimes!("an acknowledgement came to another node than its watch");
        let nodes = api.registry.ask_all(Question::Acknowledged(name, revision, relayed)).await;
        let has_missed_one = nodes.iter().any(|(_, asked)| matches!(asked, Asked::Silent));
        if has_missed_one && revision != LEFT && !api.options.subscribers.holds_lease() {
            let why = "this node is out of touch with the others, so it cannot tell them";
            return Err(Unavailable::NoLeader(why.into()).into());
        }
    }
    Ok(ApiResponse::json(&view))
}
