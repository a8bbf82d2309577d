//! Metrics of a node, served at `GET /metrics`.
//!
//! Values are read on request, from the state and from counters kept where the work is done; no
//! timer copies them. [`node`] has the metrics of this process and its clients' requests,
//! [`cluster`] those of Raft, the registry and the leader. `docs/operating/metrics.md` lists all families; a
//! test compares it with a live node.
//!
//! To keep the number of series bounded, label values are limited to constants, route templates,
//! node ids, and the names of apps that have opted in to per-app metrics.

mod cluster;
pub mod counts;
mod encoder;
mod node;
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

/// Data from which the metrics are written, collected on request.
#[derive(Clone)]
pub struct MetricsSource {
    /// `None` while the node starts, joins a cluster or loads its state.
    pub running: Option<Arc<RaftNode>>,
    /// False with `--history-mib 0`.
    pub keeps_history: bool,
    pub stalled_subscribers: usize,
    pub checks: Vec<Check>,
    pub traffic: Traffic,
    /// The counters of other systems' protocols.
    pub protocols: roster_compat::Counters,
    pub background: BackgroundLoad,
    /// Open client connections.
    pub connections: usize,
    /// Limit for `connections`.
    pub connections_max: usize,
    /// Earliest expiry time of this node's certificates, in seconds since 1970; `None` without TLS.
    pub certificate_expires_at: Option<u64>,
    /// Time at which the alarm `certificate-expires` begins, in seconds since 1970.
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
            tracing::error!("cannot encode all metrics; some are missing in the response");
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
