//! The requests of a shard worker.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use roster_types::limits::RELEASES_MAX;
use roster_types::names::{Incarnation, Revision, ShardId};
use roster_types::shard::Cost;
use roster_wire::assignment::{
    CostsBody, HeldShard, ReadyBody, ReadyShard, ReleaseBody, ReleaseView, ReleasedView, Releasing,
    WorkerView,
};
use roster_wire::error::Code;
use roster_wire::query::IncarnationParams;
use roster_wire::scalar::Integer;
use serde::Serialize;
use tokio::sync::{Notify, watch};
use tokio::time::sleep;

use crate::Client;
use crate::backoff::Backoff;
use crate::error::Error;
use crate::request::{Call, name, path};

/// The assignment of a shard to a worker. The fencing token increases with each assignment, so the
/// shard and the token together identify one holder. Send the token with every write to an external
/// system.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ShardToken {
    /// The shard's name: `<app>/<instance>`, or the name of a static shard.
    pub shard: String,
    /// The fencing token: the revision at which the worker got the shard.
    pub fencing_token: Revision,
}

impl ShardToken {
    pub(super) fn of(held: &HeldShard) -> Self {
        Self { shard: held.shard.clone(), fencing_token: held.fencing_token }
    }
}

/// Returns whether a request is complete for a shard. That is the case if it has succeeded, or if
/// its fencing token was already outdated.
fn is_done(released: &ReleasedView) -> bool {
    matches!(released.code, None | Some(Code::StaleToken))
}

/// Sends the requests of one worker of a shard set.
#[derive(Clone)]
pub(super) struct ShardSetClient {
    pub client: Client,
    pub name: String,
    pub app: String,
    pub id: String,
    /// The error of the last request, if it failed.
    pub error: watch::Sender<Option<Error>>,
    /// Notified when a shard is released with an error.
    pub has_failed: Arc<Notify>,
}

impl ShardSetClient {
    /// Reads the worker's shards. Also returns the revision of the list.
    ///
    /// # Errors
    /// Fails like [`Client::send`], for example with `unknown-shard-set`, `unknown-instance` (no
    /// such worker) or `stale-incarnation` (another process has taken the worker's id).
    pub async fn read(&self, incarnation: Incarnation) -> Result<(WorkerView, Revision), Error> {
        let params = IncarnationParams { incarnation: Some(incarnation) };
        let response = self.client.send(Call::get(self.path(&[])?).params(&params)?).await?;
        let view: WorkerView = response.json()?;
        let revision = response.revision.map_or(view.epoch, |revision| revision.max(view.epoch));
        Ok((view, revision))
    }

    /// Releases shards, each with the error because of which the worker gives it up, if any.
    /// Returns the shards that the cluster has confirmed.
    pub async fn release(self, shards: Vec<(ShardToken, Option<String>)>) -> Vec<ShardToken> {
        if shards.iter().any(|(_, error)| error.is_some()) {
            self.has_failed.notify_one();
        }
        let send = async |with_errors: bool| {
            let items = shards.iter().map(|(shard, error)| {
                let ReadyShard { shard, fencing_token } = item(shard)?;
                Ok(Releasing { shard, fencing_token, error: error.clone().filter(|_| with_errors) })
            });
            self.post("release", &ReleaseBody { shards: items.collect::<Result<_, Error>>()? })
                .await
        };
        let results = match send(true).await {
            // Nodes of version 0.1 accept no errors.
            Err(error) if error.is(Code::UnknownField) => send(false).await,
            results => results,
        };
        self.confirmed(shards.into_iter().map(|(shard, _)| shard).collect(), results).await
    }

    /// Reports that the worker is ready for incoming shards after `delay`. Returns those that the cluster has
    /// confirmed.
    pub async fn report_ready(self, shards: Vec<ShardToken>, delay: Duration) -> Vec<ShardToken> {
        let results = match shards.iter().map(item).collect() {
            Ok(shards) => {
                self.post(
                    "ready",
                    &ReadyBody { shards, delay: (!delay.is_zero()).then(|| delay.into()) },
                )
                .await
            }
            Err(error) => Err(error),
        };
        self.confirmed(shards, results).await
    }

    /// Reports costs. A shard may have just moved away; the next report will not have it.
    pub async fn report_costs(&self, costs: &BTreeMap<String, Cost>) -> Result<(), Error> {
        for some in Vec::from_iter(costs).chunks(RELEASES_MAX) {
            let costs = some.iter().map(|(shard, cost)| Ok((name("shard", shard)?, cost.as_f64())));
            let body = CostsBody { costs: costs.collect::<Result<_, Error>>()? };
            match self
                .client
                .send(Call::post(self.path(&["costs"])?).json(&body)?.idempotent())
                .await
            {
                Err(error) if !error.is(Code::NotHolder) => return Err(error),
                Ok(_) | Err(_) => {}
            }
        }
        Ok(())
    }

    /// Sends a request for up to 10,000 shards. It is idempotent: a shard that is assigned again
    /// gets a new fencing token, so a retry does not affect it.
    async fn post(
        &self,
        action: &str,
        body: &(impl Serialize + Sync),
    ) -> Result<ReleaseView, Error> {
        self.client.send(Call::post(self.path(&[action])?).json(body)?.idempotent()).await?.json()
    }

    /// Returns those of `shards` for which a request is complete. If there are others, records the
    /// error and pauses, because the caller then sends them again.
    async fn confirmed(
        &self,
        shards: Vec<ShardToken>,
        response: Result<ReleaseView, Error>,
    ) -> Vec<ShardToken> {
        let (results, error) = match response {
            Ok(ReleaseView { results, .. }) => {
                let error = results.iter().find(|result| !is_done(result)).map(not_done);
                (results, error)
            }
            Err(error) => (Vec::new(), Some(error)),
        };
        let pause = error.as_ref().map(|error| self.backoff().next(error.retry_after()));
        self.set_error(error);
        if let Some(pause) = pause {
            sleep(pause).await;
        }
        shards
            .into_iter()
            .zip(results)
            .filter(|(_, it)| is_done(it))
            .map(|(shard, _)| shard)
            .collect()
    }

    pub fn set_error(&self, error: Option<Error>) {
        self.error.send_replace(error);
    }

    pub fn backoff(&self) -> Backoff {
        Backoff::new(self.client.endpoints.count(), &self.client.options)
    }

    fn path(&self, more: &[&str]) -> Result<String, Error> {
        path(&[&["v1", "shard-sets", &self.name, "workers", &self.id], more].concat())
    }
}

fn item(shard: &ShardToken) -> Result<ReadyShard, Error> {
    let id: ShardId = name("shard", &shard.shard)?;
    Ok(ReadyShard { shard: id, fencing_token: Integer(shard.fencing_token.0) })
}

fn not_done(result: &ReleasedView) -> Error {
    let code = result.code.as_ref().map_or("", Code::as_str);
    let detail = result.detail.as_deref().unwrap_or_default();
    Error::Background(format!("the request for shard {} failed: {code}: {detail}", result.shard))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stale_fencing_token_counts_as_released() {
        let is_done = |json: &str| is_done(&serde_json::from_str(json).expect(json));
        assert!(is_done(r#"{"shard":"a/1"}"#));
        assert!(is_done(
            r#"{"shard":"a/1","code":"stale-fencing-token","detail":"","outcome":"none"}"#
        ));
        assert!(!is_done(r#"{"shard":"a/1","code":"timeout","detail":"","outcome":"unknown"}"#));
    }
}
