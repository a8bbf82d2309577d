//! A worker process for tests of shard sets. It holds a lock file for each of its shards, which
//! reveals two workers on the same shard, and logs all its work. The process ends with the test
//! that started it.
//!
//! Arguments: node addresses, shard set, the worker's app, id and zone, folder of the lock files,
//! log file.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io::Write;
use std::path::Path;
use std::process::ExitCode;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use async_trait::async_trait;
use cluster_tests::exclusive_work::{LockEntry, LockFiles, now_us};
use cluster_tests::work_log::Entry;
use cluster_tests::workers::TTL;
use roster_client::{
    Client, Registration, ShardToken, ShardWork, ShardWorker, ShardWorkerSettings,
};
use rustix::process::{Signal, set_parent_process_death_signal};
use tokio::signal::unix::{Signal as SignalStream, SignalKind, signal};
use tokio::time::{MissedTickBehavior, interval};

/// Interval between two pieces of work on each shard.
const WORK_INTERVAL: Duration = Duration::from_millis(50);

/// Exit code after another worker was detected on the same shard.
const VIOLATION: i32 = 3;

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
async fn main() -> ExitCode {
    if let Err(e) = set_parent_process_death_signal(Some(Signal::KILL)) {
        eprintln!("shard-worker: cannot tie its life to the test: {e}");
    }
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [nodes, set, app, id, zone, folder, log] = &arguments[..] else {
        eprintln!("usage: shard-worker NODES SET APP ID ZONE FOLDER LOG");
        return ExitCode::from(2);
    };
    let sigterm = signal(SignalKind::terminate()).expect("signals");
    let log = OpenOptions::new().create(true).append(true).open(log).expect("a log");
    let work = Arc::new(Work {
        locks: LockFiles::in_folder(Path::new(folder)),
        pid: std::process::id(),
        state: Mutex::new(WorkState { at_work: BTreeMap::new(), log }),
    });
    let registration = Registration {
        ip: "192.0.2.1".into(),
        port: 1,
        zone: zone.clone(),
        ttl: Some(TTL),
        ..Registration::default()
    };
    let settings =
        ShardWorkerSettings { set: set.clone(), app: app.clone(), id: id.clone(), registration };
    let client = Client::new(nodes).expect("a client");
    let worker = client.work_on_shards(settings, work.clone()).await.expect("registered");
    work_until_terminated(&worker, &work, sigterm).await;
    worker.leave().await.expect("it leaves");
    ExitCode::SUCCESS
}

/// Works until SIGTERM arrives.
async fn work_until_terminated(worker: &ShardWorker, work: &Work, mut sigterm: SignalStream) {
    let mut pieces = interval(WORK_INTERVAL);
    pieces.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            _ = sigterm.recv() => return,
            _ = pieces.tick() => work.work_once(|| worker.is_safe()),
        }
    }
}

struct Work {
    locks: LockFiles,
    pid: u32,
    state: Mutex<WorkState>,
}

/// The shards that this process works on, with their fencing tokens, and its work log.
struct WorkState {
    at_work: BTreeMap<String, u64>,
    log: File,
}

impl Work {
    fn state(&self) -> MutexGuard<'_, WorkState> {
        self.state.lock().expect("nothing panicked meanwhile")
    }

    fn work_once(&self, is_safe: impl Fn() -> bool) {
        let mut state = self.state();
        for (shard, fencing_token) in state.at_work.clone() {
            if is_safe() {
                state.log_entry(&Entry::Work { shard, fencing_token, at_us: now_us() });
            }
        }
    }
}

impl WorkState {
    fn log_entry(&mut self, entry: &Entry) {
        // Write each line with a single call, so that a line is complete even if the process is
        // killed.
        self.log.write_all(format!("{entry}\n").as_bytes()).expect("written");
    }
}

#[async_trait]
impl ShardWork for Work {
    fn start(&self, shard: &ShardToken) {
        let ShardToken { shard, fencing_token } = shard;
        let mut state = self.state();
        let lock_entry = LockEntry { pid: self.pid, fencing_token: fencing_token.0 };
        if let Err(violation) = self.locks.take(shard, lock_entry) {
            eprintln!("shard-worker: {violation}");
            std::process::exit(VIOLATION);
        }
        state.at_work.insert(shard.clone(), fencing_token.0);
        state.log_entry(&Entry::Begin {
            shard: shard.clone(),
            fencing_token: fencing_token.0,
            at_us: now_us(),
        });
    }

    async fn stop(&self, shard: &ShardToken) {
        let ShardToken { shard, fencing_token } = shard;
        let mut state = self.state();
        if state.at_work.get(shard) != Some(&fencing_token.0) {
            return;
        }
        state.at_work.remove(shard);
        state.log_entry(&Entry::End {
            shard: shard.clone(),
            fencing_token: fencing_token.0,
            at_us: now_us(),
        });
        self.locks.unlock(shard, LockEntry { pid: self.pid, fencing_token: fencing_token.0 });
    }
}
