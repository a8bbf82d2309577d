//! The data directory. Many clients of Consul register only once, so their registrations must outlast a
//! power failure. The other files only spare callers a restart of the agent, and may be lost.

use std::borrow::Cow;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use roster_client::Health;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex, Notify};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::{AgentError, Service, boot_id};

const SERVICES: &str = "services.json";

/// The texts of the token for which this agent works as a tenant, one in each line.
const SECRETS: &str = "secrets";

/// A file that may be lost, and the shortest pause between two writes of it.
pub(crate) struct Kept(Cow<'static, str>, Duration);

pub(crate) const STATE: Kept = Kept::new("state.msgpack", Duration::from_millis(50));
pub(crate) const CALLERS: Kept = Kept::new("callers.msgpack", Duration::from_millis(50));
pub(crate) const CACHE: Kept = Kept::new("cache.msgpack", Duration::from_secs(2));
pub(crate) const RESPONSES: Kept = Kept::new("answers.msgpack", Duration::from_secs(10));

impl Kept {
    const fn new(name: &'static str, pause: Duration) -> Self {
        Self(Cow::Borrowed(name), pause)
    }

    /// Returns the same file for a remote datacentre, or this one for none.
    pub fn of(self, remote: Option<&str>) -> Self {
        let Self(name, pause) = self;
        Self(remote.map(|remote| format!("{remote}.{name}").into()).unwrap_or(name), pause)
    }
}

/// Large files get longer pauses, so that each takes at most this many bytes per second.
const BYTES_PER_SECOND: f64 = 100_000.0;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Stored {
    pub service: Service,
    /// Set during maintenance.
    pub forced: Option<Health>,
    /// The service is in the agent's file, and is here only for its maintenance.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_in_file: bool,
}

/// The data directory, if there is one.
pub(crate) struct Store(Option<Directory>);

struct Directory {
    path: PathBuf,
    /// The numbers of its device and its inode.
    numbers: [u64; 2],
    /// The lock against other agents, until this one has stopped. The mutex keeps writes in order.
    lock: Arc<Mutex<Option<Lock>>>,
}

struct Lock(File);

impl Drop for Lock {
    fn drop(&mut self) {
        // Closing would not do while a check's process has been forked and has not begun.
        drop(self.0.unlock());
    }
}

impl Store {
    pub fn open(dir: Option<&Path>) -> Result<Self, AgentError> {
        let Some(path) = dir else { return Ok(Self(None)) };
        let created = DirBuilder::new().recursive(true).mode(0o700).create(path);
        created.map_err(|e| AgentError::io("create", path, e))?;
        let lock = File::open(path).map_err(|e| AgentError::io("open", path, e))?;
        lock.try_lock().map_err(|e| match e {
            fs::TryLockError::WouldBlock => AgentError::InUse { path: path.into() },
            fs::TryLockError::Error(e) => AgentError::io("lock", path, e),
        })?;
        let about = lock.metadata().map_err(|e| AgentError::io("open", path, e))?;
        let numbers = [about.dev(), about.ino()];
        let lock = Arc::new(Some(Lock(lock)).into());
        Ok(Self(Some(Directory { path: path.into(), numbers, lock })))
    }

    /// Returns a text that differs after a reboot, and for a copy of the directory.
    pub fn identity(&self) -> String {
        let [device, inode] = self.0.as_ref().map_or([0; 2], |dir| dir.numbers);
        format!("{} {device:016x} {inode:016x}", boot_id())
    }

    /// Leaves the directory to the next agent.
    pub async fn close(&self) {
        if let Some(dir) = &self.0 {
            dir.lock.lock().await.take();
        }
    }

    /// Reads the registrations. They are trusted no more than the port by which they came.
    pub fn services(&self) -> Result<Vec<Stored>, AgentError> {
        let Some((path, json)) = self.read(SERVICES)? else { return Ok(Vec::new()) };
        let mut stored: Vec<Stored> = serde_json::from_slice(&json)
            .map_err(|source| AgentError::Damaged { path: path.clone(), source })?;
        stored.retain(|Stored { service, .. }| {
            let rejection = service
                .is_privileged()
                .then(|| "only the agent's file may name commands and files".into());
            let Some(why) = rejection.or_else(|| service.validate().err()) else { return true };
            tracing::error!(service = service.id(), "left out of {}: {why}", path.display());
            false
        });
        Ok(stored)
    }

    /// Replaces the registrations by what `services` returns once earlier writes have ended.
    pub async fn save(&self, services: impl FnOnce() -> Vec<Stored>) -> Result<(), AgentError> {
        self.write(SERVICES, true, services, |it| Ok(serde_json::to_vec(it)?)).await.map(drop)
    }

    pub async fn save_secrets(
        &self,
        secrets: impl FnOnce() -> Vec<String>,
    ) -> Result<(), AgentError> {
        self.write(SECRETS, true, secrets, |it| Ok(it.join("\n").into())).await.map(drop)
    }

    /// Returns what was kept in a file; the default if that is missing or damaged.
    pub fn recall<T: DeserializeOwned + Default>(&self, Kept(name, _): &Kept) -> T {
        let parse = |(path, bytes): (PathBuf, Vec<u8>)| {
            rmp_serde::from_slice(&bytes).map_err(|e| format!("{} is damaged: {e}", path.display()))
        };
        let read = self.read(name).map_err(|why| why.to_string());
        let recalled = read.and_then(|file| file.map(parse).transpose());
        recalled
            .inspect_err(|why| tracing::warn!("{why}; starting without it"))
            .ok()
            .flatten()
            .unwrap_or_default()
    }

    /// Writes a file now, and returns its size.
    pub async fn note<T: Serialize + Send + 'static>(
        &self,
        Kept(name, _): &Kept,
        content: impl FnOnce() -> T,
    ) -> Result<usize, AgentError> {
        self.write(name, false, content, |it| rmp_serde::to_vec_named(it).map_err(io::Error::other))
            .await
    }

    /// Writes a file whenever its content has `changed`, and a last time after `stop`.
    pub async fn keep<T: Serialize + Send + 'static>(
        &self,
        file: &Kept,
        changed: &Notify,
        stop: &CancellationToken,
        content: impl Fn() -> T,
    ) {
        let mut was_failing = false;
        while self.0.is_some() {
            let is_last = stop.run_until_cancelled(changed.notified()).await.is_none();
            let written = self.note(file, &content).await;
            if let (Err(why), false) = (&written, was_failing) {
                tracing::warn!("{why}; callers may notice a restart of the agent");
            }
            was_failing = written.is_err();
            if is_last {
                return;
            }
            let pause = Duration::from_secs_f64(written.unwrap_or(0) as f64 / BYTES_PER_SECOND);
            stop.run_until_cancelled(sleep(pause.max(file.1))).await;
        }
    }

    fn read(&self, name: &str) -> Result<Option<(PathBuf, Vec<u8>)>, AgentError> {
        let Some(path) = self.0.as_ref().map(|it| it.path.join(name)) else { return Ok(None) };
        match fs::read(&path) {
            Ok(bytes) => Ok(Some((path, bytes))),
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(e) => Err(AgentError::io("read", path, e)),
        }
    }

    async fn write<T: Send + 'static>(
        &self,
        name: &str,
        is_durable: bool,
        content: impl FnOnce() -> T,
        encode: fn(&T) -> io::Result<Vec<u8>>,
    ) -> Result<usize, AgentError> {
        let Some(dir) = &self.0 else { return Ok(0) };
        // A write goes on if its caller is cancelled, so it takes the turn with it.
        let turn = dir.lock.clone().lock_owned().await;
        let path = dir.path.join(name);
        let to = path.clone();
        let content = content();
        let written = roster_world::blocking(move || {
            turn.as_ref().ok_or_else(|| io::Error::other("the agent has stopped"))?;
            let bytes = encode(&content)?;
            replace(&to, &bytes, is_durable).map(|()| bytes.len())
        });
        written.await.flatten().map_err(|e| AgentError::io("write", path, e))
    }
}

/// Reads what [`Store::save_secrets`] has written to a data directory.
pub(crate) fn secrets_in(dir: &Path) -> Result<Vec<String>, AgentError> {
    let path = dir.join(SECRETS);
    let text = fs::read_to_string(&path).map_err(|e| AgentError::io("read", path, e))?;
    Ok(text.lines().map(Into::into).collect())
}

fn replace(path: &Path, bytes: &[u8], is_durable: bool) -> io::Result<()> {
    if !is_durable && fs::read(path).is_ok_and(|old| old == bytes) {
        return Ok(());
    }
    let new = path.with_extension("new");
    drop(fs::remove_file(&new));
    // The headers of a check may have secrets, and the id of the session is one.
    let mut file = File::options().write(true).create_new(true).mode(0o600).open(&new)?;
    file.write_all(bytes)?;
    if !is_durable {
        return fs::rename(&new, path);
    }
    file.sync_all()?;
    fs::rename(&new, path)?;
    path.parent().map_or(Ok(()), |dir| File::open(dir)?.sync_all())
}
