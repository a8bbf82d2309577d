//! The parts of Envoy's v3 API that the agent reads and writes. Field names and numbers follow
//! <https://www.envoyproxy.io/docs/envoy/latest/api-v3/api>.
//!
//! `()` represents an empty message, and an `Option<u32>` declared as `message` represents a
//! `UInt32Value`. A repeated field that always has exactly one item is declared as a single field.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;

use crate::grpc::framed_before;
pub use crate::grpc::{PREFIX_BYTES, framed};

/// The path of `StreamAggregatedResources`, the only gRPC method that this server implements.
pub const METHOD: &str =
    "/envoy.service.discovery.v3.AggregatedDiscoveryService/StreamAggregatedResources";

/// The types of resources.
pub const LISTENER: &str = "type.googleapis.com/envoy.config.listener.v3.Listener";
pub const CLUSTER: &str = "type.googleapis.com/envoy.config.cluster.v3.Cluster";
pub const ASSIGNMENT: &str = "type.googleapis.com/envoy.config.endpoint.v3.ClusterLoadAssignment";

const CONNECTION_MANAGER: &str =
    "envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager";
const ROUTER: &str = "envoy.extensions.filters.http.router.v3.Router";
const PROTOCOL_OPTIONS: &str = "envoy.extensions.upstreams.http.v3.HttpProtocolOptions";

/// `Cluster.DiscoveryType.EDS` and `ApiVersion.V3`.
const EDS: i32 = 3;
const V3: i32 = 2;

/// The limit on a client's open requests to a cluster: the largest that all clients accept. Without
/// one they assume 1,024, whereas gRPC without xDS has no limit.
const OPEN_REQUESTS_MAX: u32 = i32::MAX as u32;

/// The request header that names a call's shard.
pub(super) const SHARD_HEADER: &str = "roster-shard";

/// The retries of a call that a shard's worker has rejected: as many as all gRPC libraries allow.
/// The backoff applies if the rejection has no pushback. It stays below 1 s, which Node reads as 10 s.
const SHARD_RETRIES: u32 = 4;
const SHARD_BACKOFF_MIN: Duration = Duration::from_millis(250);
const SHARD_BACKOFF_MAX: Duration = Duration::from_millis(900);

#[derive(Message)]
pub struct DiscoveryRequest {
    /// The version of the last response of this type that the client accepted, possibly on an
    /// earlier stream.
    #[prost(string, tag = "1")]
    pub version_info: String,
    #[prost(message, optional, tag = "2")]
    pub node: Option<Node>,
    #[prost(string, repeated, tag = "3")]
    pub resource_names: Vec<String>,
    #[prost(string, tag = "4")]
    pub type_url: String,
    #[prost(string, tag = "5")]
    pub response_nonce: String,
    /// Set if the client rejects (NACKs) the response identified by `response_nonce`.
    #[prost(message, optional, tag = "6")]
    pub error_detail: Option<Status>,
}

#[derive(Message)]
pub struct Node {
    #[prost(string, tag = "1")]
    pub id: String,
    #[prost(string, tag = "2")]
    pub cluster: String,
    #[prost(message, optional, tag = "4")]
    pub locality: Option<Locality>,
    #[prost(string, tag = "6")]
    pub user_agent_name: String,
}

#[derive(Message)]
pub struct Locality {
    #[prost(string, tag = "2")]
    pub zone: String,
    #[prost(string, tag = "3")]
    pub sub_zone: String,
}

#[derive(Message)]
pub struct Status {
    #[prost(string, tag = "2")]
    pub message: String,
}

#[derive(Message)]
pub struct DiscoveryResponse {
    #[prost(string, tag = "1")]
    pub version_info: String,
    #[prost(message, repeated, tag = "2")]
    pub resources: Vec<Any>,
    #[prost(string, tag = "4")]
    pub type_url: String,
    #[prost(string, tag = "5")]
    pub nonce: String,
}

/// The pre-encoded part of a [`DiscoveryResponse`]. It contains the fields that are the same for
/// all streams.
#[derive(Clone)]
pub(super) struct Resources(Bytes);

impl Resources {
    pub fn new<T: Message>(type_url: &str, all: impl IntoIterator<Item = T>) -> Self {
        let any = |it: T| Any { type_url: type_url.into(), value: it.encode_to_vec() };
        let resources = all.into_iter().map(any).collect();
        let type_url = type_url.into();
        Self(DiscoveryResponse { resources, type_url, ..Default::default() }.encode_to_vec().into())
    }

    /// Combines resources of one type. In protobuf, concatenated messages are merged.
    pub fn merged(parts: Vec<Self>) -> Self {
        match <[Self; 1]>::try_from(parts) {
            Ok([only]) => only,
            Err(parts) => Self(parts.into_iter().flat_map(|part| part.0).collect()),
        }
    }

    /// Encodes the response as a gRPC message in two buffers. The first buffer holds the frame
    /// header and the fields that are specific to this stream. The second holds the resources,
    /// which all streams share. `version` is also used as the nonce.
    pub fn framed(self, version: &str) -> [Bytes; 2] {
        let version_info = version.into();
        let nonce = version.into();
        let own = DiscoveryResponse { version_info, nonce, ..Default::default() };
        [framed_before(&own, self.0.len()), self.0]
    }
}

#[derive(PartialEq, Message)]
pub struct Any {
    #[prost(string, tag = "1")]
    pub type_url: String,
    #[prost(bytes = "vec", tag = "2")]
    pub value: Vec<u8>,
}

impl Any {
    fn of(name: &str, message: &impl Message) -> Self {
        Self { type_url: format!("type.googleapis.com/{name}"), value: message.encode_to_vec() }
    }
}

/// What a gRPC channel does with each call.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct CallPolicy {
    /// How often a call is repeated after `UNAVAILABLE`.
    pub retries: u8,
    pub timeout: Option<Duration>,
    /// If the target is a shard set, the number of shards that have a route.
    pub shards: Option<u32>,
    /// If true, a call that names none of these shards has no route.
    pub has_only_shards: bool,
}

#[derive(PartialEq, Message)]
pub struct Listener {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(message, required, tag = "19")]
    api_listener: ApiListener,
}

impl Listener {
    /// Returns the listener of a gRPC channel, which sends calls to the cluster of the same name. A
    /// call to a shard goes to the cluster `NAME/SHARD` instead. A call keeps its cluster when it is
    /// retried, so with a cluster for each owner, a retry could not follow a move.
    pub fn new(name: &str, calls: CallPolicy) -> Self {
        let CallPolicy { retries, timeout, shards, has_only_shards } = calls;
        let route = |headers, cluster, retry_policy| Route {
            r#match: RouteMatch { prefix: String::new(), headers },
            route: RouteAction {
                cluster,
                retry_policy,
                max_stream_duration: timeout
                    .map(|it| MaxStreamDuration { max_stream_duration: it.into() }),
            },
        };
        let mut routes = Vec::new();
        for shard in 0..shards.unwrap_or(0) {
            let string_match = StringMatcher { exact: shard.to_string() };
            let header = HeaderMatcher { name: SHARD_HEADER.into(), string_match };
            let retry_policy = RetryPolicy::of_shard(retries > 0);
            routes.push(route(Some(header), format!("{name}/{shard}"), Some(retry_policy)));
        }
        if !has_only_shards {
            routes.push(route(None, name.into(), RetryPolicy::of_app(retries)));
        }
        let virtual_hosts = VirtualHost { name: name.into(), domains: "*".into(), routes };
        let manager = HttpConnectionManager {
            route_config: RouteConfiguration { virtual_hosts },
            http_filters: HttpFilter { name: "router".into(), typed_config: Any::of(ROUTER, &()) },
        };
        let api_listener = ApiListener { api_listener: Any::of(CONNECTION_MANAGER, &manager) };
        Self { name: name.into(), api_listener }
    }
}

#[derive(PartialEq, Message)]
struct ApiListener {
    #[prost(message, required, tag = "1")]
    api_listener: Any,
}

#[derive(Message)]
struct HttpConnectionManager {
    #[prost(message, required, tag = "4")]
    route_config: RouteConfiguration,
    #[prost(message, required, tag = "5")]
    http_filters: HttpFilter,
}

#[derive(Message)]
struct HttpFilter {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(message, required, tag = "4")]
    typed_config: Any,
}

#[derive(Message)]
struct RouteConfiguration {
    #[prost(message, required, tag = "2")]
    virtual_hosts: VirtualHost,
}

#[derive(Message)]
struct VirtualHost {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, tag = "2")]
    domains: String,
    #[prost(message, repeated, tag = "3")]
    routes: Vec<Route>,
}

#[derive(Message)]
struct Route {
    #[prost(message, required, tag = "1")]
    r#match: RouteMatch,
    #[prost(message, required, tag = "2")]
    route: RouteAction,
}

#[derive(Message)]
struct RouteMatch {
    /// The path prefix to match. It is part of a `oneof`, so it must be encoded even when empty.
    #[prost(string, required, tag = "1")]
    prefix: String,
    #[prost(message, optional, tag = "6")]
    headers: Option<HeaderMatcher>,
}

#[derive(Message)]
struct HeaderMatcher {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(message, required, tag = "13")]
    string_match: StringMatcher,
}

#[derive(Message)]
struct StringMatcher {
    #[prost(string, tag = "1")]
    exact: String,
}

#[derive(Message)]
struct RouteAction {
    #[prost(string, tag = "1")]
    cluster: String,
    #[prost(message, optional, tag = "9")]
    retry_policy: Option<RetryPolicy>,
    /// gRPC takes its deadline from this field, and ignores the route's `timeout`.
    #[prost(message, optional, tag = "36")]
    max_stream_duration: Option<MaxStreamDuration>,
}

#[derive(Message)]
struct RetryPolicy {
    #[prost(string, tag = "1")]
    retry_on: String,
    #[prost(message, optional, tag = "2")]
    num_retries: Option<u32>,
    #[prost(message, optional, tag = "8")]
    retry_back_off: Option<RetryBackOff>,
}

impl RetryPolicy {
    /// Returns `None` for 0 retries, because gRPC rejects such a policy.
    fn of_app(retries: u8) -> Option<Self> {
        (retries > 0).then(|| Self {
            retry_on: "unavailable".into(),
            num_retries: Some(retries.into()),
            retry_back_off: None,
        })
    }

    /// Retries the rejections of a worker's guard. A call that is `UNAVAILABLE` may have run, so it
    /// is retried only if the app's policy allows that.
    fn of_shard(app_has_retries: bool) -> Self {
        let retry_on =
            if app_has_retries { "resource-exhausted,unavailable" } else { "resource-exhausted" };
        Self {
            retry_on: retry_on.into(),
            num_retries: Some(SHARD_RETRIES),
            retry_back_off: Some(RetryBackOff {
                base_interval: SHARD_BACKOFF_MIN.into(),
                max_interval: SHARD_BACKOFF_MAX.into(),
            }),
        }
    }
}

#[derive(Message)]
struct RetryBackOff {
    #[prost(message, required, tag = "1")]
    base_interval: ProtoDuration,
    #[prost(message, required, tag = "2")]
    max_interval: ProtoDuration,
}

#[derive(Message)]
struct MaxStreamDuration {
    #[prost(message, required, tag = "1")]
    max_stream_duration: ProtoDuration,
}

/// `google.protobuf.Duration`, if it is not negative.
#[derive(Message)]
struct ProtoDuration {
    #[prost(uint64, tag = "1")]
    seconds: u64,
    #[prost(uint32, tag = "2")]
    nanos: u32,
}

impl From<Duration> for ProtoDuration {
    fn from(duration: Duration) -> Self {
        Self { seconds: duration.as_secs(), nanos: duration.subsec_nanos() }
    }
}

#[derive(Message)]
pub struct Cluster {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(int32, tag = "2")]
    r#type: i32,
    #[prost(message, required, tag = "3")]
    eds_cluster_config: EdsClusterConfig,
    #[prost(message, required, tag = "10")]
    circuit_breakers: CircuitBreakers,
    #[prost(btree_map = "string, message", tag = "36")]
    typed_extension_protocol_options: BTreeMap<String, Any>,
}

impl Cluster {
    /// Returns a cluster that gets its endpoints from the assignment with the same name. Envoy
    /// forwards each request with the HTTP version that the downstream client used.
    pub(super) fn new(name: &str) -> Self {
        let options = Any::of(PROTOCOL_OPTIONS, &HttpProtocolOptions::default());
        let eds_config = ConfigSource { ads: (), resource_api_version: V3 };
        Self {
            name: name.into(),
            r#type: EDS,
            eds_cluster_config: EdsClusterConfig { eds_config },
            circuit_breakers: CircuitBreakers {
                thresholds: Thresholds { max_requests: Some(OPEN_REQUESTS_MAX) },
            },
            typed_extension_protocol_options: [(PROTOCOL_OPTIONS.into(), options)].into(),
        }
    }
}

#[derive(Message)]
struct CircuitBreakers {
    #[prost(message, required, tag = "1")]
    thresholds: Thresholds,
}

#[derive(Message)]
struct Thresholds {
    #[prost(message, optional, tag = "4")]
    max_requests: Option<u32>,
}

#[derive(Message)]
struct EdsClusterConfig {
    #[prost(message, required, tag = "1")]
    eds_config: ConfigSource,
}

#[derive(Message)]
struct ConfigSource {
    #[prost(message, required, tag = "3")]
    ads: (),
    #[prost(int32, tag = "6")]
    resource_api_version: i32,
}

#[derive(Message)]
struct HttpProtocolOptions {
    #[prost(message, required, tag = "4")]
    use_downstream_protocol_config: UseDownstreamHttpConfig,
}

#[derive(Message)]
struct UseDownstreamHttpConfig {
    #[prost(message, required, tag = "1")]
    http_protocol_options: (),
    #[prost(message, required, tag = "2")]
    http2_protocol_options: (),
}

#[derive(Message)]
pub struct ClusterLoadAssignment {
    #[prost(string, tag = "1")]
    pub cluster_name: String,
    #[prost(message, repeated, tag = "2")]
    pub endpoints: Vec<LocalityLbEndpoints>,
    #[prost(message, optional, tag = "4")]
    pub policy: Option<Policy>,
}

impl ClusterLoadAssignment {
    pub(super) fn new(name: &str, endpoints: Vec<LocalityLbEndpoints>) -> Self {
        Self { cluster_name: name.into(), endpoints, policy: None }
    }

    /// Returns an assignment that tells the client to fail all calls immediately, for the reason
    /// `why`. Even such an assignment must contain an endpoint, so it has a `placeholder`.
    pub(super) fn dropping_all(name: &str, placeholder: SocketAddr, why: &str) -> Self {
        let category = why.into();
        let drop_overloads =
            DropOverload { category, drop_percentage: FractionalPercent { numerator: 100 } };
        Self { policy: Some(Policy { drop_overloads }), ..Self::unreachable(name, placeholder) }
    }

    /// Returns an assignment whose only endpoint is `placeholder`, which refuses connections. Unlike
    /// with [`Self::dropping_all`], calls that are wait-for-ready wait for the next assignment.
    pub(super) fn unreachable(name: &str, placeholder: SocketAddr) -> Self {
        let placeholder = vec![LbEndpoint::new(placeholder, 1)];
        Self::new(name, vec![LocalityLbEndpoints::new(Locality::default(), 0, placeholder)])
    }
}

#[derive(Message)]
pub struct Policy {
    #[prost(message, required, tag = "2")]
    drop_overloads: DropOverload,
}

#[derive(Message)]
struct DropOverload {
    #[prost(string, tag = "1")]
    category: String,
    #[prost(message, required, tag = "2")]
    drop_percentage: FractionalPercent,
}

#[derive(Message)]
struct FractionalPercent {
    #[prost(uint32, tag = "1")]
    numerator: u32,
}

#[derive(Message)]
pub struct LocalityLbEndpoints {
    #[prost(message, required, tag = "1")]
    pub locality: Locality,
    #[prost(message, repeated, tag = "2")]
    pub lb_endpoints: Vec<LbEndpoint>,
    #[prost(message, optional, tag = "3")]
    pub load_balancing_weight: Option<u32>,
    #[prost(uint32, tag = "5")]
    pub priority: u32,
}

impl LocalityLbEndpoints {
    /// Returns a locality whose weight is the sum of its endpoints' weights. gRPC reads only the
    /// weights of localities, and Envoy only those of endpoints.
    pub(super) fn new(locality: Locality, priority: u32, lb_endpoints: Vec<LbEndpoint>) -> Self {
        let load_balancing_weight = lb_endpoints.iter().map(|it| it.load_balancing_weight).sum();
        Self { locality, lb_endpoints, load_balancing_weight, priority }
    }
}

#[derive(Message)]
pub struct LbEndpoint {
    #[prost(message, required, tag = "1")]
    pub endpoint: Endpoint,
    #[prost(message, optional, tag = "4")]
    pub load_balancing_weight: Option<u32>,
}

impl LbEndpoint {
    pub(super) fn new(address: SocketAddr, weight: u32) -> Self {
        let socket_address =
            SocketAddress { address: address.ip().to_string(), port_value: address.port().into() };
        let endpoint = Endpoint { address: Address { socket_address }, hostname: String::new() };
        Self { endpoint, load_balancing_weight: Some(weight) }
    }
}

#[derive(Message)]
pub struct Endpoint {
    #[prost(message, required, tag = "1")]
    pub address: Address,
    /// Clients use it only if a route asks them to.
    #[prost(string, tag = "3")]
    pub hostname: String,
}

#[derive(Message)]
pub struct Address {
    #[prost(message, required, tag = "1")]
    pub socket_address: SocketAddress,
}

#[derive(Message)]
pub struct SocketAddress {
    #[prost(string, tag = "2")]
    pub address: String,
    #[prost(uint32, tag = "3")]
    pub port_value: u32,
}
