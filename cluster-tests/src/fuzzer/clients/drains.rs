//! Drains, and subscribers that take their time to acknowledge them (S20).

use std::rc::Rc;

use reqwest::Method;
use serde_json::{Value, json};
use simulator::log;
use tokio::task::spawn_local;
use tokio::time::{sleep, timeout};

use super::{Job, Program};
use crate::client::instance;
use crate::fuzzer::model::Record;
use crate::fuzzer::{any, any_ms, setup};
use crate::watch::{Form, Interest, Line, Listener, Stream};

const APP: &str = "served";

impl Program {
    /// Drains an instance of the app that others follow, or of one that none does, just as a new
    /// subscriber comes. Succeeds if the drain is complete.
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
        let newcomer = format!("{}.{}", self.who, fastrand::u32(..));
        let following = spawn_local(self.clone().follow_app(app.clone(), newcomer.clone()));
        sleep(any_ms(0..=20)).await;
        // Watches that have ended are expected back for 5 s, so the drain must wait longer.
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
        following.abort();
        self.checker.acknowledged(&newcomer, u64::MAX);
        drop(self.call(&self.request(Method::DELETE, format!("/v1/subscribers/{newcomer}"))).await);
        self.has_drained(&drain)
    }

    /// Returns `Some` if a drain is complete, or cannot be in this run.
    pub(super) fn has_drained(&self, drain: &Value) -> Option<()> {
        // If nodes forget what absent subscribers had, one of a crowd has always just come back.
        let is_forgetful = self.shared.probe.has_shrunk("ABSENT_BYTES_MAX");
        let is_crowded_out =
            self.shared.is_crowd && (is_forgetful || lacks_only_rejected_watches(drain));
        (drain["complete"] == true || is_crowded_out).then_some(())
    }

    pub(super) async fn subscribe(self: &Rc<Self>) -> Option<()> {
        self.clone().follow_app(APP.into(), self.who.clone()).await
    }

    /// Follows an app for ever. The subscriber keeps its name when it moves to another node.
    async fn follow_app(self: Rc<Self>, app: String, name: String) -> Option<()> {
        loop {
            self.follow_at_one_node(&app, &name).await;
            sleep(any_ms(1..=100)).await;
        }
    }

    async fn follow_at_one_node(self: &Rc<Self>, app: &str, name: &str) -> Option<()> {
        let client = self.plain_client(self.token(setup::PLAIN));
        let node = self.any_node_id();
        let query = format!("app={app}&subscriber={name}");
        let mut stream = Stream::open(&client.at(node), &query, Form::Lines).await.ok()?;
        let who = format!("the subscriber {name} at node {node}");
        log(format!("{who} watches"));
        let watch = self.checker.add_watch(Listener::new(who, Interest::app(app), None), None);
        self.checker.subscribed(watch, name);
        let follow = async {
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
        timeout(any_ms(500..=10_000), follow).await.ok()?
    }

    async fn acknowledge(self: Rc<Self>, name: String, revision: u64) {
        sleep(any_ms(0..=any([10, 500]))).await;
        self.checker.acknowledged(&name, revision);
        let request = self.request(Method::PUT, format!("/v1/subscribers/{name}"));
        drop(self.call(&request.json(json!({"revision": revision}))).await);
    }
}

/// A watch that is rejected as `compacted` lacks the change, and is expected back. In a crowd, there
/// is always one.
fn lacks_only_rejected_watches(drain: &Value) -> bool {
    let is_rejected =
        |it: &Value| it["connected"] == false && it["id"].is_null() && it["revision"].is_null();
    drain["unresponsive_nodes"] == json!([])
        && drain["lagging"]
            .as_array()
            .is_some_and(|all| !all.is_empty() && all.iter().all(is_rejected))
}
