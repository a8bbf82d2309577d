//! Locks and elections have one holder at a time, in the order of the requests, also during
//! failures.

mod elections;
mod fencing;
mod impatient;
mod queue;
