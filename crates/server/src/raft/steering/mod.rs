//! Configures and controls openraft. The submodules handle openraft's settings ([`timing`]), the
//! leader's [`heartbeats`], leadership [`transfer`], and the decision to start an election
//! ([`candidacy`], [`fast_election`]).

pub mod candidacy;
pub mod fast_election;
pub mod heartbeats;
pub mod timing;
pub mod transfer;
