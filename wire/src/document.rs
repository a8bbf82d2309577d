//! Documents: JSON values written by clients.

use roster_registry::catalog::Document;
use roster_registry::names::{AppName, DocumentName, Revision};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use crate::scalar::Moment;

/// A document with its author and revision.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DocumentView {
    pub app: String,
    pub name: String,
    #[cfg_attr(feature = "openapi", schema(value_type = Value))]
    pub value: Box<RawValue>,
    /// The author of the last change.
    pub by: String,
    pub changed_at: Moment,
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub revision: Revision,
}

impl DocumentView {
    pub fn new(app: &AppName, name: &DocumentName, document: &Document) -> Self {
        Self {
            app: app.as_str().into(),
            name: name.as_str().into(),
            // Documents were validated as JSON when they were written.
            value: serde_json::from_str(&document.value).unwrap_or_default(),
            by: document.by.as_str().into(),
            changed_at: Moment(document.changed_at_ms),
            revision: document.revision,
        }
    }
}

/// The answer to writing or deleting a document.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DocumentChanged {
    pub app: String,
    pub name: String,
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub revision: Revision,
}

impl DocumentChanged {
    pub fn new(app: &AppName, name: &DocumentName, revision: Revision) -> Self {
        Self { app: app.as_str().into(), name: name.as_str().into(), revision }
    }
}
