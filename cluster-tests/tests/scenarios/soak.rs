//! Soak test: many sessions send heartbeats while leaders are killed again and again. Some sessions
//! fall silent, one by one or many together. No session with heartbeats may be evicted, and each
//! silent one has to be evicted exactly once (invariants S4, S6 and S10 in ARCHITECTURE.md).
//!
//! A short version runs in the simulation. The long one has real nodes and 200,000 sessions, takes
//! about 13 minutes and needs a release build, at least of the nodes:
//!
//! ```text
//! cargo build --release
//! ROSTER_SOAK_BINARY=$PWD/target/release/roster \
//!     cargo test -p cluster-tests --test scenarios -- --ignored --nocapture two_hundred_thousand
//! ```
//!
//! | variable | setting of the long version | default |
//! |---|---|---|
//! | `ROSTER_SOAK_BINARY` | program of the nodes | the one built with the test |
//! | `ROSTER_SOAK_SESSIONS` | number of sessions | `200000` |
//! | `ROSTER_SOAK_LASTS` | duration of the failures | `10m` |
//! | `ROSTER_SOAK_KILL_EVERY` | time between two leader failures, at least two TTLs | `40s` |
//! | `ROSTER_SOAK_TTL` | TTL of the sessions | `12s` |

mod population;
mod removals;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use cluster_tests::client::{Client, NodeClient};
use cluster_tests::cluster::{Cluster, Plan};
use cluster_tests::history::Incarnation;
use cluster_tests::seed::Seed;
use cluster_tests::wait::until;
use cluster_tests::{apply, simulated};
use roster_wire::instance::InstanceView;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, sleep_until};

use population::{Member, NewInstance, Population};
use removals::{EvictionWatch, Removal};

/// Size and timing of a soak test.
#[derive(Clone, Debug)]
struct Soak {
    binary: PathBuf,
    sessions: usize,
    app_size: usize,
    /// Number of heartbeats in one batch.
    group_size: usize,
    ttl: Duration,
    /// Duration of the phase in which sessions fall silent and leaders are killed.
    failure_period: Duration,
    kill_every: Duration,
    /// One in this many instances falls silent at a random time.
    one_of: usize,
    /// One in this many of the silent instances registers again after its eviction.
    back_one_of: usize,
    /// One in this many instances belongs to [`MASS_LOSS_APP`], most of whose
    /// instances fall silent at the same moment.
    mass_loss_one_of: usize,
    /// Time from the start until the instances of [`MASS_LOSS_APP`] fall silent together.
    mass_loss_after: Duration,
    self_preservation_window: Duration,
    /// Value of `--self-preservation-evict-within`.
    self_preservation_evict_within: Duration,
}

impl Soak {
    /// Returns the settings of the short soak test. The first leader is killed while most instances
    /// of [`MASS_LOSS_APP`] are silent, the second while they are being evicted. The test runs for
    /// over a TTL after the last kill, because a new leader restarts all TTLs.
    fn short() -> Self {
        Self {
            binary: env!("CARGO_BIN_EXE_roster-under-test").into(),
            sessions: 4_000,
            app_size: 100,
            group_size: 100,
            ttl: Duration::from_secs(4),
            failure_period: Duration::from_secs(18),
            kill_every: Duration::from_secs(6),
            one_of: 20,
            back_one_of: 4,
            mass_loss_one_of: 12,
            mass_loss_after: Duration::from_secs(3),
            self_preservation_window: Duration::from_secs(2),
            self_preservation_evict_within: Duration::from_secs(6),
        }
    }

    fn long() -> Self {
        let short = Self::short();
        Self {
            binary: given("ROSTER_SOAK_BINARY", short.binary),
            sessions: given("ROSTER_SOAK_SESSIONS", 200_000),
            app_size: 500,
            group_size: 1_000,
            ttl: given("ROSTER_SOAK_TTL", Span(Duration::from_secs(12))).0,
            failure_period: given("ROSTER_SOAK_LASTS", Span(Duration::from_secs(600))).0,
            kill_every: given("ROSTER_SOAK_KILL_EVERY", Span(Duration::from_secs(40))).0,
            one_of: 10,
            back_one_of: 4,
            mass_loss_one_of: 12,
            mass_loss_after: Duration::from_secs(225),
            self_preservation_window: Duration::from_secs(30),
            self_preservation_evict_within: Duration::from_secs(60),
        }
    }

    fn plan(&self) -> Plan {
        let text = |span| humantime::format_duration(span).to_string();
        Plan::new(&self.binary)
            .set("--self-preservation-window", text(self.self_preservation_window))
            .set("--self-preservation-evict-within", text(self.self_preservation_evict_within))
    }

    /// Returns the time limit for evicting all silent instances. It is generous, because each
    /// leader change delays the evictions in [`MASS_LOSS_APP`].
    fn gone_within(&self) -> Duration {
        self.ttl * 4 + self.self_preservation_evict_within * 2 + Duration::from_secs(60)
    }

    /// Returns the instances to register, beginning with those of the app [`MASS_LOSS_APP`].
    fn new_instances(&self) -> Vec<NewInstance> {
        let mass_loss = self.sessions / self.mass_loss_one_of;
        let app_of = |number: usize| match number.checked_sub(mass_loss) {
            None => MASS_LOSS_APP.to_owned(),
            Some(number) => format!("app-{}", number / self.app_size),
        };
        (0..self.sessions)
            .map(|number| NewInstance { app: app_of(number), id: format!("i{number}") })
            .collect()
    }
}

/// A duration that is parsed from text such as `10m`.
pub struct Span(pub Duration);

impl FromStr for Span {
    type Err = humantime::DurationError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        humantime::parse_duration(text).map(Self)
    }
}

pub fn given<T: FromStr>(variable: &str, usual: T) -> T {
    match std::env::var(variable) {
        Ok(text) => text.parse().unwrap_or_else(|_| panic!("{variable}: invalid value {text:?}")),
        Err(_) => usual,
    }
}

/// An app that loses most of its instances at the same moment, which starts
/// self-preservation.
const MASS_LOSS_APP: &str = "crowd";

/// One in this many instances of the app [`MASS_LOSS_APP`] keeps sending heartbeats.
const SURVIVORS_ONE_OF: usize = 5;

/// Interval at which [`Reregistrations`] looks for newly evicted instances, to register some of
/// them again.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Number of missing instances named in a failure message.
const MAX_REPORTED: usize = 5;

/// Time limit for listing all instances.
const LISTED_WITHIN: Duration = Duration::from_secs(120);

#[apply(simulated)]
async fn killed_leaders_evict_every_silent_instance_once_and_no_live_one() {
    soak(&Soak::short(), Seed::from_env("killed_leaders")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes 13 minutes and a release build: ROSTER_SOAK_BINARY=$PWD/target/release/roster cargo test -p cluster-tests --test scenarios -- --ignored --nocapture two_hundred_thousand"]
async fn two_hundred_thousand_sessions_survive_ten_minutes_of_killed_leaders() {
    soak(&Soak::long(), Seed::from_env("two_hundred_thousand")).await;
}

async fn soak(soak: &Soak, mut seed: Seed) {
    let mut cluster = soak.plan().start().await;
    let client = cluster.client();
    let registering = Instant::now();
    let population =
        Population::start(&client, soak.new_instances(), soak.group_size, soak.ttl, &mut seed)
            .await;
    let population = Arc::new(population);
    println!("{} sessions registered after {:?}", soak.sessions, registering.elapsed());
    let (all_there, _) = list_all(&client.at(cluster.leader().await)).await;
    let eviction_watches: Arc<[EvictionWatch]> = cluster
        .ids()
        .into_iter()
        .map(|node| EvictionWatch::start(&client, node, all_there))
        .collect();

    let begun = Instant::now();
    let silence = stop_some_heartbeats(soak, &population, begun, &mut seed);
    let reregistrations = Reregistrations::start(soak, &population, &eviction_watches, &mut seed);
    let kills = kill_leaders(soak, &mut cluster, &population, begun, &mut seed).await;
    if population.lost().is_empty() {
        silence.await.expect("no panic");
    } else {
        silence.abort();
    }
    wait_for_evictions(soak, &population, &eviction_watches).await;
    reregistrations.end().await;
    no_self_preservation_is_left(soak, &client, &eviction_watches).await;

    let members = population.members();
    let soak_report = SoakReport::of(&members, &population.lost(), &eviction_watches);
    for node in cluster.ids() {
        soak_report.check_list(node, &list_all(&client.at(node)).await.1);
    }
    assert_eq!(population.lost(), [""; 0], "evicted despite heartbeats");
    soak_report.print(soak, kills, population.acknowledged());
    population.stop().await;
}

/// Stops the heartbeats of some instances at random times, and those of most instances of
/// [`MASS_LOSS_APP`] at the same moment.
fn stop_some_heartbeats(
    soak: &Soak,
    population: &Population,
    begun: Instant,
    seed: &mut Seed,
) -> JoinHandle<()> {
    let members = population.members();
    let (mass_loss, others): (Vec<_>, Vec<_>) =
        members.into_iter().partition(|member| member.incarnation.app == MASS_LOSS_APP);
    let mut stops: Vec<(Duration, Arc<Member>)> = Vec::new();
    for member in mass_loss {
        if seed.below(SURVIVORS_ONE_OF) > 0 {
            stops.push((soak.mass_loss_after, member));
        }
    }
    for member in others {
        if seed.below(soak.one_of) == 0 {
            let after_ms = seed.below(soak.failure_period.as_millis() as usize) as u64;
            stops.push((Duration::from_millis(after_ms), member));
        }
    }
    stops.sort_by_key(|(after, _)| *after);
    tokio::spawn(async move {
        for (after, member) in stops {
            sleep_until(begun + after).await;
            member.stop_heartbeats();
        }
    })
}

/// A task that registers some of the evicted instances again. These instances then send heartbeats,
/// and must not be evicted a second time.
struct Reregistrations {
    enough: Arc<AtomicBool>,
    task: JoinHandle<()>,
}

impl Reregistrations {
    fn start(
        soak: &Soak,
        population: &Arc<Population>,
        eviction_watches: &Arc<[EvictionWatch]>,
        seed: &mut Seed,
    ) -> Self {
        let enough = Arc::new(AtomicBool::new(false));
        let (population, eviction_watches) = (population.clone(), eviction_watches.clone());
        let (one_of, mut seed, stop) = (soak.back_one_of, seed.split(), enough.clone());
        let task = tokio::spawn(async move {
            let mut processed = 0;
            while !stop.load(Ordering::Relaxed) {
                let gone =
                    eviction_watches[0].observed(|observed| observed.order[processed..].to_vec());
                processed += gone.len();
                for incarnation in gone {
                    if incarnation.app != MASS_LOSS_APP && seed.below(one_of) == 0 {
                        population.register_again(&incarnation, &mut seed).await;
                    }
                }
                sleep(POLL_INTERVAL).await;
            }
        });
        Self { enough, task }
    }

    /// Stops the task, and waits until it has finished the registrations that it has begun.
    async fn end(self) {
        self.enough.store(true, Ordering::Relaxed);
        self.task.await.expect("no panic");
    }
}

/// Kills and restarts leaders until the failure period is over, or until an instance is evicted
/// despite its heartbeats. Returns the number of kills.
async fn kill_leaders(
    soak: &Soak,
    cluster: &mut Cluster,
    population: &Population,
    begun: Instant,
    seed: &mut Seed,
) -> u32 {
    let mut kills = 0;
    loop {
        let next = begun + soak.kill_every * (kills + 1);
        if next >= begun + soak.failure_period || !population.lost().is_empty() {
            return kills;
        }
        sleep_until(next).await;
        // A random delay, so that the kills hit different phases of the heartbeat schedule.
        sleep(soak.ttl.mul_f64(seed.below(100) as f64 / 1_000.0)).await;
        let leader = cluster.leader().await;
        cluster.kill(leader);
        cluster.leader_except(&[leader]).await;
        cluster.start(leader, &[]);
        cluster.ready().await;
        kills += 1;
    }
}

/// Waits until every watch has reported an eviction for each silent instance. Returns early if an
/// instance was evicted despite its heartbeats.
async fn wait_for_evictions(
    soak: &Soak,
    population: &Population,
    eviction_watches: &[EvictionWatch],
) {
    let silent = population.members().iter().filter(|member| member.is_silent()).count();
    until("all silent instances are evicted", soak.gone_within(), async || {
        let gone: Vec<_> = eviction_watches
            .iter()
            .map(|f| f.observed(|observed| observed.removals.len()))
            .collect();
        let lost = population.lost();
        if gone.iter().all(|gone| *gone >= silent) || !lost.is_empty() {
            Ok(())
        } else {
            Err(format!("{gone:?} of {silent}"))
        }
    })
    .await;
}

/// Checks that self-preservation began and that it has ended on all nodes.
async fn no_self_preservation_is_left(
    soak: &Soak,
    client: &Client,
    eviction_watches: &[EvictionWatch],
) {
    for eviction_watch in eviction_watches {
        let node = eviction_watch.node;
        until("self-preservation has ended", soak.gone_within(), async || {
            let preserved_scopes =
                client.at(node).get("/v1/cluster/evictions").await.map_err(|e| e.to_string())?;
            match preserved_scopes.json()["scopes"].as_array().map(Vec::len) {
                Some(0) => Ok(()),
                left => Err(format!("{left:?}: {}", preserved_scopes.text)),
            }
        })
        .await;
        let (suspicions, preserved_scopes) =
            eviction_watch.observed(|observed| (observed.suspicions, observed.preserved_scopes));
        assert!(
            suspicions > 0 && preserved_scopes.0 > 0,
            "no self-preservation: {suspicions} {preserved_scopes:?}"
        );
    }
}

/// Lists all instances at one node. Starts again after an error.
async fn list_all(at: &NodeClient<'_>) -> (u64, Vec<InstanceView>) {
    until("all instances are listed", LISTED_WITHIN, async || at.list_all().await).await
}

/// Result of comparing all evictions with the heartbeats of the instances.
struct SoakReport<'a> {
    alive: BTreeSet<&'a Incarnation>,
    removals: BTreeMap<&'a Incarnation, Removal>,
    /// Delays from the end of an instance's TTL until a watch reported its eviction, one per
    /// instance and node. Excludes the app [`MASS_LOSS_APP`], whose evictions are slowed down on
    /// purpose.
    lateness: Vec<Duration>,
    streams: usize,
    suspicions: usize,
}

impl<'a> SoakReport<'a> {
    /// Checks that only silent instances were evicted: each once, not before the end of its TTL,
    /// and with the reason `expired`. Checks that all nodes report the same evictions.
    fn of(members: &'a [Arc<Member>], lost: &[String], eviction_watches: &[EvictionWatch]) -> Self {
        let mut soak_report = Self {
            alive: members.iter().filter(|m| !m.is_silent()).map(|m| &m.incarnation).collect(),
            removals: BTreeMap::new(),
            lateness: Vec::new(),
            streams: 0,
            suspicions: 0,
        };
        let by_incarnation: BTreeMap<_, _> = members.iter().map(|m| (&m.incarnation, m)).collect();
        for eviction_watch in eviction_watches {
            let observed = eviction_watch.observed(Clone::clone);
            let node = eviction_watch.node;
            assert_eq!(observed.duplicates, [""; 0], "S6: node {node} repeated evictions");
            for (incarnation, removal) in observed.removals {
                let member = by_incarnation.get(&incarnation);
                let member = member
                    .unwrap_or_else(|| panic!("unknown instance {incarnation:?}: {removal:?}"));
                soak_report.removed(node, member, removal);
            }
            assert_eq!(
                soak_report.removals.len(),
                members.len() - soak_report.alive.len(),
                "node {node} did not report all evictions; lost: {lost:?}"
            );
            soak_report.streams += observed.streams;
            soak_report.suspicions = soak_report.suspicions.max(observed.suspicions);
        }
        soak_report.lateness.sort_unstable();
        soak_report
    }

    fn removed(&mut self, node: u64, member: &'a Member, removal: Removal) {
        let (incarnation, ttl) = (&member.incarnation, member.ttl);
        // `silence` can be compared with the TTL without a tolerance, because it errs on the long
        // side: it begins before the leader received the heartbeat, and ends after the eviction
        // happened.
        let silence = removal.seen.saturating_duration_since(member.last_heard());
        assert!(
            member.is_silent(),
            "S4: {incarnation:?} was evicted despite heartbeats: {removal:?} at node {node}, {silence:?} after its last acknowledged heartbeat; its TTL is {ttl:?}"
        );
        assert!(silence >= ttl, "S4: {incarnation:?} was evicted after {silence:?}: {removal:?}");
        assert_eq!(removal.reason, "expired", "{incarnation:?} at node {node}");
        if incarnation.app != MASS_LOSS_APP {
            self.lateness.push(silence - ttl);
        }
        let revision = removal.revision;
        let first = self.removals.entry(incarnation).or_insert(removal);
        assert_eq!(first.revision, revision, "S6: {incarnation:?} was evicted at two revisions");
    }

    fn check_list(&self, node: u64, listed: &[InstanceView]) {
        let incarnation = |l: &InstanceView| Incarnation {
            app: l.app.to_string(),
            id: l.id.to_string(),
            incarnation: l.incarnation.0,
        };
        let incarnations: Vec<_> = listed.iter().map(incarnation).collect();
        let distinct: BTreeSet<_> = incarnations.iter().collect();
        let missing: Vec<_> = self.alive.difference(&distinct).take(MAX_REPORTED).collect();
        let too_many: Vec<_> = distinct.difference(&self.alive).take(MAX_REPORTED).collect();
        assert!(missing.is_empty(), "S4: node {node} does not list live instances: {missing:?}, …");
        assert!(too_many.is_empty(), "S6: node {node} lists evicted instances: {too_many:?}, …");
        assert_eq!(listed.len(), distinct.len(), "node {node} lists an instance more than once");
    }

    fn print(&self, soak: &Soak, kills: u32, acknowledged: u64) {
        let late = |part: usize| self.lateness[(self.lateness.len() - 1) * part / 100];
        println!(
            "soak: {} sessions, {:?}, TTL {:?}; {kills} leaders killed, {acknowledged} heartbeats \
             acknowledged; {} evicted, each once on every node, {} of them suspect before; {} \
             live, none lost; {} watch streams; eviction after the end of the TTL, outside the \
             crowd, with TTLs renewed by new leaders: p50 {:.3?}, p99 {:.3?}, max {:.3?}",
            soak.sessions,
            soak.failure_period,
            soak.ttl,
            self.removals.len(),
            self.suspicions,
            self.alive.len(),
            self.streams,
            late(50),
            late(99),
            late(100),
        );
    }
}
