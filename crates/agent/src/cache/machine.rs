//! The cache as a pure state machine. [`Machine::step`] takes an event and the time, and returns the
//! effects that the driver must perform. Reads only record what they need; the next step acts on it.
//!
//! The machine has one watch, and sends it one numbered request at a time. The node responds to each
//! request with the initial state of the added names, after all changes that precede it. So all
//! watched names are at the same revision, the machine's `position`, and a response is also a read
//! barrier for the names that were watched before.
//!
//! All names in this module are [folded](roster_registry::names::AppName::folded).

mod interface;
mod outages;
mod periodic;
mod reads;
mod state;
mod step;
mod watch;

pub(crate) use interface::{
    CACHED_MAX, Effect, Event, FIRST_WAIT, Freshness, InitialState, RETRY_AFTER, Unknown,
};
#[cfg(test)]
pub(crate) use reads::Found;
pub(crate) use reads::{Query, Read, Stats};
pub(crate) use state::{Machine, PersistedCache};
