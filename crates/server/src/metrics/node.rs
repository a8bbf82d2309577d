//! Node-level metrics: readiness, client requests and process resources.

use std::fmt::Error;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use roster_api::token_expiry::expiring;
use roster_compat::Counter;
use roster_world::wall_ms;

use super::encoder::{Families, NANOSECONDS, family};
use super::{MetricsSource, flag};
use crate::VERSION;
use crate::replica::links::{FOLLOWER_BEHIND, LINK_FAILING};
use crate::runtime::process;

/// Writes the metrics that are available even while the node is still starting.
pub fn write(source: &MetricsSource, to: &mut Families<'_>) -> Result<(), Error> {
    service(source, to)?;
    http(source, to)?;
    background(source, to)?;
    limits(source, to)?;
    writes(source, to)
}

fn service(source: &MetricsSource, to: &mut Families<'_>) -> Result<(), Error> {
    to.gauges(
        family("build_info", "Always 1. The version label contains the version of the binary."),
        [(vec![("version", VERSION)], 1.0)],
    )?;
    let ready = source.checks.iter().all(|check| check.result.is_ok());
    to.gauge(family("ready", "1 if all checks of /readyz pass, else 0."), Some(flag(ready)))?;
    to.gauges(
        family(
            "ready_check",
            "1 if this check of /readyz passes, else 0. A starting node has only one check.",
        ),
        source.checks.iter().map(|c| (vec![("check", c.name.as_str())], flag(c.result.is_ok()))),
    )?;
    to.gauge(
        family(
            "starting",
            "1 while the node is starting, joining a cluster or loading its state, else 0.",
        ),
        Some(flag(source.running.is_none())),
    )?;
    to.gauge(
        family(
            "certificate_expires_timestamp",
            "Earliest expiry time of the certificates in --certs, as a Unix timestamp. Absent \
             without --certs.",
        )
        .seconds(),
        source.certificate_expires_at.map(|seconds| seconds as f64),
    )?;
    to.gauge(
        family(
            "certificate_alarm_timestamp",
            "Time at which the certificate-expires alarm is raised, as a Unix timestamp. Absent \
             without --certs.",
        )
        .seconds(),
        source.certificate_alarm_at.map(|seconds| seconds as f64),
    )?;
    let status = source.running.as_ref().map(|running| &running.status);
    to.gauge(
        family("disk_healed", "1 while the disk-healed alarm is active, after this node rebuilt its data from the other nodes, else 0."),
        status.map(|status| flag(status.healed_alarm().is_some())),
    )?;
    let link_alarms = status.map(|status| status.links.lock().alarms()).unwrap_or_default();
    let raised = |code| link_alarms.values().filter(|alarm| alarm.code == code).count() as f64;
    to.gauges(
        family("raft_link_alarms", "On the leader: nodes for which the link-failing or the follower-behind alarm is active."),
        [LINK_FAILING, FOLLOWER_BEHIND].map(|code| (vec![("alarm", code)], raised(code))),
    )?;
    to.gauge(
        family("raft_resigned", "1 while the leader-resigned alarm is active, after this node resigned as the leader because of its links, else 0."),
        source.running.as_ref().map(|running| flag(running.candidacy.resignation.alarm().is_some())),
    )?;
    let skews_ms = status.map(|status| status.clock_skew.skews_ms()).unwrap_or_default();
    let skews = Vec::from_iter(skews_ms.iter().map(|(id, ms)| (id.to_string(), *ms as f64 / 1e3)));
    to.gauges(
        family("clock_skew", "On the leader: how far each node's clock is ahead of the median of the nodes' clocks. Negative if it is behind.").seconds(),
        skews.iter().map(|(node, seconds)| (vec![("node", node.as_str())], *seconds)),
    )?;
    to.gauge(
        family(
            "raft_voters_silent",
            "On the leader: voters, and standbys that are due to become voters, that are not responding.",
        ),
        status.and_then(|status| status.silent_voters()).map(|silent| silent.len() as f64),
    )?;
    let version = source.running.as_ref().map(|running| running.replica.published.load());
    to.gauge(
        family("tokens_expiring", "Access tokens that trigger the token-expires alarm, because they expire soon or have recently expired."),
        version.map(|version| expiring(version.catalog.access(), wall_ms()).count() as f64),
    )?;
    to.gauge(
        family(
            "backup_served_timestamp",
            "Time at which this node last served a complete backup, as a Unix timestamp. Absent \
             until the first backup.",
        )
        .seconds(),
        source.traffic.backup_served_at_ms().map(|ms| ms as f64 / 1e3),
    )
}

fn http(source: &MetricsSource, to: &mut Families<'_>) -> Result<(), Error> {
    let requests = source.traffic.requests();
    let counted = requests.iter().flat_map(|of| {
        of.outcomes.iter().map(|(status, count)| {
            let labels =
                vec![("route", &*of.route), ("method", of.method), ("status", status.as_str())];
            (labels, *count as f64)
        })
    });
    to.counters(
        family(
            "http_requests",
            "Client requests by route template, method and status class. The status client_closed \
             means that the client disconnected before the response.",
        ),
        counted,
    )?;
    let times = requests
        .iter()
        .map(|of| (vec![("route", &*of.route), ("method", of.method)], of.times.clone()));
    to.histograms(
        family(
            "http_request_duration",
            "Time until the response starts. Long polls and lock waits last as long as the client \
             requests.",
        )
        .seconds(),
        NANOSECONDS,
        times,
    )?;
    for Counter { name, help, label, counts } in source.protocols.read() {
        let counts = counts.into_iter().map(|(value, n)| (vec![(label, value)], n as f64));
        to.counters(family(name, help), counts)?;
    }
    let issues = |is_served| {
        let issues =
            source.traffic.access_issues().filter(move |(it, _)| it.is_served() == is_served);
        issues.map(|(issue, n)| (vec![("reason", issue.as_str())], n as f64))
    };
    to.counters(
        family(
            "http_requests_unsecured",
            "Requests without TLS (plain) or without a token that were served because of \
             --allow-unauthenticated on a node with --certs. Remove --allow-unauthenticated once \
             this counter stops growing.",
        ),
        issues(true),
    )?;
    to.counters(
        family(
            "http_requests_denied",
            "Requests denied because they had no valid token (unauthenticated), or because the \
             token did not have the required grant (forbidden). They are logged as audit lines.",
        ),
        issues(false),
    )?;
    to.gauge(
        family("http_requests_in_flight", "Client requests that are waiting for a response."),
        Some(source.traffic.in_flight() as f64),
    )?;
    to.gauge(
        family("http_connections", "Open client connections."),
        Some(source.connections as f64),
    )?;
    to.gauge(
        family(
            "http_connections_max",
            "Maximum number of open client connections (--max-connections).",
        ),
        Some(source.connections_max as f64),
    )
}

fn background(source: &MetricsSource, to: &mut Families<'_>) -> Result<(), Error> {
    let load = source.background;
    to.gauge(
        family(
            "background_running",
            "Background tasks currently running: searches, long lists and chunks of a watch's initial state.",
        ),
        Some(load.running as f64),
    )?;
    to.gauge(
        family(
            "background_running_max",
            "Maximum number of concurrent background tasks: searches, long lists and chunks of a watch's initial state.",
        ),
        Some(load.running_max as f64),
    )?;
    to.gauge(
        family("background_waiting", "Searches and long lists waiting for a free background slot."),
        Some(load.waiting as f64),
    )?;
    to.counter(
        family(
            "background_rejected",
            "Searches and long lists rejected because too many were waiting.",
        ),
        Some(load.rejected as f64),
    )
}

fn limits(source: &MetricsSource, to: &mut Families<'_>) -> Result<(), Error> {
    let status = source.running.iter().map(|running| &running.status);
    let uses = Vec::from_iter(
        status.flat_map(|it| [it.state_limits.uses(), it.node_limits.uses()].concat()),
    );
    to.gauges(
        family(
            "limit_used",
            "Use of each limit that growth can reach. For a limit of each token, the use of the \
             token that is closest to it. Measured every 10 s.",
        ),
        uses.iter().map(|it| (vec![("limit", it.name)], it.used as f64)),
    )?;
    to.gauges(
        family("limit_max", "The value of each limit in roster_limit_used."),
        uses.iter().map(|it| (vec![("limit", it.name)], it.max as f64)),
    )
}

fn writes(source: &MetricsSource, to: &mut Families<'_>) -> Result<(), Error> {
    to.counters(
        family(
            "proposals",
            "Client writes received by this node, by result: decided (applied), rejected (by the \
             state machine), or the reason why the write has no outcome.",
        ),
        source.counts.proposals().map(|(result, count)| (vec![("result", result)], count as f64)),
    )?;
    to.counter(
        family(
            "log_lines_dropped",
            "Log lines that were dropped because standard error did not accept them.",
        ),
        Some(roster_logging::dropped_lines() as f64),
    )?;
    to.counter(
        family(
            "nodes_admitted",
            "Number of times that this node, as the leader, started to add a new node or a node with a replaced disk.",
        ),
        Some(source.running.as_ref().map_or(0, |it| it.member_changes.admissions()) as f64),
    )
}

/// Collects process metrics from the kernel, under the standard names that Prometheus client
/// libraries use.
#[derive(Debug)]
pub struct Process;

impl Collector for Process {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> Result<(), Error> {
        let mut to = Families(encoder);
        let usage = process::usage();
        to.counter(
            family("process_cpu", "CPU time used by all threads of this process.").seconds(),
            Some(usage.cpu_seconds),
        )?;
        to.gauge(
            family("process_resident_memory", "Resident memory of this process.").bytes(),
            Some(usage.memory_bytes as f64),
        )?;
        let status = process::status();
        to.gauge(
            family("process_virtual_memory", "Virtual memory of this process.").bytes(),
            status.map(|status| status.virtual_bytes as f64),
        )?;
        to.gauge(
            family("process_threads", "Number of threads in this process."),
            status.map(|status| status.threads as f64),
        )?;
        to.gauge(
            family("process_start_time", "Start time of this process since the Unix epoch.")
                .seconds(),
            process::started_at_seconds(),
        )?;
        to.gauge(
            family(
                "process_open_fds",
                "Number of open file descriptors (files and sockets) in this process.",
            ),
            process::open_files().map(|count| count as f64),
        )?;
        to.gauge(
            family(
                "process_max_fds",
                "Maximum number of open file descriptors (files and sockets) for this process.",
            ),
            process::file_limit().map(|count| count as f64),
        )
    }
}
