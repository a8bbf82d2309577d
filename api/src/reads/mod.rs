//! Reads that take more than a lookup: lists, filters, long polls and watches.

pub(crate) mod background;
pub(crate) mod drain;
pub(crate) mod event_filter;
pub(crate) mod filter;
pub(crate) mod kept_versions;
pub(crate) mod lists;
pub(crate) mod long_poll;
pub(crate) mod reused_addresses;
pub(crate) mod shared_answers;
pub(crate) mod watch_stream;
pub(crate) mod weak_map;
