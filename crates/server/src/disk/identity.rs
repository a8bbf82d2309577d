//! The node's identity, which is stored in `identity.json` in the data directory. This file is
//! written and fsynced before anything else. It binds the directory to a node id and a disk id.
//! Once the cluster has been created, the file also contains the cluster id.
//!
//! These ids let a node detect that its disk was wiped, or that its data directory belongs to
//! another node or cluster (invariant S14).
//!
//! Three fields of the file are the same in every version: `checksum`, `format` and `written_by`.

use std::ffi::OsStr;
use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, Read};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use roster_registry::binary::{Binary, OtherVersion};
use roster_registry::names::NodeId;
use roster_storage::disk::{LOG_DIR, SNAPSHOTS_DIR};
use roster_storage::raft_types::PeerNode;
use roster_util::atomic_file::{self, Durability, TEMPORARY_SUFFIX};
use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use twox_hash::XxHash64;

use crate::config::ClusterList;

const FILE: &str = "identity.json";
const LOCK: &str = "lock";
const CHECKSUM: &str = "checksum";
const WRITTEN_BY: &str = "written_by";

/// The format version of the data directory. A binary that finds a different format leaves the
/// directory untouched.
const FORMAT: u32 = 1;

/// Name of the directory for the event history, within the data directory.
pub const HISTORY_DIR: &str = "history";

/// Name of the subdirectory to which the node moves its data when it finds the data damaged or
/// outdated. Only the most recently moved data is retained.
pub const SET_ASIDE_DIR: &str = "set-aside";

/// The subdirectories of the data directory that hold the data currently in use.
const DISK_DIRS: [&str; 3] = [LOG_DIR, SNAPSHOTS_DIR, HISTORY_DIR];

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    format: u32,
    /// The newest Roster version that has run with this directory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub written_by: Option<Binary>,
    pub node_id: NodeId,
    /// Random id, created with the directory. Distinguishes this disk from others used under the same
    /// node id.
    pub disk_id: String,
    /// The cluster that this disk belongs to; `None` until the node has created or joined one.
    pub cluster: Option<ClusterIdentity>,
    /// Whether the Raft log has been created. The flag is set after the first log file is durable,
    /// but before any vote or entry is written. If the flag is set and the log is missing, the data
    /// directory is considered damaged rather than new.
    pub log_begun: bool,
    /// The longest leader lease that this node may have granted recently, in milliseconds. After a
    /// restart, the node waits this long before it votes, so that it cannot break such a lease.
    pub lease_ms: u64,
    /// A saved copy of the cluster's member list. If the replicated state turns out to be damaged
    /// or outdated, the node contacts these members to find the leader.
    ///
    /// The copy is updated when the replicated state lists a member that the node did not know
    /// before.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub later_members: Option<ClusterList>,
    /// The reason why this disk must no longer be used. It is set when the node finds that the data
    /// on the disk is damaged or outdated. See invariant S18.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unfit: Option<String>,
    /// The cluster to rejoin. Set if the node found its data damaged or outdated, moved the data
    /// out of the way, and started again as if it had a new, empty disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub returns_to: Option<FormerCluster>,
}

/// The cluster that a node rejoins after it has moved its damaged or outdated data aside.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FormerCluster {
    pub id: String,
    pub members: ClusterList,
    /// The time at which the node moved its damaged or outdated data aside, in milliseconds since
    /// 1970. The `problem` field describes what was wrong with the data.
    #[serde(default)]
    pub left_at_ms: u64,
    #[serde(default)]
    pub problem: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterIdentity {
    pub id: String,
    /// This node's entry in the Raft membership. The addresses in this entry never change as long
    /// as the node uses the same disk.
    pub member: PeerNode,
    /// The cluster's nodes at the time when this node created or joined the cluster. This is the
    /// `--cluster` list. If the node was started with `--join`, it is the member list that a
    /// running node reported.
    pub made_from: ClusterList,
    /// Value of `--restore` when this node created or joined the cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restore: Option<PathBuf>,
    /// True if this node created the cluster and still has the same disk. Only such a node may
    /// write the cluster's initial state. A node whose disk was replaced must not write the initial
    /// state again, because the cluster already has log entries.
    pub made_here: bool,
    /// The log index of a Raft membership entry that lists this node with its current disk id. It
    /// is 0 for the cluster's initial nodes.
    ///
    /// If a later membership entry omits this node, the node has been removed from the cluster.
    /// Earlier entries that omit the node do not count as a removal.
    pub joined_at: u64,
}

impl Identity {
    fn of_new_disk(node_id: NodeId) -> io::Result<Self> {
        Ok(Self {
            format: FORMAT,
            written_by: Some(Binary::this()),
            node_id,
            disk_id: random_id()?,
            cluster: None,
            log_begun: false,
            lease_ms: 0,
            later_members: None,
            unfit: None,
            returns_to: None,
        })
    }

    /// Reads the identity of a directory that another process may be using. Returns `None` if the
    /// file cannot be opened or is a symbolic link.
    pub fn read_unlocked(dir: &Path) -> Option<Result<Self, IdentityError>> {
        let path = dir.join(FILE);
        let flags = (OFlags::NOFOLLOW | OFlags::NONBLOCK).bits();
        let mut file = File::options().read(true).custom_flags(flags as i32).open(&path).ok()?;
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes).ok()?;
        Some(Self::parse(&path, &bytes))
    }

    fn parse(path: &Path, bytes: &[u8]) -> Result<Self, IdentityError> {
        let path = path.display().to_string();
        let damaged = |problem: String| IdentityError::Damaged { path: path.clone(), problem };
        let mut fields: Map<_, _> =
            serde_json::from_slice(bytes).map_err(|e| damaged(e.to_string()))?;
        let stored = fields.remove(CHECKSUM);
        let is_intact = stored == Some(checksum(&fields));
        // Builds from before the first release wrote neither of the two fields.
        if !is_intact && (stored.is_some() || fields.contains_key(WRITTEN_BY)) {
            return Err(damaged("it has the wrong checksum".into()));
        }
        let fields = Value::Object(fields);
        let identity = match &fields["format"] {
            format if *format == FORMAT => Self::deserialize(&fields).map_err(|e| e.to_string()),
            format => Err(format!("unsupported format version {format} (expected {FORMAT})")),
        };
        match identity {
            Err(why) if is_intact => {
                let writer = Binary::deserialize(&fields[WRITTEN_BY]).ok();
                Err(OtherVersion::new(&path, why).written_by(writer).into())
            }
            other => other.map_err(damaged),
        }
    }

    fn to_bytes(&self) -> serde_json::Result<Vec<u8>> {
        let mut fields: Map<_, _> = serde_json::from_value(serde_json::to_value(self)?)?;
        fields.insert(CHECKSUM.into(), checksum(&fields));
        serde_json::to_vec_pretty(&fields)
    }

    /// Returns the cluster id, or an empty string before the cluster is created.
    pub fn cluster_id(&self) -> &str {
        self.cluster.as_ref().map_or("", |cluster| &cluster.id)
    }
}

/// Returns the XXH64 hash of the fields, in hexadecimal. The hash is computed over compact JSON
/// with sorted keys.
fn checksum(fields: &Map<String, Value>) -> Value {
    let mut sorted = Value::Object(fields.clone());
    sorted.sort_all_objects();
    format!("{:016x}", XxHash64::oneshot(0, sorted.to_string().as_bytes())).into()
}

/// Data directory, locked by this process.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    lock: File,
}

impl Drop for DataDir {
    fn drop(&mut self) {
        // Closing the file is not enough if another thread is spawning a process: until the child
        // calls exec, it has a copy of the descriptor, which keeps the lock.
        drop(self.lock.unlock());
    }
}

#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    #[error("--data-dir {path}: {source}; specify a directory that this user can write to")]
    Unusable { path: String, source: io::Error },
    #[error(
        "--data-dir {0}: another roster process uses this directory; stop it or use another directory"
    )]
    Locked(String),
    #[error(
        "--data-dir: {0} is a symbolic link, which is not allowed in a data directory. Replace it \
         with the file or directory itself, or use another directory"
    )]
    Link(String),
    #[error(
        "--data-dir {path}: this directory belongs to node {found}, not to node {wanted} (--node-id); \
         use the correct directory"
    )]
    OtherNode { path: String, found: NodeId, wanted: NodeId },
    #[error(
        "{path}: the file is damaged ({problem}); move the directory away and \
         start with an empty one and --replace-disk: the other nodes have the data"
    )]
    Damaged { path: String, problem: String },
    #[error(
        "--data-dir {path}: the directory has data but no {FILE}; restore that file, or move the \
         directory away and start with an empty one and --replace-disk: the other nodes have the data"
    )]
    Missing { path: String },
    #[error(transparent)]
    OtherVersion(#[from] OtherVersion),
}

impl DataDir {
    /// Creates the directory if necessary and locks it. Rejects a directory that contains a
    /// symbolic link, because anyone with write access could use one to redirect this process to
    /// other files.
    pub fn open(path: &Path) -> Result<Self, IdentityError> {
        let unusable =
            |source| IdentityError::Unusable { path: path.display().to_string(), source };
        fs::create_dir_all(path).map_err(unusable)?;
        let is_data_dir =
            |name: &OsStr| DISK_DIRS.iter().chain(&[SET_ASIDE_DIR]).any(|dir| name == *dir);
        if let Some(link) = find_link(path, &is_data_dir).map_err(unusable)? {
            return Err(IdentityError::Link(link.display().to_string()));
        }
        let lock = private_file().truncate(false).open(path.join(LOCK)).map_err(unusable)?;
        match lock.try_lock() {
            Ok(()) => Ok(Self { path: path.into(), lock }),
            Err(fs::TryLockError::WouldBlock) => {
                Err(IdentityError::Locked(path.display().to_string()))
            }
            Err(fs::TryLockError::Error(source)) => Err(unusable(source)),
        }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Reads the identity; creates one if the directory is new.
    pub fn identity(&self, node_id: NodeId) -> Result<Identity, IdentityError> {
        let path = self.path.display().to_string();
        let bytes = match fs::read(self.path.join(FILE)) {
            Ok(bytes) => bytes,
            Err(e) if e.kind() == io::ErrorKind::NotFound => return self.make_identity(node_id),
            Err(source) => return Err(IdentityError::Unusable { path, source }),
        };
        let identity = Identity::parse(&self.path.join(FILE), &bytes)?;
        if identity.node_id != node_id {
            return Err(IdentityError::OtherNode {
                path,
                found: identity.node_id,
                wanted: node_id,
            });
        }
        self.restrict_to_owner();
        Ok(identity)
    }

    /// Restricts the directory to its owner (mode 0700), because it holds secrets. A failure is
    /// ignored: the directory may be the root of a volume that another user owns, and the files inside
    /// are private anyway.
    fn restrict_to_owner(&self) {
        let is_open = |dir: &fs::Metadata| dir.permissions().mode() & 0o077 != 0;
        if fs::metadata(&self.path).is_ok_and(|dir| is_open(&dir))
            && fs::set_permissions(&self.path, Permissions::from_mode(0o700)).is_ok()
        {
            tracing::info!("restricted {} to its owner (mode 0700)", self.path.display());
        }
    }

    fn make_identity(&self, node_id: NodeId) -> Result<Identity, IdentityError> {
        let path = self.path.display().to_string();
        let unusable = |source| IdentityError::Unusable { path: path.clone(), source };
        let others = fs::read_dir(&self.path)
            .and_then(|entries| entries.map(|e| Ok(e?.file_name())).collect::<io::Result<Vec<_>>>())
            .map_err(unusable)?;
        // The directory still counts as empty if it has only the lock file, a temporary file left by a
        // crash while the first identity was written, or the file system's `lost+found`.
        let allowed =
            [LOCK.to_owned(), format!("{FILE}{TEMPORARY_SUFFIX}"), "lost+found".to_owned()];
        if others.iter().any(|name| !allowed.iter().any(|k| name == k.as_str())) {
            return Err(IdentityError::Missing { path: path.clone() });
        }
        let identity = Identity::of_new_disk(node_id).map_err(unusable)?;
        self.save(&identity).map_err(unusable)?;
        self.restrict_to_owner();
        Ok(identity)
    }

    /// Moves damaged or outdated data to a separate directory, and returns the path of that
    /// directory. Any data that an earlier call moved there is deleted. The data directory is then
    /// given a new identity, so that the node can rejoin its cluster.
    ///
    /// `unfit` is the data directory's old identity. `former` describes the cluster to rejoin.
    ///
    /// This call is safe to retry after a crash, provided that the old identity was first marked as
    /// unusable on disk (see [`Identity::unfit`]).
    pub fn set_aside(&self, unfit: &Identity, former: FormerCluster) -> io::Result<PathBuf> {
        let all = self.path.join(SET_ASIDE_DIR);
        let aside = all.join(&unfit.disk_id);
        if all.exists() && !aside.exists() {
            fs::remove_dir_all(&all)?;
        }
        fs::create_dir_all(&aside)?;
        fs::copy(self.path.join(FILE), aside.join(FILE))?;
        for name in DISK_DIRS {
            if self.path.join(name).exists() {
                fs::rename(self.path.join(name), aside.join(name))?;
            }
        }
        // The removal of the old log must be durable before the directory gets its new identity.
        File::open(&aside)?.sync_all()?;
        File::open(&self.path)?.sync_all()?;
        self.save(&Identity { returns_to: Some(former), ..Identity::of_new_disk(unfit.node_id)? })?;
        Ok(aside)
    }

    pub fn save(&self, identity: &Identity) -> io::Result<()> {
        self.replace(FILE, &identity.to_bytes()?)
    }

    /// Replaces a file atomically: writes and fsyncs a temporary file, renames it, and fsyncs the
    /// directory. The file is readable only by the user who runs the node.
    pub fn replace(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        atomic_file::replace(&self.path.join(name), bytes, Durability::Fsync)
    }
}

/// Returns options for writing a file that only this user can read, without following symbolic
/// links.
fn private_file() -> OpenOptions {
    let mut options = File::options();
    options.write(true).create(true).mode(0o600).custom_flags(OFlags::NOFOLLOW.bits() as i32);
    options
}

/// Returns the first symbolic link found in `dir`. The `enters` predicate selects, by name, which
/// subdirectories are searched recursively.
fn find_link(dir: &Path, enters: &dyn Fn(&OsStr) -> bool) -> io::Result<Option<PathBuf>> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let found = entry.file_type().and_then(|kind| {
            if kind.is_dir() && enters(&entry.file_name()) {
                return find_link(&entry.path(), &|_| true);
            }
            Ok(kind.is_symlink().then(|| entry.path()))
        });
        match found {
            Ok(None) => {}
            // A node that is still running has deleted the entry.
            Err(e) if e.kind() == io::ErrorKind::NotFound => {}
            found => return found,
        }
    }
    Ok(None)
}

/// Returns 128 random bits in hexadecimal.
pub fn random_id() -> io::Result<String> {
    Ok(roster_world::random_bytes()?.iter().map(|b| format!("{b:02x}")).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_keeps_its_identity_and_rejects_another_node() {
        let dir = tempfile::tempdir().expect("a directory");
        let first = DataDir::open(dir.path()).expect("opens").identity(1).expect("is made");
        let data = DataDir::open(dir.path()).expect("opens again");
        assert_eq!(data.identity(1).expect("is read"), first);
        assert!(matches!(data.identity(2), Err(IdentityError::OtherNode { found: 1, .. })));
    }

    #[test]
    fn a_directory_is_closed_to_other_users_once_it_belongs_to_a_node() {
        let dir = tempfile::tempdir().expect("a directory");
        fs::set_permissions(dir.path(), Permissions::from_mode(0o755)).expect("it is opened");
        let mode = || fs::metadata(dir.path()).expect("it is there").permissions().mode() & 0o777;
        let data = DataDir::open(dir.path()).expect("opens");
        assert_eq!(mode(), 0o755, "it may be somebody else's");
        data.identity(1).expect("is made");
        assert_eq!(mode(), 0o700);
    }

    #[test]
    fn an_identity_is_not_read_through_a_link() {
        let [own, other] = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
        DataDir::open(other.path()).expect("opens").identity(1).expect("is made");
        std::os::unix::fs::symlink(other.path().join(FILE), own.path().join(FILE)).expect("a link");
        assert!(Identity::read_unlocked(other.path()).is_some());
        assert!(Identity::read_unlocked(own.path()).is_none());
    }

    #[test]
    fn two_processes_cannot_use_the_same_directory() {
        let dir = tempfile::tempdir().expect("a directory");
        let _held = DataDir::open(dir.path()).expect("opens");
        assert!(matches!(DataDir::open(dir.path()), Err(IdentityError::Locked(_))));
    }

    #[test]
    fn a_directory_is_unlocked_even_if_a_child_process_has_a_copy_of_its_descriptor() {
        let dir = tempfile::tempdir().expect("a directory");
        let data = DataDir::open(dir.path()).expect("opens");
        let _copy = data.lock.try_clone().expect("a copy, as fork makes one");
        drop(data);
        DataDir::open(dir.path()).expect("opens again");
    }

    #[test]
    fn a_directory_with_data_but_no_identity_is_rejected() {
        let dir = tempfile::tempdir().expect("a directory");
        fs::write(dir.path().join("snapshot-1.roster"), b"x").expect("written");
        let data = DataDir::open(dir.path()).expect("opens");
        assert!(matches!(data.identity(1), Err(IdentityError::Missing { .. })));
    }

    #[test]
    fn a_damaged_identity_file_is_named_in_the_error() {
        let dir = tempfile::tempdir().expect("a directory");
        let data = DataDir::open(dir.path()).expect("opens");
        fs::write(dir.path().join(FILE), b"{").expect("written");
        let error = data.identity(1).expect_err("is rejected").to_string();
        assert!(error.contains("identity.json") && error.contains("--replace-disk"), "{error}");
    }

    #[test]
    fn any_flipped_bit_of_an_identity_is_damage_or_changes_nothing() {
        let identity = Identity::of_new_disk(1).expect("is made");
        let bytes = identity.to_bytes().expect("is encoded");
        for bit in 0..8 * bytes.len() {
            let mut flipped = bytes.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            match Identity::parse(Path::new(FILE), &flipped) {
                Ok(read) => assert_eq!(read, identity, "bit {bit}"),
                Err(e) => assert!(matches!(e, IdentityError::Damaged { .. }), "bit {bit}: {e}"),
            }
        }
    }

    #[test]
    fn an_identity_of_another_format_is_not_damaged_and_names_both_versions() {
        let written_by = Some(Binary { version: "7.1.0".into(), cluster_version: 9 });
        let later =
            Identity { format: 2, written_by, ..Identity::of_new_disk(1).expect("is made") };
        let read = Identity::parse(Path::new(FILE), &later.to_bytes().expect("is encoded"));
        let Err(IdentityError::OtherVersion(error)) = read else { panic!("{read:?}") };
        for part in [
            "was written by Roster 7.1.0 (cluster version 9)",
            &Binary::this().to_string(),
            "format version 2",
        ] {
            assert!(error.to_string().contains(part), "{error}");
        }
    }

    #[test]
    fn a_directory_with_a_link_is_rejected_and_the_target_is_left_alone() {
        let target = tempfile::NamedTempFile::new().expect("a file");
        fs::write(target.path(), "precious").expect("written");
        for name in [LOCK, "identity.json.tmp", "snapshots", "log/SYNCED", "history/blobs/1"] {
            let dir = tempfile::tempdir().expect("a directory");
            let link = dir.path().join(name);
            fs::create_dir_all(link.parent().expect("a directory")).expect("made");
            std::os::unix::fs::symlink(target.path(), &link).expect("a link");
            let error = DataDir::open(dir.path()).expect_err("is rejected").to_string();
            assert!(error.contains(&format!("{name} is a symbolic link")), "{error}");
            assert_eq!(fs::read_to_string(target.path()).expect("read"), "precious");
        }
    }
}
