//! Tests of the HTTP API, against a server with the real state machine but without Raft. All tests
//! are in one binary, because linking a binary for each file would take longer.

mod access;
mod any_input;
mod background;
mod consul;
mod conventions;
mod documents;
mod eureka;
mod health;
mod keys;
mod kv;
mod locks;
mod name_watch;
mod openapi;
mod prometheus;
mod quotas;
mod requests;
mod rings;
mod self_preservation;
mod sentinel;
mod shapes;
mod shard_actions;
mod shard_sets;
mod subscribers;
mod support;
mod ui;
mod watch;
