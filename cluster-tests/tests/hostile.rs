//! One team cannot hurt another (invariant L6 in ARCHITECTURE.md).
//!
//! The attack uses all cores, so it has a test binary of its own: no other test runs alongside it.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cluster_tests::client::{Client, Credentials};
use cluster_tests::cluster::{Cluster, Plan, READY_WITHIN, TOKEN};
use cluster_tests::wait::until;
use cluster_tests::watch::{Form, Line, Stream};
use cluster_tests::{locks, ports};
use reqwest::Method;
use roster_registry::limits::STATIC_SHARDS_MAX;
use roster_server::runtime::process::raise_file_limit;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpSocket;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

/// The quotas that the hostile team must hit, and how long that may take.
const QUOTAS: [&str; 4] = ["objects", "connections", "watches", "bytes_in_flight"];
const MET_WITHIN: Duration = Duration::from_secs(120);

/// How long slow attackers hold a connection open. This is longer than the other team's TTLs.
const SLOWLY: Duration = Duration::from_secs(20);

/// The hostile team's five tokens, followed by the other team's token.
const WRITER: &str = "rst_writer_hostile";
const UPLOADER: &str = "rst_uploader_hostile";
const READER: &str = "rst_reader_hostile";
const WATCHER: &str = "rst_watcher_hostile";
const POWERLESS: &str = "rst_none_hostile";
const DECENT: &str = "rst_b_decent";

/// The nodes' settings. Each token may use a quarter of each of the last three limits.
const STATE_MIB: u64 = 64;
const CONNECTIONS: u64 = 1_200;
const WATCHERS: u64 = 480;
const IN_FLIGHT_MIB: u64 = 64;

/// The memory bound that docs/operating/security.md gives for these settings. It leaves out what
/// this test does not use: the 832 MiB of caches for lists and idempotency keys, and the per-core
/// memory for large bodies and lists.
const MEMORY_MIB: u64 = 384 + 4 * STATE_MIB + 3 * IN_FLIGHT_MIB + (CONNECTIONS + WATCHERS) / 4;

/// The size of the hostile team's shard set. Unoptimized nodes that share two cores need longer for
/// the largest set than a request may take, and L6 lets writes time out behind that one.
const LARGE_SET_SHARDS: u32 = STATIC_SHARDS_MAX / 10;

/// The most expensive filter: each requirement scans all metadata.
const FILTER: &str = "!a,!b,!c,!d,!e,!f,!g,!h,!i,!j,!k,!l,!m,!n,!o,!p";

/// The start of an HTTP/2 connection, with the header of a frame that is never completed.
const UNFINISHED_FRAME: &[u8] =
    b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0\0\x40\0\0\0\0\0\0\x01";

/// Held during an attack, so that only one attack runs at a time.
static CORES: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

/// The hostile team, which uses the nodes' ports without TLS.
#[derive(Default)]
struct Hostile {
    tasks: JoinSet<()>,
    /// The quotas named in the rejections received so far.
    rejections: Arc<Mutex<BTreeSet<String>>>,
    is_over: AtomicBool,
}

fn request(token: &str, line: &str, length: usize, body: &[u8]) -> Vec<u8> {
    let head = format!(
        "{line} HTTP/1.1\r\nhost: a\r\nauthorization: Bearer {token}\r\ncontent-length: {length}\r\n\r\n"
    );
    [head.as_bytes(), body].concat()
}

fn get(token: &str, path: &str) -> Vec<u8> {
    request(token, &format!("GET {path}"), 0, b"")
}

fn send(line: &str, body: &Value) -> Vec<u8> {
    let body = body.to_string();
    request(WRITER, line, body.len(), body.as_bytes())
}

/// Returns metadata of the maximum size, split into as many entries as possible.
fn metadata(round: u64) -> Value {
    (0..256).map(|key| (format!("{key:x}"), json!(format!("{round:060}")))).collect()
}

impl Hostile {
    /// Starts `count` clients. Each one sends a request, reads the start of the response (all of it
    /// if `reads` is set), and starts over after `pause`.
    fn flood(
        &mut self,
        (count, to): (usize, SocketAddr),
        (pause, reads): (Duration, bool),
        request: impl Fn(u64) -> Vec<u8> + Clone + Send + 'static,
    ) {
        for _ in 0..count {
            let rejections = self.rejections.clone();
            let request = request.clone();
            self.tasks.spawn(async move {
                for round in 0..=u64::MAX {
                    let next = Instant::now() + pause;
                    let request = request(round);
                    let mut stream = None;
                    let exchange = async {
                        let socket = TcpSocket::new_v4()?;
                        socket.set_recv_buffer_size(4096)?;
                        let stream = stream.insert(socket.connect(to).await?);
                        stream.write_all(&request).await?;
                        let mut buffer = vec![0; 4096];
                        let length = stream.read(&mut buffer).await?;
                        let text = String::from_utf8_lossy(&buffer[..length]);
                        let named = text.split("its quota ").skip(1);
                        let named = named.filter_map(|rest| Some(rest.split_once('=')?.0.into()));
                        rejections.lock().expect("not poisoned").extend(named);
                        while reads && stream.read(&mut buffer).await? > 0 {}
                        std::io::Result::Ok(())
                    };
                    drop(timeout(pause.max(READY_WITHIN / 2), exchange).await);
                    tokio::time::sleep_until(next).await;
                }
            });
        }
    }

    /// Ends the attack once it has hit these quotas and then kept up that load for one full round.
    async fn end_at(&self, quotas: &[&str]) {
        until("the hostile team has hit its quotas", MET_WITHIN, async || {
            let met = self.rejections.lock().expect("not poisoned");
            let all = quotas.iter().all(|quota| met.contains(*quota));
            all.then_some(()).ok_or_else(|| format!("it has hit only {met:?} of {quotas:?}"))
        })
        .await;
        sleep(SLOWLY).await;
        self.is_over.store(true, Ordering::Relaxed);
    }

    /// Cycles through the nodes until the attack has ended.
    fn while_it_lasts(&self, nodes: Vec<u64>) -> impl Iterator<Item = u64> {
        nodes.into_iter().cycle().take_while(|_| !self.is_over.load(Ordering::Relaxed))
    }

    fn attack(&mut self, (plain, peer): (SocketAddr, SocketAddr)) {
        let slowly = SLOWLY;
        let again = Duration::from_secs(2);
        let watch = format!("/v1/watch?app=a-hot&filter={FILTER}");
        self.flood((150, plain), (slowly, true), move |_| get(WRITER, &watch));
        // On a slow machine, the background thread quota rejects most filters first. These watches
        // do not use background threads, so they always hit the watch quota.
        self.flood((150, plain), (slowly, true), |_| get(WATCHER, "/v1/watch?app=a-hot"));
        self.flood((1, plain), (again, false), |round| {
            send("PUT /v1/apps/a-hot/instances/one", &json!({"metadata": metadata(round)}))
        });
        self.flood((1, plain), (again, false), move |round| {
            let app = |n| json!({"op": "register", "app": format!("a-{round}-{n}"), "id": "i", "ttl": "1h"});
            send("POST /v1/instances:batch", &json!({"items": Vec::from_iter((0..500).map(app))}))
        });
        for line in ["PUT /v1/apps/a-hot/instances/one/heartbeat", "POST /v1/sessions"] {
            let unfinished = Arc::new(request(POWERLESS, line, 1 << 20, &vec![b' '; 1_000_000]));
            self.flood((25, plain), (slowly, false), move |_| unfinished.to_vec());
        }
        // These use up the token's `bytes_in_flight`, and then its reserve for health changes.
        let line = "PUT /v1/apps/a-hot/instances/two";
        let unfinished = Arc::new(request(UPLOADER, line, 1 << 20, &vec![b' '; 1_000_000]));
        self.flood((40, plain), (slowly, false), move |_| unfinished.to_vec());
        let list = "/v1/health/service/a-big?passing=1";
        self.flood((100, plain), (slowly, false), |_| get(READER, list));
        self.flood((250, plain), (slowly, false), |_| get(READER, "/v1/apps/a-big"));
        let frame = [UNFINISHED_FRAME, &[0; 16_000]].concat();
        self.flood((300, plain), (slowly, false), move |_| frame.clone());
        self.flood((300, peer), (slowly, false), |_| Vec::new());
    }

    /// Sends small requests that cause a lot of work on all nodes.
    fn give_work(&mut self, [first, second, third]: [SocketAddr; 3]) {
        let slowly = (SLOWLY, true);
        let again = (Duration::from_secs(1), false);
        for shards in [1, LARGE_SET_SHARDS] {
            let set = json!({"workers": "a-big", "shards": shards});
            self.flood((10, first), again, move |_| send("PUT /v1/shard-sets/a-set", &set));
        }
        let apps: String = (0..1_000).map(|number| format!("app=a-{number}&")).collect();
        for number in 0..120 {
            let wide = format!("/v1/watch?{apps}subscriber_app=a-{number}");
            self.flood((1, second), slowly, move |_| get(READER, &wide));
        }
        self.flood((20, first), again, |_| get(READER, "/v1/dependencies"));
        for number in 0..1_000 {
            let deaf = format!("/v1/watch?app=a-hot&subscriber={number}");
            self.flood((1, third), slowly, move |_| get(WATCHER, &deaf));
        }
        let drain = "PUT /v1/apps/a-hot/instances/one/health?wait=20s";
        self.flood((300, second), slowly, |_| send(drain, &json!({"status": "draining"})));
    }
}

/// Starts a secured cluster. Also returns each node's plaintext port and the well-behaved client.
async fn start(
    connections: u64,
    watchers: u64,
    in_flight_mib: u64,
) -> (Cluster, Vec<SocketAddr>, Client) {
    raise_file_limit();
    let mut cluster = Plan::new(env!("CARGO_BIN_EXE_roster-under-test"))
        .set("--election-timeout", "2s")
        .set("--request-timeout", "20s")
        .set("--max-state-mib", STATE_MIB)
        .set("--max-connections", connections)
        .set("--max-watchers", watchers)
        .set("--max-in-flight-mib", in_flight_mib)
        .prepare();
    let certs = cluster.create_certificates("certs", &[]);
    let credentials =
        |token: &str| Credentials { ca_file: certs.join("ca.crt"), token: token.into() };
    cluster.use_credentials(credentials(TOKEN));
    let mut plain = Vec::new();
    for id in cluster.ids() {
        let address = ports::free(cluster.api(id).ip(), 1)[0];
        let own = certs.join(id.to_string()).display().to_string();
        cluster.start(id, &["--certs", &own, "--listen-plain", &address.to_string()]);
        plain.push(address);
    }
    cluster.ready().await;
    cluster.create_token(1).await;
    let admin = cluster.client().with_timeout(READY_WITHIN);
    for (name, secret, grants) in [
        ("writer", WRITER, json!(["operate a-*"])),
        ("uploader", UPLOADER, json!(["join a-*"])),
        ("reader", READER, json!(["read a-*"])),
        ("watcher", WATCHER, json!(["read a-*"])),
        ("none", POWERLESS, json!([])),
        ("b", DECENT, json!(["join b-*"])),
    ] {
        let sha256 = hex::encode(Sha256::digest(secret));
        let token = json!({"grants": grants, "sha256": sha256, "quotas": {"objects": 5_000}});
        admin.at(1).put(&format!("/v1/tokens/{name}"), &token).await.expect("created");
    }
    let big =
        json!({"ip": "192.0.2.1", "port": 80, "ttl": "1h", "metadata": {"k": "v".repeat(15_000)}});
    for id in 0..300 {
        admin.at(1).put(&format!("/v1/apps/a-big/instances/{id}"), &big).await.expect("stored");
    }
    admin.at(1).register("a-hot", "one", "1h").await.expect("registered");
    cluster.converged().await;
    let endpoints = cluster.ids().into_iter().map(|id| (id, cluster.api(id))).collect();
    let decent = Client::with(endpoints, Some(credentials(DECENT))).with_timeout(READY_WITHIN);
    (cluster, plain, decent)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_team_works_undisturbed_beside_one_that_tries_to_use_up_everything() {
    let _alone = CORES.lock().await;
    let (cluster, plain, decent) = start(CONNECTIONS, WATCHERS, IN_FLIGHT_MIB).await;
    let registered = decent.at(1).register("b-pay", "a", "15s").await.expect("registered");
    let session = locks::session(&decent.at(1), "b", "15s").await;
    let acquire = decent.at(1).request(Method::POST, "/v1/locks/b-lock/acquire");
    let held = decent.at(1).send(acquire.json(&json!({"session": session}))).await;
    let fencing_token = held.expect("it is free").json()["fencing_token"].as_u64().expect("held");

    let mut hostile = Hostile::default();
    for (id, plain) in cluster.ids().into_iter().zip(plain) {
        hostile.attack((plain, cluster.peer(id)));
    }
    let nodes = || hostile.while_it_lasts(cluster.ids());
    let heartbeats = async {
        for at in nodes().map(|id| decent.at(id)) {
            at.heartbeat("b-pay", "a", registered.incarnation)
                .await
                .expect("the instance is renewed");
            let renew = at.request(Method::PUT, &format!("/v1/sessions/{session}/heartbeat"));
            at.send(renew).await.expect("the session is renewed");
            sleep(Duration::from_secs(1)).await;
        }
    };
    let lists_and_events = async {
        for (round, id) in nodes().enumerate() {
            let client = decent.reconnected();
            let at = client.at(id);
            let id = round.to_string();
            let new = at.register("b-new", &id, "1h").await.expect("registered");
            let query = format!("app=b-new&filter=id&from={}", new.incarnation.0 - 1);
            let mut watch = Stream::open(&at, &query, Form::Lines).await.expect("it begins");
            while !matches!(watch.next().await.expect("a line"), Line::Event(_)) {}
            let list = at.get("/v1/apps/b-new/instances?filter=id").await.expect("listed");
            assert_eq!(list.json()["instances"].as_array().map(Vec::len), Some(round + 1));
            let memory = at.get("/v1/node").await.expect("a status").json()["memory_bytes"].take();
            let mib = memory.as_u64().expect("a number") >> 20;
            assert!(mib <= MEMORY_MIB, "a node takes {mib} MiB");
            sleep(Duration::from_secs(1)).await;
        }
    };
    tokio::join!(hostile.end_at(&QUOTAS), heartbeats, lists_and_events);
    hostile.tasks.shutdown().await;

    let holds = locks::holds(&decent.at(1), "b-lock", fencing_token).await;
    assert!(holds.expect("it is checked"), "the lock was lost");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_team_writes_and_drains_beside_one_whose_small_requests_cause_much_work() {
    let _alone = CORES.lock().await;
    let (cluster, plain, decent) = start(8_000, 8_000, 512).await;
    let registered = decent.at(1).register("b-pay", "a", "15s").await.expect("registered");
    let term = decent.at(1).node().await.expect("a status").term;

    let mut hostile = Hostile::default();
    hostile.give_work(plain.try_into().expect("three nodes"));
    let nodes = || hostile.while_it_lasts(cluster.ids());
    let heartbeats = async {
        for at in nodes().map(|id| decent.at(id)) {
            // In an unoptimized build, a large write takes longer than the timeout of a heartbeat.
            drop(at.heartbeat("b-pay", "a", registered.incarnation).await);
            sleep(Duration::from_secs(1)).await;
        }
    };
    let rollouts = async {
        for (round, at) in nodes().map(|id| decent.at(id)).enumerate() {
            at.register("b-new", &round.to_string(), "1h").await.expect("registered");
            let drain = format!("/v1/apps/b-new/instances/{round}/health?wait=1m");
            let drained = at.put(&drain, &json!({"status": "draining"})).await.expect("a response");
            assert_eq!(drained.json()["drain"]["complete"], true, "{}", drained.json());
            sleep(Duration::from_secs(1)).await;
        }
    };
    tokio::join!(hostile.end_at(&["work_percent"]), heartbeats, rollouts);
    hostile.tasks.shutdown().await;

    assert_eq!(decent.at(1).list("b-pay").await.expect("listed").1.len(), 1);
    assert_eq!(decent.at(1).node().await.expect("a status").term, term, "the leader was lost");
}
