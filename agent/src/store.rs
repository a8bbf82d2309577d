//! Keeps the registrations of Consul's clients on disk. Many of them register only once, so they
//! would be lost with a restart of the agent.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use roster_client::Health;
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;

use crate::{AgentError, Service};

const FILE: &str = "services.json";

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Stored {
    pub service: Service,
    /// Set during maintenance.
    pub forced: Option<Health>,
}

/// The file, if there is a data folder. The lock keeps writes in order.
pub(crate) struct Store(Option<Mutex<PathBuf>>);

impl Store {
    pub fn open(folder: Option<&Path>) -> Result<(Self, Vec<Stored>), AgentError> {
        let Some(folder) = folder else { return Ok((Self(None), Vec::new())) };
        fs::create_dir_all(folder).map_err(|e| AgentError::io("create", folder, e))?;
        let path = folder.join(FILE);
        let stored = match fs::read(&path) {
            Ok(json) => serde_json::from_slice(&json)
                .map_err(|source| AgentError::Damaged { path: path.clone(), source })?,
            Err(e) if e.kind() == io::ErrorKind::NotFound => Vec::new(),
            Err(e) => return Err(AgentError::io("read", path, e)),
        };
        Ok((Self(Some(Mutex::new(path))), stored))
    }

    /// Replaces the file by what `services` returns once earlier writes have ended.
    pub async fn save(&self, services: impl FnOnce() -> Vec<Stored>) -> Result<(), AgentError> {
        let Some(path) = &self.0 else { return Ok(()) };
        let path = path.lock().await;
        let (to, services) = (path.clone(), services());
        let written = roster_world::blocking(move || write(&to, &services)).await;
        written.flatten().map_err(|e| AgentError::io("write", &*path, e))
    }
}

fn write(path: &Path, services: &[Stored]) -> io::Result<()> {
    // A write goes on if its caller is cancelled, so two may run at once.
    let new = path.with_extension(format!("{:x}.new", fastrand::u64(..)));
    let replace = || {
        // The headers of a check may have secrets.
        let mut file = File::options().write(true).create_new(true).mode(0o600).open(&new)?;
        file.write_all(&serde_json::to_vec(services)?)?;
        file.sync_all()?;
        fs::rename(&new, path)
    };
    replace().inspect_err(|_| drop(fs::remove_file(&new)))?;
    path.parent().map_or(Ok(()), |folder| File::open(folder)?.sync_all())
}
