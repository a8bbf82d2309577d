//! An xDS client for simulated tests, which can be made to misbehave. Real xDS clients are tested
//! in `cluster-tests/xds`.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use h2::client::SendRequest;
use h2::{RecvStream, SendStream};
use prost::Message;
use roster_agent::xds::messages::{
    ASSIGNMENT, ClusterLoadAssignment, DiscoveryRequest, DiscoveryResponse, LbEndpoint, Locality,
    METHOD, Node, PREFIX_BYTES, Status, framed,
};
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

/// The priority and weight of each endpoint address. Empty if all calls should be dropped.
pub type List = BTreeMap<SocketAddr, (u32, u32)>;

/// The user agents of real clients.
pub const GO: &str = "gRPC Go";
pub const NODE: &str = "gRPC Node Pure JS";
pub const PYTHON: &str = "gRPC C-core linux Python";

/// What a client retains when it reconnects.
#[derive(Clone, Default)]
pub struct Memory {
    /// The version of the last endpoint assignment that the client accepted.
    accepted: String,
    /// For each assignment, the names of the localities that have instances.
    pub localities: BTreeMap<String, BTreeSet<String>>,
}

/// Returns the addresses that a client calls as long as it can connect to one of them.
pub fn first_priority(list: &List) -> impl Iterator<Item = &SocketAddr> {
    list.iter().filter(|(_, (priority, _))| *priority == 0).map(|(address, _)| address)
}

/// An HTTP/2 connection to an agent. Dropping it closes the socket without closing its streams
/// first.
pub struct Connection {
    requests: SendRequest<Bytes>,
    _task: AbortOnDropHandle<()>,
}

pub struct Stream {
    pub node: Node,
    pub memory: Memory,
    /// True if the client, like Python and Node, would keep dialing a locality that is not retired.
    keeps_localities: bool,
    names: Vec<String>,
    last: DiscoveryResponse,
    pub output: SendStream<Bytes>,
    input: RecvStream,
    unparsed: BytesMut,
}

fn stringify(why: impl ToString) -> String {
    why.to_string()
}

impl Connection {
    pub async fn to(address: SocketAddr) -> Result<Self, String> {
        let socket =
            roster_world::connect(&[address], Duration::from_secs(5)).await.map_err(stringify)?;
        let (requests, connection) = h2::client::handshake(socket).await.map_err(stringify)?;
        Ok(Self {
            requests,
            _task: AbortOnDropHandle::new(tokio::spawn(async { drop(connection.await) })),
        })
    }

    /// Opens a discovery stream, identifying as a caller from the app `shop`.
    pub async fn stream(&self) -> Result<Stream, String> {
        self.call(METHOD).await
    }

    pub async fn call(&self, path: &str) -> Result<Stream, String> {
        let request =
            http::Request::post(format!("http://agent{path}")).body(()).map_err(stringify)?;
        let mut requests = self.requests.clone().ready().await.map_err(stringify)?;
        let (response, output) = requests.send_request(request, false).map_err(stringify)?;
        let input = response.await.map_err(stringify)?.into_body();
        let node = Node { id: "caller".into(), cluster: "shop".into(), ..Node::default() };
        Ok(Stream {
            node,
            memory: Memory::default(),
            keeps_localities: false,
            names: Vec::new(),
            last: DiscoveryResponse::default(),
            output,
            input,
            unparsed: BytesMut::default(),
        })
    }
}

impl Stream {
    pub fn set_zone(&mut self, zone: &str) {
        self.node.locality = Some(Locality { zone: zone.into(), ..Locality::default() });
    }

    #[must_use]
    pub fn with_user_agent(mut self, name: &str) -> Self {
        self.node.user_agent_name = name.into();
        self.keeps_localities = [NODE, PYTHON].contains(&name);
        self
    }

    /// Subscribes to the named resources. The request does not ACK or NACK any response.
    pub fn ask(&mut self, kind: &str, names: &[&str]) {
        self.names = names.iter().map(stringify).collect();
        self.send(kind, String::new(), None);
    }

    /// ACKs the last response. If a `rejection` message is given, NACKs the response with that
    /// message instead.
    pub fn respond(&mut self, rejection: Option<&str>) {
        let DiscoveryResponse { version_info, type_url, nonce, .. } =
            std::mem::take(&mut self.last);
        if rejection.is_none() {
            self.memory.accepted = version_info;
        }
        self.send(&type_url, nonce, rejection.map(|it| Status { message: it.into() }));
    }

    fn send(&mut self, kind: &str, response_nonce: String, error_detail: Option<Status>) {
        let request = DiscoveryRequest {
            version_info: self.memory.accepted.clone(),
            node: Some(std::mem::take(&mut self.node)),
            resource_names: self.names.clone(),
            type_url: kind.into(),
            response_nonce,
            error_detail,
        };
        // A send error is reported by the next read.
        drop(self.output.send_data(framed(&request), false));
    }

    /// Returns the next response. If the stream has ended, returns its gRPC status as an error of
    /// the form `CODE MESSAGE`. This method is cancel safe.
    pub async fn response(&mut self) -> Result<&DiscoveryResponse, String> {
        loop {
            let length = self.unparsed.get(1..PREFIX_BYTES).map(|mut it| it.get_u32() as usize);
            if let Some(length) = length.filter(|it| self.unparsed.len() >= PREFIX_BYTES + it) {
                self.unparsed.advance(PREFIX_BYTES);
                self.last =
                    DiscoveryResponse::decode(self.unparsed.split_to(length)).map_err(stringify)?;
                return Ok(&self.last);
            }
            let Some(data) = self.input.data().await.transpose().map_err(stringify)? else {
                let trailers =
                    self.input.trailers().await.map_err(stringify)?.ok_or("no status")?;
                let field = |name| String::from_utf8_lossy(trailers[name].as_bytes());
                return Err(format!("{} {}", field("grpc-status"), field("grpc-message")));
            };
            self.input.flow_control().release_capacity(data.len()).map_err(stringify)?;
            self.unparsed.extend_from_slice(&data);
        }
    }

    /// Returns the name and the endpoint list from the next endpoint assignment, without its
    /// placeholders. Panics if the assignment would harm a real client.
    pub async fn list(&mut self) -> Result<(String, List), String> {
        let [resource] = &self.response().await?.resources[..] else {
            return Err("expected exactly one resource".into());
        };
        let assignment = ClusterLoadAssignment::decode(&resource.value[..]).map_err(stringify)?;
        let mut list = List::new();
        let mut addresses = BTreeSet::new();
        let mut names = BTreeSet::new();
        let mut with_instances = BTreeSet::new();
        for locality in assignment.endpoints.iter().filter(|_| assignment.policy.is_none()) {
            let name = &locality.locality.sub_zone;
            assert!(names.insert(name), "gRPC would reject the locality {name} twice");
            for endpoint in &locality.lb_endpoints {
                let address = address_of(endpoint);
                assert!(addresses.insert(address), "gRPC would reject {address} twice");
                if !is_placeholder(address) {
                    let weight = endpoint.load_balancing_weight.unwrap_or(0);
                    list.insert(address, (locality.priority, weight));
                    with_instances.insert(name.clone());
                }
            }
        }
        let priorities = BTreeSet::from_iter(assignment.endpoints.iter().map(|it| it.priority));
        let has_gap = (0..).zip(&priorities).any(|(expected, it)| *it != expected);
        assert!(!has_gap, "gRPC would reject the priorities {priorities:?}");

        let before = self.memory.localities.insert(assignment.cluster_name.clone(), with_instances);
        let lost = before.into_iter().flatten().find(|name| !names.contains(name));
        assert_eq!(lost.filter(|_| self.keeps_localities), None, "a locality was not retired");
        Ok((assignment.cluster_name, list))
    }
}

fn address_of(endpoint: &LbEndpoint) -> SocketAddr {
    let at = &endpoint.endpoint.address.socket_address;
    SocketAddr::new(at.address.parse().expect("an IP address"), at.port_value as u16)
}

fn is_placeholder(address: SocketAddr) -> bool {
    address.port() == 1 && address.ip().to_string().starts_with("127.0.0.")
}

/// Subscribes to the named resources like a gRPC client, and reconnects when the stream fails.
/// Passes each endpoint list to the `take` callback. Before each callback and each reconnect,
/// sleeps for the duration that `pause` returns.
pub async fn subscribe(
    agent: SocketAddr,
    user_agent: &str,
    names: &[&str],
    pause: impl Fn() -> Duration,
    mut take: impl FnMut(String, List),
) -> Infallible {
    let mut memory = Memory::default();
    loop {
        let subscription = async {
            let connection = Connection::to(agent).await?;
            let mut stream = connection.stream().await?.with_user_agent(user_agent);
            stream.memory = memory.clone();
            stream.ask(ASSIGNMENT, names);
            loop {
                let (name, list) = stream.list().await?;
                sleep(pause()).await;
                take(name, list);
                stream.respond(None);
                memory = stream.memory.clone();
            }
        };
        let _: Result<Infallible, String> = subscription.await;
        sleep(pause()).await;
    }
}
