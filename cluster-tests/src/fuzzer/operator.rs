//! Operator actions that the fuzzer performs on the cluster while faults are active.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use humantime::format_duration;
use reqwest::Method;
use roster_storage::disk::Backup;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use simulator::log;
use tokio::time::sleep;

use super::setup::{self, RESTORE_GRACE, Security};
use super::{Fuzzer, any, one_in};

/// Nodes join only while the cluster has fewer members than this.
const MEMBERS_MAX: usize = 6;

/// The maximum time that the fuzzer waits after upgrading the nodes before it asks them to raise
/// the cluster version.
const RAISES_WITHIN: Duration = Duration::from_secs(3);

const TOKEN_PATH: &str = "/v1/tokens/clients";

/// The kind of [`Operation`] to perform in a round, or `Nothing` for no operation.
#[derive(Clone, Copy)]
pub enum Action {
    Join,
    Remove,
    Voters,
    ReplaceDisk,
    DamageLog,
    PutBack,
    Drain,
    Resume,
    Lead,
    Restore,
    RotateToken,
    Upgrade,
    Nothing,
}

impl Action {
    pub const ALL: &[Self] = &[
        Self::Join,
        Self::Remove,
        Self::Voters,
        Self::ReplaceDisk,
        Self::ReplaceDisk,
        Self::DamageLog,
        Self::DamageLog,
        Self::PutBack,
        Self::PutBack,
        Self::Drain,
        Self::Drain,
        Self::Resume,
        Self::Lead,
        Self::Lead,
        Self::Restore,
        Self::RotateToken,
        Self::Upgrade,
        Self::Upgrade,
        Self::Nothing,
        Self::Nothing,
    ];
}

#[derive(Debug)]
pub enum Operation {
    Join,
    Remove(u64),
    Voters(u64),
    ReplaceDisk(u64),
    /// Restarts a node whose log has lost its last entries.
    DamageLog(u64),
    /// Replaces a stopped node's log with an older copy, and starts the node. Nothing on the disk
    /// indicates that the log was rolled back.
    PutBack(u64),
    Drain(u64),
    Resume(u64),
    Lead(u64),
    /// Takes a backup before the round's faults, and restores the cluster from it afterwards.
    Restore {
        file: PathBuf,
        revision: u64,
    },
    RotateToken(String),
    /// Restarts these nodes with a new release, and asks the cluster to raise its version to match.
    /// Later, once the fuzzer has stopped injecting faults, one of these nodes is rolled back to
    /// the previous release.
    Upgrade(Vec<u64>),
}

impl Operation {
    /// Returns whether the operation needs all nodes for its final step. That step runs after the
    /// injected faults have ended.
    pub fn needs_all_nodes(&self) -> bool {
        !matches!(self, Self::Drain(_) | Self::Resume(_) | Self::Lead(_))
    }
}

impl Fuzzer {
    /// Creates the tokens whose secrets never change during the run. Until these tokens exist, all
    /// nodes allow unauthenticated requests, even if the run is configured to require tokens.
    pub(super) async fn create_tokens(&mut self) {
        if !self.setup.has_tokens() {
            return;
        }
        let is_required = self.setup.security == Security::RequiredTokens;
        if is_required {
            self.members.values_mut().for_each(|it| it.push("--allow-unauthenticated".into()));
        }
        for name in [setup::PLAIN, setup::AGENTS, setup::SMALL, setup::FICKLE, setup::OPERATOR] {
            let path = format!("/v1/tokens/{name}");
            let body = setup::token_body(name);
            let put =
                async |it: &Self| it.cluster.client().at(it.any_member()).put(&path, &body).await;
            self.until("L5: a token has to be created", put).await;
        }
        if is_required {
            self.members.values_mut().for_each(Vec::clear);
            self.cluster.kill_all();
        }
    }

    /// Waits for the initial nodes to be ready, then adds the remaining nodes to the cluster.
    pub(super) async fn grow(&mut self) {
        self.settle().await;
        for _ in self.setup.first_nodes..self.setup.voters + self.setup.standbys {
            self.members.insert(self.cluster.add_node(1), Vec::new());
        }
        self.settle().await;
        self.put("/v1/cluster/voters", json!({"count": self.setup.voters})).await;
        self.settle().await;
    }

    /// Randomly chooses an administrative operation, such as removing a node, for this round of
    /// fuzzing. Returns `None` if no operation should be performed in this round.
    pub(super) async fn prepare_operation(&mut self) -> Option<Operation> {
        let node = self.favourite_member();
        let operation = match fastrand::choice(&self.actions)? {
            Action::Drain => Operation::Drain(node),
            Action::Resume => Operation::Resume(node),
            Action::Lead => Operation::Lead(node),
            Action::RotateToken if self.setup.has_tokens() => Operation::RotateToken(new_token()),
            _ if !self.broken.is_empty() => return None,
            Action::Join if self.members.len() < MEMBERS_MAX => Operation::Join,
            Action::Remove => Operation::Remove(node),
            Action::Voters => Operation::Voters(any([3, 5])),
            Action::ReplaceDisk => Operation::ReplaceDisk(node),
            Action::DamageLog => Operation::DamageLog(node),
            Action::PutBack => return Some(self.stop_to_put_back(node).await),
            Action::Restore => self.back_up().await,
            Action::Upgrade => {
                let skipped = one_in(3).then_some(node);
                let nodes = self.members.keys().copied().filter(|id| Some(*id) != skipped);
                Operation::Upgrade(nodes.collect())
            }
            Action::Join | Action::RotateToken | Action::Nothing => return None,
        };
        // Let the cluster settle first: it cannot survive losing a second disk before the first is
        // replaced.
        if operation.needs_all_nodes() {
            self.settle().await;
        }
        Some(operation)
    }

    /// Stops a node whose log is about to be rolled back, and waits until all other nodes have
    /// every entry in the stopped node's log.
    ///
    /// The wait prevents data loss. After the rollback, only the current leader would notice that
    /// the node has lost entries (invariant S18). If a fault took the leader down before the other
    /// nodes had those entries, the entries could be lost for good.
    async fn stop_to_put_back(&mut self, id: u64) -> Operation {
        self.settle().await;
        self.members.remove(&id);
        self.cut_power(id);
        self.put("/v1/apps/pay/documents/stopped", json!(id)).await;
        for other in Vec::from_iter(self.members.keys().copied()) {
            let read = async |it: &Self| it.client().at(other).get("/v1/apps?limit=1").await;
            self.until("L5: a node has to catch up", read).await;
        }
        Operation::PutBack(id)
    }

    /// Starts an operation, and returns the node that it affects most.
    pub(super) fn begin_operation(&mut self, operation: &Operation) -> Option<u64> {
        log(format!("operation: {operation:?}"));
        let of_node = |id: u64, action: &str| format!("/v1/cluster/nodes/{id}{action}");
        match *operation {
            Operation::Join => {
                let id = self.cluster.join(self.any_member());
                self.members.insert(id, Vec::new());
            }
            Operation::Remove(id) => {
                self.leaving.insert(id);
                self.ask(Method::DELETE, of_node(id, ""), None);
            }
            Operation::Voters(count) => {
                self.ask(Method::PUT, "/v1/cluster/voters".into(), Some(json!({"count": count})));
            }
            Operation::ReplaceDisk(id) => {
                self.cut_power(id);
                let others = self.members.keys().filter(|other| **other != id);
                let through = fastrand::choice(Vec::from_iter(others)).expect("a second node");
                self.cluster.replace_disk(id, *through);
                self.members.insert(id, vec!["--replace-disk".into()]);
            }
            Operation::DamageLog(id) | Operation::PutBack(id) => {
                self.cut_power(id);
                let leaves_trace = matches!(operation, Operation::DamageLog(_));
                self.cluster.disk(id).lose_entries(fastrand::u64(..10), leaves_trace);
                self.cluster.start(id, &[]);
                self.members.insert(id, Vec::new());
            }
            Operation::Drain(id) => self.ask(Method::POST, of_node(id, "/drain"), None),
            Operation::Resume(id) => self.ask(Method::POST, of_node(id, "/resume"), None),
            Operation::Lead(id) => self.ask(Method::POST, of_node(id, "/lead"), None),
            Operation::RotateToken(ref token) => {
                self.ask(Method::PUT, TOKEN_PATH.into(), Some(token_body(token)));
            }
            Operation::Upgrade(ref nodes) => {
                self.probe.release_beside(self.members.keys().copied().collect());
                nodes.iter().for_each(|id| self.restart_with_release(*id, false));
                for _ in 0..3 {
                    let path = "/v1/cluster/upgrade".into();
                    self.ask_after(
                        RAISES_WITHIN.mul_f64(fastrand::f64()),
                        Method::POST,
                        path,
                        None,
                    );
                }
            }
            Operation::Restore { .. } => {}
        }
        match *operation {
            Operation::ReplaceDisk(id)
            | Operation::DamageLog(id)
            | Operation::PutBack(id)
            | Operation::Lead(id) => Some(id),
            Operation::Join
            | Operation::Remove(_)
            | Operation::Voters(_)
            | Operation::Upgrade(_) => Some(self.leader),
            _ => None,
        }
        .filter(|id| self.members.contains_key(id))
    }

    fn restart_with_release(&mut self, id: u64, is_outdated: bool) {
        self.cut_power(id);
        self.probe.set_outdated(id, is_outdated);
        self.gone_back.extend(is_outdated.then_some(id));
        self.cluster.start(id, &[]);
    }

    /// Sends a request once, without waiting for the response. The cluster may reject it.
    fn ask(&self, method: Method, path: String, body: Option<Value>) {
        self.ask_after(Duration::ZERO, method, path, body);
    }

    fn ask_after(&self, delay: Duration, method: Method, path: String, body: Option<Value>) {
        let client = self.cluster.client().with_token(self.setup.operator_token());
        let node = self.any_member();
        self.operator_requests.spawn(async move {
            sleep(delay).await;
            let at = client.at(node);
            let request = body.iter().fold(at.request(method, &path), |it, body| it.json(body));
            log(format!(
                "{path}: {:?}",
                at.send(request).await.map(drop).map_err(|e| e.to_string())
            ));
        });
    }

    pub(super) async fn end_operation(&mut self, operation: Operation) {
        match operation {
            Operation::Restore { file, revision } => {
                // The default grace period is too long for a run, so restore again with a shorter
                // one.
                if !one_in(3) {
                    self.restore(&file, revision, None).await;
                    self.settle().await;
                }
                self.restore(&file, revision, Some(RESTORE_GRACE)).await;
            }
            Operation::RotateToken(token) => self.end_rotation(&token).await,
            Operation::Upgrade(nodes) => {
                self.pass(RAISES_WITHIN).await;
                let id = fastrand::choice(nodes).filter(|id| self.members.contains_key(id));
                id.into_iter().for_each(|id| self.restart_with_release(id, true));
            }
            _ => {}
        }
        self.settle().await;
    }

    async fn back_up(&mut self) -> Operation {
        let download = async |it: &Self| {
            let client = it.client();
            let at = client.at(it.any_member());
            let response = at.begin(at.request(Method::GET, "/v1/backup")).await;
            response.map_err(|e| e.to_string())?.bytes().await.map_err(|e| e.to_string())
        };
        let bytes = self.until("L5: a node has to send a backup", download).await;
        let file = simulator::dir().join("backup");
        fs::write(&file, bytes).expect("it is written");
        let revision = Backup::open(&file).expect("S8: a backup is intact").summary.revision.0;
        Operation::Restore { file, revision }
    }

    async fn restore(&mut self, backup: &Path, revision: u64, grace: Option<Duration>) {
        log("all nodes are lost, and the cluster is restored");
        self.cluster.kill_all();
        self.checker.restored(revision, grace);
        self.cluster.ids().into_iter().for_each(|id| self.probe.set_outdated(id, false));
        self.cluster = self.setup.plan(self.setup.voters).prepare();
        self.members = self.cluster.ids().into_iter().map(|id| (id, Vec::new())).collect();
        let grace = grace.map(|it| format!("--restore-grace={}", format_duration(it)));
        let arguments = [format!("--restore={}", backup.display())].into_iter().chain(grace);
        self.members.insert(1, arguments.collect());
        self.leaving.clear();
        self.leader = 1;
        self.install_token().await;
        self.clients.start_auditor();
    }

    /// Gives the clients' token a new secret, if the run uses tokens.
    pub(super) async fn install_token(&mut self) {
        if self.setup.has_tokens() {
            self.end_rotation(&new_token()).await;
        }
    }

    async fn end_rotation(&mut self, token: &str) {
        self.put(TOKEN_PATH, token_body(token)).await;
        fs::write(self.setup.token_file().expect("it is secured"), token).expect("it is written");
    }
}

fn new_token() -> String {
    let secret: String = std::iter::repeat_with(fastrand::alphanumeric).take(43).collect();
    format!("rst_clients_{secret}")
}

fn token_body(token: &str) -> Value {
    json!({"grants": ["operate *"], "sha256": hex::encode(Sha256::digest(token)), "overlap": "3s"})
}
