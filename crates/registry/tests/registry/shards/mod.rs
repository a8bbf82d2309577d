//! Tests of shard assignment: test vectors shared with other implementations, property tests of
//! rebalancing plans and of random sequences of operations, and hand-written scenarios.

mod actions;
mod balance;
mod crashes;
mod fleet;
mod input;
mod plans;
mod reference;
mod scaling;
mod scenarios;
mod tables;
mod vectors;
mod workers;
