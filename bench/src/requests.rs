//! The requests that the benchmarks send: registrations, heartbeats and reads of instance lists.

use std::sync::Arc;

use http::Method;
use roster_wire::batch::{BatchView, ItemView};
use roster_wire::instance::RegisteredView;
use serde_json::{Value, json};

use crate::MANY;
use crate::connection::{ApiResponse, Endpoint, Request};
use crate::load::Load;

/// Number of instances in the app that the list and heartbeat benchmarks use.
const LISTED: usize = 100;

/// The page size that Roster's clients use to list instances.
pub const PAGE: usize = 10_000;

/// Returns a load that registers a different instance with every request.
pub fn registrations(app: &str) -> Load {
    let name = format!("register, {MANY} writers");
    let app = app.to_owned();
    Load::new(name, MANY, Arc::new(move |worker, call| registration(&app, worker, call)))
}

/// Returns a request that registers a new instance. Its id is made from the index of the connection
/// (`worker`) and of the request (`call`).
fn registration(app: &str, worker: usize, call: usize) -> Request {
    let path = format!("/v1/apps/{app}/instances/10.{worker}.{}.{call}:8080", call / 250 % 250);
    Request::new(Method::PUT, path).json(
        br#"{"ip":"10.0.0.1","port":8080,"hostname":"host-1","version":"1.8.9","zone":"a","metadata":{"build":"4711"},"payload":"","ttl":"10m"}"#.as_slice(),
    )
}

/// Returns the heartbeat request for an instance, given the response to its registration.
pub fn heartbeat(RegisteredView { app, id, incarnation, .. }: &RegisteredView) -> Request {
    let path = format!("/v1/apps/{app}/instances/{id}/heartbeat?incarnation={incarnation}");
    Request::new(Method::PUT, path)
}

/// Returns the request that registers all of these items.
pub fn batch(items: impl Iterator<Item = Value>) -> Request {
    let body = json!({ "items": items.collect::<Vec<_>>() });
    Request::new(Method::POST, "/v1/instances:batch").json(body.to_string())
}

/// Returns a heartbeat request for each instance that a [`batch`] request has registered. Returns
/// an error if any registration in the batch failed.
pub fn heartbeats_after(response: &ApiResponse) -> Result<Vec<Request>, String> {
    let of_item = |item: &ItemView| match item {
        ItemView::Registered(registered) => Ok(heartbeat(registered)),
        other => Err(format!("an instance was not registered: {other:?}")),
    };
    response.json::<BatchView>()?.results.iter().map(of_item).collect()
}

/// An app with [`LISTED`] instances.
pub struct App {
    name: String,
    /// One heartbeat request for each instance.
    heartbeats: Vec<Request>,
}

impl App {
    pub async fn create(node: &Endpoint, name: &str) -> Result<Self, String> {
        let items = (0..LISTED).map(|i| {
            json!({
                "op": "register", "app": name, "id": format!("i{i}"),
                "ip": "10.0.0.1", "port": 8080, "hostname": format!("host-{i}"),
                "version": "1.8.9", "zone": "a", "metadata": {"build": "4711"}, "ttl": "10m",
            })
        });
        let heartbeats = heartbeats_after(&node.send(batch(items)).await?)?;
        Ok(Self { name: name.to_owned(), heartbeats })
    }

    pub fn heartbeats(&self) -> Load {
        let all = self.heartbeats.clone();
        let job = move |worker: usize, call: usize| all[(worker * 7 + call) % all.len()].clone();
        Load::new(format!("heartbeat, {MANY} connections"), MANY, Arc::new(job))
    }

    pub fn lists(&self) -> Load {
        let list = Request::get(format!("/v1/apps/{}/instances?limit={PAGE}", self.name));
        let name = format!("list {LISTED}, linearizable, {MANY} connections");
        Load::new(name, MANY, Arc::new(move |_, _| list.clone()))
    }
}
