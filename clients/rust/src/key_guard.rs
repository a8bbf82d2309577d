//! The guard of a worker, which admits a request only while its key's shard runs (invariant S29).
//! docs/reference/keys.md has the rules.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use roster_types::names::Incarnation;
use roster_types::shard::shard_of_key;
use roster_wire::assignment::{HeldShard, WorkerView};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

use crate::lease::Lease;
use crate::shards::ShardToken;

/// Maximum time for which a request waits for its shard to start, or to be released.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// Admits the requests for the keys that a worker owns. Get it from
/// [`ShardRunner::guard`](crate::ShardRunner::guard). Clones are cheap, and reject all requests once
/// the worker has left or was dropped.
#[derive(Clone, Debug)]
pub struct KeyGuard {
    set: Arc<str>,
    lease: Lease,
    state: watch::Receiver<State>,
    /// Cancelled when the worker has left or was dropped.
    ended: CancellationToken,
}

/// The reason why [`KeyGuard::admit`] has not admitted a request.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AdmitError {
    /// The request is rejected. Respond so that the caller can tell this from other errors, and
    /// report it to its router as [`AttemptError::NotOwner`](crate::AttemptError::NotOwner).
    #[error("this worker does not own the key in shard set {set}; retry at the key's owner")]
    NotOwner {
        /// The name of the shard set.
        set: String,
        /// The key's shard, or `None` if the worker has not learned the number of shards yet.
        shard: Option<u32>,
    },
    /// The set does not route keys, so a retry cannot succeed. A worker learns this with its first
    /// shard.
    #[error("{}", does_not_route_keys(set))]
    KeysNotRouted {
        /// The name of the shard set.
        set: String,
    },
}

pub(super) fn does_not_route_keys(set: &str) -> String {
    format!("shard set {set} does not route keys; use a set that was created with route_keys")
}

/// An admitted request. Hold it until the request has had all its effects: its shard does not stop
/// before it is dropped.
#[derive(Debug)]
#[must_use = "the shard may stop as soon as the permit is dropped"]
pub struct Permit {
    gate: Arc<Gate>,
    lease: Lease,
    _request: TaskTrackerToken,
}

impl Permit {
    /// Returns the key's shard and its fencing token, as [`ShardWork::start`](crate::ShardWork::start)
    /// got them.
    pub fn shard(&self) -> &ShardToken {
        &self.gate.shard
    }

    /// Returns true if the shard is waiting for this request in order to stop.
    pub fn is_stopping(&self) -> bool {
        self.gate.stopping.is_cancelled()
    }

    /// Waits until the shard is waiting for this request. A long request should then end early,
    /// because nobody serves the shard meanwhile. Cancel safe.
    pub async fn stopping(&self) {
        self.gate.stopping.cancelled().await;
    }

    /// Returns true while the lease under which the request was admitted is valid. Afterwards, the
    /// shard may pass to another worker although the request has not ended.
    pub fn is_safe(&self) -> bool {
        self.lease.is_safe_in(self.gate.incarnation)
    }
}

/// What a worker knows about the keys of its set.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Routing {
    /// The worker has had no shard yet.
    #[default]
    Unknown,
    Off,
    /// The keys are divided among this many shards.
    Shards(NonZeroU32),
}

#[derive(Debug, Default)]
struct State {
    routing: Routing,
    /// The registration to which `assigned` belongs.
    incarnation: Option<Incarnation>,
    /// The shards that are assigned to the worker, and whose release is not confirmed. Requests for
    /// those without a gate wait.
    assigned: BTreeSet<u32>,
    /// The shards that admit requests.
    gates: BTreeMap<u32, Arc<Gate>>,
}

/// The requests of a running shard.
#[derive(Debug)]
struct Gate {
    shard: ShardToken,
    /// The number of shards of the set in which the shard has started. A set that is created anew
    /// may have another.
    key_shards: NonZeroU32,
    incarnation: Incarnation,
    requests: TaskTracker,
    stopping: CancellationToken,
}

enum Decision {
    Admit(Permit),
    /// Wait for a change, while the lease of this registration lasts.
    Wait(Incarnation),
    Reject,
}

impl KeyGuard {
    /// Admits a request for `key`. Call it before any work, and hold the permit until the work is
    /// done. Sends no request to the cluster. Cancel safe.
    ///
    /// While the key's shard is starting or stopping on this worker, the call waits for up to 5 s.
    /// To wait less, drop the future and reject the request.
    ///
    /// # Errors
    /// - [`AdmitError::NotOwner`] if the shard does not run here, or the worker's lease has ended.
    /// - [`AdmitError::KeysNotRouted`] if the set does not route keys.
    pub async fn admit(&self, key: impl AsRef<[u8]>) -> Result<Permit, AdmitError> {
        let deadline = Instant::now() + WAIT_MAX;
        let mut changes = self.state.clone();
        loop {
            let (shard, decision) = {
                let state = changes.borrow_and_update();
                let key_shards = match state.routing {
                    Routing::Shards(key_shards) => key_shards,
                    Routing::Unknown => return Err(self.not_owner(None)),
                    Routing::Off => {
                        return Err(AdmitError::KeysNotRouted { set: self.set.to_string() });
                    }
                };
                let shard = shard_of_key(key.as_ref(), key_shards);
                (shard, self.decide(&state, shard, key_shards))
            };
            let incarnation = match decision {
                Decision::Admit(permit) => return Ok(permit),
                Decision::Reject => return Err(self.not_owner(Some(shard))),
                Decision::Wait(incarnation) => incarnation,
            };
            let mut lease = self.lease.clone();
            tokio::select! {
                biased;
                () = sleep_until(deadline) => return Err(self.not_owner(Some(shard))),
                () = self.ended.cancelled() => {}
                () = lease.ended(incarnation) => {}
                Ok(()) = changes.changed() => {}
            }
        }
    }

    /// Decides about a request. The caller holds the lock of `state`, so no gate can close before
    /// the permit is counted.
    fn decide(&self, state: &State, shard: u32, key_shards: NonZeroU32) -> Decision {
        // Check the lease here: after a pause of the process, a request may run before the worker's
        // task has noticed the end of the lease.
        let is_safe = |incarnation| self.lease.is_safe_in(incarnation);
        if self.ended.is_cancelled() {
            return Decision::Reject;
        }
        if let Some(gate) = state.gates.get(&shard)
            && gate.key_shards == key_shards
            && is_safe(gate.incarnation)
        {
            let _request = gate.requests.token();
            let lease = self.lease.clone();
            return Decision::Admit(Permit { gate: gate.clone(), lease, _request });
        }
        match state.incarnation {
            Some(incarnation) if state.assigned.contains(&shard) && is_safe(incarnation) => {
                Decision::Wait(incarnation)
            }
            Some(_) | None => Decision::Reject,
        }
    }

    fn not_owner(&self, shard: Option<u32>) -> AdmitError {
        AdmitError::NotOwner { set: self.set.to_string(), shard }
    }
}

/// The side of a guard that the worker's task operates.
pub(super) struct Gates {
    state: watch::Sender<State>,
    ended: CancellationToken,
}

impl Gates {
    /// Creates a guard, which rejects all requests once `ended` is cancelled.
    pub fn with_guard(set: &str, lease: Lease, ended: CancellationToken) -> (Self, KeyGuard) {
        let (sender, state) = watch::channel(State::default());
        let guard = KeyGuard { set: set.into(), lease, state, ended: ended.clone() };
        (Self { state: sender, ended }, guard)
    }

    /// Records the worker's assignment. Call it before the shards of `view` start. `is_released`
    /// says whether the cluster has confirmed the release of a shard.
    pub fn assign(
        &self,
        incarnation: Incarnation,
        view: &WorkerView,
        is_released: impl Fn(&HeldShard) -> bool,
    ) {
        let listed = view.shards.iter().chain(&view.incoming);
        let routing = match listed.clone().find_map(|held| held.key_shards) {
            Some(key_shards) => Routing::Shards(key_shards),
            // An incoming shard from a watch event has no `key_shards` in any set.
            None if view.shards.is_empty() => self.state.borrow().routing,
            None => Routing::Off,
        };
        let mut assigned = BTreeSet::new();
        if let Routing::Shards(_) = routing {
            assigned
                .extend(listed.filter(|it| !is_released(it)).filter_map(|it| number(&it.shard)));
        }
        self.state.send_modify(|state| {
            state.routing = routing;
            state.incarnation = Some(incarnation);
            state.assigned = assigned;
        });
    }

    /// Forgets the assignment at the end of a lease, so that no request waits.
    pub fn unassign(&self) {
        self.state.send_modify(|state| state.assigned.clear());
    }

    /// Begins to admit the requests for a shard that has started.
    pub fn open(&self, incarnation: Incarnation, shard: &ShardToken) {
        let Routing::Shards(key_shards) = self.state.borrow().routing else { return };
        let Some(number) = number(&shard.shard) else { return };
        let gate = Gate {
            shard: shard.clone(),
            key_shards,
            incarnation,
            requests: TaskTracker::new(),
            stopping: self.ended.child_token(),
        };
        self.state.send_modify(|state| {
            state.gates.insert(number, Arc::new(gate));
        });
    }

    /// Stops admitting the requests for a shard at once. The returned future waits until those that
    /// were admitted have ended.
    pub fn close(&self, shard: &ShardToken) -> impl Future<Output = ()> + use<> {
        let mut gate = None;
        // No request waits for a gate to close, so none has to be woken.
        self.state.send_if_modified(|state| {
            gate = number(&shard.shard).and_then(|number| state.gates.remove(&number));
            false
        });
        if let Some(gate) = &gate {
            gate.requests.close();
            gate.stopping.cancel();
        }
        async move {
            if let Some(gate) = gate {
                gate.requests.wait().await;
            }
        }
    }
}

fn number(shard: &str) -> Option<u32> {
    shard.parse().ok()
}
