//! What the node gives to the protocols: their settings, and counters for its metrics.

use std::sync::Arc;

use crate::sentinel::machine_rejections::MachineRejections;
use crate::sentinel::settings::SentinelSettings;

/// The settings of all protocols, fixed at start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    pub sentinel: SentinelSettings,
    /// True if the node serves clients of Eureka.
    pub eureka: bool,
}

/// The counters of all protocols since the node's start. Clones share them.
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
            help: "Heartbeats of Sentinel's transports with invalid values, by reason. The log names \
                   the machines.",
            label: "reason",
            counts: self.machine_rejections.counts().map(|(why, n)| (why.as_str(), n)).collect(),
        }]
    }
}
