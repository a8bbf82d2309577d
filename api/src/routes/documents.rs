//! Handlers for `/v1/apps/{app}/documents`.

use roster_registry::catalog::Document;
use roster_registry::command::{DeleteDocument, Put, PutDocument, Rejection};
use roster_registry::events::{Event, Kind};
use roster_registry::names::{DocumentName, TokenName};
use roster_registry::version::Version;
use roster_wire::document::{DocumentChanged, DocumentView};
use roster_wire::list::DocumentList;
use roster_wire::query::{AuthorParams, CreateAppParams, PageParams, PollParams, ReadParams};
use smol_str::{SmolStr, ToSmolStr, format_smolstr};

use crate::convert::document::DocumentBody;
use crate::convert::scalar::short_text;
use crate::error::Invalid;
use crate::http::extract::{App, Content, DocumentKey, Origin, Precondition};
use crate::http::query::Query;
use crate::http::response::{ApiResponse, HandlerResult};
use crate::reads::filter::InstanceFilter;
use crate::reads::lists::{ListId, Paging};
use crate::reads::long_poll::{Poll, changes_list, document_changed, in_app};
use crate::route::{Routes, routes};
use crate::state::Api;

#[cfg(feature = "openapi")]
use {
    crate::openapi::rejections::{
        BODY, DOCUMENT_EXISTS, LIST, PRECONDITION_FAILED, READ, Rejected, UNKNOWN_APP,
        UNKNOWN_DOCUMENT, WRITE,
    },
    crate::openapi::shapes::AnyDocument,
    roster_wire::schemas::Tag,
};

pub(super) fn routes() -> Routes {
    routes! {
        GET "/v1/apps/{app}/documents" => list [is_frequent];
        GET "/v1/apps/{app}/documents/{name}" => read [is_frequent];
        PUT "/v1/apps/{app}/documents/{name}" => put [is_frequent];
        DELETE "/v1/apps/{app}/documents/{name}" => delete [is_frequent];
    }
}

/// Lists the documents of an app in the order of their names.
#[cfg_attr(feature = "openapi", utoipa::path(
    get,
    path = "/v1/apps/{app}/documents",
    operation_id = "listDocuments",
    tag = "documents",
    params(App, ReadParams, PollParams, PageParams),
    responses(
        (status = 200, description = "A page of documents.", body = DocumentList),
        Rejected::<{ LIST | UNKNOWN_APP }>,
    ),
))]
async fn list(
    api: Api,
    App(name): App,
    Query((reading, poll, paging)): Query<(ReadParams, PollParams, PageParams)>,
) -> HandlerResult {
    let paging = Paging::new(paging)?;
    let poll = Poll::from_params(poll, reading)?;
    if let Some(poll) = poll {
        paging.require_first_page()?;
        let last_change =
            |version: &Version, _| Some(version.catalog.app(&name)?.documents_changed());
        let matters = |event: &Event| changes_list(event, &InstanceFilter::default());
        api.await_change(
            poll,
            in_app(&name, [Kind::App, Kind::Document], None),
            matters,
            last_change,
        )
        .await?;
    }
    let page = api.page(ListId::new("documents", Some(name.clone())), reading, paging).await?;
    let after = page.after(DocumentName::new)?;
    let app = page.catalog().app(&name).ok_or_else(|| Rejection::UnknownApp(name.clone()))?;
    let (documents, next_cursor) =
        page.take(app.documents_after(after.as_ref()), |(name, _)| name.as_str());
    let documents = documents.into_iter().map(|(id, value)| DocumentView::new(&name, id, value));
    Ok(page.respond(DocumentList::new, documents, next_cursor))
}

/// Reads a document.
#[cfg_attr(feature = "openapi", utoipa::path(
    get,
    path = "/v1/apps/{app}/documents/{name}",
    operation_id = "readDocument",
    tag = "documents",
    params(DocumentKey, ReadParams, PollParams),
    responses(
        (
            status = 200,
            description = "The document.",
            body = DocumentView,
            headers(("ETag" = Tag)),
        ),
        Rejected::<{ READ | UNKNOWN_APP | UNKNOWN_DOCUMENT }>,
    ),
))]
async fn read(
    api: Api,
    key: DocumentKey,
    Query((reading, poll)): Query<(ReadParams, PollParams)>,
) -> HandlerResult {
    if let Some(poll) = Poll::from_params(poll, reading)? {
        let DocumentKey { app, name } = &key;
        let last_change = |version: &Version, index| document_changed(version, app, name, index);
        let interest = in_app(app, [Kind::Document], Some(name.as_str()));
        api.await_change(poll, interest, |_| true, last_change).await?;
    }
    let version = api.read(&key, reading).await?;
    let document = find_document(&version, &key)?;
    let view = DocumentView::new(&key.app, &key.name, document);
    Ok(ApiResponse::json(&view).etag(document.revision))
}

fn find_document<'a>(version: &'a Version, key: &DocumentKey) -> Result<&'a Document, Rejection> {
    let DocumentKey { app, name } = key;
    let entry = version.catalog.app(app).ok_or_else(|| Rejection::UnknownApp(app.clone()))?;
    let unknown = || Rejection::UnknownDocument { app: app.clone(), name: name.clone() };
    entry.documents.get(name).map(|document| &**document).ok_or_else(unknown)
}

/// Creates or replaces a document.
///
/// The limits are 128 KiB per document, 1 MiB per app, and 100 levels of nesting.
#[cfg_attr(feature = "openapi", utoipa::path(
    put,
    path = "/v1/apps/{app}/documents/{name}",
    operation_id = "putDocument",
    tag = "documents",
    params(DocumentKey, Precondition, CreateAppParams, AuthorParams),
    request_body = AnyDocument,
    responses(
        (
            status = 200,
            description = "The document was replaced.",
            body = DocumentChanged,
            headers(("ETag" = Tag)),
        ),
        (
            status = 201,
            description = "The document was created.",
            body = DocumentChanged,
            headers(("ETag" = Tag)),
        ),
        Rejected::<{ WRITE | BODY | UNKNOWN_APP | DOCUMENT_EXISTS | PRECONDITION_FAILED }>,
    ),
))]
async fn put(
    api: Api,
    key: DocumentKey,
    Precondition(condition): Precondition,
    origin: Origin,
    Query((creation, params)): Query<(CreateAppParams, AuthorParams)>,
    content: Content,
) -> HandlerResult {
    let create_app = creation.create_app.unwrap_or(true);
    let by = author(params, api.registry.caller_name(), origin)?;
    let value = DocumentBody::of(&content)?.into_string().into();
    let DocumentKey { app, name } = key.clone();
    let command = PutDocument { app, name, value, by, create_app, condition };
    let (revision, Put { created }) = api.propose(command).await?;
    let view = DocumentChanged::new(&key.app, &key.name, revision);
    Ok(ApiResponse::json(&view).created(created).at(revision).etag(revision))
}

/// Deletes a document.
#[cfg_attr(feature = "openapi", utoipa::path(
    delete,
    path = "/v1/apps/{app}/documents/{name}",
    operation_id = "deleteDocument",
    tag = "documents",
    params(DocumentKey, Precondition, AuthorParams),
    responses(
        (status = 200, description = "The document was deleted.", body = DocumentChanged),
        Rejected::<{
            WRITE | UNKNOWN_APP | UNKNOWN_DOCUMENT | DOCUMENT_EXISTS | PRECONDITION_FAILED
        }>,
    ),
))]
async fn delete(
    api: Api,
    key: DocumentKey,
    Precondition(condition): Precondition,
    origin: Origin,
    Query(params): Query<AuthorParams>,
) -> HandlerResult {
    let by = author(params, api.registry.caller_name(), origin)?;
    let DocumentKey { app, name } = key.clone();
    let command = DeleteDocument { app, name, by, condition };
    let (revision, ()) = api.propose(command).await?;
    let view = DocumentChanged::new(&key.app, &key.name, revision);
    Ok(ApiResponse::json(&view).at(revision))
}

/// Returns the author to record for a change in the event history.
///
/// The author is the caller's token name, followed by the value of `?by=`, if any. If the caller
/// has no token, only `?by=` is used. If both are missing, the author is the caller's address.
fn author(
    params: AuthorParams,
    token: Option<TokenName>,
    origin: Origin,
) -> Result<SmolStr, Invalid> {
    let by = match params.by {
        Some(by) if by.is_empty() => return Err(Invalid::new("by", "must not be empty")),
        by => by.map(|by| short_text("by", by)).transpose()?,
    };
    Ok(match (token, by) {
        (Some(token), Some(by)) => format_smolstr!("{token}: {by}"),
        (Some(token), None) => token.to_smolstr(),
        (None, by) => by.unwrap_or(origin.0),
    })
}
