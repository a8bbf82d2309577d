//! Tests of the client library against fake nodes with scripted responses. They run in simulated
//! time, unless they need real threads or TLS.

mod calls;
mod credentials;
mod history;
mod instance_cache;
mod key_router;
mod registration;
mod rings;
mod shards;
mod spreading;
mod watch;
