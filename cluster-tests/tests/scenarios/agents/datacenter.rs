//! The name of the cluster's datacenter, which agents learn from the nodes.

use std::time::Duration;

use cluster_tests::wait::until;
use cluster_tests::{apply, simulated};
use hickory_proto::rr::RecordType;
use serde_json::Value;

use super::{AUDITS_WITHIN, Host, dns, lasting, status};
use crate::three_nodes;

impl Host {
    async fn datacenter(&self) -> Result<Value, u16> {
        let response = self.port.at(0).get("/v1/agent/self").await;
        response
            .map(|it| it.json()["Config"]["Datacenter"].take())
            .map_err(|it| status::<()>(Err(it)))
    }

    async fn resolve_in(&self, datacenter: &str) -> String {
        dns::ask(&self.zone, &format!("pay.service.{datacenter}.roster"), RecordType::A).await
    }
}

#[apply(simulated)]
async fn nodes_and_agents_serve_the_datacenter_of_the_cluster_and_no_other() {
    let cluster = three_nodes().set("--datacenter", "East").start().await;
    let host = Host::with_pay(&cluster, 1).await;
    for (name, expected) in [("EAST", "10.0.0.1"), ("dc1", "NXDOMAIN")] {
        assert_eq!(host.resolve_in(name).await, expected);
    }
    let nodes = cluster.client();
    for at in [host.port.at(0), nodes.at(1)] {
        for (path, field) in [
            ("agent/self", "/Config/Datacenter"),
            ("agent/members", "/0/Tags/dc"),
            ("catalog/datacenters", "/0"),
            ("catalog/nodes", "/0/Datacenter"),
            ("catalog/node/host-1", "/Node/Datacenter"),
            ("catalog/service/pay", "/0/Datacenter"),
            ("health/service/pay", "/0/Node/Datacenter"),
        ] {
            let response = at.get(&format!("/v1/{path}?dc=east")).await.expect(path).json();
            assert_eq!(response.pointer(field), Some(&"east".into()), "{path}");
        }
        for path in ["catalog/services", "health/service/pay"] {
            assert_eq!(status(at.get(&format!("/v1/{path}?dc=dc1")).await), 400, "{path}");
        }
    }
}

#[apply(simulated)]
async fn without_nodes_an_agent_has_the_name_from_its_directory_or_none_at_all() {
    let mut cluster = three_nodes().set("--datacenter", "east").start().await;
    let endpoints = cluster.endpoints(1);
    let start = |number| Host::with(&endpoints, None, lasting(number), Vec::new());
    let first = start(1);
    assert_eq!(first.datacenter().await, Ok("east".into()));
    first.agent.stop().await;

    cluster.kill_all();
    let again = start(1);
    let new = start(2);
    assert_eq!(again.datacenter().await, Ok("east".into()));
    assert_eq!(new.datacenter().await, Err(500));
    assert_eq!(
        dns::ask(&new.zone, "host-2.node.east.roster", RecordType::A).await,
        "Server Failure"
    );

    // A single node has no leader, but knows its own settings.
    cluster.start(1, &[]);
    until("the new agent has the name", AUDITS_WITHIN, async || {
        new.datacenter().await.map_err(|status| status.to_string())
    })
    .await;
}

#[apply(simulated)]
async fn a_new_name_is_an_alarm_until_all_nodes_have_it_and_reaches_running_agents() {
    let mut cluster = three_nodes().start().await;
    let host = Host::with_pay(&cluster, 1).await;
    assert_eq!(host.resolve_in("dc1").await, "10.0.0.1");
    for (node, expected) in
        [(1, "node 1 has west, node 2 has dc1, node 3 has dc1"), (2, "node"), (3, "")]
    {
        cluster.stop(node).await;
        cluster.start(node, &["--datacenter", "west"]);
        cluster.ready().await;
        let status = cluster.client().at(node).get("/v1/cluster").await.expect("a status").json();
        let mut alarms = status["alarms"].as_array().into_iter().flatten();
        let alarm = alarms.find(|it| it["code"] == "datacenters-differ");
        let detail = alarm.and_then(|it| it["detail"].as_str()).unwrap_or_default();
        assert!(
            detail.starts_with(expected) && detail.is_empty() == expected.is_empty(),
            "{detail}"
        );
    }
    until("the agent has the new name", AUDITS_WITHIN + Duration::from_secs(5), async || {
        let found = host.resolve_in("west").await;
        if found == "10.0.0.1" { Ok(()) } else { Err(found) }
    })
    .await;
    assert_eq!(host.passing().await[0]["Node"]["Datacenter"], "west");
}
