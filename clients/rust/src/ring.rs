//! Reading and watching consistent hash rings.

use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use roster_types::names::Revision;
use roster_types::ring::{Description, View};
use roster_wire::query::PollParams;
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

use crate::Client;
use crate::backoff::Backoff;
use crate::error::Error;
use crate::request::{ApiResponse, Call, MSGPACK, path};
use crate::watch::wait_millis;

/// Maximum duration of one long poll. A call that has to wait longer is sent again after this time,
/// so that the client soon notices a node that hangs or a connection that has died silently.
pub(super) const LONG_POLL_WAIT: Duration = Duration::from_secs(10);

/// Builds the query parameters for a long poll. The poll waits for a change that is newer than
/// `index`.
pub(super) fn poll(index: Revision, wait: Duration) -> PollParams {
    PollParams { index: Some(index), wait: Some(wait_millis(wait)) }
}

impl Client {
    /// Reads the ring of an app. Looking up keys in the returned ring sends no requests.
    ///
    /// # Errors
    /// Fails with `no-ring` if the app has no ring. Fails with [`Error::NotRoster`] if the returned
    /// ring is malformed or uses an algorithm that this client does not know. See [`Client::send`]
    /// for other errors.
    pub async fn ring(&self, app: &str) -> Result<View, Error> {
        parse_ring(&self.send(ring_request(app)?).await?, app)
    }

    /// Waits up to [`LONG_POLL_WAIT`] for the ring to change, and returns the current ring. `epoch`
    /// identifies the version of the ring that the caller already has.
    async fn next_ring(&self, app: &str, epoch: Revision) -> Result<View, Error> {
        let read = ring_request(app)?;
        let call = |left| read.clone().params(&poll(epoch, left));
        parse_ring(&self.send_waiting(LONG_POLL_WAIT, false, &call).await?, app)
    }

    /// Reads the ring of an app and keeps it up to date in the background.
    ///
    /// # Errors
    /// Errors of the first read, see [`Client::ring`].
    pub async fn watch_ring(&self, app: &str) -> Result<RingWatcher, Error> {
        let shared = Arc::new(Shared {
            view: ArcSwap::from_pointee(self.ring(app).await?),
            newest_epoch: watch::Sender::new(Revision(0)),
            error: watch::Sender::new(None),
        });
        shared.newest_epoch.send_replace(shared.view.load().epoch());
        let polling = poll_ring(self.clone(), app.to_owned(), shared.clone());
        let task = Arc::new(AbortOnDropHandle::new(tokio::spawn(polling)));
        let seen = shared.newest_epoch.subscribe();
        Ok(RingWatcher { shared, seen, _task: task })
    }
}

fn ring_request(app: &str) -> Result<Call, Error> {
    Ok(Call::get(path(&["v1", "apps", app, "ring"])?).accept(MSGPACK))
}

fn parse_ring(response: &ApiResponse, app: &str) -> Result<View, Error> {
    let description: Description = response.json_or_msgpack()?;
    if description.group != app {
        let detail =
            format!("expected the ring of {app:?}, got the ring of {:?}", description.group);
        return Err(response.invalid_response(detail));
    }
    View::try_from(description).map_err(|why| response.invalid_response(why.to_string()))
}

struct Shared {
    view: ArcSwap<View>,
    /// The epoch (version) of the ring in `view`. A change wakes the callers of
    /// [`RingWatcher::changed`].
    newest_epoch: watch::Sender<Revision>,
    /// The last failure to read the ring; `None` after a success.
    error: watch::Sender<Option<Error>>,
}

/// The ring of an app, kept up to date in the background. It never goes back to an older version
/// (epoch). Clones share the same background task, which ends when the last clone is dropped.
#[derive(Clone)]
pub struct RingWatcher {
    shared: Arc<Shared>,
    seen: watch::Receiver<Revision>,
    _task: Arc<AbortOnDropHandle<()>>,
}

impl RingWatcher {
    /// Returns the newest known ring without taking a lock. The cluster may have a newer one.
    pub fn view(&self) -> Arc<View> {
        self.shared.view.load_full()
    }

    /// Waits for a ring that is newer than the one that this method last returned, and returns the
    /// new ring.
    pub async fn changed(&mut self) -> Arc<View> {
        // Waiting cannot fail, since `self` keeps the sender alive.
        let _ = self.seen.changed().await;
        self.seen.borrow_and_update();
        self.view()
    }

    /// Returns the error from the last attempt to read the ring, or `None` if that attempt
    /// succeeded. While there is an error, the ring may be outdated.
    pub fn error(&self) -> Option<Error> {
        self.shared.error.borrow().clone()
    }
}

impl std::fmt::Debug for RingWatcher {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let view = self.shared.view.load();
        let mut debug = f.debug_struct("RingWatcher");
        debug.field("group", &view.group()).field("epoch", &view.epoch()).finish_non_exhaustive()
    }
}

impl Shared {
    /// Stores the ring if it is newer than the stored one. Never goes back to an older ring,
    /// because callers may already have acted on the newer one.
    fn offer(&self, view: View) {
        let epoch = view.epoch();
        self.newest_epoch.send_if_modified(|newest| {
            let newer = epoch > *newest;
            if newer {
                self.view.store(Arc::new(view));
                *newest = epoch;
            }
            newer
        });
    }
}

async fn poll_ring(client: Client, app: String, shared: Arc<Shared>) {
    let mut backoff = Backoff::new(client.endpoints.count(), &client.options);
    loop {
        let newest = shared.view.load().epoch();
        let error = match client.next_ring(&app, newest).await {
            Ok(view) if view.epoch() < newest => older(&client, view.epoch(), newest),
            Ok(view) => {
                shared.offer(view);
                shared.error.send_replace(None);
                backoff.reset();
                continue;
            }
            Err(error) => error,
        };
        let pause = backoff.next(error.retry_after());
        shared.error.send_replace(Some(error));
        sleep(pause).await;
    }
}

/// Handles a node that returned an older ring than the client already has: switches to the next
/// node and returns the error to report. Such a node lags behind or belongs to another cluster.
fn older(client: &Client, epoch: Revision, newest: Revision) -> Error {
    let at = client.endpoints.current();
    let endpoint = client.endpoints.get(at).to_string();
    client.endpoints.fail_over_from(at);
    Error::NotRoster {
        endpoint,
        detail: format!("ring epoch {epoch} is older than epoch {newest}, which was seen before"),
        outcome: super::Outcome::Nothing,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn view(epoch: u64) -> View {
        let json = format!(
            r#"{{"v":1,"kind":"jump-probe-1","group":"a","epoch":{epoch},"seed":0,"replicas":1,
                "workers":[],"slots":[]}}"#
        );
        let description: Description = serde_json::from_str(&json).expect("a description");
        View::try_from(description).expect("a ring")
    }

    #[test]
    fn an_older_ring_does_not_replace_a_newer_one() {
        let shared = Shared {
            view: ArcSwap::from_pointee(view(5)),
            newest_epoch: watch::Sender::new(Revision(5)),
            error: watch::Sender::new(None),
        };
        shared.offer(view(9));
        shared.offer(view(7));
        assert_eq!(shared.view.load().epoch(), Revision(9));
    }
}
