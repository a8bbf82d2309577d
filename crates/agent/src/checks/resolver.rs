//! The look-ups of checks. Each takes a thread until the system's resolver gives up, which may be long after
//! its check has. Without a limit, they would take the threads that write the data directory.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use futures::future::{BoxFuture, FutureExt, Shared};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

type Found = Result<Vec<SocketAddr>, String>;

pub(crate) struct Resolver {
    turns: Arc<Semaphore>,
    /// By `HOST:PORT`.
    running: Arc<Mutex<BTreeMap<String, Shared<BoxFuture<'static, Found>>>>>,
}

impl Resolver {
    /// At most `running_max` look-ups run at a time.
    pub fn new(running_max: usize) -> Self {
        Self { turns: Arc::new(Semaphore::new(running_max)), running: Arc::default() }
    }

    /// Looks up `HOST:PORT`, or joins the look-up of it that still runs.
    pub(super) async fn look_up(&self, authority: &str) -> Found {
        let running = self.running.lock().get(authority).cloned();
        if let Some(running) = running {
            return running.await;
        }
        let turn = self.turns.clone().acquire_owned().await;
        let all = self.running.clone();
        let name = authority.to_owned();
        let start = || {
            let task = tokio::spawn(async move {
                let found = roster_world::look_up(name.clone()).await;
                all.lock().remove(&name);
                drop(turn);
                found.map_err(|e| e.to_string())
            });
            task.map(|ended| ended.map_err(|e| e.to_string())?).boxed().shared()
        };
        let running = self.running.lock().entry(authority.into()).or_insert_with(start).clone();
        running.await
    }
}
