//! Documents: small JSON values that belong to an app and are replaced as a whole.

use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;

use smol_str::SmolStr;

use super::apps::check;
use super::{App, ApplyResult, At, Catalog, Document};
use crate::command::{AppPolicy, DeleteDocument, Put, PutDocument, Rejection};
use crate::events::{Event, Reason};
use crate::limits::{DOCUMENT_BYTES_COUNTED_MIN, DOCUMENTS_BYTES_MAX};
use crate::names::{AppName, DocumentName, Revision};

impl Catalog {
    /// Writes a document. Rewriting the same value also counts as a change and gets a new revision.
    pub(super) fn put_document(
        &mut self,
        at: At,
        c: &PutDocument,
        events: &mut Vec<Event>,
    ) -> ApplyResult<Put> {
        let existing_app = self.apps.get(&c.app);
        if existing_app.is_none() && !c.create_app {
            return Err(Rejection::UnknownApp(c.app.clone()));
        }
        let old = existing_app.and_then(|app| app.documents.get(&c.name));
        let created = old.is_none();
        check(c.condition, old.map(|document| document.revision), || Rejection::DocumentExists {
            app: c.app.clone(),
            name: c.name.clone(),
        })?;
        let document = Arc::new(Document {
            value: c.value.clone(),
            by: c.by.clone(),
            revision: at.revision,
            changed_at_ms: self.clock.wall_ms,
            token: self.touched.author.clone(),
        });
        let taken =
            existing_app.map_or(0, |app| app.document_bytes) - old.map_or(0, |old| old.counted());
        check_documents_size(taken + document.counted())?;

        // Do all checks above this line. The code below changes the state, and a rejected command
        // must leave the state unchanged.
        if existing_app.is_none() {
            self.make_app(at, &c.app, AppPolicy::default(), true);
            let policy = AppPolicy::default();
            events.push(Event::AppPut { app: c.app.clone(), policy, created: true });
        }
        self.insert_document(&c.app, c.name.clone(), document.clone());
        self.change_app(&c.app, |record| record.documents_changed = at.revision);
        events.push(Event::DocumentPut { app: c.app.clone(), name: c.name.clone(), document });
        Ok(Put { created })
    }

    pub(super) fn delete_document(
        &mut self,
        at: At,
        c: &DeleteDocument,
        events: &mut Vec<Event>,
    ) -> ApplyResult<()> {
        let existing = self.known_app(&c.app)?.documents.get(&c.name);
        let revision = existing.map(|document| document.revision).ok_or_else(|| {
            Rejection::UnknownDocument { app: c.app.clone(), name: c.name.clone() }
        })?;
        check(c.condition, Some(revision), || Rejection::DocumentExists {
            app: c.app.clone(),
            name: c.name.clone(),
        })?;
        self.drop_document(at, &c.app, &c.name, &c.by, events);
        Ok(())
    }

    /// Removes all documents of an app that is being deleted.
    pub(super) fn drop_documents(&mut self, at: At, app: &AppName, events: &mut Vec<Event>) {
        let Some(entry) = self.apps.get(app) else { return };
        let names: Vec<_> = entry.documents.keys().cloned().collect();
        for name in names {
            self.drop_document(at, app, &name, &SmolStr::default(), events);
        }
    }

    fn drop_document(
        &mut self,
        at: At,
        app: &AppName,
        name: &DocumentName,
        by: &SmolStr,
        events: &mut Vec<Event>,
    ) {
        self.remove_document(app, name);
        self.change_app(app, |record| record.documents_changed = at.revision);
        events.push(Event::DocumentDeleted {
            app: app.clone(),
            name: name.clone(),
            reason: Reason::Operator,
            by: by.clone(),
        });
    }

    pub fn document(&self, app: &AppName, name: &DocumentName) -> Option<&Arc<Document>> {
        self.apps.get(app)?.documents.get(name)
    }
}

fn check_documents_size(bytes: u64) -> Result<(), Rejection> {
    let limit = DOCUMENTS_BYTES_MAX;
    if bytes > limit { Err(Rejection::DocumentsTooLarge { bytes, limit }) } else { Ok(()) }
}

impl Document {
    /// Returns the number of bytes that this document counts towards the `DOCUMENTS_BYTES_MAX`
    /// limit.
    pub(super) fn counted(&self) -> u64 {
        (self.value.len() as u64).max(DOCUMENT_BYTES_COUNTED_MIN)
    }
}

impl App {
    /// Returns the documents after `after`, in name order.
    pub fn documents_after(
        &self,
        after: Option<&DocumentName>,
    ) -> impl Iterator<Item = (&DocumentName, &Arc<Document>)> {
        let from = after.map_or(Unbounded, |name| Excluded(name.clone()));
        self.documents.range::<_, DocumentName>((from, Unbounded))
    }

    /// Returns the revision of the last change to the list of documents. A client that read the
    /// list at this revision or later is up to date.
    ///
    /// If the app has never had documents, returns a revision at or after the app's creation
    /// instead of 0. This matters when an app is deleted and recreated: with 0, a client would
    /// wrongly conclude that its documents from the deleted app are up to date.
    pub fn documents_changed(&self) -> Revision {
        match self.record.documents_changed {
            Revision(0) => self.record.revision.min(self.record.members_changed),
            changed => changed,
        }
    }
}
