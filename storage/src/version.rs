//! The applied state and how readers access it: the state machine publishes a [`Version`] after
//! each batch of entries.

use std::collections::BTreeMap;
use std::sync::Arc;

use arc_swap::ArcSwap;
use futures::future::BoxFuture;

use crate::raft_types::{LogId, PeerNode, SnapshotMeta, StoredMembership};
use roster_registry::binary::OtherVersion;
use roster_registry::catalog::Catalog;
use roster_registry::events::Change;
use roster_registry::names::{NodeId, Revision};
use roster_registry::version::Version;

/// A version of the state, together with its Raft metadata. This is the content of a snapshot.
#[derive(Clone, Debug, Default)]
pub struct AppliedState {
    pub version: Arc<Version>,
    /// The last applied log entry, which may be a command, a membership change or a blank entry.
    pub applied: Option<LogId>,
    pub membership: StoredMembership,
}

impl AppliedState {
    pub(crate) fn new(
        catalog: Catalog,
        applied: Option<LogId>,
        membership: StoredMembership,
    ) -> Self {
        let revision = Revision(applied.map_or(0, |id| id.index));
        Self { version: Arc::new(Version::new(catalog, revision)), applied, membership }
    }

    /// Returns the initial state of a new cluster, in which all `members` are voters.
    ///
    /// A cluster's Raft log does not start at index 0, but after the catalog's `began_after`
    /// revision. The applied index is therefore set to that revision.
    pub fn of_new_cluster(mut catalog: Catalog, members: BTreeMap<NodeId, PeerNode>) -> Self {
        catalog.set_voters(members.len() as u32);
        let applied = Some(LogId::new_term_index(0, catalog.clock().began_after.0));
        Self::new(catalog, applied, StoredMembership::new(applied, members.into()))
    }

    /// Returns the metadata of a snapshot of this state.
    pub(crate) fn snapshot_meta(&self) -> SnapshotMeta {
        SnapshotMeta { last_log_id: self.applied, last_membership: self.membership.clone() }
    }
}

/// A shared handle to the latest [`Version`] of the state. All clones see each new version.
#[derive(Clone, Debug, Default)]
pub struct Published(Arc<ArcSwap<AppliedState>>);

impl Published {
    /// Returns the latest version. Holding it does not block writers.
    pub fn load(&self) -> Arc<Version> {
        self.0.load().version.clone()
    }

    /// Reads from the latest version. Cheaper than [`Self::load`], since it does not update the
    /// reference count.
    pub fn peek<T>(&self, read: impl FnOnce(&Version) -> T) -> T {
        read(&self.0.load().version)
    }

    /// Returns the latest version together with its log id and membership.
    pub fn state(&self) -> Arc<AppliedState> {
        self.0.load_full()
    }

    pub(crate) fn store(&self, state: AppliedState) {
        self.0.store(Arc::new(state));
    }

    /// Replaces the state and returns the previous one. Dropping the result may take a while,
    /// since it may be the last reference to a million records.
    pub(crate) fn swap(&self, state: AppliedState) -> Arc<AppliedState> {
        self.0.swap(Arc::new(state))
    }
}

/// The progress of loading a snapshot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LoadProgress {
    /// The number of records loaded so far.
    pub records: u64,
    /// The total number of records in the snapshot.
    pub of: u64,
}

/// A listener that the state machine notifies of changes, after it has published the new version
/// and before the clients get their responses. The calls block the state machine, so they must be
/// quick.
pub trait Observer: Send + Sync + 'static {
    fn applied(&self, version: &Arc<Version>, changes: &[Arc<Change>]);

    /// Called when a leader's snapshot has replaced the state. The changes between the old and the
    /// new state are unknown.
    fn replaced(&self, version: &Arc<Version>);

    /// Called when a log entry or a snapshot from the leader cannot be read because another version
    /// of Roster wrote it. Raft stops with an error right after this call.
    fn cannot_read(&self, data: &OtherVersion) {
        let _ = data;
    }

    /// Reports progress while a starting node loads its snapshot. All calls come from one thread.
    fn loading(&self, loaded: LoadProgress) {
        let _ = loaded;
    }

    /// Called before a snapshot is written. The returned future must persist everything that the
    /// observer has derived from the log entries up to the revision `upto`, such as the event
    /// history. This is necessary because a restarted node replays only the entries after the
    /// snapshot.
    fn before_snapshot(&self, upto: Revision) -> BoxFuture<'_, ()> {
        let _ = upto;
        Box::pin(async {})
    }
}

/// Ignores all changes, for tests and tools that only need the state.
impl Observer for () {
    fn applied(&self, _: &Arc<Version>, _: &[Arc<Change>]) {}

    fn replaced(&self, _: &Arc<Version>) {}
}
