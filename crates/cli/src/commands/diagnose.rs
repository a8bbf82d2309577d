//! `roster diagnose`: prints the likely causes of a problem, and writes the collected data to a
//! file for a bug report. It asks the nodes, and the agent of this host.

mod agent;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use futures::future::join_all;
use roster_client::{Action, Call, Client, Error, Event, EventsRequest};
use roster_wire::cluster::{AlarmView, ClusterView, DiagnosticsView};
use roster_wire::event::EventView;
use serde::Deserialize;
use serde_json::{Value, json};

use self::agent::{LocalAgent, is_hung};
use crate::connect::connection::ConnectionOptions;
use crate::connect::survey::{Report, Survey, client, outage, reason};
use crate::files::{self, PRIVATE};
use crate::show::escape::escaped;
use crate::show::output::{CommandError, print};

/// The API paths that are requested from each node.
const PATHS: [&str; 6] = [
    "/v1/node",
    "/v1/cluster",
    DIAGNOSTICS,
    READINESS,
    "/v1/shard-sets?consistency=stale",
    "/metrics",
];

const DIAGNOSTICS: &str = "/v1/node/diagnostics";
const READINESS: &str = "/readyz?verbose";

/// Number of recent events to collect.
const EVENTS: usize = 1_000;

/// Maximum number of likely causes to print. The diagnosis file lists all of them.
const CAUSES_SHOWN: usize = 3;

/// Number of times that an instance must have been evicted recently for `roster diagnose` to report
/// it as unstable.
const EVICTIONS_MIN: usize = 3;

/// Maximum tolerated clock skew between two nodes. A larger skew is reported as a problem.
const CLOCK_DIFFERENCE_MAX: Duration = Duration::from_secs(1);

#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  roster diagnose --endpoint a:7400 --out /tmp/roster.json
  roster diagnose pay")]
pub struct Diagnose {
    /// Also explain why callers on this host do or do not get each instance of this app
    app: Option<String>,
    /// Address of the agent on this host, as in its --listen
    #[arg(long, default_value = "127.0.0.1:8500", value_name = "ADDRESS")]
    agent: String,
    /// File to write the collected information to; must not exist yet
    /// [default: roster-diagnosis-TIME.json in the current directory]
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
    #[command(flatten)]
    connection: ConnectionOptions,
}

impl Diagnose {
    pub async fn run(self) -> Result<(), CommandError> {
        let connection = self.connection.connection()?;
        let agent = LocalAgent::at(&self.agent)?;
        let (survey, host) = futures::join!(Survey::of(&connection), agent.check_host());
        // A host needs no settings for the command line: its agent knows the cluster.
        let has_agent = host.as_ref().err().is_none_or(is_hung);
        let has_cluster = !connection.is_default || survey.cluster().is_ok() || !has_agent;
        if let Err(e @ Error::Invalid(_)) = survey.cluster() {
            return Err(e.into());
        }
        let nodes = join_all(survey.0.iter().map(NodeResponses::of)).await;
        let events = recent_events(&survey).await;
        let writable = survey.writable();
        let causes = causes(&survey, &nodes, events.as_deref().unwrap_or_default());

        let now = humantime::format_rfc3339_seconds(SystemTime::now()).to_string();
        let path = self.out.unwrap_or_else(|| {
            format!("roster-diagnosis-{}.json", now.replace([':', '-'], "")).into()
        });
        let file = json!({
            "time": now,
            "version": env!("CARGO_PKG_VERSION"),
            "writes": writable.as_ref().map_or_else(ToString::to_string, |()| "succeed".into()),
            "causes": causes,
            "host": host.as_ref().map_or_else(|e| json!(e.to_string()), |findings| json!(findings)),
            "nodes": nodes.iter().map(NodeResponses::json).collect::<Vec<_>>(),
            "events": match &events {
                Ok(events) => events.iter().map(without_value).collect(),
                Err(e) => json!(e.to_string()),
            },
        });
        let outage = survey.cluster().ok().and_then(|(cluster, _)| outage(cluster));
        if has_cluster {
            print(&format!("{}\n", summary(&writable, outage, &causes)))?;
        }
        print(&agent.describe_host(&host, has_cluster))?;
        let of_app = match (&self.app, &host) {
            (None, _) => Ok(()),
            (Some(_), Err(why)) => Err(agent.cannot_explain(why)),
            (Some(app), Ok(_)) => {
                agent.describe_app(app).await.and_then(|it| print(&format!("\n{it}")))
            }
        };
        files::write(&path, PRIVATE, &format!("{file:#}\n"), false)?;
        let path = escaped(&path.display().to_string());
        print(&format!("\nFull diagnostics for a bug report: {path}"))?;
        of_app?;
        // Fail if no node responded, because the diagnosis file is then useless.
        match survey.cluster() {
            Err(e) if has_cluster || host.is_err() => Err(CommandError::AlreadyPrinted(e)),
            _ => Ok(()),
        }
    }
}

/// Formats the summary that `roster diagnose` prints. If writes are failing, `outage` is the alarm
/// that explains why.
fn summary(writable: &Result<(), Error>, outage: Option<&AlarmView>, causes: &[String]) -> String {
    let is_cause = |alarm: &AlarmView| causes.iter().any(|cause| cause.starts_with(&alarm.detail));
    let mut text = match (writable, outage) {
        (Ok(()), _) => "Writes succeed.".to_owned(),
        (Err(_), Some(alarm)) if is_cause(alarm) => "Writes fail.".to_owned(),
        (Err(_), Some(alarm)) => format!("Writes fail: {}", escaped(&alarm.detail)),
        (Err(e), None) => format!("Writes fail: {}", escaped(&reason(e))),
    };
    text += match causes {
        [] => "\n\nNo problems were found in the cluster.",
        _ => "\n\nMost likely causes:",
    };
    for (number, cause) in causes.iter().take(CAUSES_SHOWN).enumerate() {
        text += &format!("\n\n{}. {}", number + 1, escaped(cause));
    }
    if let more @ 1.. = causes.len().saturating_sub(CAUSES_SHOWN) {
        text += &format!("\n\nThe file lists {more} more.");
    }
    text
}

/// The responses of one node, keyed by request path. Responses that are not JSON are stored as
/// strings.
struct NodeResponses {
    endpoint: String,
    responses: BTreeMap<&'static str, Result<Value, Error>>,
    /// The estimated offset of the node's clock from this machine's clock (positive if the node is
    /// ahead), and the maximum error of that estimate. Both are in seconds.
    clock: Option<(f64, f64)>,
}

impl NodeResponses {
    async fn of(report: &Report) -> Self {
        let endpoint = report.at.endpoints.clone();
        if let (true, Err(why)) = (report.is_silent(), &report.ready) {
            // Each further request could take the whole timeout.
            return Self {
                endpoint,
                responses: [(READINESS, Err(why.clone()))].into(),
                clock: None,
            };
        }
        let Ok(client) = client(&report.at) else {
            return Self { endpoint, responses: BTreeMap::new(), clock: None };
        };
        // Send this request before the others. Its response contains the node's time, and concurrent
        // requests would delay it and make the estimate of the clock offset less precise.
        let begin = SystemTime::now();
        let diagnostics = get(&client, DIAGNOSTICS).await;
        let took = begin.elapsed().unwrap_or_default();
        let clock = diagnostics.as_ref().ok().and_then(|response| {
            let time = DiagnosticsView::deserialize(response).ok()?.time.time();
            Some((seconds(time) - seconds(begin + took / 2), took.as_secs_f64() / 2.0))
        });
        let others = PATHS.into_iter().filter(|path| *path != DIAGNOSTICS);
        let others = others.map(async |path| (path, get(&client, path).await));
        let mut responses: BTreeMap<_, _> = join_all(others).await.into_iter().collect();
        responses.insert(DIAGNOSTICS, diagnostics);
        Self { endpoint, responses, clock }
    }

    fn json(&self) -> Value {
        let response = |response: &Result<Value, Error>| match response {
            Ok(value) => value.clone(),
            Err(e) => json!({ "error": e.to_string() }),
        };
        let responses =
            self.responses.iter().map(|(path, result)| ((*path).to_owned(), response(result)));
        json!({
            "endpoint": self.endpoint,
            "clock_ahead_seconds": self.clock.map(|(ahead, _)| ahead),
            "responses": Value::Object(responses.collect()),
        })
    }
}

async fn get(client: &Client, path: &str) -> Result<Value, Error> {
    let response = client.send(Call::get(path.into())).await?;
    let text = || String::from_utf8_lossy(&response.body).into_owned();
    Ok(response.json().unwrap_or_else(|_| text().into()))
}

fn seconds(time: SystemTime) -> f64 {
    time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs_f64()
}

/// Reads the most recent events. Tries each node in order until a request succeeds.
async fn recent_events(survey: &Survey) -> Result<Vec<Event>, Error> {
    let mut result = survey.cluster().map(|_| Vec::new());
    for report in survey.0.iter().filter(|report| !report.is_silent()) {
        let request = EventsRequest { limit: Some(EVENTS), ..EventsRequest::default() };
        let mut events = Vec::new();
        let mut pages = client(&report.at)?.events(request);
        loop {
            match pages.next_page().await {
                Ok(Some(page)) => events.extend(page.events),
                Ok(None) => return Ok(events),
                Err(e) => {
                    result = Err(e);
                    break;
                }
            }
        }
    }
    result
}

/// Returns an event as JSON without its `value` field. That field holds the changed object, such as
/// an instance or a document, which may contain secrets.
fn without_value(event: &Event) -> Value {
    json!(EventView { value: None, ..event.view.clone() })
}

/// Returns the possible causes of a problem, the most likely one first, each with advice on what to
/// do.
fn causes(survey: &Survey, nodes: &[NodeResponses], events: &[Event]) -> Vec<String> {
    let (cluster, _) = match survey.cluster() {
        Ok(cluster) => cluster,
        Err(e) if e.is_access_denied() => {
            return vec![format!(
                "The nodes reject the token of this command: {e}. Run it with a valid one"
            )];
        }
        Err(e) => {
            return vec![format!(
                "No node responds: {e}. Check the addresses (--endpoint), whether the nodes are \
                 running, and the end of their logs"
            )];
        }
    };
    // List the `no-quorum` alarm before the failed nodes, because the alarm's message says whether
    // those nodes can rejoin.
    let first = ["read-only", "no-quorum"];
    let mut causes = alarms(cluster, |code| first.contains(&code));
    causes.extend(survey.failures());
    // A missing leader is usually just a consequence of the causes above, so list this alarm only
    // if no cause was found yet.
    if causes.is_empty() {
        causes.extend(alarms(cluster, |code| code == "no-leader"));
    }
    causes.extend(alarms(cluster, |code| code == "no-workers"));
    causes.extend(alarms(cluster, |code| {
        !first.contains(&code) && code != "no-leader" && code != "no-workers"
    }));
    causes.extend(unstable(events));
    causes.extend(clocks(nodes));
    causes.extend(survey.differences());
    if cluster.can_upgrade {
        causes.push(format!(
            "The cluster version is {}, but all nodes support a higher one. Run \
             `roster cluster upgrade`",
            cluster.cluster_version
        ));
    }
    causes
}

fn alarms(cluster: &ClusterView, wanted: impl Fn(&str) -> bool) -> Vec<String> {
    let wanted = cluster.alarms.iter().filter(|alarm| wanted(&alarm.code));
    wanted.map(|alarm| format!("{} (since {})", alarm.detail, alarm.since)).collect()
}

/// Returns a warning about the instance that was evicted most often in `events`. Returns `None` if
/// no instance was evicted at least [`EVICTIONS_MIN`] times.
fn unstable(events: &[Event]) -> Option<String> {
    let mut evictions = BTreeMap::<(&str, &str), usize>::new();
    let evicted = |event: &&Event| {
        let is_eviction = event.reason.as_deref() == Some("expired");
        event.kind == "instance" && event.action == Action::Delete && is_eviction
    };
    for event in events.iter().filter(evicted) {
        *evictions.entry((event.app.as_deref().unwrap_or_default(), &event.id)).or_default() += 1;
    }
    let ((app, id), times) = evictions.into_iter().max_by_key(|(_, times)| *times)?;
    (times >= EVICTIONS_MIN).then(|| {
        format!(
            "Instance {id} of app {app} was recently evicted {times} times and registered again. \
             Its heartbeats stop for longer than the TTL. Check for process stalls and network \
             failures, or increase the TTL. `roster events --reason expired` shows when the \
             evictions happened"
        )
    })
}

/// Describes the two nodes whose clocks differ most, if the difference exceeds
/// [`CLOCK_DIFFERENCE_MAX`] plus the measurement error.
fn clocks(nodes: &[NodeResponses]) -> Option<String> {
    let offsets = || nodes.iter().filter_map(|node| Some((node.clock?, node.endpoint.as_str())));
    let ((first, first_error), behind) = offsets().min_by(|a, b| a.0.0.total_cmp(&b.0.0))?;
    let ((last, last_error), ahead) = offsets().max_by(|a, b| a.0.0.total_cmp(&b.0.0))?;
    let skew = last - first;
    let is_normal = skew < CLOCK_DIFFERENCE_MAX.as_secs_f64() + first_error + last_error;
    (!is_normal).then(|| {
        format!(
            "The clock of {ahead} is {skew:.1} s ahead of the clock of {behind}. Synchronize both \
             with NTP; otherwise times in logs and events are misleading, and certificates may \
             expire early"
        )
    })
}
