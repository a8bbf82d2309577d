//! An agent whose data directory is full or damaged keeps its services in service (S21).

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use cluster_tests::client::Client;
use cluster_tests::cluster::Cluster;
use cluster_tests::wait::until;
use cluster_tests::{apply, simulated};
use serde_json::{Value, json};

use super::tenants::{register, secured, start, team};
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
