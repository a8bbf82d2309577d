//! The news that this node cannot go on as a member. It comes with a call from another node, with
//! the response to a call, or with data of another version, and ends the node.

use roster_registry::binary::OtherVersion;
use tokio::sync::watch;

/// The reason why this node cannot go on as a member, with a text for the operator.
#[derive(Clone, Debug)]
pub enum Dismissal {
    /// The node was removed from the cluster. The other nodes send nothing to a removed node, so it
    /// learns this when they reject its own calls.
    Removed(String),
    /// The node's disk has gone back to an earlier state.
    Outdated(String),
    /// The node's binary cannot read its data, or that of the leader.
    OtherVersion(OtherVersion),
}

/// Holds the reason why this node cannot go on as a member, if it has learned of one.
#[derive(Debug, Default)]
pub struct Removal {
    why: watch::Sender<Option<Dismissal>>,
}

impl Removal {
    pub fn report(&self, why: Dismissal) {
        self.why.send_replace(Some(why));
    }

    /// Waits until this node learns that it cannot go on, and returns the reason.
    pub async fn reported(&self) -> Dismissal {
        let mut why = self.why.subscribe();
        match why.wait_for(Option::is_some).await.map(|why| why.clone()) {
            Ok(Some(why)) => why,
            // This cannot happen, since `self` keeps the sender.
            Ok(None) | Err(_) => std::future::pending().await,
        }
    }
}
