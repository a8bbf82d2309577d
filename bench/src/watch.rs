//! `roster-bench watch`: latency and cost of delivering changes to watchers.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use futures::future::try_join_all;
use http::Method;
use roster_cli::output::{CommandError, print};
use roster_wire::cluster::NodeView;
use roster_wire::instance::ChangedView;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::basic::registration;
use crate::connection::{Endpoint, Request};
use crate::load::percentile;
use crate::runner::{Runner, cpu_seconds, delete_app};
use crate::until;

/// Number of watchers in the fan-out measurement, spread over all nodes. Each gets every change.
const FANNED_OUT: usize = 200;

/// Number of subscribers that a drain waits for, spread over all nodes.
const SUBSCRIBERS: usize = 1_000;

/// Number of watchers in the idle measurement, all on one node.
const IDLE: usize = 10_000;

/// Maximum number of watches that are being opened at the same time.
const OPENING: usize = 64;

/// Maximum time for a change to reach all watchers.
const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(10);

/// Time for a node's memory to settle after connections were opened or closed.
const SETTLE_TIME: Duration = Duration::from_secs(2);

/// Runs the measurements of fan-out, of drains and of idle watchers.
pub async fn run(runner: &Runner) -> Result<(), CommandError> {
    let app = format!("bench-watch-{}", std::process::id());
    let wanted = |name: &str| runner.wants(name) && !runner.stop.is_cancelled();
    let mut result = Ok(());
    if wanted("fan-out") {
        result = result.and(fan_out(runner, &app).await);
    }
    if wanted("drain") {
        result = result.and(drain(runner, &app).await);
    }
    if wanted("idle") {
        // A signal can stop this measurement at any point, since it registers nothing that must be
        // deleted.
        result = result.and(until(&runner.stop, idle(&runner.nodes, &app)).await);
    }
    delete_app(&runner.nodes[0], &app).await;
    result
}

/// Registers one instance after the other, each when the previous one has reached all watchers.
async fn fan_out(runner: &Runner, app: &str) -> Result<(), CommandError> {
    let nodes = &runner.nodes;
    let arrivals = Arc::new(Arrivals::default());
    let path = format!("/v1/watch?kind=instance&app={app}");
    let watchers = open_watchers(nodes, FANNED_OUT, &path, &arrivals).await?;
    let mut writer = nodes[0].connect().await?;
    let mut latencies = Vec::new();
    let cpu = cpu_seconds(nodes).await?;
    let begun = Instant::now();
    while begun.elapsed() < runner.duration {
        runner.check_stop()?;
        let changed = Instant::now();
        arrivals.count.store(0, Ordering::SeqCst);
        writer.send(&registration(app, 0, latencies.len())).await?.ok()?;
        let all = arrivals.all(FANNED_OUT);
        let arrived = timeout(ARRIVAL_TIMEOUT, all).await;
        arrived.map_err(|_| "a change did not reach all watchers within 10 s".to_owned())?;
        latencies.push(changed.elapsed().as_secs_f64());
    }
    let cpu = (cpu_seconds(nodes).await? - cpu) / latencies.len().max(1) as f64;
    drop(watchers);
    latencies.sort_by(f64::total_cmp);
    let at = |part| percentile(&latencies, part) * 1e3;
    print(&format!(
        "fan-out: {} registrations to {FANNED_OUT} watchers on {} nodes: reached the last watcher after \
         p50 {:.2} ms, p99 {:.2} ms; server CPU {:.2} ms per change",
        latencies.len(),
        nodes.len(),
        at(0.50),
        at(0.99),
        cpu * 1e3,
    ))
}

/// Drains one instance after the other, while subscribers acknowledge as Roster's clients do.
async fn drain(runner: &Runner, app: &str) -> Result<(), CommandError> {
    let nodes = &runner.nodes;
    let (last_ack, opening) = (watch::Sender::new(Instant::now()), Semaphore::new(OPENING));
    let subscribers = try_join_all((0..SUBSCRIBERS).map(async |i| {
        let _turn = opening.acquire().await.map_err(|e| e.to_string())?;
        let node = &nodes[i % nodes.len()];
        let path = format!("/v1/watch?kind=app,instance&app={app}-drain&subscriber=s{i}");
        let mut lines = node.connect().await?.follow(&Request::get(path)).await?;
        let (mut connection, last_ack) = (node.connect().await?, last_ack.clone());
        Ok::<_, String>(async move {
            while let Ok(line) = lines.next().await {
                let Some((_, revision)) = line.split_once(r#""event":"ack-request","#) else {
                    continue;
                };
                let ack = Request::new(Method::PUT, format!("/v1/subscribers/s{i}"));
                last_ack.send_replace(Instant::now());
                drop(connection.send(&ack.json(format!("{{{revision}"))).await);
            }
        })
    }));
    let subscribers = JoinSet::from_iter(subscribers.await?);
    let (mut writer, app) = (nodes[0].connect().await?, format!("{app}-drain"));
    let (mut whole, mut after_ack) = (Vec::new(), Vec::new());
    let instance = format!("/v1/apps/{app}/instances/a");
    let register = Request::new(Method::PUT, &instance).json(r#"{"ttl":"1m"}"#);
    let drain = Request::new(Method::PUT, format!("{instance}/health?wait=30s"));
    let drain = drain.json(r#"{"status":"draining"}"#);
    let mut until = None;
    while until.is_none_or(|until| Instant::now() < until) || whole.is_empty() {
        runner.check_stop()?;
        writer.send(&register).await?.ok()?;
        let began = Instant::now();
        let drained = writer.send(&drain).await?.ok()?.json::<ChangedView>()?.drain;
        if let Some(drain) = drained.filter(|drain| !drain.complete) {
            return Err(format!("a drain did not reach {}", drain.describe()).into());
        }
        // The first one may have waited for nodes that have just started.
        if until.is_some() {
            whole.push(began.elapsed().as_secs_f64());
            after_ack.push(last_ack.borrow().elapsed().as_secs_f64());
        }
        until.get_or_insert_with(|| Instant::now() + runner.duration);
    }
    drop(subscribers);
    delete_app(&nodes[0], &app).await;
    let [whole, after_ack] = [whole, after_ack].map(|mut times| {
        times.sort_by(f64::total_cmp);
        let at = |part| percentile(&times, part) * 1e3;
        format!("p50 {:.0} ms, p99 {:.0} ms", at(0.50), at(0.99))
    });
    print(&format!(
        "drain: {SUBSCRIBERS} subscribers on {} nodes: returned after {whole}; after the last \
         acknowledgement was sent, {after_ack}",
        nodes.len()
    ))
}

/// Measures the memory of one node with many idle watchers, which receive no changes, only periodic
/// progress messages (bookmarks).
async fn idle(nodes: &[Endpoint], app: &str) -> Result<(), CommandError> {
    let node = &nodes[nodes.len() - 1..];
    let before = memory(&node[0]).await?;
    let arrivals = Arc::new(Arrivals::default());
    let path = format!("/v1/watch?app={app}-idle");
    let watchers = open_watchers(node, IDLE, &path, &arrivals).await?;
    sleep(SETTLE_TIME).await;
    let (cpu, begun) = (cpu_seconds(node).await?, Instant::now());
    let after = memory(&node[0]).await?;
    sleep(SETTLE_TIME * 5).await;
    let cpu = (cpu_seconds(node).await? - cpu) / begun.elapsed().as_secs_f64();
    drop(watchers);
    print(&format!(
        "idle: {IDLE} watchers on one node: {:.1} KiB each (resident memory {:.0} MiB to {:.0} MiB), \
         {:.1} % of a core",
        after.saturating_sub(before) as f64 / IDLE as f64 / 1024.0,
        before as f64 / 1048576.0,
        after as f64 / 1048576.0,
        cpu * 100.0,
    ))
}

async fn memory(node: &Endpoint) -> Result<u64, String> {
    Ok(node.send(Request::get("/v1/node")).await?.json::<NodeView>()?.memory_bytes)
}

/// Counts the watchers that have received the latest change.
#[derive(Default)]
struct Arrivals {
    count: AtomicUsize,
    all: Notify,
}

impl Arrivals {
    async fn all(&self, wanted: usize) {
        while self.count.load(Ordering::SeqCst) < wanted {
            self.all.notified().await;
        }
    }

    fn add(&self, wanted: usize) {
        if self.count.fetch_add(1, Ordering::SeqCst) + 1 >= wanted {
            self.all.notify_one();
        }
    }
}

/// Opens `count` watches, distributed over the nodes. They close when the returned `JoinSet` is
/// dropped.
async fn open_watchers(
    nodes: &[Endpoint],
    count: usize,
    path: &str,
    arrivals: &Arc<Arrivals>,
) -> Result<JoinSet<()>, String> {
    let opening = Semaphore::new(OPENING);
    let request = Request::get(path);
    let streams = try_join_all((0..count).map(async |i| {
        let _turn = opening.acquire().await.map_err(|e| e.to_string())?;
        let mut lines = nodes[i % nodes.len()].connect().await?.follow(&request).await?;
        while !lines.next().await?.contains("initial-state-end") {}
        Ok::<_, String>(lines)
    }))
    .await?;
    let mut watchers = JoinSet::new();
    for mut lines in streams {
        let arrivals = arrivals.clone();
        watchers.spawn(async move {
            while let Ok(line) = lines.next().await {
                if line.contains(r#""event":"put""#) {
                    arrivals.add(count);
                }
            }
        });
    }
    Ok(watchers)
}
