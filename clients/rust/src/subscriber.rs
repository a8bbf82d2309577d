//! Drains, and the acknowledgements that they wait for.

use std::collections::BTreeMap;
use std::time::Duration;

use roster_types::health::{Health, HealthStatus};
use roster_types::names::{Incarnation, Revision};
use roster_wire::instance::{ChangedView, HealthBody};
use roster_wire::query::{DrainWaitParams, IncarnationParams};
use roster_wire::scalar::{Integer, Millis};
use roster_wire::subscriber::{AckBody, CallerBody, DrainView, SubscriberList};
use tokio::time::timeout;

use crate::request::no_response_within;
use crate::watch::wait_millis;
use crate::{ApiResponse, Call, Client, Error, path};

/// Time that a node gets to answer after the wait of a drain.
const RESPONSE_TIME: Duration = Duration::from_secs(2);

pub(super) fn draining() -> Health {
    Health::new(HealthStatus::Draining, "asked to stop")
}

/// Returns a name for [`WatchRequest::subscriber`](crate::WatchRequest::subscriber) that no other
/// watch has. It begins with the name of this host, by which operators find a stalled subscriber.
pub fn new_subscriber_id() -> String {
    new_subscriber_id_on(&hostname::get().unwrap_or_default().to_string_lossy())
}

/// Like [`new_subscriber_id`], for a host that has another name than the system's.
pub fn new_subscriber_id_on(host: &str) -> String {
    let host = host.replace(char::is_control, "");
    format!("{host:.100}-{:012x}", fastrand::u64(..1 << 48))
}

impl Client {
    /// Gives an instance the health `draining`, and waits until every subscriber of its app has that
    /// change, but at most for `wait`. Stop the instance afterwards, whatever the result is.
    ///
    /// # Errors
    /// See [`Client::send`]. `unknown-instance` if the instance does not exist. While no node answers,
    /// it fails 2 s after `wait` or [`Options::retry_timeout`](crate::Options::retry_timeout), whichever
    /// is longer.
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

    /// Waits until every subscriber of an app has all changes so far, but at most for `wait`: the drain
    /// of an instance that is no longer registered.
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

    /// Sends a change of an instance's health or override, and has the node wait for the subscribers.
    /// Each attempt asks for what is left of `wait`. A node that hangs meanwhile is left.
    ///
    /// # Errors
    /// See [`Client::send`]. Failures are retried for at least `wait`.
    pub async fn send_drain(&self, call: Call, wait: Duration) -> Result<ApiResponse, Error> {
        let client = self.retrying_for(wait.max(self.options.retry_timeout));
        let call = |left| call.clone().params(&DrainWaitParams { wait: Some(wait_millis(left)) });
        client.send_waiting(wait, true, &call).await
    }

    /// Answers an [`Item::AckRequested`](crate::Item::AckRequested): the subscriber has stopped using
    /// the instances that were out of service at `revision`.
    ///
    /// # Errors
    /// See [`Client::send`]. The node asks again while a drain waits.
    pub async fn acknowledge(&self, subscriber: &str, revision: Revision) -> Result<(), Error> {
        self.acknowledge_for_others(subscriber, revision, BTreeMap::new(), Vec::new()).await
    }

    /// Like [`Client::acknowledge`], for a subscriber that passes changes on. Drains of an app then wait
    /// until its `callers` have the change, and for its time in `settling`.
    ///
    /// # Errors
    /// See [`Client::send`].
    pub async fn acknowledge_for_others(
        &self,
        subscriber: &str,
        revision: Revision,
        settling: BTreeMap<String, Millis>,
        callers: Vec<CallerBody>,
    ) -> Result<(), Error> {
        let call = Call::put(path(&["v1", "subscribers", subscriber])?);
        let times = settling.into_iter().map(|(app, time)| (app, Some(time)));
        let settling = Some(BTreeMap::from_iter(times)).filter(|it| !it.is_empty());
        let callers = Some(callers).filter(|it| !it.is_empty());
        let body = AckBody { revision: Integer(revision.0), settling, callers };
        self.send(call.json(&body)?).await.map(drop)
    }

    /// Says that a subscriber has ended for good, so that no drain waits for its return.
    ///
    /// # Errors
    /// See [`Client::send`].
    pub async fn unsubscribe(&self, subscriber: &str) -> Result<(), Error> {
        self.send(Call::delete(path(&["v1", "subscribers", subscriber])?)).await.map(drop)
    }
}
