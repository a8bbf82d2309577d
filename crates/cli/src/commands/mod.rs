//! The client commands, one per module. The `target`, `lists` and `drain` modules contain shared code.

pub(crate) mod agent;
pub(crate) mod app;
pub mod cert;
pub(crate) mod cluster;
pub mod completion;
pub(crate) mod diagnose;
mod drain;
pub(crate) mod election;
pub(crate) mod events;
pub(crate) mod health;
pub(crate) mod host;
pub(crate) mod instance;
mod lists;
pub(crate) mod lock;
pub(crate) mod login;
pub(crate) mod node;
pub(crate) mod nova;
mod quotas;
pub(crate) mod ring;
pub(crate) mod run_service;
pub(crate) mod session;
pub(crate) mod shards;
mod split;
mod subscribers;
mod target;
pub(crate) mod token;
pub(crate) mod watch;
