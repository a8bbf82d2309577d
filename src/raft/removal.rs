//! Detection of a node's removal from its cluster. The other nodes send nothing to a removed node.
//! So the node learns of its removal when they refuse its own calls.

use tokio::sync::watch;

/// Holds the message with which another node has told this one that it was removed, if any.
#[derive(Debug, Default)]
pub struct Removal {
    why: watch::Sender<Option<String>>,
}

impl Removal {
    /// Records that a peer refused a call because this node was removed from the cluster.
    pub fn report(&self, why: String) {
        self.why.send_replace(Some(why));
    }

    /// Waits until this node learns that it was removed, and returns the other node's message.
    pub async fn reported(&self) -> String {
        let mut why = self.why.subscribe();
        match why.wait_for(Option::is_some).await.map(|why| why.clone()) {
            Ok(Some(why)) => why,
            // This cannot happen, since `self` keeps the sender.
            Ok(None) | Err(_) => std::future::pending().await,
        }
    }
}
