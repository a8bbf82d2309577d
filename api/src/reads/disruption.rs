//! Drains and maintenance that an app's `min_available` may prevent: their dry runs, and waiting
//! until they are allowed. The state machine alone decides whether they are; this module only finds
//! out when another attempt is worthwhile. It also delays the end of a drain until the instances that
//! would count as healthy again are known to be alive.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use roster_registry::availability::{Disruption, Shortfall};
use roster_registry::catalog::{Catalog, Override, Session};
use roster_registry::command::{DrainHost, Operation, PutOverride, Rejection, ResumeHost};
use roster_registry::names::{InstanceKey, Revision, SessionId};
use roster_wire::app::DisruptionView;
use roster_wire::host::{DrainPreview, SHOWN_MAX};
use roster_wire::query::Consistency;
use tokio::time::{Instant, sleep, timeout_at};

use super::drain::Drain;
use crate::error::{ApiError, Code, decided};
use crate::http::access::Subject;
use crate::state::Api;

/// Bounds of the exponential backoff between two checks of the budgets.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// A command that takes instances out of service.
pub(crate) trait Disruptive: Operation<Reply = ()> + Clone + Send + 'static {
    /// Returns the instances that the command applies to. May scan all instances.
    fn instances(&self, catalog: &Catalog) -> Result<Vec<InstanceKey>, Rejection>;

    /// Returns the effect on each app of taking these instances out of service.
    fn disruptions(&self, catalog: &Catalog, instances: &[InstanceKey]) -> Vec<Disruption>;

    /// Returns the drain or maintenance that the command would replace. One with the command's own
    /// reason does not count, because an earlier attempt of the same request may have set it.
    fn replaced<'a>(&self, catalog: &'a Catalog) -> Option<&'a Override>;

    /// Returns those of the instances that belong to a host only by their own account.
    fn self_registered(&self, _: &Catalog, _: &[InstanceKey]) -> Vec<String> {
        Vec::new()
    }
}

impl Disruptive for PutOverride {
    fn instances(&self, catalog: &Catalog) -> Result<Vec<InstanceKey>, Rejection> {
        catalog.check_override_target(self)?;
        Ok(vec![self.key.clone()])
    }

    fn disruptions(&self, catalog: &Catalog, _: &[InstanceKey]) -> Vec<Disruption> {
        catalog.disruption_of_instance(&self.key)
    }

    fn replaced<'a>(&self, catalog: &'a Catalog) -> Option<&'a Override> {
        // The drain of a host applies again when the instance's own override ends.
        let own = catalog.override_of(&self.key).filter(|_| !catalog.has_drain_of_host(&self.key));
        own.filter(|it| it.state != self.state || it.reason != self.reason)
    }
}

impl Disruptive for DrainHost {
    fn instances(&self, catalog: &Catalog) -> Result<Vec<InstanceKey>, Rejection> {
        catalog.known_host(&self.host)?;
        Ok(catalog.instances_to_drain(&self.host))
    }

    fn disruptions(&self, catalog: &Catalog, instances: &[InstanceKey]) -> Vec<Disruption> {
        catalog.disruption_of_host(instances)
    }

    fn replaced<'a>(&self, catalog: &'a Catalog) -> Option<&'a Override> {
        catalog.host_drain(&self.host).filter(|it| it.reason != self.reason)
    }

    fn self_registered(&self, catalog: &Catalog, instances: &[InstanceKey]) -> Vec<String> {
        let of_agents = catalog.instances_on(&self.host).count();
        instances.iter().skip(of_agents).take(SHOWN_MAX).map(ToString::to_string).collect()
    }
}

impl Api {
    /// Returns what `command` would do, and the revision of the state that this was read from.
    pub(crate) async fn preview(
        &self,
        command: impl Disruptive,
    ) -> Result<(Revision, DrainPreview), ApiError> {
        let version = self.read_for_dry_run(command.clone()).await?;
        let preview = async move {
            let instances = command.instances(&version.catalog)?;
            let mut disruptions = command.disruptions(&version.catalog, &instances);
            disruptions.sort_by_key(Disruption::is_allowed);
            let apps = disruptions.iter().take(SHOWN_MAX).map(DisruptionView::from).collect();
            let self_registered = command.self_registered(&version.catalog, &instances);
            Ok((version.revision(), DrainPreview { apps, self_registered }))
        };
        self.run_when_free(preview).await?
    }

    /// Proposes `command`, and returns its revision. If the request has a `drain` to wait for and
    /// too few instances are healthy, proposes it again when there are enough, until the drain's
    /// deadline. Fails with `override-changed` if that would replace what was set meanwhile.
    pub(crate) async fn propose_when_allowed(
        &self,
        command: impl Disruptive + Sync,
        drain: Option<&Drain>,
    ) -> Result<Revision, ApiError> {
        loop {
            let outcome = self.registry.propose(command.clone()).await?;
            if let Err(Rejection::BelowMinAvailable(shortfall)) = &outcome.result
                && !shortfall.has_too_few_instances()
                && let Some(drain) = drain
            {
                let waiting = self.until_worth_retrying(&command, outcome.revision);
                let waiting = self.while_lease_held(Consistency::Linearizable, waiting);
                if let Ok(waited) = timeout_at(drain.deadline, waiting).await {
                    waited?;
                    continue;
                }
            }
            return decided(outcome).map(|(revision, ())| revision);
        }
    }

    /// Waits until each instance that `command` would return to service has sent a new heartbeat,
    /// or has been removed. Fails with `no-heartbeat` at the deadline of `drain`, and with
    /// `override-changed` if the host is drained again meanwhile.
    pub(crate) async fn wait_for_heartbeats(
        &self,
        command: ResumeHost,
        drain: &Drain,
    ) -> Result<(), ApiError> {
        let host = command.host.clone();
        let version = self.read_for_dry_run(command).await?;
        let earlier = version.catalog.host_drain(&host).cloned();
        let scanned = host.clone();
        let find = async move {
            leased_sessions(&version.catalog, &version.catalog.instances_to_drain(&scanned))
        };
        let mut silent = self.run_when_free(find).await?;
        let since = Instant::now();
        let mut pause = PAUSE_MIN;
        while let Some(instance) = silent.values().next() {
            if Instant::now() >= drain.deadline {
                let detail = format!(
                    "instance {instance} has sent no heartbeat, so its host is still drained. Wait \
                     longer than its TTL, or deregister it"
                );
                return Err(ApiError::new(Code::NoHeartbeat, detail));
            }
            sleep(pause).await;
            pause = PAUSE_MAX.min(pause * 2);
            let waited_ms = since.elapsed().as_millis() as u64;
            let sessions = Vec::from_iter(silent.keys().copied());
            let heard = self.registry.last_heard(sessions.clone()).await;
            let heard = heard.map_err(ApiError::of_read)?;
            let version = self.registry.newest();
            ensure_no_new_override(earlier.as_ref(), version.catalog.host_drain(&host))?;
            for (session, last) in sessions.into_iter().zip(heard) {
                let is_alive = last.is_some_and(|last| !last.is_assumed && last.ago_ms < waited_ms);
                if is_alive || version.catalog.session(session).is_none() {
                    silent.remove(&session);
                }
            }
        }
        Ok(())
    }

    /// Waits until the command, which was rejected at revision `rejected`, would have another
    /// outcome according to this node's state.
    async fn until_worth_retrying(
        &self,
        command: &impl Disruptive,
        rejected: Revision,
    ) -> Result<(), ApiError> {
        let version = self.read(Subject::Node, Drain::reading(rejected)).await?;
        let earlier = command.replaced(&version.catalog).cloned();
        let scanned = command.clone();
        let instances = self.run_when_free(async move { scanned.instances(&version.catalog) });
        let instances = Arc::new(instances.await??);
        let mut pause = PAUSE_MIN;
        loop {
            // The jitter keeps concurrent drains from all proposing at the same moment.
            sleep(pause.mul_f64(0.5 + fastrand::f64() / 2.0)).await;
            pause = PAUSE_MAX.min(pause * 2);
            let version = self.registry.newest();
            ensure_no_new_override(earlier.as_ref(), command.replaced(&version.catalog))?;
            let command = command.clone();
            let instances = instances.clone();
            let check =
                async move { Shortfall::of(&command.disruptions(&version.catalog, &instances)) };
            if self.run_when_free(check).await?.is_none_or(|it| it.has_too_few_instances()) {
                return Ok(());
            }
        }
    }
}

/// Fails if the `current` override was set after a waiting request saw the `earlier` one. The
/// request's sender cannot know of it, so the request must not replace or remove it.
fn ensure_no_new_override(
    earlier: Option<&Override>,
    current: Option<&Override>,
) -> Result<(), ApiError> {
    let Some(new) = current.filter(|_| current != earlier) else { return Ok(()) };
    let detail = format!(
        "while this request was waiting, another one set a drain or maintenance with the reason \
         {:?}, so nothing was changed. Repeat the request if that no longer applies",
        new.reason
    );
    Err(ApiError::new(Code::OverrideChanged, detail))
}

/// Returns the sessions with a TTL to which `instances` belong, each with one of its instances.
fn leased_sessions(
    catalog: &Catalog,
    instances: &[InstanceKey],
) -> BTreeMap<SessionId, InstanceKey> {
    let sessions =
        instances.iter().filter_map(|key| Some((catalog.instance(key)?.session, key.clone())));
    sessions.filter(|(id, _)| !catalog.session(*id).is_some_and(Session::is_persistent)).collect()
}
