//! Idempotency keys (invariant S13). The first response to a request is kept for `IDEMPOTENCY_MS`
//! of cluster time, and retries get that response instead of being applied. The kept responses are
//! part of the replicated state, so a retry may go to any node.

use super::{ApplyResult, At, Catalog, Kept};
use crate::command::{Outcome, Refusal, Request};
use crate::limits::{IDEMPOTENCY_BYTES_MAX, IDEMPOTENCY_ENTRIES_MAX, IDEMPOTENCY_MS};

impl Catalog {
    /// Applies a request. If it was applied before, returns the first response again, with its
    /// revision.
    pub(super) fn at_most_once(
        &mut self,
        at: At,
        request: Option<&Request>,
        decide: impl FnOnce(&mut Self) -> ApplyResult,
    ) -> Outcome {
        let here = |result| Outcome { revision: at.revision, result };
        let Some(request) = request else { return here(decide(self)) };
        if let Some(first) = self.kept.get(&(request.key.clone(), request.part)) {
            if first.digest != request.digest {
                return here(Err(Refusal::KeyReused));
            }
            return first.outcome.clone();
        }
        if self.kept.len() >= IDEMPOTENCY_ENTRIES_MAX || self.kept_bytes >= IDEMPOTENCY_BYTES_MAX {
            return here(Err(Refusal::TooManyKeys));
        }
        let outcome = here(decide(self));
        let kept = Kept {
            digest: request.digest,
            bytes: request.key.as_str().len() as u64 + size_of(&outcome),
            outcome: outcome.clone(),
            until_ms: self.clock.cluster_ms.saturating_add(IDEMPOTENCY_MS),
        };
        self.insert_kept(request.key.clone(), request.part, kept);
        outcome
    }
}

fn size_of(outcome: &Outcome) -> u64 {
    rmp_serde::to_vec(outcome).map_or(0, |bytes| bytes.len() as u64)
}
