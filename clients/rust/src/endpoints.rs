//! The list of node addresses, and the choice of which one to try next.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use arc_swap::ArcSwap;
use http::uri::Authority;
use percent_encoding::percent_decode_str;

use crate::error::Error;

/// Maximum number of endpoints. A longer list is assumed to be a configuration error.
const ENDPOINTS_MAX: usize = 64;

/// Number of nodes that the client assumes if only one address is configured, since that address
/// may belong to a load balancer. A call divides its timeout to allow this many attempts.
const NODES_BEHIND_ONE_ADDRESS: usize = 3;

/// The prefix that marks an endpoint as a Unix socket.
const SOCKET: &str = "unix://";

/// The API address of a node or of a load balancer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Endpoint {
    Tcp {
        address: Authority,
        uses_tls: bool,
    },
    /// A node's admin socket.
    Socket(PathBuf),
}

impl Endpoint {
    /// Parses `HOST:PORT`, `http://HOST:PORT`, `https://HOST:PORT` or `unix:///PATH`. The path is
    /// percent-decoded.
    pub fn parse(text: &str) -> Result<Self, Error> {
        if let Some(path) = text.strip_prefix(SOCKET) {
            return Ok(Self::Socket(percent_decode_str(path).decode_utf8_lossy().as_ref().into()));
        }
        if text.contains(['@', '?']) {
            // Do not include the input in the error: it may contain a secret.
            return Err(Error::Invalid(
                "an endpoint must not contain a user name or a query".into(),
            ));
        }
        let wrong = |why: &str| Error::Invalid(format!("endpoint {text:?} {why}"));
        let (uses_tls, address) = match text.strip_prefix("https://") {
            Some(address) => (true, address),
            None => (false, text.strip_prefix("http://").unwrap_or(text)),
        };
        let address = address.strip_suffix('/').unwrap_or(address);
        let address: Authority =
            address.parse().map_err(|_| wrong("is not HOST:PORT or https://HOST:PORT"))?;
        if address.host().is_empty() || address.port_u16().is_none() {
            return Err(wrong("must have a host and a port, such as 127.0.0.1:7401"));
        }
        Ok(Self::Tcp { address, uses_tls })
    }

    pub fn url(&self, path: &str) -> String {
        match self {
            Self::Tcp { address, uses_tls: true } => format!("https://{address}{path}"),
            Self::Tcp { address, uses_tls: false } => format!("http://{address}{path}"),
            Self::Socket(_) => format!("http://localhost{path}"),
        }
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp { address, .. } => address.fmt(f),
            Self::Socket(path) => path.display().fmt(f),
        }
    }
}

/// Takes a comma-separated list of addresses, and prepends `https://` to each address that has no
/// scheme.
pub fn with_tls(endpoints: &str) -> String {
    let nodes = endpoints.split(',').map(str::trim).filter(|node| !node.is_empty());
    let with_scheme =
        |node: &str| if node.contains("://") { node.to_owned() } else { format!("https://{node}") };
    nodes.map(with_scheme).collect::<Vec<_>>().join(",")
}

/// The endpoints of one cluster, and the index of the preferred one.
#[derive(Debug)]
pub(super) struct Endpoints {
    /// The endpoints that the application passed to the client, at least one.
    configured: Vec<Endpoint>,
    /// Other nodes, whose addresses the cluster has reported.
    learned: ArcSwap<Vec<Endpoint>>,
    /// The endpoints that calls rotate through. Normally these are only the `configured` endpoints.
    /// If none of them responds or accepts the token, the `learned` endpoints are appended.
    active: ArcSwap<Vec<Endpoint>>,
    /// For each configured endpoint, the number of attempts that got no response. All counts are
    /// reset when any endpoint responds.
    silent_attempts: Vec<AtomicUsize>,
    current: AtomicUsize,
    /// The number of calls of [`Self::return_to`].
    returns: AtomicUsize,
}

impl Endpoints {
    /// Parses a comma-separated list of addresses.
    pub fn parse(list: &str) -> Result<Self, Error> {
        let addresses = list.split(',').map(str::trim).filter(|text| !text.is_empty());
        let all = addresses.map(Endpoint::parse).collect::<Result<Vec<_>, _>>()?;
        let is_tls = |endpoint: &Endpoint| matches!(endpoint, Endpoint::Tcp { uses_tls: true, .. });
        if all.iter().any(is_tls) && !all.iter().all(is_tls) {
            return Err(Error::Invalid(
                "if one endpoint uses TLS, all endpoints must begin with https://".into(),
            ));
        }
        if all.len() > 1 && all.iter().any(|one| matches!(one, Endpoint::Socket(_))) {
            return Err(Error::Invalid("a Unix socket must be the only endpoint".into()));
        }
        match all.len() {
            0 => Err(Error::Invalid("the list of endpoints is empty".into())),
            1..=ENDPOINTS_MAX => Ok(Self::new(all)),
            count => Err(Error::Invalid(format!(
                "{count} endpoints exceed the limit of {ENDPOINTS_MAX}"
            ))),
        }
    }

    pub fn new(configured: Vec<Endpoint>) -> Self {
        Self {
            learned: ArcSwap::default(),
            active: ArcSwap::from_pointee(configured.clone()),
            silent_attempts: configured.iter().map(|_| AtomicUsize::new(0)).collect(),
            current: AtomicUsize::new(0),
            returns: AtomicUsize::new(0),
            configured,
        }
    }

    pub fn shuffled(mut self) -> Self {
        fastrand::shuffle(&mut self.configured);
        Self::new(self.configured)
    }

    pub fn configured(&self) -> &[Endpoint] {
        &self.configured
    }

    /// Returns the configured endpoints, followed by the learned ones.
    pub fn known(&self) -> Vec<Endpoint> {
        self.configured.iter().chain(&**self.learned.load()).cloned().collect()
    }

    pub fn count(&self) -> usize {
        self.active.load().len()
    }

    /// Returns the number of nodes behind the endpoints, normally one per address. A single address
    /// may belong to a load balancer, so it counts as [`NODES_BEHIND_ONE_ADDRESS`] nodes.
    pub fn node_count(&self) -> usize {
        match self.active.load()[..] {
            [Endpoint::Tcp { .. }] => NODES_BEHIND_ONE_ADDRESS,
            ref active => active.len(),
        }
    }

    pub fn uses_tls(&self) -> bool {
        matches!(self.configured[..], [Endpoint::Tcp { uses_tls: true, .. }, ..])
    }

    /// Parses the address that the cluster reports for a node, which must be exactly one
    /// `HOST:PORT`. The result uses the same scheme as the configured endpoints.
    pub fn parse_reported(&self, api: &str) -> Option<Endpoint> {
        let scheme = if self.uses_tls() { "https" } else { "http" };
        Endpoint::parse(&format!("{scheme}://{api}")).ok().filter(|_| !api.contains(','))
    }

    /// Returns the Unix socket that all calls go to, if there is one.
    pub fn socket(&self) -> Option<&Path> {
        match &self.configured[..] {
            [Endpoint::Socket(path)] => Some(path),
            _ => None,
        }
    }

    /// Returns the index of the preferred endpoint, to which new calls are sent first.
    pub fn current(&self) -> usize {
        self.current.load(Ordering::Relaxed)
    }

    pub fn get(&self, index: usize) -> Endpoint {
        let active = self.active.load();
        active[index % active.len()].clone()
    }

    pub fn after(&self, index: usize) -> usize {
        (index + 1) % self.count()
    }

    /// Returns the configured and learned endpoints other than the one at `index`. A single address
    /// may belong to a load balancer, so it is returned once for each other node assumed behind it.
    pub fn others(&self, index: usize) -> Vec<Endpoint> {
        let this = self.get(index);
        let mut others = self.known();
        others.retain(|other| *other != this);
        if others.is_empty() { vec![this; self.node_count() - 1] } else { others }
    }

    /// Makes new calls prefer a configured or learned endpoint, and returns its index.
    pub fn prefer(&self, endpoint: &Endpoint) -> usize {
        if !self.configured.contains(endpoint) {
            self.activate_learned();
        }
        if let Some(index) = self.active.load().iter().position(|active| active == endpoint) {
            self.current.store(index, Ordering::Relaxed);
        }
        self.current()
    }

    /// Records that an endpoint responded. This resets every endpoint's count of unanswered
    /// attempts.
    pub fn record_response(&self) {
        for attempts in &self.silent_attempts {
            if attempts.load(Ordering::Relaxed) > 0 {
                attempts.store(0, Ordering::Relaxed);
            }
        }
    }

    /// Records an attempt that got no response. Once no configured endpoint responds, the client
    /// falls back to the addresses that it has learned from the cluster. Returns true if this
    /// attempt triggered the fallback.
    ///
    /// If only one address is configured, it is normally tried several times before the fallback. A
    /// subscriber (`is_subscriber`) skips these retries, because it must reconnect quickly.
    pub fn record_no_response(&self, index: usize, is_subscriber: bool) -> bool {
        if let Some(attempts) = self.silent_attempts.get(index) {
            attempts.fetch_add(1, Ordering::Relaxed);
        }
        let is_patient = self.configured.len() == 1 && !is_subscriber;
        let enough = if is_patient { NODES_BEHIND_ONE_ADDRESS } else { 1 };
        let is_silent = |attempts: &AtomicUsize| attempts.load(Ordering::Relaxed) >= enough;
        if self.uses_learned() || !self.silent_attempts.iter().all(is_silent) {
            return false;
        }
        self.activate_learned();
        self.uses_learned()
    }

    fn activate_learned(&self) {
        self.active.store(Arc::new(self.known()));
    }

    /// Returns whether the client has fallen back to addresses learned from the cluster, because no
    /// configured endpoint responds.
    pub fn uses_learned(&self) -> bool {
        self.count() > self.configured.len()
    }

    /// Replaces the fallback addresses that the client has learned from the cluster's member list.
    pub fn learn(&self, learned: Vec<Endpoint>) {
        self.learned.store(Arc::new(learned));
        if self.uses_learned() {
            self.activate_learned();
        }
    }

    /// Ends the fallback to addresses learned from the cluster. Calls go only to the configured
    /// endpoints again, starting with the one at `index`.
    pub fn return_to(&self, index: usize) {
        self.active.store(Arc::new(self.configured.clone()));
        self.current.store(index, Ordering::Relaxed);
        self.returns.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns how often the client has returned to a configured endpoint.
    pub fn returns(&self) -> usize {
        self.returns.load(Ordering::Relaxed)
    }

    /// Returns whether calls go to the first endpoint, and fail over only to configured ones.
    pub fn is_at_first(&self) -> bool {
        self.current() == 0 && !self.uses_learned()
    }

    /// Makes new calls prefer the endpoint that follows the one at index `failed`. Does nothing if
    /// another call has already failed over from that endpoint.
    pub fn fail_over_from(&self, failed: usize) {
        let next = self.after(failed);
        let _ = self.current.compare_exchange(failed, next, Ordering::Relaxed, Ordering::Relaxed);
    }
}

impl fmt::Display for Endpoints {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, endpoint) in self.configured.iter().enumerate() {
            let separator = if index == 0 { "" } else { ", " };
            write!(f, "{separator}{endpoint}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_takes_addresses_with_and_without_a_scheme() {
        let list = Endpoints::parse("127.0.0.1:7401, http://b:7402/,[::1]:80").expect("a list");
        assert_eq!(list.to_string(), "127.0.0.1:7401, b:7402, [::1]:80");
        assert_eq!(list.get(1).url("/livez"), "http://b:7402/livez");
        assert!(!list.uses_tls());
        let list = Endpoints::parse("https://a:1,https://b:1/").expect("a list");
        assert_eq!(list.get(1).url("/livez"), "https://b:1/livez");
        assert!(list.uses_tls());
    }

    #[test]
    fn an_invalid_address_is_rejected_and_named_in_the_error() {
        for wrong in ["", " , ", "localhost", "ftp://a:1", "a:b", ":7401", "a:1/v1", "a:99999"] {
            let error = Endpoints::parse(wrong).expect_err(wrong).to_string();
            assert!(error.contains(wrong.trim()) || error.contains("empty"), "{wrong}: {error}");
        }
    }

    #[test]
    fn addresses_of_different_kinds_cannot_be_combined() {
        for wrong in ["https://a:1,b:1", "unix:///a,b:1", "unix:///a,unix:///b"] {
            assert!(Endpoints::parse(wrong).is_err(), "{wrong}");
        }
        let error = Endpoints::parse("http://user:rst_ci_secret@a:1").expect_err("a user name");
        assert!(!error.to_string().contains("secret"), "{error}");
    }

    #[test]
    fn learned_endpoints_are_used_while_no_configured_one_responds() {
        let list = Endpoints::parse("a:1,b:1").expect("a list");
        let learned = Endpoint::parse("c:1").expect("an endpoint");
        list.learn(vec![learned.clone()]);
        list.record_no_response(0, false);
        list.record_no_response(0, false);
        assert_eq!(list.after(1), 0, "the other one may respond");
        list.record_response();
        list.record_no_response(1, false);
        assert!(!list.uses_learned(), "there was a response");
        list.record_no_response(0, false);
        assert_eq!(list.get(list.after(1)), learned);
        list.return_to(1);
        assert_eq!((list.current(), list.after(1)), (1, 0));
    }

    #[test]
    fn a_single_address_gets_three_attempts_before_learned_ones_are_asked() {
        let list = Endpoints::parse("a:1").expect("a list");
        list.learn(vec![Endpoint::parse("c:1").expect("an endpoint")]);
        let uses_learned = [0; 3].map(|at| {
            list.record_no_response(at, false);
            list.uses_learned()
        });
        assert_eq!(uses_learned, [false, false, true]);
    }

    #[test]
    fn two_calls_that_fail_at_the_same_node_skip_only_that_node() {
        let list = Endpoints::parse("a:1,b:1,c:1").expect("a list");
        list.fail_over_from(0);
        list.fail_over_from(0);
        assert_eq!(list.current(), 1);
    }

    #[test]
    fn a_reported_address_is_exactly_one_host_and_port() {
        let list = Endpoints::parse("https://a:1").expect("a list");
        assert_eq!(list.parse_reported("b:1").expect("an endpoint").url(""), "https://b:1");
        for wrong in ["x:1,http://b:80", "x,b:80", "http://b:80", "unix:///b", "b", ""] {
            assert_eq!(list.parse_reported(wrong), None, "{wrong}");
        }
    }
}
