//! `/v1/tokens` manages access tokens. `/v1/whoami` returns the caller's name and grants.

use std::sync::Arc;

use roster_registry::access;
use roster_registry::catalog::{Catalog, Revocation};
use roster_registry::command::{DeleteToken, Put, Rejection};
use roster_registry::names::TokenName;
use roster_registry::version::Version;
use roster_wire::query::{DeleteTokenParams, DryRunParams, ReadParams};
use roster_wire::scalar::Moment;
use roster_wire::token::{TokenBody, TokenChanged, TokenList, TokenView, WhoamiView};

use crate::convert::token::{put_token, usage};
use crate::http::access::Subject;
use crate::http::extract::{Content, Precondition, Token};
use crate::http::query::Query;
use crate::http::response::{ApiResponse, HandlerResult};
use crate::route::{Routes, routes};
use crate::state::Api;

#[cfg(feature = "openapi")]
use {
    crate::openapi::rejections::{
        BODY, NEEDS_UPGRADE, PRECONDITION_FAILED, READ, Rejected, TOKEN_EXISTS, UNKNOWN_TOKEN,
        WRITE,
    },
    roster_wire::schemas::Tag,
};

pub(super) fn routes() -> Routes {
    routes! {
        GET "/v1/tokens" => list;
        GET "/v1/tokens/{name}" => read;
        PUT "/v1/tokens/{name}" => put;
        DELETE "/v1/tokens/{name}" => delete;
        GET "/v1/whoami" => whoami [is_priority];
    }
}

/// Lists all tokens in the order of their names.
#[cfg_attr(feature = "openapi", utoipa::path(
    get,
    path = "/v1/tokens",
    operation_id = "listTokens",
    tag = "tokens",
    params(ReadParams),
    responses((status = 200, description = "The tokens.", body = TokenList), Rejected::<{ READ }>),
))]
async fn list(api: Api, Query(reading): Query<ReadParams>) -> HandlerResult {
    let version = api.read(Subject::Tokens, reading).await?;
    let tokens = version.catalog.access().tokens.iter();
    let tokens = tokens.map(|(name, token)| view(&api, &version.catalog, name, token)).collect();
    Ok(ApiResponse::json(&TokenList { tokens, revision: version.revision() }))
}

fn view(api: &Api, catalog: &Catalog, name: &TokenName, token: &Arc<access::Token>) -> TokenView {
    let usage = usage(catalog, name, &api.options.accounts.of_token(name, token));
    TokenView::new(name, token, usage)
}

/// Reads a token.
#[cfg_attr(feature = "openapi", utoipa::path(
    get,
    path = "/v1/tokens/{name}",
    operation_id = "readToken",
    tag = "tokens",
    params(Token, ReadParams),
    responses(
        (status = 200, description = "The token.", body = TokenView, headers(("ETag" = Tag))),
        Rejected::<{ READ | UNKNOWN_TOKEN }>,
    ),
))]
async fn read(api: Api, Token(name): Token, Query(reading): Query<ReadParams>) -> HandlerResult {
    let version = api.read(Subject::Tokens, reading).await?;
    let token = version.catalog.access().tokens.get(&name);
    let token = token.ok_or_else(|| Rejection::UnknownToken(name.clone()))?;
    Ok(ApiResponse::json(&view(&api, &version.catalog, &name, token)).etag(token.revision))
}

/// Creates a token, changes its grants, or gives it a new secret. The request is idempotent, so
/// configuration tools can safely send it on every run.
///
/// The token's instances and lock requests that the new grants do not permit are removed, except
/// persistent instances.
#[cfg_attr(feature = "openapi", utoipa::path(
    put,
    path = "/v1/tokens/{name}",
    operation_id = "putToken",
    tag = "tokens",
    params(Token, Precondition, DryRunParams),
    request_body = TokenBody,
    responses(
        (status = 200, description = "The token was changed.", body = TokenChanged, headers(("ETag" = Tag))),
        (status = 201, description = "The token was created.", body = TokenChanged, headers(("ETag" = Tag))),
        Rejected::<{
            WRITE | BODY | TOKEN_EXISTS | PRECONDITION_FAILED | NEEDS_UPGRADE
        }>,
    ),
))]
async fn put(
    api: Api,
    Token(name): Token,
    Precondition(condition): Precondition,
    Query(DryRunParams { dry_run }): Query<DryRunParams>,
    content: Content,
) -> HandlerResult {
    let command = put_token(content.json::<TokenBody>()?, name.clone(), condition)?;
    if dry_run {
        let version = api.read_for_dry_run(command.clone()).await?;
        let revision = version.revision();
        let find =
            move |catalog: &Catalog| catalog.revocation_of_grants(&command.name, &command.grants);
        return Ok(preview(&api, name, version, find).await?.etag(revision));
    }
    let (revision, Put { created }) = api.propose(command).await?;
    let view = TokenChanged::new(&name, revision);
    Ok(ApiResponse::json(&view).created(created).at(revision).etag(revision))
}

/// Revokes a token and ends its sessions, with their instances and lock requests. Its persistent
/// instances stay by default.
///
/// Each node rejects the token's requests and closes its watches as soon as the node has applied
/// the change.
#[cfg_attr(feature = "openapi", utoipa::path(
    delete,
    path = "/v1/tokens/{name}",
    operation_id = "deleteToken",
    tag = "tokens",
    params(Token, Precondition, DeleteTokenParams, DryRunParams),
    responses(
        (status = 200, description = "The token is revoked.", body = TokenChanged),
        Rejected::<{ WRITE | UNKNOWN_TOKEN | TOKEN_EXISTS | PRECONDITION_FAILED | NEEDS_UPGRADE }>,
    ),
))]
async fn delete(
    api: Api,
    Token(name): Token,
    Precondition(condition): Precondition,
    Query((params, DryRunParams { dry_run })): Query<(DeleteTokenParams, DryRunParams)>,
) -> HandlerResult {
    let DeleteTokenParams { delete_persistent } = params;
    let command = DeleteToken { name: name.clone(), condition, delete_persistent };
    if dry_run {
        let version = api.read_for_dry_run(command.clone()).await?;
        version.catalog.check_revocable(&command)?;
        return preview(&api, name, version, move |catalog| catalog.revocation_of_token(&command))
            .await;
    }
    let (revision, ()) = api.propose(command).await?;
    Ok(ApiResponse::json(&TokenChanged::new(&name, revision)).at(revision))
}

/// Returns the response to a dry run. `find` computes what the token would lose.
async fn preview(
    api: &Api,
    name: TokenName,
    version: Arc<Version>,
    find: impl FnOnce(&Catalog) -> Revocation + Send + 'static,
) -> HandlerResult {
    let response = async move {
        let dry_run = Some(find(&version.catalog).into());
        ApiResponse::json(&TokenChanged { dry_run, ..TokenChanged::new(&name, version.revision()) })
    };
    api.run_when_free(response).await
}

/// Returns the caller's name, grants and quotas.
///
/// Unless the read is stale, success shows that the token is valid on a node that is current with
/// the leader. Clients check this after another node has rejected their token.
#[cfg_attr(feature = "openapi", utoipa::path(
    get,
    path = "/v1/whoami",
    operation_id = "whoami",
    tag = "tokens",
    params(ReadParams),
    responses((status = 200, description = "The caller.", body = WhoamiView), Rejected::<{ READ }>),
))]
async fn whoami(api: Api, Query(reading): Query<ReadParams>) -> HandlerResult {
    let version = api.read(Subject::Node, reading).await?;
    let name = api.registry.caller_name();
    let catalog = &version.catalog;
    let of_token = name.as_ref().filter(|name| catalog.access().tokens.contains_key(*name));
    let usage = of_token.map(|name| usage(catalog, name, &api.registry.budget));
    let usage = usage.unwrap_or_default();
    let view = api.registry.check_grants(|grants| Ok(WhoamiView::new(name, grants, usage)))?;
    let expires_at = api.registry.caller_expires_at_ms(catalog.access()).map(Moment);
    Ok(ApiResponse::json(&WhoamiView { expires_at, ..view }))
}
