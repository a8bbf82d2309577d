//! The requests of the benchmark. Each instance is identified by a number. There are two kinds of
//! instances: the fleet is the large set that stays registered throughout, while short-lived
//! instances stop sending heartbeats and are evicted.

use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use http::Method;
use serde::Deserialize;

use crate::connection::{Connection, Request, send};
use crate::load::Job;
use crate::scale::metadata::{decimal, hashed, metadata};
use crate::scale::servers::NODES;
use crate::{Target, heartbeats};

/// Number of instances in one batched registration.
pub const REGISTERED_AT_ONCE: usize = 500;

/// Number of heartbeats in one batched request.
pub const HEARTBEATS_AT_ONCE: usize = 1_000;

/// Number of instances in each of the apps `fleet-0000`, `fleet-0001` and so on.
const PER_APP: usize = 1_000;

/// TTL of the instances that stay registered throughout the benchmark. It is longer than any
/// measurement, so that no instance is evicted even if overloaded servers accept no heartbeats.
const FLEET_TTL: &str = "24h";

/// Number of connections that read lists of instances in parallel.
const READERS: usize = 4;

/// Maximum number of instances or apps to request in one page of a list.
const PAGE: usize = 10_000;

#[derive(Clone)]
pub struct Roster {
    /// The binary that the nodes run.
    pub program: PathBuf,
    /// Size of the fleet: the number of long-lived instances once all of them are registered.
    pub fleet: usize,
}

impl Roster {
    /// Returns a job whose every call is a heartbeat for a random member of the fleet.
    pub fn any_heartbeat(&self) -> Job {
        let roster = self.clone();
        Arc::new(move |worker, call| roster.heartbeat(hashed(worker << 40 | call) as usize))
    }

    /// Returns batches of [`HEARTBEATS_AT_ONCE`] heartbeats that together renew every long-lived
    /// instance. Each batch mixes instances of as many apps as possible.
    pub fn all_heartbeats(&self) -> Vec<Request> {
        let calls = self.fleet.div_ceil(HEARTBEATS_AT_ONCE);
        (0..calls)
            .map(|call| (call..self.fleet).step_by(calls))
            .map(|numbers| {
                numbers.map(|number| Target { app: app(number), id: id(number) }).collect()
            })
            .map(heartbeats)
            .collect()
    }

    pub async fn is_ready(&self, address: &str) -> bool {
        send(address, Request::get("/readyz")).await.is_ok()
    }

    pub async fn leads(&self, address: &str) -> Result<bool, String> {
        Ok(send(address, Request::get("/v1/node")).await?.json::<Node>()?.role == "leader")
    }

    /// Returns a request that registers an instance with `number` in its metadata, so that each new
    /// number changes the state.
    pub fn write(&self, number: usize) -> Request {
        let path = format!("/v1/apps/probe/instances/writer-{}", number % NODES);
        Request::new(Method::PUT, path).json(format!(
            r#"{{"ip":"10.0.0.1","port":8080,"metadata":{{"n":"{number}"}},"ttl":"24h"}}"#
        ))
    }

    /// Returns a heartbeat for a member of the fleet.
    pub fn heartbeat(&self, number: usize) -> Request {
        let number = number % self.fleet;
        let path = format!("/v1/apps/{}/instances/{}/heartbeat", app(number), id(number));
        Request::new(Method::PUT, path)
    }

    /// Returns the request that registers these members of the fleet.
    pub fn registrations(&self, numbers: Range<usize>) -> Request {
        let mut body = String::with_capacity(numbers.len() * 512);
        body.push_str(r#"{"items":["#);
        for (index, number) in numbers.enumerate() {
            if index > 0 {
                body.push(',');
            }
            registration(&mut body, number);
        }
        body.push_str("]}");
        Request::new(Method::POST, "/v1/instances:batch").json(body)
    }

    /// Counts the members of the fleet with a linearizable read.
    pub async fn count(&self, address: &str) -> Result<usize, String> {
        let apps = self.counts(address).await?;
        Ok(apps.iter().map(|app| app.counts.up + app.counts.suspect).sum())
    }

    /// Reads all members of the fleet with linearizable reads, and returns their number.
    pub async fn read_all(&self, address: &str) -> Result<usize, String> {
        let apps: Vec<String> =
            self.counts(address).await?.into_iter().map(|app| app.app).collect();
        let readers = apps.chunks(apps.len().div_ceil(READERS).max(1)).map(async |apps| {
            let mut connection = Connection::open(address).await?;
            let mut read = 0;
            for app in apps {
                let path = format!("/v1/apps/{app}/instances?limit={PAGE}");
                let answer = connection.send(&Request::get(path)).await?.ok()?;
                read += occurrences(&answer.body, br#""incarnation":"#);
            }
            Ok::<_, String>(read)
        });
        Ok(try_join_all(readers).await?.into_iter().sum())
    }

    /// Registers a short-lived instance. Each such instance gets its own app, so that evicting many
    /// of them does not trigger self-preservation.
    pub async fn register_short_lived(
        &self,
        connection: &mut Connection,
        number: usize,
        ttl: Duration,
    ) -> Result<Lease, String> {
        let path = format!("/v1/apps/late-{number}/instances/{number}");
        let ttl = humantime::format_duration(ttl);
        let body = format!(r#"{{"ip":"10.0.0.1","port":8080,"ttl":"{ttl}"}}"#);
        let registration = Request::new(Method::PUT, &path).json(body);
        let ttl_text = connection.send(&registration).await?.ok()?.json::<Registered>()?.ttl;
        let ttl = roster_registry::duration::parse(&ttl_text)
            .map_err(|e| format!("ttl {ttl_text:?}: {e}"))?;
        Ok(Lease { ttl, heartbeat: Request::new(Method::PUT, format!("{path}/heartbeat")) })
    }

    /// Returns a watch request for the instances that [`Self::register_short_lived`] registers with
    /// these numbers.
    pub fn watch(&self, numbers: Range<usize>) -> Request {
        let apps: String = numbers.map(|number| format!("&app=late-{number}")).collect();
        Request::get(format!("/v1/watch?kind=instance{apps}"))
    }

    /// Returns true if this line of a watch ends the initial state, so that live changes follow.
    pub fn is_following(&self, line: &str) -> bool {
        line.contains("initial-state-end")
    }

    /// If this line of a watch reports the deletion of an instance, returns that instance's numeric
    /// id as the only element. Returns an empty list for any other line.
    pub fn evictions(&self, line: &str) -> Vec<usize> {
        let event = serde_json::from_str(line).ok().filter(|event: &Event| event.event == "delete");
        event.and_then(|event| event.id.parse().ok()).into_iter().collect()
    }

    async fn counts(&self, address: &str) -> Result<Vec<AppLine>, String> {
        let answer = send(address, Request::get(format!("/v1/apps?limit={PAGE}"))).await?;
        let apps = answer.json::<AppList>()?.apps.into_iter();
        Ok(apps.filter(|app| app.app.starts_with("fleet-")).collect())
    }
}

fn app(number: usize) -> String {
    format!("fleet-{:04}", number / PER_APP)
}

fn ip(number: usize) -> String {
    format!("10.{}.{}.{}", number >> 16 & 255, number >> 8 & 255, number & 255)
}

fn id(number: usize) -> String {
    format!("{}:8719", ip(number))
}

/// Appends one registration to a batch.
fn registration(body: &mut String, number: usize) {
    let ip = ip(number);
    let zone = ["a", "b", "c"][number % 3];
    for part in
        [r#"{"op":"register","app":""#, &app(number), r#"","id":""#, &ip, r#":8719","ip":""#]
    {
        body.push_str(part);
    }
    for part in [&ip, r#"","port":8719,"hostname":"host-"#] {
        body.push_str(part);
    }
    decimal(body, number / 10, 0);
    for part in [r#"","version":"1.8.9","zone":""#, zone, r#"","metadata":"#] {
        body.push_str(part);
    }
    metadata(body, number);
    for part in [r#","ttl":""#, FLEET_TTL, r#""}"#] {
        body.push_str(part);
    }
}

#[derive(Deserialize)]
struct AppList {
    apps: Vec<AppLine>,
}

#[derive(Deserialize)]
struct AppLine {
    app: String,
    counts: Counts,
}

#[derive(Deserialize)]
struct Counts {
    up: usize,
    #[serde(default)]
    suspect: usize,
}

#[derive(Deserialize)]
struct Registered {
    ttl: String,
}

#[derive(Deserialize)]
struct Event {
    event: String,
    #[serde(default)]
    id: String,
}

#[derive(Deserialize)]
struct Node {
    role: String,
}

/// TTL of an instance and the request that renews it.
pub struct Lease {
    pub ttl: Duration,
    pub heartbeat: Request,
}

/// Counts the occurrences of `needle`.
fn occurrences(hay: &[u8], needle: &[u8]) -> usize {
    let quotes = hay.iter().enumerate().filter(|(_, byte)| **byte == needle[0]);
    quotes.filter(|(at, _)| hay[*at..].starts_with(needle)).count()
}
