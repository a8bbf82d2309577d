//! Generates random activity after the demo's scripted part has ended. Instances register, leave
//! and crash in waves. Workers are started and stopped to match the worker count that Roster
//! recommends. Members join and leave a hash ring, and instances are drained (taken out of
//! service).
//!
//! If a call fails, the demo prints the error and continues, so that users can kill a node and see
//! what happens.

use std::time::{Duration, Instant};

use roster_client::{Call, Error, path};
use roster_wire::instance::{OutOfServiceState, OverrideBody, PatchBody};
use roster_wire::scalar::Integer;
use tokio::time::{sleep, timeout};

use crate::demo::fleet::{Fleet, Service, TTL};
use crate::demo::jobs::Jobs;
use crate::show::escape::escaped;
use crate::show::output::{CommandError, print};

/// How far the demo's instance count rises above and falls below `--instances`, as a fraction of
/// that value.
const WAVE_AMPLITUDE: f64 = 0.4;

/// Duration of one cycle in which the demo's instance count rises and falls.
const WAVE_PERIOD: Duration = Duration::from_secs(120);

/// Limits how many instances the demo registers or deregisters in one step. The limit is the value
/// of `--instances` divided by this number, but at least 1.
const BATCH_DIVISOR: usize = 25;

/// Maximum number of instances whose crash the demo simulates at the same time.
const CRASH_BATCH_MAX: usize = 3;

/// Maximum number of instance and worker crashes that the demo simulates within [`DEATHS_WITHIN`].
/// More crashes could trigger self-preservation, in which the cluster slows down evictions.
const DEATHS_MAX: usize = 8;
const DEATHS_WITHIN: Duration = Duration::from_secs(60);

/// Minimum time between two crashes of workers. Roster forgets a crash after 2 minutes. If they came
/// faster, it would take some shards for their cause.
const WORKER_DEATH_EVERY: Duration = Duration::from_secs(150);

/// Minimum and maximum number of simulated cache servers on the demo's hash ring.
const CACHES_MIN: usize = 3;
const CACHES_MAX: usize = 8;

/// How long an instance stays drained.
const DRAINED_FOR: Duration = Duration::from_secs(15);

/// Maximum number of instances that are drained at the same time.
const DRAINED_MAX: usize = 2;

/// Number of random changes after which the demo prints a summary line.
const SUMMARY_EVERY: u32 = 10;

/// Rate and seed of the random changes.
#[derive(Clone, Copy, Debug)]
pub(super) struct ChangeRate {
    /// Changes per minute, at least 1.
    pub rate: u16,
    pub seed: u64,
}

pub(super) struct Churn<'a> {
    fleet: &'a mut Fleet,
    pause: Duration,
    rng: fastrand::Rng,
    begun: Instant,
    drained: Vec<Drained>,
    /// Times of the recent simulated crashes of instances and workers.
    deaths: Vec<Instant>,
    last_worker_death: Instant,
    happened: u32,
}

/// An instance that the demo has drained, and the time at which it returns to service.
struct Drained {
    app: String,
    id: String,
    until: Instant,
}

impl<'a> Churn<'a> {
    pub fn of(fleet: &'a mut Fleet, change_rate: ChangeRate) -> Self {
        Self {
            fleet,
            pause: Duration::from_secs(60) / u32::from(change_rate.rate.max(1)),
            rng: fastrand::Rng::with_seed(change_rate.seed),
            begun: Instant::now(),
            drained: Vec::new(),
            // The demo's scripted part has just simulated some crashes. Start as if `DEATHS_MAX`
            // was already reached, so that no more follow in the first minute.
            deaths: vec![Instant::now(); DEATHS_MAX],
            last_worker_death: Instant::now(),
            happened: 0,
        }
    }

    /// Creates the ring and the jobs, and then generates changes for `duration`, or until the output
    /// is closed.
    pub async fn run(mut self, duration: Duration) -> Result<(), CommandError> {
        let ring = self.begin_ring().await;
        self.print_change(ring)?;
        let mut jobs = Jobs::new(self.fleet.client(0).clone(), self.fleet.jobs());
        self.print_change(jobs.start().await)?;
        timeout(duration, self.keep_changing(&mut jobs)).await.unwrap_or(Ok(()))
    }

    async fn keep_changing(&mut self, jobs: &mut Jobs) -> Result<(), CommandError> {
        loop {
            sleep(self.pause).await;
            if let Some(crash) = jobs.work().await.transpose() {
                self.print_change(crash)?;
            }
            let happened = self.make_change().await;
            self.print_change(happened)?;
            self.happened += 1;
            if self.happened.is_multiple_of(SUMMARY_EVERY) {
                let summary = self.summary().await;
                self.print_change(summary)?;
            }
        }
    }

    /// Prints a change that the demo made to the cluster, or the error if the change failed.
    fn print_change(&self, happened: Result<String, Error>) -> Result<(), CommandError> {
        let seconds = self.begun.elapsed().as_secs();
        let text = escaped(&happened.unwrap_or_else(|error| format!("failed: {error}")));
        print(&format!("   {:>2}:{:02}  {text}", seconds / 60, seconds % 60))
    }

    async fn make_change(&mut self) -> Result<String, Error> {
        if let Some(over) = self.drained.iter().position(|one| one.until <= Instant::now()) {
            let drained = self.drained.swap_remove(over);
            return self.resume(drained).await;
        }
        match self.rng.u8(0..100) {
            0..50 => self.move_services().await,
            50..70 => self.scale_workers().await,
            70..88 => self.change_ring().await,
            _ => self.drain().await,
        }
    }

    async fn begin_ring(&mut self) -> Result<String, Error> {
        self.fleet.make_ring().await?;
        while self.fleet.caches.len() < CACHES_MIN + 1 {
            self.fleet.start_cache().await?;
        }
        let count = self.fleet.caches.len();
        Ok(format!("{count} caches form a ring: {}", self.fleet.caches_app()))
    }

    /// Returns the current target for the number of instances. The target follows a sine wave
    /// around the value of `--instances`.
    fn wave(&self) -> usize {
        let cycles = self.begun.elapsed().as_secs_f64() / WAVE_PERIOD.as_secs_f64();
        let swing = 1.0 + WAVE_AMPLITUDE * (cycles * std::f64::consts::TAU).sin();
        (self.fleet.services_wanted as f64 * swing) as usize
    }

    /// Registers a few instances if there are fewer than the target number from [`Self::wave`].
    /// Otherwise, deregisters a few instances or simulates a few instance crashes.
    async fn move_services(&mut self) -> Result<String, Error> {
        let batch_max = (self.fleet.services_wanted / BATCH_DIVISOR).max(1);
        let count = self.rng.usize(1..=batch_max);
        if self.fleet.services.len() < self.wave() {
            return self.register_services(count).await;
        }
        let dying = count.min(CRASH_BATCH_MAX);
        if self.rng.u8(0..3) == 0 && self.may_die(dying) {
            return self.die(dying);
        }
        self.leave(count).await
    }

    /// Returns true if `count` more simulated crashes would stay within [`DEATHS_MAX`].
    fn may_die(&mut self, count: usize) -> bool {
        self.deaths.retain(|at| at.elapsed() < DEATHS_WITHIN);
        self.deaths.len() + count <= DEATHS_MAX
    }

    fn died(&mut self, count: usize) {
        self.deaths.extend(std::iter::repeat_n(Instant::now(), count));
    }

    async fn register_services(&mut self, count: usize) -> Result<String, Error> {
        let registered = self.fleet.register_more(count).await?;
        let text = named(&registered);
        self.fleet.services.extend(registered);
        Ok(format!("{text} registered; each one adds a shard"))
    }

    fn pick_services(&mut self, count: usize) -> Vec<Service> {
        let mut picked = Vec::new();
        while picked.len() < count && !self.fleet.services.is_empty() {
            let at = self.rng.usize(0..self.fleet.services.len());
            picked.push(self.fleet.services.swap_remove(at));
        }
        picked
    }

    async fn leave(&mut self, count: usize) -> Result<String, Error> {
        let leaving = self.pick_services(count);
        let text = format!("{} deregistered; each one removes a shard", named(&leaving));
        for instance in leaving {
            instance.leave().await?;
        }
        Ok(text)
    }

    fn die(&mut self, count: usize) -> Result<String, Error> {
        let dead = self.pick_services(count);
        self.died(dead.len());
        let ttl = TTL.as_secs();
        Ok(format!("{} stopped sending heartbeats and will be evicted in {ttl} s", named(&dead)))
    }

    /// Starts a worker if fewer are running than the cluster recommends for the shard set, and
    /// stops one if more are running. If the number is already right, simulates the crash of a
    /// random worker.
    async fn scale_workers(&mut self) -> Result<String, Error> {
        let scaling = self.fleet.scaling().await?;
        let wanted = scaling.desired as usize;
        let running = self.fleet.workers.len();
        let signal = format!("{wanted} workers desired, {running} running");
        if running < wanted {
            let id = self.fleet.start_worker().await?;
            return Ok(format!("{signal}: {id} joined and will take over some shards"));
        }
        if running > wanted {
            // `victims` lists the workers that the cluster recommends stopping first, because
            // stopping them moves the fewest shards.
            let mut victims = scaling.victims.iter();
            let victim = victims.find_map(|id| self.fleet.workers.remove_entry(id.as_str()));
            if let Some((id, worker)) = victim {
                worker.leave().await?;
                return Ok(format!("{signal}: {id} released its shards and left"));
            }
        }
        if self.last_worker_death.elapsed() < WORKER_DEATH_EVERY || !self.may_die(1) {
            return self.move_services().await;
        }
        let ids: Vec<String> = self.fleet.workers.keys().cloned().collect();
        let Some(id) = self.rng.choice(&ids) else {
            return Ok(format!("{signal}: no worker is running"));
        };
        drop(self.fleet.workers.remove(id));
        self.fleet.work_log.died(id);
        self.died(1);
        self.last_worker_death = Instant::now();
        Ok(format!("{id} died; the others take over its shards in {} s", TTL.as_secs()))
    }

    async fn change_ring(&mut self) -> Result<String, Error> {
        let running = self.fleet.caches.len();
        let grows = running <= CACHES_MIN || (running < CACHES_MAX && self.rng.bool());
        if grows {
            let id = self.fleet.start_cache().await?;
            return Ok(format!("{id} joined the ring and took over some keys"));
        }
        let ids: Vec<String> = self.fleet.caches.keys().cloned().collect();
        let id = &ids[self.rng.usize(0..ids.len())];
        if self.rng.u8(0..3) == 0 {
            return self.change_weight(id).await;
        }
        if let Some(cache) = self.fleet.caches.remove(id) {
            cache.leave().await?;
        }
        Ok(format!("{id} left the ring; keys on the other members did not move"))
    }

    async fn change_weight(&mut self, id: &str) -> Result<String, Error> {
        let weight = self.rng.u16(1..=4);
        let app = self.fleet.caches_app();
        let call = Call::patch(path(&["v1", "apps", &app, "instances", id])?);
        let patch =
            PatchBody { weight: Some(Some(Integer(weight.into()))), ..PatchBody::default() };
        self.fleet.client(0).send(call.json(&patch)?).await?;
        Ok(format!("{id} now has weight {weight} on the ring"))
    }

    /// Drains a randomly chosen instance, which can be a hash ring member, a worker or a service.
    async fn drain(&mut self) -> Result<String, Error> {
        let Some((app, id)) = self.pick_to_drain() else {
            return self.move_services().await;
        };
        let call = Call::put(override_of(&app, &id)?).json(&OverrideBody {
            state: OutOfServiceState::Draining,
            reason: Some("roster demo".into()),
            expires: Some(format!("{}s", 2 * DRAINED_FOR.as_secs()).into()),
        })?;
        self.fleet.client(0).send(call).await?;
        let text = format!("{id} is draining for {} s", DRAINED_FOR.as_secs());
        self.drained.push(Drained { app, id, until: Instant::now() + DRAINED_FOR });
        Ok(text)
    }

    fn pick_to_drain(&mut self) -> Option<(String, String)> {
        if self.drained.len() >= DRAINED_MAX {
            return None;
        }
        let (app, ids): (String, Vec<&String>) = match self.rng.u8(0..3) {
            0 => (self.fleet.workers_app(), self.fleet.workers.keys().collect()),
            1 => (self.fleet.caches_app(), self.fleet.caches.keys().collect()),
            _ => {
                let all = &self.fleet.services;
                let at = self.rng.usize(0..all.len().max(1));
                return all.get(at).map(|one| (one.app.clone(), one.id.clone()));
            }
        };
        let at = self.rng.usize(0..ids.len().max(1));
        let id = ids.get(at).map(|id| (*id).clone())?;
        (!self.drained.iter().any(|one| one.id == id)).then_some((app, id))
    }

    async fn resume(&self, drained: Drained) -> Result<String, Error> {
        let Drained { app, id, .. } = drained;
        self.fleet.client(0).send(Call::delete(override_of(&app, &id)?)).await?;
        Ok(format!("{id} is no longer draining"))
    }

    async fn summary(&self) -> Result<String, Error> {
        let scaling = self.fleet.scaling().await?;
        Ok(format!(
            "Summary: {} instances, {} workers ({} desired), {} ring members",
            self.fleet.services.len(),
            self.fleet.workers.len(),
            scaling.desired,
            self.fleet.caches.len(),
        ))
    }
}

fn override_of(app: &str, id: &str) -> Result<String, Error> {
    path(&["v1", "apps", app, "instances", id, "override"])
}

/// Returns "instance ID" for a single instance, otherwise "N instances".
fn named(instances: &[Service]) -> String {
    match instances {
        [one] => format!("instance {}", one.id),
        several => format!("{} instances", several.len()),
    }
}
