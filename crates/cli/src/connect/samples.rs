//! Sample cluster responses, used as test fixtures.

use roster_wire::app::CountsView;
use roster_wire::cluster::{AlarmView, ClusterView, MemberView, Role};
use roster_wire::scalar::Moment;

/// Returns a cluster with the given nodes and node 1 as the leader.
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

/// Creates a sample voting member for tests. Pass `None` as the `role` to make the member
/// unreachable.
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

/// Returns an alarm whose detail message is the same as its code.
pub(crate) fn alarm(code: &str) -> AlarmView {
    AlarmView { code: code.into(), since: Moment(0), detail: code.into() }
}
