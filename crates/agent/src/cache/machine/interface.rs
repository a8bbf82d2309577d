//! The events that the machine takes, the effects that it returns, and what readers can ask for.

use std::time::Duration;

use roster_client::Revision;
use roster_registry::names::AppName;
use roster_wire::name_watch::{NameChangeBody, NameWatchBody, NamesView};
use roster_wire::subscriber::{AckBody, BOOKMARK_EVERY, CallerBody, SILENCE_MAX};

use crate::cache::app::Change;

/// Maximum time that a reader waits if the cache has no data that it could serve instead. This
/// leaves enough time to try a second node if the first one does not respond.
pub(crate) const FIRST_WAIT: Duration = SILENCE_MAX.saturating_add(BOOKMARK_EVERY);

/// Minimum interval between two attempts to open the watch, or to load a name during an outage.
pub(crate) const RETRY_AFTER: Duration = Duration::from_millis(500);

/// Maximum number of cached names; a long name counts as several. The least recently queried are
/// evicted first.
pub(crate) const CACHED_MAX: usize = 10_000;

/// The freshness that a read requires.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Freshness {
    /// The read accepts the data that is currently in the cache, even if it is out of date.
    Cached,
    /// The result must not be older than any data that this host has already written or read.
    Ordered,
    /// Fully up to date with the cluster. The read fails if that cannot be confirmed.
    Consistent,
}

/// The reason why the cache cannot return a result for a name.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum Unknown {
    #[error("read access was denied: {0}")]
    Rejected(String),
    /// The nodes do not respond, or cannot serve the watch.
    #[error("{0}")]
    Unreachable(String),
}

impl Unknown {
    pub(crate) fn late() -> Self {
        Self::Unreachable(format!("no Roster node is responding: timed out after {FIRST_WAIT:?}"))
    }
}

pub(crate) enum Event {
    /// The machine's deadline has passed.
    Tick,
    /// A node has accepted the watch.
    Connected,
    /// No node has accepted the watch.
    ConnectFailed(Unknown),
    /// The watch has ended, or can no longer be changed.
    Disconnected,
    InitialState(InitialState),
    /// All changes of one revision.
    Changes(Revision, Vec<Change>),
    Bookmark(Revision),
    AckRequested(Revision),
    /// The result of [`Effect::ReadStale`], or `None` if no node responded.
    StaleRead(Option<InitialState>),
    /// The app to which all of this host's services belong has changed.
    OwnApp(Option<AppName>),
    /// A caller was sent instances from this datacenter for the first time.
    CallerArrived,
    /// A caller has acknowledged a list, or has left.
    CallerResponded,
    /// The result of [`Effect::CollectCallers`].
    Callers(Vec<CallerBody>),
    /// The agent is about to stop.
    Stopping,
}

pub(crate) struct InitialState {
    pub revision: Revision,
    /// The revision at which the cluster was created or restored.
    pub began_after: Revision,
    pub names: NamesView,
    pub changes: Vec<Change>,
}

pub(crate) enum Effect {
    /// Open the watch, and close the previous one.
    Connect {
        body: NameWatchBody,
        own_app: Option<AppName>,
        load_timeout: Duration,
    },
    /// Close the watch.
    Disconnect,
    /// Send this change until the watch has it.
    ChangeNames(NameChangeBody),
    /// Read these names once, from any node, even if it has no leader.
    ReadStale(Vec<AppName>),
    /// Respond with [`Event::Callers`], before any other event.
    CollectCallers,
    Acknowledge(AckBody),
    /// The name's entry has changed: wake its readers, and persist the cache.
    Updated(AppName),
    /// The name has another state. `None` stands for a name that is not cached.
    NameTransition {
        name: AppName,
        from: Option<&'static str>,
        to: Option<&'static str>,
    },
    WatchTransition {
        from: &'static str,
        to: &'static str,
    },
    /// This many names with apps were evicted to stay within [`CACHED_MAX`].
    Overflowed(usize),
    /// The node has begun to reject new names, for this reason.
    NoRoom(String),
}
