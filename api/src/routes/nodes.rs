//! Handlers for `/v1/cluster/nodes` and `/v1/cluster/voters`: choosing the leader and the voters,
//! and draining and removing nodes.

use roster_registry::command::SetVoters;
use roster_registry::names::NodeId;
use roster_wire::cluster::{NodeChanged, VotersBody, VotersChanged};
use roster_wire::query::{DrainParams, ShrinkParams};
use roster_wire::scalar::Integer;

use crate::error::Invalid;
use crate::http::extract::{Content, NodeNumber};
use crate::http::query::Query;
use crate::http::response::{ApiResponse, HandlerResult};
use crate::registry::{NodeChange, NodeRejection};
use crate::route::{Routes, routes};
use crate::state::Api;

#[cfg(feature = "openapi")]
use crate::openapi::rejections::{
    BODY, CANNOT_LEAD, NEEDS_UPGRADE, QUORUM_AT_RISK, Rejected, UNKNOWN_NODE, WRITE,
};

pub(super) fn routes() -> Routes {
    routes! {
        PUT "/v1/cluster/voters" => set_voters;
        DELETE "/v1/cluster/nodes/{node}" => remove;
        POST "/v1/cluster/nodes/{node}/lead" => lead;
        POST "/v1/cluster/nodes/{node}/drain" => drain;
        POST "/v1/cluster/nodes/{node}/resume" => resume;
    }
}

/// Sets the number of voting nodes. The other nodes are standbys, which replicate all data and
/// serve requests. The leader picks the voters, and makes the change as soon as enough nodes have
/// caught up.
#[cfg_attr(feature = "openapi", utoipa::path(
    put,
    path = "/v1/cluster/voters",
    operation_id = "setVoters",
    tag = "cluster",
    params(ShrinkParams),
    request_body = VotersBody,
    responses(
        (status = 200, description = "The number of nodes that will vote.", body = VotersChanged),
        Rejected::<{ WRITE | BODY | QUORUM_AT_RISK | NEEDS_UPGRADE }>,
    ),
))]
async fn set_voters(
    api: Api,
    Query(ShrinkParams { shrink }): Query<ShrinkParams>,
    content: Content,
) -> HandlerResult {
    let VotersBody { count: Integer(count) } = content.json()?;
    if ![1, 3, 5, 7].contains(&count) {
        let why = "must be 1, 3, 5 or 7: an even count tolerates no more failures than the next lower count";
        return Err(Invalid::new("count", why).into());
    }
    if count == 1 && !shrink && api.current_cluster().await?.voters > 1 {
        let why = "with one voter, the cluster stops when that node fails; allow this with \
                   --shrink (shrink=true in the API)";
        return Err(NodeRejection::QuorumAtRisk(why.into()).into());
    }
    let (revision, ()) = api.propose(SetVoters { count }).await?;
    Ok(ApiResponse::json(&VotersChanged { count, revision }).at(revision))
}

/// Makes a node the leader.
#[cfg_attr(feature = "openapi", utoipa::path(
    post,
    path = "/v1/cluster/nodes/{node}/lead",
    operation_id = "makeLeader",
    tag = "cluster",
    params(NodeNumber),
    responses(
        (status = 200, description = "The node is the leader.", body = NodeChanged),
        Rejected::<{ WRITE | UNKNOWN_NODE | CANNOT_LEAD }>,
    ),
))]
async fn lead(api: Api, NodeNumber(node): NodeNumber, _: Query<()>) -> HandlerResult {
    api.registry.change_node(node, NodeChange::Lead).await?;
    changed(&api, node, "chosen as leader")
}

/// Drains a node to prepare it for maintenance.
///
/// If the node is the leader, it transfers leadership to another node. It then stands for election
/// only if no other node can win. It also reports that it is not ready, so that load balancers stop
/// sending it requests. The node still votes and stores all data. Restarting the node ends the
/// drain.
#[cfg_attr(feature = "openapi", utoipa::path(
    post,
    path = "/v1/cluster/nodes/{node}/drain",
    operation_id = "drainNode",
    tag = "cluster",
    params(NodeNumber, DrainParams),
    responses(
        (status = 200, description = "The node is drained.", body = NodeChanged),
        Rejected::<{ WRITE | UNKNOWN_NODE | QUORUM_AT_RISK }>,
    ),
))]
async fn drain(
    api: Api,
    NodeNumber(node): NodeNumber,
    Query(DrainParams { force }): Query<DrainParams>,
) -> HandlerResult {
    if !force && !api.registry.cluster().await.may_stop(node) {
        return Err(NodeRejection::QuorumAtRisk(format!(
            "without node {node}, a majority of the voters would not be available; start or resume \
             the other nodes first, or use --force (force=true in the API)"
        ))
        .into());
    }
    api.registry.drain(node, true).await?;
    changed(&api, node, "drained")
}

/// Ends a node's drain and returns the node to normal service.
#[cfg_attr(feature = "openapi", utoipa::path(
    post,
    path = "/v1/cluster/nodes/{node}/resume",
    operation_id = "resumeNode",
    tag = "cluster",
    params(NodeNumber),
    responses(
        (status = 200, description = "The node is not drained.", body = NodeChanged),
        Rejected::<{ WRITE | UNKNOWN_NODE }>,
    ),
))]
async fn resume(api: Api, NodeNumber(node): NodeNumber, _: Query<()>) -> HandlerResult {
    api.registry.drain(node, false).await?;
    changed(&api, node, "maintenance ended")
}

/// Removes a node from the cluster permanently. If it was a voter, a non-voting node (a standby)
/// takes its place. The removed node stops, and can only rejoin with an empty data directory.
#[cfg_attr(feature = "openapi", utoipa::path(
    delete,
    path = "/v1/cluster/nodes/{node}",
    operation_id = "removeNode",
    tag = "cluster",
    params(NodeNumber, ShrinkParams),
    responses(
        (status = 200, description = "The node is removed.", body = NodeChanged),
        Rejected::<{ WRITE | UNKNOWN_NODE | QUORUM_AT_RISK }>,
    ),
))]
async fn remove(
    api: Api,
    NodeNumber(node): NodeNumber,
    Query(ShrinkParams { shrink }): Query<ShrinkParams>,
) -> HandlerResult {
    api.registry.change_node(node, NodeChange::Remove { shrink }).await?;
    changed(&api, node, "removed")
}

/// Logs an operation on a node to the audit log, and renders the response. The log line is needed
/// because the event history does not record operations on nodes.
fn changed(api: &Api, node: NodeId, what: &str) -> HandlerResult {
    api.registry.log_audit(&format!("node {node}: {what}"));
    let leader = api.registry.leader().map(|leader| leader.to_string());
    Ok(ApiResponse::json(&NodeChanged { node: node.to_string(), leader }))
}
