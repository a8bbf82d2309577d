//! Backups under load, and new clusters that start from a backup while clients of the earlier
//! cluster still run.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Output;
use std::time::Duration;

use cluster_tests::balancer::{Balancer, Silent};
use cluster_tests::client::{Client, Credentials, instance};
use cluster_tests::client_in_order;
use cluster_tests::cluster::{Cluster, READY_WITHIN, TOKEN};
use cluster_tests::faults::{files_in, flip_a_bit};
use cluster_tests::history::History;
use cluster_tests::load::{Load, Shape};
use cluster_tests::locks::{acquire, session, session_number};
use cluster_tests::metrics::Metrics;
use cluster_tests::seed::Seed;
use cluster_tests::wait::until;
use cluster_tests::watch::{Form, Stream};
use cluster_tests::{apply, simulated};
use reqwest::Method;
use roster_client::{
    Client as RosterClient, LockSettings, Options, Registration, SessionSettings, Status,
};
use roster_storage::disk::{Backup, SNAPSHOTS_DIR};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::time::{sleep, timeout};

use crate::three_nodes;

/// How long a client may take to notice that its cluster was replaced by one restored from a
/// backup.
const RECOVERS_WITHIN: Duration = Duration::from_secs(30);

const TTL: Duration = Duration::from_secs(5);

/// Checks that a command succeeded, and returns its output.
fn succeeded(output: Output) -> String {
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).expect("UTF-8")
}

/// Checks that a command failed with this exit code, and returns the reason.
fn failed(output: Output, code: i32) -> String {
    let problem = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(code), "{problem}");
    problem
}

/// Writes a backup into the directory, and returns its path.
async fn back_up(cluster: &Cluster, dir: &Path) -> PathBuf {
    let printed = succeeded(cluster.run(&["backup", path_str(dir)]).await);
    PathBuf::from(printed.lines().next().expect("the path"))
}

/// Like [`back_up`], but uses the HTTP API instead of the command line.
async fn download_backup(cluster: &Cluster, dir: &Path) -> PathBuf {
    let client = cluster.client();
    let file = dir.join("backup");
    let at = client.at(1);
    let backup = at.begin(at.request(Method::GET, "/v1/backup")).await.expect("it begins");
    fs::write(&file, backup.bytes().await.expect("all of it")).expect("written");
    file
}

fn path_str(path: &Path) -> &str {
    path.to_str().expect("UTF-8")
}

/// Empties the disks of all nodes and starts them again, the first one with the backup.
async fn restore(cluster: &mut Cluster, backup: &Path) {
    cluster.kill_all();
    for id in cluster.ids() {
        cluster.wipe(id);
    }
    start_with(cluster, backup);
    cluster.ready().await;
}

fn start_with(cluster: &mut Cluster, backup: &Path) {
    cluster.start(1, &["--restore", path_str(backup)]);
    cluster.start(2, &[]);
    cluster.start(3, &[]);
}

async fn hashes_are_equal(cluster: &Cluster) {
    let statuses = cluster.converged().await;
    let hashes: Vec<_> = statuses.iter().map(|status| &status.state_hash).collect();
    assert!(hashes.iter().all(|hash| *hash == hashes[0]), "the states differ: {hashes:?}");
}

/// Returns the ids of an app's instances.
async fn ids(client: &Client, app: &str) -> Vec<String> {
    let (_, listed) = client.at(3).list(app).await.expect("listed");
    listed.into_iter().map(|instance| instance.id.into()).collect()
}

#[tokio::test]
async fn numbers_of_the_earlier_cluster_mean_nothing_after_a_restore() {
    let mut cluster = three_nodes().start().await;
    let client = cluster.client();
    let dir = TempDir::new().expect("a directory");
    let at = client.at(1);
    let ttl = "10m";
    let old = at.register("pay", "a", ttl).await.expect("registered");
    let ring = at.put("/v1/apps/pay/ring", &json!({})).await.expect("switched on").json();
    let holder = session(&at, "holder", ttl).await;
    let fencing_token = acquire(&at, "db", &holder, "0s").await.expect("it is free");

    let load = Shape {
        app: "load".into(),
        writers: 2,
        readers: 0,
        renewers: 1,
        renewer_ttl: TTL,
        lockers: 0,
    };
    let load = Load::start(&client, &History::new(), &load, &mut Seed::from_env("backups"));
    let backup = back_up(&cluster, dir.path()).await;
    let at_backup = fs::read(&backup).expect("a file").len();
    assert!(at_backup > 0);
    load.stop().await;
    at.register("pay", "late", ttl).await.expect("registered");
    let page = at.get("/v1/instances?limit=1").await.expect("listed");
    let revision = page.revision;
    let cursor = page.json()["next_cursor"].clone();
    let cursor = cursor.as_str().expect("more pages");
    let earlier_disk = dir.path().join("earlier");
    cluster.kill_all();
    fs::rename(cluster.data_dir(3), &earlier_disk).expect("it is moved");
    for id in [1, 2] {
        cluster.wipe(id);
    }
    start_with(&mut cluster, &backup);
    cluster.ready().await;

    hashes_are_equal(&cluster).await;
    assert_eq!(ids(&client, "pay").await, ["a"], "what came after the backup is lost");
    let put = Method::PUT;
    let post = Method::POST;
    let get = Method::GET;
    let empty = Value::Null;
    let session = session_number(&holder);
    let token = json!({"fencing_token": fencing_token});
    let of_a = format!("{}/heartbeat?incarnation=", instance("pay", "a"));
    for node in cluster.ids() {
        let at = client.at(node);
        for (method, path, body, rejection) in [
            (&put, format!("/v1/sessions/{session}/heartbeat"), &empty, "404 unknown-session"),
            (
                &put,
                format!("/v1/sessions/{}/heartbeat", old.session),
                &empty,
                "404 unknown-session",
            ),
            (&put, format!("{of_a}{}", old.incarnation), &empty, "404 unknown-instance"),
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
        let again = at.get("/v1/apps/pay/ring").await.expect("it is restored").json();
        assert!(again["epoch"].as_u64() > Some(revision), "{ring}, then {again}");
        let unchanged = at.get(&format!("/v1/apps/pay?index={revision}&wait=10m")).await;
        assert!(unchanged.expect("a response at once").revision > revision);
    }

    // The restore gave the instance a new incarnation, so its process got `unknown-instance` for
    // its heartbeats above. Register again, as that process would.
    let register = at.request(Method::PUT, &instance("pay", "a")).header("if-none-match", "*");
    let new = at.send(register.json(&json!({"ip": "192.0.2.1"}))).await.expect("registered");
    assert_eq!(new.status, 201);
    let new = &new.json()["incarnation"];
    assert!(new.as_u64() > Some(revision), "{new}");
    let stale = at.heartbeat("pay", "a", old.incarnation).await.expect_err("it was replaced");
    assert_eq!(stale.code(), "stale-incarnation");

    // A disk of the earlier cluster must not be accepted by the restored one.
    cluster.kill(3);
    cluster.wipe(3);
    fs::rename(&earlier_disk, cluster.data_dir(3)).expect("it is moved back");
    cluster.start(3, &[]);
    until("the node reports the other cluster", READY_WITHIN, async || {
        match client.at(3).ready().await.err() {
            Some(e) if e.problem().detail.contains("rejects node") => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
}

#[apply(simulated)]
async fn clients_continue_with_a_restored_cluster() {
    let mut cluster = three_nodes().set("--restore-grace", "5s").start().await;
    let dir = TempDir::new().expect("a directory");
    let app_client = client_in_order(&cluster.endpoints(0));
    let registration =
        |ip: &str| Registration { ip: ip.into(), ttl: Some(TTL), ..Registration::default() };
    let mut stays =
        app_client.keep_alive("pay", "a", registration("192.0.2.1")).await.expect("alive");
    let mut replaced =
        app_client.keep_alive("pay", "b", registration("192.0.2.2")).await.expect("alive");
    let lock = SessionSettings { name: "holder".into(), ttl: Some(TTL), ..Default::default() };
    let lock = LockSettings { session: lock, wait: RECOVERS_WITHIN, ..LockSettings::default() };
    let mut held = app_client.lock("db", &lock).await.expect("it is free");
    let backup = download_backup(&cluster, dir.path()).await;
    // A second process takes over the instance `b` after the backup was made. So the backup has the
    // first process's record, and after the restore the second process has to replace it again.
    let mut successor =
        app_client.keep_alive("pay", "b", registration("192.0.2.3")).await.expect("alive");
    replaced.ended().await;

    let newest = cluster.converged().await[0].applied;

    restore(&mut cluster, &backup).await;
    let client = cluster.client();
    for (alive, ip) in [(&mut stays, "192.0.2.1"), (&mut successor, "192.0.2.3")] {
        let again = timeout(RECOVERS_WITHIN, async {
            loop {
                match alive.status() {
                    Status::Alive(now) if now.incarnation.0 > newest => break now,
                    Status::Ended(why) => panic!("{ip} gave up: {why:?}"),
                    _ => drop(alive.changed().await),
                }
            }
        });
        let again = again.await.expect("it registers again");
        let record = client.at(2).get(&instance("pay", &again.id)).await.expect("registered");
        assert_eq!(record.json()["ip"], ip);
    }
    timeout(RECOVERS_WITHIN, held.lost()).await.expect("the holder learns that it lost the lock");
    let next = app_client.lock("db", &lock).await.expect("it is free");
    assert!(next.fencing_token() > held.fencing_token());
    hashes_are_equal(&cluster).await;
}

/// The lock holder is not in the backup, and cannot reach the restored cluster (invariant S17).
#[apply(simulated)]
async fn a_restored_cluster_grants_a_lock_only_after_its_earlier_holder_has_stopped() {
    let mut cluster = three_nodes().start().await;
    let dir = TempDir::new().expect("a directory");
    let backup = download_backup(&cluster, dir.path()).await;
    let balancer = Balancer::start(vec![cluster.api(1)], READY_WITHIN, Silent::Closed).await;
    let only_this_address = Options { retry_timeout: Duration::ZERO, ..Options::default() };
    let cut_off = RosterClient::with(&balancer.address.to_string(), only_this_address);
    let lock = LockSettings { wait: READY_WITHIN, ..LockSettings::default() };
    let held = cut_off.expect("a client").lock("db", &lock).await.expect("it is free");
    drop(balancer);

    restore(&mut cluster, &backup).await;
    let client = cluster.client();
    let alarms =
        async || client.at(1).get("/v1/cluster").await.expect("read").json()["alarms"].take();
    let at_first = alarms().await;
    let other = client_in_order(&cluster.endpoints(0));
    let _next = other.lock("db", &lock).await.expect("it is granted in the end");
    assert!(!held.lease().is_safe(), "two clients rely on the lock");
    assert_eq!((&at_first[0]["code"], alarms().await), (&json!("grace-period"), json!([])));
}

#[tokio::test]
async fn no_heartbeat_keeps_the_record_of_a_backup_alive() {
    let mut cluster = three_nodes().set("--eureka", "true").start().await;
    let dir = TempDir::new().expect("a directory");
    let client = cluster.client();
    let at = client.at(2);
    let record = |ip: &str| json!({"ip": ip, "port": 80, "ttl": "1h"});
    let alone = instance("PAY", "alone");
    let attached = instance("PAY", "attached");
    at.put(&alone, &record("192.0.2.1")).await.expect("registered");
    let host = session(&at, "host", "1h").await;
    let on_session = json!({"ip": "192.0.2.1", "port": 81, "session": host});
    at.put(&attached, &on_session).await.expect("registered");
    let machine = instance("web", "192.0.2.1:8719");
    let weighted = json!({"ip": "192.0.2.1", "port": 8719, "weight": 7, "ttl": "1h"});
    at.put(&machine, &weighted).await.expect("registered");
    let of_sentinel = "/registry/machine?app=web&ip=192.0.2.1&port=8719";
    at.get(of_sentinel).await.expect("renewed");
    let backup = back_up(&cluster, dir.path()).await;

    restore(&mut cluster, &backup).await;
    let client = cluster.client();
    let at = client.at(2);
    let restored = at.get(&machine).await.expect("it is restored").json()["incarnation"].take();
    for path in [
        format!("{alone}/heartbeat"),
        format!("{alone}/heartbeat?observed=true"),
        format!("{attached}/heartbeat"),
        format!("/v1/sessions/{host}/heartbeat"),
        "/eureka/apps/PAY/alone".to_owned(),
    ] {
        let rejected = at.send(at.request(Method::PUT, &path)).await.expect_err(&path);
        assert_eq!(rejected.status(), Some(404), "{path}: {rejected}");
    }

    // A client that has read the restored record and reached its address may renew it.
    let observed = format!("{alone}/heartbeat?observed=true&incarnation={restored}");
    at.send(at.request(Method::PUT, &observed)).await.expect("renewed");

    // Heartbeats that carry a record register it.
    at.put(&format!("{alone}/heartbeat"), &record("192.0.2.2")).await.expect("registered");
    assert_eq!(at.get(&alone).await.expect("listed").json()["ip"], "192.0.2.2");
    at.send(at.request(Method::PUT, &format!("{alone}/heartbeat"))).await.expect("renewed");
    at.get(of_sentinel).await.expect("registered");
    let again = at.get(&machine).await.expect("listed").json();
    assert!(again["incarnation"].as_u64() > restored.as_u64(), "{again}");
    assert_eq!(again["weight"], 7);
}

#[tokio::test]
async fn a_restore_continues_after_crashes_and_ignores_the_flag_later() {
    let mut cluster = three_nodes().start().await;
    let dir = TempDir::new().expect("a directory");
    cluster.client().at(1).register("pay", "a", "10m").await.expect("registered");
    let backup = back_up(&cluster, dir.path()).await;
    cluster.kill_all();
    for id in cluster.ids() {
        cluster.wipe(id);
    }
    // Node 1 has the lowest id and would create the cluster, but only node 2 gets the backup. Node
    // 1 has to ask for `--restore` instead of creating an empty cluster.
    cluster.start(1, &[]);
    cluster.start(2, &["--restore", path_str(&backup)]);
    cluster.start(3, &[]);
    until("the first node asks for the backup", READY_WITHIN, async || {
        let log = cluster.last_log(1);
        if log.contains("start this node with --restore, too") { Ok(()) } else { Err(log) }
    })
    .await;
    cluster.kill_all();
    start_with(&mut cluster, &backup);
    let identity = cluster.data_dir(1).join("identity.json");
    until("the first node has chosen a cluster id", READY_WITHIN, async || {
        let identity: Value = serde_json::from_slice(&fs::read(&identity).unwrap_or_default())
            .map_err(|e| e.to_string())?;
        if identity["cluster"].is_object() { Ok(()) } else { Err(identity.to_string()) }
    })
    .await;
    cluster.kill_all();
    start_with(&mut cluster, &backup);
    cluster.ready().await;
    let client = cluster.client();
    assert_eq!(ids(&client, "pay").await, ["a"]);

    client.at(1).register("pay", "b", "10m").await.expect("registered");
    cluster.stop(1).await;
    fs::remove_file(&backup).expect("nobody needs it any more");
    cluster.start(1, &["--restore", path_str(&backup)]);
    cluster.ready().await;
    assert!(cluster.last_log(1).contains("has no effect"));
    assert_eq!(ids(&client, "pay").await, ["a", "b"]);
}

#[tokio::test]
async fn an_unusable_backup_or_directory_is_rejected_and_nothing_is_written() {
    let mut cluster = three_nodes().start().await;
    let dir = TempDir::new().expect("a directory");
    cluster.client().at(1).register("pay", "a", "10m").await.expect("registered");
    let backup = back_up(&cluster, dir.path()).await;
    let bytes = fs::read(&backup).expect("a file");
    let flipped = dir.path().join("flipped");
    let cut = dir.path().join("cut");
    fs::write(&flipped, &bytes).expect("written");
    flip_a_bit(&flipped, bytes.len() / 2);
    fs::write(&cut, &bytes[..bytes.len() - 5]).expect("written");

    // A backup cannot be restored on a node that has data.
    cluster.stop(1).await;
    cluster.start(1, &["--restore", path_str(&backup)]);
    let (status, log) = cluster.ends(1, READY_WITHIN).await;
    assert_eq!(status.code(), Some(2));
    assert!(log.contains("only into empty directories"), "{log}");
    cluster.start(1, &[]);
    cluster.ready().await;

    cluster.kill_all();
    cluster.wipe(1);
    for (file, reason) in [(&flipped, "checksum"), (&cut, "it ends too early")] {
        let why = failed(cluster.run(&["backup", "check", path_str(file)]).await, 1);
        assert!(why.contains(reason) && why.contains(path_str(file)), "{why}");
        cluster.start(1, &["--restore", path_str(file)]);
        let (status, log) = cluster.ends(1, READY_WITHIN).await;
        assert_eq!(status.code(), Some(2));
        assert!(log.contains(reason) && log.contains(path_str(file)), "{log}");
        assert!(!cluster.data_dir(1).exists(), "something was written");
    }
    // The other nodes still have their data, so node 1 must not restore the backup.
    cluster.start(2, &[]);
    cluster.start(3, &[]);
    cluster.start(1, &["--restore", path_str(&backup)]);
    until("the node says why it waits", READY_WITHIN, async || {
        let log = cluster.last_log(1);
        if log.contains("other nodes have the data of cluster") { Ok(()) } else { Err(log) }
    })
    .await;
}

#[tokio::test]
async fn the_last_disk_of_a_cluster_is_backed_up_and_restored() {
    let mut cluster = three_nodes().start().await;
    let dir = TempDir::new().expect("a directory");
    let client = cluster.client();
    client.at(1).register("pay", "a", "10m").await.expect("registered");
    cluster.converged().await;
    let data = cluster.data_dir(3).to_owned();
    let new_dir = dir.path().join("backups");
    let arguments = ["backup", path_str(&new_dir), "--data-dir", path_str(&data)];
    let why = failed(cluster.run(&arguments).await, 1);
    assert!(why.contains("another roster process uses this directory"), "{why}");
    assert!(files_in(&new_dir).is_empty(), "no file is left behind");

    cluster.kill_all();
    let printed = succeeded(cluster.run(&arguments).await);
    assert!(printed.contains("1 instances"), "{printed}");
    let backup = files_in(&new_dir).pop().expect("a backup");
    cluster.start_all();
    cluster.ready().await;
    // Each restore of the same backup gives the instance a new incarnation, higher than all
    // revisions of the previous cluster.
    let mut newest = cluster.converged().await[0].applied;
    for _ in 0..2 {
        restore(&mut cluster, &backup).await;
        let (_, listed) = client.at(3).list("pay").await.expect("listed");
        let [restored] = &listed[..] else { panic!("{listed:?}") };
        assert!(restored.id == "a" && restored.incarnation.0 > newest, "{newest}, then {listed:?}");
        newest = cluster.converged().await[0].applied;
    }
}

#[tokio::test]
async fn a_backup_has_no_secret_and_its_tokens_can_be_left_out() {
    let mut cluster = three_nodes().nodes(1).prepare();
    let certs = cluster.create_certificates("certs", &[]);
    let ca_file = certs.join("ca.crt");
    let node_certs = certs.join("1");
    cluster.use_credentials(Credentials { ca_file, token: TOKEN.into() });
    cluster.start(1, &["--certs", path_str(&node_certs)]);
    cluster.ready().await;
    cluster.create_token(1).await;
    let client = cluster.client();
    let at = client.at(1);
    let backup = at.begin(at.request(Method::GET, "/v1/backup")).await.expect("it begins");
    let backup = backup.bytes().await.expect("all of it");
    let dir = TempDir::new().expect("a directory");
    let file = dir.path().join("backup");
    fs::write(&file, &backup).expect("written");
    let state = Backup::open(&file).and_then(|file| file.read()).expect("it is sound").catalog;
    assert!(state.access().tokens.len() == 1 && state.access().session_key.is_none());
    for (keep, status) in [("true", 200), ("false", 401), ("true", 401)] {
        cluster.kill(1);
        cluster.wipe(1);
        let restore = ["--restore", path_str(&file), "--restore-tokens", keep];
        cluster.start(1, &[&["--certs", path_str(&node_certs)], &restore[..]].concat());
        cluster.ready().await;
        let logged = cluster.last_log(1).contains("revoked after it was made: ops");
        assert_eq!(logged, status == 200);
        cluster.kill(1);
        cluster.start(1, &["--certs", path_str(&node_certs)]);
        cluster.ready().await;
        let response = at.get("/v1/tokens").await;
        let found = response.as_ref().map_or_else(|e| e.status(), |response| Some(response.status));
        assert_eq!(found, Some(status), "{response:?}");
        // Use this cluster's snapshot as the backup for the next iteration. The third iteration
        // thus checks that tokens dropped by the second (`--restore-tokens false`) do not come
        // back.
        let mut snapshots =
            fs::read_dir(cluster.data_dir(1).join(SNAPSHOTS_DIR)).expect("a directory");
        fs::copy(snapshots.next().expect("one").expect("a file").path(), &file).expect("copied");
    }
}

#[tokio::test]
async fn a_follower_serves_the_backup_and_only_the_newest_ones_are_retained() {
    let cluster = three_nodes().set("--election-timeout", "2s").start().await;
    let client = cluster.client();
    let leader = cluster.leader().await;
    let dir = TempDir::new().expect("a directory");
    let mut backups = Vec::new();
    for id in ["a", "b", "c"] {
        client.at(leader).register("pay", id, "10m").await.expect("registered");
        let printed =
            succeeded(cluster.run(&["backup", path_str(dir.path()), "--keep", "2"]).await);
        backups.push(PathBuf::from(printed.lines().next().expect("the path")));
    }
    assert_eq!(backups.iter().map(|file| file.exists()).collect::<Vec<_>>(), [false, true, true]);
    let view = client.at(leader).get("/v1/cluster").await.expect("a response").json();
    let nodes = view["nodes"].as_array().expect("a list").iter();
    let served = nodes.filter(|node| !node["last_backup"].is_null());
    let roles: Vec<_> = served.map(|node| node["role"].as_str()).collect();
    assert!(!roles.is_empty() && roles.iter().all(|role| *role == Some("follower")), "{view}");
}

#[tokio::test]
async fn a_new_or_restored_cluster_deletes_no_backup_of_an_earlier_one() {
    let mut cluster = three_nodes().start().await;
    let dir = TempDir::new().expect("a directory");
    let arguments = ["backup", path_str(dir.path()), "--keep", "1"];
    // Makes two backups and returns the second, which replaces the first.
    let back_up_twice = async |cluster: &Cluster| {
        let mut printed = String::new();
        for id in ["a", "b"] {
            cluster.client().at(1).register("pay", id, "10m").await.expect("registered");
            printed = succeeded(cluster.run(&arguments).await);
        }
        PathBuf::from(printed.lines().next().expect("the path"))
    };
    let original = back_up_twice(&cluster).await;

    cluster.kill_all();
    cluster.ids().into_iter().for_each(|id| cluster.wipe(id));
    cluster.start_all();
    cluster.ready().await;
    let recreated = back_up_twice(&cluster).await;
    assert_eq!(files_in(dir.path()), [original.clone(), recreated.clone()]);

    restore(&mut cluster, &original).await;
    let restored = back_up_twice(&cluster).await;
    assert_eq!(files_in(dir.path()), [original, recreated, restored]);
    let noted = String::from_utf8(cluster.run(&arguments).await.stderr).expect("UTF-8");
    assert!(noted.contains("unreadable or from another cluster. Found 2 of these;"), "{noted}");
}

#[apply(simulated)]
async fn a_node_sends_one_backup_at_a_time() {
    let cluster = three_nodes().nodes(1).start().await;
    let client = cluster.client();
    let at = client.at(1);
    // The backup must be larger than the buffers between the node and a client that does not read,
    // so that the first download stays in progress. To defeat compression, the instances cycle
    // through ten random payloads, which puts equal payloads too far apart for the compressor.
    let mut seed = Seed::from_env("backups");
    let letters: Vec<_> = ('A'..='Z').chain('a'..='z').chain('0'..='9').collect();
    let payload = |_| (0..60 << 10).map(|_| letters[seed.below(letters.len())]).collect();
    let payloads: Vec<String> = (0..10).map(payload).collect();
    for batch in 0..2 {
        let register = |i| {
            let id = format!("{batch}-{i:02}");
            let payload = &payloads[i % 10];
            json!({"op": "register", "app": "pay", "id": id, "ip": "::1", "payload": payload})
        };
        let items: Vec<_> = (0..50_usize).map(register).collect();
        let items = json!({"items": items});
        at.send(at.request(Method::POST, "/v1/instances:batch").json(&items)).await.expect("sent");
    }
    let first = at.begin(at.request(Method::GET, "/v1/backup")).await.expect("it begins");
    sleep(Duration::from_secs(1)).await;
    let second = at.get("/v1/backup").await.expect_err("it is rejected");
    assert_eq!((second.status(), second.code()), (Some(429), "rate-limited"));
    drop(first);
    let backup = until("the slot is free again", READY_WITHIN, async || {
        at.begin(at.request(Method::GET, "/v1/backup")).await
    })
    .await;
    let bytes = backup.bytes().await.expect("all of it").len();
    assert!(bytes > 3 << 20, "{bytes} bytes may fit into the buffers");
    // The node sets this metric only when it knows that the client has received the whole backup.
    until("the metrics have the time of the backup", READY_WITHIN, async || {
        let metrics = Metrics::of(&at).await.map_err(|e| e.to_string())?;
        let served = metrics.sum("roster_backup_served_timestamp_seconds", &[]);
        served.filter(|time| *time > 0.0).ok_or_else(|| "there is none".to_owned())
    })
    .await;
}

#[apply(simulated)]
async fn a_restored_persistent_instance_is_there_without_registering_again() {
    let mut cluster = three_nodes().start().await;
    let client = cluster.client();
    let path = instance("pay", "database");
    let body = json!({"ip": "192.0.2.1", "persistent": true});
    client.at(1).put(&path, &body).await.expect("registered");
    let backup = download_backup(&cluster, cluster.dir()).await;
    restore(&mut cluster, &backup).await;

    let client = cluster.client();
    let incarnation =
        async |client: &Client| client.at(1).list("pay").await.expect("listed").1[0].incarnation;
    let at = client.at(1);
    let restored = incarnation(&client).await;
    let create = at.request(Method::PUT, &path).header("if-none-match", "*").json(&body);
    assert_eq!(at.send(create).await.expect_err("it exists").status(), Some(412));
    at.heartbeat("pay", "database", restored).await.expect("it is known");
    at.put(&path, &body).await.expect("updated");
    assert_eq!(incarnation(&client).await, restored);
}
