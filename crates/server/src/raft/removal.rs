//! A signal that stops the node when it can no longer be a cluster member. The signal can be
//! triggered by a call from a peer, by a peer's response, or by data that an incompatible version
//! wrote.

use roster_registry::binary::OtherVersion;
use tokio::sync::watch;

/// The reason why this node can no longer be a member, with a message for the operator.
#[derive(Clone, Debug)]
pub enum Dismissal {
    /// The node was removed from the cluster. The other nodes send nothing to a removed node, so it
    /// learns this when they reject its own calls.
    Removed(String),
    /// The node's disk has been rolled back to an earlier state.
    Outdated(String),
    /// The node's binary cannot read its own data, or data from the leader.
    OtherVersion(OtherVersion),
}

/// Holds the reason why this node can no longer be a member, once one has been reported.
#[derive(Debug, Default)]
pub struct Removal {
    why: watch::Sender<Option<Dismissal>>,
}

impl Removal {
    pub fn report(&self, why: Dismissal) {
        self.why.send_replace(Some(why));
    }

    /// Waits until this node learns that it can no longer be a member, and returns the reason.
    pub async fn reported(&self) -> Dismissal {
        let mut why = self.why.subscribe();
        match why.wait_for(Option::is_some).await.map(|why| why.clone()) {
            Ok(Some(why)) => why,
            // This cannot happen, since `self` keeps the sender.
            Ok(None) | Err(_) => std::future::pending().await,
        }
    }
}
