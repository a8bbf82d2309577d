//! The agent's xDS server: its lists, its role in drains (invariant S20), and invalid input.

use std::collections::BTreeSet;
use std::fs;
use std::net::SocketAddr;
use std::ops::{Deref, DerefMut};
use std::time::Duration;

use cluster_tests::client_in_order;
use cluster_tests::cluster::Cluster;
use cluster_tests::xds::{Connection, GO, List, NODE, PYTHON, Stream};
use cluster_tests::{apply, simulated};
use futures::future::{join_all, try_join_all};
use prost::Message;
use roster_agent::xds::messages::{self, ASSIGNMENT, CLUSTER, LISTENER};
use roster_agent::xds::{self, Server};
use roster_agent::{Agent, Settings};
use roster_client::{DrainView, WatchRequest};
use roster_wire::subscriber::{CALLERS_RETURN_WITHIN, LEASE, STALLED_AFTER, SubscriberList};
use serde_json::{Value, json};
use simulator::MAIN_HOST;
use simulator::network::address;
use tokio::time::{Instant, sleep, timeout};

use super::{Host, lasting, node_with_tokens, put_token, settings};
use crate::three_nodes;

/// Longer than any protocol step takes, but shorter than any timeout of a drain or stream.
pub(super) const A_MOMENT: Duration = Duration::from_secs(1);

/// The simulated host for an agent that runs as a separate process.
const AGENT: simulator::Host = 100;

/// An xDS client: one stream on a dedicated connection.
pub(super) struct XdsCaller {
    stream: Stream,
    user_agent: &'static str,
    _connection: Connection,
}

impl Deref for XdsCaller {
    type Target = Stream;

    fn deref(&self) -> &Stream {
        &self.stream
    }
}

impl DerefMut for XdsCaller {
    fn deref_mut(&mut self) -> &mut Stream {
        &mut self.stream
    }
}

impl XdsCaller {
    async fn at(port: SocketAddr) -> Self {
        Self::using("envoy", port).await
    }

    pub async fn using(user_agent: &'static str, port: SocketAddr) -> Self {
        let connection = Connection::to(port).await.expect("a connection");
        let stream = connection.stream().await.expect("a stream").with_user_agent(user_agent);
        Self { stream, user_agent, _connection: connection }
    }

    /// Returns a caller that has subscribed to the assignment for `name`.
    pub async fn of(port: SocketAddr, name: &str) -> Self {
        Self::at(port).await.asking(name)
    }

    fn asking(mut self, name: &str) -> Self {
        self.ask(ASSIGNMENT, &[name]);
        self
    }

    /// Reconnects as a new caller that reports the versions that `self` has accepted.
    pub async fn returned(self, port: SocketAddr) -> Self {
        let mut caller = Self::using(self.user_agent, port).await;
        caller.memory = self.memory.clone();
        caller.asking("pay")
    }

    pub async fn gets(&mut self) -> List {
        timeout(4 * LEASE, self.list()).await.expect("a list comes").expect("a list").1
    }

    /// Acknowledges the next list, and returns the last octet of each of its addresses.
    pub async fn takes(&mut self) -> Vec<u8> {
        let list = self.gets().await;
        self.respond(None);
        list.keys().map(last_number).collect()
    }

    /// Acknowledges lists until one has these last octets in its priorities.
    pub async fn takes_until(&mut self, expected: &[&[u8]]) {
        loop {
            let list = self.gets().await;
            self.respond(None);
            let mut priorities = Vec::<Vec<u8>>::new();
            for (address, (priority, _)) in &list {
                let priority = *priority as usize;
                priorities.resize(priorities.len().max(priority + 1), Vec::new());
                priorities[priority].push(last_number(address));
            }
            assert!(!priorities.is_empty(), "an empty list came before {expected:?}");
            if priorities == expected {
                return;
            }
        }
    }

    /// Returns the names of the localities in which the caller has instances of `pay`.
    fn localities(&self) -> BTreeSet<String> {
        self.memory.localities["pay"].clone()
    }

    pub async fn gets_nothing_for(&mut self, span: Duration) {
        let list = timeout(span, self.list()).await;
        assert!(list.is_err(), "{list:?}");
    }
}

pub(super) fn last_number(address: &SocketAddr) -> u8 {
    address.ip().to_string().rsplit('.').next().and_then(|it| it.parse().ok()).expect("IPv4")
}

impl Host {
    pub(super) fn serve_xds(&self) -> SocketAddr {
        let settings = xds::Settings::of(["cart", "pay", "shop-*"].map(Into::into).into());
        let server = Server::new(&self.agent, settings).expect("a server");
        server.listen(address(MAIN_HOST, 0)).expect("it listens")
    }
}

pub(super) async fn put(cluster: &Cluster, path: &str, body: Value) -> Value {
    let client = cluster.client().with_timeout(Duration::from_secs(60));
    client.at(cluster.ids()[0]).put(&format!("/v1/{path}"), &body).await.expect(path).json()
}

/// Registers the instance with this id at `10.0.0.ID:80`.
pub(super) async fn register(cluster: &Cluster, app: &str, id: u8, mut more: Value) {
    let mut record = json!({"ip": format!("10.0.0.{id}"), "port": 80, "ttl": "1h"});
    record.as_object_mut().expect("a map").append(more.as_object_mut().expect("a map"));
    put(cluster, &format!("apps/{app}/instances/{id}"), record).await;
}

/// Drains an instance, and returns the result and how long the drain took.
pub(super) async fn drain(
    cluster: &Cluster,
    app: &str,
    id: u8,
    wait: Duration,
) -> (DrainView, Duration) {
    let began = Instant::now();
    let path = format!("apps/{app}/instances/{id}/health?wait={}ms", wait.as_millis());
    let drain = put(cluster, &path, json!({"status": "draining"})).await["drain"].take();
    (serde_json::from_value(drain).expect("a drain"), began.elapsed())
}

async fn drain_completes(cluster: &Cluster, app: &str, id: u8) -> Duration {
    let (drain, took) = drain(cluster, app, id, Duration::from_secs(50)).await;
    assert!(drain.complete, "{drain:?}");
    took
}

/// Returns a three-node cluster with three instances each of `pay` and `cart`.
async fn cluster() -> Cluster {
    let cluster = three_nodes().start().await;
    for id in 1..=3 {
        register(&cluster, "pay", id, json!({})).await;
        register(&cluster, "cart", id, json!({})).await;
    }
    sleep(LEASE).await;
    cluster
}

/// Returns an agent connected to node 2, and a caller that has received its list of `pay` and is
/// known to the nodes.
async fn host_and_caller(cluster: &Cluster, settings: Settings) -> (Host, SocketAddr, XdsCaller) {
    let host = Host::with(&cluster.endpoints(1), None, settings, Vec::new());
    let port = host.serve_xds();
    let mut caller = XdsCaller::of(port, "pay").await;
    assert_eq!(caller.takes().await, [1, 2, 3]);
    sleep(2 * A_MOMENT).await;
    (host, port, caller)
}

#[apply(simulated)]
async fn each_stream_is_a_subscriber_and_a_drain_waits_for_the_last_and_a_little_longer() {
    let cluster = cluster().await;
    let (_host, port, mut quick) = host_and_caller(&cluster, settings(1)).await;
    let mut slow = XdsCaller::of(port, "pay").await;
    slow.takes().await;
    sleep(2 * LEASE).await;
    let client = cluster.client();
    let listed: SubscriberList =
        client.at(3).get("/v1/apps/pay/subscribers").await.expect("a list").parse();
    let listed =
        listed.subscribers.iter().map(|it| (it.app.as_deref(), it.protocol.as_str(), it.behind));
    let stream = (Some("shop"), "xds", Some(0));
    assert_eq!(Vec::from_iter(listed), [(None, "watch", Some(0)), stream, stream]);
    let graph = client.at(1).get("/v1/dependencies").await.expect("a graph").json();
    assert_eq!(graph["dependencies"][1], json!({"from": "shop", "to": "pay", "subscribers": 2}));

    let responses = async {
        assert_eq!(quick.takes().await, [2, 3]);
        sleep(Duration::from_millis(3_300)).await;
        assert_eq!(slow.takes().await, [2, 3]);
    };
    let (took, ()) = tokio::join!(drain_completes(&cluster, "pay", 1), responses);
    assert!((3_550..3_750).contains(&took.as_millis()), "{took:?}");

    // This changes no list, so there is nothing to acknowledge.
    register(&cluster, "pay", 4, json!({"health": {"status": "starting"}})).await;
    assert!(drain_completes(&cluster, "pay", 4).await < A_MOMENT);
    quick.gets_nothing_for(LEASE).await;
}

#[apply(simulated)]
async fn a_nack_blocks_only_the_drains_of_its_app_and_is_reported() {
    let cluster = cluster().await;
    let (host, port, mut rejecting) = host_and_caller(&cluster, settings(1)).await;
    let mut other = XdsCaller::of(port, "cart").await;
    other.takes().await;
    let reject = async {
        rejecting.gets().await;
        rejecting.respond(Some("too\nfew"));
    };
    let ((held, _), ()) = tokio::join!(drain(&cluster, "pay", 1, 2 * STALLED_AFTER), reject);
    assert!(!held.complete);
    assert!(
        held.describe().contains(" of app shop at 127.0.1.0 (rejects the list: too few)"),
        "{held:?}"
    );
    assert_eq!(host.metric("xds_nacks_total").await, 1);

    // The agent was not skipped as stalled in the meantime.
    let late = async {
        sleep(2 * A_MOMENT).await;
        other.takes().await
    };
    let (took, _) = tokio::join!(drain_completes(&cluster, "cart", 1), late);
    assert_eq!(took.as_secs(), 2);
    let (took, list) = tokio::join!(drain_completes(&cluster, "pay", 2), rejecting.takes());
    assert!(took < A_MOMENT && list == [3], "{took:?} {list:?}");
}

#[apply(simulated)]
async fn a_stream_that_does_not_respond_is_stalled_and_then_closed() {
    let cluster = cluster().await;
    let (_host, _, mut silent) = host_and_caller(&cluster, settings(1)).await;
    let (drained, took) = drain(&cluster, "pay", 1, 2 * STALLED_AFTER).await;
    assert!(
        drained.complete && (STALLED_AFTER..STALLED_AFTER + 2 * A_MOMENT).contains(&took),
        "{took:?}"
    );
    assert!(drained.describe().ends_with("of app shop at 127.0.1.0 (stalled)"), "{drained:?}");
    assert!(drain_completes(&cluster, "pay", 2).await < A_MOMENT);
    assert_eq!(silent.gets().await.len(), 2);
    assert_eq!(
        silent.list().await,
        Err(r#"4 the assignment "pay" was not acknowledged within 60s"#.into())
    );
}

#[apply(simulated)]
async fn a_caller_that_loses_its_connection_is_awaited_and_one_that_leaves_is_not() {
    let cluster = cluster().await;
    let (_host, port, mut leaving) = host_and_caller(&cluster, settings(1)).await;
    leaving.output.send_reset(h2::Reason::CANCEL);
    assert!(drain_completes(&cluster, "pay", 1).await < A_MOMENT);

    let mut lost = XdsCaller::of(port, "pay").await;
    lost.takes().await;
    sleep(A_MOMENT).await;
    drop(lost);
    let took = drain_completes(&cluster, "pay", 2).await;
    assert!((LEASE..LEASE + 2 * A_MOMENT).contains(&took), "{took:?}");
}

#[apply(simulated)]
async fn after_a_restart_of_the_agent_drains_wait_until_its_callers_are_back() {
    let cluster = cluster().await;
    let (host, port, caller) = host_and_caller(&cluster, lasting(1)).await;
    let mut closed = XdsCaller::of(port, "pay").await;
    closed.takes().await;
    closed.output.send_reset(h2::Reason::CANCEL);
    sleep(A_MOMENT).await;
    host.agent.stop_for_restart().await;
    let restart = async {
        sleep(2 * LEASE).await;
        // The agent connects to another node. A new caller has the same name and, like gRPC for
        // Node.js, reports a version although it has no list.
        let host = Host::with(&cluster.endpoints(2), None, lasting(1), Vec::new());
        let port = host.serve_xds();
        let mut new = closed.returned(port).await;
        new.takes().await;
        sleep(2 * LEASE).await;
        let mut back = caller.returned(port).await;
        assert_eq!(back.takes().await, [2, 3]);
        (host, new, back)
    };
    let (took, _running) = tokio::join!(drain_completes(&cluster, "pay", 1), restart);
    assert_eq!(took.as_secs(), 4 * LEASE.as_secs());
}

#[apply(simulated)]
async fn a_caller_is_recognized_although_an_agent_in_between_had_no_list_for_it() {
    let cluster = cluster().await;
    let (host, _, caller) = host_and_caller(&cluster, lasting(1)).await;
    host.agent.stop_for_restart().await;
    let lonely = Host::with("127.0.0.1:9", None, lasting(1), Vec::new());
    let mut caller = caller.returned(lonely.serve_xds()).await;
    caller.gets_nothing_for(A_MOMENT).await;
    lonely.agent.stop_for_restart().await;
    let host = Host::with(&cluster.endpoints(1), None, lasting(1), Vec::new());
    let mut caller = caller.returned(host.serve_xds()).await;
    caller.takes().await;
    let (took, _) = tokio::join!(drain_completes(&cluster, "pay", 1), caller.takes());
    assert!(took < A_MOMENT, "{took:?}");
}

#[apply(simulated)]
async fn an_agent_that_restarts_again_and_again_gives_up_a_dead_caller() {
    let cluster = cluster().await;
    let (mut host, ..) = host_and_caller(&cluster, lasting(1)).await;
    let restarts = async {
        for _ in 0..4 {
            host.agent.stop_for_restart().await;
            host = Host::with(&cluster.endpoints(1), None, lasting(1), Vec::new());
            sleep(CALLERS_RETURN_WITHIN * 2 / 5).await;
        }
    };
    let (took, ()) = tokio::join!(drain_completes(&cluster, "pay", 1), restarts);
    assert!((CALLERS_RETURN_WITHIN..CALLERS_RETURN_WITHIN + LEASE).contains(&took), "{took:?}");
}

#[apply(simulated)]
async fn callers_are_still_awaited_if_the_next_agent_exits_before_it_has_reported_them() {
    let cluster = cluster().await;
    let (host, _, _caller) = host_and_caller(&cluster, settings(1)).await;
    host.agent.stop_for_restart().await;
    sleep(A_MOMENT).await;
    let listed: SubscriberList =
        cluster.client().at(2).get("/v1/apps/pay/subscribers").await.expect("a list").parse();
    let apps = vec!["pay".into()];
    let subscriber = listed.subscribers[0].id.clone();
    let next = client_in_order(&cluster.endpoints(1));
    let request = WatchRequest { apps, subscriber, ..WatchRequest::default() };
    next.watch(request).next().await.expect("an event");
    assert!(drain_completes(&cluster, "pay", 1).await > CALLERS_RETURN_WITHIN - A_MOMENT);
}

#[apply(simulated)]
async fn a_duplicate_with_a_copy_of_the_data_directory_does_not_ack_for_the_original_callers() {
    let cluster = cluster().await;
    let (_host, _, _slow) = host_and_caller(&cluster, lasting(1)).await;
    let [original, copy] = [1, 2].map(|number| lasting(number).data_dir.expect("a directory"));
    fs::create_dir(&copy).expect("it is new");
    for file in ["callers.msgpack", "cache.msgpack"] {
        fs::copy(original.join(file), copy.join(file)).expect(file);
    }
    let (_duplicate, _, mut quick) =
        host_and_caller(&cluster, Settings { data_dir: Some(copy), ..settings(1) }).await;
    sleep(CALLERS_RETURN_WITHIN).await;
    let response = async {
        sleep(A_MOMENT).await;
        quick.takes().await
    };
    let ((held, _), _) = tokio::join!(drain(&cluster, "pay", 1, LEASE), response);
    assert!(!held.complete, "{held:?}");
}

#[apply(simulated)]
async fn without_its_agent_a_caller_is_awaited_for_30_seconds_and_only_for_its_app() {
    let cluster = cluster().await;
    let (host, _, _caller) = host_and_caller(&cluster, settings(1)).await;
    host.resolve("cart").await;
    sleep(2 * LEASE).await;
    host.agent.stop().await;
    let (pay, cart) =
        tokio::join!(drain_completes(&cluster, "pay", 1), drain_completes(&cluster, "cart", 1));
    assert_eq!(
        [pay, cart].map(|it| it.as_secs()),
        [CALLERS_RETURN_WITHIN, LEASE].map(|it| it.as_secs())
    );
}

#[apply(simulated)]
async fn the_nodes_learn_of_a_first_caller_immediately_and_skip_an_agent_that_hangs_with_it() {
    let cluster = cluster().await;
    let endpoints = cluster.endpoints(1);
    let port = address(AGENT, 8502);
    let agent = simulator::spawn(AGENT, "agent", move || {
        let client = client_in_order(&endpoints);
        async move {
            let agent = Agent::start(client, settings(1), Vec::new()).expect("it starts");
            roster_agent::dns::Zone::new(
                &agent,
                roster_agent::dns::Settings::of(vec!["pay".into()]),
            )
            .expect("a zone");
            Server::new(&agent, xds::Settings::of(vec!["pay".into()]))
                .expect("a server")
                .listen(port)
                .expect("it listens");
            std::future::pending().await
        }
    });
    sleep(LEASE + Duration::from_millis(300)).await;
    let mut caller = XdsCaller::of(port, "pay").await;
    caller.takes().await;
    sleep(Duration::from_millis(200)).await;
    let listed = cluster.client().at(1).get("/v1/apps/pay/subscribers").await.expect("a list");
    assert!(listed.text.contains("xds"), "{}", listed.text);

    assert!(!drain(&cluster, "pay", 1, A_MOMENT).await.0.complete);
    agent.pause();
    assert!(drain_completes(&cluster, "pay", 2).await < STALLED_AFTER + A_MOMENT);
}

#[apply(simulated)]
async fn streams_that_lag_on_other_names_hold_no_drain_however_many_they_are() {
    let cluster = cluster().await;
    let (_host, port, mut honest) = host_and_caller(&cluster, settings(1)).await;
    let connection = Connection::to(port).await.expect("a connection");
    let mut silent = Vec::new();
    register(&cluster, "aaaaaaaaaaaa", 1, json!({})).await;
    for number in 0..4 {
        // The names are either case variants of that app, or match no app at all.
        let letters = if number < 2 { ["a", "A"] } else { ["b", "c"] };
        let name = |bits| format!("{bits:012b}").replace('0', letters[0]).replace('1', letters[1]);
        let names = Vec::from_iter((1..=600).map(|it| name(number * 600 + it)));
        silent.push(connection.stream().await.expect("a stream"));
        silent[number].ask(ASSIGNMENT, &Vec::from_iter(names.iter().map(String::as_str)));
    }
    sleep(LEASE).await;
    let (took, _) = tokio::join!(drain_completes(&cluster, "pay", 1), honest.takes());
    assert!(took < A_MOMENT, "{took:?}");
}

#[apply(simulated)]
async fn an_agent_without_nodes_takes_no_list_from_a_caller() {
    let mut cluster = cluster().await;
    let (host, _, caller) = host_and_caller(&cluster, lasting(1)).await;
    host.agent.stop_for_restart().await;
    cluster.kill_all();
    let start = |settings| Host::with(&cluster.endpoints(1), None, settings, Vec::new());
    let again = start(lasting(1));
    let empty = start(settings(2));
    let port = again.serve_xds();
    let other = empty.serve_xds();
    assert_eq!(XdsCaller::of(port, "pay").await.takes().await, [1, 2, 3]);
    // The list in the data directory may be older than the caller's.
    let mut callers = [caller.returned(port).await, XdsCaller::of(other, "pay").await];
    join_all(callers.iter_mut().map(|it| it.gets_nothing_for(4 * LEASE))).await;
    cluster.start_all();
    assert_eq!(join_all(callers.iter_mut().map(XdsCaller::takes)).await, [[1, 2, 3]; 2]);
}

#[apply(simulated)]
async fn when_the_token_loses_an_app_its_callers_keep_their_lists_and_new_ones_get_none() {
    let cluster = node_with_tokens().await;
    register(&cluster, "pay", 1, json!({})).await;
    let token = put_token(&cluster, json!({"grants": ["read pay"]})).await;
    let host = Host::with(&format!("http://{}", cluster.api(1)), token, settings(1), Vec::new());
    let port = host.serve_xds();
    let mut caller = XdsCaller::of(port, "pay").await;
    assert_eq!(caller.takes().await, [1]);
    put_token(&cluster, json!({"grants": ["read cart"]})).await;
    caller.gets_nothing_for(LEASE).await;
    assert!(XdsCaller::of(port, "pay").await.takes().await.is_empty());
}

#[apply(simulated)]
async fn weights_rise_during_the_warm_up_and_what_xds_cannot_carry_is_left_out() {
    let cluster = three_nodes().start().await;
    put(&cluster, "apps/pay", json!({"warm_up": "100s"})).await;
    for (id, more) in [
        (1, json!({"weight": 3})),
        (2, json!({"ip": "::ffff:10.0.0.1", "weight": 4})),
        (3, json!({"ip": "pay.example"})),
        (4, json!({"port": 0})),
        (5, json!({"health": {"status": "starting"}, "weight": 2})),
    ] {
        register(&cluster, "pay", id, more).await;
    }
    sleep(Duration::from_secs(100)).await;
    let host = Host::start(&cluster, 1).await;
    let mut caller = XdsCaller::of(host.serve_xds(), "pay").await;
    let mut weights = async || {
        let list = caller.gets().await;
        caller.respond(None);
        Vec::from_iter(list.values().map(|(_, weight)| *weight))
    };
    assert_eq!(weights().await, [70]);
    assert_eq!(host.metric("xds_instances_omitted").await, 2);
    put(&cluster, "apps/pay/instances/5/health", json!({"status": "healthy"})).await;
    let began = Instant::now();
    assert_eq!(weights().await, [70, 2]);
    sleep(LEASE).await;
    for tenths in 2..=10 {
        assert_eq!(weights().await, [70, 2 * tenths]);
    }
    assert!((100..=101).contains(&began.elapsed().as_secs()));
}

#[apply(simulated)]
async fn python_gets_few_localities_and_a_change_renames_only_one() {
    let cluster = three_nodes().nodes(1).start().await;
    for id in 1..=200 {
        register(&cluster, "pay", id, json!({})).await;
    }
    let host = Host::start(&cluster, 1).await;
    let mut caller = XdsCaller::using(PYTHON, host.serve_xds()).await.asking("pay");
    assert_eq!(caller.takes().await.len(), 200);
    let mut seen = caller.localities();
    assert!(seen.len() <= 32, "{seen:?}");

    // The group has its first members again, but must not get its first name.
    for (status, count) in [("unhealthy", 199), ("healthy", 200)] {
        put(&cluster, "apps/pay/instances/7/health", json!({"status": status})).await;
        assert_eq!(caller.takes().await.len(), count);
        assert_eq!(caller.localities().difference(&seen).count(), 1);
        seen.extend(caller.localities());
    }
}

#[apply(simulated)]
async fn an_agent_without_any_stored_state_retires_the_localities_of_its_predecessor() {
    let cluster = cluster().await;
    register(&cluster, "pay", 4, json!({"weight": 5})).await;
    let host = Host::start(&cluster, 1).await;
    let port = host.serve_xds();
    let mut callers = Vec::new();
    for user_agent in [PYTHON, NODE] {
        let mut caller = XdsCaller::using(user_agent, port).await.asking("pay");
        assert_eq!(caller.takes().await, [1, 2, 3, 4]);
        callers.push(caller);
    }
    host.agent.stop().await;
    put(&cluster, "apps/pay/instances/4/health", json!({"status": "unhealthy"})).await;

    let host = Host::start(&cluster, 2).await;
    let port = host.serve_xds();
    for caller in callers {
        let before = caller.localities();
        let mut caller = caller.returned(port).await;
        // This also checks that the locality that has gone is retired.
        assert_eq!(caller.takes().await, [1, 2, 3]);
        assert!(caller.localities().is_subset(&before), "the others would be reconnected");
    }
}

#[apply(simulated)]
async fn an_instance_that_restarts_without_leaving_the_list_gets_a_new_locality() {
    let cluster = cluster().await;
    let host = Host::start(&cluster, 1).await;
    let port = host.serve_xds();
    for user_agent in [PYTHON, GO] {
        let mut caller = XdsCaller::using(user_agent, port).await.asking("pay");
        caller.takes().await;
        let before = caller.localities();
        let record = json!({"ip": "10.0.0.2", "port": 80, "ttl": "1h"});
        put(&cluster, "apps/pay/instances/2?takeover=true", record).await;
        assert_eq!(caller.takes().await, [1, 2, 3]);
        assert_eq!(caller.localities().difference(&before).count(), 1, "{user_agent}");
    }
}

#[apply(simulated)]
async fn a_target_can_be_a_dns_name_and_have_a_port() {
    let cluster = three_nodes().start().await;
    register(&cluster, "pay", 1, json!({"tags": ["V1.2"]})).await;
    register(&cluster, "pay", 2, json!({"metadata": {"gRPC_port": "9090"}})).await;
    register(&cluster, "pay", 3, json!({"port": 0})).await;
    register(&cluster, "CART", 4, json!({})).await;
    let host = Host::start(&cluster, 1).await;
    let port = host.serve_xds();
    for (user_agent, name, expected) in [
        (GO, "pay", "1:80 2:9090"),
        ("envoy", "pay", "1:80 2:80"),
        (GO, "pay:8080", "1:80 2:9090 3:8080"),
        (GO, "pay.dc1:8080", "1:80 2:9090 3:8080"),
        (GO, "pay.service.roster", "1:80 2:9090"),
        (GO, "Pay.service.dc1.roster.:8080", "1:80 2:9090 3:8080"),
        (GO, "pay.query.roster", "1:80 2:9090"),
        (GO, "v1.2.pay.service.roster", "1:80"),
        (GO, "_pay._tcp.service.roster", "1:80 2:9090"),
        (GO, "v3.pay.service.roster", ""),
        (GO, "pay.service.dc9.roster", ""),
        (GO, "pay.service.consul", ""),
        (GO, "cart", ""),
        (GO, "cart.service.roster", "4:80"),
    ] {
        let list = XdsCaller::using(user_agent, port).await.asking(name).gets().await;
        let found = list.keys().map(|it| format!("{}:{}", last_number(it), it.port()));
        assert_eq!(Vec::from_iter(found).join(" "), expected, "{name}");
    }
}

#[apply(simulated)]
async fn a_drain_waits_for_a_caller_that_spells_the_app_as_dns_does() {
    let cluster = cluster().await;
    register(&cluster, "MAIL", 1, json!({})).await;
    let host = Host::start(&cluster, 1).await;
    let mut caller = XdsCaller::of(host.serve_xds(), "mail.service.roster").await;
    assert_eq!(caller.takes().await, [1]);
    sleep(2 * A_MOMENT).await;
    assert!(!drain(&cluster, "MAIL", 1, LEASE).await.0.complete);
    assert!(caller.takes().await.is_empty());
    drain_completes(&cluster, "MAIL", 1).await;
}

#[apply(simulated)]
async fn other_hosts_see_only_the_exposed_apps_and_grpc_is_told_why() {
    let cluster = cluster().await;
    for app in ["shop-web", "SHOP-db", "pay.secret"] {
        register(&cluster, app, 9, json!({})).await;
    }
    let host = Host::start(&cluster, 1).await;
    let settings = xds::Settings::of(["pay", "shop-*"].map(Into::into).into());
    let server = Server::new(&host.agent, settings).expect("a server");
    // In the simulation, the last octet of an address names its host.
    let port = server.listen(([192, 0, 2, MAIN_HOST as u8], 0).into()).expect("it listens");
    for (name, expected) in [
        ("pay.dc1:80", &[1, 2, 3][..]),
        ("shop-web.service.roster", &[9]),
        ("shop-db.service.roster", &[]),
        ("pay.secret", &[]),
        ("cart.service.roster", &[]),
    ] {
        assert_eq!(XdsCaller::of(port, name).await.takes().await, expected, "{name}");
    }

    let mut caller = XdsCaller::using(GO, port).await.asking("cart");
    let assignment = &caller.response().await.expect("a response").resources[0];
    assert!(String::from_utf8_lossy(&assignment.value).contains("give the agent --xds-app cart"));
}

#[apply(simulated)]
async fn envoy_gets_the_named_clusters_and_each_other_name_an_empty_list() {
    let cluster = cluster().await;
    let host = Host::start(&cluster, 1).await;
    let mut caller = XdsCaller::at(host.serve_xds()).await;
    let mut names = async |kind, requested: &[&str]| {
        caller.ask(kind, requested);
        let resources = &caller.response().await.expect("a response").resources;
        // Each resource begins with its name.
        Vec::from_iter(resources.iter().map(|it| {
            messages::Node::decode(&it.value[..2 + usize::from(it.value[1])]).expect("a name").id
        }))
    };
    assert_eq!(names(CLUSTER, &[]).await, ["cart", "pay"]);
    assert_eq!(names(CLUSTER, &["new"]).await, ["new"]);
    assert!(names(CLUSTER, &[]).await.is_empty());
    assert!(names(LISTENER, &[]).await.is_empty());
    assert!(
        names("type.googleapis.com/envoy.config.route.v3.RouteConfiguration", &["pay"])
            .await
            .is_empty()
    );

    let long = "x".repeat(2_000);
    caller.ask(ASSIGNMENT, &["", "PAY", "new", "pay.dc9", &long]);
    // A proxy gets its first lists together.
    let mut lists = 0;
    while lists < 5 {
        for resource in &caller.response().await.expect("a response").resources {
            let list =
                messages::ClusterLoadAssignment::decode(&resource.value[..]).expect("a list");
            let mut endpoints = list.endpoints.iter().flat_map(|it| &it.lb_endpoints);
            // Port 1 is that of placeholders.
            assert!(endpoints.all(|it| it.endpoint.address.socket_address.port_value == 1));
            lists += 1;
        }
        caller.respond(None);
    }
    let began = Instant::now();
    register(&cluster, "new", 7, json!({})).await;
    assert_eq!(caller.takes().await, [7]);
    assert!(began.elapsed() < 2 * A_MOMENT);
}

#[apply(simulated)]
async fn lost_and_rejected_streams_leave_room_for_other_subscriptions() {
    let cluster = cluster().await;
    let (_host, port, _first) = host_and_caller(&cluster, settings(1)).await;
    let names = Vec::from_iter((0..500).map(|number| format!("app-{number}")));
    let names = Vec::from_iter(names.iter().map(String::as_str));
    let subscribe = async |count: usize| {
        let mut caller = XdsCaller::at(port).await;
        caller.ask(ASSIGNMENT, &names[..count]);
        caller.response().await?;
        Ok::<_, String>(caller)
    };
    // With the first caller, 499 of the 20,000 subscriptions are left.
    let fill = async || try_join_all([500; 39].map(&subscribe)).await;

    drop(fill().await.expect("there is room"));
    sleep(A_MOMENT).await;
    let _restarted = fill().await.expect("the lost streams do not count");

    let rejection = subscribe(500).await.err().expect("that is one too many");
    assert!(rejection.contains("at most 20000 subscriptions"), "{rejection}");
    subscribe(499).await.expect("the rejected stream has none");
}

#[apply(simulated)]
async fn bad_input_gets_a_status_and_a_flood_ends_no_other_stream() {
    let cluster = cluster().await;
    let (_host, port, mut honest) = host_and_caller(&cluster, settings(1)).await;
    let connection = Connection::to(port).await.expect("a connection");
    let status = async |mut stream: Stream| stream.response().await.expect_err("a status");
    let delta = connection
        .call("/envoy.service.discovery.v3.AggregatedDiscoveryService/DeltaAggregatedResources");
    assert!(
        status(delta.await.expect("a stream"))
            .await
            .starts_with("12 Roster's agent serves only /envoy.")
    );
    for (bytes, expected) in [
        (&[0, 0, 0, 0, 1, 0xff][..], "3 not a DiscoveryRequest"),
        (&[1, 0, 0, 0, 0], "12 requests must not be compressed"),
        (&[0, 1, 0, 0, 0], "8 Roster's agent serves at most 524288 bytes"),
        (&[], "4 no request within 10s"),
    ] {
        let mut stream = connection.stream().await.expect("a stream");
        stream.output.send_data(bytes.to_vec().into(), false).expect("it is sent");
        let found = status(stream).await;
        assert!(found.starts_with(expected), "{found}");
    }

    let mut unread = XdsCaller::at(port).await;
    let names = Vec::from_iter((0..1_000).map(|it| it.to_string()));
    unread.ask(LISTENER, &Vec::from_iter(names.iter().map(String::as_str)));
    sleep(2 * STALLED_AFTER).await;
    assert!(unread.output.send_data(Default::default(), false).is_err(), "it was not reset");

    let mut flood = join_all((0..1_100).map(|_| connection.stream())).await;
    let last = flood.pop().expect("a stream").expect("a stream");
    assert!(status(last).await.starts_with("8 Roster's agent serves at most "));
    let (took, list) = tokio::join!(drain_completes(&cluster, "pay", 1), honest.takes());
    assert!(took < A_MOMENT && list == [2, 3], "{took:?} {list:?}");
}
