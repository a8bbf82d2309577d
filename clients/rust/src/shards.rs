//! Reading and releasing the shards that are assigned to a worker.

use roster_types::limits::RELEASES_MAX;
use roster_types::names::{Incarnation, Revision};
use roster_wire::assignment::{
    HeldShard, ReleaseBody, ReleaseView, ReleasedView, Releasing, WorkerView,
};
use roster_wire::error::Code;
use roster_wire::query::IncarnationParams;
use roster_wire::scalar::Integer;

use crate::Client;
use crate::error::Error;
use crate::request::{Call, path};
use crate::ring::{LONG_POLL_WAIT, poll};

/// The assignment of a shard to a worker. The fencing token increases with each assignment, so the
/// shard and the token together identify one holder. Send the token with every write to an external
/// system.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ShardToken {
    /// The shard's name: `<app>/<instance>`, or the name of a static shard.
    pub shard: String,
    /// The fencing token: the revision of the assignment.
    pub fencing_token: Revision,
}

impl ShardToken {
    pub(super) fn of(held: &HeldShard) -> Self {
        Self { shard: held.shard.clone(), fencing_token: held.fencing_token }
    }

    fn releasing(&self) -> Result<Releasing, Error> {
        let invalid = |why| Error::Invalid(format!("the id of shard {:?} {why}", self.shard));
        let shard = self.shard.parse().map_err(invalid)?;
        Ok(Releasing { shard, fencing_token: Integer(self.fencing_token.0) })
    }
}

/// Returns whether a request to release a shard is complete. That is the case if the shard was
/// released, or if the request's fencing token was already outdated.
pub(super) fn is_done(released: &ReleasedView) -> bool {
    matches!(released.code, None | Some(Code::StaleToken))
}

fn worker_path(set: &str, worker: &str, more: &[&str]) -> Result<String, Error> {
    let segments = [&["v1", "shard-sets", set, "workers", worker], more].concat();
    path(&segments)
}

impl Client {
    /// Reads the shards that are assigned to a worker. To wait up to 10 s for a change, pass the
    /// [`WorkerView::epoch`] of the previous response as `index`.
    ///
    /// # Errors
    /// Fails like [`Client::send`], for example with `unknown-shard-set`, `unknown-instance` (no
    /// such worker) or `stale-incarnation` (another process has taken the worker's id).
    pub(super) async fn worker_view(
        &self,
        set: &str,
        worker: &str,
        incarnation: Incarnation,
        index: Option<Revision>,
    ) -> Result<WorkerView, Error> {
        let read = Call::get(worker_path(set, worker, &[])?);
        let of = |call: Call| call.params(&IncarnationParams { incarnation: Some(incarnation) });
        let Some(index) = index else { return self.send(of(read)?).await?.json() };
        let call = |left| of(read.clone().params(&poll(index, left))?);
        self.send_waiting(LONG_POLL_WAIT, false, &call).await?.json()
    }

    /// Releases up to 10,000 shards that the worker has stopped processing. The call is idempotent:
    /// a shard that is assigned again gets a new fencing token, so a retried release does not
    /// affect it.
    ///
    /// # Errors
    /// See [`Client::send`].
    pub(super) async fn release_shards(
        &self,
        set: &str,
        worker: &str,
        shards: &[ShardToken],
    ) -> Result<Vec<ReleasedView>, Error> {
        if shards.len() > RELEASES_MAX {
            let count = shards.len();
            let max = RELEASES_MAX;
            return Err(Error::Invalid(format!("{count} shards exceed the limit of {max}")));
        }
        let shards = shards.iter().map(ShardToken::releasing).collect::<Result<_, _>>()?;
        let call = Call::post(worker_path(set, worker, &["release"])?);
        let call = call.json(&ReleaseBody { shards })?.idempotent();
        let ReleaseView { results, .. } = self.send(call).await?.json()?;
        Ok(results)
    }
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
