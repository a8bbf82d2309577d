//! Tests of shard sets: the test vectors, properties of every plan and every sequence of
//! operations, and single scenarios.

#[path = "shards/acts.rs"]
mod acts;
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
