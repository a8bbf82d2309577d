//! Builds the responses that describe the status of the cluster and its nodes.

use roster_registry::catalog::Catalog;
use roster_wire::cluster::{AlarmView, ClusterView, MemberView, NodeView, SampleView};
use roster_wire::scalar::{Hex, Moment};

use super::{self_preservation, shard_alarms};
use crate::registry::{
    Alarm, ClusterNode, ClusterStatus, NodeStatus, Sample, SelfPreservationSettings,
};

impl From<NodeStatus> for NodeView {
    fn from(node: NodeStatus) -> Self {
        Self {
            id: node.id.to_string(),
            cluster_id: node.cluster_id,
            role: node.role,
            leader: node.leader.map(|id| id.to_string()),
            term: node.term,
            commit: node.commit,
            applied: node.applied,
            state_hash: Hex(node.state_hash),
            state_hashes: node.state_hashes.into_iter().map(|(i, h)| (i, Hex(h))).collect(),
            version: node.version.into(),
            cpu_seconds: node.cpu_seconds,
            memory_bytes: node.memory_bytes,
            certificate_expires_at: node.certificate_expires_at_ms.map(Moment),
            loading: node.loading,
        }
    }
}

/// Builds the response to `GET /v1/cluster`. If this node has not loaded its state yet, `catalog`
/// is `None` and all counts are zero.
pub(crate) fn cluster_view(
    cluster: ClusterStatus,
    catalog: Option<&Catalog>,
    settings: SelfPreservationSettings,
) -> ClusterView {
    let of_shard_sets = catalog.into_iter().flat_map(shard_alarms::alarms);
    let preserved_scopes = catalog.into_iter().flat_map(self_preservation::alarms);
    let responses = cluster.nodes.iter().filter_map(|node| node.response.as_ref());
    let commit = responses.map(|response| response.commit).max().unwrap_or(0);
    let cluster_versions =
        cluster.nodes.iter().map(|node| node.response.as_ref().map_or(0, |a| a.cluster_version));
    let lowest = cluster_versions.min().unwrap_or(0);
    let view = |node: &ClusterNode| member_view(node, commit, cluster.may_stop(node.id));
    let nodes = cluster.nodes.iter().map(view).collect();
    let alarms = cluster.alarms.into_iter().chain(of_shard_sets).chain(preserved_scopes);
    let alarms = alarms.chain(catalog.and_then(grace_period_alarm));
    ClusterView {
        cluster_id: cluster.cluster_id,
        leader: cluster.leader.map(|id| id.to_string()),
        term: cluster.term,
        cluster_version: cluster.cluster_version,
        can_upgrade: cluster.cluster_version < lowest,
        voters: cluster.voters,
        nodes,
        alarms: alarms.map(AlarmView::from).collect(),
        self_preservation: catalog
            .and_then(|catalog| self_preservation::view(catalog, settings).unless_idle()),
        counts: catalog.map(|catalog| catalog.total_counts().into()).unwrap_or_default(),
        heartbeats_per_second: cluster.heartbeats_per_second,
    }
}

/// Returns an alarm if the cluster is in the grace period that follows a restore from a backup.
fn grace_period_alarm(catalog: &Catalog) -> Option<Alarm> {
    let detail = format!(
        "the cluster was restored from a backup and will not grant locks, elections or shards for \
         up to another {} s. This delay gives clients that still hold them in the old cluster time \
         to stop. No action is needed",
        catalog.grace_left_ms()?.div_ceil(1_000)
    );
    // A cluster's revisions start at its creation time in microseconds.
    Some(Alarm::new("grace-period", catalog.clock().began_after.0 / 1_000, detail))
}

/// Removes all details that may contain app names, for callers who may not read all apps.
pub(crate) fn hide_names(view: &mut ClusterView) {
    view.self_preservation = None;
    for alarm in &mut view.alarms {
        alarm.detail = "to read the details, use a token with the grant \"read *\"".to_owned();
    }
}

impl From<Sample> for SampleView {
    fn from(Sample { at_ms, up, instances, heartbeats_per_second }: Sample) -> Self {
        Self { time: Moment(at_ms), up, instances, heartbeats_per_second }
    }
}

fn member_view(node: &ClusterNode, commit: u64, may_stop: bool) -> MemberView {
    let response = node.response.as_ref();
    MemberView {
        id: node.id.to_string(),
        api: node.api.clone(),
        peer: node.peer.clone(),
        role: response.map(|response| response.role),
        votes: node.votes,
        drained: response.is_some_and(|response| response.is_drained),
        may_stop,
        commit: response.map(|response| response.commit),
        applied: response.map(|response| response.applied),
        lag: response
            .filter(|response| response.applied > 0 || commit == 0)
            .map(|response| commit.saturating_sub(response.applied)),
        state_hash: response.map(|response| Hex(response.state_hash)),
        state_hash_at: response.map(|response| response.applied),
        version: response.map(|response| response.version.clone()),
        last_backup: response.and_then(|response| response.backup_served_at_ms).map(Moment),
    }
}

impl From<Alarm> for AlarmView {
    fn from(alarm: Alarm) -> Self {
        Self { code: alarm.code.into(), since: Moment(alarm.since_ms), detail: alarm.detail }
    }
}
