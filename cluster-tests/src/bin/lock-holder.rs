//! Acquires and releases one lock of the cluster again and again, for the tests of mutual
//! exclusion. While it holds the lock, it also holds a lock file in a folder, and it logs all its
//! work. The process ends with the test that started it.
//!
//! Arguments: nodes, lock, `-`, id, `-`, folder of the lock files, log. The two `-` are unused
//! placeholders, so that the tests can start this program in the same way as `shard-worker`.

use std::fs::{File, OpenOptions};
use std::io::Write;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use cluster_tests::exclusive_work::{LockEntry, LockFiles, now_us};
use cluster_tests::work_log::Entry;
use cluster_tests::workers::TTL;
use roster_client::{Client, HeldLock, LockMode, LockSettings, SessionSettings};
use rustix::process::{Signal, set_parent_process_death_signal};
use tokio::time::interval;

/// Timeout of one attempt to acquire the lock.
const WAIT: Duration = Duration::from_secs(60);

/// Interval between two `Work` lines, which this program logs to simulate work while it holds the
/// lock.
const WORK_INTERVAL: Duration = Duration::from_millis(10);
const PIECES: usize = 8;

/// Exit code after another holder of the lock was detected.
const VIOLATION: u8 = 3;

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
async fn main() -> ExitCode {
    if let Err(e) = set_parent_process_death_signal(Some(Signal::KILL)) {
        eprintln!("lock-holder: cannot tie its life to the test: {e}");
    }
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [nodes, lock, _, id, _, folder, log] = &arguments[..] else {
        eprintln!("usage: lock-holder NODES LOCK - ID - FOLDER LOG");
        return ExitCode::from(2);
    };
    let log = OpenOptions::new().create(true).append(true).open(log).expect("a log");
    let mut state =
        WorkState { locks: LockFiles::in_folder(Path::new(folder)), lock: lock.clone(), log };
    let session = SessionSettings { name: id.clone(), ttl: Some(TTL) };
    let settings = LockSettings { session, mode: LockMode::Exclusive, wait: WAIT };
    let client = Client::new(nodes).expect("a client");
    loop {
        match client.lock(lock, &settings).await {
            Ok(held) => {
                if let Err(violation) = state.work_while_holding(held).await {
                    eprintln!("lock-holder: {violation}");
                    return ExitCode::from(VIOLATION);
                }
            }
            Err(error) => eprintln!("lock-holder: {error}"),
        }
    }
}

struct WorkState {
    locks: LockFiles,
    lock: String,
    log: File,
}

impl WorkState {
    async fn work_while_holding(&mut self, mut held: HeldLock) -> Result<(), String> {
        // The process may have been frozen since it acquired the lock, so check that its session
        // cannot have expired meanwhile.
        if !held.lease().is_safe() {
            return Ok(());
        }
        let (shard, fencing_token) = (self.lock.clone(), held.fencing_token().0);
        let lock_entry = LockEntry { pid: std::process::id(), fencing_token };
        self.locks.take(&shard, lock_entry)?;
        self.log_entry(&Entry::Begin { shard: shard.clone(), fencing_token, at_us: now_us() });
        let mut pieces = interval(WORK_INTERVAL);
        for _ in 0..PIECES {
            tokio::select! {
                biased;
                loss = held.lost() => {
                    eprintln!("lock-holder: lock lost, fencing token {fencing_token}: {loss}");
                    break;
                }
                _ = pieces.tick() => {}
            }
            if held.lease().is_safe() {
                self.log_entry(&Entry::Work {
                    shard: shard.clone(),
                    fencing_token,
                    at_us: now_us(),
                });
            }
        }
        self.log_entry(&Entry::End { shard: shard.clone(), fencing_token, at_us: now_us() });
        self.locks.unlock(&shard, lock_entry);
        if let Err(error) = held.release().await {
            eprintln!("lock-holder: release failed, fencing token {fencing_token}: {error}");
        }
        Ok(())
    }

    fn log_entry(&mut self, entry: &Entry) {
        // Write each line with a single call, so that a line is complete even if the process is
        // killed.
        self.log.write_all(format!("{entry}\n").as_bytes()).expect("written");
    }
}
