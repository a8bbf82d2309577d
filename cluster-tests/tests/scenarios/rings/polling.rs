//! Members of a ring share the polling of keys. Each key is polled by one member, even after
//! failures.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use async_trait::async_trait;
use cluster_tests::client::{Client, instance};
use cluster_tests::cluster::{Cluster, READY_WITHIN};
use cluster_tests::rings::keys;
use cluster_tests::seed::Seed;
use cluster_tests::wait::until;
use cluster_tests::{apply, simulated};
use roster_client::{Client as Member, Registration, RingMember, RingView, RingWork};
use serde_json::json;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use super::enable_ring;
use crate::three_nodes;

const APP: &str = "pollers";
const MEMBERS: usize = 3;
const KEYS: usize = 1_000;
const TTL: Duration = Duration::from_secs(2);

/// Interval between two polling rounds. In each round, a ring member polls all keys that it owns.
const ROUND_EVERY: Duration = Duration::from_millis(100);

/// Time that a member takes to stop work on keys that it lost. Long on purpose, so that a new owner
/// that starts too early is caught.
const STOPPING_TAKES: Duration = Duration::from_millis(300);

/// Records the rounds of all members, and the member that currently works on each key.
#[derive(Clone, Debug, Default)]
struct WorkTracker(Arc<Mutex<WorkState>>);

#[derive(Debug, Default)]
struct WorkState {
    rounds: Vec<Round>,
    /// The member that does the long-running work on each key. Unlike a poll, this work spans many
    /// rounds, and two members must never do it at once.
    at_work: BTreeMap<String, usize>,
}

/// One polling round of a member. The member reads the ring, then polls the keys that it owns.
#[derive(Clone, Debug)]
struct Round {
    member: usize,
    begun: Instant,
    epoch: u64,
    polled: Vec<String>,
}

impl WorkTracker {
    fn lock(&self) -> MutexGuard<'_, WorkState> {
        self.0.lock().expect("no member panicked meanwhile")
    }

    fn free(&self, member: usize, mut lost: impl FnMut(&str) -> bool) {
        self.lock().at_work.retain(|key, by| *by != member || !lost(key));
    }
}

/// Callbacks that stop a member's work on keys.
struct Work {
    number: usize,
    tracker: WorkTracker,
}

#[async_trait]
impl RingWork for Work {
    async fn stop_lost(&self, _old: &RingView, new: &RingView) {
        sleep(STOPPING_TAKES).await;
        let id = id_of(self.number);
        self.tracker.free(self.number, |key| new.owner(key.as_bytes()) != Some(id.as_str()));
    }

    async fn stop_all(&self) {
        self.tracker.free(self.number, |_| true);
    }
}

fn id_of(member: usize) -> String {
    format!("m{member}")
}

/// A member that polls until it is killed.
struct Polling(JoinHandle<()>);

impl Polling {
    async fn start(cluster: &Cluster, tracker: &WorkTracker, number: usize) -> Self {
        let client = Member::new(&cluster.endpoints(number)).expect("a client");
        let registration = Registration {
            ip: "192.0.2.1".into(),
            port: 1,
            ttl: Some(TTL),
            ..Registration::default()
        };
        let work = Arc::new(Work { number, tracker: tracker.clone() });
        let member = client.join_ring(APP, &id_of(number), registration, work).await;
        let member = member.expect("it joins");
        Self(tokio::spawn(poll(client, member, number, tracker.clone())))
    }

    /// Simulates a crash: stops the member's heartbeats and work immediately, without deregistering
    /// it.
    async fn crash(self, number: usize, tracker: &WorkTracker) {
        self.0.abort();
        assert!(self.0.await.is_err_and(|why| why.is_cancelled()), "it ended by itself");
        tracker.free(number, |_| true);
    }
}

async fn poll(client: Member, member: RingMember, number: usize, tracker: WorkTracker) {
    let (keys, id) = (keys(KEYS), id_of(number));
    loop {
        let begun = Instant::now();
        // Fails while there is no leader; the next round follows soon.
        if let Ok(ring) = client.ring(APP).await {
            let is_owned = |key: &&String| ring.owner(key.as_bytes()) == Some(id.as_str());
            let polled = keys.iter().filter(is_owned).cloned().collect();
            let round = Round { member: number, begun, epoch: ring.epoch().0, polled };
            tracker.lock().rounds.push(round);
        }
        start_allowed_work(&member, number, &keys, &tracker);
        sleep(ROUND_EVERY).await;
    }
}

fn start_allowed_work(member: &RingMember, number: usize, keys: &[String], tracker: &WorkTracker) {
    // Hold the mutex from the `may_start` check until the key is recorded. The `RingWork` callbacks
    // take the same mutex, so they cannot miss work that has just been allowed to start.
    let mut state = tracker.lock();
    for key in keys {
        if member.may_start(key.as_bytes()) {
            let before = state.at_work.insert(key.clone(), number);
            let alone = before.is_none_or(|by| by == number);
            assert!(alone, "{key} is worked on by {before:?} and by {number}");
        }
    }
}

#[apply(simulated)]
async fn of_two_members_with_one_id_only_the_newer_one_has_a_fencing_token_and_it_is_larger() {
    let cluster = three_nodes().start().await;
    let client = cluster.client();
    client.at(1).put(&format!("/v1/apps/{APP}"), &json!({})).await.expect("made");
    enable_ring(&client.at(1), APP).await;
    let join = async || {
        let client = Member::new(&cluster.endpoints(0)).expect("a client");
        let ttl = Some(Duration::from_secs(10));
        let registration = Registration { ttl, takeover: true, ..Registration::default() };
        let work = Arc::new(Work { number: 0, tracker: WorkTracker::default() });
        let member = client.join_ring(APP, &id_of(0), registration, work).await.expect("it joins");
        let has_token = async || member.fencing_token().ok_or("none");
        (until("it has a fencing token", READY_WITHIN, has_token).await, member)
    };
    let (old_token, old) = join().await;
    let (new_token, new) = join().await;
    assert!(new_token > old_token, "{new_token} after {old_token}");
    until("the old member has no fencing token", READY_WITHIN, async || {
        old.fencing_token().map_or(Ok(()), Err)
    })
    .await;
    until("the new member has one", READY_WITHIN, async || new.fencing_token().ok_or("none")).await;
}

#[apply(simulated)]
async fn every_key_has_one_owner_from_the_first_round_after_a_crash() {
    let mut seed = Seed::from_env("every_key_has_one_owner");
    let mut cluster = three_nodes().start().await;
    let client = cluster.client();
    let leader = cluster.leader().await;
    client.at(leader).put(&format!("/v1/apps/{APP}"), &json!({})).await.expect("made");
    enable_ring(&client.at(leader), APP).await;
    let tracker = WorkTracker::default();
    let mut members = BTreeMap::new();
    for number in 0..MEMBERS {
        members.insert(number, Polling::start(&cluster, &tracker, number).await);
    }
    wait_until_all_keys_have_workers(&tracker, &members).await;

    let killed = seed.below(MEMBERS);
    members.remove(&killed).expect("it is there").crash(killed, &tracker).await;
    let removed = is_removed(&client, leader, killed).await;
    first_rounds_cover_all(&tracker, &members, removed).await;
    wait_until_all_keys_have_workers(&tracker, &members).await;
    println!("all keys have owners again {:?} after the eviction", removed.elapsed());

    // A change of the leader moves no keys, and the new leader can assign keys to a new member.
    cluster.kill(leader);
    members.insert(MEMBERS, Polling::start(&cluster, &tracker, MEMBERS).await);
    let joined = Instant::now();
    first_rounds_cover_all(&tracker, &members, joined).await;
    wait_until_all_keys_have_workers(&tracker, &members).await;
    each_epoch_gave_a_key_to_one(&tracker);
    for (number, member) in members {
        member.crash(number, &tracker).await;
    }
}

/// Waits until a member is evicted; returns the time at which the eviction was seen.
async fn is_removed(client: &Client, node: u64, member: usize) -> Instant {
    until("the member is evicted", TTL * 5, async || {
        match client.at(node).get(&instance(APP, &id_of(member))).await {
            Err(failed) if failed.code() == "unknown-instance" => Ok(Instant::now()),
            Err(failed) => Err(failed.to_string()),
            Ok(_) => Err("it is there".into()),
        }
    })
    .await
}

/// Takes each member's first polling round after the time `after`, and checks that these rounds
/// together polled each key exactly once.
async fn first_rounds_cover_all(
    tracker: &WorkTracker,
    members: &BTreeMap<usize, Polling>,
    after: Instant,
) {
    let rounds = until("each member has polled", READY_WITHIN, async || {
        let state = tracker.lock();
        let first = |member: &usize| {
            let of_it = |round: &&Round| round.member == *member && round.begun > after;
            state.rounds.iter().find(of_it).cloned().ok_or(*member)
        };
        members.keys().map(first).collect::<Result<Vec<_>, _>>()
    })
    .await;
    let mut polled: Vec<_> = rounds.iter().flat_map(|round| &round.polled).collect();
    polled.sort();
    let epochs: Vec<_> = rounds.iter().map(|round| (round.member, round.epoch)).collect();
    assert_eq!(polled.len(), KEYS, "polled in the first rounds, with epochs {epochs:?}");
    polled.dedup();
    assert_eq!(polled.len(), KEYS, "some were polled twice, with epochs {epochs:?}");
}

/// Waits until each key has a member that works on it. `start_allowed_work` checks that no key has
/// two.
async fn wait_until_all_keys_have_workers(
    tracker: &WorkTracker,
    members: &BTreeMap<usize, Polling>,
) {
    until("each key is worked on", READY_WITHIN, async || {
        for (number, member) in members {
            assert!(!member.0.is_finished(), "member {number} has ended");
        }
        let state = tracker.lock();
        let by: BTreeSet<_> = state.at_work.values().collect();
        let all = state.at_work.len() == KEYS && by.len() == members.len();
        if all { Ok(()) } else { Err(format!("{} keys by {by:?}", state.at_work.len())) }
    })
    .await;
}

fn each_epoch_gave_a_key_to_one(tracker: &WorkTracker) {
    let mut owners = BTreeMap::new();
    for round in &tracker.lock().rounds {
        for key in &round.polled {
            let first = *owners.entry((round.epoch, key.clone())).or_insert(round.member);
            assert_eq!(first, round.member, "{key} was polled by two under one epoch: {round:?}");
        }
    }
}
