//! The services of this host, their running checks, and the instances derived from them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use roster_client::{Health, HealthStatus, Registration};
use roster_registry::limits::HEALTH_DETAIL_BYTES_MAX;
use roster_util::leaky_bucket::LeakyBucket;
use roster_wire::app::dns_label;
use roster_wire::instance::{id_on_host, service_id};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use crate::checks::{Context, LastResult, Monitor, Resolver, short};
use crate::connections::share_of_files;
use crate::recovery::Recovery;
use crate::service::Service;
use crate::settings::Settings;
use crate::store::Stored;

/// Burst size of the rate limit on an instance's health changes. After the burst, one change is
/// allowed per [`CHANGE_EVERY`]. Becoming unhealthy is never delayed, so a flapping instance stays
/// out of service.
const CHANGES_AT_ONCE: u32 = 8;
const CHANGE_EVERY: Duration = Duration::from_secs(30);

/// Minimum interval between updates to the message that explains why an instance is unhealthy. This
/// interval applies when the set of failing checks has changed.
const NAMES_EVERY: Duration = Duration::from_secs(1);
/// Minimum interval between updates to the message that explains why an instance is unhealthy. It
/// applies while the set of failing checks stays the same.
const DETAIL_EVERY: Duration = Duration::from_secs(60);

/// Minimum time that a check must fail before its service is deregistered, as in Consul.
const DEREGISTER_AFTER_MIN: Duration = Duration::from_secs(60);

/// The app and the id of an instance.
pub(crate) type Key = (String, String);

/// The desired state: the instances that should be registered for this host.
#[derive(Debug, Default)]
pub(crate) struct DesiredState {
    /// A version number that is incremented on every change.
    pub number: u64,
    pub instances: BTreeMap<Key, Arc<Registration>>,
    /// The instances whose health rests on check results that may be outdated. Until those are
    /// confirmed, the instance must neither enter nor leave service.
    pub unconfirmed: BTreeSet<Key>,
    /// True while services may be missing from `instances`, because their file was lost.
    pub is_incomplete: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    /// The service was defined in a service file or on the command line.
    File,
    /// The service was registered by a Consul client.
    Port,
}

/// Limits on the host resources that an agent's clients may use.
#[derive(Clone, Copy)]
pub(crate) struct Limits {
    /// What the limits apply to, for error messages: `host` or `token`.
    pub per: &'static str,
    pub services: usize,
    /// Maximum number of checks across all services. Each check may hold a file descriptor.
    pub checks: usize,
    /// Maximum number of concurrent DNS lookups for checks. Tokio has only 512 threads for all
    /// blocking work.
    pub lookups: usize,
}

impl Limits {
    pub const OF_HOST: Self =
        Self { per: "host", services: 10_000, checks: usize::MAX, lookups: 256 };

    pub fn of_tenant() -> Self {
        Self { per: "token", services: 1_024, checks: share_of_files(1_024), lookups: 16 }
    }
}

pub(crate) struct Host {
    settings: Settings,
    checks: Arc<Context>,
    pub limits: Limits,
    pub services: BTreeMap<String, Entry>,
    /// The check results of the previous agent process, keyed by check id. Set only during
    /// startup, and only if that process ran since the last reboot.
    results: Option<BTreeMap<String, LastResult>>,
    /// Set while lost services may register again.
    pub recovery: Option<Recovery>,
}

pub(crate) struct Entry {
    pub service: Service,
    pub origin: Origin,
    /// The running checks by their ids.
    pub monitors: BTreeMap<String, Monitor>,
    /// A health status that overrides the check results, such as maintenance.
    pub forced: Option<Health>,
    /// The instance's registration. Health changes are rate-limited, so the health stored here may
    /// lag behind the check results.
    record: Arc<Registration>,
    changed_at: Instant,
    /// The ids of the checks that were failing at `changed_at`, and whether each had any output.
    failing: Vec<(String, bool)>,
    /// Limits how often the health may change; see [`CHANGES_AT_ONCE`].
    rate_limit: LeakyBucket,
    /// Whether a health update is waiting for the rate limit. Used to log each delay only once.
    is_delayed: bool,
}

/// The [`Host`] as shared between tasks, with a channel that carries the instances to publish.
pub(crate) struct SharedHost {
    host: Mutex<Host>,
    /// Notified when the services or their check results change.
    changed: Arc<Notify>,
    wanted: watch::Sender<Arc<DesiredState>>,
}

impl SharedHost {
    /// Creates the shared state for this machine's services, and starts their health checks. See
    /// [`Host::restore`] for the last three arguments.
    pub fn new(
        settings: Settings,
        limits: Limits,
        stored: Vec<Stored>,
        of_file: Vec<Service>,
        results: Option<BTreeMap<String, LastResult>>,
    ) -> Self {
        let changed = Arc::new(Notify::new());
        let mut host = Host::new(settings, changed.clone(), limits);
        host.restore(stored, of_file, results);
        let unconfirmed = host.unconfirmed();
        let wanted = DesiredState {
            number: 1,
            instances: host.instances(),
            unconfirmed,
            is_incomplete: false,
        };
        Self { host: Mutex::new(host), changed, wanted: watch::Sender::new(Arc::new(wanted)) }
    }

    /// Locks the host. Use [`Self::change`] for modifications that must be published.
    pub fn lock(&self) -> MutexGuard<'_, Host> {
        self.host.lock()
    }

    /// Calls the `change` closure to modify this machine's services. Then sends the updated
    /// instances to the agent's caches and to the task that registers them with the cluster.
    pub fn change<T>(&self, change: impl FnOnce(&mut Host) -> T) -> T {
        let mut host = self.host.lock();
        let result = change(&mut host);
        self.update_wanted(&mut host);
        self.changed.notify_one();
        result
    }

    /// Recomputes which instances should be registered for `host`, and notifies the watch channel's
    /// receivers if the result has changed. The caller must already hold the lock on `host`.
    pub fn update_wanted(&self, host: &mut Host) {
        // In this order, a check that ends in between cannot confirm its previous result.
        let unconfirmed = host.unconfirmed();
        let instances = host.instances();
        let is_incomplete = host.recovery.is_some();
        self.wanted.send_if_modified(|wanted| {
            let is_new = wanted.instances != instances
                || wanted.unconfirmed != unconfirmed
                || wanted.is_incomplete != is_incomplete;
            if is_new {
                let number = wanted.number + 1;
                *wanted = Arc::new(DesiredState { number, instances, unconfirmed, is_incomplete });
            }
            is_new
        });
    }

    /// Gives the instances that the session has, but the host does not, `time` to register again.
    pub fn begin_recovery(&self, time: Duration) {
        self.change(|host| {
            host.recovery = Some(Recovery::new(time, host.services.keys().cloned()));
        });
    }

    /// Retains an instance of the agent's session if its service was lost; see [`Recovery`].
    /// Returns its record, or `None` if it should be deregistered.
    pub fn adopt(&self, (app, instance): &Key, record: &Registration) -> Option<Arc<Registration>> {
        let mut host = self.host.lock();
        let id = service_id(instance, &host.settings.name)?;
        // The service may have registered again since the caller read the desired state.
        if let Some(entry) = host.services.get(id).filter(|entry| entry.service.name == *app) {
            return host.recovery.as_ref().map(|_| entry.record.clone());
        }
        let record = host.recovery.as_mut()?.adopt(id, app, record)?;
        self.changed.notify_one();
        Some(record)
    }

    /// Returns the instances that should currently be registered.
    pub fn wanted(&self) -> Arc<DesiredState> {
        self.wanted.borrow().clone()
    }

    /// Subscribes to changes of [`Self::wanted`].
    pub fn subscribe(&self) -> watch::Receiver<Arc<DesiredState>> {
        self.wanted.subscribe()
    }

    /// Waits until a service or a check result changes. Only one task may wait at a time.
    pub async fn changed(&self) {
        self.changed.notified().await;
    }
}

impl Host {
    /// Creates a host without services. `changed` is notified whenever a check result changes.
    fn new(settings: Settings, changed: Arc<Notify>, limits: Limits) -> Self {
        let checks = Arc::new(Context { changed, resolver: Resolver::new(limits.lookups) });
        Self { settings, checks, limits, services: BTreeMap::new(), results: None, recovery: None }
    }

    /// Adds a service, or replaces the one with its id.
    pub fn put(&mut self, origin: Origin, service: Service) {
        let id = service.id().to_owned();
        let mut old = self.services.remove(&id);
        if old.is_none() && dns_label(&service.name).is_none() {
            tracing::warn!(
                app = service.name,
                "the app name is not a valid DNS label, so the app is not served over DNS"
            );
        }
        tracing::debug!(
            service = id,
            app = service.name,
            port = service.port,
            checks = service.checks.len(),
            ?origin,
            replaces = old.is_some(),
            "local service added"
        );
        let was_lost = self.recovery.as_mut().is_some_and(|recovery| recovery.settle(&id));
        let monitors = service.named_checks().map(|(id, check)| {
            let before = old.as_mut().and_then(|old| old.monitors.remove(&id));
            let monitor = match &mut self.results {
                Some(results) => Monitor::resuming(results.remove(&id), &id, check, &self.checks),
                None if was_lost => Monitor::resuming(None, &id, check, &self.checks),
                None => Monitor::replacing(before, &id, check, &self.checks),
            };
            (id, monitor)
        });
        let monitors = monitors.collect();
        let forced = old.as_ref().and_then(|old| old.forced.clone());
        let is_delayed = old.as_ref().is_some_and(|old| old.is_delayed);
        let (health, changed_at, failing, rate_limit) = match old {
            Some(old) => (old.record.health.clone(), old.changed_at, old.failing, old.rate_limit),
            None => (
                health_of(&monitors),
                Instant::now(),
                failing(&monitors),
                LeakyBucket::new(Instant::now()),
            ),
        };
        let record = Arc::new(Registration { health, ..service.registration(&self.settings) });
        let entry = Entry {
            service,
            origin,
            monitors,
            forced,
            record,
            changed_at,
            failing,
            rate_limit,
            is_delayed,
        };
        self.services.insert(id, entry);
    }

    pub fn replace_all(&mut self, origin: Origin, services: Vec<Service>) {
        let ids = BTreeSet::from_iter(services.iter().map(Service::id));
        let removed = self
            .services
            .extract_if(.., |id, it| it.origin == origin && !ids.contains(id.as_str()));
        for (service, _) in removed {
            tracing::debug!(service, "local service removed");
        }
        services.into_iter().for_each(|service| self.put(origin, service));
    }

    pub fn remove(&mut self, id: &str) {
        if let Some(recovery) = &mut self.recovery {
            recovery.settle(id);
        }
        if self.services.remove(id).is_some() {
            tracing::debug!(service = id, "local service removed");
        }
    }

    pub fn clear(&mut self) {
        self.services.clear();
    }

    /// Sets or clears a service's health override. Returns false if the service is unknown.
    pub fn force(&mut self, id: &str, health: Option<Health>) -> bool {
        let health = health.map(|health| Health::new(health.status, short(&health.detail)));
        self.services.get_mut(id).map(|entry| entry.forced = health).is_some()
    }

    /// Returns whether the service with this instance id has a check that the agent runs itself, as
    /// opposed to a TTL check.
    pub fn is_probed(&self, instance: &str) -> bool {
        let entry = service_id(instance, &self.settings.name).and_then(|id| self.services.get(id));
        entry.is_some_and(|it| it.monitors.values().any(Monitor::is_probe))
    }

    /// Resets the agent-run checks of the service with this instance id. The service counts as
    /// starting until they pass again.
    pub fn probe_again(&mut self, instance: &str) {
        let id = service_id(instance, &self.settings.name);
        let Some(entry) = id.and_then(|id| self.services.get_mut(id)) else { return };
        for (id, monitor) in entry.monitors.iter_mut().filter(|(_, it)| it.is_probe()) {
            *monitor = Monitor::probing_now(id, &monitor.check, &self.checks);
        }
    }

    /// Requires a new result of each check whose pass is old, as after a freeze or a restart.
    pub fn confirm_old_passes(&self) {
        let monitors = self.services.values().flat_map(|entry| entry.monitors.values());
        monitors.for_each(Monitor::confirm_if_old);
    }

    /// See [`DesiredState::unconfirmed`].
    fn unconfirmed(&self) -> BTreeSet<Key> {
        let entries = self.services.iter().filter(|(_, entry)| entry.is_unconfirmed());
        let key = |(id, entry): (&String, &Entry)| {
            (entry.service.name.clone(), id_on_host(id, &self.settings.name))
        };
        entries.map(key).chain(self.orphans().map(|(key, _)| key)).collect()
    }

    /// Returns the instances whose services are lost; see [`Recovery`].
    pub fn orphans(&self) -> impl Iterator<Item = (Key, Arc<Registration>)> {
        let orphans = self.recovery.iter().flat_map(|recovery| &recovery.orphans);
        orphans.map(|(id, (app, record))| {
            ((app.clone(), id_on_host(id, &self.settings.name)), record.clone())
        })
    }

    /// Removes the instances of lost services once their time to register again is over.
    pub fn end_recovery_if_due(&mut self, now: Instant) {
        if let Some(recovery) = self.recovery.take_if(|recovery| recovery.until <= now) {
            recovery.end();
        }
    }

    /// Returns the service that has the check with this id.
    pub fn owner_of(&self, check: &str) -> Option<&Entry> {
        self.services.values().find(|entry| entry.monitors.contains_key(check))
    }

    /// Adds the services from the service files (`of_file`) and the data directory (`stored`).
    /// Their checks resume from `results`, which were persisted before the restart.
    pub fn restore(
        &mut self,
        stored: Vec<Stored>,
        of_file: Vec<Service>,
        results: Option<BTreeMap<String, LastResult>>,
    ) {
        self.results = results;
        self.replace_all(Origin::File, of_file);
        for Stored { service, forced, is_in_file } in stored {
            let id = service.id().to_owned();
            if !is_in_file && !self.services.contains_key(&id) {
                self.put(Origin::Port, service);
            }
            self.force(&id, forced);
        }
        self.results = None;
    }

    pub fn to_store(&self) -> Vec<Stored> {
        let stored = |Entry { service, origin, forced, .. }: &Entry| {
            let is_in_file = *origin == Origin::File;
            let checks = if is_in_file { Vec::new() } else { service.checks.clone() };
            Stored {
                service: Service { checks, ..service.clone() },
                forced: forced.clone(),
                is_in_file,
            }
        };
        let entries = self.services.values();
        entries.filter(|it| it.origin == Origin::Port || it.forced.is_some()).map(stored).collect()
    }

    /// Returns the last result of each check, keyed by check id.
    ///
    /// Set `is_leaving` if the agent is deregistering its services. The services may then be about
    /// to stop, which would make the results outdated. In that case, only the results of TTL checks
    /// are returned, so that the agent reruns all other checks when it next starts.
    pub fn results(&self, is_leaving: bool) -> BTreeMap<String, LastResult> {
        let monitors = self.services.values().flat_map(|entry| &entry.monitors);
        let monitors = monitors.filter(|(_, it)| !(is_leaving && it.is_probe()));
        monitors.map(|(id, monitor)| (id.clone(), monitor.last_result())).collect()
    }

    /// Removes each service whose check has been failing for longer than the check's
    /// `deregister_after` setting. Returns whether any service was removed.
    pub fn remove_failed(&mut self, now: Instant) -> bool {
        let failed =
            self.services.extract_if(.., |_, it| it.removal_due().is_some_and(|at| at <= now));
        let failed: Vec<_> = failed.map(|(id, _)| id).collect();
        for service in &failed {
            tracing::info!(service, "removed a service whose check has been failing for too long");
        }
        !failed.is_empty()
    }

    /// Returns the instances to register for this host's services. First updates each service's
    /// health status, unless the update has to wait because health updates are rate-limited.
    pub fn instances(&mut self) -> BTreeMap<Key, Arc<Registration>> {
        let now = Instant::now();
        let name = &self.settings.name;
        let instance = |(id, entry): (&String, &mut Entry)| {
            entry.take_health(now);
            ((entry.service.name.clone(), id_on_host(id, name)), entry.record.clone())
        };
        let mut instances = BTreeMap::from_iter(self.services.iter_mut().map(instance));
        instances.extend(self.orphans());
        instances
    }

    /// Returns the time of the next scheduled action, which is either a delayed health change or an
    /// automatic deregistration.
    pub fn next_due(&self) -> Option<Instant> {
        let times = |entry: &Entry| [entry.change_due(&entry.health()), entry.removal_due()];
        let recovery_ends = self.recovery.as_ref().map(|recovery| recovery.until);
        self.services.values().flat_map(times).flatten().chain(recovery_ends).min()
    }
}

fn failing(monitors: &BTreeMap<String, Monitor>) -> Vec<(String, bool)> {
    let failing = monitors.iter().filter(|(_, it)| it.failing_since().is_some());
    failing.map(|(id, it)| (id.clone(), !it.health().detail.is_empty())).collect()
}

/// Combines a service's check results into one health value with the worst status. The detail lists
/// each failing check as `NAME: OUTPUT`, separated by `; `. The name is omitted if the service has
/// a single unnamed check.
fn health_of(monitors: &BTreeMap<String, Monitor>) -> Health {
    let all = monitors.iter().map(|(id, it)| (it.check.name.as_ref().unwrap_or(id), it.health()));
    let (passing, failing): (Vec<_>, Vec<_>) =
        all.partition(|(_, health)| health.status == HealthStatus::Healthy);
    let is_unhealthy = failing.iter().any(|(_, health)| health.status != HealthStatus::Starting);
    let status = if is_unhealthy { HealthStatus::Unhealthy } else { HealthStatus::Starting };
    match &failing[..] {
        [] => passing.into_iter().next().map(|(_, health)| health).unwrap_or_default(),
        [(name, only)] if passing.is_empty() && name.starts_with("service:") => only.clone(),
        _ => Health::new(status, named(&failing)),
    }
}

/// Formats the names and outputs of failing checks as one string of limited length. Each output is
/// truncated to an equal share of the space that remains after the names.
fn named(checks: &[(&String, Health)]) -> String {
    let names: usize = checks.iter().map(|(name, _)| name.len() + ": ; ".len()).sum();
    let each = HEALTH_DETAIL_BYTES_MAX.saturating_sub(names) / checks.len();
    let part = |(name, Health { detail, .. }): &(&String, Health)| {
        let output = &detail[..detail.floor_char_boundary(each)];
        let part = if output.is_empty() { name.to_string() } else { format!("{name}: {output}") };
        part.replace("; ", ", ")
    };
    short(&Vec::from_iter(checks.iter().map(part)).join("; "))
}

impl Entry {
    fn health(&self) -> Health {
        self.forced.clone().unwrap_or_else(|| health_of(&self.monitors))
    }

    /// Returns whether the health depends on a check with an unconfirmed result.
    fn is_unconfirmed(&self) -> bool {
        let has_failed = |it: &Monitor| it.failing_since().is_some() && !it.is_unconfirmed();
        self.forced.is_none()
            && self.monitors.values().any(Monitor::is_unconfirmed)
            && !self.monitors.values().any(has_failed)
    }

    /// Returns the earliest time at which `health` may be published, or `None` if no update is
    /// needed.
    fn change_due(&self, health: &Health) -> Option<Instant> {
        let known = &self.record.health;
        let with_left =
            |changes: u32| self.rate_limit.ready_at(CHANGE_EVERY * (CHANGES_AT_ONCE - changes));
        let within_limit = with_left(1);
        match (known.status, health.status) {
            (HealthStatus::Healthy, HealthStatus::Healthy) => None,
            _ if known == health => None,
            (HealthStatus::Healthy, _) => Some(self.changed_at),
            (was, is) if was != is || known.detail.is_empty() || self.forced.is_some() => {
                Some(within_limit)
            }
            // Detail-only updates must leave enough rate limit budget for the service to become
            // healthy again.
            _ if self.failing != failing(&self.monitors) => {
                Some(with_left(CHANGES_AT_ONCE / 2).max(self.changed_at + NAMES_EVERY))
            }
            _ => Some(within_limit.max(self.changed_at + DETAIL_EVERY)),
        }
    }

    fn take_health(&mut self, now: Instant) {
        let health = self.health();
        let was_delayed = std::mem::take(&mut self.is_delayed);
        let Some(due) = self.change_due(&health) else { return };
        let service = self.service.id();
        let status = health.status.as_str();
        if now < due {
            if !was_delayed {
                tracing::debug!(service, status, delay = ?(due - now), "health update delayed by the rate limit");
            }
            self.is_delayed = true;
            return;
        }
        tracing::info!(service, status, detail = health.detail.as_str(), "health changed");
        self.changed_at = now;
        self.rate_limit.charge(now, CHANGE_EVERY);
        self.failing = failing(&self.monitors);
        Arc::make_mut(&mut self.record).health = health;
    }

    fn removal_due(&self) -> Option<Instant> {
        let due = |monitor: &Monitor| {
            let after = monitor.check.deregister_after?.0.max(DEREGISTER_AFTER_MIN);
            monitor.failing_since()?.checked_add(after)
        };
        self.monitors.values().filter_map(due).min()
    }
}
