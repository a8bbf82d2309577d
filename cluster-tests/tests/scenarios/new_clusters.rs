//! A new cluster at the addresses of an earlier one, whose disks were emptied, while the clients
//! still run. Revisions, ids and fencing tokens that clients have from the earlier cluster must not
//! be valid in the new one.

use std::process::Stdio;
use std::time::Duration;

use cluster_tests::client::{Client, NodeClient, instance};
use cluster_tests::client_in_order;
use cluster_tests::cluster::Cluster;
use cluster_tests::locks::session_number;
use cluster_tests::watch::{Form, Stream};
use cluster_tests::{apply, simulated};
use reqwest::Method;
use roster_client::{
    Incarnation, Item, LockSettings, Registration, Revision, SessionSettings, Status, Watch,
    WatchRequest,
};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;
use tokio::time::timeout;

use crate::three_nodes;

/// Number of writes before the cluster is wiped. Large enough that the new cluster's log stays
/// shorter than the old one.
const EARLIER_WRITES: usize = 100;

/// How long a client may take to notice the new cluster.
const RECOVERS_WITHIN: Duration = Duration::from_secs(30);

const TTL: Duration = Duration::from_secs(3);

/// Empties the disks of all nodes and starts them again.
async fn wipe_and_restart(cluster: &mut Cluster) {
    cluster.kill_all();
    for id in cluster.ids() {
        cluster.wipe(id);
    }
    cluster.start_all();
    cluster.ready().await;
}

async fn register_many(client: &Client) {
    for i in 0..EARLIER_WRITES {
        client.at(1).register("pay", &format!("i{i}"), "1m").await.expect("registered");
    }
}

/// Numbers that a client gets from a cluster and may use later.
#[derive(Debug)]
struct Numbers {
    session: u64,
    incarnation: u64,
    epoch: u64,
    fencing_token: u64,
    revision: u64,
}

impl Numbers {
    async fn of(at: &NodeClient<'_>) -> Self {
        let session = at.post_once("/v1/sessions", "open", &json!({"ttl": "1m"})).await;
        let session =
            session.expect("opened").json()["session"].as_str().expect("an id").to_owned();
        let incarnation = at.register("pay", "a", "1m").await.expect("registered").incarnation.0;
        let ring = at.put("/v1/apps/pay/ring", &json!({})).await.expect("switched on");
        let lock = json!({"session": session});
        let lock = at.send(at.request(Method::POST, "/v1/locks/db/acquire").json(&lock)).await;
        let lock = lock.expect("acquired");
        let number = |value: &Value| value.as_u64().expect("a number");
        Self {
            session: session_number(&session).parse().expect("a number"),
            incarnation,
            epoch: number(&ring.json()["epoch"]),
            fencing_token: number(&lock.json()["fencing_token"]),
            revision: lock.revision,
        }
    }

    fn all(&self) -> [u64; 5] {
        let Self { session, incarnation, epoch, fencing_token, revision } = *self;
        [session, incarnation, epoch, fencing_token, revision]
    }
}

#[apply(simulated)]
async fn numbers_of_an_earlier_cluster_are_lower_and_mean_nothing_in_the_new_one() {
    let mut cluster = three_nodes().start().await;
    let client = cluster.client();
    register_many(&client).await;
    let old = Numbers::of(&client.at(1)).await;
    let page = client.at(1).get("/v1/instances?limit=1").await.expect("listed");
    let cursor = page.json()["next_cursor"].as_str().expect("more pages").to_owned();

    wipe_and_restart(&mut cluster).await;
    // This reuses the idempotency key from the earlier cluster, and must nevertheless open a new
    // session.
    let new = Numbers::of(&client.at(2)).await;
    assert!(new.all().iter().min() > old.all().iter().max(), "{old:?} and then {new:?}");
    assert!(new.all().iter().all(|number| *number < 1 << 53), "not exact in JavaScript: {new:?}");

    let Numbers { session, incarnation, fencing_token, revision, .. } = old;
    let put = Method::PUT;
    let post = Method::POST;
    let get = Method::GET;
    let empty = Value::Null;
    let heartbeat = format!("{}/heartbeat?incarnation={incarnation}", instance("pay", "a"));
    let token = json!({"fencing_token": fencing_token});
    for node in cluster.ids() {
        let at = client.at(node);
        for (method, path, body, rejection) in [
            (&put, format!("/v1/sessions/{session}/heartbeat"), &empty, "404 unknown-session"),
            (&put, heartbeat.clone(), &empty, "409 stale-incarnation"),
            (&post, "/v1/locks/db/release".into(), &token, "409 stale-fencing-token"),
            (&get, format!("/v1/changes?index={revision}&wait=10m"), &empty, "410 compacted"),
            (&get, format!("/v1/instances?limit=1&cursor={cursor}"), &empty, "410 compacted"),
        ] {
            let request = at.request(method.clone(), &path);
            let request = if body.is_null() { request } else { request.json(body) };
            let rejected = at.send(request).await.expect_err(&path);
            let status = rejected.status().expect("a response");
            assert_eq!(format!("{status} {}", rejected.code()), rejection, "{path}");
        }
        let watch = format!("from={revision}&wait=10m");
        let watch = Stream::open(&at, &watch, Form::Lines).await.err().expect("it is rejected");
        assert_eq!((watch.status(), watch.code()), (Some(410), "compacted"));
        // These reads wait for a revision of the earlier cluster. The new cluster's revisions are
        // higher, so the node must respond immediately with its current state.
        for path in [
            format!("/v1/apps/pay?index={revision}&wait=10m"),
            format!("/v1/apps/pay?consistency=stale&min_revision={revision}"),
        ] {
            let response = at.get(&path).await.unwrap_or_else(|e| panic!("{path}: {e}"));
            assert!(response.revision >= new.revision, "{path}: {response:?}");
        }
    }
}

#[apply(simulated)]
async fn clients_of_an_earlier_cluster_continue_with_the_new_one() {
    let mut cluster = three_nodes().start().await;
    let client = cluster.client();
    register_many(&client).await;
    let app_client = client_in_order(&cluster.endpoints(0));
    let registration =
        Registration { ip: "192.0.2.1".into(), ttl: Some(TTL), ..Registration::default() };
    let mut alive = app_client.keep_alive("pay", "a", registration).await.expect("registered");
    let Status::Alive(registered) = alive.status() else { panic!("{:?}", alive.status()) };
    client.at(1).put("/v1/apps/pay/ring", &json!({})).await.expect("switched on");
    let mut ring = app_client.watch_ring("pay").await.expect("it has a ring");
    let epoch = ring.view().epoch();
    let mut watch = app_client.watch(WatchRequest {
        apps: vec!["pay".into()],
        kinds: vec!["instance".into()],
        restart: true,
        ..WatchRequest::default()
    });
    wait_for_incarnation(&mut watch, registered.incarnation).await;
    let session = SessionSettings { name: "holder".into(), ttl: Some(TTL), ..Default::default() };
    let exclusive = LockSettings { session, ..LockSettings::default() };
    let mut held = app_client.lock("db", &exclusive).await.expect("it is free");

    wipe_and_restart(&mut cluster).await;
    let before = registered.incarnation;
    let again = timeout(RECOVERS_WITHIN, async {
        loop {
            match alive.changed().await {
                Status::Alive(registered) if registered.incarnation != before => break registered,
                Status::Alive(_) | Status::Unacknowledged { .. } => {}
                Status::Ended(why) => panic!("it gave up: {why:?}"),
            }
        }
    });
    let again = again.await.expect("the instance registers again");
    assert!(again.incarnation > before, "{before:?}, then {again:?}");
    wait_for_incarnation(&mut watch, again.incarnation).await;

    client.at(1).put("/v1/apps/pay/ring", &json!({})).await.expect("switched on");
    let newer = timeout(RECOVERS_WITHIN, ring.changed()).await.expect("the ring is followed");
    assert!(newer.epoch() > epoch, "{epoch}, then {}", newer.epoch());

    timeout(RECOVERS_WITHIN, held.lost()).await.expect("the holder learns that it lost the lock");
    let next = app_client.lock("db", &exclusive).await.expect("it is free");
    let tokens: [Revision; 2] = [held.fencing_token(), next.fencing_token()];
    assert!(tokens[0] < tokens[1], "{tokens:?}");
}

#[tokio::test]
async fn the_watch_command_continues_with_the_new_cluster() {
    let mut cluster = three_nodes().start().await;
    let client = cluster.client();
    register_many(&client).await;
    let mut watch = Command::new(env!("CARGO_BIN_EXE_roster-under-test"))
        .args(["watch", "--endpoint", &cluster.endpoints(0)])
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .expect("it starts");
    let mut lines = BufReader::new(watch.stdout.take().expect("its output")).lines();
    let mut prints = async |text: &str| {
        while !lines.next_line().await.expect("UTF-8").expect("another line").contains(text) {}
    };
    timeout(RECOVERS_WITHIN, prints("# changes after")).await.expect("the initial state");
    wipe_and_restart(&mut cluster).await;
    client.at(1).register("pay", "new", "1m").await.expect("registered");
    timeout(RECOVERS_WITHIN, prints("pay/new")).await.expect("the new instance");
}

/// Reads a watch until it shows the instance registration with this incarnation number.
async fn wait_for_incarnation(watch: &mut Watch, incarnation: Incarnation) {
    let seen = async {
        loop {
            match watch.next().await.expect("the watch goes on") {
                Item::Listed(event) | Item::Changed(event)
                    if event.incarnation == Some(incarnation) =>
                {
                    break;
                }
                _ => {}
            }
        }
    };
    timeout(RECOVERS_WITHIN, seen).await.expect("the watch shows the instance");
}
