//! Drains and maintenance that an app's `min_available` may prevent: their dry runs, and waiting
//! until they are allowed. The state machine alone decides whether they are; this module only finds
//! out when another attempt is worthwhile.

use std::sync::Arc;
use std::time::Duration;

use roster_registry::availability::{Disruption, Shortfall};
use roster_registry::catalog::Catalog;
use roster_registry::command::{DrainHost, Operation, PutOverride, Rejection};
use roster_registry::names::{InstanceKey, Revision};
use roster_wire::app::DisruptionView;
use roster_wire::host::{DrainPreview, SHOWN_MAX};
use roster_wire::query::Consistency;
use tokio::time::{sleep, timeout_at};

use super::drain::Drain;
use crate::error::{ApiError, decided};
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
}

impl Disruptive for DrainHost {
    fn instances(&self, catalog: &Catalog) -> Result<Vec<InstanceKey>, Rejection> {
        catalog.known_host(&self.host)?;
        Ok(catalog.instances_to_drain(&self.host))
    }

    fn disruptions(&self, catalog: &Catalog, instances: &[InstanceKey]) -> Vec<Disruption> {
        catalog.disruption_of_host(instances)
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
    /// deadline.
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

    /// Waits until the command, which was rejected at revision `rejected`, would have another
    /// outcome according to this node's state.
    async fn until_worth_retrying(
        &self,
        command: &impl Disruptive,
        rejected: Revision,
    ) -> Result<(), ApiError> {
        let version = self.read(Subject::Node, Drain::reading(rejected)).await?;
        let scanned = command.clone();
        let instances = self.run_when_free(async move { scanned.instances(&version.catalog) });
        let instances = Arc::new(instances.await??);
        let mut pause = PAUSE_MIN;
        loop {
            // The jitter keeps concurrent drains from all proposing at the same moment.
            sleep(pause.mul_f64(0.5 + fastrand::f64() / 2.0)).await;
            pause = PAUSE_MAX.min(pause * 2);
            let version = self.registry.newest();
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
