//! Fallback addresses of other nodes, which the client learns from the cluster and uses while no
//! configured address responds. This keeps a client working after all the nodes that it was
//! configured with have been replaced.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use roster_wire::cluster::{ClusterView, MemberView, NodeView};
use tokio::time::sleep_until;

use crate::credentials::Authorization;
use crate::endpoints::{Endpoint, Endpoints};
use crate::periodic::Periodic;
use crate::preferred_node::RETURN_CHECK_INTERVAL;
use crate::{ApiResponse, Call, Client, Code, Error, Options};

/// Delay between the creation of a client and its first read of the cluster's member list. The
/// delay saves short-lived processes the extra requests.
const FIRST_REFRESH_DELAY: Duration = Duration::from_secs(2);

/// Interval between reads of the member list.
pub(super) const REFRESH_INTERVAL: Range<Duration> = Duration::from_mins(5)..Duration::from_mins(6);

/// Timeout of each request that reads the member list or checks an address.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// A client for one node, from [`Client::each_node`].
#[derive(Clone, Debug)]
pub struct SingleNode {
    pub url: String,
    /// Whether the cluster has reported the address, which is not a configured endpoint. It may
    /// still lead to the same node as one of those.
    pub is_learned: bool,
    pub client: Client,
}

impl Client {
    /// Converts `api`, an address from the cluster's member list, to an endpoint. Use it to query
    /// individual nodes with the credentials of this client.
    ///
    /// # Errors
    /// [`Error::Invalid`] if `api` is not exactly one `HOST:PORT`, or if the token would go
    /// unencrypted to an address that is not one of this client's endpoints.
    pub fn member_endpoint(&self, api: &str) -> Result<String, Error> {
        let rejected = |why: &str| Error::Invalid(format!("cannot query the node at {api}: {why}"));
        let Some(endpoint) = self.endpoints.parse_reported(api) else {
            return Err(rejected("the address is not HOST:PORT; check the node's --advertise-api"));
        };
        let is_configured = self.endpoints.configured().contains(&endpoint);
        if !is_configured && self.options.exposes_token(&self.endpoints) {
            return Err(rejected(
                "the token would be sent unencrypted to an address that is not a configured \
                 endpoint; use https://, or add this address to the endpoints",
            ));
        }
        if self.endpoints.uses_tls() || self.options.token.is_some() {
            Ok(endpoint.url(""))
        } else {
            Ok(endpoint.to_string())
        }
    }

    /// Returns a client for each configured endpoint, and then for each one learned from the cluster.
    /// Each calls only its node, once, for at most `timeout`. They read the token file anew and open
    /// their own connections, and their failures do not affect this client. Use them to find out
    /// which nodes work.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the token file cannot be used any more.
    pub fn each_node(&self, timeout: Duration) -> Result<Vec<SingleNode>, Error> {
        let options = Arc::new(Options {
            call_timeout: timeout,
            retry_timeout: Duration::ZERO,
            ..Options::clone(&self.options)
        });
        let connections = Arc::new(self.connections.unshared()?);
        let mut nodes = Vec::new();
        for endpoint in self.endpoints.known() {
            let client = Self {
                connections: connections.clone(),
                endpoints: Arc::new(Endpoints::new(vec![endpoint.clone()])),
                authorization: Arc::new(Authorization::new(options.token.clone())?),
                options: options.clone(),
                member_refresh: None,
                return_check: Arc::new(Periodic::new(RETURN_CHECK_INTERVAL)),
                liveness_checks: Arc::default(),
                ..self.clone()
            };
            let is_learned = !self.endpoints.configured().contains(&endpoint);
            nodes.push(SingleNode { url: endpoint.url(""), is_learned, client });
        }
        nodes.sort_by_cached_key(|node| (node.is_learned, node.url.clone()));
        Ok(nodes)
    }

    /// Records that an endpoint responded. If a read of the member list is due, spawns a task
    /// that reads the list from the preferred endpoint.
    pub(super) fn record_response(&self) {
        self.endpoints.record_response();
        self.return_if_due();
        if let Some(refresh) = self.member_refresh.as_ref().filter(|it| it.claim_if_due()) {
            let not_before = refresh.created + FIRST_REFRESH_DELAY;
            let client = self.clone();
            tokio::spawn(async move {
                sleep_until(not_before).await;
                client.read_members(client.endpoints.get(client.endpoints.current())).await;
            });
        }
    }

    /// Records a failed attempt. A node without a leader may be partitioned from the cluster, so it
    /// is treated like a node that did not respond.
    pub(super) fn failed(&self, at: usize, error: &Error, is_subscriber: bool) {
        let is_lost = matches!(error, Error::NoResponse { .. })
            || matches!(error.code(), Some(Code::NoLeader | Code::NotReady | Code::Timeout));
        if is_lost && self.endpoints.record_no_response(at, is_subscriber) {
            // The client has just fallen back to addresses that it learned from the cluster. The
            // configured nodes may have been replaced, or may be back in a moment.
            self.member_refresh.iter().for_each(|refresh| refresh.make_due());
            self.return_check.make_due();
        }
    }

    async fn read_members(&self, source: Endpoint) {
        // Keep the previously learned endpoints if the list cannot be read or has no reachable
        // member.
        let response = self.send_only_to(&source, Call::get("/v1/cluster".into())).await;
        if let Ok(cluster) = response.and_then(|it| it.json::<ClusterView>()) {
            let found = cluster.nodes.iter().map(|member| self.reach(&cluster, member));
            let mut found: Vec<_> = join_all(found).await.into_iter().flatten().collect();
            // Shuffle, so that clients do not all fall back to the same node when their configured
            // endpoint, such as a load balancer, dies.
            fastrand::shuffle(&mut found);
            if !found.is_empty() {
                self.endpoints.learn(found);
            }
        }
    }

    /// Returns a member's endpoint, after checking that the member really responds at its
    /// advertised address. Returns `None` if the check fails, or if the endpoint is already
    /// configured. The check is needed because, if this client connects through a proxy, the
    /// advertised address may be unreachable or lead to another cluster.
    async fn reach(&self, cluster: &ClusterView, member: &MemberView) -> Option<Endpoint> {
        let endpoint = self.endpoints.parse_reported(&member.api)?;
        if self.endpoints.configured().contains(&endpoint) {
            return None;
        }
        let call = Call::get("/v1/node".into()).on_new_connection();
        let node: NodeView = self.send_only_to(&endpoint, call).await.ok()?.json().ok()?;
        (node.cluster_id == cluster.cluster_id && node.id == member.id).then_some(endpoint)
    }

    /// Sends a call to the given endpoint, without failing over to other endpoints.
    pub(super) async fn send_only_to(
        &self,
        endpoint: &Endpoint,
        call: Call,
    ) -> Result<ApiResponse, Error> {
        let endpoints = Arc::new(Endpoints::new(vec![endpoint.clone()]));
        let only = Self { endpoints, ..self.clone() };
        only.send_to(0, &call, RESPONSE_TIMEOUT, RESPONSE_TIMEOUT).await
    }
}
