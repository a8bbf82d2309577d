//! Terminal output: tables, colours, progress bars, errors and exit codes.

mod colour;
pub mod escape;
pub(crate) mod event_lines;
pub mod output;
pub mod progress;
pub(crate) mod table;
