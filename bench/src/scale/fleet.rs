//! The fleet: the large set of instances that stays registered throughout the benchmark. Each
//! instance is identified by a number.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::try_join_all;
use parking_lot::Mutex;
use roster_wire::app::AppLine;
use roster_wire::list::{AppList, InstanceList};
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use crate::MANY;
use crate::connection::{Endpoint, Request};
use crate::load::Load;
use crate::requests::{PAGE, batch, heartbeats_after};

/// Number of instances in one batched registration. `roster instance register --file` uses the same
/// batch size.
const BATCH_SIZE: usize = 5_000;

/// Number of connections that send batched registrations, enough to keep the nodes busy.
pub const WRITERS: usize = 3;

/// Bytes of metadata per instance, keys and values together.
pub const METADATA_BYTES: usize = 200;

/// Number of instances in each of the apps `fleet-0000`, `fleet-0001` and so on.
const PER_APP: usize = 1_000;

/// TTL of the instances. It is longer than any
/// measurement, so that no instance is evicted even if overloaded servers accept no heartbeats.
const FLEET_TTL: &str = "24h";

/// Number of connections that read lists of instances in parallel.
const READERS: usize = 4;

/// The instances that are registered so far.
#[derive(Clone, Default)]
pub struct Fleet {
    /// One heartbeat request for each instance.
    heartbeats: Arc<Vec<Request>>,
}

impl Fleet {
    pub fn size(&self) -> usize {
        self.heartbeats.len()
    }

    /// Registers instances until there are `size`, and returns how long that took.
    pub async fn grow_to(&mut self, size: usize, nodes: &[Endpoint]) -> Result<Duration, String> {
        let firsts = (self.size()..size).step_by(BATCH_SIZE);
        // The bodies are built and the responses parsed outside of the measured time.
        let batches: Vec<Request> =
            firsts.map(|first| registrations(first..size.min(first + BATCH_SIZE))).collect();
        let batches = Mutex::new(batches.into_iter());
        let next = || batches.lock().next();
        let begun = Instant::now();
        let writers = nodes.iter().cycle().take(WRITERS).map(async |node| {
            let mut connection = node.connect().await?;
            let mut responses = Vec::new();
            while let Some(request) = next() {
                responses.push(connection.send(&request).await?.ok()?);
            }
            Ok::<_, String>(responses)
        });
        let responses = try_join_all(writers).await?;
        let took = begun.elapsed();
        for response in responses.into_iter().flatten() {
            Arc::make_mut(&mut self.heartbeats).extend(heartbeats_after(&response)?);
        }
        let count = count(&nodes[0]).await?;
        if count != size {
            return Err(format!("{size} instances were registered, but {count} exist"));
        }
        Ok(took)
    }

    /// Returns a heartbeat request for a random instance.
    pub fn any_heartbeat(&self) -> Request {
        self.heartbeats[fastrand::usize(..self.size())].clone()
    }

    /// Returns a benchmark workload in which each request is a heartbeat for a random instance.
    pub fn heartbeats(&self) -> Load {
        let fleet = self.clone();
        Load::new("heartbeats", MANY, Arc::new(move |_, _| fleet.any_heartbeat()))
    }
}

/// Counts the fleet's instances with a linearizable read.
pub async fn count(node: &Endpoint) -> Result<usize, String> {
    Ok(apps(node).await?.iter().map(|app| app.counts.total() as usize).sum())
}

/// Reads all of the fleet's instances with linearizable reads, and returns how many there are.
pub async fn read_all(node: &Endpoint) -> Result<usize, String> {
    let apps = apps(node).await?;
    let readers = apps.chunks(apps.len().div_ceil(READERS).max(1)).map(async |apps| {
        let mut connection = node.connect().await?;
        let mut read = 0;
        for app in apps {
            let list = Request::get(format!("/v1/apps/{}/instances?limit={PAGE}", app.app));
            let page: InstanceList<Vec<IgnoredAny>> = connection.send(&list).await?.ok()?.json()?;
            read += page.instances.len();
        }
        Ok::<_, String>(read)
    });
    Ok(try_join_all(readers).await?.into_iter().sum())
}

async fn apps(node: &Endpoint) -> Result<Vec<AppLine>, String> {
    let response = node.send(Request::get(format!("/v1/apps?limit={PAGE}"))).await?;
    let apps = response.json::<AppList>()?.apps.into_iter();
    Ok(apps.filter(|app| app.app.starts_with("fleet-")).collect())
}

fn registrations(numbers: Range<usize>) -> Request {
    batch(numbers.map(|number| {
        let ip = format!("10.{}.{}.{}", number >> 16 & 255, number >> 8 & 255, number & 255);
        let zone = ["a", "b", "c"][number % 3];
        json!({
            "op": "register", "app": format!("fleet-{:04}", number / PER_APP),
            "id": format!("{ip}:8719"), "ip": ip, "port": 8719,
            "hostname": format!("host-{}", number / 10), "version": "1.8.9", "zone": zone,
            "metadata": metadata(number), "ttl": FLEET_TTL,
        })
    }))
}

/// Returns realistic instance metadata. A few values are shared by many instances, but most are
/// not.
fn metadata(number: usize) -> Value {
    let mut random = fastrand::Rng::with_seed(number as u64);
    json!({
        "build": (4_700 + number % 10).to_string(),
        "team": "payments",
        "pod": format!("fleet-7c9f8d-{number:07}"),
        "image": format!("sha256:{0:032x}{0:032x}", random.u128(..)),
        "started": format!("2026-01-{:02}T10:00:{:02}Z", number % 28 + 1, number % 60),
        "n": format!("{:052}", random.u64(..)),
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn each_instance_has_the_exact_amount_of_metadata() {
        for number in [0, 7, 999_999, 1_000_000] {
            let entries: BTreeMap<String, String> =
                serde_json::from_value(metadata(number)).expect("strings");
            let bytes: usize = entries.iter().map(|(key, value)| key.len() + value.len()).sum();
            assert_eq!(bytes, METADATA_BYTES, "{entries:?}");
        }
    }
}
