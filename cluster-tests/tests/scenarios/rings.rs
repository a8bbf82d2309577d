//! Tests of rings: each version (epoch) of a ring assigns the keys in the same way on all nodes.

mod busy;

use cluster_tests::client::{Client, NodeClient};
use cluster_tests::cluster::READY_WITHIN;
use cluster_tests::rings::{computed_from, epoch_of, keys, owners, ring};
use cluster_tests::wait::until;
use roster_client::{RingDescription, RingView};
use serde::Deserialize;
use serde_json::{Value, json};

/// Enables the ring of an app; returns the ring's version (epoch).
async fn enable_ring(at: &NodeClient<'_>, app: &str) -> u64 {
    let ring = at.put(&format!("/v1/apps/{app}/ring"), &json!({})).await.expect("switched on");
    epoch_of(&ring.json())
}

/// Waits until all nodes have the same version (epoch) of the app's ring; returns the ring. Checks
/// that all nodes return the same owners for 1,000 keys, and that these equal the owners computed
/// from the ring's description.
async fn same_everywhere(client: &Client, nodes: &[u64], app: &str) -> Value {
    let keys = keys(1_000);
    until("all nodes have the same epoch of the ring", READY_WITHIN, async || {
        let first = ring(&client.at(nodes[0]), app).await.map_err(|e| e.to_string())?;
        let computed = owners_by(&first, &keys);
        for node in nodes {
            let at = client.at(*node);
            let here = ring(&at, app).await.map_err(|e| e.to_string())?;
            let named = owners(&at, app, &keys, Some(COPIES)).await.map_err(|e| e.to_string())?;
            let epochs = [epoch_of(&first), epoch_of(&here), epoch_of(&named)];
            if epochs.iter().any(|epoch| *epoch != epochs[0]) {
                return Err(format!("different epochs: {epochs:?}"));
            }
            let first = computed_from(&first);
            let here = computed_from(&here);
            assert_eq!(here, first, "node {node} has another ring of {app}");
            assert_eq!(named["results"], computed, "node {node} returned other owners in {app}");
        }
        Ok(first)
    })
    .await
}

/// Number of owners compared for each key.
const COPIES: u8 = 3;

/// Computes the owners as a client does, in the format of a node's response.
fn owners_by(description: &Value, keys: &[String]) -> Value {
    let description = RingDescription::deserialize(description).expect("a description");
    let view = RingView::try_from(description).expect("a ring");
    let of = |key: &String| json!({"owners": view.owners(key.as_bytes(), COPIES.into())});
    keys.iter().map(of).collect()
}
