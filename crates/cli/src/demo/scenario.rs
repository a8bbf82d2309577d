//! The scripted part of the demo.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use roster_client::{Action, Error, Event, Item, Revision, Watch, WatchRequest};
use roster_wire::shard_set::ScalingView;
use tokio::time::sleep;

use crate::demo::assignment_diff::{AssignmentDiff, Holders};
use crate::demo::fleet::{Fleet, TTL};
use crate::show::escape::escaped;
use crate::show::output::{CommandError, print};
use crate::show::table::Table;

/// Maximum time that the demo waits for the cluster to reach an expected state.
const WAIT_MAX: Duration = Duration::from_secs(60);

/// Time between checks while the demo waits for the cluster to reach an expected state.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Number of instances that crash in the demo's scripted part.
const DEAD: usize = 5;

pub(super) struct Scenario<'a> {
    fleet: &'a mut Fleet,
}

/// What the demo observed after the simulated crash of a worker and some instances.
struct CrashOutcome {
    /// Recovery time, measured from the last heartbeats before the crash until the surviving
    /// workers had taken over all remaining shards.
    covered: Duration,
    holders: Holders,
    /// The shard deletion events that the demo's watch received.
    deleted: Vec<Event>,
}

impl<'a> Scenario<'a> {
    pub fn of(fleet: &'a mut Fleet) -> Self {
        Self { fleet }
    }

    /// Runs all steps. The error names the step that failed or timed out.
    pub async fn run(mut self) -> Result<(), CommandError> {
        self.register_all().await?;
        self.assign_shards().await?;
        let before = self.fleet.work_log.holders();
        let (worker, instances) = self.choose_victims(&before);
        let after = self.kill_and_observe(&worker, &instances).await?;
        self.compare(&before, &after)?;
        let scaling = self.fleet.scaling().await.map_err(report)?;
        print(&format!("\n   Scaling signal: {}", scaling_text(&scaling)))
    }

    async fn register_all(&mut self) -> Result<(), CommandError> {
        let begun = Instant::now();
        self.fleet.make_apps().await.map_err(report)?;
        self.fleet.register_instances().await.map_err(report)?;
        let all: BTreeSet<String> = self.fleet.services.iter().map(|one| one.shard()).collect();
        self.wait_until_all_nodes_list("every node to know all instances", &all).await?;
        print(&format!(
            "\n1. {} instances of {} apps registered through different nodes, and every node lists \
             all instances ({:.1} s). The demo uses one shard per instance.",
            all.len(),
            self.fleet.services().len(),
            begun.elapsed().as_secs_f64(),
        ))?;
        Ok(())
    }

    async fn assign_shards(&mut self) -> Result<(), CommandError> {
        let begun = Instant::now();
        self.fleet.make_shard_set().await.map_err(report)?;
        self.fleet.start_workers().await.map_err(report)?;
        let workers: Vec<String> = self.fleet.workers.keys().cloned().collect();
        let holders = self.wait_until_shared(&workers).await?;
        print(&format!(
            "\n2. {} workers joined and share the shards ({:.1} s):\n",
            workers.len(),
            begun.elapsed().as_secs_f64()
        ))?;
        print(&indented(&self.shares(&workers, &holders)))?;
        let scaling = self.fleet.scaling().await.map_err(report)?;
        print(&format!("\n   Scaling signal: {}", scaling_text(&scaling)))?;
        Ok(())
    }

    /// Formats a table with each worker's number of shards per app.
    fn shares(&self, workers: &[String], holders: &Holders) -> String {
        let mut table = Table::new(&["WORKER", ">SHARDS", "BY APP"]);
        for worker in workers {
            let mut of_apps = BTreeMap::<&str, usize>::new();
            for (shard, _) in holders.iter().filter(|(_, holder)| *holder == worker) {
                let app = shard.split('/').next().unwrap_or_default();
                let service = app.rsplit('-').next().unwrap_or_default();
                *of_apps.entry(service).or_default() += 1;
            }
            let shards: usize = of_apps.values().sum();
            let of_apps: Vec<_> =
                of_apps.iter().map(|(service, count)| format!("{service} {count}")).collect();
            table.row(&[worker, &shards, &of_apps.join(", ")]);
        }
        table.text()
    }

    /// Chooses which worker and which instances will crash in the simulation. The worker is the one
    /// whose id sorts last. The instances are picked so that their shards are spread over all
    /// workers.
    fn choose_victims(&self, holders: &Holders) -> (String, Vec<String>) {
        let mut of_each: BTreeMap<&str, Vec<&String>> = BTreeMap::new();
        for (shard, holder) in holders {
            of_each.entry(holder).or_default().push(shard);
        }
        for shards in of_each.values_mut() {
            // Shard names are `app/id`. Sort by id, so that the victims taken from the front of
            // each list do not all belong to the same app.
            shards.sort_by_key(|shard| shard.split('/').next_back());
        }
        let longest = of_each.values().map(Vec::len).max().unwrap_or(0);
        let round_robin = (0..longest)
            .flat_map(|round| of_each.values().filter_map(move |shards| shards.get(round)));
        let instances = round_robin.take(DEAD).map(|shard| (*shard).clone()).collect();
        let last = self.fleet.workers.keys().next_back().cloned().unwrap_or_default();
        (last, instances)
    }

    async fn kill_and_observe(
        &mut self,
        worker: &str,
        instances: &[String],
    ) -> Result<CrashOutcome, CommandError> {
        let mut watch = self.watch_shards().await.map_err(report)?;
        self.fleet.kill(worker, instances).await.map_err(report)?;
        let silent = Instant::now();
        print(&format!(
            "\n3. {worker} and {} instances crash and stop sending heartbeats. Their TTL is {} s.",
            instances.len(),
            TTL.as_secs()
        ))?;
        let alive: Vec<String> = self.fleet.workers.keys().cloned().collect();
        let expected: BTreeSet<String> =
            self.fleet.services.iter().map(|one| one.shard()).collect();
        let covered = self
            .wait_for("the remaining workers to take over all shards", async |fleet| {
                let at_work = fleet.work_log.holders();
                let all = at_work.keys().eq(expected.iter());
                let living = at_work.values().all(|holder| alive.contains(holder));
                Ok((all && living).then(|| silent.elapsed()))
            })
            .await?;
        self.wait_until_all_nodes_list("every node to remove the dead instances", &expected)
            .await?;
        let holders = self.wait_until_shared(&alive).await?;
        let deleted = deletions(&mut watch, instances.len()).await?;
        Ok(CrashOutcome { covered, holders, deleted })
    }

    /// Starts watching the demo's shards. The initial snapshot is skipped, so the returned watch
    /// yields only later changes.
    async fn watch_shards(&self) -> Result<Watch, Error> {
        let mut watch = self.fleet.client(0).watch(WatchRequest {
            apps: self.fleet.services(),
            kinds: vec!["shard".into()],
            ..WatchRequest::default()
        });
        loop {
            if let Item::InitialStateEnd { .. } = watch.next().await? {
                return Ok(watch);
            }
        }
    }

    fn compare(&self, before: &Holders, after: &CrashOutcome) -> Result<(), CommandError> {
        let covered = after.covered.as_secs_f64();
        print(&format!(
            "\n4. After {covered:.1} s (including the {} s TTL), the surviving workers are \
             processing all {} remaining shards.\n",
            TTL.as_secs(),
            after.holders.len(),
        ))?;
        let alive: Vec<String> = self.fleet.workers.keys().cloned().collect();
        let diff = AssignmentDiff { before, after: &after.holders };
        print(&indented(&ownership(&diff, &alive)))?;
        let moved = diff.moved();
        let min_moves = diff.min_moves(&alive);
        print(&format!("\n   Shards moved: {moved}; minimum possible: {min_moves}."))?;
        print("   The dead instances' shards were deleted, with one event each:\n")?;
        print(&indented(&deletions_table(&after.deleted)))
    }

    /// Waits until every node lists exactly the expected demo instances. Each entry of `expected`
    /// has the form `app/id`.
    async fn wait_until_all_nodes_list(
        &self,
        what: &str,
        expected: &BTreeSet<String>,
    ) -> Result<(), String> {
        self.wait_for(what, async |fleet| {
            for node in &fleet.nodes {
                if fleet.instances_at(node).await? != *expected {
                    return Ok(None);
                }
            }
            Ok(Some(()))
        })
        .await
    }

    /// Waits until the shard assignment has settled: every shard is assigned, the load is balanced,
    /// and each worker is processing exactly the shards that are assigned to it.
    async fn wait_until_shared(&self, workers: &[String]) -> Result<Holders, String> {
        let shards = self.fleet.services.len();
        self.wait_for("a balanced assignment of all shards", async |fleet| {
            let at_work = fleet.work_log.holders();
            let (holders, pending) = fleet.holders().await?;
            let of = |worker| holders.values().filter(|holder| *holder == worker).count();
            let even = workers.iter().all(|worker| {
                let share = shards / workers.len();
                (share..=share + 1).contains(&of(worker))
            });
            let is_settled = pending == 0 && holders.len() == shards && holders == at_work;
            Ok((is_settled && even).then_some(holders))
        })
        .await
    }

    async fn wait_for<T>(
        &self,
        what: &str,
        mut check: impl AsyncFnMut(&Fleet) -> Result<Option<T>, Error>,
    ) -> Result<T, String> {
        let until = Instant::now() + WAIT_MAX;
        while Instant::now() < until {
            if let Some(found) = check(self.fleet).await.map_err(report)? {
                return Ok(found);
            }
            sleep(POLL_INTERVAL).await;
        }
        Err(format!("timed out after {} s waiting for {what}", WAIT_MAX.as_secs()))
    }
}

fn report(error: Error) -> String {
    error.to_string()
}

/// Reads the watch until it has reported `count` deletions.
async fn deletions(watch: &mut Watch, count: usize) -> Result<Vec<Event>, String> {
    let mut deleted = Vec::new();
    let all = async {
        while deleted.len() < count {
            match watch.next().await.map_err(report)? {
                Item::Changed(event) if event.action == Action::Delete => deleted.push(event),
                _ => {}
            }
        }
        Ok(())
    };
    let late = |_| Err("timed out waiting for the deletions of the shards".to_owned());
    tokio::time::timeout(WAIT_MAX, all).await.unwrap_or_else(late)?;
    Ok(deleted)
}

fn ownership(diff: &AssignmentDiff<'_>, alive: &[String]) -> String {
    let mut table = Table::new(&["WORKER", ">BEFORE", ">AFTER", ">KEPT", ">GAINED", ""]);
    let all: BTreeSet<&String> = diff.before.values().chain(alive).collect();
    for worker in all {
        let (before, after, retained) = diff.of(worker);
        let status = if alive.contains(worker) { "" } else { "dead" };
        table.row(&[worker, &before, &after, &retained, &(after - retained), &status]);
    }
    table.text()
}

fn deletions_table(deleted: &[Event]) -> String {
    let mut table = Table::new(&[">REVISION", "SHARD", "REASON"]);
    for event in deleted {
        let reason = event.reason.as_deref().unwrap_or("-");
        let detail = event.detail.as_deref().unwrap_or_default();
        let Revision(revision) = event.revision;
        table.row(&[&revision, &event.id, &format!("{reason}: {detail}")]);
    }
    table.text()
}

fn scaling_text(ScalingView { desired, current, reason, .. }: &ScalingView) -> String {
    format!("{desired} workers desired, {current} running ({})", escaped(reason))
}

fn indented(text: &str) -> String {
    text.lines().map(|line| format!("   {line}")).collect::<Vec<_>>().join("\n")
}
