//! Simulates application servers and the clients that call them. The clients pick a server from the
//! Rust client library's instance cache. The servers repeatedly drain (go out of service) and stop,
//! which tests invariants S20 and L7. Faults affect only the Roster nodes, not these clients and
//! servers.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::rc::Rc;

use futures::future::join_all;
use reqwest::Method;
use roster_client::{Client, Options, Token};
use roster_wire::subscriber::LEASE;
use serde_json::json;
use simulator::{log, now};
use tokio::task::spawn_local;
use tokio::time::sleep;

use super::{FuzzClient, Job};
use crate::client::instance;
use crate::fuzzer::any_ms;
use crate::fuzzer::checker::{QUERY_INTERVAL, QUERY_TIMEOUT, SERVER_TTL};
use crate::fuzzer::setup::{self, CALLED, token_secret};
use crate::simulation::addresses;

impl FuzzClient {
    /// Starts one simulated client per node, and monitors which nodes are available to these
    /// clients. Each client repeatedly picks a server from its cached instance list. Never returns.
    pub(super) async fn call_servers(self: &Rc<Self>) -> Option<()> {
        let nodes = self.shared.nodes.lock().clone();
        let callers = join_all(nodes.iter().map(|first| self.keep_calling(*first, nodes.clone())));
        let survey = async {
            let mut surveyed = BTreeSet::new();
            loop {
                for node in self.shared.nodes.lock().iter().filter(|it| surveyed.insert(**it)) {
                    spawn_local(self.clone().survey(*node));
                }
                sleep(QUERY_INTERVAL).await;
            }
        };
        tokio::select! {
            _ = callers => None,
            never = survey => never,
        }
    }

    async fn survey(self: Rc<Self>, node: u64) {
        let client = self.plain_client(self.token(setup::PLAIN)).with_timeout(QUERY_TIMEOUT);
        loop {
            let sent = now();
            let response = client.at(node).get(&instance("none", "it")).await;
            self.checker.surveyed(node, sent, response.is_err_and(|it| it.status() == Some(404)));
            sleep(QUERY_INTERVAL).await;
        }
    }

    /// Repeatedly simulates a call to a server picked from a cached instance list. Checks that the
    /// server did not stop before the call finished, and that the list is recent enough. Uses a
    /// client with default settings, which starts by connecting to the node whose id is `first`.
    async fn keep_calling(&self, first: u64, mut nodes: Vec<u64>) {
        fastrand::shuffle(&mut nodes);
        nodes.sort_by_key(|node| *node != first);
        let urls = Vec::from_iter(nodes.iter().map(|id| format!("http://{}", addresses(*id)[0])));
        let token = self.token(setup::PLAIN).map(|name| Token::Text(token_secret(name)));
        let client = Client::with(&urls.join(","), Options { token, ..Options::default() });
        let client = client.expect("a client");
        let who = format!("the caller of nodes {nodes:?}");
        let cache = loop {
            match client.watch_instances(CALLED).await {
                Ok(cache) => break cache,
                Err(_) => sleep(QUERY_INTERVAL).await,
            }
        };
        let probe = &self.shared.probe;
        let mut confirmed_at = cache.confirmed_at();
        let mut gaps = Vec::new();
        loop {
            let chosen = cache.choose();
            sleep(any_ms(1..=200)).await;
            let unconfirmed_for = confirmed_at.elapsed();
            if unconfirmed_for > LEASE {
                gaps.push(now().saturating_sub(unconfirmed_for)..now());
            }
            confirmed_at = cache.confirmed_at();
            if probe.starves_clients() {
                continue;
            }
            if let Some(chosen) = chosen {
                self.checker.called(&who, &chosen.id, chosen.incarnation.0);
            }
            let ids = cache.instances().into_iter().map(|it| it.id.to_string());
            let compacts_early = probe.has_shrunk("watch_cache_size");
            self.checker.chooses_from(&who, &ids.collect(), &nodes, &gaps, compacts_early);
            self.progressed(Job::Call);
        }
    }

    /// Registers an instance and waits for a while. Then drains the instance (takes it out of
    /// service) and deregisters it. Succeeds if the drain completes.
    pub(super) async fn serve(&self) -> Option<()> {
        // Derive the id from the address, because xDS callers see only the address.
        let ip = Ipv4Addr::from_bits(0x7f00_0000 + fastrand::u32(..1 << 24));
        let id = format!("{:08x}", ip.to_bits());
        let path = instance(CALLED, &id);
        let record = json!({"ttl": format!("{}s", SERVER_TTL.as_secs()), "ip": ip, "port": 80});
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
