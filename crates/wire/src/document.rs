//! Documents: JSON values written by clients.

use roster_types::names::{AppName, DocumentName, Revision};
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

/// The response to writing or deleting a document.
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
