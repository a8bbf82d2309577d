//! Immutable versions of the state, from which requests are served.

use crate::catalog::Catalog;
use crate::names::Revision;

/// A version of the state, together with the index of the last log entry applied to it. Keeping
/// both in one value ensures that they always match (invariant S8).
#[derive(Clone, Debug, Default)]
pub struct Version {
    pub catalog: Catalog,
    revision: Revision,
}

impl Version {
    /// Creates a version of the state. `catalog` must be the result of applying all log entries up
    /// to `revision`.
    pub fn new(catalog: Catalog, revision: Revision) -> Self {
        Self { catalog, revision }
    }

    /// Returns the index of the last applied log entry, or 0 if no entry has been applied yet.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Records that the log entry with the index `revision` was applied. See
    /// [`Catalog::mark_applied`].
    pub fn mark_applied(&mut self, revision: Revision) {
        self.revision = revision;
        self.catalog.mark_applied(revision.0);
    }
}
