//! The middleware, extractors and response types that all routes share.

pub mod access;
pub mod budget;
pub mod class;
pub(crate) mod conventions;
pub mod extract;
pub(crate) mod failure_log;
pub mod frames;
pub(crate) mod in_flight;
pub(crate) mod in_use;
pub(crate) mod node_limits;
pub(crate) mod options;
pub mod query;
pub(crate) mod quota_alarm;
pub mod response;
pub(crate) mod retry_after;
pub mod token_expiry;
pub mod traffic;
pub(crate) mod yield_budget;
