//! Metrics, and the alerts, dashboards and documents that refer to them.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use cluster_tests::client::{Client, NodeClient};
use cluster_tests::cluster::READY_WITHIN;
use cluster_tests::metrics::{Family, Metrics};
use cluster_tests::wait::until;
use cluster_tests::{apply, simulated};
use reqwest::Method;
use serde_json::json;

use crate::three_nodes;

/// Units that must not appear in a metric's name. Prometheus's conventions ask for base units, such
/// as seconds and bytes.
const NO_BASE_UNITS: [&str; 8] =
    ["ms", "milliseconds", "minutes", "hours", "kilobytes", "megabytes", "mib", "percent"];

/// App name that would break the metrics' text format if it were not escaped.
const HOSTILE: &str = r#"evil"} 1%0A# EOF"#;

async fn scrape(at: &NodeClient<'_>) -> Metrics {
    Metrics::of(at).await.expect("metrics")
}

/// Waits until a node's metrics satisfy `wanted`; returns them.
async fn wait_for_metrics(
    at: &NodeClient<'_>,
    what: &str,
    wanted: impl Fn(&Metrics) -> bool,
) -> Metrics {
    until(what, READY_WITHIN, async || {
        let metrics = Metrics::of(at).await.map_err(|e| e.to_string())?;
        if wanted(&metrics) { Ok(metrics) } else { Err(format!("{:?}", metrics.samples)) }
    })
    .await
}

fn conventional(name: &str, family: &Family) -> Result<(), String> {
    let wrong = |what: &str| Err(format!("{name}: {what}"));
    if !name.starts_with("roster_") && !name.starts_with("process_") {
        return wrong("unknown prefix");
    }
    if !family.help.ends_with('.') {
        return wrong("the help does not end with a full stop");
    }
    if !["counter", "gauge", "histogram"].contains(&&*family.kind) {
        return wrong("unknown type");
    }
    if !family.unit.is_empty() && !name.ends_with(&format!("_{}", family.unit)) {
        return wrong("the name does not end with the unit");
    }
    if ["_seconds", "_bytes"].iter().any(|end| name.ends_with(end)) && family.unit.is_empty() {
        return wrong("the unit is not declared");
    }
    if ["_total", "_count", "_sum", "_bucket"].iter().any(|end| name.ends_with(end)) {
        return wrong("this suffix is reserved for samples");
    }
    if name.split('_').any(|word| NO_BASE_UNITS.contains(&word)) {
        return wrong("the unit is no base unit");
    }
    Ok(())
}

#[tokio::test]
async fn metrics_follow_the_naming_conventions() {
    let cluster = three_nodes().start().await;
    let client = cluster.client();
    let (leader, followers) = cluster.leader_and_followers().await;
    let of_leader = scrape(&client.at(leader)).await;
    for (name, family) in &of_leader.families {
        conventional(name, family).unwrap_or_else(|why| panic!("{why}"));
    }
    let of_follower = scrape(&client.at(followers[0])).await;
    assert!(
        of_leader.families.keys().eq(of_follower.families.keys()),
        "the nodes have different metrics"
    );
    let declared = of_leader.sample_names();
    let unexpected = of_leader.samples.iter().find(|sample| !declared.contains(&sample.name));
    assert!(unexpected.is_none(), "{unexpected:?}");

    let form = async |accept: &str| {
        let at = client.at(leader);
        let request = at.request(Method::GET, "/metrics").header("accept", accept);
        let response = request.send().await.expect("a response");
        let form = response.headers()["content-type"].to_str().expect("a string").to_owned();
        (form, response.text().await.expect("a body"))
    };
    let (open, text) = form("application/openmetrics-text;version=1.0.0,text/plain;q=0.3").await;
    assert_eq!(open, "application/openmetrics-text; version=1.0.0; charset=utf-8");
    assert!(text.contains("# TYPE roster_proposals counter\n") && text.ends_with("# EOF\n"));
    let (older, text) = form("text/plain").await;
    assert_eq!(older, "text/plain; version=0.0.4; charset=utf-8");
    assert!(text.contains("# TYPE roster_proposals_total counter\n") && !text.contains("# EOF"));
}

#[apply(simulated)]
async fn counters_count_what_happens() {
    let cluster = three_nodes().start().await;
    let client = cluster.client();
    let (leader, followers) = cluster.leader_and_followers().await;
    let at_leader = client.at(leader);
    let at_follower = client.at(followers[0]);
    let before = (scrape(&at_leader).await, scrape(&at_follower).await);

    let one = at_follower.register("pay", "a", "1h").await.expect("registered");
    at_leader.register("pay", "gone", "1s").await.expect("registered");
    at_follower.heartbeat("pay", "a", one.incarnation).await.expect("it lives");
    at_follower.heartbeat("pay", "nobody", one.incarnation).await.expect_err("there is none");
    at_follower.get("/v1/apps/none/instances/none").await.expect_err("there is none");
    at_follower.delete("/v1/apps/none").await.expect_err("there is none");
    let watch = at_follower.request(Method::GET, "/v1/watch?app=pay");
    let watch = at_follower.begin(watch).await.expect("it begins");

    // A scrape computes all gauges from one version of the state, but its counters may already
    // include later changes. So wait until both a counter and a gauge show the eviction.
    let after = wait_for_metrics(&at_leader, "the eviction is counted", |metrics| {
        metrics.value("roster_eviction_delay_seconds_count", &[]) == 1.0
            && metrics.value("roster_instances", &[("state", "up")]) == 1.0
    })
    .await;
    assert_eq!(after.value("roster_sessions", &[]), 1.0);
    assert_eq!(after.value("roster_apps", &[]), 1.0);
    let more = |name| after.value(name, &[]) - before.0.value(name, &[]);
    assert_eq!(more("roster_heartbeats_total"), 2.0);
    assert!(more("roster_raft_applied_index") >= 3.0);
    assert!(more("roster_raft_log_write_duration_seconds_count") >= 3.0);
    assert!(more("roster_raft_apply_batch_entries_sum") >= 3.0);
    assert_eq!(after.value("roster_raft_is_leader", &[]), 1.0);

    // The eviction may reach the watcher a moment later, so wait for it.
    let after = wait_for_metrics(&at_follower, "the watcher received a change", |metrics| {
        metrics.value("roster_watch_changes_total", &[]) >= 1.0
    })
    .await;
    let more = |name, labels: &[(&str, &str)]| {
        after.sum(name, labels).unwrap_or(0.0) - before.1.sum(name, labels).unwrap_or(0.0)
    };
    assert_eq!(more("roster_watchers", &[]), 1.0);
    assert_eq!(more("roster_heartbeat_requests_total", &[]), 2.0);
    assert!(more("roster_forwarded_requests_total", &[("purpose", "heartbeats")]) >= 2.0);
    assert!(more("roster_forwarded_requests_total", &[("purpose", "writes")]) >= 1.0);
    assert_eq!(more("roster_proposals_total", &[("result", "decided")]), 1.0);
    assert_eq!(more("roster_proposals_total", &[("result", "rejected")]), 1.0);
    let instance = "/v1/apps/{app}/instances/{id}";
    let of = |route, method, response| {
        let labels = [("route", route), ("method", method), ("status", response)];
        more("roster_http_requests_total", &labels)
    };
    assert_eq!(of(instance, "PUT", "2xx"), 1.0);
    assert_eq!(of(instance, "GET", "4xx"), 1.0);
    assert_eq!(of("/v1/watch", "GET", "2xx"), 1.0);
    let times = more("roster_http_request_duration_seconds_count", &[("route", instance)]);
    assert_eq!(times, 2.0);
    drop(watch);
    wait_for_metrics(&at_follower, "the watcher is disconnected", |m| {
        m.value("roster_watchers", &[]) == 0.0
    })
    .await;
}

#[apply(simulated)]
async fn names_given_by_clients_never_become_labels() {
    let cluster = three_nodes().nodes(1).start().await;
    let client = cluster.client();
    let at = client.at(1);
    let hostile = HOSTILE.replace('"', "%22").replace(' ', "%20").replace('#', "%23");
    at.register("secret-app", "secret-id", "1h").await.expect("registered");
    drop(at.register(&hostile, &hostile, "1h").await);
    drop(at.get(&format!("/v1/apps/{hostile}")).await);
    let before = scrape(&at).await;
    for number in 0..1_000 {
        let path = match number % 3 {
            0 => format!("/nowhere-{number}/x"),
            1 => format!("/v1/apps/app-{number}/instances/{number}"),
            _ => format!("/v1/locks/{hostile}-{number}"),
        };
        let method = Method::from_bytes(format!("M{}", number % 7).as_bytes()).expect("a method");
        let method = if number % 2 == 0 { Method::GET } else { method };
        drop(at.send(at.request(method, &path)).await);
    }
    let after = at.get("/metrics").await.expect("metrics").text;
    for word in ["secret", "evil", "nowhere", "app-1", "M3"] {
        assert!(!after.contains(word), "{word}: {after}");
    }
    let after = Metrics::read(&after);
    let series = |metrics: &Metrics| metrics.samples.len();
    // The requests above use three routes, each with `GET` and with unknown methods. Each of these
    // six combinations may add up to 25 time series, however many different paths were requested.
    assert!(series(&after) < series(&before) + 6 * 25, "{}", series(&after));
    let unmatched = [("route", "unmatched"), ("status", "4xx")];
    assert_eq!(after.value("roster_http_requests_total", &unmatched), 334.0);
}

#[apply(simulated)]
async fn an_app_has_metrics_of_its_own_if_its_policy_asks_for_it() {
    let cluster = three_nodes().nodes(1).start().await;
    let client = cluster.client();
    let at = client.at(1);
    for (app, metrics) in [("pay", true), ("cart", false), ("odd%22%5C", true)] {
        at.put(&format!("/v1/apps/{app}"), &json!({"metrics": metrics})).await.expect("put");
    }
    at.register("pay", "a", "1h").await.expect("registered");
    let metrics = scrape(&at).await;
    let up = |app| metrics.sum("roster_app_instances", &[("app", app), ("state", "up")]);
    assert_eq!((up("pay"), up("cart")), (Some(1.0), None));
    let text = at.get("/metrics").await.expect("metrics").text;
    assert!(text.contains(r#"roster_app_instances{app="odd\"\\",state="up"} 0.0"#), "{text}");
}

#[apply(simulated)]
async fn a_node_that_waits_for_others_reports_so_in_its_metrics() {
    let mut cluster = three_nodes().prepare();
    cluster.start(1, &[]);
    let client = cluster.client();
    let at = client.at(1);
    let alone = wait_for_metrics(&at, "it responds", |_| true).await;
    assert_eq!(alone.value("roster_starting", &[]), 1.0);
    assert_eq!(alone.value("roster_ready", &[]), 0.0);
    assert_eq!(alone.value("roster_ready_check", &[("check", "cluster")]), 0.0);
    assert_eq!(alone.sum("roster_raft_term", &[]), None);
    cluster.start(2, &[]);
    cluster.start(3, &[]);
    cluster.ready().await;
    let ready = scrape(&at).await;
    assert_eq!(ready.value("roster_ready", &[]), 1.0);
    assert_eq!(ready.value("roster_starting", &[]), 0.0);
    assert!(ready.families.keys().eq(alone.families.keys()));

    // Without a quorum there is no leader, but the metrics stay available.
    cluster.kill(2);
    cluster.kill(3);
    let alone = wait_for_metrics(&at, "no leader is known", |metrics| {
        metrics.value("roster_ready", &[]) == 0.0
            && metrics.value("roster_ready_check", &[("check", "leader")]) == 0.0
    })
    .await;
    assert!(alone.value("roster_raft_applied_index", &[]) >= 1.0);
}

fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// Returns the words in `text` that look like the names of Roster's or its process's metrics.
fn names_in(text: &str) -> BTreeSet<String> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_' && c != ':');
    let is_name = |word: &&str| word.starts_with("roster_") || word.starts_with("process_");
    words.filter(is_name).map(str::to_owned).collect()
}

async fn one_nodes_metrics(client: &Client) -> Metrics {
    scrape(&client.at(1)).await
}

#[tokio::test]
async fn alerts_dashboard_and_documentation_name_existing_metrics() {
    let cluster = three_nodes().nodes(1).start().await;
    let live = one_nodes_metrics(&cluster.client().with_timeout(Duration::from_secs(30))).await;
    let samples = live.sample_names();
    for file in ["deploy/alerts.yml", "deploy/grafana-dashboard.json"] {
        let text = fs::read_to_string(repository().join(file)).expect(file);
        let mut named = names_in(&text);
        // deploy/check compares these with the metrics of an agent.
        named.retain(|name| !name.starts_with("roster_agent_"));
        assert!(!named.is_empty(), "{file} names no metric");
        let unknown: Vec<_> = named.difference(&samples).collect();
        assert!(unknown.is_empty(), "{file} names unknown metrics: {unknown:?}");
    }

    let text = fs::read_to_string(repository().join("docs/operating/metrics.md"))
        .expect("docs/operating/metrics.md");
    // Columns: | `name` | type | labels | meaning |
    let rows = text.lines().filter(|line| line.starts_with("| `"));
    let listed: BTreeSet<String> = rows
        .map(|row| {
            let cells: Vec<_> = row.trim_matches('|').split('|').map(str::trim).collect();
            format!("{} {} {}", cells[0].trim_matches('`'), cells[1], cells[3])
        })
        .collect();
    let live: BTreeSet<String> = live
        .families
        .iter()
        .map(|(name, family)| {
            let end = if family.kind == "counter" { "_total" } else { "" };
            format!("{name}{end} {} {}", family.kind, family.help)
        })
        .collect();
    let missing: Vec<_> = live.difference(&listed).collect();
    let gone: Vec<_> = listed.difference(&live).collect();
    assert!(
        missing.is_empty() && gone.is_empty(),
        "missing or outdated in docs/operating/metrics.md: {missing:#?}; not exported: {gone:#?}"
    );
}
