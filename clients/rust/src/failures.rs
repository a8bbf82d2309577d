//! Records the error from each node that a call tries, and chooses which error to return if all
//! nodes fail. This module does no I/O and reads no clock.
//!
//! The last error is often not the most informative one. For example, if one node explains why it
//! rejected the call and two others are unreachable, the explanation is the most useful error. The
//! order in which the nodes were tried does not matter.

use crate::endpoints::Endpoints;
use crate::error::{Error, Outcome};

/// The latest failure at each node, indexed like the list of endpoints.
#[derive(Debug)]
pub(super) struct Failures(Vec<Option<Error>>);

/// The kinds of failure, from least to most informative.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum FailureKind {
    /// No connection could be opened, or the node closed it without a response.
    NotReached,
    /// The node accepted the connection but did not respond.
    Silent,
    /// The TLS handshake failed, for example because the node's certificate is not trusted.
    Untrusted,
    /// The response came from something other than Roster.
    NotRoster,
    /// The node returned an error response that says why it rejected the call.
    Rejected,
}

impl Failures {
    pub fn new(nodes: usize) -> Self {
        Self(vec![None; nodes])
    }

    pub fn record(&mut self, at: usize, error: &Error) {
        if let Some(newest) = self.0.get_mut(at) {
            *newest = Some(error.clone());
        }
    }

    /// Returns whether all nodes except the one at index `at` were unreachable when they were last
    /// tried. Always false if there is only one address, because it may be a load balancer in front
    /// of several nodes.
    pub fn is_alone(&self, at: usize) -> bool {
        let is_gone = |error: &Option<Error>| {
            error.as_ref().is_some_and(|error| kind(error) == FailureKind::NotReached)
        };
        self.0.len() > 1
            && self.0.iter().enumerate().all(|(other, error)| other == at || is_gone(error))
    }

    /// Returns whether the node at index `at` accepted the connection but did not respond, the last
    /// time the client tried that node.
    pub fn is_silent(&self, at: usize) -> bool {
        matches!(self.0.get(at), Some(Some(error)) if kind(error) == FailureKind::Silent)
    }

    /// Returns true if the client rejected the TLS certificate of every node. Retrying would not
    /// help.
    pub fn are_all_untrusted(&self) -> bool {
        self.0.iter().all(|error| matches!(error, Some(Error::Untrusted { .. })))
    }

    /// Returns the most informative failure, with a summary of the other failures. Returns the
    /// error `last` if no failure was recorded.
    pub fn most_informative(&self, endpoints: &Endpoints, last: Error) -> Error {
        let mut groups = self.groups(endpoints);
        if groups.is_empty() {
            return last;
        }
        // The sort is stable, so equally informative failures keep the order of the endpoint list.
        groups.sort_by_key(|group| std::cmp::Reverse(group.kind));
        let first = groups.remove(0);
        let others = groups;
        let others: String = others.iter().map(|group| format!("; {}", group.describe())).collect();
        summarize(first, &others, endpoints.count() > 1)
    }

    /// Groups the nodes that failed in the same way, in the order of the endpoint list.
    fn groups(&self, endpoints: &Endpoints) -> Vec<Group> {
        let mut groups: Vec<Group> = Vec::new();
        for (at, error) in self.0.iter().enumerate() {
            let Some(error) = error else { continue };
            let kind = kind(error);
            let detail = detail(error);
            let node = endpoints.get(at).to_string();
            let same = |group: &&mut Group| group.kind == kind && group.detail == detail;
            match groups.iter_mut().find(same) {
                Some(group) => group.nodes.push(node),
                None => {
                    groups.push(Group { kind, detail, nodes: vec![node], error: error.clone() });
                }
            }
        }
        groups
    }
}

/// Nodes with the same failure.
struct Group {
    kind: FailureKind,
    detail: String,
    nodes: Vec<String>,
    error: Error,
}

impl Group {
    fn names(&self) -> String {
        self.nodes.join(", ")
    }

    /// Formats these nodes and their failure, to be appended to the main error message.
    fn describe(&self) -> String {
        let nodes = self.names();
        let detail = &self.detail;
        match self.kind {
            FailureKind::NotReached => format!("not reached: {nodes} ({detail})"),
            FailureKind::Silent | FailureKind::Untrusted | FailureKind::Rejected => {
                format!("{nodes}: {detail}")
            }
            FailureKind::NotRoster => format!("{nodes}: not a Roster node: {detail}"),
        }
    }
}

fn summarize(group: Group, others: &str, names_nodes: bool) -> Error {
    let nodes = group.names();
    match group.error {
        Error::Rejected(mut problem) => {
            if names_nodes {
                problem.detail = format!("{nodes}: {}{others}", problem.detail);
            }
            Error::Rejected(problem)
        }
        Error::NoResponse { detail, is_closed, outcome, .. } => {
            Error::NoResponse { endpoint: nodes, detail: detail + others, is_closed, outcome }
        }
        Error::NotRoster { detail, outcome, .. } => {
            Error::NotRoster { endpoint: nodes, detail: detail + others, outcome }
        }
        Error::Untrusted { detail, needs_ca_file, .. } => {
            Error::Untrusted { endpoint: nodes, detail: detail + others, needs_ca_file }
        }
        error => error,
    }
}

fn kind(error: &Error) -> FailureKind {
    match error {
        Error::NoResponse { outcome: Outcome::Nothing, .. } => FailureKind::NotReached,
        Error::NoResponse { is_closed: true, .. } => FailureKind::NotReached,
        Error::NoResponse { outcome: Outcome::Unknown, .. } => FailureKind::Silent,
        Error::Untrusted { .. } => FailureKind::Untrusted,
        Error::NotRoster { .. } => FailureKind::NotRoster,
        _ => FailureKind::Rejected,
    }
}

fn detail(error: &Error) -> String {
    match error {
        Error::NoResponse { detail, .. }
        | Error::Untrusted { detail, .. }
        | Error::NotRoster { detail, .. } => detail.clone(),
        Error::Rejected(problem) => format!("{}: {}", problem.code, problem.detail),
        _ => error.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::super::error::{NO_CONNECTION, Problem};
    use super::*;

    fn unreachable_node() -> Error {
        let detail = NO_CONNECTION.into();
        Error::NoResponse {
            endpoint: String::new(),
            detail,
            is_closed: true,
            outcome: Outcome::Nothing,
        }
    }

    fn silent_node() -> Error {
        let detail = "no response within 2s".into();
        Error::NoResponse {
            endpoint: String::new(),
            detail,
            is_closed: false,
            outcome: Outcome::Unknown,
        }
    }

    fn no_leader() -> Error {
        let body = br#"{"code": "no-leader", "detail": "no leader is known", "outcome": "none",
            "retryable": true}"#;
        let status = http::StatusCode::SERVICE_UNAVAILABLE;
        Error::Rejected(Box::new(Problem::parse(status, None, body)))
    }

    fn summarize(list: &str, errors: &[Error]) -> String {
        let endpoints = Endpoints::parse(list).expect("a list");
        let mut failures = Failures::new(endpoints.count());
        for (at, error) in errors.iter().enumerate() {
            failures.record(at, error);
        }
        failures.most_informative(&endpoints, unreachable_node()).to_string()
    }

    #[test]
    fn a_rejection_is_reported_before_unreachable_nodes() {
        assert_eq!(
            summarize("a:1,b:1,c:1", &[unreachable_node(), no_leader(), unreachable_node()]),
            "no-leader: b:1: no leader is known; not reached: a:1, c:1 (connection refused or \
             closed)"
        );
        assert_eq!(
            summarize("a:1,b:1,c:1", &[unreachable_node(), silent_node(), no_leader()]),
            "no-leader: c:1: no leader is known; b:1: no response within 2s; not reached: a:1 \
             (connection refused or closed)"
        );
    }

    #[test]
    fn a_node_is_alone_once_every_other_node_was_unreachable() {
        let mut failures = Failures::new(3);
        assert!(!failures.is_alone(2), "the others were not tried");
        failures.record(0, &unreachable_node());
        failures.record(1, &silent_node());
        assert!(!failures.is_alone(2), "one is reachable and may respond");
        failures.record(1, &unreachable_node());
        assert!(failures.is_alone(2) && !failures.is_alone(0));
        assert!(!Failures::new(1).is_alone(0), "others may be behind the same address");
    }

    #[test]
    fn nodes_with_the_same_failure_are_grouped() {
        assert_eq!(
            summarize("a:1,b:1", &[unreachable_node(), unreachable_node()]),
            "a:1, b:1: connection refused or closed"
        );
        let all = summarize("a:1,b:1", &[no_leader(), no_leader()]);
        assert_eq!(all, "no-leader: a:1, b:1: no leader is known");
    }

    #[test]
    fn a_rejection_of_the_only_node_does_not_name_it() {
        assert_eq!(summarize("a:1", &[no_leader()]), "no-leader: no leader is known");
        assert_eq!(summarize("a:1", &[silent_node()]), "a:1: no response within 2s");
    }
}
