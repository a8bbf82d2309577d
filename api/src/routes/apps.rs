//! Handlers for `/v1/apps`.

use roster_registry::catalog::{Catalog, State};
use roster_registry::command::{DeleteApp, Put, PutApp, Rejection, Removed};
use roster_registry::events::Kind;
use roster_registry::names::AppName;
use roster_registry::version::Version;
use roster_wire::app::{AppDeleted, AppLine, AppView, PolicyBody};
use roster_wire::list::AppList;
use roster_wire::query::{DeleteAppParams, ListAppsParams, PageParams, PollParams, ReadParams};
use roster_wire::scalar::Millis;

use crate::convert::app::policy;
use crate::error::Invalid;
use crate::http::extract::{App, Content, Precondition};
use crate::http::query::Query;
use crate::http::response::{ApiResponse, HandlerResult};
use crate::reads::background::INLINE_ITEMS_MAX;
use crate::reads::filter::states;
use crate::reads::lists::{ListId, Page, Paging};
use crate::reads::long_poll::{Poll, app_changed, changes_app, in_app};
use crate::route::{Routes, routes};
use crate::state::Api;

#[cfg(feature = "openapi")]
use {
    crate::openapi::rejections::{
        APP_EXISTS, APP_IN_USE, APP_NOT_EMPTY, BODY, LIST, NEEDS_UPGRADE, PRECONDITION_FAILED,
        READ, Rejected, UNKNOWN_APP, WRITE,
    },
    roster_wire::schemas::Tag,
};

pub(super) fn routes() -> Routes {
    routes! {
        GET "/v1/apps" => list;
        GET "/v1/apps/{app}" => read [is_frequent];
        PUT "/v1/apps/{app}" => put [is_frequent];
        DELETE "/v1/apps/{app}" => delete [is_frequent];
    }
}

/// Lists apps in the order of their names.
#[cfg_attr(feature = "openapi", utoipa::path(
    get,
    path = "/v1/apps",
    operation_id = "listApps",
    tag = "apps",
    params(ReadParams, PageParams, ListAppsParams),
    responses(
        (status = 200, description = "A page of apps.", body = AppList),
        Rejected::<{ LIST }>,
    ),
))]
async fn list(
    api: Api,
    Query((reading, paging, params)): Query<(ReadParams, PageParams, ListAppsParams)>,
) -> HandlerResult {
    let ListAppsParams { after, q: search, state } = params;
    let mut paging = Paging::new(paging)?;
    paging.start_after(after.map(|app| app.as_str().to_owned()))?;
    let wanted = AppFilter::new(search.as_deref(), state.as_deref())?;
    let listed = ListId { search, state, ..ListId::new("apps", None) };
    let page = api.page(listed, reading, paging).await?;
    let count = page.catalog().app_count();
    let looked_at = if wanted.is_all() && page.listed.readable.is_all() {
        count.min(page.limit)
    } else {
        count
    };
    if looked_at <= INLINE_ITEMS_MAX {
        return render(&page, &wanted);
    }
    api.run_in_background(async move { render(&page, &wanted) }).await?
}

/// The filter for listing apps.
struct AppFilter {
    /// The lower-cased search string that the app's name must contain.
    search: Option<String>,
    /// The app must have an instance in one of these states.
    states: Option<Vec<State>>,
}

impl AppFilter {
    fn new(search: Option<&str>, state: Option<&str>) -> Result<Self, Invalid> {
        let states = state.map(states).transpose()?;
        Ok(Self { search: search.map(str::to_lowercase), states })
    }

    fn is_all(&self) -> bool {
        self.search.is_none() && self.states.is_none()
    }

    fn matches(&self, catalog: &Catalog, name: &AppName) -> bool {
        let in_name = |search: &String| name.as_str().to_lowercase().contains(search);
        let counts = catalog.counts(name);
        let has_one = |states: &Vec<State>| states.iter().any(|one| counts[*one] > 0);
        self.search.as_ref().is_none_or(in_name) && self.states.as_ref().is_none_or(has_one)
    }
}

fn render(page: &Page, wanted: &AppFilter) -> HandlerResult {
    let catalog = page.catalog();
    let after = page.after(AppName::new)?;
    let apps = catalog.apps_after(after.as_ref());
    let apps = apps.filter(|(name, _)| page.shows(name.as_str()) && wanted.matches(catalog, name));
    let (apps, next_cursor) = page.take(apps, |(name, _)| name.as_str());
    let apps = apps.into_iter().map(|(name, app)| AppLine::of(catalog, name, app));
    Ok(page.respond(AppList::new, apps, next_cursor))
}

/// Reads an app: its policy and the number of its instances by state.
#[cfg_attr(feature = "openapi", utoipa::path(
    get,
    path = "/v1/apps/{app}",
    operation_id = "readApp",
    tag = "apps",
    params(App, ReadParams, PollParams),
    responses(
        (status = 200, description = "The app.", body = AppView, headers(("ETag" = Tag))),
        Rejected::<{ READ | UNKNOWN_APP }>,
    ),
))]
async fn read(
    api: Api,
    App(name): App,
    Query((reading, poll)): Query<(ReadParams, PollParams)>,
) -> HandlerResult {
    if let Some(poll) = Poll::from_params(poll, reading)? {
        let last_change = |version: &Version, index| app_changed(version, &name, index);
        api.await_change(
            poll,
            in_app(&name, [Kind::App, Kind::Instance], None),
            changes_app,
            last_change,
        )
        .await?;
    }
    let version = api.read(&name, reading).await?;
    let app = version.catalog.app(&name).ok_or_else(|| Rejection::UnknownApp(name.clone()))?;
    let counts = version.catalog.counts(&name);
    let revision = app.record.revision;
    let view = AppView {
        default_remove_when_empty_after: app.record.default_removal_ms().map(Millis),
        ..AppView::new(&name, &app.record.policy, Some(counts), revision)
    };
    Ok(ApiResponse::json(&view).etag(revision))
}

/// Creates an app or replaces its policy. Omitted fields get their default values.
#[cfg_attr(feature = "openapi", utoipa::path(
    put,
    path = "/v1/apps/{app}",
    operation_id = "putApp",
    tag = "apps",
    params(App, Precondition),
    request_body = Option<PolicyBody>,
    responses(
        (
            status = 200,
            description = "The policy was replaced.",
            body = AppView,
            headers(("ETag" = Tag)),
        ),
        (status = 201, description = "The app was created.", body = AppView, headers(("ETag" = Tag))),
        Rejected::<{ WRITE | BODY | APP_EXISTS | PRECONDITION_FAILED | NEEDS_UPGRADE }>,
    ),
))]
async fn put(
    api: Api,
    App(app): App,
    Precondition(condition): Precondition,
    _: Query<()>,
    content: Content,
) -> HandlerResult {
    let policy = policy(content.json_or_default::<PolicyBody>()?)?;
    let command = PutApp { app: app.clone(), policy: policy.clone(), condition };
    let (revision, Put { created }) = api.propose(command).await?;
    let view = AppView::new(&app, &policy, None, revision);
    Ok(ApiResponse::json(&view).created(created).at(revision).etag(revision))
}

/// Deletes an app.
#[cfg_attr(feature = "openapi", utoipa::path(
    delete,
    path = "/v1/apps/{app}",
    operation_id = "deleteApp",
    tag = "apps",
    params(App, Precondition, DeleteAppParams),
    responses(
        (status = 200, description = "The app was deleted.", body = AppDeleted),
        Rejected::<{
            WRITE | UNKNOWN_APP | APP_NOT_EMPTY | APP_IN_USE | APP_EXISTS
            | PRECONDITION_FAILED
        }>,
    ),
))]
async fn delete(
    api: Api,
    App(app): App,
    Precondition(condition): Precondition,
    Query(DeleteAppParams { cascade }): Query<DeleteAppParams>,
) -> HandlerResult {
    let command = DeleteApp { app: app.clone(), cascade, condition };
    let (revision, Removed { instances }) = api.propose(command).await?;
    let view = AppDeleted { app: app.to_string(), instances, revision };
    Ok(ApiResponse::json(&view).at(revision))
}
