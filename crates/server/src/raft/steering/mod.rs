//! All that steers openraft from outside: its settings ([`timing`]), the leader's [`heartbeats`], its
//! [`transfer`], and when a node stands for election ([`candidacy`], [`fast_election`]).

pub mod candidacy;
pub mod fast_election;
pub mod heartbeats;
pub mod timing;
pub mod transfer;
