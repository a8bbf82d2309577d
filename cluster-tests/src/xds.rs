//! A client of xDS for the simulation, which can misbehave. The real ones are tested in `cluster-tests/xds`.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use h2::client::SendRequest;
use h2::{RecvStream, SendStream};
use prost::Message;
use roster_agent::xds::messages::{
    ASSIGNMENT, ClusterLoadAssignment, DiscoveryRequest, DiscoveryResponse, Locality, METHOD, Node,
    PREFIX_BYTES, Status, framed,
};
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

/// The priority and the weight of each address. It is empty if all calls are to be dropped.
pub type List = BTreeMap<SocketAddr, (u32, u32)>;

/// Dropping it closes the socket, without a word about its streams.
pub struct Connection {
    requests: SendRequest<Bytes>,
    _task: AbortOnDropHandle<()>,
}

pub struct Stream {
    pub node: Node,
    /// The version of the last assignment that it has accepted.
    pub accepted: String,
    names: Vec<String>,
    last: DiscoveryResponse,
    pub output: SendStream<Bytes>,
    input: RecvStream,
    unparsed: BytesMut,
}

fn text(why: impl ToString) -> String {
    why.to_string()
}

impl Connection {
    pub async fn to(address: SocketAddr) -> Result<Self, String> {
        let socket =
            roster_world::connect(&[address], Duration::from_secs(5)).await.map_err(text)?;
        let (requests, connection) = h2::client::handshake(socket).await.map_err(text)?;
        Ok(Self {
            requests,
            _task: AbortOnDropHandle::new(tokio::spawn(async { drop(connection.await) })),
        })
    }

    /// Opens a stream of a caller of the app `shop`.
    pub async fn stream(&self) -> Result<Stream, String> {
        self.call(METHOD).await
    }

    pub async fn call(&self, path: &str) -> Result<Stream, String> {
        let request = http::Request::post(format!("http://agent{path}")).body(()).map_err(text)?;
        let mut requests = self.requests.clone().ready().await.map_err(text)?;
        let (response, output) = requests.send_request(request, false).map_err(text)?;
        let input = response.await.map_err(text)?.into_body();
        let node = Node { id: "caller".into(), cluster: "shop".into(), ..Node::default() };
        let (accepted, names, last, unparsed) = Default::default();
        Ok(Stream { node, accepted, names, last, output, input, unparsed })
    }
}

impl Stream {
    #[must_use]
    pub fn in_zone(mut self, zone: &str) -> Self {
        self.node.locality = Some(Locality { zone: zone.into(), ..Locality::default() });
        self
    }

    /// Sends a request that answers nothing.
    pub fn ask(&mut self, kind: &str, names: &[&str]) {
        self.names = names.iter().map(text).collect();
        self.send(kind, String::new(), None);
    }

    /// Answers the last response.
    pub fn respond(&mut self, rejection: Option<&str>) {
        let DiscoveryResponse { version_info, type_url, nonce, .. } =
            std::mem::take(&mut self.last);
        if rejection.is_none() {
            self.accepted = version_info;
        }
        self.send(&type_url, nonce, rejection.map(|it| Status { message: it.into() }));
    }

    fn send(&mut self, kind: &str, response_nonce: String, error_detail: Option<Status>) {
        let request = DiscoveryRequest {
            version_info: self.accepted.clone(),
            node: Some(std::mem::take(&mut self.node)),
            resource_names: self.names.clone(),
            type_url: kind.into(),
            response_nonce,
            error_detail,
        };
        // The next read tells of a failure.
        drop(self.output.send_data(framed(&request), false));
    }

    /// Returns the next response, or else the status of the stream as `CODE TEXT`. Cancel safe.
    pub async fn response(&mut self) -> Result<&DiscoveryResponse, String> {
        loop {
            let length = self.unparsed.get(1..PREFIX_BYTES).map(|mut it| it.get_u32() as usize);
            if let Some(length) = length.filter(|it| self.unparsed.len() >= PREFIX_BYTES + it) {
                self.unparsed.advance(PREFIX_BYTES);
                self.last =
                    DiscoveryResponse::decode(self.unparsed.split_to(length)).map_err(text)?;
                return Ok(&self.last);
            }
            let Some(data) = self.input.data().await.transpose().map_err(text)? else {
                let trailers = self.input.trailers().await.map_err(text)?.ok_or("no status")?;
                let field = |name| String::from_utf8_lossy(trailers[name].as_bytes());
                return Err(format!("{} {}", field("grpc-status"), field("grpc-message")));
            };
            self.input.flow_control().release_capacity(data.len()).map_err(text)?;
            self.unparsed.extend_from_slice(&data);
        }
    }

    /// Returns the next assignment, with its name.
    pub async fn list(&mut self) -> Result<(String, List), String> {
        let [resource] = &self.response().await?.resources[..] else {
            return Err("not one resource".into());
        };
        let assignment = ClusterLoadAssignment::decode(&resource.value[..]).map_err(text)?;
        let mut list = List::new();
        for locality in assignment.endpoints.iter().filter(|_| assignment.policy.is_none()) {
            let at = &locality.lb_endpoints.endpoint.address.socket_address;
            let address = SocketAddr::new(at.address.parse().map_err(text)?, at.port_value as u16);
            let known = list
                .insert(address, (locality.priority, locality.load_balancing_weight.unwrap_or(0)));
            assert_eq!(known, None, "gRPC would reject {address} twice");
        }
        Ok((assignment.cluster_name, list))
    }
}

/// Follows some names as gRPC does, also across connections. It makes a `pause` before it takes a list, and
/// before it connects again.
pub async fn follow(
    agent: SocketAddr,
    names: &[&str],
    pause: impl Fn() -> Duration,
    mut take: impl FnMut(String, List),
) -> Infallible {
    let mut accepted = String::new();
    loop {
        let followed = async {
            let connection = Connection::to(agent).await?;
            let mut stream = Stream { accepted: accepted.clone(), ..connection.stream().await? };
            stream.ask(ASSIGNMENT, names);
            loop {
                let (name, list) = stream.list().await?;
                sleep(pause()).await;
                take(name, list);
                stream.respond(None);
                accepted.clone_from(&stream.accepted);
            }
        };
        let _: Result<Infallible, String> = followed.await;
        sleep(pause()).await;
    }
}
