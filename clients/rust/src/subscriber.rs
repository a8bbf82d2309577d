//! Client calls for draining an instance (taking it out of service). A drain waits until the
//! clients that watch the instance's app have acknowledged the change.

use std::time::Duration;

use roster_types::health::{Health, HealthStatus};
use roster_types::names::{Incarnation, Revision};
use roster_wire::instance::{ChangedView, HealthBody};
use roster_wire::query::{DrainWaitParams, IncarnationParams};
use roster_wire::scalar::Integer;
use roster_wire::subscriber::{AckBody, DrainView, SubscriberList};
use tokio::time::timeout;

use crate::request::no_response_within;
use crate::watch::wait_millis;
use crate::{ApiResponse, Call, Client, Error, path};

/// Extra time that a node is given to respond to a drain request, in addition to the time that the
/// request asks the node to wait.
const RESPONSE_TIME: Duration = Duration::from_secs(2);

pub(super) fn draining() -> Health {
    Health::new(HealthStatus::Draining, "asked to stop")
}

/// Returns a unique id for [`WatchRequest::subscriber`](crate::WatchRequest::subscriber). It starts
/// with this machine's host name, so that operators can locate a stalled subscriber.
pub fn new_subscriber_id() -> String {
    new_subscriber_id_on(&hostname::get().unwrap_or_default().to_string_lossy())
}

/// Like [`new_subscriber_id`], but uses `host` instead of the system's host name.
pub fn new_subscriber_id_on(host: &str) -> String {
    let host = host.replace(char::is_control, "");
    format!("{host:.100}-{:012x}", fastrand::u64(..1 << 48))
}

impl Client {
    /// Sets an instance's health to `draining`. Then waits up to `wait` until every subscriber (a
    /// client that watches the app) has seen the change. Stop the instance afterwards, regardless
    /// of the result.
    ///
    /// # Errors
    /// Fails with `unknown-instance` if the instance does not exist. If no node responds, the call
    /// times out. The timeout is 2 s plus the longer of `wait` and
    /// [`Options::retry_timeout`](crate::Options::retry_timeout). See [`Client::send`] for other
    /// errors.
    pub async fn drain(
        &self,
        app: &str,
        id: &str,
        incarnation: Option<Incarnation>,
        wait: Duration,
    ) -> Result<DrainView, Error> {
        let health = HealthBody::from(&draining());
        let call = Call::put(path(&["v1", "apps", app, "instances", id, "health"])?);
        let call = call.params(&IncarnationParams { incarnation })?.json(&health)?;
        let limit = wait.max(self.options.retry_timeout).saturating_add(RESPONSE_TIME);
        let response = timeout(limit, self.send_drain(call, wait)).await;
        let response = response.map_err(|_| no_response_within(&*self.endpoints, limit))??;
        let drain = response.json::<ChangedView>()?.drain;
        drain.ok_or_else(|| response.invalid_response("the field `drain` is missing".into()))
    }

    /// Waits until every subscriber (a client that watches the app) has seen all changes so far.
    /// `wait` is the maximum time to wait.
    ///
    /// Use this after an instance has been deregistered, to wait until clients know that they must
    /// stop calling it.
    ///
    /// # Errors
    /// See [`Client::send_drain`].
    pub async fn wait_for_subscribers(
        &self,
        app: &str,
        wait: Duration,
    ) -> Result<DrainView, Error> {
        let call = Call::get(path(&["v1", "apps", app, "subscribers"])?);
        let response = self.send_drain(call, wait).await?;
        let drain = response.json::<SubscriberList>()?.drain;
        drain.ok_or_else(|| response.invalid_response("the field `drain` is missing".into()))
    }

    /// Sends `call`, which changes an instance's health or override, and asks the node to wait up
    /// to `wait` for the app's subscribers to see the change. Each retry asks for the remainder of
    /// `wait`. If the node hangs during the wait, the client fails over to another node.
    ///
    /// # Errors
    /// See [`Client::send`]. Failures are retried for at least `wait`.
    pub async fn send_drain(&self, call: Call, wait: Duration) -> Result<ApiResponse, Error> {
        let client = self.retrying_for(wait.max(self.options.retry_timeout));
        let call = |left| call.clone().params(&DrainWaitParams { wait: Some(wait_millis(left)) });
        client.send_waiting(wait, true, &call).await
    }

    /// Confirms that a subscriber (a client that watches an app) has stopped using all instances
    /// that are out of service as of `revision`. Call this in response to an
    /// [`Item::AckRequested`](crate::Item::AckRequested).
    ///
    /// # Errors
    /// See [`Client::send`]. If the call fails, the node repeats its request for as long as a drain
    /// is waiting for the acknowledgement.
    pub async fn acknowledge(&self, subscriber: &str, revision: Revision) -> Result<(), Error> {
        let ack = AckBody { revision: Integer(revision.0), ..AckBody::default() };
        self.acknowledge_for_others(subscriber, &ack).await
    }

    /// Like [`Client::acknowledge`], but for a subscriber that relays changes to its own downstream
    /// clients.
    ///
    /// A drain (taking an instance out of service) also waits for these downstream clients:
    ///
    /// - `callers` lists the clients that acknowledge changes. The drain waits for their
    ///   acknowledgements.
    /// - `settling` covers the clients that cannot acknowledge changes. It maps each app to the
    ///   time that they need to act on a change, and the drain waits for that long.
    ///
    /// Each acknowledgement replaces the previous one, so number them in `sequence`.
    ///
    /// # Errors
    /// See [`Client::send`].
    pub async fn acknowledge_for_others(
        &self,
        subscriber: &str,
        ack: &AckBody,
    ) -> Result<(), Error> {
        self.send(Call::put(path(&["v1", "subscribers", subscriber])?).json(ack)?).await.map(drop)
    }

    /// Tells the cluster that a subscriber (a client that watches an app) will not reconnect. The
    /// cluster then no longer waits for that subscriber when an instance is drained (taken out of
    /// service).
    ///
    /// # Errors
    /// See [`Client::send`].
    pub async fn unsubscribe(&self, subscriber: &str) -> Result<(), Error> {
        self.send(Call::delete(path(&["v1", "subscribers", subscriber])?)).await.map(drop)
    }
}
