//! An agent whose data directory is full or damaged keeps its services in service (S21).

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use cluster_tests::client::Client;
use cluster_tests::client_in_order;
use cluster_tests::cluster::Cluster;
use cluster_tests::wait::until;
use cluster_tests::{apply, simulated};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::tenants::{register, secured, services, start, team};
use super::{Host, RECOVERS_WITHIN, lasting, service, status, until_listed};
use crate::three_nodes;

fn data_dir() -> PathBuf {
    lasting(1).data_dir.expect("a directory")
}

fn start_host(cluster: &Cluster) -> Host {
    let file = vec![service(json!({"name": "pay", "id": "filed"}))];
    Host::with(&cluster.endpoints(0), None, lasting(1), file)
}

fn pay(id: &str) -> Value {
    json!({"Name": "pay", "ID": id, "Check": {"TTL": "1h"}})
}

/// Makes all writes of a file fail until it is dropped, as on a full disk. The old contents remain.
struct Unwritable(PathBuf);

impl Unwritable {
    fn new(file: &Path) -> Self {
        let temporary = PathBuf::from(format!("{}.tmp", file.display()));
        fs::create_dir_all(&temporary).expect("created");
        Self(temporary)
    }
}

impl Drop for Unwritable {
    fn drop(&mut self) {
        fs::remove_dir(&self.0).expect("removed");
    }
}

async fn until_ready(port: &Client) {
    until("the agent is ready", RECOVERS_WITHIN, async || port.at(0).ready().await).await;
}

#[apply(simulated)]
async fn changes_take_effect_on_a_full_disk_and_are_written_once_there_is_room() {
    let cluster = three_nodes().nodes(1).start().await;
    let host = start_host(&cluster);
    host.put("service/register", pay("old")).await;

    let full = Unwritable::new(&data_dir().join("services.json"));
    host.put("service/register", pay("new")).await;
    host.put("service/deregister/old", Value::Null).await;
    host.put("service/maintenance/filed?enable=true", Value::Null).await;
    let expected = ["filed@host-1 maintenance", "new@host-1 starting"];
    until_listed(&cluster, Duration::ZERO, &expected).await;
    let why = host.port.at(0).ready().await.expect_err("it is not ready").to_string();
    assert!(why.contains("cannot write services.json"), "{why}");
    assert_eq!(host.metric("files_unwritten").await, 1);

    drop(full);
    until_ready(&host.port).await;
    assert_eq!(host.metric("files_unwritten").await, 0);
    host.agent.stop().await;
    let _host = start_host(&cluster);
    until_listed(&cluster, RECOVERS_WITHIN, &expected).await;
}

#[apply(simulated)]
async fn an_agent_starts_on_a_full_disk_and_writes_its_state_before_it_stops() {
    let cluster = three_nodes().nodes(1).start().await;
    let files = ["services.json", "state.msgpack", "cache.msgpack"];
    let full = files.map(|name| Unwritable::new(&data_dir().join(name)));
    let host = start_host(&cluster);
    host.put("service/register", pay("new")).await;
    host.put("check/pass/service:new", Value::Null).await;
    host.until_resolves_to(&[1]).await;
    assert_eq!(status(host.port.at(0).ready().await), 503);

    drop(full);
    host.agent.stop().await;
    let _host = start_host(&cluster);
    until_listed(&cluster, RECOVERS_WITHIN, &["filed@host-1 up", "new@host-1 up"]).await;
}

#[apply(simulated)]
async fn a_tenant_works_before_its_directory_can_be_created() {
    let cluster = secured().await;
    let (host, port) = start(&cluster).await;
    let obstacle = data_dir().join("tokens");
    fs::write(&obstacle, "").expect("written");
    let caller = team(&cluster, &port, "A", "0s").await;
    assert_eq!(register(&caller, "pay").await, 200);
    until_listed(&cluster, Duration::ZERO, &["pay@host-1 up"]).await;
    assert_eq!(status(host.port.at(0).ready().await), 503);

    fs::remove_file(obstacle).expect("removed");
    until_ready(&host.port).await;
    host.agent.stop().await;
    let _restarted = start(&cluster).await;
    until_listed(&cluster, RECOVERS_WITHIN, &["pay@host-1 up"]).await;
}

/// How long the services of a damaged file have to register again.
const RECOVERY_TIME: Duration = Duration::from_secs(5 * 60);

#[apply(simulated)]
async fn the_services_of_a_damaged_file_stay_in_service_for_a_while_and_may_register_again() {
    let cluster = three_nodes().nodes(1).start().await;
    let host = start_host(&cluster);
    for id in ["leaves", "returns", "silent"] {
        let body = json!({"Name": "pay", "ID": id, "Check": {"TTL": "1h", "Status": "passing"}});
        host.put("service/register", body).await;
    }
    host.put("service/register", json!({"Name": "cart"})).await;
    host.agent.stop_for_restart().await;
    fs::write(data_dir().join("services.json"), "").expect("written");

    let host = start_host(&cluster);
    assert!(data_dir().join("services.json.damaged").exists());
    sleep(RECOVERS_WITHIN).await;
    let all = ["filed@host-1 up", "leaves@host-1 up", "returns@host-1 up", "silent@host-1 up"];
    until_listed(&cluster, Duration::ZERO, &all).await;
    assert_eq!(host.resolve("cart").await, "10.0.0.1");
    assert_eq!(host.metric("services_orphaned").await, 4);

    // This response tells a client to register again.
    assert_eq!(status(host.port.at(0).put("/v1/agent/check/pass/service:returns", &()).await), 404);
    host.put("service/register", pay("returns")).await;
    host.put("service/deregister/leaves", Value::Null).await;
    let remaining = ["filed@host-1 up", "returns@host-1 up", "silent@host-1 up"];
    until_listed(&cluster, Duration::ZERO, &remaining).await;
    host.put("check/pass/service:returns", Value::Null).await;

    // Another restart neither ends nor extends the time.
    host.agent.stop_for_restart().await;
    let host = start_host(&cluster);
    sleep(RECOVERY_TIME - 2 * RECOVERS_WITHIN).await;
    until_listed(&cluster, Duration::ZERO, &remaining).await;
    until_listed(&cluster, RECOVERS_WITHIN, &["filed@host-1 up", "returns@host-1 up"]).await;
    assert_eq!(host.metric("services_orphaned").await, 0);
}

#[apply(simulated)]
async fn a_service_that_could_not_be_written_stays_in_service_after_a_restart() {
    let cluster = three_nodes().nodes(1).start().await;
    let host = start_host(&cluster);
    // As on a full disk, the temporary file can be created, but the write fails later.
    let obstacle = data_dir().join("services.json");
    fs::create_dir(&obstacle).expect("created");
    host.put("service/register", json!({"Name": "pay", "ID": "unwritten"})).await;
    host.agent.stop_for_restart().await;
    fs::remove_dir(obstacle).expect("removed");

    let host = start_host(&cluster);
    sleep(RECOVERY_TIME - RECOVERS_WITHIN).await;
    until_listed(&cluster, Duration::ZERO, &["filed@host-1 up", "unwritten@host-1 up"]).await;
    assert_eq!(host.metric("services_orphaned").await, 1);
}

#[apply(simulated)]
async fn an_invalid_entry_loses_only_its_own_service_and_only_once() {
    let cluster = three_nodes().nodes(1).start().await;
    let host = start_host(&cluster);
    host.put("service/register", json!({"Name": "pay", "ID": "intact"})).await;
    host.put("service/register", json!({"Name": "cart", "ID": "damaged"})).await;
    host.agent.stop_for_restart().await;
    let file = data_dir().join("services.json");
    let json = fs::read_to_string(&file).expect("it is there");
    fs::write(&file, json.replace(r#""cart""#, r#""""#)).expect("written");

    let host = start_host(&cluster);
    sleep(RECOVERY_TIME / 2).await;
    assert_eq!(host.metric("services_orphaned").await, 1);
    assert_eq!(host.resolve("cart").await, "10.0.0.1");

    host.agent.stop_for_restart().await;
    let host = start_host(&cluster);
    sleep(RECOVERY_TIME / 2 + RECOVERS_WITHIN).await;
    assert_eq!(host.metric("services_orphaned").await, 0);
    until_listed(&cluster, Duration::ZERO, &["filed@host-1 up", "intact@host-1 up"]).await;
}

#[apply(simulated)]
async fn the_services_of_a_damaged_file_stay_in_their_own_hosts_dns_without_nodes() {
    let mut cluster = three_nodes().nodes(1).start().await;
    let host = start_host(&cluster);
    host.put("service/register", json!({"Name": "cart"})).await;
    assert_eq!(host.resolve("cart").await, "10.0.0.1");
    host.agent.stop_for_restart().await;
    fs::write(data_dir().join("services.json"), "").expect("written");
    cluster.kill_all();
    assert_eq!(start_host(&cluster).resolve("cart").await, "10.0.0.1");
}

#[apply(simulated)]
async fn a_tenant_with_a_damaged_file_keeps_its_instances_when_its_caller_returns() {
    let cluster = secured().await;
    let (mut host, port) = start(&cluster).await;
    let mut caller = team(&cluster, &port, "A", "0s").await;
    for file in ["services.json", "secrets"] {
        assert_eq!(register(&caller, "pay").await, 200);
        host.agent.stop_for_restart().await;
        fs::write(data_dir().join("tokens/team").join(file), [0; 64]).expect("written");

        let (restarted, port) = start(&cluster).await;
        host = restarted;
        caller = team(&cluster, &port, "A", "0s").await;
        assert_eq!(services(&caller).await, Ok(Vec::new()), "{file}");
        sleep(RECOVERS_WITHIN).await;
        until_listed(&cluster, Duration::ZERO, &["pay@host-1 up"]).await;
        assert_eq!(host.metric("services_orphaned").await, 1, "{file}");
    }
}

#[apply(simulated)]
async fn a_file_from_a_newer_version_is_left_alone() {
    let cluster = secured().await;
    let (host, port) = start(&cluster).await;
    assert_eq!(register(&team(&cluster, &port, "A", "0s").await, "pay").await, 200);
    host.agent.stop_for_restart().await;
    let newer = r#"{"format":3,"services":[{"service":{"name":"pay"}}]}"#;

    let of_tenant = data_dir().join("tokens/team/services.json");
    fs::write(&of_tenant, newer).expect("written");
    let (host, port) = start(&cluster).await;
    assert_eq!(register(&team(&cluster, &port, "A", "0s").await, "pay").await, 500);
    host.agent.stop_for_restart().await;
    assert_eq!(fs::read_to_string(of_tenant).expect("it is there"), newer);

    let of_host = data_dir().join("services.json");
    fs::write(&of_host, newer).expect("written");
    let client = client_in_order(&cluster.endpoints(0));
    let why = roster_agent::Agent::start(client, lasting(1), Vec::new()).err().expect("it fails");
    assert!(why.to_string().contains("newer"), "{why}");
    assert_eq!(fs::read_to_string(of_host).expect("it is there"), newer);
}

/// Reading the start of a process's memory fails like reading a bad sector.
#[cfg(target_os = "linux")]
#[apply(simulated)]
async fn a_file_that_the_disk_cannot_read_is_set_aside() {
    let cluster = three_nodes().nodes(1).start().await;
    fs::create_dir_all(data_dir()).expect("created");
    std::os::unix::fs::symlink("/proc/self/mem", data_dir().join("services.json")).expect("linked");
    let _host = start_host(&cluster);
    until_listed(&cluster, RECOVERS_WITHIN, &["filed@host-1 up"]).await;
    assert!(data_dir().join("services.json.damaged").is_symlink());
}
