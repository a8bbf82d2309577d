//! Tests of rings: the test vectors for all implementations, properties for any sequence of
//! operations, limits and validation.

#[path = "ring/actions.rs"]
mod actions;
#[path = "ring/balance.rs"]
mod balance;
#[path = "ring/formats.rs"]
mod formats;
#[path = "ring/limits.rs"]
mod limits;
#[path = "ring/model.rs"]
mod model;
#[path = "ring/properties.rs"]
mod properties;
#[path = "ring/refusals.rs"]
mod refusals;
#[path = "ring/vectors.rs"]
mod vectors;
