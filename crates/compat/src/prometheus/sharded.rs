//! Shares targets among Prometheus servers, which are the workers of a shard set.
//!
//! Prometheus acknowledges nothing, so its request for the list stands in for a worker's calls. A
//! list that has an incoming shard reports the server ready once it must have scraped that target.
//! A list that omits a revoked shard releases it.

use std::time::Duration;

use http::Method;
use roster_api::convert::assignment::{ready_commands, release_commands};
use roster_api::error::{ApiError, Code, Invalid};
use roster_api::http::access::Subject;
use roster_api::http::response::{ApiResponse, HandlerResult};
use roster_api::state::Api;
use roster_registry::access::Level;
use roster_registry::catalog::{Catalog, ShardSet};
use roster_registry::command::{Command, Rejection, ReleasedBy};
use roster_registry::names::{InstanceId, ShardSetName};
use roster_registry::shards::{HandoverMode, Step};
use roster_wire::assignment::Releasing;
use roster_wire::scalar::{Integer, Millis};
use tokio::time::timeout;

use crate::discovery::{Member, array, push_item};
use crate::prometheus::messages::TargetGroup;

/// Prometheus' default `scrape_interval`, and the highest that a request may give.
const SCRAPE_INTERVAL: Millis = Millis(60 * 1_000);
const SCRAPE_INTERVAL_MAX: Millis = Millis(60 * 60 * 1_000);

/// Prometheus applies a new list of targets within 5 s. One more second is for the response.
const APPLY_DELAY_MS: u64 = 6_000;

/// How long the list waits for its acknowledgement. If that fails, the next request repeats it.
const ACKNOWLEDGE_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) async fn targets(
    api: Api,
    method: &Method,
    name: ShardSetName,
    worker: InstanceId,
    scrape_interval: Option<Millis>,
) -> HandlerResult {
    let scrape_interval = scrape_interval.unwrap_or(SCRAPE_INTERVAL);
    if scrape_interval > SCRAPE_INTERVAL_MAX {
        let why = format!("is over the limit of {SCRAPE_INTERVAL_MAX}");
        return Err(Invalid::new("scrape_interval", why).into());
    }
    let version = api.read_even_without_leader(Subject::from(&name)).await?;
    let caller = api.clone();
    let is_delivered = method != Method::HEAD;
    let (list, commands) = api
        .run_when_free(async move {
            let catalog = &version.catalog;
            let set = shared_set(catalog, &name, &worker)?;
            let delay_ms = APPLY_DELAY_MS + scrape_interval.0;
            let may_acknowledge =
                caller.registry.check_grants(|grants| grants.require(Level::Join, name.as_str()));
            let commands = match may_acknowledge {
                Ok(()) if is_delivered => acknowledgements(catalog, &name, set, &worker, delay_ms),
                Ok(()) | Err(_) => Vec::new(),
            };
            Ok::<_, ApiError>((encode(&caller, catalog, set, &worker)?, commands))
        })
        .await??;
    let acknowledge = async {
        for command in commands {
            api.propose(command).await?;
        }
        Ok::<_, ApiError>(())
    };
    if let Ok(Err(error)) = timeout(ACKNOWLEDGE_TIMEOUT, acknowledge).await {
        tracing::debug!(
            error = error.detail(),
            "a list of Prometheus targets was not acknowledged"
        );
    }
    Ok(ApiResponse::json_body(array(vec![list.into()])))
}

/// Returns the set, after checking that `worker` can share its targets. After an error, Prometheus
/// keeps the targets that it has.
fn shared_set<'a>(
    catalog: &'a Catalog,
    name: &ShardSetName,
    worker: &InstanceId,
) -> Result<&'a ShardSet, ApiError> {
    let set = catalog.shard_set(name).ok_or_else(|| Rejection::UnknownShardSet(name.clone()))?;
    let config = &set.record.config;
    if config.shards.is_some() || config.settings.handover != HandoverMode::Overlap {
        let detail = format!(
            "shard set {name} cannot be shared by Prometheus servers; it needs `apps` for the \
             targets, and the `handover` `overlap`, so that no scrape is missed"
        );
        return Err(ApiError::new(Code::SettingRequired, detail));
    }
    if set.table.worker(worker).is_none() {
        let app = config.workers.clone();
        return Err(Rejection::UnknownInstance { app, id: worker.clone() }.into());
    }
    Ok(set)
}

/// Encodes the targets that `worker` has to scrape. The caller must be allowed to read their apps.
fn encode(
    api: &Api,
    catalog: &Catalog,
    set: &ShardSet,
    worker: &InstanceId,
) -> Result<Vec<u8>, ApiError> {
    let table = &set.table;
    let mut held = table.of_worker(worker);
    held.retain(|id| table.shard(id).is_some_and(|shard| !shard.is_revoking()));
    let mut list = Vec::new();
    for key in held.into_iter().chain(table.incoming_of(worker)).filter_map(|id| id.key()) {
        api.registry.authorize(Subject::from(&key))?;
        let instance = catalog.instance(&key);
        if let Some(member) = instance.and_then(|it| Member::of(catalog, &key.app, &key.id, it)) {
            push_item(&mut list, &TargetGroup::from(member));
        }
    }
    Ok(list)
}

/// Returns the commands that acknowledge the list of `worker`; none if it has not changed.
fn acknowledgements(
    catalog: &Catalog,
    name: &ShardSetName,
    set: &ShardSet,
    worker: &InstanceId,
    delay_ms: u64,
) -> Vec<Command> {
    let table = &set.table;
    let revoked = table.of_worker(worker).into_iter().filter_map(|id| {
        let shard = table.shard(id).filter(|shard| shard.is_revoking())?;
        let fencing_token = Integer(shard.fencing_token.0);
        Some(Releasing { shard: id.clone(), fencing_token, error: None })
    });
    let new = table.incoming_of(worker).into_iter().filter_map(|id| {
        let handover =
            table.shard(id)?.handover.as_ref().filter(|it| it.step == Step::Preparing)?;
        Some((id.clone(), handover.incoming?.fencing_token))
    });
    let by = ReleasedBy::Worker(worker.clone());
    let mut releases =
        release_commands(name, &by, revoked.collect(), catalog.clock().cluster_version);
    releases.retain(|command| !command.shards.is_empty());
    let mut reports = ready_commands(name, worker, new.collect(), delay_ms);
    reports.retain(|command| !command.shards.is_empty());
    releases.into_iter().map(Command::from).chain(reports.into_iter().map(Command::from)).collect()
}
