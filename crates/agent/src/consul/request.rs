//! Helpers shared by the request handlers.

use http::Uri;
use roster_client::{Call, Client, Error};
use roster_registry::access::Grants;
use roster_wire::token::WhoamiView;
use tokio::sync::oneshot;

use super::rejection::{Rejection, shutting_down};
use crate::tasks::Tasks;

/// Returns the name and grants of a client's token. The name is `None` if the nodes do not check
/// tokens.
pub(super) async fn identify(client: &Client) -> Result<(Option<String>, Grants), Error> {
    let WhoamiView { name, grants, .. } =
        client.send(Call::get("/v1/whoami".into())).await?.json()?;
    Ok((name, Grants(grants.iter().filter_map(|grant| grant.parse().ok()).collect())))
}

/// Runs the future `change` in its own task, so that it completes even if the client disconnects.
pub(super) async fn detached<T: Send + 'static>(
    tasks: &Tasks,
    change: impl Future<Output = Result<T, Rejection>> + Send + 'static,
) -> Result<T, Rejection> {
    let (sender, receiver) = oneshot::channel();
    tasks.spawn(async move { drop(sender.send(change.await)) });
    receiver.await.map_err(|_| shutting_down())?
}

/// Returns the last value of the query parameter `name`.
pub(super) fn parameter(uri: &Uri, name: &str) -> Option<String> {
    let pairs = form_urlencoded::parse(uri.query()?.as_bytes());
    pairs.filter(|(known, _)| known == name).last().map(|(_, value)| value.into_owned())
}
