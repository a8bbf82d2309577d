//! An xDS client for simulated tests, which can be made to misbehave. Real xDS clients are tested
//! in `cluster-tests/xds`.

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

/// The priority and weight of each endpoint address. Empty if all calls should be dropped.
pub type List = BTreeMap<SocketAddr, (u32, u32)>;

/// An HTTP/2 connection to an agent. Dropping it closes the socket without closing its streams
/// first.
pub struct Connection {
    requests: SendRequest<Bytes>,
    _task: AbortOnDropHandle<()>,
}

pub struct Stream {
    pub node: Node,
    /// The version of the last endpoint assignment that the client accepted.
    pub accepted: String,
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
            accepted: String::default(),
            names: Vec::new(),
            last: DiscoveryResponse::default(),
            output,
            input,
            unparsed: BytesMut::default(),
        })
    }
}

impl Stream {
    #[must_use]
    pub fn in_zone(mut self, zone: &str) -> Self {
        self.node.locality = Some(Locality { zone: zone.into(), ..Locality::default() });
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

    /// Returns the name and the endpoint list from the next endpoint assignment.
    pub async fn list(&mut self) -> Result<(String, List), String> {
        let [resource] = &self.response().await?.resources[..] else {
            return Err("expected exactly one resource".into());
        };
        let assignment = ClusterLoadAssignment::decode(&resource.value[..]).map_err(stringify)?;
        let mut list = List::new();
        for locality in assignment.endpoints.iter().filter(|_| assignment.policy.is_none()) {
            let at = &locality.lb_endpoints.endpoint.address.socket_address;
            let address =
                SocketAddr::new(at.address.parse().map_err(stringify)?, at.port_value as u16);
            let known = list
                .insert(address, (locality.priority, locality.load_balancing_weight.unwrap_or(0)));
            assert_eq!(known, None, "gRPC would reject {address} twice");
        }
        Ok((assignment.cluster_name, list))
    }
}

/// Subscribes to the named resources like a gRPC client, and reconnects when the stream fails.
/// Passes each endpoint list to the `take` callback. Before each callback and each reconnect,
/// sleeps for the duration that `pause` returns.
pub async fn subscribe(
    agent: SocketAddr,
    names: &[&str],
    pause: impl Fn() -> Duration,
    mut take: impl FnMut(String, List),
) -> Infallible {
    let mut accepted = String::new();
    loop {
        let subscription = async {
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
        let _: Result<Infallible, String> = subscription.await;
        sleep(pause()).await;
    }
}
