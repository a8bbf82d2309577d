//! Backup and restore. For a backup, this module reads the state of a stopped node. With
//! `--restore`, the node with the lowest id creates a new cluster from a backup.
//!
//! `--restore` may stay set after the restore, so that a service manager can restart the node with
//! the same settings. A node ignores the flag if its data directory was created from the given
//! backup. If the directory holds any other data, the node refuses to start rather than silently
//! skip the restore.

use std::path::Path;

use roster_registry::catalog::{Catalog, Restore};
use roster_registry::names::Revision;
use roster_registry::version::Version;
use roster_storage::disk::{self, Backup, BackupError, DiskError};

use crate::config::{Config, ConfigError};
use crate::disk::identity::{DataDir, Identity, IdentityError};
use crate::disk::owner::require_owner;
use crate::node::start_error::StartError;
use crate::runtime::process::make_files_private;

/// Opens and verifies the backup from which this node will create a cluster. Returns `None` if this
/// node will not create a cluster from a backup. Writes nothing.
pub fn read(config: &Config) -> Result<Option<Backup>, StartError> {
    let identity = Identity::read_unlocked(&config.data_dir).and_then(Result::ok);
    let has_begun = identity.as_ref().is_some_and(|identity| identity.log_begun);
    let is_rejoining = identity.as_ref().is_some_and(|identity| identity.returns_to.is_some());
    let cluster = identity.and_then(|identity| identity.cluster);
    let dir = config.data_dir.display();
    match (&config.restore, cluster) {
        (None, Some(cluster)) if cluster.made_here && !has_begun => match cluster.restore {
            None => Ok(None),
            Some(file) => Err(rejected(format!(
                "this node was creating a cluster from {} when it stopped; start it with the same \
                 --restore again, or delete the contents of {dir}",
                file.display()
            ))),
        },
        (Some(_), _) if config.cluster.lowest() != Some(config.node_id) => Ok(None),
        // This node joins an existing cluster, so `--restore` is left over from an earlier restore.
        (Some(_), _) if is_rejoining => Ok(None),
        (Some(_), None) if config.replace_disk || !config.join.is_empty() => Ok(None),
        (Some(file), Some(cluster)) if cluster.restore.as_ref() != Some(file) => {
            Err(rejected(format!(
                "{dir} holds the data of cluster {}, and a backup can be restored only into empty directories. \
                 Move the data directories of all nodes away, or start this node without --restore",
                cluster.id
            )))
        }
        (Some(file), Some(_)) if has_begun => {
            let file = file.display();
            tracing::info!(
                "--restore {file} has no effect: {dir} already holds the data of a cluster"
            );
            Ok(None)
        }
        (Some(file), _) => Backup::open(file).map(Some).map_err(|e| unusable(&e, e.to_string())),
        (None, _) => Ok(None),
    }
}

fn rejected(problem: String) -> StartError {
    StartError::Config(ConfigError { setting: "--restore".into(), problem })
}

/// Converts a backup error to a startup error. The error is permanent if the backup is damaged or
/// was written by an incompatible version. A failure to open the backup may be temporary.
fn unusable(cause: &BackupError, problem: String) -> StartError {
    match cause {
        BackupError::Damaged { .. } | BackupError::Unreadable(DiskError::OtherVersion(_)) => {
            rejected(problem)
        }
        BackupError::Unreadable(_) => {
            StartError::File(ConfigError { setting: "--restore".into(), problem })
        }
    }
}

/// Reads the state from a stopped node's data directory. Applies all log entries, or, if `before`
/// is given, only the entries below that revision. The result can include entries at the end of the
/// log that were never committed.
///
/// # Errors
/// Fails if the node is running, or if the directory belongs to another user, has no data, contains
/// a symbolic link or is damaged.
pub fn read_stopped_node(dir: &Path, before: Option<Revision>) -> Result<Version, StartError> {
    make_files_private();
    require_owner(dir)?;
    let writer = match Identity::read_unlocked(dir) {
        Some(Ok(identity)) if identity.log_begun => identity.written_by,
        // Ignore a damaged identity file: the state does not depend on it, and this may be the last
        // surviving disk.
        Some(Err(IdentityError::Damaged { .. })) if dir.join(disk::LOG_DIR).exists() => None,
        Some(Err(other)) => return Err(other.into()),
        Some(Ok(_)) | None => {
            let problem = format!("{} does not contain any node data", dir.display());
            return Err(ConfigError { setting: "--data-dir".into(), problem }.into());
        }
    };
    let _locked = DataDir::open(dir)?;
    disk::read_stopped_node(dir, before).map_err(|error| match error {
        DiskError::OtherVersion(data) => StartError::OtherVersion(data.written_by(writer)),
        other => StartError::Disk(other),
    })
}

/// Builds the initial state of a new cluster from a backup, and logs what was restored.
pub fn restore_catalog(backup: &Backup, restore: Restore) -> Result<Catalog, StartError> {
    let catalog = backup.restore(restore).map_err(|e| {
        unusable(&e, format!("{e}. Empty the data directories of all nodes before you try again"))
    })?;
    let apps = catalog.app_count();
    let instances = catalog.instance_count();
    tracing::info!(apps, instances, "restored the backup");
    if let Some(grace_ms) = catalog.grace_left_ms() {
        tracing::info!(
            "no lock, election or shard will be granted for {} s, so that their holders in the \
             old cluster can stop first (--restore-grace)",
            grace_ms.div_ceil(1_000)
        );
    }
    let tokens: Vec<_> = catalog.access().tokens.keys().map(ToString::to_string).collect();
    if !tokens.is_empty() {
        tracing::warn!(
            "the access tokens in the backup are valid again, even if they were revoked after it \
             was made: {}",
            tokens.join(", ")
        );
    }
    Ok(catalog)
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use tempfile::TempDir;

    use super::*;
    use crate::config::Settings;
    use crate::disk::identity::ClusterIdentity;

    /// Returns the directory of a node that was creating a cluster when it stopped.
    fn interrupted(restore: Option<&str>) -> TempDir {
        let dir = tempfile::tempdir().expect("a directory");
        let data = DataDir::open(dir.path()).expect("opens");
        let mut identity = data.identity(1).expect("is made");
        identity.cluster = Some(ClusterIdentity {
            id: "c".into(),
            member: Default::default(),
            made_from: "1=a:1".parse().expect("a list"),
            restore: restore.map(PathBuf::from),
            made_here: true,
            joined_at: 0,
        });
        data.save(&identity).expect("saved");
        dir
    }

    fn settings(dir: &TempDir, restore: Option<&str>) -> Settings {
        Settings {
            node_id: Some(1),
            data_dir: Some(dir.path().into()),
            cluster: Some("1=a:1".into()),
            restore: restore.map(PathBuf::from),
            ..Settings::default()
        }
    }

    fn read_with(dir: &TempDir, restore: Option<&str>) -> Result<bool, String> {
        let config = settings(dir, restore).resolve().expect("complete");
        read(&config).map(|backup| backup.is_some()).map_err(|e| e.to_string())
    }

    #[test]
    fn an_interrupted_restore_continues_only_with_the_same_backup() {
        let dir = interrupted(Some("/missing"));
        for (restore, reason) in [
            (None, "start it with the same --restore again"),
            (Some("/other"), "only into empty directories"),
            (Some("/missing"), "cannot open /missing"),
        ] {
            let rejected = read_with(&dir, restore).expect_err("it is rejected");
            assert!(rejected.contains(reason), "{rejected}");
        }
    }

    #[test]
    fn a_node_that_lost_its_disk_after_a_restore_does_not_read_the_backup_again() {
        let dir = tempfile::tempdir().expect("a directory");
        let mut settings = settings(&dir, Some("/missing"));
        settings.replace_disk = Some(true);
        let read = read(&settings.resolve().expect("complete"));
        assert!(read.expect("it ignores --restore").is_none());
    }

    #[test]
    fn an_interrupted_creation_of_an_empty_cluster_continues_without_a_backup() {
        let dir = interrupted(None);
        assert_eq!(read_with(&dir, None), Ok(false));
        let rejected = read_with(&dir, Some("/other")).expect_err("it is rejected");
        assert!(rejected.contains("only into empty directories"), "{rejected}");
    }
}
