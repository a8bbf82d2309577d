//! `GET /v1/shards`: the shards of all live instances, even those that belong to no shard set.

use roster_registry::command::Refusal;
use roster_wire::list::ShardList;
use roster_wire::query::{ListShardsParams, PageParams, ReadParams};
use roster_wire::shard::ShardView;
use utoipa_axum::routes;

use crate::http::answer::HandlerResult;
use crate::http::query::Query;
use crate::openapi::refusals::{LIST, Refused, UNKNOWN_APP};
use crate::reads::filter::Wanted;
use crate::reads::lists::{ListId, Page, Paging};
use crate::state::{Api, ApiRouter};

pub(super) fn router() -> ApiRouter {
    ApiRouter::new().routes(routes!(list))
}

/// Lists the shards of all live instances. Each instance has one shard, which is listed even if no
/// shard set assigns it to a worker.
#[utoipa::path(
    get,
    path = "/v1/shards",
    operation_id = "listShards",
    tag = "shard sets",
    params(ReadParams, PageParams, ListShardsParams),
    responses(
        (status = 200, description = "A page of shards.", body = ShardList),
        Refused::<{ LIST | UNKNOWN_APP }>,
    ),
)]
async fn list(
    api: Api,
    Query((reading, paging, params)): Query<(ReadParams, PageParams, ListShardsParams)>,
) -> HandlerResult {
    let page = api.page(ListId::new("shards", params.app), reading, Paging::new(paging)?).await?;
    api.run_in_background(async move { render(&page).await }).await?
}

async fn render(page: &Page) -> HandlerResult {
    let catalog = page.catalog();
    if let Some(app) = page.listed.app.as_ref().filter(|app| catalog.app(app).is_none()) {
        return Err(Refusal::UnknownApp(app.clone()).into());
    }
    let matches = page.matches(&Wanted::default()).await?;
    let found = matches.keys.iter().filter_map(|key| Some((key, catalog.instance(key)?)));
    let shards = found.map(|(key, instance)| ShardView::new(&key.app, &key.id, instance));
    Ok(page.answer(ShardList::new, shards, page.cursor_after(&matches)))
}
