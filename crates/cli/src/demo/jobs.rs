//! A second shard set, whose workers report what their shards cost. One shard is hot, and one
//! crashes each worker that starts it.

use std::sync::Arc;

use async_trait::async_trait;
use roster_client::{
    Call, Client, Error, ShardToken, ShardWork, ShardWorker, ShardWorkerSettings, path,
};
use serde_json::json;

use crate::demo::fleet::{address_of, registration};

const WORKERS: usize = 4;

/// The number of ordinary shards, each of which costs 1.
const ORDINARY_SHARDS: usize = 30;

const HOT: &str = "hot";
const HOT_COST: f64 = 8.0;
const POISON: &str = "poison";

pub(super) struct Jobs {
    client: Client,
    /// The name of the set, and of its workers' app.
    name: String,
    workers: Vec<ShardWorker>,
}

struct NoWork;

#[async_trait]
impl ShardWork for NoWork {
    fn start(&self, _: &ShardToken) {}

    async fn stop(&self, _: &ShardToken) {}
}

impl Jobs {
    pub fn new(client: Client, name: String) -> Self {
        Self { client, name, workers: Vec::new() }
    }

    /// Creates the set and starts its workers. Returns a description of the change.
    pub async fn start(&mut self) -> Result<String, Error> {
        let name = self.name.clone();
        let ordinary = (1..=ORDINARY_SHARDS).map(|number| format!("job-{number}"));
        let shards = Vec::from_iter(ordinary.chain([HOT.into(), POISON.into()]));
        let set = json!({"workers": name, "shards": shards, "cost": "reported"});
        // With this policy, /metrics has the load of each worker, and the heaviest shards.
        let policy = json!({"metrics": true});
        self.client.send(Call::put(path(&["v1", "apps", &name])?).json(&policy)?).await?;
        self.client.send(Call::put(path(&["v1", "shard-sets", &name])?).json(&set)?).await?;
        for number in 0..WORKERS {
            let worker = self.start_worker(number).await?;
            self.workers.push(worker);
        }
        Ok(format!(
            "{WORKERS} workers share {name} by load: the shard {HOT:?} costs as much as {HOT_COST} \
             others, and {POISON:?} crashes each worker until it is quarantined"
        ))
    }

    /// Sets the costs of the running shards. If a worker runs the poison shard, replaces it with a
    /// new process, and returns a description of that.
    pub async fn work(&mut self) -> Result<Option<String>, Error> {
        let mut crashed = None;
        for (number, worker) in self.workers.iter().enumerate() {
            for ShardToken { shard, .. } in worker.running() {
                worker.set_cost(&shard, if shard == HOT { HOT_COST } else { 1.0 })?;
                crashed = crashed.or((shard == POISON).then_some(number));
            }
        }
        let Some(number) = crashed else { return Ok(None) };
        self.workers[number] = self.start_worker(number).await?;
        Ok(Some(format!("{} crashed on the shard {POISON:?}, and was restarted", id(number))))
    }

    async fn start_worker(&self, number: usize) -> Result<ShardWorker, Error> {
        let settings = ShardWorkerSettings {
            set: self.name.clone(),
            app: self.name.clone(),
            id: id(number),
            registration: registration(&address_of("10.50", number), number),
        };
        self.client.work_on_shards(settings, Arc::new(NoWork)).await
    }
}

fn id(number: usize) -> String {
    format!("runner-{}", number + 1)
}
