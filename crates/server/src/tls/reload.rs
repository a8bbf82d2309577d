//! Reloads the certificates when their files change.

use std::sync::Arc;

use roster_api::registry::Alarm;
use roster_registry::names::NodeId;
use roster_util::log_limiter::LogLimiter;
use roster_world::wall_ms;
use tokio::time::sleep;

use super::dir::{self, CertificateSet, Files};
use super::{Certificates, READ_EVERY};

impl Certificates {
    /// Watches the certificate files, and switches to new ones as soon as they are valid. Existing
    /// connections stay open.
    pub async fn reload_on_change(self: Arc<Self>) {
        let warnings = LogLimiter::default();
        let mut last_read = Ok(self.current.load().files.clone());
        loop {
            sleep(READ_EVERY).await;
            let this = self.clone();
            let Ok(read) = roster_world::blocking(move || Files::read(&this.dir)).await else {
                continue;
            };
            // The files may be replaced one after another. They are used only if two consecutive
            // reads find the same content.
            let is_stable = read == last_read;
            last_read = read.clone();
            if !is_stable {
                continue;
            }
            if read.as_ref().is_ok_and(|files| *files == self.current.load().files) {
                *self.unused.lock() = None;
                continue;
            }
            match read.and_then(CertificateSet::new) {
                Ok(set) => {
                    let expires = dir::date(set.expires_at());
                    tracing::info!(dir = %self.dir.display(), expires, "using new certificates");
                    self.current.store(Arc::new(set));
                    *self.unused.lock() = None;
                }
                Err(why) => {
                    let why = why.to_string();
                    let dir = self.dir.display();
                    let message = format!("--certs {dir}: the new files are not used: {why}");
                    self.unused.lock().get_or_insert_with(|| (wall_ms(), String::new())).1 = why;
                    warnings.warn(message);
                }
            }
        }
    }

    /// Returns an alarm if the directory has new certificates that were rejected.
    pub(super) fn unused_alarm(&self, node: NodeId) -> Option<Alarm> {
        let (since_ms, why) = self.unused.lock().clone()?;
        let dir = self.dir.display();
        let detail = format!(
            "node {node} does not use the new certificates in {dir}: {why}. It keeps using the old \
             ones, but would fail to start if it were restarted"
        );
        Some(Alarm::new("certificate-unused", since_ms, detail))
    }
}
