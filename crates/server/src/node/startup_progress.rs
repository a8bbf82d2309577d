//! Tracks how much of the state has been loaded at startup. The progress is reported in health
//! checks and in error responses.

use std::fmt;

use parking_lot::Mutex;
use roster_registry::names::Revision;
use roster_storage::version::LoadProgress;

/// Progress of loading the state at startup: first the snapshot, then the Raft log. Updates must be
/// cheap, because there is one for each block that is read from the snapshot.
#[derive(Debug, Default)]
pub struct StartupProgress(Mutex<Option<Stage>>);

#[derive(Clone, Copy, Debug)]
enum Stage {
    SnapshotFile(LoadProgress),
    Log { from: Revision, applied: Revision, upto: Revision },
}

impl StartupProgress {
    pub fn snapshot(&self, loaded: LoadProgress) {
        *self.0.lock() = Some(Stage::SnapshotFile(loaded));
    }

    /// Records that the node has begun to replay the log entries after its snapshot. This is the
    /// second step of loading the node's state at startup.
    pub fn log(&self, from: Revision, upto: Revision) {
        *self.0.lock() = Some(Stage::Log { from, applied: from, upto });
    }

    pub fn applied(&self, revision: Revision) {
        if let Some(Stage::Log { applied, .. }) = &mut *self.0.lock() {
            *applied = revision;
        }
    }

    /// Describes the progress; `None` before loading begins.
    pub fn message(&self) -> Option<String> {
        self.0.lock().map(|stage| stage.to_string())
    }
}

impl fmt::Display for Stage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let hint = "Send requests to another node meanwhile";
        match self {
            Self::SnapshotFile(LoadProgress { records, of }) => write!(
                f,
                "the node is loading its state: {} of {} records loaded. {hint}",
                grouped(*records),
                grouped(*of)
            ),
            Self::Log { from, applied, upto } => write!(
                f,
                "the node is replaying its log: {} of at most {} entries applied. {hint}",
                grouped(applied.0.saturating_sub(from.0)),
                grouped(upto.0.saturating_sub(from.0))
            ),
        }
    }
}

/// Formats a number with commas as thousands separators.
fn grouped(number: u64) -> String {
    let digits = number.to_string();
    let mut formatted = String::with_capacity(digits.len() * 4 / 3 + 1);
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            formatted.push(',');
        }
        formatted.push(digit);
    }
    formatted
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_is_reported_for_each_step_of_loading() {
        let loading = StartupProgress::default();
        assert_eq!(loading.message(), None);
        loading.applied(Revision(7));
        assert_eq!(loading.message(), None, "nothing can be applied before a state is loaded");
        loading.snapshot(LoadProgress { records: 430_000, of: 1_000_001 });
        let message = loading.message().expect("it loads");
        assert!(message.contains("430,000 of 1,000,001 records"), "{message}");
        loading.log(Revision(100), Revision(1_300));
        loading.applied(Revision(1_299));
        let message = loading.message().expect("it applies");
        assert!(message.contains("1,199 of at most 1,200 entries"), "{message}");
    }
}
