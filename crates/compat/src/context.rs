//! The settings and metrics counters that the node passes to the compatibility protocols.

use std::sync::Arc;

use crate::sentinel::machine_rejections::MachineRejections;
use crate::sentinel::settings::SentinelSettings;

/// Settings for the compatibility protocols. They cannot change while the node is running.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    pub sentinel: SentinelSettings,
    /// Whether the Eureka API is enabled on this node.
    pub eureka: bool,
}

/// Metrics counters for the compatibility protocols, counted since the node started. Clones share
/// the same counters.
#[derive(Clone, Default)]
pub struct Counters {
    pub(crate) machine_rejections: Arc<MachineRejections>,
}

/// A counter for the node's metrics, with one label.
pub struct Counter {
    pub name: &'static str,
    pub help: &'static str,
    pub label: &'static str,
    /// The count for each value of the label.
    pub counts: Vec<(&'static str, u64)>,
}

impl Counters {
    pub fn read(&self) -> Vec<Counter> {
        vec![Counter {
            name: "sentinel_heartbeats_rejected",
            help: "Sentinel heartbeats rejected because of invalid values, by reason. The log names \
                   the machines.",
            label: "reason",
            counts: self.machine_rejections.counts().map(|(why, n)| (why.as_str(), n)).collect(),
        }]
    }
}
