//! Reads that involve more than a simple lookup: lists, filters, long polls and watches.

pub mod background;
pub(crate) mod disruption;
pub(crate) mod drain;
pub(crate) mod event_filter;
pub mod filter;
pub(crate) mod initial_state;
pub mod keys;
pub mod lists;
pub mod long_poll;
pub(crate) mod name_watch;
pub(crate) mod pinned_versions;
pub(crate) mod reused_addresses;
pub(crate) mod selector;
pub mod shared_responses;
pub(crate) mod watch_options;
pub(crate) mod watch_stream;
