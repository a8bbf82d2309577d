//! Mutual exclusion: processes hold one Roster lock in turn, while nodes and holders die or freeze.
//! Each holder keeps a local file while it works, so the test can detect two simultaneous holders.

use std::collections::BTreeMap;
use std::fs;
use std::time::{Duration, Instant};

use cluster_tests::client::Client;
use cluster_tests::cluster::Cluster;
use cluster_tests::exclusive_work::LockFiles;
use cluster_tests::locks::{all_nodes_agree, release};
use cluster_tests::seed::Seed;
use cluster_tests::wait::until;
use cluster_tests::work_log::{self, Entry, ProcessLog};
use cluster_tests::workers::{TTL, Worker, WorkerSettings};
use tempfile::TempDir;
use tokio::task::JoinHandle;

use crate::three_nodes;

const LOCK: &str = "db";
const HOLDERS: usize = 4;

/// Number of times that the lock has to change hands after each fault.
const HANDOVERS: usize = 8;

/// Time limit for [`HANDOVERS`] handovers of the lock. Long enough for a dead holder's TTL and a
/// Raft election on a busy machine.
const PROGRESS_WITHIN: Duration = Duration::from_secs(40);

#[derive(Clone, Copy, Debug)]
enum Step {
    TheLeaderIsKilled,
    TheLeaderIsPaused,
    TheLeaderIsRestarted,
    AFollowerIsKilled,
    TheHolderIsKilled,
    TheHolderIsFrozen,
}

const STEPS: [Step; 7] = [
    Step::TheLeaderIsKilled,
    Step::TheLeaderIsPaused,
    Step::TheLeaderIsRestarted,
    Step::AFollowerIsKilled,
    Step::TheHolderIsKilled,
    Step::TheHolderIsFrozen,
    Step::TheHolderIsFrozen,
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lock_never_has_two_holders_and_keeps_changing_hands_despite_failures() {
    let mut seed = Seed::from_env("a_lock_never_has_two_holders");
    let mut scenario = Scenario::begin().await;
    scenario.wait_for_progress().await;
    let stale = scenario.stale_releases(&mut seed);
    let mut steps = STEPS.to_vec();
    while !steps.is_empty() {
        let step = steps.swap_remove(seed.below(steps.len()));
        let begun = Instant::now();
        match step {
            Step::TheLeaderIsKilled => scenario.the_leader_is_killed().await,
            Step::TheLeaderIsPaused => scenario.the_leader_is_paused().await,
            Step::TheLeaderIsRestarted => scenario.the_leader_is_restarted().await,
            Step::AFollowerIsKilled => scenario.a_follower_is_killed(&mut seed).await,
            Step::TheHolderIsKilled => scenario.the_holder_is_killed().await,
            Step::TheHolderIsFrozen => scenario.the_holder_is_frozen().await,
        }
        scenario.wait_for_progress().await;
        println!("{step:?}: {} ms", begun.elapsed().as_millis());
    }
    stale.abort();
    let refused = stale.await.expect_err("it was ended").is_cancelled();
    assert!(refused, "a release with an outdated fencing token was accepted");
    let checked = work_log::check(&scenario.ends());
    println!("{checked:?}");
    assert!(checked.spans > STEPS.len() * HANDOVERS, "too few handovers: {checked:?}");
    all_nodes_agree(&scenario.cluster, &scenario.client, "lock=db").await;
}

struct Scenario {
    cluster: Cluster,
    client: Client,
    worker_settings: WorkerSettings,
    locks: LockFiles,
    holders: BTreeMap<String, Worker>,
    process_logs: Vec<ProcessLog>,
    started: usize,
    folder: TempDir,
}

impl Scenario {
    async fn begin() -> Self {
        let cluster = three_nodes().start().await;
        let folder = TempDir::with_prefix("roster-holders-").expect("a folder");
        let [marks, logs] = ["marks", "logs"].map(|name| folder.path().join(name));
        for made in [&marks, &logs] {
            fs::create_dir(made).expect("a folder");
        }
        let worker_settings = WorkerSettings {
            binary: env!("CARGO_BIN_EXE_lock-holder").into(),
            nodes: cluster.endpoints(0),
            set: LOCK.into(),
            app: "-".into(),
            locks: marks.clone(),
            logs,
        };
        let mut scenario = Self {
            client: cluster.client(),
            cluster,
            worker_settings,
            locks: LockFiles::in_folder(&marks),
            holders: BTreeMap::new(),
            process_logs: Vec::new(),
            started: 0,
            folder,
        };
        for _ in 0..HOLDERS {
            scenario.start_holder();
        }
        scenario
    }

    /// Starts a process that competes for the lock. The processes begin at different nodes, to
    /// spread over the cluster.
    fn start_holder(&mut self) {
        let id = format!("h{}", self.started);
        self.worker_settings.nodes = self.cluster.endpoints(self.started);
        let holder = self.worker_settings.start(&id, "-", self.started);
        self.started += 1;
        self.holders.insert(id, holder);
    }

    fn begun(&self) -> usize {
        let ended = self.process_logs.iter().map(|log| begins(&log.entries));
        ended.chain(self.holders.values().map(|one| begins(&one.entries()))).sum()
    }

    /// Waits until the lock has changed hands [`HANDOVERS`] times; checks that no two processes
    /// held it at the same time.
    async fn wait_for_progress(&mut self) {
        let wanted = self.begun() + HANDOVERS;
        until("the lock changes hands", PROGRESS_WITHIN, async || {
            let now = self.begun();
            if now >= wanted { Ok(()) } else { Err(format!("{now} of {wanted} times")) }
        })
        .await;
        if let Some(violations) = self.locks.violations() {
            panic!("two held the lock:\n{violations}");
        }
        for (id, holder) in &mut self.holders {
            let ended = holder.ended();
            assert_eq!(ended, None, "{id} exited:\n{}", holder.output());
        }
    }

    async fn the_leader_is_killed(&mut self) {
        let leader = self.cluster.leader().await;
        self.cluster.kill(leader);
        self.wait_for_progress().await;
        self.restart_node(leader).await;
    }

    async fn the_leader_is_restarted(&mut self) {
        let leader = self.cluster.leader().await;
        self.cluster.stop(leader).await;
        self.restart_node(leader).await;
    }

    async fn a_follower_is_killed(&mut self, seed: &mut Seed) {
        let (_, followers) = self.cluster.leader_and_followers().await;
        let killed = followers[seed.below(followers.len())];
        self.cluster.kill(killed);
        self.wait_for_progress().await;
        self.restart_node(killed).await;
    }

    async fn restart_node(&mut self, node: u64) {
        self.cluster.start(node, &[]);
        self.cluster.ready().await;
    }

    /// Pauses the leader. Waiters connected to it have to notice and try another node.
    async fn the_leader_is_paused(&mut self) {
        let leader = self.cluster.leader().await;
        self.cluster.pause(leader);
        self.wait_for_progress().await;
        self.cluster.resume_node(leader);
        self.cluster.leader().await;
    }

    /// Freezes the lock's holder in the middle of its work, and returns the holder's id. If the
    /// holder turns out to have just finished its work, resumes it and tries again.
    async fn stop_during_work(
        &mut self,
        freeze: impl Fn(&mut Worker),
        resume: impl Fn(&mut Worker),
    ) -> String {
        let (locks, holders) = (self.locks.clone(), &mut self.holders);
        until("a holder is stopped during its work", PROGRESS_WITHIN, async || {
            let mark = locks.all().remove(LOCK).ok_or("nobody holds it")?;
            let holder = holders.iter_mut().find(|(_, one)| one.pid() == mark.pid);
            let (id, holder) = holder.ok_or("the holder is dead")?;
            locks.will_be_frozen(mark.pid);
            freeze(holder);
            if is_at_work(&holder.entries(), mark.fencing_token) {
                return Ok(id.clone());
            }
            resume(holder);
            locks.has_resumed(mark.pid);
            Err("the holder had finished")
        })
        .await
    }

    async fn the_holder_is_frozen(&mut self) {
        let id = self.stop_during_work(Worker::freeze, Worker::resume).await;
        let fencing_token = last_begin(&self.holders[&id].entries());
        // The other processes get the lock only after the frozen holder's session has expired. So
        // the holder resumes with an outdated fencing token.
        self.wait_for_progress().await;
        let holder = self.holders.get_mut(&id).expect("it is there");
        let pid = holder.pid();
        holder.resume();
        until("the resumed holder has stopped its work", TTL * 10, async || {
            if is_at_work(&holder.entries(), fencing_token) { Err(holder.output()) } else { Ok(()) }
        })
        .await;
        self.locks.has_resumed(pid);
    }

    async fn the_holder_is_killed(&mut self) {
        let id = self.stop_during_work(Worker::freeze, Worker::resume).await;
        let mut holder = self.holders.remove(&id).expect("it is there");
        holder.kill();
        self.process_logs.push(holder.process_log());
        self.start_holder();
    }

    /// Keeps sending releases with outdated fencing tokens to all nodes, until it is aborted.
    fn stale_releases(&self, seed: &mut Seed) -> JoinHandle<()> {
        let (client, logs, mut seed) =
            (self.client.clone(), self.worker_settings.logs.clone(), seed.split());
        tokio::spawn(async move {
            loop {
                let mut tokens = tokens_in(&logs);
                // Leave out the newest token, which may still be valid.
                tokens.pop();
                let near = tokens.len().saturating_sub(HANDOVERS);
                let fencing_token = tokens[near + seed.below(tokens.len() - near)];
                let at = 1 + seed.below(3) as u64;
                match release(&client.at(at), LOCK, fencing_token).await {
                    Ok(answer) => {
                        panic!(
                            "the outdated fencing token {fencing_token} was accepted: {}",
                            answer.text
                        )
                    }
                    Err(failed) if failed.status().is_some_and(|status| status < 500) => {
                        assert_eq!(failed.code(), "stale-fencing-token", "{failed}");
                    }
                    // The node is down, or there is no leader.
                    Err(_) => {}
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        })
    }

    fn ends(&mut self) -> Vec<ProcessLog> {
        while let Some((_, mut holder)) = self.holders.pop_first() {
            holder.kill();
            self.process_logs.push(holder.process_log());
        }
        assert!(self.folder.path().exists(), "the folder was removed too early");
        std::mem::take(&mut self.process_logs)
    }
}

/// Returns the fencing tokens of all logged work, in ascending order.
fn tokens_in(logs: &std::path::Path) -> Vec<u64> {
    let files = fs::read_dir(logs).expect("the logs").map(|entry| entry.expect("a file").path());
    let logs = files.filter(|path| path.extension().is_some_and(|extension| extension == "log"));
    let texts: Vec<_> = logs.map(|log| fs::read_to_string(log).expect("a log")).collect();
    let lines = texts.iter().flat_map(|text| text.split_inclusive('\n'));
    let mut tokens: Vec<_> = lines
        .filter_map(|line| match Entry::parse(line)? {
            Entry::Begin { fencing_token, .. } => Some(fencing_token),
            Entry::End { .. } | Entry::Work { .. } => None,
        })
        .collect();
    tokens.sort_unstable();
    tokens
}

fn begins(entries: &[Entry]) -> usize {
    entries.iter().filter(|entry| matches!(entry, Entry::Begin { .. })).count()
}

fn last_begin(entries: &[Entry]) -> u64 {
    let mut fencing_tokens = entries.iter().filter_map(|entry| match entry {
        Entry::Begin { fencing_token, .. } => Some(*fencing_token),
        Entry::End { .. } | Entry::Work { .. } => None,
    });
    fencing_tokens.next_back().expect("work in progress")
}

/// Returns true if the work under this fencing token began and has not ended.
fn is_at_work(entries: &[Entry], wanted: u64) -> bool {
    let began = |entry: &Entry| matches!(entry, Entry::Begin { fencing_token, .. } if *fencing_token == wanted);
    let ended = |entry: &Entry| matches!(entry, Entry::End { fencing_token, .. } if *fencing_token == wanted);
    entries.iter().any(began) && !entries.iter().any(ended)
}
