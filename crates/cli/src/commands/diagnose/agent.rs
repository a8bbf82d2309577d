//! Asks the agent of this host for its findings, and formats them.

use std::time::Duration;

use roster_agent::diagnosis::{APPS_PATH, CLUSTER, Finding, HOST_PATH, Severity};
use roster_client::{Call, Client, Error, Options, path};

use crate::connect::connection::Connection;
use crate::show::escape::escaped;
use crate::show::output::CommandError;

/// Timeout of a request. It leaves the agent time for two rounds of requests to silent nodes.
const TIMEOUT: Duration = Duration::from_secs(15);

pub(super) struct LocalAgent {
    address: String,
    client: Client,
}

impl LocalAgent {
    pub fn at(address: &str) -> Result<Self, Error> {
        let options =
            Options { call_timeout: TIMEOUT, retry_timeout: Duration::ZERO, ..Options::default() };
        let client = Connection::open(address.into()).client_with(options)?;
        Ok(Self { address: address.into(), client })
    }

    pub async fn check_host(&self) -> Result<Vec<Finding>, Error> {
        self.client.send(Call::get(HOST_PATH.into())).await?.json()
    }

    /// Formats the result of [`Self::check_host`]. `has_cluster` says whether the cluster's alarms
    /// have been printed already.
    pub fn describe_host(&self, host: &Result<Vec<Finding>, Error>, has_cluster: bool) -> String {
        match host {
            Ok(findings) => {
                let shown = findings.iter().filter(|it| !has_cluster || it.subject != CLUSTER);
                section("This host:", shown.collect())
            }
            Err(why) => format!("This host was not checked: {}", self.unavailable(why)),
        }
    }

    pub async fn describe_app(&self, app: &str) -> Result<String, CommandError> {
        let response = self.client.send(Call::get(format!("{APPS_PATH}{}", path(&[app])?))).await;
        let findings: Vec<Finding> =
            response.and_then(|it| it.json()).map_err(|why| self.cannot_explain(&why))?;
        Ok(section(
            &format!("App {}, for callers on this host:", escaped(app)),
            findings.iter().collect(),
        ))
    }

    pub fn cannot_explain(&self, why: &Error) -> CommandError {
        CommandError::Failed(format!("cannot explain an app: {}", self.unavailable(why)))
    }

    fn unavailable(&self, why: &Error) -> String {
        let address = &self.address;
        match why {
            Error::NoResponse { detail, .. } if is_hung(why) => format!(
                "the agent at {address} hangs ({detail}). Check whether its process is stopped or \
                 the host is overloaded, and restart it"
            ),
            Error::NoResponse { detail, .. } => format!(
                "no agent responds at {address} ({detail}). If this host should run one, start it, \
                 or name its address with --agent"
            ),
            _ => format!(
                "the program at {address} is not a Roster agent, is too old, or requires a token. \
                 Name the agent's loopback address with --agent"
            ),
        }
    }
}

/// Returns whether a request to the agent has timed out. Without an agent, it is refused at once.
pub(super) fn is_hung(why: &Error) -> bool {
    matches!(why, Error::NoResponse { is_closed: false, .. })
}

/// Lists findings, the most severe first.
fn section(title: &str, mut findings: Vec<&Finding>) -> String {
    findings.sort_by_key(|it| it.severity);
    let lines = findings.into_iter().map(|Finding { severity, subject, detail }| {
        let label = match severity {
            Severity::Problem => "PROBLEM",
            Severity::Warning => "warning",
            Severity::Ok => "ok",
        };
        format!("\n  {label:<7}  {}: {}", escaped(subject), escaped(detail))
    });
    title.to_owned() + &String::from_iter(lines)
}
