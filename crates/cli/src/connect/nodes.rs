//! Discovers all nodes of a cluster by querying one of them.

use std::time::Duration;

use roster_client::{ApiResponse, Call, Client, Error, Options, Outcome};
use roster_wire::cluster::{ClusterView, MemberView, Role};

use crate::connect::connection::Connection;
use crate::show::output::note;

/// Returns a connection to all nodes, at the addresses that the cluster reports.
///
/// Returns `connection` unchanged if it uses an admin socket, or if it already has as many
/// addresses as the cluster has nodes. The user's addresses are preferred because nodes in
/// containers may report addresses that this machine cannot reach.
pub async fn find_nodes(connection: &Connection) -> Result<Connection, Error> {
    let cluster: ClusterView = read_cluster(connection).await?.json()?;
    if connection.nodes().len() == cluster.nodes.len() {
        Ok(connection.clone())
    } else {
        to_members(connection, cluster)
    }
}

/// Asks the cluster for the addresses of its nodes, and returns a connection that uses all of them.
/// Followers and standbys (non-voting nodes) are listed first, and the leader last. If `connection`
/// uses an admin socket, it is returned unchanged.
pub async fn find_followers(connection: &Connection) -> Result<Connection, Error> {
    let mut cluster: ClusterView = read_cluster(connection).await?.json()?;
    cluster.nodes.sort_by_key(expensive_work_order);
    to_members(connection, cluster)
}

/// Returns the sort key for choosing a node for expensive work, such as a backup. The leader sorts
/// last, because slowing it down slows down the whole cluster.
fn expensive_work_order(node: &MemberView) -> u8 {
    match node.role {
        Some(Role::Follower | Role::Standby) => 0,
        Some(Role::Leader) => 2,
        _ => 1,
    }
}

/// Returns a connection to the member addresses listed in `cluster`. If none of these addresses is
/// usable (see [`member_endpoints`]), returns `connection` unchanged.
fn to_members(connection: &Connection, cluster: ClusterView) -> Result<Connection, Error> {
    if cluster.nodes.is_empty() && !connection.is_admin_socket() {
        return Err(Error::NoResponse {
            is_closed: false,
            endpoint: connection.endpoints.clone(),
            detail: "the node does not belong to a cluster yet".into(),
            outcome: Outcome::Nothing,
        });
    }
    let all = member_endpoints(connection, cluster.nodes.iter().map(|node| &node.api))?;
    Ok(if all.is_empty() { connection.clone() } else { connection.at(all.join(",")) })
}

/// Converts the API addresses that the cluster reports to endpoints. Skips, with a warning, any
/// address that is malformed or would cause the token to be sent unencrypted. Returns an empty list
/// for an admin socket, which reaches only its own node.
pub(crate) fn member_endpoints<'a>(
    connection: &Connection,
    addresses: impl IntoIterator<Item = &'a String>,
) -> Result<Vec<String>, Error> {
    if connection.is_admin_socket() {
        return Ok(Vec::new());
    }
    let client = connection.client()?;
    let mut endpoints = Vec::new();
    for api in addresses {
        match client.member_endpoint(api) {
            Ok(endpoint) => endpoints.push(endpoint),
            Err(e) => note(&e.to_string()),
        }
    }
    Ok(endpoints)
}

/// Fetches the member list from `/v1/cluster`. A node that is starting or has a new disk returns an
/// empty list. If that happens, this function asks each node in `connection`, and returns the empty
/// response only if no node knows the members.
async fn read_cluster(connection: &Connection) -> Result<ApiResponse, Error> {
    let call = || Call::get("/v1/cluster".into());
    let has_members =
        |response: &ApiResponse| response.json().is_ok_and(|c: ClusterView| !c.nodes.is_empty());
    let first = connection.client()?.send(call()).await?;
    if !has_members(&first) {
        for node in connection.nodes() {
            let other = client_without_retries(&connection.at(node))?.send(call()).await;
            if let Some(response) = other.ok().filter(has_members) {
                return Ok(response);
            }
        }
    }
    Ok(first)
}

/// Creates a client that tries each node once and does not retry.
pub fn client_without_retries(connection: &Connection) -> Result<Client, Error> {
    connection.client_with(Options { retry_timeout: Duration::ZERO, ..Options::default() })
}

#[cfg(test)]
mod tests {
    use Role::{Follower, Leader, Outside, Standby};

    use super::*;
    use crate::connect::samples::member;

    #[test]
    fn the_leader_comes_after_followers_and_standbys() {
        let roles = [Some(Leader), None, Some(Standby), Some(Outside), Some(Follower)];
        let mut nodes = roles.map(|role| member(1, role));
        nodes.sort_by_key(expensive_work_order);
        let expected = [Some(Standby), Some(Follower), None, Some(Outside), Some(Leader)];
        assert_eq!(nodes.map(|node| node.role), expected);
    }
}
