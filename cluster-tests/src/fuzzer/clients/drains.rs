//! Drains, and subscribers that take their time to acknowledge them (S20).

use std::rc::Rc;

use reqwest::Method;
use serde_json::{Value, json};
use simulator::{log, now};
use tokio::task::spawn_local;
use tokio::time::{sleep, timeout};

use super::{Job, Program};
use crate::client::instance;
use crate::fuzzer::model::Record;
use crate::fuzzer::{any, any_ms, setup};
use crate::watch::{Form, Interest, Line, Listener, Stream};

const APP: &str = "served";

impl Program {
    /// Succeeds if the drain is complete, which it never is while a node is broken.
    pub(super) async fn drain(&self) -> Option<()> {
        let id = self.number.to_string();
        let path = instance(APP, &id);
        let record = json!({"ip": "192.0.2.1", "persistent": true});
        self.call_in_order(&self.request(Method::PUT, &path).json(record)).await.ok()?;
        drop(self.call_in_order(&self.request(Method::DELETE, format!("{path}/override"))).await);
        // Watches that have ended are expected back for 5 s, so the drain must wait longer.
        let (action, field) = any([("override", "state"), ("health", "status")]);
        let request = self.request(Method::PUT, format!("{path}/{action}?wait=7s")).patient();
        let sent = now();
        let answer = self.call_in_order(&request.json(json!({field: "draining"}))).await.ok()?;
        let drain = &answer.json()["drain"];
        if drain["complete"] == true {
            self.checker.drained(&Record::new("instance", APP, id), answer.revision, sent);
            return Some(());
        }
        self.shared.has_broken_nodes.then_some(())
    }

    /// Follows the app for ever. It keeps its name when it moves to another node.
    pub(super) async fn subscribe(self: &Rc<Self>) -> Option<()> {
        loop {
            self.subscribe_once().await;
            sleep(any_ms(1..=100)).await;
        }
    }

    async fn subscribe_once(self: &Rc<Self>) -> Option<()> {
        let (client, node) = (self.plain_client(self.token(setup::PLAIN)), self.any_node_id());
        let query = format!("app={APP}&subscriber={}", self.who);
        let mut stream = Stream::open(&client.at(node), &query, Form::Lines).await.ok()?;
        let who = format!("the subscriber {} at node {node}", self.who);
        log(format!("{who} watches"));
        let watch = self.checker.add_watch(Listener::new(who, Interest::app(APP), None), None);
        self.checker.subscribed(watch, &self.who);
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
                spawn_local(self.clone().acknowledge(revision));
            }
        };
        timeout(any_ms(500..=10_000), follow).await.ok()?
    }

    async fn acknowledge(self: Rc<Self>, revision: u64) {
        sleep(any_ms(0..=any([10, 500]))).await;
        self.checker.acknowledged(&self.who, revision);
        let request = self.request(Method::PUT, format!("/v1/subscribers/{}", self.who));
        drop(self.call(&request.json(json!({"revision": revision}))).await);
    }
}
