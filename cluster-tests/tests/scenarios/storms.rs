//! Load peaks: sessions that return after an outage, mass registrations, and lasting overload.

use std::time::Duration;

use cluster_tests::client::Client;
use cluster_tests::cluster::Cluster;
use cluster_tests::fleet::{Fleet, SLOT};
use cluster_tests::history::{History, Sent, logged_removals};
use cluster_tests::seed::Seed;
use cluster_tests::wait::{holds_throughout, until};
use cluster_tests::{apply, simulated};
use roster_wire::cluster::ClusterView;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::three_nodes;

/// Number of time slots per second in which the fleet counts heartbeats; see [`SLOT`].
const SECOND: usize = (1_000 / SLOT.as_millis()) as usize;

/// Number of sessions whose heartbeats the test interrupts with an outage of the cluster. Each
/// sends a heartbeat every 10 s.
const SESSIONS: usize = 1_500;
const SESSIONS_TTL: &str = "30s";
const ROUND: usize = 10 * SECOND;

/// Time for which the cluster has no majority. This is longer than a node lets a heartbeat wait for
/// a leader, so clients see their heartbeats refused.
const OUTAGE: Duration = Duration::from_secs(6);

/// Number of concurrent registrations.
const REGISTRATIONS: usize = 1_000;

#[apply(simulated)]
async fn sessions_return_from_an_outage_without_a_thundering_herd() {
    let mut seed = Seed::from_env("sessions_return_from_an_outage");
    let cluster = three_nodes().start().await;
    let client = cluster.client();
    let mut fleet = Fleet::start(&client, SESSIONS, SESSIONS_TTL, &mut seed).await;
    wait_for_heartbeats(&fleet, SESSIONS as u64).await;
    let (_, followers) = cluster.leader_and_followers().await;

    // Start the outage by pausing both followers. The leader then has no majority and refuses
    // heartbeats, and the followers do not answer at all.
    followers.iter().for_each(|id| cluster.pause(*id));
    sleep(OUTAGE).await;
    followers.iter().for_each(|id| cluster.resume_node(*id));
    let leader = cluster.leader().await;
    let term = term(&client, leader).await;
    let returned = fleet.slot();
    // Meanwhile many other instances register.
    let registering = register_at_once(&client, &mut seed);
    wait_for_heartbeats(&fleet, 3 * SESSIONS as u64).await;
    assert_eq!(registering.await, REGISTRATIONS, "all were registered in the end");

    let calls = fleet.calls(returned..fleet.slot());
    let seconds: Vec<u64> = calls.chunks_exact(SECOND).map(|second| second.iter().sum()).collect();
    println!("heartbeats per second after the outage: {seconds:?}");
    let busiest = calls.windows(SECOND).map(|second| second.iter().sum::<u64>()).max();
    assert!(
        busiest < Some(SESSIONS as u64 / 2),
        "half of all sessions sent within one second: {calls:?}"
    );
    // The sessions' heartbeats must spread out over the heartbeat interval. If they still came in
    // bursts, most seconds would have hardly any.
    let after_a_round = &seconds[ROUND / SECOND..];
    let mean = after_a_round.iter().sum::<u64>() / after_a_round.len() as u64;
    let quiet = after_a_round.iter().filter(|calls| **calls < mean / 3).count();
    assert!(quiet * 6 <= after_a_round.len(), "heartbeats are still in step: {calls:?}");
    assert_eq!(self::term(&client, cluster.leader().await).await, term, "the leader changed again");
    assert_eq!(fleet.lost(), [""; 0], "evicted despite heartbeats");
    fleet.stop().await;
}

/// Registers all instances concurrently, with retries; returns their number.
fn register_at_once(client: &Client, seed: &mut Seed) -> impl Future<Output = usize> + use<> {
    let mut all = JoinSet::new();
    for i in 0..REGISTRATIONS {
        let (client, mut seed) = (client.clone(), seed.split());
        all.spawn(async move {
            let ids = client.ids();
            loop {
                let at = client.at(ids[seed.below(ids.len())]);
                if at.register("storm", &format!("s{i}"), "10m").await.is_ok() {
                    return;
                }
                let pause = Duration::from_millis(seed.below(1_000) as u64);
                sleep(pause).await;
            }
        });
    }
    async move { all.join_all().await.len() }
}

async fn term(client: &Client, node: u64) -> u64 {
    client.at(node).node().await.expect("its status").term
}

/// Waits for this many further heartbeats to be acknowledged.
async fn wait_for_heartbeats(fleet: &Fleet, more: u64) {
    let wanted = fleet.acknowledged() + more;
    until("heartbeats are acknowledged", Duration::from_secs(120), async || {
        match fleet.acknowledged() {
            count if count >= wanted => Ok(()),
            count => Err(format!("{count} of {wanted}; lost: {:?}", fleet.lost())),
        }
    })
    .await;
}

/// Value of `--max-heartbeats-per-second`. The sessions below send twice as many heartbeats. That
/// makes the leader lengthen all TTLs and heartbeat intervals (TTL scaling).
const RATE: u64 = 50;
const BUSY_SESSIONS: usize = 300;
const BUSY_TTL: &str = "9s";

/// TTL requested by instances that send no heartbeats.
const SILENT_TTL: Duration = Duration::from_secs(4);

#[apply(simulated)]
async fn scaled_ttls_are_respected_across_a_leader_change() {
    let mut seed = Seed::from_env("scaled_ttls_are_respected");
    let plan =
        three_nodes().set("--max-heartbeats-per-second", RATE).set("--ttl-scale-down-delay", "2s");
    let mut cluster = plan.start().await;
    let client = cluster.client();
    let history = History::new();
    let idle_ttl = silent(&client, &history, "calm").await;
    assert_eq!(idle_ttl, SILENT_TTL, "TTLs are not scaled without load");

    let asked = humantime::parse_duration(BUSY_TTL).expect("a TTL");
    let mut fleet = Fleet::start(&client, BUSY_SESSIONS, BUSY_TTL, &mut seed).await;
    until("the advertised TTL grows", Duration::from_secs(60), async || {
        match fleet.lease_terms() {
            Some(advertised) if advertised.ttl.duration() > asked => {
                let third = advertised.ttl.duration() / 3;
                assert_eq!(
                    advertised.heartbeat_interval.duration(),
                    third,
                    "the interval is scaled with the TTL"
                );
                Ok(())
            }
            advertised => Err(format!("{advertised:?}")),
        }
    })
    .await;
    let before = silent(&client, &history, "before").await;
    assert!(before > SILENT_TTL, "{before:?}");
    let since = Instant::now();

    // Under load, the old leader gave clients longer TTLs than they asked for. The new leader must
    // honour these TTLs.
    let old = cluster.leader().await;
    cluster.kill(old);
    let leader = cluster.leader().await;
    assert!(
        ttl_scale_at(&client, leader).await.1 > 100,
        "the new leader enforces the advertised TTLs"
    );
    cluster.start(old, &[]);
    cluster.ready().await;
    let after = silent(&client, &history, "after").await;
    holds_throughout("the silent instance lives for the scaled TTL", before, async || {
        let (_, listed) = client.at(leader).list("before").await.map_err(|e| e.to_string())?;
        if since.elapsed() < before && listed.is_empty() {
            Err(format!("evicted {:?} after its registration", since.elapsed()))
        } else {
            Ok(())
        }
    })
    .await;
    println!("advertised TTL: {before:?} before the leader change, {after:?} after it");

    fleet.stop().await;
    until("the advertised TTL is back to normal", Duration::from_secs(60), async || {
        match ttl_scale_at(&client, leader).await {
            (100, held) => Ok(held),
            scale => Err(format!("{scale:?}")),
        }
    })
    .await;
    let (_, held) = ttl_scale_at(&client, leader).await;
    assert!(held > 100, "clients may still rely on the longer TTL, but {held} % is enforced");
    assert_eq!(silent(&client, &history, "calm-again").await, SILENT_TTL);
    assert_eq!(fleet.lost(), [""; 0], "evicted despite heartbeats");
    wait_for_evictions(&cluster, &["calm", "before", "after", "calm-again"]).await;
    history.check(&cluster).await;
}

/// Registers an instance that sends no heartbeats; returns the TTL that it got.
async fn silent(client: &Client, history: &History, app: &str) -> Duration {
    let ids = client.ids();
    let ttl = humantime::format_duration(SILENT_TTL).to_string();
    let (registered, sent) = until("it is registered", Duration::from_secs(20), async || {
        for id in &ids {
            let sent = Sent::now();
            if let Ok(registered) = client.at(*id).register(app, "silent", &ttl).await {
                return Ok((registered, sent));
            }
        }
        Err("no node accepts it")
    })
    .await;
    history.registered(&registered, sent);
    registered.ttl.duration()
}

/// Returns the factors, in percent, by which the cluster lengthens all TTLs while it gets too many
/// heartbeats: the factor advertised to clients, and the factor that the leader enforces.
async fn ttl_scale_at(client: &Client, node: u64) -> (u32, u32) {
    let cluster: ClusterView =
        client.at(node).get("/v1/cluster").await.expect("the cluster").parse();
    (cluster.ttl_scale.advertised, cluster.ttl_scale.enforced)
}

async fn wait_for_evictions(cluster: &Cluster, apps: &[&str]) {
    until("all silent instances are evicted", Duration::from_secs(120), async || {
        let removals = logged_removals(cluster);
        let is_not_evicted = |app: &&&str| !removals.iter().any(|d| d.incarnation.app == **app);
        match apps.iter().find(is_not_evicted) {
            None => Ok(()),
            Some(app) => Err(format!("{app} is left")),
        }
    })
    .await;
}
