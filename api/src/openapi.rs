//! The OpenAPI document, generated from the code. Its descriptions come from these sources:
//!
//! - Operations: the doc comments on the handlers.
//! - Schemas and query parameters: the doc comments on their types.
//! - Other parameters: the `parameters` module.
//! - Errors: the table of error codes.
//!
//! With the `openapi` feature, which the tests enable, a route table does not compile unless every
//! handler has a description. The `finish` module adds the headers and error responses that all
//! operations have in common. The node serves the document from the file `openapi.json`. A test
//! keeps that file up to date.

mod finish;
pub mod parameters;
pub mod rejections;
pub mod shapes;

use roster_wire::schemas;
use utoipa::OpenApi;

use crate::error::ProblemDocument;
use schemas::{Name, Number, ReasonText, Replicas, SessionText, ShardText, Tag, TokenText};
use shapes::WatchLine;

/// The top-level parts of the OpenAPI document: title, description, tags and shared schemas.
#[derive(OpenApi)]
#[openapi(
    info(
        title = "Roster",
        description = "A service registry that runs on three nodes. Every node accepts every request; there \
            are no redirects. Unknown fields and query parameters are errors (400 `unknown-field`). \
            Durations are strings such as `10s`; times are RFC 3339 in UTC. A revision is the index of the \
            Raft log entry that made a change; every response and event carries one."
    ),
    tags(
        (name = "apps", description = "Named sets of instances, and their policies."),
        (name = "instances", description = "Register, read, search, change and deregister instances."),
        (name = "heartbeats", description = "Keep instances and sessions alive."),
        (name = "hosts", description = "The machines on which agents run."),
        (name = "sessions", description = "Leases that own instances, locks and candidacies, and are renewed by heartbeats."),
        (name = "documents", description = "Small JSON documents that belong to an app."),
        (name = "keys", description = "A linearizable key-value store for coordination and configuration."),
        (name = "rings", description = "Consistent hashing: which instances of an app own a key."),
        (name = "shard sets", description = "Assignment of shards to workers."),
        (name = "locks", description = "Exclusive and shared locks, with fencing tokens."),
        (name = "elections", description = "Leader elections among sessions, with fencing tokens."),
        (name = "events", description = "Changes and their reasons: watches, long polls, the history."),
        (name = "tokens", description = "Names, secrets and grants of clients. Only a cluster with `--certs` requires tokens."),
        (name = "cluster", description = "The cluster, its nodes, and self-preservation."),
        (name = "health", description = "Health checks and metrics."),
        (name = "dashboard", description = "Roster's dashboard."),
    ),
    components(schemas(
        Name, Number, ReasonText, Replicas, SessionText, ShardText, Tag, TokenText, ProblemDocument, WatchLine,
        roster_wire::scalar::Millis,
    )),
)]
struct Head;

/// Merges `parts`, such as the descriptions of all routes, into the complete OpenAPI document.
pub fn document(parts: impl IntoIterator<Item = utoipa::openapi::OpenApi>) -> serde_json::Value {
    finish::finished(parts.into_iter().fold(Head::openapi(), |all, part| all.merge_from(part)))
}
