//! The callers to which a subscriber passes changes on, such as the xDS streams of an agent. The nodes know
//! them only from its acknowledgements.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use roster_registry::names::{AppName, Revision};
use roster_wire::subscriber::CallerBody;
use tokio::time::Instant;

/// Maximum memory of the callers of one token's subscribers, in bytes: enough for 200,000 usual ones.
/// Further ones are not shown, and what one of them lacks counts for all apps of its subscriber.
const BYTES_MAX: usize = 64 << 20;

/// The memory that the callers of one token take, in bytes.
pub(super) type Used = Arc<AtomicUsize>;

/// The callers in one acknowledgement.
#[derive(Debug)]
pub(super) struct Callers {
    /// What the subscriber itself has, and so has each caller without a revision of its own.
    pub revision: Revision,
    pub told_at: Instant,
    /// By the apps that they follow.
    by_app: BTreeMap<String, Vec<CallerBody>>,
    pub count: usize,
    bytes: usize,
    used: Used,
}

/// Returns the revision that a subscriber and all of these callers have, but for the stalled ones.
pub(super) fn known_to_all(own: Revision, callers: &[CallerBody]) -> Revision {
    let waited_for = callers.iter().filter(|caller| !caller.stalled);
    waited_for.map(|caller| caller.known(own)).fold(own, Revision::min)
}

impl Callers {
    /// Returns `None` if the token has no room for them.
    pub fn new(revision: Revision, callers: &[CallerBody], used: &Used) -> Option<Self> {
        if used.load(Ordering::Relaxed) >= BYTES_MAX {
            return None;
        }
        let mut by_app = BTreeMap::<_, Vec<_>>::new();
        let mut bytes = 0;
        for caller in callers {
            let CallerBody { follows, id, app, address, protocol, detail, .. } = caller;
            let texts = [follows, follows, id, protocol].into_iter().chain(app).chain(address);
            bytes += size_of::<CallerBody>() + texts.chain(detail).map(String::len).sum::<usize>();
            by_app.entry(follows.clone()).or_default().push(caller.clone());
        }
        by_app.values_mut().for_each(Vec::shrink_to_fit);
        used.fetch_add(bytes, Ordering::Relaxed);
        let told_at = Instant::now();
        let count = callers.len();
        Some(Self { revision, told_at, by_app, count, bytes, used: used.clone() })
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
