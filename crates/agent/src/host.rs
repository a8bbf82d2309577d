//! The services of this host with their running checks, and the instances that follow from them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use roster_client::{Health, HealthStatus, Registration};
use roster_registry::limits::HEALTH_DETAIL_BYTES_MAX;
use roster_wire::app::dns_label;
use roster_wire::instance::{id_on_host, service_id};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::checks::{Context, LastResult, Monitor, Resolver, short};
use crate::connections::share_of_files;
use crate::store::Stored;
use crate::{Service, Settings};

/// An instance may change its health this often in quick succession, and from then on once per
/// [`CHANGE_EVERY`]. Leaving service is never held back, so a flapping instance stays out.
const CHANGES_AT_ONCE: u32 = 8;
const CHANGE_EVERY: Duration = Duration::from_secs(30);

/// Minimum time before a new text replaces that of an instance that is still not healthy, if other
/// checks fail now, and if the same ones do.
const NAMES_EVERY: Duration = Duration::from_secs(1);
const DETAIL_EVERY: Duration = Duration::from_secs(60);

/// Shortest time of failing after which a service is removed, as in Consul.
const DEREGISTER_AFTER_MIN: Duration = Duration::from_secs(60);

/// The app and the id of an instance.
pub(crate) type Key = (String, String);

/// What the cluster should know of this host.
#[derive(Debug, Default)]
pub(crate) struct Wanted {
    /// Grows with every change.
    pub number: u64,
    pub instances: BTreeMap<Key, Arc<Registration>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    /// The file or the command line.
    File,
    /// A client of Consul.
    Port,
}

/// What the callers of an agent may use of its machine.
#[derive(Clone, Copy)]
pub(crate) struct Limits {
    pub services: usize,
    /// The checks of all services together. Each may keep a file open.
    pub checks: usize,
    /// Look-ups for checks that run at a time. Tokio has 512 threads for all blocking work.
    pub look_ups: usize,
}

impl Limits {
    pub const OF_HOST: Self = Self { services: 10_000, checks: usize::MAX, look_ups: 256 };

    pub fn of_tenant() -> Self {
        Self { services: 1_024, checks: share_of_files(1_024), look_ups: 16 }
    }
}

pub(crate) struct Host {
    settings: Settings,
    checks: Arc<Context>,
    pub limits: Limits,
    pub services: BTreeMap<String, Entry>,
    /// While the agent starts: the results of its earlier process, by the id of the check.
    results: BTreeMap<String, LastResult>,
}

pub(crate) struct Entry {
    pub service: Service,
    pub origin: Origin,
    /// The running checks by their ids.
    pub monitors: BTreeMap<String, Monitor>,
    /// A health that hides those of the checks, such as maintenance.
    pub forced: Option<Health>,
    /// The instance with the health that was last let through.
    record: Arc<Registration>,
    changed_at: Instant,
    /// The ids of the checks that did not pass then, and whether each had a text.
    failing: Vec<(String, bool)>,
    /// The time at which all of [`CHANGES_AT_ONCE`] are available again.
    rested_at: Instant,
}

impl Host {
    /// `changed` is notified whenever the result of a check changes.
    pub fn new(settings: Settings, changed: Arc<Notify>, limits: Limits) -> Self {
        let checks = Arc::new(Context { changed, resolver: Resolver::new(limits.look_ups) });
        Self { settings, checks, limits, services: BTreeMap::new(), results: BTreeMap::new() }
    }

    /// Adds a service, or replaces the one with its id.
    pub fn put(&mut self, origin: Origin, service: Service) {
        let id = service.id().to_owned();
        let mut old = self.services.remove(&id);
        if old.is_none() && dns_label(&service.name).is_none() {
            tracing::warn!(
                app = service.name,
                "this name is no DNS label, so DNS leaves the app out"
            );
        }
        let monitors = service.named_checks().map(|(id, check)| {
            let before = old.as_mut().and_then(|old| old.monitors.remove(&id));
            let monitor = match self.results.remove(&id) {
                Some(last) => Monitor::resuming(last, check, &self.checks),
                None => Monitor::replacing(before, check, &self.checks),
            };
            (id, monitor)
        });
        let monitors = monitors.collect();
        let forced = old.as_ref().and_then(|old| old.forced.clone());
        let (health, changed_at, failing, rested_at) = match old {
            Some(old) => (old.record.health.clone(), old.changed_at, old.failing, old.rested_at),
            None => (health_of(&monitors), Instant::now(), failing(&monitors), Instant::now()),
        };
        let record = Arc::new(Registration { health, ..service.registration(&self.settings) });
        let entry =
            Entry { service, origin, monitors, forced, record, changed_at, failing, rested_at };
        self.services.insert(id, entry);
    }

    pub fn replace_all(&mut self, origin: Origin, services: Vec<Service>) {
        let stays = |id: &str| services.iter().any(|service| service.id() == id);
        self.services.retain(|id, entry| entry.origin != origin || stays(id));
        services.into_iter().for_each(|service| self.put(origin, service));
    }

    pub fn clear(&mut self) {
        self.services.clear();
    }

    /// Sets or ends the health that hides a service's checks. Returns false for an unknown service.
    pub fn force(&mut self, id: &str, health: Option<Health>) -> bool {
        let health = health.map(|health| Health::new(health.status, short(&health.detail)));
        self.services.get_mut(id).map(|entry| entry.forced = health).is_some()
    }

    /// Returns whether the agent runs a check of the service that is this instance.
    pub fn is_probed(&self, instance: &str) -> bool {
        let entry = service_id(instance, &self.settings.name).and_then(|id| self.services.get(id));
        entry.is_some_and(|it| it.monitors.values().any(Monitor::is_probe))
    }

    /// Lets the service that is this instance be starting until these checks have passed again.
    pub fn probe_again(&mut self, instance: &str) {
        let id = service_id(instance, &self.settings.name);
        let Some(entry) = id.and_then(|id| self.services.get_mut(id)) else { return };
        for monitor in entry.monitors.values_mut().filter(|it| it.is_probe()) {
            *monitor = Monitor::probing_now(&monitor.check, &self.checks);
        }
    }

    /// Returns the service that has the check with this id.
    pub fn owner_of(&self, check: &str) -> Option<&Entry> {
        self.services.values().find(|entry| entry.monitors.contains_key(check))
    }

    /// Adds the services of the file and of the data directory, as they were before a restart.
    pub fn restore(
        &mut self,
        stored: Vec<Stored>,
        of_file: Vec<Service>,
        results: BTreeMap<String, LastResult>,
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
        self.results.clear();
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

    /// Returns the last result of each check, by its id. The services of an agent that leaves may stop,
    /// so the next one runs its checks before it believes them.
    pub fn results(&self, is_leaving: bool) -> BTreeMap<String, LastResult> {
        let monitors = self.services.values().flat_map(|entry| &entry.monitors);
        let monitors = monitors.filter(|(_, it)| !(is_leaving && it.is_probe()));
        monitors.map(|(id, monitor)| (id.clone(), monitor.last_result())).collect()
    }

    /// Removes the services whose checks have failed for as long as they allow. Returns whether
    /// there were any.
    pub fn remove_failed(&mut self, now: Instant) -> bool {
        let failed =
            self.services.extract_if(.., |_, it| it.removal_due().is_some_and(|at| at <= now));
        let failed: Vec<_> = failed.map(|(id, _)| id).collect();
        for service in &failed {
            tracing::info!(service, "removed: its check has failed for too long");
        }
        !failed.is_empty()
    }

    /// Returns the instances, with those changes of their health that the limits let through.
    pub fn instances(&mut self) -> BTreeMap<Key, Arc<Registration>> {
        let now = Instant::now();
        let name = &self.settings.name;
        let instance = |(id, entry): (&String, &mut Entry)| {
            entry.take_health(now);
            ((entry.service.name.clone(), id_on_host(id, name)), entry.record.clone())
        };
        self.services.iter_mut().map(instance).collect()
    }

    /// Returns the next time at which the instances change without a new result of a check.
    pub fn next_due(&self) -> Option<Instant> {
        let times = |entry: &Entry| [entry.change_due(&entry.health()), entry.removal_due()];
        self.services.values().flat_map(times).flatten().min()
    }
}

fn failing(monitors: &BTreeMap<String, Monitor>) -> Vec<(String, bool)> {
    let failing = monitors.iter().filter(|(_, it)| it.failing_since().is_some());
    failing.map(|(id, it)| (id.clone(), !it.health().detail.is_empty())).collect()
}

/// Returns the status of the worst check. The text has each check that does not pass, as `NAME: TEXT`,
/// with `; ` between them. A single check without a name needs none.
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

/// The names come first in the room that a health has, and the texts share the rest.
fn named(checks: &[(&String, Health)]) -> String {
    let names: usize = checks.iter().map(|(name, _)| name.len() + ": ; ".len()).sum();
    let each = HEALTH_DETAIL_BYTES_MAX.saturating_sub(names) / checks.len();
    let part = |(name, Health { detail, .. }): &(&String, Health)| {
        let text = &detail[..detail.floor_char_boundary(each)];
        let part = if text.is_empty() { name.to_string() } else { format!("{name}: {text}") };
        part.replace("; ", ", ")
    };
    short(&Vec::from_iter(checks.iter().map(part)).join("; "))
}

impl Entry {
    fn health(&self) -> Health {
        self.forced.clone().unwrap_or_else(|| health_of(&self.monitors))
    }

    /// Returns the time from which `health` may replace that of the record; `None` if it need not.
    fn change_due(&self, health: &Health) -> Option<Instant> {
        let known = &self.record.health;
        let with_left = |changes: u32| {
            let spent = CHANGE_EVERY * (CHANGES_AT_ONCE - changes);
            self.rested_at.checked_sub(spent).unwrap_or(self.changed_at)
        };
        let within_limit = with_left(1);
        match (known.status, health.status) {
            (HealthStatus::Healthy, HealthStatus::Healthy) => None,
            _ if known == health => None,
            (HealthStatus::Healthy, _) => Some(self.changed_at),
            (was, is) if was != is || known.detail.is_empty() || self.forced.is_some() => {
                Some(within_limit)
            }
            // A text must not use up the changes that the service needs for its return.
            _ if self.failing != failing(&self.monitors) => {
                Some(with_left(CHANGES_AT_ONCE / 2).max(self.changed_at + NAMES_EVERY))
            }
            _ => Some(within_limit.max(self.changed_at + DETAIL_EVERY)),
        }
    }

    fn take_health(&mut self, now: Instant) {
        let health = self.health();
        if self.change_due(&health).is_none_or(|due| now < due) {
            return;
        }
        let service = self.service.id();
        let status = health.status.as_str();
        tracing::info!(service, detail = health.detail.as_str(), "{status}");
        (self.changed_at, self.rested_at) = (now, self.rested_at.max(now) + CHANGE_EVERY);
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
