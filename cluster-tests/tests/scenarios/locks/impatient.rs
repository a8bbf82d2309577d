//! Lock holders that give up on slow nodes and retry at others, under mixed faults. No holder may
//! lose its lock (invariant S16).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use cluster_tests::client::Client;
use cluster_tests::cluster::{Cluster, READY_WITHIN};
use cluster_tests::history::check_leaders;
use cluster_tests::locks::{acquire, session};
use cluster_tests::seed::Seed;
use cluster_tests::simulation::{CLIENTS, HeldRequest};
use cluster_tests::wait::until;
use cluster_tests::{apply, simulated};
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::{operate, three_nodes};

const LOCKS: usize = 12;
const CONTENDERS_PER_LOCK: usize = 2;

/// How long a contender waits before it gives up on a node.
const PATIENCE: Duration = Duration::from_millis(800);

/// Maximum time for which a lock is held. This is longer than a node takes to withdraw a request.
const HOLD_MS_MAX: usize = 3_000;

const FAULTS_LAST: Duration = Duration::from_secs(20);

/// Maximum duration of a fault.
const FAULT_MS_MAX: usize = 3_000;

#[apply(simulated)]
async fn holders_that_give_up_on_nodes_lose_no_hold_under_mixed_faults() {
    let mut seed = Seed::from_env("holders_that_give_up");
    let mut cluster = three_nodes().start().await;
    let end = Instant::now() + FAULTS_LAST;
    let client = cluster.client();
    let mut contenders = JoinSet::new();
    for lock in 0..LOCKS {
        let is_held = Arc::new(AtomicBool::new(false));
        for number in 0..CONTENDERS_PER_LOCK {
            let contender = Contender {
                client: client.with_timeout(PATIENCE),
                session: session(&client.at(1), &format!("{lock}-{number}"), "24h").await,
                lock: format!("lock-{lock}"),
                is_held: is_held.clone(),
                seed: seed.split(),
            };
            contenders.spawn(contender.run(end));
        }
    }
    let mut faults = 0;
    while Instant::now() < end {
        fault(&mut cluster, &mut seed).await;
        cluster.ready().await;
        faults += 1;
    }
    let holds: usize = contenders.join_all().await.into_iter().sum();
    println!("{holds} holds under {faults} faults");
    assert!(holds >= LOCKS, "only {holds} holds");
    check_leaders(&cluster);
}

/// Injects one random fault, and heals it after a random time.
async fn fault(cluster: &mut Cluster, seed: &mut Seed) {
    let client = cluster.client();
    let node = 1 + seed.below(3) as u64;
    let other = 1 + (node + seed.below(2) as u64) % 3;
    let lasts = sleep(Duration::from_millis(seed.below(FAULT_MS_MAX) as u64));
    match seed.below(8) {
        0 => {
            cluster.pause(node);
            lasts.await;
            cluster.resume_node(node);
        }
        1 => {
            cluster.kill(node);
            lasts.await;
            cluster.start(node, &[]);
        }
        2 => {
            cluster.network().cut(cluster.ids().into_iter().map(|other| (node, other)));
            lasts.await;
            cluster.network().cut([]);
        }
        3 => {
            cluster.network().reset(node, other);
            cluster.network().reset(CLIENTS, node);
            lasts.await;
        }
        4 => {
            let _held = cluster.network().hold_request(node, other, "AcquireLock");
            lasts.await;
        }
        5 => {
            // The node gets the requests well before it learns that their clients have gone.
            let hold = |_| cluster.network().hold_request(CLIENTS, node, "wait");
            let held: Vec<_> = (0..LOCKS).map(hold).collect();
            lasts.await;
            held.iter().for_each(HeldRequest::deliver);
            sleep(PATIENCE / 8).await;
        }
        6 => {
            operate(&client, node, "drain").await;
            cluster.kill(other);
            until("a leader is elected", READY_WITHIN, async || {
                client.at(node).get("/v1/apps").await
            })
            .await;
            cluster.start(other, &[]);
            operate(&client, node, "resume").await;
        }
        _ => {
            operate(&client, node, "lead").await;
            lasts.await;
        }
    }
}

struct Contender {
    client: Client,
    session: String,
    lock: String,
    /// Shared by the contenders for the lock.
    is_held: Arc<AtomicBool>,
    seed: Seed,
}

impl Contender {
    /// Acquires and releases the lock until `end`. Returns how often it held the lock.
    async fn run(mut self, end: Instant) -> usize {
        let mut holds = 0;
        while Instant::now() < end {
            let node = self.any_node();
            let Ok(token) = acquire(&self.client.at(node), &self.lock, &self.session, "1m").await
            else {
                sleep(PATIENCE / 16).await;
                continue;
            };
            assert!(!self.is_held.swap(true, Ordering::SeqCst), "{} has two holders", self.lock);
            sleep(Duration::from_millis(self.seed.below(HOLD_MS_MAX) as u64)).await;
            self.is_held.store(false, Ordering::SeqCst);
            self.release(token).await;
            holds += 1;
        }
        holds
    }

    /// Releases the lock, which must still be held. Because of the idempotency key, every retry
    /// gets the response of the attempt that took effect.
    async fn release(&mut self, token: u64) {
        let path = format!("/v1/locks/{}/release", self.lock);
        let key = format!("{} {token}", self.lock);
        loop {
            let node = self.any_node();
            match self
                .client
                .at(node)
                .post_once(&path, &key, &json!({"fencing_token": token}))
                .await
            {
                Ok(_) => return,
                Err(e) => assert_ne!(e.code(), "stale-fencing-token", "{key} was lost"),
            }
            sleep(PATIENCE / 16).await;
        }
    }

    fn any_node(&mut self) -> u64 {
        1 + self.seed.below(3) as u64
    }
}
