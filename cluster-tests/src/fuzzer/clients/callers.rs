//! Callers that choose instances from the Rust client's cache, and the servers that they call, which
//! drain and stop (S20, L7). No fault hits them, only the nodes.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::rc::Rc;

use futures::future::join_all;
use reqwest::Method;
use roster_client::{Client, Options, Token};
use serde_json::json;
use simulator::{log, now};
use tokio::task::spawn_local;
use tokio::time::sleep;

use super::{Job, Program};
use crate::client::instance;
use crate::fuzzer::any_ms;
use crate::fuzzer::checker::{ASKED_EVERY, RESPONSES_WITHIN};
use crate::fuzzer::setup::{self, CALLED, token_text};
use crate::simulation::addresses;

impl Program {
    /// Runs a caller at each node for ever, and finds out which nodes work for them.
    pub(super) async fn call_servers(self: &Rc<Self>) -> Option<()> {
        let nodes = self.shared.nodes.lock().clone();
        let callers = join_all(nodes.iter().map(|first| self.keep_calling(*first, nodes.clone())));
        let survey = async {
            let mut surveyed = BTreeSet::new();
            loop {
                for node in self.shared.nodes.lock().iter().filter(|it| surveyed.insert(**it)) {
                    spawn_local(self.clone().survey(*node));
                }
                sleep(ASKED_EVERY).await;
            }
        };
        tokio::select! {
            _ = callers => None,
            never = survey => never,
        }
    }

    async fn survey(self: Rc<Self>, node: u64) {
        let client = self.plain_client(self.token(setup::PLAIN)).with_timeout(RESPONSES_WITHIN);
        loop {
            let sent = now();
            let response = client.at(node).get(&instance("none", "it")).await;
            self.checker.surveyed(node, sent, response.is_err_and(|it| it.status() == Some(404)));
            sleep(ASKED_EVERY).await;
        }
    }

    /// The client has the default settings.
    async fn keep_calling(&self, first: u64, mut nodes: Vec<u64>) {
        fastrand::shuffle(&mut nodes);
        nodes.sort_by_key(|node| *node != first);
        let urls = Vec::from_iter(nodes.iter().map(|id| format!("http://{}", addresses(*id)[0])));
        let token = self.token(setup::PLAIN).map(|name| Token::Text(token_text(name)));
        let client = Client::with(&urls.join(","), Options { token, ..Options::default() });
        let client = client.expect("a client");
        let who = format!("the caller of nodes {nodes:?}");
        let cache = loop {
            match client.follow_instances(CALLED).await {
                Ok(cache) => break cache,
                Err(_) => sleep(ASKED_EVERY).await,
            }
        };
        let probe = &self.shared.probe;
        loop {
            let chosen = cache.choose();
            sleep(any_ms(1..=200)).await;
            if probe.starves_clients() {
                continue;
            }
            // Nodes with no room for absent subscribers forget one that moves.
            if let Some(chosen) = chosen.filter(|_| !probe.has_shrunk("ABSENT_BYTES_MAX")) {
                self.checker.called(&who, &chosen.id, chosen.incarnation.0);
            }
            let ids = cache.instances().into_iter().map(|it| it.id.to_string());
            self.checker.chooses_from(&who, &ids.collect(), &nodes);
            self.progressed(Job::Call);
        }
    }

    /// Serves for a while, drains and stops. Succeeds if the drain is complete.
    pub(super) async fn serve(&self) -> Option<()> {
        // A caller of xDS knows it only by its address.
        let ip = Ipv4Addr::from_bits(0x7f00_0000 + fastrand::u32(..1 << 24));
        let id = format!("{:08x}", ip.to_bits());
        let path = instance(CALLED, &id);
        let record = json!({"ttl": "15s", "ip": ip, "port": 80});
        let register = self.request(Method::PUT, &path).json(record);
        let incarnation = self.call_in_order(&register).await.ok()?.json()["incarnation"].as_u64();
        sleep(any_ms(0..=2_000)).await;
        let drain = self.request(Method::PUT, format!("{path}/health?wait=7s")).patient();
        let response = self.call_in_order(&drain.json(json!({"status": "draining"}))).await;
        let drain = response.map(|it| it.json()["drain"].take()).unwrap_or_default();
        log(format!("the drain of {path}: {drain}"));
        if drain["complete"] == true {
            self.checker.stops(&id, incarnation.expect("an incarnation"));
        }
        drop(self.call_in_order(&self.request(Method::DELETE, path)).await);
        self.has_drained(&drain)
    }
}
