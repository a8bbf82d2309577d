use roster_registry::catalog::Document;
use roster_types::names::{AppName, DocumentName};

use crate::document::DocumentView;
use crate::scalar::Moment;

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
