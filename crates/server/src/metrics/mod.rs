//! The node's metrics, served at `GET /metrics`.
//!
//! Values are read at scrape time, from the replicated state and from counters that the other
//! modules update. The [`node`] module has the process and client request metrics, and [`cluster`]
//! has the Raft, registry and leader metrics. `docs/operating/metrics.md` lists all metric
//! families, and a test compares that page with a live node.
//!
//! To keep the number of series bounded, label values are limited to constants, route templates,
//! node ids, and the names of apps that have opted in to per-app metrics.

mod cluster;
pub mod counts;
mod encoder;
mod node;
mod shards;
mod text;

use std::fmt;
use std::sync::Arc;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::encoding::text::{encode_eof, encode_registry};
use prometheus_client::registry::Registry;
use roster_api::registry::{Check, Exposition};
use roster_api::traffic::Traffic;

use crate::replica::raft_node::RaftNode;
use crate::runtime::background::BackgroundLoad;
use encoder::Families;

/// The data from which the metrics are rendered, collected for each scrape.
#[derive(Clone)]
pub struct MetricsSource {
    /// `None` while the node starts, joins a cluster or loads its state.
    pub running: Option<Arc<RaftNode>>,
    /// Whether this node stores an event history. False with `--history-mib 0`.
    pub history_enabled: bool,
    pub stalled_subscribers: usize,
    pub checks: Vec<Check>,
    pub traffic: Traffic,
    /// Counters for the compatibility APIs, which implement other systems' protocols.
    pub protocols: roster_compat::Counters,
    pub background: BackgroundLoad,
    /// Open client connections.
    pub connections: usize,
    /// Maximum number of open client connections.
    pub connections_max: usize,
    /// Earliest expiry time of this node's certificates, in seconds since the Unix epoch; `None`
    /// without TLS.
    pub certificate_expires_at: Option<u64>,
    /// Time at which the `certificate-expires` alarm is raised, in seconds since the Unix epoch.
    pub certificate_alarm_at: Option<u64>,
    pub counts: Arc<counts::Counts>,
}

impl MetricsSource {
    /// Renders all metrics as the body of a `/metrics` response, in the format `form`.
    pub fn write(self, form: Exposition) -> String {
        let mut ours = Registry::with_prefix("roster");
        ours.register_collector(Box::new(RosterCollector(self)));
        // These metrics have the standard names without the prefix `roster`, because dashboards for
        // processes expect them.
        let mut process = Registry::default();
        process.register_collector(Box::new(node::Process));
        let mut output = String::with_capacity(64 << 10);
        let written = encode_registry(&mut output, &ours)
            .and_then(|()| encode_registry(&mut output, &process))
            .and_then(|()| encode_eof(&mut output));
        if written.is_err() {
            tracing::error!("cannot encode all metrics; some are missing from the response");
        }
        match form {
            Exposition::OpenMetrics => output,
            Exposition::Text => text::from_open_metrics(&output),
        }
    }
}

struct RosterCollector(MetricsSource);

impl Collector for RosterCollector {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        let mut families = Families(encoder);
        node::write(&self.0, &mut families)?;
        cluster::write(&self.0, &mut families)
    }
}

impl fmt::Debug for RosterCollector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RosterCollector")
    }
}

/// Converts a boolean to a gauge's value: 1 or 0.
fn flag(is: bool) -> f64 {
    f64::from(u8::from(is))
}
