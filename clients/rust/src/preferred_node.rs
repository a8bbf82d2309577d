//! The return to the first endpoint after a failover. Each client has its endpoints in another order,
//! so this spreads the clients over the nodes again, for example after a rolling restart.

use std::ops::Range;
use std::time::Duration;

use crate::{Call, Client};

/// Interval at which a client that has left its first endpoint checks whether it can return.
pub(super) const RETURN_CHECK_INTERVAL: Range<Duration> =
    Duration::from_secs(30)..Duration::from_secs(60);

impl Client {
    /// If the client has left its first endpoint and a check is due, spawns a task that returns to
    /// the first endpoint that is ready.
    pub(super) fn return_if_due(&self) {
        if self.endpoints.is_at_first() {
            self.return_check.postpone();
        } else if self.return_check.claim_if_due() {
            tokio::spawn(self.clone().return_to_first_ready());
        }
    }

    async fn return_to_first_ready(self) {
        let configured = self.endpoints.configured();
        let count =
            if self.endpoints.uses_learned() { configured.len() } else { self.endpoints.current() };
        for (index, endpoint) in configured.iter().take(count).enumerate() {
            if self.send_only_to(endpoint, Call::get("/readyz".into()).on_new_pool()).await.is_ok()
            {
                return self.endpoints.return_to(index);
            }
        }
    }

    /// Returns whether a watch should resume on the preferred node. Call this at each bookmark. `at`
    /// is the watch's node, and `returns` was [`Endpoints::returns`](crate::Endpoints::returns) when
    /// it connected.
    ///
    /// The failover of another call does not move a watch that works.
    pub(super) fn should_move_watch(&self, at: usize, returns: usize) -> bool {
        self.return_if_due();
        self.endpoints.returns() != returns && self.endpoints.current() != at
    }
}
