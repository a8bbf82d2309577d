//! Answers of a cluster, for tests to start from.

use roster_wire::app::CountsView;
use roster_wire::cluster::{AlarmView, ClusterView, MemberView, Role};
use roster_wire::scalar::Moment;

/// A cluster of these nodes whose leader is node 1.
pub(crate) fn cluster(nodes: Vec<MemberView>) -> ClusterView {
    ClusterView {
        cluster_id: Some("01J".into()),
        leader: Some("1".into()),
        term: 7,
        cluster_version: 1,
        can_upgrade: false,
        voters: nodes.len(),
        nodes,
        alarms: Vec::new(),
        self_preservation: None,
        counts: CountsView::default(),
        heartbeats_per_second: None,
    }
}

/// A voter; without a role, it is unreachable.
pub(crate) fn member(id: u8, role: Option<Role>) -> MemberView {
    MemberView {
        id: id.to_string(),
        api: format!("10.0.0.{id}:7400"),
        peer: format!("10.0.0.{id}:7500"),
        role,
        votes: true,
        drained: false,
        may_stop: false,
        commit: None,
        applied: None,
        lag: None,
        state_hash: None,
        state_hash_at: None,
        version: None,
        last_backup: None,
    }
}

/// An alarm that has its code as its detail.
pub(crate) fn alarm(code: &str) -> AlarmView {
    AlarmView { code: code.into(), since: Moment(0), detail: code.into() }
}
