//! Requests to open a session.

use roster_registry::command::OpenSession;
use roster_wire::session::SessionBody;

use super::scalar::{short_text, ttl};
use crate::error::Invalid;

pub(crate) fn open_session(
    body: SessionBody,
    request: Option<roster_registry::command::Request>,
) -> Result<OpenSession, Invalid> {
    Ok(OpenSession {
        ttl_ms: ttl("ttl", body.ttl)?,
        name: short_text("name", body.name.unwrap_or_default())?,
        request,
    })
}
