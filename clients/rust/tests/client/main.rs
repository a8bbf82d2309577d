//! Tests of the client library against fake nodes with scripted responses.

mod calls;
mod credentials;
mod history;
mod registration;
mod rings;
mod shards;
mod watch;
