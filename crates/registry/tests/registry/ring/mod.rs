//! Tests of rings: the test vectors for all implementations, properties for any sequence of
//! operations, limits and validation.

mod actions;
mod balance;
mod formats;
mod limits;
mod model;
mod properties;
mod rejections;
mod vectors;
