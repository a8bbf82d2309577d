//! The cache of app instances from which the agent serves DNS, xDS and Consul reads.
//!
//! The first query for a name adds the name to the cache's one watch. From then on the node reports
//! every change to the apps with that name, including their creation, and to the election with that
//! name. Names that are no longer queried are evicted.
//!
//! ```text
//! driver     the task that performs the state machine's effects and feeds it events
//! reader     the handle through which servers read, and wait for data
//! machine    the state machine: the watch, and which names it needs. No I/O and no clock
//!            (begin with `interface`, `state` and `step` below it)
//! acks       its part that acknowledges changes, so that drains can complete (invariant S20)
//! entry      the state of one name
//! app        the instances of one app, and the grace period after an outage
//! listing    the snapshots that readers receive
//! owners     the owners of keys, and the leaders of elections
//! ```

mod acks;
mod app;
mod driver;
mod entry;
mod listing;
mod machine;
mod owners;
mod reader;
#[cfg(test)]
mod scripts;

pub(crate) use driver::CacheDriver;
pub(crate) use listing::{Listed, Listing, Policy};
pub(crate) use machine::{Freshness, Stats, Unknown};
pub(crate) use owners::{Leader, ROUTED_SHARDS_MAX};
pub(crate) use reader::{Cache, Owner, View};
