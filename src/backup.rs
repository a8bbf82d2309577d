//! `roster backup`: writes backups into a directory, deletes old backups, and verifies backup
//! files.

use std::fs::{self, File};
use std::io::{Seek, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use roster_cli::connect::connection::{Connection, ConnectionOptions};
use roster_cli::connect::nodes::{client_without_retries, find_followers};
use roster_cli::show::escape::escaped;
use roster_cli::show::output::{CommandError, note, print};
use roster_client::Revision;
use roster_server::node::backup::read_stopped_node;
use roster_storage::disk::{self, BackupError, Summary, fsync_dir, write_backup};
use tempfile::NamedTempFile;

/// Prefix and suffix of a backup's file name. The time and the revision go between them.
const PREFIX: &str = "roster-";
const SUFFIX: &str = ".backup";

/// File name suffix of a backup that is still being written.
const UNFINISHED: &str = ".unfinished";

/// If an unfinished backup file has not been modified for this long, it is assumed to be left over
/// from an interrupted backup.
const ABANDONED_AFTER: Duration = Duration::from_secs(3_600);

#[derive(Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
#[command(after_help = "Example: roster backup /var/backups/roster --keep 48")]
pub(super) struct Backup {
    #[command(subcommand)]
    what: Option<BackupCommand>,
    #[command(flatten)]
    create: Create,
}

#[derive(Debug, clap::Subcommand)]
enum BackupCommand {
    /// Verify that a backup file can be restored, and show when it was taken and what it contains.
    /// Nothing is modified
    #[command(
        after_help = "Example: roster backup check roster-20261222T020000Z-1797904800.backup"
    )]
    Check {
        /// Backup file
        #[arg(value_name = "FILE")]
        file: PathBuf,
    },
}

#[derive(Debug, clap::Args)]
struct Create {
    /// Directory in which to create the backup file, named roster-TIME-REVISION.backup. Use a
    /// separate directory for each cluster. The directory is created if it is missing, but its
    /// parent must exist
    #[arg(value_name = "DIR", required = true)]
    dir: Option<PathBuf>,
    /// Number of this cluster's backups to keep in the directory, including the new one; older
    /// backups, and files of abandoned attempts, are deleted. A recreated or restored cluster counts as a different cluster [default:
    /// all]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    keep: Option<u32>,
    /// Make the backup from this data directory, which must belong to a stopped node, instead of
    /// from a running cluster. Run the command as the directory's owner
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// With --data-dir, leave out the log entry at this revision and all later entries. Use this to
    /// recover if applying that entry makes the nodes stop
    #[arg(long, value_name = "REVISION", requires = "data_dir")]
    before: Option<u64>,
    #[command(flatten)]
    connection: ConnectionOptions,
}

impl Backup {
    pub async fn run(self) -> Result<(), CommandError> {
        match self.what {
            Some(BackupCommand::Check { file }) => {
                let version = disk::Backup::open(&file).and_then(|backup| backup.read());
                print(&describe(Summary::of(&version.map_err(unusable)?)))
            }
            None => self.create.run().await,
        }
    }
}

impl Create {
    async fn run(self) -> Result<(), CommandError> {
        // The fallback is never used: clap requires the directory unless there is a subcommand.
        let dir = self.dir.as_deref().unwrap_or(Path::new("."));
        if !dir.exists() {
            create_dir(dir)?;
        }
        let mut file = tempfile::Builder::new()
            .prefix(PREFIX)
            .suffix(UNFINISHED)
            .tempfile_in(dir)
            .map_err(|e| format!("cannot write to {}: {e}", dir.display()))?;
        match &self.data_dir {
            Some(data_dir) => {
                let version = read_stopped_node(data_dir, self.before.map(Revision))
                    .map_err(CommandError::failed)?;
                write_backup(file.as_file(), &version).map_err(|e| problem(file.path(), &e))?;
            }
            None => fetch(&self.connection.connection()?, file.as_file_mut()).await?,
        }
        file.as_file().sync_all().map_err(|e| problem(file.path(), &e))?;
        let summary = disk::Backup::verify(file.path()).map_err(unusable)?;
        let name = file_name(summary);
        let path = dir.join(&name);
        persist(file, &path)?;
        print(&format!("{}\n{}", escaped(&path.display().to_string()), describe(summary)))?;
        match self.keep {
            Some(keep) => delete_older(dir, &name, summary.began_after, keep as usize),
            None => Ok(()),
        }
    }
}

/// Downloads a backup, preferring followers over the leader. Tries the `--endpoint` addresses last,
/// in case the addresses that the nodes advertise are unreachable from this machine.
async fn fetch(connection: &Connection, file: &mut File) -> Result<(), CommandError> {
    let mut nodes = find_followers(connection).await?.nodes();
    nodes.extend(connection.nodes());
    let mut last_error = None;
    for node in nodes {
        match fetch_from(&connection.at(node.clone()), file).await {
            Err(CommandError::Client(error)) if error.is_retryable() => {
                note(&format!("cannot download a backup from {}: {error}", escaped(&node)));
                last_error = Some(error);
            }
            done => return done,
        }
    }
    last_error.map_or(Ok(()), |error| Err(error.into()))
}

async fn fetch_from(node: &Connection, file: &mut File) -> Result<(), CommandError> {
    let mut chunks = client_without_retries(node)?.download("/v1/backup".into()).await?;
    let unwritable = |e| format!("cannot write the backup: {e}");
    file.set_len(0).and_then(|()| file.rewind()).map_err(unwritable)?;
    while let Some(chunk) = chunks.next().await? {
        file.write_all(&chunk).map_err(unwritable)?;
    }
    Ok(())
}

/// Creates a directory that only its owner can access, and fsyncs the parent directory. A missing
/// parent is an error and is not created, because it may indicate that a volume is not mounted.
fn create_dir(dir: &Path) -> Result<(), CommandError> {
    let created = fs::DirBuilder::new().mode(0o700).create(dir);
    created.map_err(|e| format!("cannot create {}: {e}", dir.display()))?;
    Ok(fsync_dir(&dir.join("..")).map_err(|e| e.to_string())?)
}

/// Renames a complete file to its final name, and fsyncs the directory.
fn persist(file: NamedTempFile, path: &Path) -> Result<(), CommandError> {
    file.persist(path).map_err(|e| problem(path, &e.error))?;
    let dir = path.parent().unwrap_or(Path::new("."));
    Ok(fsync_dir(dir).map_err(|e| e.to_string())?)
}

fn problem(path: &Path, e: &std::io::Error) -> String {
    format!("cannot write {}: {e}", path.display())
}

fn unusable(e: BackupError) -> CommandError {
    CommandError::Failed(e.to_string())
}

/// Returns the file name for a backup taken now. File names sort chronologically.
fn file_name(summary: Summary) -> String {
    let time = humantime::format_rfc3339_seconds(SystemTime::now()).to_string();
    format!("{PREFIX}{}-{}{SUFFIX}", time.replace(['-', ':'], ""), summary.revision)
}

/// Returns whether a file name has the form that [`file_name`] gives to backups. `--keep` deletes
/// only such files.
fn is_backup(name: &str) -> bool {
    let middle = name.strip_prefix(PREFIX).and_then(|rest| rest.strip_suffix(SUFFIX));
    let parts = middle.and_then(|middle| middle.split_once("Z-")).and_then(|(time, revision)| {
        let (date, time) = time.split_once('T')?;
        Some([date, time, revision])
    });
    let is_number = |text: &str| !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit());
    parts.is_some_and(|parts| parts.into_iter().all(is_number))
}

/// Deletes the oldest backups in `dir` until only `keep` backups remain. That count includes the
/// backup that was just written, whose file name is `new`. Also deletes unfinished files left by
/// interrupted backups.
///
/// Two kinds of backups are neither counted nor deleted:
///
/// - Backups whose file names have a later time than the new backup, perhaps because of a wrong
///   clock.
/// - Backups that are unreadable or come from another cluster. A backup comes from another cluster
///   if its `began_after` revision differs from this cluster's. If a cluster lost its data and was
///   recreated, the old cluster's backups are the only remaining copy of that data.
fn delete_older(
    dir: &Path,
    new: &str,
    began_after: Revision,
    keep: usize,
) -> Result<(), CommandError> {
    let is_from_this_cluster = |name: &String| {
        disk::Backup::summary_of(&dir.join(name)).is_ok_and(|of| of.began_after == began_after)
    };
    let delete = || {
        let mut backups = Vec::new();
        for entry in fs::read_dir(dir)? {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            if is_backup(&name) && name.as_str() <= new {
                backups.push(name);
            } else if name.starts_with(PREFIX) && name.ends_with(UNFINISHED) {
                let changed = entry.metadata()?.modified()?;
                if changed.elapsed().is_ok_and(|since| since > ABANDONED_AFTER) {
                    fs::remove_file(entry.path())?;
                }
            }
        }
        let (mut backups, others): (Vec<_>, Vec<_>) =
            backups.into_iter().partition(is_from_this_cluster);
        if let Some(newest) = others.iter().max() {
            note(&format!(
                "--keep does not delete backups that are unreadable or from another cluster. Found \
                 {} of these; the newest is {newest}. If this cluster has lost its data, restore it \
                 from one of these backups. Otherwise, delete them when you no longer need them",
                others.len()
            ));
        }
        backups.sort_unstable();
        let older = backups.len().saturating_sub(keep);
        for name in &backups[..older] {
            fs::remove_file(dir.join(name))?;
            note(&format!("deleted the older backup {name}"));
        }
        Ok(())
    };
    let deleted: std::io::Result<()> = delete();
    let problem = |e| format!("cannot delete older backups in {}: {e}", dir.display());
    Ok(deleted.map_err(problem)?)
}

fn describe(summary: Summary) -> String {
    let Summary { revision, changed_at_ms, apps, instances, shard_sets, tokens, keys, .. } =
        summary;
    let changed_at = UNIX_EPOCH + Duration::from_millis(changed_at_ms);
    let last_change = match changed_at_ms {
        0 => "never changed".to_owned(),
        _ => format!("last change {}", humantime::format_rfc3339_seconds(changed_at)),
    };
    format!(
        "revision {revision}, {last_change}\n\
         {apps} apps, {instances} instances, {shard_sets} shard sets, {tokens} tokens, {keys} keys"
    )
}

#[cfg(test)]
mod tests {
    use roster_registry::version::Version;

    use super::*;

    /// Writes a test backup whose `began_after` revision, which identifies the cluster, is 0.
    fn write(path: &Path) {
        write_backup(File::create(path).expect("a file"), &Version::default()).expect("written");
    }

    #[test]
    fn only_own_backups_are_deleted_the_oldest_first() {
        let dir = tempfile::tempdir().expect("a directory");
        let retained = ["roster-notes.backup", "roster-20261224T020000Z-9.backup", "roster.toml"];
        let old = ["roster-20261222T020000Z-7.backup", "roster-20261223T020000Z-8.backup"];
        for name in retained.iter().chain(&old) {
            write(&dir.path().join(name));
        }
        delete_older(dir.path(), retained[1], Revision(0), 1).expect("deleted");
        let left = fs::read_dir(dir.path()).expect("readable");
        let mut left: Vec<_> = left.map(|entry| entry.expect("an entry").file_name()).collect();
        left.sort();
        assert_eq!(
            left,
            ["roster-20261224T020000Z-9.backup", "roster-notes.backup", "roster.toml"]
        );
    }

    #[test]
    fn a_backup_whose_cluster_cannot_be_read_is_not_deleted() {
        let dir = tempfile::tempdir().expect("a directory");
        let [old, new] = [21, 22].map(|day| format!("roster-202612{day}T020000Z-7.backup"));
        fs::write(dir.path().join(&old), "of a newer version").expect("written");
        write(&dir.path().join(&new));
        delete_older(dir.path(), &new, Revision(0), 1).expect("deleted");
        assert!(dir.path().join(old).exists());
    }

    #[test]
    fn backups_with_later_names_are_neither_counted_nor_deleted() {
        let dir = tempfile::tempdir().expect("a directory");
        let names = [21, 22, 23, 24, 25].map(|day| format!("roster-202612{day}T020000Z-7.backup"));
        for name in &names {
            write(&dir.path().join(name));
        }
        delete_older(dir.path(), &names[2], Revision(0), 2).expect("deleted");
        let exists = names.map(|name| dir.path().join(name).exists());
        assert_eq!(exists, [false, true, true, true, true]);
    }
}
