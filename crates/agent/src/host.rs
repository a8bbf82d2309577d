//! The services of this host, their running checks, and the instances derived from them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use roster_client::{Health, Registration};
use roster_wire::app::dns_label;
use roster_wire::instance::{id_on_host, service_id};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use crate::checks::{Check, Context, LastResult, Monitor, Reading, Resolver, short};
use crate::connections::share_of_files;
use crate::recovery::Recovery;
use crate::report::{Published, Report};
use crate::service::Service;
use crate::settings::Settings;
use crate::store::{Stored, StoredServices};

/// Minimum time that a check must fail before its service is deregistered, as in Consul.
const DEREGISTER_AFTER_MIN: Duration = Duration::from_secs(60);

/// The app and the id of an instance.
pub(crate) type Key = (String, String);

/// The desired state: the instances that should be registered for this host.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct DesiredState {
    /// A version number that is incremented on every change.
    pub number: u64,
    pub instances: BTreeMap<Key, Arc<Registration>>,
    /// The instances whose health rests on check results that may be outdated. Until those are
    /// confirmed, the instance must neither enter nor leave service.
    pub unconfirmed: BTreeSet<Key>,
    /// True while services may be missing from `instances`, because their file was lost.
    pub is_incomplete: bool,
    pub host_checks: HostChecks,
}

/// The published results of the checks of the host itself.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct HostChecks {
    pub readings: Vec<Reading>,
    /// Whether a result may be outdated; see [`DesiredState::unconfirmed`].
    pub is_unconfirmed: bool,
}

/// A running check of the host itself.
pub(crate) struct HostCheck {
    pub origin: Origin,
    pub monitor: Monitor,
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
    /// The checks of the host itself, by their ids. They affect all services.
    pub host_checks: BTreeMap<String, HostCheck>,
    published: Published,
    /// For a tenant, the checks of the host's own agent, which affect its services too.
    inherited: HostChecks,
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
    /// The instance's registration, with the health and the checks of `published`.
    record: Arc<Registration>,
    /// `None` until the first report.
    published: Option<Published>,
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
        stored: StoredServices,
        of_file: Vec<Service>,
        results: Option<BTreeMap<String, LastResult>>,
    ) -> Self {
        let changed = Arc::new(Notify::new());
        let mut host = Host::new(settings, changed.clone(), limits);
        host.restore(stored, of_file, results);
        let wanted = DesiredState { number: 1, ..host.desired_state() };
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
        let mut desired = host.desired_state();
        self.wanted.send_if_modified(|wanted| {
            desired.number = wanted.number;
            let is_new = **wanted != desired;
            if is_new {
                *wanted = Arc::new(DesiredState { number: wanted.number + 1, ..desired });
            }
            is_new
        });
    }

    /// Applies the checks of the host's own agent to the services of this tenant: at once, and then
    /// for as long as the returned future runs.
    pub fn inherit_checks(self: Arc<Self>, parent: &Self) -> impl Future<Output = ()> + use<> {
        let mut changes = parent.subscribe();
        let inherit = move |desired: &DesiredState| {
            if self.lock().inherited != desired.host_checks {
                self.change(|host| host.inherited = desired.host_checks.clone());
            }
        };
        inherit(&parent.wanted());
        async move {
            while changes.changed().await.is_ok() {
                let desired = changes.borrow_and_update().clone();
                inherit(&desired);
            }
        }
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
        Self {
            settings,
            checks,
            limits,
            services: BTreeMap::new(),
            host_checks: BTreeMap::new(),
            published: Published::new(Report::default()),
            inherited: HostChecks::default(),
            results: None,
            recovery: None,
        }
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
        let (forced, published) = old.map(|old| (old.forced, old.published)).unwrap_or_default();
        let record = Arc::new(service.registration(&self.settings));
        let mut entry = Entry { service, origin, monitors, forced, record, published };
        entry.copy_report();
        self.services.insert(id, entry);
    }

    /// Adds a check of the host, or replaces the one with its id.
    pub fn put_host_check(&mut self, origin: Origin, check: &Check) {
        let id = check.id.clone().unwrap_or_default();
        let before = self.host_checks.remove(&id).map(|old| old.monitor);
        let monitor = match &mut self.results {
            Some(results) => Monitor::resuming(results.remove(&id), &id, check, &self.checks),
            None => Monitor::replacing(before, &id, check, &self.checks),
        };
        self.host_checks.insert(id, HostCheck { origin, monitor });
    }

    /// Replaces the checks of the host that come from files.
    pub fn replace_host_checks(&mut self, checks: &[Check]) {
        let is_listed = |id: &String| checks.iter().any(|check| check.id.as_ref() == Some(id));
        self.host_checks.retain(|id, it| it.origin != Origin::File || is_listed(id));
        checks.iter().for_each(|check| self.put_host_check(Origin::File, check));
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
        let Some(entry) = self.services.get_mut(id) else { return false };
        if let Some(published) = entry.published.as_mut().filter(|_| entry.forced != health) {
            published.skip_rate_limit();
        }
        entry.forced = health;
        true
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
        self.monitors().for_each(|(_, monitor)| monitor.confirm_if_old());
    }

    /// Returns the running checks of the host and of all services, with their ids.
    pub fn monitors(&self) -> impl Iterator<Item = (&String, &Monitor)> {
        let of_host = self.host_checks.iter().map(|(id, check)| (id, &check.monitor));
        of_host.chain(self.services.values().flat_map(|entry| &entry.monitors))
    }

    /// See [`DesiredState::unconfirmed`].
    fn unconfirmed(&self, is_host_unconfirmed: bool) -> BTreeSet<Key> {
        let entries = self.services.iter().filter(|(_, it)| it.is_unconfirmed(is_host_unconfirmed));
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

    /// Returns the check with this id, of the host or of a service.
    pub fn monitor(&self, check: &str) -> Option<&Monitor> {
        let of_host = self.host_checks.get(check).map(|it| &it.monitor);
        of_host.or_else(|| self.owner_of(check)?.monitors.get(check))
    }

    /// Returns the service that has the check with this id.
    pub fn owner_of(&self, check: &str) -> Option<&Entry> {
        self.services.values().find(|entry| entry.monitors.contains_key(check))
    }

    /// Adds the services from the service files (`of_file`) and the data directory (`stored`).
    /// Their checks resume from `results`, which were persisted before the restart.
    pub fn restore(
        &mut self,
        stored: StoredServices,
        of_file: Vec<Service>,
        results: Option<BTreeMap<String, LastResult>>,
    ) {
        self.results = results;
        self.replace_all(Origin::File, of_file);
        self.replace_host_checks(&self.settings.checks.clone());
        for check in stored.host_checks {
            if check.id.as_ref().is_some_and(|id| !self.host_checks.contains_key(id)) {
                self.put_host_check(Origin::Port, &Check { warnings: true, ..check });
            }
        }
        for Stored { mut service, forced, is_in_file } in stored.services {
            service.checks.iter_mut().for_each(|check| check.warnings = true);
            let id = service.id().to_owned();
            if !is_in_file && !self.services.contains_key(&id) {
                self.put(Origin::Port, service);
            }
            self.force(&id, forced);
        }
        self.results = None;
    }

    pub fn to_store(&self) -> StoredServices {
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
        let entries = entries.filter(|it| it.origin == Origin::Port || it.forced.is_some());
        let host_checks = self.host_checks.values().filter(|it| it.origin == Origin::Port);
        StoredServices {
            services: entries.map(stored).collect(),
            host_checks: host_checks.map(|it| it.monitor.check.clone()).collect(),
        }
    }

    /// Returns the last result of each check, keyed by check id.
    ///
    /// Set `is_leaving` if the agent is deregistering its services. The services may then be about
    /// to stop, which would make the results outdated. In that case, only the results of TTL checks
    /// are returned, so that the agent reruns all other checks when it next starts.
    pub fn results(&self, is_leaving: bool) -> BTreeMap<String, LastResult> {
        let monitors = self.monitors().filter(|(_, it)| !(is_leaving && it.is_probe()));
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

    /// Returns what to register for this host, without a number. First updates the reports about the
    /// host and each service, unless an update has to wait for its rate limit.
    fn desired_state(&mut self) -> DesiredState {
        let now = Instant::now();
        // In this order, a check that ends in between cannot confirm its previous result.
        let is_unconfirmed = self.host_checks.values().any(|it| it.monitor.is_unconfirmed());
        let unconfirmed = self.unconfirmed(is_unconfirmed || self.inherited.is_unconfirmed);
        self.published.update(now, self.report(), None);
        let of_host = self.readings_for_services();
        let name = &self.settings.name;
        let instance = |(id, entry): (&String, &mut Entry)| {
            entry.update_report(now, &of_host);
            ((entry.service.name.clone(), id_on_host(id, name)), entry.record.clone())
        };
        let mut instances = BTreeMap::from_iter(self.services.iter_mut().map(instance));
        instances.extend(self.orphans());
        let host_checks =
            HostChecks { readings: self.published.report.checks.clone(), is_unconfirmed };
        DesiredState {
            number: 0,
            instances,
            unconfirmed,
            is_incomplete: self.recovery.is_some(),
            host_checks,
        }
    }

    /// Returns the current results of the host's own checks.
    pub fn report(&self) -> Report {
        Report::new(
            self.host_checks.iter().map(|(id, it)| it.monitor.reading(id, None)).collect(),
            None,
        )
    }

    /// Returns the published results of the host's checks, including the inherited ones.
    pub fn readings_for_services(&self) -> Vec<Reading> {
        let inherited = &self.inherited.readings;
        // A tenant must not hide a check of the host by using its id.
        let is_own = |own: &&Reading| inherited.iter().all(|it| it.result.id != own.result.id);
        self.published
            .report
            .checks
            .iter()
            .filter(is_own)
            .chain(inherited.iter())
            .cloned()
            .collect()
    }

    /// Returns the time of the next scheduled action, which is either a delayed health change or an
    /// automatic deregistration.
    pub fn next_due(&self) -> Option<Instant> {
        let of_host = self.readings_for_services();
        let change_due = |entry: &Entry| entry.published.as_ref()?.due(&entry.report(&of_host));
        let of_services = self.services.values().flat_map(|it| [change_due(it), it.removal_due()]);
        let recovery_ends = self.recovery.as_ref().map(|recovery| recovery.until);
        of_services.chain([self.published.due(&self.report()), recovery_ends]).flatten().min()
    }
}

impl Entry {
    /// Returns the current results of the service's checks, followed by `of_host`.
    pub fn report(&self, of_host: &[Reading]) -> Report {
        let own = self.monitors.iter().map(|(id, it)| it.reading(id, Some(&self.service.name)));
        let mut checks = Vec::from_iter(own);
        for check in of_host {
            // Of two checks with one id the worse counts, so that neither can hide the other.
            match checks.iter_mut().find(|own| own.result.id == check.result.id) {
                Some(own) if own.result.status < check.result.status => *own = check.clone(),
                Some(_) => {}
                None => checks.push(check.clone()),
            }
        }
        Report::new(checks, self.forced.clone())
    }

    /// Returns whether the health depends on a check with an unconfirmed result.
    fn is_unconfirmed(&self, is_host_unconfirmed: bool) -> bool {
        let has_failed = |it: &Monitor| it.failing_since().is_some() && !it.is_unconfirmed();
        self.forced.is_none()
            && (is_host_unconfirmed || self.monitors.values().any(Monitor::is_unconfirmed))
            && !self.monitors.values().any(has_failed)
    }

    fn update_report(&mut self, now: Instant, of_host: &[Reading]) {
        let current = self.report(of_host);
        let has_changed = match &mut self.published {
            Some(published) => published.update(now, current, Some(self.service.id())),
            None => self.published.replace(Published::new(current)).is_none(),
        };
        if has_changed {
            self.copy_report();
        }
    }

    /// Copies the published report into the record.
    fn copy_report(&mut self) {
        let Some(Published { report, .. }) = &self.published else { return };
        let record = Arc::make_mut(&mut self.record);
        record.health = report.health.clone();
        // A Consul client expects to find exactly the checks that it has registered, even none.
        let has_checks = self.origin == Origin::Port || !report.checks.is_empty();
        record.checks = has_checks.then(|| report.results());
    }

    fn removal_due(&self) -> Option<Instant> {
        let due = |monitor: &Monitor| {
            let after = monitor.check.deregister_after?.0.max(DEREGISTER_AFTER_MIN);
            monitor.failing_since()?.checked_add(after)
        };
        self.monitors.values().filter_map(due).min()
    }
}
