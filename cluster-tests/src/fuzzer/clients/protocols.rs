//! Jobs that use the Consul, Eureka and Sentinel protocols, and a job that runs an agent.

use std::collections::BTreeSet;

use reqwest::Method;
use roster_agent::{Agent, Service, Settings};
use roster_client::{Health, HealthStatus};
use serde_json::{Value, json};
use simulator::now;
use tokio::time::sleep;

use super::plain::Request;
use super::writes::any_key;
use super::{FuzzClient, Job, TTL};
use crate::client::instance;
use crate::fuzzer::model::Key;
use crate::fuzzer::{any, any_ms};

impl FuzzClient {
    /// Checks that a list response contains exactly the ids of an app's instances. While there is
    /// no leader, the compatibility APIs (such as Consul's) return stale responses. These responses
    /// must be marked as stale (invariant S3).
    async fn list_ids(
        &self,
        app: &str,
        request: Request,
        ids: impl Fn(&Value) -> Vec<String>,
    ) -> Option<()> {
        let known = self.checker.newest();
        let omits_draining = request.path.starts_with("/v1/health/");
        let response = self.call(&request.header("accept", "application/json")).await.ok()?;
        let is_stale = response.consistency.as_deref() == Some("stale");
        self.checker.responded(app, if is_stale { 0 } else { known }, response.revision);
        let records = self.checker.records(response.revision)?;
        let listed =
            records.iter().filter(|(_, value)| !(omits_draining && value.starts_with("draining,")));
        let instances =
            listed.map(|(it, _)| it).filter(|it| it.kind == "instance" && it.scope == app);
        let expected = BTreeSet::from_iter(instances.map(|it| it.id.clone()));
        let found = BTreeSet::from_iter(ids(&response.json()));
        assert_eq!(
            found, expected,
            "S1: the list of {app} at revision {} (left) differs from the model's",
            response.revision
        );
        Some(())
    }

    /// Sends a heartbeat. If it succeeds, the instance must not be evicted for a full TTL
    /// (invariant S4).
    async fn renew_as(&self, key: Key, request: &Request) -> Option<()> {
        let known = self.checker.newest();
        let sent = now();
        let response = self.call_in_order(request).await.ok()?;
        // Sentinel reports rejections with status 200.
        let is_accepted = !response.text.contains(r#""success":false"#);
        is_accepted.then(|| self.checker.renewed_instance(&key, (known, response.revision), sent))
    }

    pub(super) async fn use_consul(&self) -> Option<()> {
        let app = any([any_key().app, "pay".into()]);
        let request = self.request(Method::GET, format!("/v1/health/service/{app}"));
        self.list_ids(&app, request, |list| {
            collect_ids(list, |it| it["Service"]["ID"].as_str().map(String::from))
        })
        .await
    }

    pub(super) async fn use_eureka(&self) -> Option<()> {
        let id = fastrand::u8(..4).to_string();
        let apps = "/eureka/apps/EUREKA";
        let request = match fastrand::u8(..11) {
            0 | 1 => self.request(Method::POST, apps).json(json!({"instance": {
                "instanceId": id, "app": "EUREKA", "hostName": "host", "ipAddr": "192.0.2.1",
                "status": any(["UP", "UP", "STARTING"]), "port": {"$": 1, "@enabled": "true"},
                "vipAddress": "vip", "dataCenterInfo": {"name": "MyOwn"}, "leaseInfo": {"durationInSecs": 2},
                "lastDirtyTimestamp": now().as_millis().to_string(),
            }})),
            2 | 3 => {
                let request = self.request(Method::PUT, format!("{apps}/{id}"));
                return self.renew_as(Key::new("EUREKA", id), &request).await;
            }
            4 => self.request(
                Method::PUT,
                format!("{apps}/{id}/status?value={}", any(["UP", "OUT_OF_SERVICE"])),
            ),
            5 => self.request(Method::DELETE, format!("{apps}/{id}")),
            6 => self.request(Method::DELETE, format!("{apps}/{id}/status?value=UP")),
            7 => self.request(Method::PUT, format!("{apps}/{id}/metadata?zone={}", any([1, 2]))),
            _ => {
                let path = any([apps, "/eureka/apps", "/eureka/vips/vip"]);
                let ids = |list: &Value| {
                    let mut all = list["applications"]["application"].as_array().into_iter().flatten();
                    let app = all.find(|it| it["name"] == "EUREKA").unwrap_or(&list["application"]);
                    collect_ids(&app["instance"], |it| it["instanceId"].as_str().map(String::from))
                };
                return self.list_ids("EUREKA", self.request(Method::GET, path), ids).await;
            }
        };
        self.call_in_order(&request).await.ok().map(drop)
    }

    pub(super) async fn use_sentinel(&self) -> Option<()> {
        if fastrand::bool() {
            let ids = |list: &Value| {
                collect_ids(&list["data"], |it| {
                    Some(format!("{}:{}", it["ip"].as_str()?, it["port"]))
                })
            };
            return self
                .list_ids("machines", self.request(Method::GET, "/app/machines/machines.json"), ids)
                .await;
        }
        // A Sentinel machine may restart, or take over an address that a machine in another app was
        // using.
        let app = any(["machines", "machines", "other-machines"]);
        let port = fastrand::u8(1..=4);
        let pid = any([1, 1, 1, 2]);
        let path = format!(
            "/registry/machine?app={app}&app_type=0&hostname=host&ip=192.0.2.2&port={port}&pid={pid}&v=1.8.9&version=1"
        );
        let key = Key::new(app, format!("192.0.2.2:{port}"));
        self.renew_as(key, &self.request(Method::POST, path)).await
    }

    /// Runs an agent for a while, and randomly changes its services and their health. Reports
    /// progress to the checker whenever the cluster shows the expected health.
    pub(super) async fn run_agent(&self) -> Option<()> {
        let name = format!("host-{}", self.number);
        let settings = Settings { ttl: Some(TTL), ..Settings::new(&name, "192.0.2.3") };
        let agent =
            Agent::start(self.cluster.clone(), settings, Vec::new()).expect("valid settings");
        for _ in 0..fastrand::u8(1..=10) {
            let service = |id: u8| Service {
                name: "hosted".into(),
                id: Some(id.to_string()),
                port: 1,
                ..Service::default()
            };
            agent.set_services((0..fastrand::u8(1..=3)).map(service).collect());
            let status = any([HealthStatus::Healthy, HealthStatus::Unhealthy]);
            agent.force_health("0", Health::new(status, ""));
            sleep(any_ms(200..=2_000)).await;
            let path = instance("hosted", &roster_wire::instance::id_on_host("0", &name));
            let published = self.call_in_order(&self.request(Method::GET, path)).await;
            if published.is_ok_and(|it| it.json()["state"] == status.state(false).as_str()) {
                self.progressed(Job::Agent);
            }
        }
        agent.stop().await;
        None
    }
}

fn collect_ids(list: &Value, id_of: impl Fn(&Value) -> Option<String>) -> Vec<String> {
    list.as_array()
        .into_iter()
        .flatten()
        .map(|it| id_of(it).unwrap_or_else(|| panic!("no id in {it}")))
        .collect()
}
