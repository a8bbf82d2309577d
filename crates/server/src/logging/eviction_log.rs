//! Writes log messages when instances are removed from the registry.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use roster_registry::events::{Change, Event};
use roster_registry::names::Revision;
use tracing::Level;

/// Maximum number of removals in one Raft entry that are logged individually. An entry with more
/// removals gets one summary line, because logging blocks the apply loop.
const LINES_PER_ENTRY_MAX: usize = 8;

/// Logs removed instances at `info`, one line each. If a Raft entry removes many instances, only a
/// summary is logged at `info`, and the individual lines at `debug`. Removals that are replayed at
/// startup are logged only at `debug`.
#[derive(Debug, Default)]
pub struct EvictionLog {
    /// Index of the last Raft log entry when this process started. Entries up to this index are
    /// replayed at startup.
    replayed_to: AtomicU64,
}

macro_rules! removed {
    ($level:expr, $at:expr, $key:expr, $incarnation:expr, $reason:expr) => {
        tracing::event!(
            $level,
            revision = $at.0,
            instance = %$key,
            incarnation = %$incarnation,
            reason = $reason.code(),
            detail = %$reason.detail(),
            "instance removed"
        )
    };
}

impl EvictionLog {
    /// Sets the index of the last log entry that is replayed at startup. Instance removals up to
    /// this index have already been logged, either before the restart or by another node.
    pub fn replayed_to(&self, end: Revision) {
        self.replayed_to.store(end.0, Ordering::Release);
    }

    pub fn report(&self, changes: &[Arc<Change>]) {
        for change in changes {
            self.report_change(change);
        }
    }

    fn report_change(&self, change: &Change) {
        let removed = || {
            change.events.iter().filter_map(|event| match event {
                Event::InstanceDeleted { key, last, reason } => {
                    Some((key, last.instance.incarnation, reason))
                }
                _ => None,
            })
        };
        let at = change.at.revision;
        let count = removed().count();
        let live = at.0 > self.replayed_to.load(Ordering::Acquire);
        if live && count <= LINES_PER_ENTRY_MAX {
            removed().for_each(|(key, incarnation, reason)| {
                removed!(Level::INFO, at, key, incarnation, reason);
            });
            return;
        }
        if live && let Some((first, _, reason)) = removed().next() {
            tracing::info!(
                revision = at.0,
                count,
                %first,
                reason = reason.code(),
                "instances removed; `roster events --kind instance` lists them"
            );
        }
        if tracing::enabled!(Level::DEBUG) {
            removed().for_each(|(key, incarnation, reason)| {
                removed!(Level::DEBUG, at, key, incarnation, reason);
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use roster_registry::catalog::{At, Instance, State};
    use roster_registry::command::{Profile, Stamp};
    use roster_registry::events::{InstanceState, Reason};
    use roster_registry::names::{AppName, Incarnation, InstanceId, InstanceKey, SessionId};

    use super::*;
    use roster_logging::{LogFormat, capture};

    /// Returns the lines logged at `info` for an entry that removes `count` instances.
    fn logged(eviction_log: &EvictionLog, revision: u64, count: usize) -> Vec<String> {
        let app = AppName::new("pay").expect("a name");
        let instance = Arc::new(Instance {
            profile: Profile::default().into(),
            session: SessionId(1),
            incarnation: Incarnation(1),
            revision: Revision(1),
            registered_at_ms: 0,
        });
        let one = |i: usize| Event::InstanceDeleted {
            key: InstanceKey::new(app.clone(), InstanceId::new(format!("i{i}")).expect("an id")),
            last: InstanceState { instance: instance.clone(), state: State::Up },
            reason: Reason::SessionClosed,
        };
        let stamp = Stamp { cluster_ms: 0, wall_ms: 0 };
        let at = At { revision: Revision(revision), term: 1, stamp };
        let change = Arc::new(Change::new(at, (0..count).map(one).collect()));
        capture(LogFormat::Text, || eviction_log.report(&[change]))
    }

    #[test]
    fn few_removals_get_a_line_each_and_many_share_one() {
        let eviction_log = EvictionLog::default();
        let few = logged(&eviction_log, 5, LINES_PER_ENTRY_MAX);
        assert_eq!(few.len(), LINES_PER_ENTRY_MAX);
        assert!(few[7].contains("instance removed") && few[7].contains("pay/i7"), "{few:?}");
        let many = logged(&eviction_log, 6, 10_000);
        assert_eq!(many.len(), 1);
        assert!(many[0].contains("count=10000") && many[0].contains("pay/i0"), "{many:?}");
    }

    #[test]
    fn removals_replayed_at_startup_are_not_logged_again() {
        let eviction_log = EvictionLog::default();
        eviction_log.replayed_to(Revision(5));
        assert_eq!(logged(&eviction_log, 5, 1), Vec::<String>::new());
        assert_eq!(logged(&eviction_log, 5, 100), Vec::<String>::new());
        assert_eq!(logged(&eviction_log, 6, 1).len(), 1);
    }
}
