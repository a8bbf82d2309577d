//! What all routes share: middleware, extractors and answers.

pub(crate) mod access;
pub(crate) mod answer;
pub(crate) mod budget;
pub(crate) mod conventions;
pub(crate) mod extract;
pub(crate) mod in_flight;
pub(crate) mod in_use;
pub(crate) mod query;
pub(crate) mod retry_after;
pub(crate) mod service;
pub mod token_expiry;
pub mod traffic;
