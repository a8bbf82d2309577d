//! Follows all apps through an agent's Consul API as Prometheus does: with one blocking query for
//! the list of services, and one for each service.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use cluster_tests::client::Client;
use futures::FutureExt;
use parking_lot::Mutex;
use serde::Deserialize;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::layout::Layout;

/// Prometheus's wait for a change, and its pause after an error.
const WAIT: Duration = Duration::from_mins(2);
const RETRY_AFTER: Duration = Duration::from_secs(15);

/// The time between the first queries for two apps. It keeps the responses from holding up the agents
/// in this process.
const START_EVERY: Duration = Duration::from_millis(10);

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Entry {
    service: Target,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Target {
    address: Ipv4Addr,
}

pub struct Scraper {
    targets: Arc<Mutex<BTreeMap<usize, Vec<Ipv4Addr>>>>,
    /// Dropping the tasks ends the queries.
    _queries: JoinSet<()>,
}

impl Scraper {
    pub fn start(agent: SocketAddr, apps: usize) -> Self {
        let client = Client::new([(0, agent)].into()).with_timeout(2 * WAIT);
        let targets = Arc::<Mutex<BTreeMap<_, _>>>::default();
        let mut queries = JoinSet::new();
        queries.spawn(follow(client.clone(), "/v1/catalog/services?stale".into(), |_| {}));
        for app in 0..apps {
            let path = format!("/v1/health/service/{}?stale&passing", Layout::app(app));
            let targets = targets.clone();
            let following = follow(client.clone(), path, move |body| {
                let entries: Vec<Entry> = serde_json::from_str(body).unwrap_or_default();
                targets.lock().insert(app, entries.iter().map(|it| it.service.address).collect());
            });
            queries.spawn(sleep(START_EVERY * app as u32).then(|()| following));
        }
        Self { targets, _queries: queries }
    }

    /// Returns the addresses of an app's passing instances, as last received.
    pub fn targets(&self, app: usize) -> Vec<Ipv4Addr> {
        self.targets.lock().get(&app).cloned().unwrap_or_default()
    }
}

async fn follow(client: Client, path: String, take: impl Fn(&str)) {
    let mut index = "0".to_owned();
    loop {
        match client.at(0).get(&format!("{path}&index={index}&wait={}s", WAIT.as_secs())).await {
            Ok(response) => {
                take(&response.text);
                index = response.consul_index.unwrap_or(index);
            }
            Err(_) => sleep(RETRY_AFTER).await,
        }
    }
}
