//! A client's local copy of a ring, for looking up the owners of keys without a request.

use smol_str::SmolStr;

use super::table::Table;
use super::{Description, Malformed};
use crate::names::Revision;

/// An immutable client-side copy of a ring at one revision. It computes the same key owners as a
/// node would, without sending a request.
#[derive(Clone, Debug)]
pub struct View {
    group: SmolStr,
    epoch: Revision,
    replicas: u64,
    table: Table,
}

impl View {
    /// The name of the app whose ring this is.
    pub fn group(&self) -> &str {
        &self.group
    }

    /// Returns the revision of the last change that this copy of the ring includes. Returns 0 if
    /// the copy was made before any change.
    pub fn epoch(&self) -> Revision {
        self.epoch
    }

    /// The default number of workers that hold a key.
    pub fn replicas(&self) -> usize {
        self.replicas as usize
    }

    /// The ids and weights of the workers, by ascending id.
    pub fn workers(&self) -> impl ExactSizeIterator<Item = (&str, u16)> {
        self.table.workers.iter().map(|worker| (worker.id.as_str(), worker.weight))
    }

    /// The worker that owns a key, `None` only if there are no workers.
    pub fn owner(&self, key: &[u8]) -> Option<&str> {
        self.table.owner(key).map(|id| id.as_str())
    }

    /// Returns the workers that hold a key, starting with the key's owner. The result has
    /// `replicas` workers, or all workers if the ring has fewer.
    pub fn owners(&self, key: &[u8], replicas: usize) -> Vec<&str> {
        self.table.owners(key, replicas).into_iter().map(|id| id.as_str()).collect()
    }
}

impl TryFrom<Description> for View {
    type Error = Malformed;

    fn try_from(description: Description) -> Result<Self, Malformed> {
        let table = description.table()?;
        let Description { group, epoch, replicas, .. } = description;
        Ok(Self { group, epoch, replicas, table })
    }
}
