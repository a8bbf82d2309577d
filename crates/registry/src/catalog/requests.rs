//! Idempotency keys: a retried request takes effect only once (invariant S13). The first response
//! to a request is cached, and retries get that response instead of being applied. It is cached for
//! `IDEMPOTENCY_MS`, not counting time in which the cluster has no leader. The cached responses are
//! part of the replicated state, so a retry may go to any node.

use roster_probes::{limit, sometimes};

use super::{ApplyResult, At, CachedResponse, Catalog};
use crate::command::{Command, Outcome, Rejection, Request};
use crate::limits::{IDEMPOTENCY_BYTES_MAX, IDEMPOTENCY_MS, TRANSACTION_IDEMPOTENCY_MS};
use crate::msgpack;

impl Catalog {
    /// Applies a request unless it has been applied before. For a retry, returns the cached
    /// response and the revision of the original request. `request` is the idempotency key, if there
    /// is one, with the result of [`cached_for_ms`].
    pub(super) fn at_most_once(
        &mut self,
        at: At,
        request: Option<(Request, u64)>,
        decide: impl FnOnce(&mut Self) -> ApplyResult,
    ) -> Outcome {
        let here = |result| Outcome { revision: at.revision, result };
        let Some((request, cached_for_ms)) = request else { return here(decide(self)) };
        if let Some(first) = self.cached_responses.get(&(request.key.clone(), request.part)) {
            if first.digest != request.digest {
                sometimes!("an idempotency key was used for another request");
                return here(Err(Rejection::KeyReused));
            }
            sometimes!("a retried request got its cached response");
            return first.outcome.clone();
        }
        let token = self.touched.author.clone();
        let own_bytes = token.as_ref().map_or(0, |token| self.usage_of(token).response_bytes);
        if own_bytes + self.usage().response_bytes >= limit!(IDEMPOTENCY_BYTES_MAX) {
            sometimes!("the cache of idempotency keys was full");
            return here(Err(Rejection::TooManyKeys));
        }
        let outcome = here(decide(self));
        // Do not cache quota rejections: the client is expected to retry once its usage has
        // dropped.
        if matches!(outcome.result, Err(Rejection::QuotaReached { .. })) {
            sometimes!("a quota rejection was not cached for its idempotency key");
            return outcome;
        }
        let cached = CachedResponse {
            digest: request.digest,
            bytes: request.key.as_str().len() as u64 + size_of(&outcome),
            outcome: outcome.clone(),
            until_ms: self.clock.cluster_ms.saturating_add(cached_for_ms),
            token,
        };
        self.insert_cached_response(request.key, request.part, cached);
        outcome
    }
}

/// Returns how long the response to a command is cached.
pub(super) fn cached_for_ms(command: &Command) -> u64 {
    if matches!(command, Command::Transact(_)) {
        TRANSACTION_IDEMPOTENCY_MS
    } else {
        IDEMPOTENCY_MS
    }
}

fn size_of(outcome: &Outcome) -> u64 {
    let mut bytes = Vec::new();
    msgpack::write(&mut bytes, outcome).map_or(0, |()| bytes.len() as u64)
}
