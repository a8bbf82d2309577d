//! openraft's own test suite for storage implementations.

use std::sync::Arc;

use openraft::StorageError;
use openraft::testing::log::{StoreBuilder, Suite};
use roster_storage::disk::{LogOptions, LogStore, StateMachine};
use roster_storage::raft_types::TypeConfig;
use roster_storage::volume::FileSystem;
use tempfile::TempDir;

struct Stores;

impl StoreBuilder<TypeConfig, LogStore, StateMachine, TempDir> for Stores {
    async fn build(&self) -> Result<(TempDir, LogStore, StateMachine), StorageError<TypeConfig>> {
        let dir = tempfile::tempdir().expect("a directory");
        let (log, repairs) =
            LogStore::open(&FileSystem, &dir.path().join("log"), LogOptions::default())
                .expect("a log");
        assert!(repairs.is_empty());
        let snapshots = dir.path().join("snapshots");
        let machine = StateMachine::open(&snapshots, Arc::new(())).expect("a state machine");
        Ok((dir, log, machine))
    }
}

#[tokio::test]
async fn the_stores_pass_the_suite_of_openraft() {
    Suite::test_all(Stores).await.expect("the suite passes");
}
