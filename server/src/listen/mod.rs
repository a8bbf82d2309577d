//! The ports of a node and its admin socket. They accept connections, and pass the requests on to a
//! service that they are given.

pub mod admin_socket;
mod http1;
pub mod http_server;
pub mod refusals;
