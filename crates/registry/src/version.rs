//! Immutable versions of the state, from which requests are answered.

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
    /// Creates the version in which `catalog` is the result of all entries up to `revision`.
    pub fn new(catalog: Catalog, revision: Revision) -> Self {
        Self { catalog, revision }
    }

    /// Returns the index of the last applied entry, 0 before the first.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Records that the entry `revision` was applied, see [`Catalog::mark_applied`].
    pub fn mark_applied(&mut self, revision: Revision) {
        self.revision = revision;
        self.catalog.mark_applied(revision.0);
    }
}
