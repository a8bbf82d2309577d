//! `/v1/apps/{app}/documents`

use roster_registry::catalog::Document;
use roster_registry::command::{Command, DeleteDocument, PutDocument, Refusal, Reply};
use roster_registry::events::{Event, Kind};
use roster_registry::names::DocumentName;
use roster_storage::version::Version;
use roster_wire::document::{DocumentChanged, DocumentView};
use roster_wire::list::DocumentList;
use utoipa_axum::routes;

use crate::error::ApiError;
use crate::http::answer::{Answer, HandlerResult};
use crate::http::extract::{App, Content, DocumentKey, Origin, Params, Reading, When};
use crate::openapi::parameters::{ChangedBy, CreatingApp};
use crate::openapi::refusals::{
    BODY, DOCUMENT_EXISTS, LIST, PRECONDITION_FAILED, READ, Refused, UNKNOWN_APP, UNKNOWN_DOCUMENT,
    WRITE,
};
use crate::openapi::schemas::Tag;
use crate::openapi::shapes::AnyDocument;
use crate::reads::filter::Wanted;
use crate::reads::lists::{ListId, Paging};
use crate::reads::long_poll::{Poll, changes_list, document_changed, in_app};
use crate::state::{Api, ApiRouter};

pub(super) fn router() -> ApiRouter {
    ApiRouter::new().routes(routes!(list)).routes(routes!(read, put, delete))
}

/// Lists the documents of an app in the order of their names.
#[utoipa::path(
    get,
    path = "/v1/apps/{app}/documents",
    operation_id = "listDocuments",
    tag = "documents",
    params(App, Reading, Poll, Paging),
    responses(
        (status = 200, description = "A page of documents.", body = DocumentList),
        Refused::<{ LIST | UNKNOWN_APP }>,
    ),
)]
pub(super) async fn list(api: Api, App(name): App, mut params: Params) -> HandlerResult {
    let (reading, paging, poll) = (params.reading()?, params.paging()?, params.poll()?);
    params.end()?;
    if let Some(poll) = poll {
        paging.require_first_page()?;
        let known = |version: &Version, _| Some(version.catalog.app(&name)?.documents_changed());
        let matters = |event: &Event| changes_list(event, &Wanted::default());
        api.await_change(poll, in_app(&name, [Kind::App, Kind::Document], None), matters, known)
            .await?;
    }
    let page = api.page(ListId::new("documents", Some(name.clone())), reading, paging).await?;
    let after = page.after(DocumentName::new)?;
    let app = page.catalog().app(&name).ok_or_else(|| Refusal::UnknownApp(name.clone()))?;
    let (documents, next_cursor) =
        page.take(app.documents_after(after.as_ref()), |(name, _)| name.as_str());
    let documents = documents.into_iter().map(|(id, value)| DocumentView::new(&name, id, value));
    Ok(page.answer(DocumentList::new, documents, next_cursor))
}

/// Reads a document.
#[utoipa::path(
    get,
    path = "/v1/apps/{app}/documents/{name}",
    operation_id = "readDocument",
    tag = "documents",
    params(DocumentKey, Reading, Poll),
    responses(
        (
            status = 200,
            description = "The document.",
            body = DocumentView,
            headers(("ETag" = Tag)),
        ),
        Refused::<{ READ | UNKNOWN_APP | UNKNOWN_DOCUMENT }>,
    ),
)]
pub(super) async fn read(api: Api, key: DocumentKey, mut params: Params) -> HandlerResult {
    let (reading, poll) = (params.reading()?, params.poll()?);
    params.end()?;
    if let Some(poll) = poll {
        let DocumentKey { app, name } = &key;
        let known = |version: &Version, index| document_changed(version, app, name, index);
        let interest = in_app(app, [Kind::Document], Some(name.as_str()));
        api.await_change(poll, interest, |_| true, known).await?;
    }
    let version = api.read(&key, reading).await?;
    let document = known(&version, &key)?;
    let view = DocumentView::new(&key.app, &key.name, document);
    Ok(Answer::json(&view).etag(document.revision))
}

fn known<'a>(version: &'a Version, key: &DocumentKey) -> Result<&'a Document, Refusal> {
    let DocumentKey { app, name } = key;
    let known = version.catalog.app(app).ok_or_else(|| Refusal::UnknownApp(app.clone()))?;
    let unknown = || Refusal::UnknownDocument { app: app.clone(), name: name.clone() };
    known.documents.get(name).map(|document| &**document).ok_or_else(unknown)
}

/// Creates or replaces a document.
///
/// The limits are 128 KiB per document, 1 MiB per app, and 100 levels of nesting.
#[utoipa::path(
    put,
    path = "/v1/apps/{app}/documents/{name}",
    operation_id = "putDocument",
    tag = "documents",
    params(DocumentKey, When, CreatingApp, ChangedBy),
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
        Refused::<{ WRITE | BODY | UNKNOWN_APP | DOCUMENT_EXISTS | PRECONDITION_FAILED }>,
    ),
)]
pub(super) async fn put(
    api: Api,
    key: DocumentKey,
    When(condition): When,
    origin: Origin,
    mut params: Params,
    content: Content,
) -> HandlerResult {
    let create_app = params.flag("create_app")?.unwrap_or(true);
    let by = params.by(api.registry.caller_name(), origin)?;
    params.end()?;
    let value = content.document()?.into_text().into();
    let DocumentKey { app, name } = key.clone();
    let command = PutDocument { app, name, value, by, create_app, condition };
    let (revision, reply) = api.propose(Command::PutDocument(command)).await?;
    let Reply::DocumentPut { created } = reply else { return Err(ApiError::unexpected(&reply)) };
    let view = DocumentChanged::new(&key.app, &key.name, revision);
    Ok(Answer::json(&view).created(created).at(revision).etag(revision))
}

/// Deletes a document.
#[utoipa::path(
    delete,
    path = "/v1/apps/{app}/documents/{name}",
    operation_id = "deleteDocument",
    tag = "documents",
    params(DocumentKey, When, ChangedBy),
    responses(
        (status = 200, description = "The document was deleted.", body = DocumentChanged),
        Refused::<{
            WRITE | UNKNOWN_APP | UNKNOWN_DOCUMENT | DOCUMENT_EXISTS | PRECONDITION_FAILED
        }>,
    ),
)]
pub(super) async fn delete(
    api: Api,
    key: DocumentKey,
    When(condition): When,
    origin: Origin,
    mut params: Params,
) -> HandlerResult {
    let by = params.by(api.registry.caller_name(), origin)?;
    params.end()?;
    let DocumentKey { app, name } = key.clone();
    let command = DeleteDocument { app, name, by, condition };
    let (revision, reply) = api.propose(Command::DeleteDocument(command)).await?;
    let Reply::DocumentDeleted = reply else { return Err(ApiError::unexpected(&reply)) };
    let view = DocumentChanged::new(&key.app, &key.name, revision);
    Ok(Answer::json(&view).at(revision))
}
