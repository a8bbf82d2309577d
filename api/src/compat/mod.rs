//! The protocols of other systems, one folder for each.

pub(crate) mod consul;
pub(crate) mod discovery;
pub(crate) mod eureka;
pub(crate) mod foreign_paths;
pub(crate) mod prometheus;
pub(crate) mod sentinel;
