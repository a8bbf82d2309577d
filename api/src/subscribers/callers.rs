//! Tracks a subscriber's callers: the downstream clients to which it relays changes, such as an
//! agent's xDS streams. Nodes learn about callers only from the subscriber's acknowledgements.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use roster_registry::names::{AppName, Revision};
use roster_wire::scalar::Integer;
use roster_wire::subscriber::CallerBody;

/// Per-token memory limit in bytes for tracking the subscribers' downstream clients, enough for
/// about 200,000 clients.
///
/// Clients beyond the limit are not tracked individually. If such a client lags, the subscriber
/// that serves it is treated as lagging for all apps.
const BYTES_MAX: usize = 64 << 20;

/// A shared counter of the memory used to track downstream clients, in bytes. All subscribers that
/// use the same token share one counter.
pub(super) type Used = Arc<AtomicUsize>;

/// The callers (downstream clients) that a subscriber reported in one acknowledgement.
#[derive(Debug)]
pub(super) struct Callers {
    /// The downstream clients, grouped by the app that they watch.
    by_app: BTreeMap<String, Vec<CallerBody>>,
    pub count: usize,
    bytes: usize,
    used: Used,
}

/// Returns the highest revision that a subscriber and all of its `callers` have reached. The
/// callers are clients that receive their updates through the subscriber. `own` is the subscriber's
/// revision. Callers that are marked as `stalled` are ignored.
pub(super) fn confirmed_by_all<'a>(
    own: Revision,
    callers: impl IntoIterator<Item = &'a CallerBody>,
) -> Revision {
    let waited_for = callers.into_iter().filter(|caller| !caller.stalled);
    waited_for.map(|caller| caller.effective_revision(own)).fold(own, Revision::min)
}

impl Callers {
    /// Builds an index of the clients that receive their updates through a subscriber, such as an
    /// agent. The subscriber reports these clients when it acknowledges a change.
    ///
    /// Adds the size of the index in bytes to `used`, the memory counter for the subscriber's
    /// access token. Returns `None` if that counter has already reached [`BYTES_MAX`].
    pub fn new(callers: &[CallerBody], used: &Used) -> Option<Self> {
        if used.load(Ordering::Relaxed) >= BYTES_MAX {
            return None;
        }
        let mut by_app = BTreeMap::<_, Vec<_>>::new();
        let mut bytes = 0;
        for caller in callers {
            let CallerBody { watched_app, id, app, address, protocol, detail, .. } = caller;
            let strings =
                [watched_app, watched_app, id, protocol].into_iter().chain(app).chain(address);
            bytes +=
                size_of::<CallerBody>() + strings.chain(detail).map(String::len).sum::<usize>();
            by_app.entry(watched_app.clone()).or_default().push(caller.clone());
        }
        by_app.values_mut().for_each(Vec::shrink_to_fit);
        used.fetch_add(bytes, Ordering::Relaxed);
        let count = callers.len();
        Some(Self { by_app, count, bytes, used: used.clone() })
    }

    /// Returns a copy in which every caller that drains wait for has reached `revision`, or `None`
    /// if that is already the case.
    pub fn advanced_to(&self, revision: Revision) -> Option<Self> {
        if confirmed_by_all(revision, self.all()) == revision {
            return None;
        }
        let mut by_app = self.by_app.clone();
        for caller in by_app.values_mut().flatten().filter(|caller| !caller.stalled) {
            caller.revision = caller.revision.map(|it| Integer(it.0.max(revision.0)));
        }
        self.used.fetch_add(self.bytes, Ordering::Relaxed);
        Some(Self { by_app, count: self.count, bytes: self.bytes, used: self.used.clone() })
    }

    pub fn all(&self) -> impl Iterator<Item = &CallerBody> {
        self.by_app.values().flatten()
    }

    pub fn of(&self, app: &AppName) -> &[CallerBody] {
        self.by_app.get(app.as_str()).map_or(&[], Vec::as_slice)
    }
}

impl Drop for Callers {
    fn drop(&mut self) {
        self.used.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}
