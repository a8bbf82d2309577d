//! The parameters of a watch, after validation.

use std::sync::Arc;
use std::time::Duration;

use roster_registry::events::{Event, EventFilter};
use roster_registry::names::{AppName, InstanceId, Revision, ShardSetName};
use roster_wire::query::ReadParams;

use crate::convert::event::Format;
use crate::reads::filter::InstanceFilter;

/// The parameters of a watch.
#[derive(Clone)]
pub(crate) struct WatchOptions {
    pub interest: EventFilter,
    pub wanted: Arc<InstanceFilter>,
    /// Sends only events about the assignments of shards to workers in this shard set.
    pub set: Option<ShardSetName>,
    pub format: Format,
    /// Sends all changes after this revision; `None` sends the initial state first.
    pub from: Option<Revision>,
    /// If true, the watch falls back to sending the initial state when the changes after `from` are
    /// no longer retained.
    pub restart: bool,
    /// The consistency of the initial state.
    pub reading: ReadParams,
    /// Maximum time to wait until this node has caught up to the revision `from`.
    pub max_wait: Duration,
    /// The watcher's id. Only set if the watcher acknowledges changes.
    pub subscriber: Option<InstanceId>,
    /// The app that the watcher belongs to.
    pub subscriber_app: Option<AppName>,
}

impl WatchOptions {
    /// Returns whether an event passes the watch's shard set filter. If the watch is restricted to
    /// a set, only shard assignments in that set pass. Otherwise all events pass.
    pub fn is_of_set(&self, event: &Event) -> bool {
        self.set.as_ref().is_none_or(|wanted| event.shard_set() == Some(wanted))
    }
}
