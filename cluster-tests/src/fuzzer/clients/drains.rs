//! Fuzzer jobs that test draining, which takes an instance out of service (invariant S20). Some
//! jobs drain instances. Others watch the instances as subscribers, and acknowledge each drain
//! after a delay.

use std::rc::Rc;

use reqwest::Method;
use serde_json::{Value, json};
use simulator::log;
use tokio::task::spawn_local;
use tokio::time::{sleep, timeout};

use super::{FuzzClient, Job};
use crate::client::instance;
use crate::fuzzer::model::Record;
use crate::fuzzer::{any, any_ms, setup};
use crate::watch::{Form, Interest, Line, Listener, Stream};

const APP: &str = "served";

impl FuzzClient {
    /// Drains an instance (takes it out of service) while a new subscriber is starting to watch the
    /// instance's app. The app is chosen at random: either one that already has subscribers, or one
    /// that has none. Succeeds if the drain completes.
    pub(super) async fn drain(self: &Rc<Self>) -> Option<()> {
        let app = any([APP.into(), format!("{APP}-{}", self.number)]);
        let id = self.number.to_string();
        let path = instance(&app, &id);
        let serve = async || {
            let record = json!({"ip": "192.0.2.1", "persistent": true});
            self.call_in_order(&self.request(Method::PUT, &path).json(record)).await.ok()?;
            drop(
                self.call_in_order(&self.request(Method::DELETE, format!("{path}/override"))).await,
            );
            Some(())
        };
        let policy = self.request(Method::PUT, format!("/v1/apps/{app}")).json(setup::settling());
        self.call_in_order(&policy).await.ok()?;
        serve().await?;
        let subscriber = format!("{}.{}", self.who, fastrand::u32(..));
        let watching = spawn_local(self.clone().subscribe_to_app(app.clone(), subscriber.clone()));
        sleep(any_ms(0..=20)).await;
        // A drain waits 5 s for disconnected subscribers to return, so its timeout must be longer.
        let (action, field) = any([("override", "state"), ("health", "status")]);
        let request = self.request(Method::PUT, format!("{path}/{action}?wait=7s")).patient();
        let response = self.call_in_order(&request.json(json!({field: "draining"}))).await.ok();
        let drain = response.as_ref().map(|it| it.json()["drain"].take()).unwrap_or_default();
        log(format!("the drain of {path}: {drain}"));
        let complete = response.filter(|_| drain["complete"] == true);
        if let Some(response) = &complete {
            self.checker.drained(Record::new("instance", &app, id), response.revision);
            serve().await;
            sleep(any_ms(0..=500)).await;
        }
        watching.abort();
        self.checker.acknowledged(&subscriber, u64::MAX);
        drop(
            self.call(&self.request(Method::DELETE, format!("/v1/subscribers/{subscriber}"))).await,
        );
        self.has_drained(&drain)
    }

    /// Checks the response to a request that drains an instance (takes it out of service). Returns
    /// `Some` if the drain completed. Also returns `Some` if the drain may never complete, because
    /// this run has more clients than its limits allow.
    pub(super) fn has_drained(&self, drain: &Value) -> Option<()> {
        // Some subscriber has always just disconnected. If nodes have no memory for these, drains
        // keep waiting for them.
        let is_crowded_out = self.shared.probe.has_shrunk("ABSENT_BYTES_MAX")
            || (self.shared.is_crowd && waits_only_for_rejected_watches(drain));
        (drain["complete"] == true || is_crowded_out).then_some(())
    }

    pub(super) async fn subscribe(self: &Rc<Self>) -> Option<()> {
        self.clone().subscribe_to_app(APP.into(), self.who.clone()).await
    }

    /// Subscribes to an app forever. The subscriber keeps its name when it switches to another
    /// node.
    async fn subscribe_to_app(self: Rc<Self>, app: String, name: String) -> Option<()> {
        loop {
            self.subscribe_at_one_node(&app, &name).await;
            sleep(any_ms(1..=100)).await;
        }
    }

    async fn subscribe_at_one_node(self: &Rc<Self>, app: &str, name: &str) -> Option<()> {
        let client = self.plain_client(self.token(setup::PLAIN));
        let node = self.any_node_id();
        let query = format!("app={app}&subscriber={name}");
        let mut stream = Stream::open(&client.at(node), &query, Form::Lines).await.ok()?;
        let who = format!("the subscriber {name} at node {node}");
        log(format!("{who} watches"));
        let watch = self.checker.add_watch(Listener::new(who, Interest::app(app), None), None);
        self.checker.subscribed(watch, name);
        let read_lines = async {
            loop {
                let text = stream.text().await.ok()?;
                let line: Value = serde_json::from_str(&text).expect("JSON");
                if line["event"] != "ack-request" {
                    self.checker.watched(watch, |listener| listener.take(Line::parse(&text)));
                    self.progressed(Job::Subscribe);
                    continue;
                }
                let revision = line["revision"].as_u64().expect("a revision");
                spawn_local(self.clone().acknowledge(name.into(), revision));
            }
        };
        timeout(any_ms(500..=10_000), read_lines).await.ok()?
    }

    async fn acknowledge(self: Rc<Self>, name: String, revision: u64) {
        sleep(any_ms(0..=any([10, 500]))).await;
        self.checker.acknowledged(&name, revision);
        let request = self.request(Method::PUT, format!("/v1/subscribers/{name}"));
        drop(self.call(&request.json(json!({"revision": revision}))).await);
    }
}

/// Returns whether a drain is blocked only by watches that were rejected with the `compacted`
/// error.
///
/// A drain takes an instance out of service, and waits until all watches have seen that change. If
/// a node has rejected a watch, the drain must wait for that watch to reconnect. With many clients,
/// some watch is always reconnecting, so the drain may never complete.
fn waits_only_for_rejected_watches(drain: &Value) -> bool {
    let is_rejected =
        |it: &Value| it["connected"] == false && it["id"].is_null() && it["revision"].is_null();
    drain["unresponsive_nodes"] == json!([])
        && drain["lagging"]
            .as_array()
            .is_some_and(|all| !all.is_empty() && all.iter().all(is_rejected))
}
