use roster_registry::catalog::{Catalog, Instance};
use roster_registry::shards::{Shard, ShardTable, Share};
use roster_types::health::State;
use roster_types::names::{InstanceId, InstanceKey, ShardId};

use crate::assignment::{HeldShard, SetShardView, WorkerLine, WorkerView};

impl SetShardView {
    /// Creates the API representation of a shard. If the shard was created for an instance, `key`
    /// identifies that instance. `instance` is the instance's record, if it is still registered.
    pub fn new(
        shard: &ShardId,
        key: Option<&InstanceKey>,
        instance: Option<&Instance>,
        record: &Shard,
    ) -> Self {
        let profile = instance.filter(|_| !record.deleted).map(|instance| &instance.profile);
        Self {
            shard: shard.as_str().into(),
            app: key.map(|key| key.app.as_str().into()),
            instance: key.map(|key| key.id.as_str().into()),
            ip: profile.map(|profile| profile.ip().into()),
            port: profile.map(|profile| profile.port()),
            holder: record.holder.as_ref().map(ToString::to_string),
            fencing_token: record.fencing_token,
            next: record.next.as_ref().map(ToString::to_string),
            deleted: record.deleted,
            standbys: None,
        }
    }
}

impl WorkerLine {
    pub fn new(id: &InstanceId, instance: &Instance, state: State, share: Share) -> Self {
        let profile = &instance.profile;
        Self {
            id: id.as_str().into(),
            ip: profile.ip().into(),
            port: profile.port(),
            weight: profile.weight(),
            zone: profile.zone().into(),
            state: state.as_str().into(),
            held: share.held,
            incoming: share.incoming,
            revoking: share.revoking,
            load: share.planned,
        }
    }
}

impl WorkerView {
    pub fn new(worker: &InstanceId, table: &ShardTable, catalog: &Catalog) -> Self {
        let held = table.of_worker(worker).into_iter().filter_map(|shard| {
            let record = table.shard(shard)?;
            let revoking = record.next.is_some() || record.deleted;
            let key = shard.key();
            let live = key.as_ref().filter(|_| !record.deleted);
            let profile = live.and_then(|key| catalog.instance(key)).map(|live| &live.profile);
            let (app, instance) = key.map(|key| (key.app.to_string(), key.id.to_string())).unzip();
            Some(HeldShard {
                shard: shard.as_str().into(),
                app,
                instance,
                ip: profile.map(|profile| profile.ip().into()),
                port: profile.map(|profile| profile.port()),
                fencing_token: record.fencing_token,
                revoking,
            })
        });
        Self { epoch: table.epoch(), worker: worker.as_str().into(), shards: held.collect() }
    }
}
