//! Assignments in a shard set: its shards, its workers, and the release of shards.

use roster_registry::catalog::{Catalog, Instance, State};
use roster_registry::command::Refusal;
use roster_registry::names::{AppName, InstanceId, InstanceKey, ShardId};
use roster_registry::shards::{Shard, ShardTable, Share};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::batch::ItemFailed;
use super::scalar::Integer;
use crate::error::ApiError;
use crate::openapi::schemas::{InstanceState, Name, ShardText, WriteOutcome};

/// A shard of a set with its assignment. A deleted shard has no address.
#[derive(Serialize, ToSchema)]
pub(crate) struct SetShardView<'a> {
    shard: &'a str,
    #[schema(required)]
    app: Option<&'a str>,
    #[schema(required)]
    instance: Option<&'a str>,
    #[schema(required)]
    ip: Option<&'a str>,
    #[schema(required)]
    port: Option<u32>,
    /// The worker that holds the shard.
    #[schema(required)]
    holder: Option<&'a str>,
    /// The fencing token of the assignment; 0 if the shard was never assigned.
    fencing_token: u64,
    /// The worker that gets the shard after the holder has released it.
    #[schema(required)]
    next: Option<&'a str>,
    /// True if the shard is deleted and its holder has not released it yet.
    deleted: bool,
    /// Workers that should take the shard over if its holder fails, best first.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Vec<Name>>)]
    pub standbys: Option<Vec<InstanceId>>,
}

impl<'a> SetShardView<'a> {
    /// Creates the view. `key` names the instance that the shard stands for, and `instance` is that
    /// instance's record if it is live.
    pub fn new(
        shard: &'a ShardId,
        key: Option<&'a InstanceKey>,
        instance: Option<&'a Instance>,
        record: &'a Shard,
    ) -> Self {
        let profile = instance.filter(|_| !record.deleted).map(|instance| &instance.profile);
        Self {
            shard: shard.as_str(),
            app: key.map(|key| key.app.as_str()),
            instance: key.map(|key| key.id.as_str()),
            ip: profile.map(|profile| profile.ip()),
            port: profile.map(|profile| profile.port()),
            holder: record.holder.as_ref().map(|holder| holder.as_str()),
            fencing_token: record.fencing_token.0,
            next: record.next.as_ref().map(|next| next.as_str()),
            deleted: record.deleted,
            standbys: None,
        }
    }
}

/// A worker with the number of its shards.
#[derive(Serialize, ToSchema)]
pub(crate) struct WorkerLine<'a> {
    id: &'a str,
    ip: &'a str,
    port: u32,
    weight: u16,
    zone: &'a str,
    #[schema(value_type = InstanceState)]
    state: &'static str,
    /// Number of shards that the worker holds, including those being revoked.
    held: usize,
    /// Number of shards that the worker gets as soon as their current holders have released them.
    incoming: usize,
    /// Number of shards being revoked, which the worker has to release.
    revoking: usize,
    /// Number of shards that the worker will hold once all pending moves are complete.
    load: usize,
}

impl<'a> WorkerLine<'a> {
    pub fn new(id: &'a InstanceId, instance: &'a Instance, state: State, share: Share) -> Self {
        let profile = &instance.profile;
        Self {
            id: id.as_str(),
            ip: profile.ip(),
            port: profile.port(),
            weight: profile.weight(),
            zone: profile.zone(),
            state: state.as_str(),
            held: share.held,
            incoming: share.incoming,
            revoking: share.revoking,
            load: share.planned,
        }
    }
}

/// The shards that a worker holds, including those that it has to release.
#[derive(Serialize, ToSchema)]
pub(crate) struct WorkerView<'a> {
    epoch: u64,
    worker: &'a str,
    shards: Vec<HeldShard<'a>>,
}

/// A shard that a worker holds.
#[derive(Serialize, ToSchema)]
struct HeldShard<'a> {
    shard: &'a str,
    #[schema(required)]
    #[schema(value_type = Option<String>)]
    app: Option<AppName>,
    #[schema(required)]
    #[schema(value_type = Option<String>)]
    instance: Option<InstanceId>,
    /// The address of the instance; null if the shard is deleted.
    #[schema(required)]
    ip: Option<&'a str>,
    #[schema(required)]
    port: Option<u32>,
    /// The fencing token of the assignment.
    fencing_token: u64,
    /// True if the shard is being revoked: the worker has to stop using it and release it.
    revoking: bool,
}

impl<'a> WorkerView<'a> {
    pub fn new(worker: &'a InstanceId, table: &'a ShardTable, catalog: &'a Catalog) -> Self {
        let held = table.of_worker(worker).into_iter().filter_map(|shard| {
            let record = table.shard(shard)?;
            let revoking = record.next.is_some() || record.deleted;
            let key = shard.key();
            let live = key.as_ref().filter(|_| !record.deleted);
            let profile = live.and_then(|key| catalog.instance(key)).map(|live| &live.profile);
            let (app, instance) = key.map(|key| (key.app, key.id)).unzip();
            Some(HeldShard {
                shard: shard.as_str(),
                app,
                instance,
                ip: profile.map(|profile| profile.ip()),
                port: profile.map(|profile| profile.port()),
                fencing_token: record.fencing_token.0,
                revoking,
            })
        });
        Self { epoch: table.epoch().0, worker: worker.as_str(), shards: held.collect() }
    }
}

/// The shards to release, at most 10,000.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct ReleaseBody {
    pub shards: Vec<Releasing>,
}

/// A shard to release, with the fencing token under which it is held.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct Releasing {
    #[schema(value_type = ShardText)]
    pub shard: ShardId,
    #[schema(value_type = u64)]
    pub fencing_token: Integer<u64>,
}

/// The results of a request to release shards, in the order of the shards in the request.
#[derive(Serialize, ToSchema)]
pub(crate) struct ReleaseView<'a> {
    pub results: Vec<ReleasedView<'a>>,
    pub revision: u64,
}

/// The result for one shard. `code` is absent if the shard was released.
#[derive(Default, Serialize, ToSchema)]
#[schema(as = Released)]
pub(crate) struct ReleasedView<'a> {
    shard: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    code: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    detail: Option<String>,
    /// The effect of a failed release: `none`, or `unknown` if it may still take effect.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<WriteOutcome>)]
    outcome: Option<&'static str>,
    /// The current holder, if the fencing token was not the current one.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    holder: Option<Option<InstanceId>>,
    /// The current fencing token, if the request named another one.
    #[serde(skip_serializing_if = "Option::is_none")]
    fencing_token: Option<u64>,
}

impl<'a> ReleasedView<'a> {
    pub fn new(shard: &'a ShardId, result: Result<Result<(), Refusal>, ItemFailed>) -> Self {
        let mut view = Self { shard: shard.as_str(), ..Self::default() };
        let failed = match result {
            Ok(Ok(())) => return view,
            Ok(Err(refusal)) => {
                if let Refusal::StaleToken { current, holder } = &refusal {
                    view.holder = Some(holder.clone());
                    view.fencing_token = Some(current.0);
                }
                ItemFailed::from(&ApiError::from(refusal))
            }
            Err(failed) => failed,
        };
        view.code = Some(failed.code);
        view.detail = Some(failed.detail);
        view.outcome = Some(failed.outcome);
        view
    }
}
