//! Collects the costs that workers report, and logs their averages when plans need them.
//! [`ReportedCosts`] decides which.

use std::collections::BTreeMap;

use roster_probes::{limit, sometimes};
use roster_registry::command::SetCosts;
use roster_registry::limits::{COMMAND_BYTES_MAX, LARGE_WORK};
use roster_registry::names::{ShardId, ShardSetName};
use roster_registry::shards::{Cost, CostSource, ReportedCosts};

use super::Leader;
use crate::raft::rpc::{CostReport, NotLeader};

/// Maximum number of costs in one log entry, so that other writes can go between the entries.
const COSTS_PER_ENTRY: usize = LARGE_WORK / 2;

/// The averaged reports of each shard set in the current term.
pub(super) type Reports = BTreeMap<ShardSetName, ReportedCosts>;

impl Leader {
    pub fn report_costs(&self, report: &CostReport) -> Result<(), NotLeader> {
        let stamp = self.stamp().ok_or(NotLeader::NotReady)?;
        let version = self.published.load();
        if let Some(set) = version.catalog.shard_set(&report.set) {
            let mut reports = self.costs.lock();
            let reported = reports.entry(report.set.clone()).or_default();
            for (shard, cost) in &report.costs {
                reported.report(&set.table, shard, *cost, stamp.cluster_ms);
            }
        }
        Ok(())
    }

    /// Logs the costs that are out of date, and forgets the reports for deleted shards and sets.
    pub(super) async fn log_costs(&self, term: u64) {
        let reports = self.costs.lock().clone();
        for (name, reported) in reports {
            let Some(stamp) = self.stamp() else { return };
            let set = self.published.load().catalog.shard_set(&name).cloned();
            let Some(set) = set.filter(|it| it.table.settings().cost == CostSource::Reported)
            else {
                self.costs.lock().remove(&name);
                continue;
            };
            // This reads every shard of the set, which would hold up Raft's threads.
            let compared = roster_world::blocking(move || {
                (reported.updates(&set.table, stamp.cluster_ms), reported.deleted(&set.table))
            });
            let Ok((updates, deleted)) = compared.await else { return };
            if let Some(reported) = self.costs.lock().get_mut(&name) {
                deleted.iter().for_each(|shard| reported.forget(shard));
            }
            for costs in entries(&updates) {
                sometimes!("reported costs were logged");
                self.submit_and_wait(term, &SetCosts { set: name.clone(), costs }.into()).await;
            }
        }
    }
}

/// Splits costs into groups that each fit into one log entry.
fn entries(costs: &[(ShardId, Cost)]) -> Vec<Vec<(ShardId, Cost)>> {
    // Half of an entry is enough for the encoding, the costs and the name of the set.
    let longest = costs.iter().map(|(shard, _)| shard.as_str().len()).max().unwrap_or(1);
    let count = (COMMAND_BYTES_MAX / 2 / longest).min(limit!(COSTS_PER_ENTRY));
    costs.chunks(count).map(<[_]>::to_vec).collect()
}
