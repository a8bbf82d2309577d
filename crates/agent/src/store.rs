//! The agent's data directory. It stores the registrations of Consul clients, which must survive a
//! power failure because many of those clients register only once. It also stores state files that
//! let the agent restart without its clients noticing. Those files are safe to lose.
//!
//! A write that fails, as on a full disk, fails no request. The agent goes on from memory, and the
//! store retries the write until it succeeds. It leaves an empty temporary file, which tells the next
//! agent process that the file is outdated.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use roster_client::Health;
use roster_util::atomic_file::{self, Durability, temporary_path};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex, Notify};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::checks::Check;
use crate::error::AgentError;
use crate::service::Service;
use crate::tasks::Tasks;

const SERVICES: &str = "services.json";

/// The newest format of [`SERVICES`]. Raise it with every addition to [`StoredServices`], or an older
/// version will take a file that uses the addition for a damaged one.
const SERVICES_FORMAT: u32 = 2;

/// The format of a [`SERVICES`] file without checks of the host, which Roster 0.1 can read.
const SERVICES_FORMAT_WITHOUT_HOST_CHECKS: u32 = 1;

/// Suffix that is appended to the name of a file that is set aside.
const DAMAGED_SUFFIX: &str = ".damaged";

/// The file that stores a tenant's token secrets, one per line. The agent runs a separate internal
/// agent, called a tenant, for each token that Consul clients send.
const SECRETS: &str = "secrets";

/// Describes a state file: its name and the minimum interval between writes. The agent can start
/// without its state files.
pub(crate) struct StateFile(Cow<'static, str>, Duration);

pub(crate) const STATE: StateFile = StateFile::new("state.msgpack", Duration::from_millis(50));
pub(crate) const DOWNSTREAMS: StateFile =
    StateFile::new("callers.msgpack", Duration::from_millis(50));
pub(crate) const CACHE: StateFile = StateFile::new("cache.msgpack", Duration::from_secs(2));
pub(crate) const RESPONSES: StateFile =
    StateFile::new("responses.msgpack", Duration::from_secs(10));

impl StateFile {
    const fn new(name: &'static str, pause: Duration) -> Self {
        Self(Cow::Borrowed(name), pause)
    }

    /// Prefixes the file name with the name of the remote datacenter `remote`. If `remote` is
    /// `None`, the file name is unchanged.
    pub fn of(self, remote: Option<&str>) -> Self {
        let Self(name, pause) = self;
        Self(remote.map(|remote| format!("{remote}.{name}").into()).unwrap_or(name), pause)
    }
}

/// Maximum average write rate for each state file. Larger files are written less often.
const BYTES_PER_SECOND: f64 = 100_000.0;

/// Interval at which failed writes are retried.
const RETRY_EVERY: Duration = Duration::from_secs(5);

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Stored {
    pub service: Service,
    /// The health override, which is set during maintenance.
    pub forced: Option<Health>,
    /// True if the service is defined in a service file. Such a service is stored here only to
    /// preserve its maintenance status.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_in_file: bool,
}

/// What Consul's clients have registered.
#[derive(Debug, Default)]
pub(crate) struct StoredServices {
    pub services: Vec<Stored>,
    pub host_checks: Vec<Check>,
}

/// The contents of [`SERVICES`].
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct ServicesFile {
    format: u32,
    services: Vec<Stored>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    host_checks: Vec<Check>,
}

/// The part of [`SERVICES`] that every version can read.
#[derive(Deserialize)]
struct Header {
    format: u32,
}

/// The data directory, if there is one.
pub(crate) struct Store(Option<Arc<Directory>>);

struct Directory {
    path: PathBuf,
    /// The directory's device and inode numbers, or zeros if it could not be created at startup.
    numbers: [u64; 2],
    /// The mutex also serializes writes.
    access: Arc<Mutex<Access>>,
    /// The files whose latest write has failed, by name.
    unwritten: parking_lot::Mutex<BTreeMap<String, Unwritten>>,
}

enum Access {
    /// The directory could not be created yet. Each write tries again.
    Missing,
    /// The file lock keeps other agents out until this one stops.
    Locked {
        _lock: Lock,
    },
    Closed,
}

#[derive(Clone)]
struct Unwritten {
    bytes: Arc<[u8]>,
    durability: Durability,
    cause: String,
}

struct Lock(File);

impl Drop for Lock {
    fn drop(&mut self) {
        // Unlock explicitly. Closing is not enough while a forked check process has not called exec
        // yet.
        drop(self.0.unlock());
    }
}

impl Lock {
    fn acquire(path: &Path) -> Result<Self, AgentError> {
        let file = File::open(path).map_err(|e| AgentError::io("open", path, e))?;
        file.try_lock().map_err(|e| match e {
            fs::TryLockError::WouldBlock => AgentError::InUse { path: path.into() },
            fs::TryLockError::Error(e) => AgentError::io("lock", path, e),
        })?;
        Ok(Self(file))
    }
}

fn create_dir(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

impl Directory {
    /// Replaces the file `name`. If that fails, retains the contents for a retry. Blocks the thread.
    fn write(&self, access: &mut Access, name: &str, bytes: Arc<[u8]>, durability: Durability) {
        let path = self.path.join(name);
        let written = match access {
            Access::Closed => return,
            Access::Locked { .. } => replace(&path, &bytes, durability),
            Access::Missing => create_dir(&self.path).and_then(|()| {
                let lock = Lock::acquire(&self.path).map_err(io::Error::other)?;
                *access = Access::Locked { _lock: lock };
                replace(&path, &bytes, durability)
            }),
        };
        let file = path.display();
        let Err(error) = written else {
            if self.unwritten.lock().remove(name).is_some() {
                tracing::info!(%file, "a file could be written again");
            }
            return;
        };
        let unwritten = Unwritten { bytes, durability, cause: error.kind().to_string() };
        if self.unwritten.lock().insert(name.into(), unwritten).is_none() {
            tracing::error!(
                %file,
                %error,
                "cannot write a file; going on from memory and retrying. Free space on the disk \
                 or repair it before the agent restarts, or the latest changes will be lost"
            );
        }
    }

    /// Retries all failed writes.
    async fn retry(self: &Arc<Self>) {
        if self.unwritten.lock().is_empty() {
            return;
        }
        let mut access = self.access.clone().lock_owned().await;
        let dir = self.clone();
        let retried = roster_world::blocking(move || {
            let mut files = Vec::from_iter(dir.unwritten.lock().clone());
            // If there is only a little room, the files that must not be lost get it.
            files.sort_by_key(|(_, file)| file.durability != Durability::Fsync);
            for (name, Unwritten { bytes, durability, .. }) in files {
                dir.write(&mut access, &name, bytes, durability);
            }
        });
        drop(retried.await);
    }
}

impl Store {
    /// Creates the directory that the operator has configured, so that a wrong path is reported at
    /// startup. A full disk is no error.
    pub fn create(path: &Path) -> Result<(), AgentError> {
        use io::ErrorKind::{QuotaExceeded, StorageFull};
        match create_dir(path) {
            Err(e) if !matches!(e.kind(), StorageFull | QuotaExceeded) => {
                Err(AgentError::io("create", path, e))
            }
            Ok(()) | Err(_) => Ok(()),
        }
    }

    /// Creates and locks the directory. If it cannot be created, each write tries again.
    pub fn open(dir: Option<&Path>) -> Result<Self, AgentError> {
        let Some(path) = dir else { return Ok(Self(None)) };
        let (access, numbers) = match create_dir(path) {
            Ok(()) => {
                let lock = Lock::acquire(path)?;
                let about = lock.0.metadata().map_err(|e| AgentError::io("open", path, e))?;
                (Access::Locked { _lock: lock }, [about.dev(), about.ino()])
            }
            Err(_) => (Access::Missing, [0; 2]),
        };
        let access = Arc::new(Mutex::new(access));
        let dir = Directory { path: path.into(), numbers, access, unwritten: Default::default() };
        Ok(Self(Some(Arc::new(dir))))
    }

    /// Retries failed writes until the agent stops.
    pub async fn retry_writes(self: Arc<Self>) {
        while let Some(dir) = &self.0 {
            sleep(RETRY_EVERY).await;
            dir.retry().await;
        }
    }

    /// Returns each file whose latest write has failed, as `NAME: CAUSE`.
    pub fn unwritten(&self) -> Vec<String> {
        let Some(dir) = &self.0 else { return Vec::new() };
        dir.unwritten.lock().iter().map(|(name, file)| format!("{name}: {}", file.cause)).collect()
    }

    /// Returns a string that identifies this directory. It changes after a reboot, and differs for
    /// a copy of the directory.
    pub fn identity(&self) -> String {
        let [device, inode] = self.0.as_ref().map_or([0; 2], |dir| dir.numbers);
        format!("{} {device:016x} {inode:016x}", boot_id())
    }

    /// Retries failed writes for the last time. Then releases the directory lock, so that another
    /// agent can use the directory.
    pub async fn close(&self) {
        let Some(dir) = &self.0 else { return };
        dir.retry().await;
        *dir.access.lock().await = Access::Closed;
        for name in std::mem::take(&mut *dir.unwritten.lock()).into_keys() {
            let path = dir.path.join(name);
            tracing::error!(
                file = %path.display(),
                "stopping without the latest changes to a file that cannot be written"
            );
        }
    }

    /// Reads the persisted registrations. They are validated as strictly as new registrations from
    /// Consul clients. Returns the valid ones, and whether any may have been lost.
    ///
    /// # Errors
    /// Fails if the file is from a newer version.
    pub fn services(&self) -> Result<(StoredServices, bool), AgentError> {
        let (stored, is_damaged) = self.read_services()?;
        let path = self.0.as_ref().map(|dir| dir.path.join(SERVICES));
        let outdated = path.filter(|path| temporary_path(path).exists());
        if let Some(path) = &outdated {
            tracing::error!(
                file = %path.display(),
                "the previous agent process could not write this file. Repeat the registrations, \
                 deregistrations and maintenance since its first error"
            );
        }
        Ok((stored, is_damaged || outdated.is_some()))
    }

    fn read_services(&self) -> Result<(StoredServices, bool), AgentError> {
        let damaged = |path: &Path, error: &dyn std::error::Error| {
            tracing::error!(
                file = %path.display(),
                %error,
                "the file is damaged; setting it aside and starting without it. The services that \
                 were registered through Consul's API must register again"
            );
            if let Err(error) = set_aside(path) {
                tracing::warn!(%error, "the damaged file stays until it is overwritten");
            }
            Ok((StoredServices::default(), true))
        };
        let (path, json) = match self.read(SERVICES) {
            Ok(Some(file)) => file,
            Ok(None) => return Ok((StoredServices::default(), false)),
            Err(AgentError::Io { path, source, .. }) => return damaged(&path, &source),
            Err(why) => return Err(why),
        };
        if let Ok(Header { format }) = serde_json::from_slice(&json)
            && format > SERVICES_FORMAT
        {
            return Err(AgentError::Newer { path, format });
        }
        let ServicesFile { services: mut stored, mut host_checks, .. } =
            match serde_json::from_slice(&json) {
                Ok(file) => file,
                Err(source) => return damaged(&path, &source),
            };
        let count = stored.len();
        stored.retain(|Stored { service, .. }| {
            let rejection = service
                .is_privileged()
                .then(|| "only a service file may run a command or use a file".into());
            let Some(why) = rejection.or(service.validate().err()) else { return true };
            tracing::error!(
                service = service.id(),
                file = %path.display(),
                error = %why,
                "ignoring an invalid persisted service"
            );
            false
        });
        let has_lost = stored.len() < count;
        host_checks.retain(|check| {
            let is_valid = !check.is_privileged() && check.validate().is_ok();
            if !is_valid {
                tracing::error!(check = check.id, file = %path.display(), "ignoring an invalid persisted check");
            }
            is_valid
        });
        Ok((StoredServices { services: stored, host_checks }, has_lost))
    }

    /// Waits for earlier writes to finish, then replaces the persisted registrations with the
    /// result of `services`.
    pub async fn save(&self, services: impl FnOnce() -> StoredServices) {
        let file = || {
            let StoredServices { services, host_checks } = services();
            let format = if host_checks.is_empty() {
                SERVICES_FORMAT_WITHOUT_HOST_CHECKS
            } else {
                SERVICES_FORMAT
            };
            ServicesFile { format, services, host_checks }
        };
        self.write(SERVICES, Durability::Fsync, file, |it| Ok(serde_json::to_vec(it)?)).await;
    }

    pub async fn save_secrets(&self, secrets: impl FnOnce() -> Vec<String>) {
        self.write(SECRETS, Durability::Fsync, secrets, |it| Ok(it.join("\n").into())).await;
    }

    /// Loads a state file. Returns the default value if the file is missing or damaged.
    pub fn load<T: DeserializeOwned + Default>(&self, StateFile(name, _): &StateFile) -> T {
        let parse = |(path, bytes): (PathBuf, Vec<u8>)| {
            rmp_serde::from_slice(&bytes).map_err(|e| format!("{} is damaged: {e}", path.display()))
        };
        let read = self.read(name).map_err(|why| why.to_string());
        let loaded = read.and_then(|file| file.map(parse).transpose());
        loaded
            .inspect_err(
                |error| tracing::warn!(%error, "cannot load a state file; starting without it"),
            )
            .ok()
            .flatten()
            .unwrap_or_default()
    }

    /// Writes a file now, and returns its size.
    pub async fn write_now<T: Serialize + Send + 'static>(
        &self,
        StateFile(name, _): &StateFile,
        content: impl FnOnce() -> T,
    ) -> usize {
        self.write(name, Durability::NoFsync, content, |it| {
            rmp_serde::to_vec_named(it).map_err(io::Error::other)
        })
        .await
    }

    /// Spawns a task that writes `content` to a file whenever `changed` is notified, and once more
    /// when the agent stops.
    pub fn persist<T: Serialize + Send + 'static>(
        self: &Arc<Self>,
        tasks: &Tasks,
        file: StateFile,
        changed: Arc<Notify>,
        content: impl Fn() -> T + Send + Sync + 'static,
    ) {
        let store = self.clone();
        let stop = tasks.stop_token().clone();
        tasks.spawn_graceful(async move {
            store.write_on_change(&file, &changed, &stop, content).await;
        });
    }

    async fn write_on_change<T: Serialize + Send + 'static>(
        &self,
        file: &StateFile,
        changed: &Notify,
        stop: &CancellationToken,
        content: impl Fn() -> T,
    ) {
        while self.0.is_some() {
            let is_last = stop.run_until_cancelled(changed.notified()).await.is_none();
            let size = self.write_now(file, &content).await;
            if is_last {
                return;
            }
            let pause = Duration::from_secs_f64(size as f64 / BYTES_PER_SECOND);
            stop.run_until_cancelled(sleep(pause.max(file.1))).await;
        }
    }

    fn read(&self, name: &str) -> Result<Option<(PathBuf, Vec<u8>)>, AgentError> {
        let Some(path) = self.0.as_ref().map(|it| it.path.join(name)) else { return Ok(None) };
        match fs::read(&path) {
            Ok(bytes) => Ok(Some((path, bytes))),
            Err(e) if is_absent(&e) => Ok(None),
            Err(e) => Err(AgentError::io("read", path, e)),
        }
    }

    /// Writes a file, and returns its size. If that fails, the write is retried later.
    async fn write<T: Send + 'static>(
        &self,
        name: &str,
        durability: Durability,
        content: impl FnOnce() -> T,
        encode: fn(&T) -> io::Result<Vec<u8>>,
    ) -> usize {
        let Some(dir) = self.0.clone() else { return 0 };
        // The write continues even if the caller is cancelled, so it must own the lock guard.
        let mut access = dir.access.clone().lock_owned().await;
        let file = name.to_owned();
        let content = content();
        let written = roster_world::blocking(move || {
            let bytes = encode(&content)?;
            let size = bytes.len();
            dir.write(&mut access, &file, bytes.into(), durability);
            io::Result::Ok(size)
        });
        written.await.flatten().unwrap_or_else(|error| {
            tracing::error!(file = name, %error, "cannot encode a file; please report this bug");
            0
        })
    }
}

/// Returns whether an error means that there is nothing at a path.
pub(crate) fn is_absent(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory)
}

/// Returns an id that changes with every reboot. It is empty on systems other than Linux.
pub(crate) fn boot_id() -> &'static str {
    static ID: LazyLock<String> =
        LazyLock::new(|| fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default());
    &ID
}

/// Reads what [`Store::save_secrets`] has written to a data directory. Skips damaged lines.
pub(crate) fn secrets_in(dir: &Path) -> Result<Vec<String>, AgentError> {
    let path = dir.join(SECRETS);
    let bytes = fs::read(&path).map_err(|e| AgentError::io("read", &path, e))?;
    let is_intact = |line: &&str| {
        line.starts_with(roster_wire::token::PREFIX) && line.bytes().all(|it| it.is_ascii_graphic())
    };
    Ok(String::from_utf8_lossy(&bytes).lines().filter(is_intact).map(Into::into).collect())
}

/// Sets the secrets and the registrations in a tenant's directory aside, so that a new tenant can
/// start there without them.
///
/// # Errors
/// Fails without a change if the registrations are from a newer version.
pub(crate) fn set_tenant_aside(dir: &Path) -> Result<(), AgentError> {
    let store = Store::open(Some(dir))?;
    store.services()?;
    set_aside(&dir.join(SERVICES))?;
    set_aside(&dir.join(SECRETS))
}

/// Renames a file, if it exists, so that an operator can still inspect it.
fn set_aside(path: &Path) -> Result<(), AgentError> {
    let mut to = path.as_os_str().to_owned();
    to.push(DAMAGED_SUFFIX);
    match fs::rename(path, to) {
        Err(e) if !is_absent(&e) => Err(AgentError::io("rename", path, e)),
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Replaces a file atomically. With [`Durability::NoFsync`], the write is skipped if the file
/// already has the same contents.
fn replace(path: &Path, bytes: &[u8], durability: Durability) -> io::Result<()> {
    if durability == Durability::NoFsync && fs::read(path).is_ok_and(|old| old == bytes) {
        return Ok(());
    }
    // Only the owner can read the file, which matters: session ids and check headers are secret.
    atomic_file::replace(path, bytes, durability).inspect_err(|_| {
        // A partly written file would take the last free space from more important ones, so
        // replace it with an empty one.
        let temporary = temporary_path(path);
        drop(fs::remove_file(&temporary).and_then(|()| File::create_new(temporary)));
    })
}
