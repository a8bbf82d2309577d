//! A worker that owns keys of a ring.

use std::sync::Arc;

use arc_swap::ArcSwapOption;
use async_trait::async_trait;
use roster_registry::names::{Incarnation, Revision};
use roster_registry::ring::View;
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::Client;
use crate::backoff::Backoff;
use crate::error::Error;
use crate::instance::Registration;
use crate::lease::Lease;
use crate::registration::{KeepAlive, Status};
use crate::ring::RingFollower;
use crate::ring_handover::RingHandover;

/// Callbacks to stop work when keys are reassigned.
#[async_trait]
pub trait RingWork: Send + Sync + 'static {
    /// Stops all work on the keys that this worker owned in `old` and does not own in `new`.
    /// Returns when all of that work has stopped. The cluster waits for this before other workers
    /// start on those keys. May be called again for the same keys if an earlier call was cancelled.
    async fn stop_lost(&self, old: &View, new: &View);

    /// Stops all work and returns when it has stopped. Must take less than a fifth of the TTL: if
    /// heartbeats fail, only that much time remains before the cluster may reassign the keys.
    async fn stop_all(&self);
}

/// A registered worker of a ring. When the ring changes, it stops work on the keys that it lost,
/// then acknowledges the ring's new version (its epoch) to the cluster. It also knows on which keys
/// work may start.
///
/// Before you drop it, call [`RingMember::leave`], which stops all work. Dropping the member
/// without that call is like a crash: heartbeats end, but no work is stopped.
#[derive(Debug)]
pub struct RingMember {
    keep: Arc<KeepAlive>,
    lease: Lease,
    handover: Arc<ArcSwapOption<RingHandover>>,
    changes: watch::Receiver<()>,
    stop: CancellationToken,
    task: AbortOnDropHandle<()>,
}

impl Client {
    /// Registers a worker of an app's ring and keeps it registered. The ring must exist. Needs a
    /// Tokio runtime.
    ///
    /// # Errors
    /// See [`Client::ring`] and [`Client::keep_alive`].
    pub async fn join_ring(
        &self,
        app: &str,
        id: &str,
        registration: Registration,
        work: Arc<dyn RingWork>,
    ) -> Result<RingMember, Error> {
        let follower = self.follow_ring(app).await?;
        let keep = Arc::new(self.keep_alive(app, id, registration).await?);
        let handover = Arc::new(ArcSwapOption::empty());
        let (change_sender, changes) = watch::channel(());
        let stop = CancellationToken::new();
        let member_task = RingMemberTask {
            client: self.clone(),
            app: app.into(),
            id: id.into(),
            keep: keep.clone(),
            follower,
            work,
            handover: handover.clone(),
            change_sender,
        };
        let task = AbortOnDropHandle::new(tokio::spawn(member_task.run(stop.clone())));
        let lease = keep.lease();
        Ok(RingMember { keep, lease, handover, changes, stop, task })
    }
}

impl RingMember {
    /// Returns whether work on the key may start now: this worker owns it in the newest known ring,
    /// no other worker is still busy with it, and the lease has not run out. The ring may change
    /// right after this method returns. So record the work before you call this method, in a place
    /// where your [`RingWork`] can find and stop it.
    pub fn may_start(&self, key: &[u8]) -> bool {
        self.safe_handover().is_some_and(|handover| handover.may_start(key))
    }

    /// Returns whether this worker's keys are certainly still its own. If not, all work must stop.
    pub fn is_safe(&self) -> bool {
        self.safe_handover().is_some()
    }

    /// Returns the state that says which keys this worker owns. Returns `None` if the lease has run
    /// out, or if the state belongs to an earlier registration (incarnation) of this worker: the
    /// cluster may have reassigned the keys in both cases.
    fn safe_handover(&self) -> Option<Arc<RingHandover>> {
        let handover = self.handover.load_full()?;
        self.lease.is_safe_in(handover.incarnation()).then_some(handover)
    }

    /// Waits until the answer of [`RingMember::may_start`] may have changed.
    pub async fn changed(&mut self) {
        // This cannot fail: the background task holds the sender, and runs as long as `self` lives.
        let _ = self.changes.changed().await;
    }

    /// Returns the ring that this worker acts on. `None` before the first ring has been read, and
    /// whenever the lease has run out.
    pub fn current(&self) -> Option<Arc<View>> {
        self.safe_handover().and_then(|handover| handover.newest().cloned())
    }

    /// Returns the fencing token to send along with every external side effect. Returns `None`
    /// whenever the lease has run out, and until all workers have acknowledged a version of the
    /// ring.
    ///
    /// The token is the stable epoch: the revision of the newest ring version that all workers have
    /// acknowledged. Later owners of a key have a larger token. A process that takes over this
    /// worker's id also gets a larger token, although the keys do not move.
    pub fn fencing_token(&self) -> Option<Revision> {
        let epoch = self.safe_handover()?.stable_epoch();
        (epoch > Revision(0)).then_some(epoch)
    }

    /// Returns the status of the registration.
    pub fn status(&self) -> Status {
        self.keep.status()
    }

    /// Stops all work, then deregisters, so that other workers can start immediately.
    ///
    /// # Errors
    /// See [`KeepAlive::leave`]. All work has stopped in any case.
    pub async fn leave(self) -> Result<(), Error> {
        let Self { keep, stop, task, .. } = self;
        stop.cancel();
        task.await.map_err(|e| Error::Background(format!("the ring member's task failed: {e}")))?;
        match Arc::into_inner(keep) {
            Some(keep) => keep.leave().await,
            None => Ok(()),
        }
    }
}

struct RingMemberTask {
    client: Client,
    app: String,
    id: String,
    keep: Arc<KeepAlive>,
    follower: RingFollower,
    work: Arc<dyn RingWork>,
    handover: Arc<ArcSwapOption<RingHandover>>,
    change_sender: watch::Sender<()>,
}

impl RingMemberTask {
    async fn run(mut self, stop: CancellationToken) {
        let mut lease = self.keep.lease();
        while !stop.is_cancelled() {
            let incarnation = tokio::select! {
                biased;
                () = stop.cancelled() => break,
                incarnation = lease.safe() => incarnation,
            };
            tokio::select! {
                biased;
                () = stop.cancelled() => {}
                () = lease.ended(incarnation) => {}
                () = self.serve(incarnation) => {}
            }
            self.publish(None);
            self.work.stop_all().await;
        }
    }

    /// Follows the ring until this future is dropped. There must be no work in progress when this
    /// is called.
    async fn serve(&mut self, incarnation: Incarnation) {
        let mut lease = self.keep.lease();
        let first = self.read().await;
        self.keep.ack_epoch(first.epoch());
        let mut handover = RingHandover::new(&self.id, incarnation, first);
        loop {
            // Record the newest ring version (epoch) that all workers have acknowledged, unless
            // this worker has registered again since this call began.
            let state = lease.state();
            if state.incarnation == incarnation {
                handover.record_stable_epoch(state.stable_epoch);
            }
            self.publish(Some(handover.clone()));
            tokio::select! {
                () = lease.changed() => {}
                view = self.follower.changed() => self.switch_to_ring(&mut handover, view).await,
            }
        }
    }

    /// Reads the ring from the cluster at the start of a lease, retrying until that succeeds. A
    /// ring that was read earlier may be outdated, since the cluster may have reassigned keys while
    /// this worker had no lease.
    async fn read(&mut self) -> Arc<View> {
        let mut backoff = Backoff::new(self.client.endpoints.count(), &self.client.options);
        loop {
            match self.client.ring(&self.app).await {
                Ok(view) => {
                    self.follower.offer(view);
                    return self.follower.view();
                }
                Err(error) => sleep(backoff.next(error.retry_after())).await,
            }
        }
    }

    async fn switch_to_ring(&self, handover: &mut RingHandover, view: Arc<View>) {
        let Some(old) = handover.newest().cloned() else { return };
        if view.epoch() <= old.epoch() {
            return;
        }
        // Make the new ring visible to `may_start` before stopping work, so that no new work starts
        // on keys that are about to be lost.
        handover.add_ring(view.clone());
        self.publish(Some(handover.clone()));
        self.work.stop_lost(&old, &view).await;
        self.keep.ack_epoch(view.epoch());
    }

    fn publish(&self, handover: Option<RingHandover>) {
        self.handover.store(handover.map(Arc::new));
        self.change_sender.send_replace(());
    }
}
