//! Second opinions on a rejected token.
//!
//! A node whose clock is ahead takes a valid token for expired, so the client asks the other nodes
//! before it believes a rejection. But a node that is cut off takes a revoked token for valid, so
//! only a node that is current with the leader can overrule it. See "Rejected tokens" in
//! docs/reference/client-rules.md.

use std::time::Duration;

use tokio::time::timeout;

use crate::endpoints::Endpoint;
use crate::error::{Error, Outcome};
use crate::request::no_response_within;
use crate::{Call, Client};

impl Client {
    /// Returns true if a node has rejected the client's token, and no node has accepted it since.
    pub fn is_token_rejected(&self) -> bool {
        self.authorization.is_rejected()
    }

    /// Handles a rejection of the token by the node at index `rejecting`: asks each other node
    /// once, for at most `limit` each. Returns the index of the first node that accepts the token,
    /// which becomes the preferred node. Returns `None` if the rejection stands.
    pub(super) async fn overrule(&self, rejecting: usize, limit: Duration) -> Option<usize> {
        self.authorization.set_rejected(true);
        for endpoint in self.endpoints.others(rejecting) {
            if self.confirm_token(&endpoint, limit).await.is_ok() {
                return Some(self.endpoints.prefer(&endpoint));
            }
        }
        None
    }

    /// Checks the token with a linearizable read, which succeeds only on a node that is current
    /// with the leader. Success overrules an earlier rejection.
    pub(super) async fn confirm_token(
        &self,
        endpoint: &Endpoint,
        limit: Duration,
    ) -> Result<(), Error> {
        // The read is quick, even if `limit` is that of a long poll.
        let limit = limit.min(self.timeouts().failover);
        // A load balancer picks a node anew only for a new connection.
        let whoami = Call::get("/v1/whoami".into()).on_new_connection();
        let late = |_| Err(no_response_within(endpoint, limit));
        let response = timeout(limit, self.open(endpoint, &whoami)).await.unwrap_or_else(late);
        response.map_err(|error| error.with_outcome(Outcome::Nothing))?;
        self.authorization.set_rejected(false);
        Ok(())
    }
}
