//! The state machine for openraft: [applies](super::applying) entries, and writes and installs
//! snapshots.

use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::Arc;

use futures::{Stream, StreamExt};
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine, Snapshot};
use parking_lot::Mutex;
use roster_probes::{limit, may_stall};
use roster_registry::binary::OtherVersion;
use roster_world as world;

use super::applying::Applier;
use super::measures::{ApplyMeasures, SnapshotMeasures, Stopwatch};
use super::snapshot::{SnapshotFile, Spare};
use super::{DiskError, ensure_dir};
use crate::raft_types::{Entry, LogId, SnapshotMeta, StoredMembership, TypeConfig, alias};
use crate::version::{AppliedState, Observer, Published};

/// The niceness of the thread that writes snapshots: it gets about a tenth of a contended core.
const WRITING_NICE: i32 = 10;

/// The nice value of the threads that load a snapshot received from the leader. When such a thread
/// competes for a CPU core, it gets a quarter of the CPU time. Loading a snapshot has a higher
/// priority than writing one, because this node lags behind until the snapshot is loaded.
const INSTALLING_NICE: i32 = 5;

/// The maximum number of log entries that are applied as one batch. Readers see an entry only once
/// its whole batch is applied, so larger batches would add latency while saving little work.
const APPLY_BATCH_MAX: usize = 512;

type RaftSnapshot = alias::SnapshotOf<TypeConfig, SnapshotFile>;

/// A shared handle to this node's newest snapshot.
#[derive(Clone)]
pub struct SnapshotStore {
    dir: Arc<Path>,
    newest: Arc<Mutex<Option<SnapshotFile>>>,
    /// A handle to the previous snapshot file. The file may be reused for the next snapshot (see
    /// [`Spare`]). The reference count of the `Arc` shows whether the file is still being sent to
    /// another node.
    retired: Arc<Mutex<Option<Arc<File>>>>,
    measures: Arc<SnapshotMeasures>,
}

impl SnapshotStore {
    /// The newest snapshot.
    pub fn newest(&self) -> Option<SnapshotFile> {
        self.newest.lock().clone()
    }

    /// Returns measurements of the snapshots written and installed since the node started.
    pub fn measures(&self) -> &SnapshotMeasures {
        &self.measures
    }

    /// Writes a snapshot of `state`, unless an intact snapshot of this or a later
    /// state exists. Does not hold the lock on `newest` while writing.
    fn write(&self, state: &AppliedState) -> Result<SnapshotFile, DiskError> {
        match self.newest().filter(|newest| !newest.is_damaged()) {
            Some(newest) if newest.meta.last_log_id >= state.applied => Ok(newest),
            Some(_) | None => {
                let since = Stopwatch::start();
                let spare = Spare::take(&self.dir, self.retired.lock().take())?;
                let written = SnapshotFile::write_into(&self.dir, state, spare)?;
                self.measures.wrote(written.bytes, since);
                Ok(self.keep_newer(written))
            }
        }
    }

    /// Returns the size of the spare file in bytes. The spare file is an old snapshot file that
    /// will be reused for the next snapshot.
    pub fn spare_bytes(&self) -> u64 {
        Spare::bytes(&self.dir)
    }

    /// Frees disk space by deleting the spare file. The spare file is an old snapshot file that
    /// would be reused for the next snapshot.
    pub fn delete_spare(&self) -> Result<(), DiskError> {
        self.retired.lock().take();
        Spare::remove(&self.dir)
    }

    fn install(&self, received: SnapshotFile) -> Result<SnapshotFile, DiskError> {
        let installed = received.install(&self.dir)?;
        self.measures.installed_one();
        Ok(self.keep_newer(installed))
    }

    /// Records `snapshot` as this node's newest, unless the node already has a newer one. That
    /// happens if the leader's snapshot is installed while this node writes its own.
    fn keep_newer(&self, snapshot: SnapshotFile) -> SnapshotFile {
        let mut newest = self.newest.lock();
        if newest.as_ref().is_none_or(|n| n.meta.last_log_id <= snapshot.meta.last_log_id) {
            let before = newest.replace(snapshot.clone());
            *self.retired.lock() = before.map(|before| before.file);
        }
        snapshot
    }
}

/// The replicated state machine that openraft applies entries to.
pub struct StateMachine {
    applier: Applier,
    snapshots: SnapshotStore,
    /// The background job that loads the most recently installed snapshot and publishes its state.
    loading: Option<world::Outcome<Result<(), DiskError>>>,
}

impl StateMachine {
    /// Loads the newest snapshot in `dir`. Creates the directory if it does not exist. openraft
    /// later replays the log entries that follow the snapshot.
    pub fn open(dir: &Path, observer: Arc<dyn Observer>) -> Result<Self, DiskError> {
        ensure_dir(dir)?;
        let newest = SnapshotFile::open_newest(dir, |loaded| observer.loading(loaded))?;
        Ok(Self::begin(dir, observer, newest))
    }

    /// Creates the state machine from an already loaded snapshot, which must be the newest one in
    /// the directory.
    pub(super) fn begin(
        dir: &Path,
        observer: Arc<dyn Observer>,
        newest: Option<(SnapshotFile, AppliedState)>,
    ) -> Self {
        let published = Published::default();
        let newest = newest.map(|(snapshot, state)| {
            published.store(state);
            snapshot
        });
        let snapshots = SnapshotStore {
            dir: dir.into(),
            newest: Arc::new(Mutex::new(newest)),
            retired: Arc::new(Mutex::new(Spare::left_behind(dir))),
            measures: Arc::default(),
        };
        let applier = Applier { published, observer, measures: Arc::default() };
        Self { applier, snapshots, loading: None }
    }

    pub fn published(&self) -> Published {
        self.applier.published.clone()
    }

    pub fn snapshots(&self) -> SnapshotStore {
        self.snapshots.clone()
    }

    /// Returns the metrics that are recorded while log entries are applied.
    pub fn applying(&self) -> Arc<ApplyMeasures> {
        self.applier.measures.clone()
    }

    /// Waits until the last snapshot received from the leader is loaded and visible to readers.
    async fn wait_until_loaded(&mut self) -> io::Result<()> {
        let Some(loading) = &mut self.loading else { return Ok(()) };
        let loaded = loading.await;
        self.loading = None;
        Ok(loaded??)
    }

    /// See [`Applier::replay`].
    pub(super) fn replay(&self, entries: Vec<Entry>) -> Result<AppliedState, OtherVersion> {
        self.applier.replay(entries)
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotFile;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        self.wait_until_loaded().await?;
        let state = self.applier.published.state();
        Ok((state.applied, state.membership.clone()))
    }

    async fn apply<S>(&mut self, entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + Send,
    {
        self.wait_until_loaded().await?;
        let mut batches = entries.ready_chunks(limit!(APPLY_BATCH_MAX));
        while let Some(batch) = batches.next().await {
            may_stall!("the state machine stalled");
            self.applier.apply(batch).await?;
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        SnapshotBuilder {
            state: Some(self.wait_until_loaded().await.map(|()| self.applier.published.state())),
            snapshots: self.snapshots(),
            observer: self.applier.observer.clone(),
        }
    }

    /// Installs a snapshot from the leader. Returns once the file is durable, which is all that the
    /// leader needs to count this node towards a majority. Loading the state takes seconds more and
    /// runs in the background; later calls that need the state wait for it.
    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotFile,
    ) -> io::Result<()> {
        if *meta != snapshot.meta {
            return Err(io::Error::other(format!(
                "the received snapshot has unexpected metadata: {}",
                snapshot.meta
            )));
        }
        self.wait_until_loaded().await?;
        let snapshots = self.snapshots();
        let installed = world::blocking(move || snapshots.install(snapshot)).await??;
        let Applier { published, observer, .. } = self.applier.clone();
        self.loading = Some(world::thread("snapshot", INSTALLING_NICE, async move {
            may_stall!("loading a received snapshot stalled");
            let state = installed.read().inspect_err(|error| {
                if let DiskError::OtherVersion(snapshot) = error {
                    observer.cannot_read(snapshot);
                }
            })?;
            let version = state.version.clone();
            let before = published.swap(state);
            observer.replaced(&version);
            // Freeing the old state, which may have a million records, takes a while. Do it on
            // another thread.
            drop(world::blocking(move || drop(before)));
            Ok(())
        })?);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<RaftSnapshot>> {
        Ok(self.snapshots.newest().map(snapshot))
    }
}

/// Writes one snapshot of an immutable version of the state, while the state machine continues to
/// apply entries. Can be used only once.
pub struct SnapshotBuilder {
    /// The state to write. It is moved to the thread that writes the snapshot, and is dropped
    /// there. Dropping the last reference can be slow, because it may free a million records.
    state: Option<io::Result<Arc<AppliedState>>>,
    snapshots: SnapshotStore,
    observer: Arc<dyn Observer>,
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    type SnapshotData = SnapshotFile;

    async fn build_snapshot(&mut self) -> io::Result<RaftSnapshot> {
        let state = self.state.take();
        let state =
            state.ok_or_else(|| io::Error::other("this snapshot was already written"))??;
        let snapshots = self.snapshots.clone();
        let observer = self.observer.clone();
        let writing = world::thread("snapshot", WRITING_NICE, async move {
            observer.before_snapshot(state.version.revision()).await;
            may_stall!("writing a snapshot stalled");
            snapshots.write(&state)
        })?;
        Ok(snapshot(writing.await??))
    }
}

fn snapshot(snapshot: SnapshotFile) -> RaftSnapshot {
    Snapshot { meta: snapshot.meta.clone(), snapshot }
}
