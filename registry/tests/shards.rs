//! Tests of shard assignment: test vectors shared with other implementations, property tests of
//! rebalancing plans and of random sequences of operations, and hand-written scenarios.

#[path = "shards/actions.rs"]
mod actions;
#[path = "shards/input.rs"]
mod input;
#[path = "shards/plans.rs"]
mod plans;
#[path = "shards/reference.rs"]
mod reference;
#[path = "shards/scaling.rs"]
mod scaling;
#[path = "shards/scenarios.rs"]
mod scenarios;
#[path = "shards/tables.rs"]
mod tables;
#[path = "shards/vectors.rs"]
mod vectors;
#[path = "shards/workers.rs"]
mod workers;
