//! Locks and elections have one holder at a time and are granted in request order, even during
//! failures.

mod elections;
mod fencing;
mod impatient;
mod queue;
