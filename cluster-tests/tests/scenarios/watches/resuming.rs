//! Watches resumed from any revision on any node all deliver the same history.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use cluster_tests::churn::{APPS, Churn};
use cluster_tests::client::{CallError, Client};
use cluster_tests::cluster::Cluster;
use cluster_tests::seed::Seed;
use cluster_tests::wait::until;
use cluster_tests::watch::{Form, Interest, Listener, Stream, WatchHistory};
use cluster_tests::{apply, simulated};
use roster_client::{Client as Resuming, Item, Watch, WatchRequest};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::watch_from_snapshot;
use crate::three_nodes;

/// Number of nodes that are killed or stopped, one after the other.
const FAULTS: usize = 3;

/// Number of acknowledged writes between two faults.
const WRITES_BETWEEN: usize = 40;

/// Size of the watch cache in changes. A watch that resumes from a recent revision is served from
/// the cache, and one that resumes from an older revision needs the history on disk.
const CACHE_SIZE: usize = 400;

#[apply(simulated)]
async fn resumed_watches_deliver_one_history_despite_failures() {
    let mut seed = Seed::from_env("resumed_watches");
    let mut cluster =
        three_nodes().set("--watch-cache-size", CACHE_SIZE).snapshot_every(100).start().await;
    let client = cluster.client();
    let watch_history = WatchHistory::new();
    let watching = Watching::start(&cluster, &watch_history, &mut seed);
    let churn = Churn::start(&client, &watch_history, 4, &mut seed);
    for fault in 0..FAULTS {
        wait_for_writes(&watch_history).await;
        let leader = cluster.leader().await;
        let ids = cluster.ids();
        let any = ids[seed.below(ids.len())];
        let (victim, graceful) =
            if fault == 0 { (leader, false) } else { (any, seed.below(3) == 0) };
        println!(
            "node {victim} is {}; the leader is {leader}",
            if graceful { "stopped" } else { "killed" }
        );
        if graceful {
            cluster.stop(victim).await;
        } else {
            cluster.kill(victim);
        }
        wait_for_writes(&watch_history).await;
        cluster.start(victim, &[]);
        cluster.ready().await;
    }
    wait_for_writes(&watch_history).await;
    churn.stop().await;
    cluster.converged().await;
    for node in cluster.ids() {
        // Record each node's final state, which `check` compares with the watched changes.
        let (_, listener) = watch_from_snapshot(&client, node).await;
        watch_history.record(listener);
    }
    let upto = watch_history.newest();
    let outcomes = watching.stop(upto).await;
    println!("{outcomes:?}");
    let checked = watch_history.check();
    assert!(checked.covered.1 >= upto, "not all changes up to {upto} are known: {checked:?}");
    assert!(checked.lists > 20 && checked.runs > 40, "too little was compared: {checked:?}");
    let resumed = outcomes.resumed.load(Ordering::Relaxed);
    assert!(resumed > 20, "too few resumed watches: {outcomes:?}");
}

async fn wait_for_writes(watch_history: &WatchHistory) {
    let wanted = watch_history.writes() + WRITES_BETWEEN;
    until("writers make progress", Duration::from_secs(30), async || {
        let writes = watch_history.writes();
        if writes >= wanted { Ok(()) } else { Err(format!("{writes} of {wanted} writes")) }
    })
    .await;
}

/// Counts of watch requests, by outcome.
#[derive(Debug, Default)]
struct Outcomes {
    resumed: AtomicUsize,
    snapshots: AtomicUsize,
    compacted: AtomicUsize,
    too_early: AtomicUsize,
    unavailable: AtomicUsize,
    /// Streams whose end the node announced with a last message: `bye`, `lagging` or `compacted`.
    end_announced: AtomicUsize,
    broke: AtomicUsize,
}

/// The running watchers and readers.
struct Watching {
    stop: Arc<AtomicBool>,
    outcomes: Arc<Outcomes>,
    watch_history: WatchHistory,
    /// Clients that watch everything from the start. Their watches resume automatically.
    full_watches: JoinSet<(Watch, Listener)>,
    others: JoinSet<()>,
}

impl Watching {
    fn start(cluster: &Cluster, watch_history: &WatchHistory, seed: &mut Seed) -> Self {
        let stop = Arc::<AtomicBool>::default();
        let outcomes = Arc::<Outcomes>::default();
        let mut full_watches = JoinSet::new();
        for first in 0..2 {
            let client = Resuming::new(&cluster.endpoints(first)).expect("a client");
            full_watches.spawn(watch_all(client, stop.clone()));
        }
        let mut others = JoinSet::new();
        let mut random_reader = || RandomReader {
            client: cluster.client(),
            watch_history: watch_history.clone(),
            seed: seed.split(),
            stop: stop.clone(),
            outcomes: outcomes.clone(),
        };
        for _ in 0..4 {
            others.spawn(random_reader().watch_randomly());
        }
        others.spawn(random_reader().list());
        Self { stop, outcomes, watch_history: watch_history.clone(), full_watches, others }
    }

    /// Stops the readers. Waits until the watches in `full_watches` have reached `revision`, and
    /// records what they received.
    async fn stop(mut self, revision: u64) -> Arc<Outcomes> {
        self.stop.store(true, Ordering::Relaxed);
        while let Some(ended) = self.others.join_next().await {
            ended.expect("no reader panicked");
        }
        while let Some(ended) = self.full_watches.join_next().await {
            let (mut watch, mut listener) = ended.expect("no reader panicked");
            while listener.upto().is_none_or(|upto| upto < revision) {
                take(&mut watch, &mut listener).await;
            }
            self.watch_history.record(listener);
        }
        self.outcomes
    }
}

async fn watch_all(client: Resuming, stop: Arc<AtomicBool>) -> (Watch, Listener) {
    let mut watch = client.watch(WatchRequest::default());
    let mut listener = Listener::new("the client", Interest::all(), None);
    while !stop.load(Ordering::Relaxed) {
        if let Ok(item) = timeout(Duration::from_millis(200), watch.next()).await {
            listener.take_item(&item.expect("the watch continues"));
        }
    }
    (watch, listener)
}

async fn take(watch: &mut Watch, listener: &mut Listener) {
    let item: Item = match timeout(Duration::from_secs(20), watch.next()).await {
        Ok(item) => item.expect("the watch continues"),
        Err(_) => panic!("no further event after {:?}", listener.upto()),
    };
    listener.take_item(&item);
}

struct RandomReader {
    client: Client,
    watch_history: WatchHistory,
    seed: Seed,
    stop: Arc<AtomicBool>,
    outcomes: Arc<Outcomes>,
}

impl RandomReader {
    fn is_running(&self) -> bool {
        !self.stop.load(Ordering::Relaxed)
    }

    fn any_node(&mut self) -> u64 {
        let ids = self.client.ids();
        ids[self.seed.below(ids.len())]
    }

    /// Opens one stream after the other, each from a random revision on a random node.
    async fn watch_randomly(mut self) {
        while self.is_running() {
            let node = self.any_node();
            // The newest revision that any client has seen; `from` may be later.
            let newest_seen = self.watch_history.newest();
            let from = self.any_revision();
            let interest = Interest::draw(&mut self.seed, &APPS);
            let form = if self.seed.below(3) == 0 { Form::Sse } else { Form::Lines };
            let mut query = format!("wait=500ms{}", interest.query());
            query += &from.map(|from| format!("&from={from}")).unwrap_or_default();
            // Ask for `restart` only if the cluster has certainly reached `from`. Otherwise the new
            // initial state could be older than `from`, which `Listener` reports as an error.
            let restart = self.seed.below(3) == 0;
            if restart && from.is_none_or(|from| from <= newest_seen) {
                query += "&restart=initial-state";
            }
            let who = format!("node {node}, asked for {query} as {form:?}");
            match Stream::open(&self.client.at(node), &query, form).await {
                Ok(stream) => {
                    let outcomes = &self.outcomes;
                    if from.is_some() { &outcomes.resumed } else { &outcomes.snapshots }
                        .fetch_add(1, Ordering::Relaxed);
                    self.listen(stream, Listener::new(who, interest, from)).await;
                }
                Err(failed) => self.rejected(&failed, from, newest_seen).await,
            }
        }
    }

    /// Returns a random revision to resume from: mostly a recent one, sometimes an arbitrarily old
    /// or a future one. `None` means that the watch begins with the initial state.
    fn any_revision(&mut self) -> Option<u64> {
        let newest = self.watch_history.newest() as usize;
        match self.seed.below(8) {
            0 => None,
            1..=4 => Some((newest - self.seed.below(CACHE_SIZE / 2).min(newest)) as u64),
            5 | 6 => Some(self.seed.below(newest + 1) as u64),
            _ => Some((newest + self.seed.below(20)) as u64),
        }
    }

    async fn listen(&mut self, mut stream: Stream, mut listener: Listener) {
        for _ in 0..20 + self.seed.below(400) {
            let read_timeout = Duration::from_millis(100);
            match stream.next_within(read_timeout).await {
                Some(Ok(line)) => listener.take(line),
                Some(Err(end)) => {
                    listener.ended(&end);
                    if !listener.is_end_announced() {
                        self.outcomes.broke.fetch_add(1, Ordering::Relaxed);
                    }
                    break;
                }
                None => break,
            }
        }
        if listener.is_end_announced() {
            self.outcomes.end_announced.fetch_add(1, Ordering::Relaxed);
        }
        self.watch_history.record(listener);
    }

    /// Counts a rejection; panics if the error is not one of the documented ones. `newest_seen` is the
    /// newest revision that any client had seen before the request.
    async fn rejected(&self, failed: &CallError, from: Option<u64>, newest_seen: u64) {
        let from = from.unwrap_or(0);
        let problem = failed.problem();
        let number = |name: &str| problem.body[name].as_u64();
        let count = match (failed.status(), failed.code()) {
            (Some(410), "compacted") => {
                // The error's `restart_from` must not be before `from`, the revision that the watch
                // asked for. The check is skipped if `from` is higher than any revision that a
                // client has seen, since the cluster may not have reached it.
                assert!(
                    number("restart_from") >= Some(from) || from > newest_seen,
                    "S10: restart_from went back: {problem:?}"
                );
                &self.outcomes.compacted
            }
            (Some(504), "timeout") => {
                assert!(number("revision") < Some(from), "S10: the revision exists: {problem:?}");
                &self.outcomes.too_early
            }
            (None | Some(503), _) => &self.outcomes.unavailable,
            _ => panic!("from {from}: {failed}"),
        };
        count.fetch_add(1, Ordering::Relaxed);
        sleep(Duration::from_millis(5)).await;
    }

    /// Keeps listing instances, for comparison with the watched events at the end of the test.
    async fn list(mut self) {
        let client = self.client.with_timeout(Duration::from_secs(1));
        while self.is_running() {
            let node = self.any_node();
            let app = APPS[self.seed.below(APPS.len())];
            let list = client.at(node).get(&format!("/v1/apps/{app}/instances?limit=10000")).await;
            if let Ok(list) = list {
                self.watch_history.listed(node, app, &list.json());
            }
            sleep(Duration::from_millis(20)).await;
        }
    }
}
