//! The list of nodes and the one to ask next.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use arc_swap::ArcSwap;
use http::uri::Authority;

use crate::error::Error;

/// Maximum number of endpoints. A longer list is a mistake.
const ENDPOINTS_MAX: usize = 64;

/// Assumed number of nodes behind a single address, which may be that of a load balancer. A call
/// divides its time limit so that this many attempts fit in.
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
    /// Parses `HOST:PORT`, `http://HOST:PORT`, `https://HOST:PORT` or `unix:///PATH`.
    pub fn parse(text: &str) -> Result<Self, Error> {
        if let Some(path) = text.strip_prefix(SOCKET) {
            return Ok(Self::Socket(path.into()));
        }
        if text.contains(['@', '?']) {
            // The error does not show the text, which may contain a secret.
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

/// Adds `https://` to those addresses in a list that have no scheme.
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
    /// The endpoints that are asked in turn. Normally only `configured`; if none of those answers,
    /// `learned` is appended.
    asked: ArcSwap<Vec<Endpoint>>,
    /// Number of attempts without a response at each configured endpoint, counted since any endpoint
    /// last answered.
    unanswered: Vec<AtomicUsize>,
    current: AtomicUsize,
}

impl Endpoints {
    /// Parses a list of addresses that are separated by commas.
    pub fn parse(list: &str) -> Result<Self, Error> {
        let texts = list.split(',').map(str::trim).filter(|text| !text.is_empty());
        let all = texts.map(Endpoint::parse).collect::<Result<Vec<_>, _>>()?;
        let is_tls = |endpoint: &Endpoint| matches!(endpoint, Endpoint::Tcp { uses_tls: true, .. });
        if all.iter().any(is_tls) && !all.iter().all(is_tls) {
            return Err(Error::Invalid("all endpoints must begin with https://, or none".into()));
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
            asked: ArcSwap::from_pointee(configured.clone()),
            unanswered: configured.iter().map(|_| AtomicUsize::new(0)).collect(),
            current: AtomicUsize::new(0),
            configured,
        }
    }

    pub fn configured(&self) -> &[Endpoint] {
        &self.configured
    }

    pub fn count(&self) -> usize {
        self.asked.load().len()
    }

    /// Returns the number of nodes that the endpoints stand for: one for each address, or an
    /// assumed number for a single address, which may be that of a load balancer.
    pub fn node_count(&self) -> usize {
        match self.asked.load()[..] {
            [Endpoint::Tcp { .. }] => NODES_BEHIND_ONE_ADDRESS,
            ref asked => asked.len(),
        }
    }

    pub fn uses_tls(&self) -> bool {
        matches!(self.configured[..], [Endpoint::Tcp { uses_tls: true, .. }, ..])
    }

    /// Parses the address that the cluster reports for a node, which must be exactly one
    /// `HOST:PORT`. The scheme is that of the configured endpoints.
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
        let asked = self.asked.load();
        asked[index % asked.len()].clone()
    }

    pub fn after(&self, index: usize) -> usize {
        (index + 1) % self.count()
    }

    /// Records that some endpoint has answered, which resets all counts of unanswered attempts.
    pub fn responded(&self) {
        for attempts in &self.unanswered {
            if attempts.load(Ordering::Relaxed) > 0 {
                attempts.store(0, Ordering::Relaxed);
            }
        }
    }

    /// Records an attempt without a response. Once no configured endpoint answers, the client also
    /// asks the addresses that it has learned from the cluster. Returns true if this attempt
    /// triggered that fallback. A subscriber has no time to try a single address several times.
    pub fn unanswered(&self, index: usize, is_subscriber: bool) -> bool {
        if let Some(attempts) = self.unanswered.get(index) {
            attempts.fetch_add(1, Ordering::Relaxed);
        }
        let is_patient = self.configured.len() == 1 && !is_subscriber;
        let enough = if is_patient { NODES_BEHIND_ONE_ADDRESS } else { 1 };
        let is_silent = |attempts: &AtomicUsize| attempts.load(Ordering::Relaxed) >= enough;
        if self.asks_learned() || !self.unanswered.iter().all(is_silent) {
            return false;
        }
        self.ask_learned();
        self.asks_learned()
    }

    fn ask_learned(&self) {
        let asked = self.configured.iter().chain(&**self.learned.load()).cloned().collect();
        self.asked.store(Arc::new(asked));
    }

    /// Returns whether the client has fallen back to addresses learned from the cluster, because no
    /// configured endpoint answers.
    pub fn asks_learned(&self) -> bool {
        self.count() > self.configured.len()
    }

    /// Replaces the fallback addresses that the client has learned from the cluster's member list.
    pub fn learn(&self, learned: Vec<Endpoint>) {
        self.learned.store(Arc::new(learned));
        if self.asks_learned() {
            self.ask_learned();
        }
    }

    /// Ends the fallback to addresses learned from the cluster. Calls go only to the configured
    /// endpoints again, starting with the one at `index`.
    pub fn return_to(&self, index: usize) {
        self.asked.store(Arc::new(self.configured.clone()));
        self.current.store(index, Ordering::Relaxed);
    }

    /// Makes the endpoint after `failed` the first choice for new calls, unless another call has
    /// already moved away from `failed`.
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
    fn learned_endpoints_are_asked_while_no_configured_one_answers() {
        let list = Endpoints::parse("a:1,b:1").expect("a list");
        let learned = Endpoint::parse("c:1").expect("an endpoint");
        list.learn(vec![learned.clone()]);
        list.unanswered(0, false);
        list.unanswered(0, false);
        assert_eq!(list.after(1), 0, "the other one may answer");
        list.responded();
        list.unanswered(1, false);
        assert!(!list.asks_learned(), "there was a response");
        list.unanswered(0, false);
        assert_eq!(list.get(list.after(1)), learned);
        list.return_to(1);
        assert_eq!((list.current(), list.after(1)), (1, 0));
    }

    #[test]
    fn a_single_address_gets_three_attempts_before_learned_ones_are_asked() {
        let list = Endpoints::parse("a:1").expect("a list");
        list.learn(vec![Endpoint::parse("c:1").expect("an endpoint")]);
        let asks_learned = [0; 3].map(|at| {
            list.unanswered(at, false);
            list.asks_learned()
        });
        assert_eq!(asks_learned, [false, false, true]);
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
