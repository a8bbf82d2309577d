//! Tests of the replicated state machine.

mod formats;
mod properties;
mod ring;
mod scripts;
mod shards;
