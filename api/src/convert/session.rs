//! Converts an API request into the command that opens a session.

use roster_registry::catalog::Host;
use roster_registry::command::OpenSession;
use roster_registry::health::CheckResult;
use roster_registry::names::{HostName, SessionId};
use roster_wire::check::CheckBody;
use roster_wire::host::HostBody;
use roster_wire::session::SessionBody;

use super::instance::checks;
use super::scalar::{short_text, ttl};
use crate::error::Invalid;

/// Builds the command that opens a session.
///
/// If the request asks to resume an earlier session and the caller may use that session, pass its
/// id as `resumes`. Otherwise pass `None`.
pub(crate) fn open_session(
    body: SessionBody,
    resumes: Option<SessionId>,
    request: Option<roster_registry::command::Request>,
) -> Result<OpenSession, Invalid> {
    Ok(OpenSession {
        ttl_ms: ttl("ttl", body.ttl)?,
        name: short_text("name", body.name.unwrap_or_default())?,
        request,
        host: body.host.map(host).transpose()?.map(Box::new),
        resumes,
        options: None,
    })
}

fn host(HostBody { name, address, version, zone, checks }: HostBody) -> Result<Host, Invalid> {
    Ok(Host {
        name: HostName::new(name).map_err(Invalid::name("host"))?,
        address: short_text("address", address.unwrap_or_default())?,
        version: short_text("version", version.unwrap_or_default())?,
        zone: short_text("zone", zone.unwrap_or_default())?,
        checks: host_checks(checks)?,
    })
}

/// Validates the checks of a host.
pub(crate) fn host_checks(bodies: Vec<CheckBody>) -> Result<Vec<CheckResult>, Invalid> {
    let of_host = |check| CheckResult { is_of_host: true, ..check };
    Ok(checks(bodies)?.into_iter().map(of_host).collect())
}
