//! Handlers, one file per resource. Each parses a request, calls the node and renders the response.

mod apps;
mod assignments;
mod backup;
mod batch;
mod changes;
mod cluster;
mod documents;
mod events;
mod heartbeats;
mod hosts;
mod instances;
mod keys;
mod lock_queue;
mod locks;
mod metrics;
mod nodes;
mod openapi;
mod overrides;
mod rings;
mod self_preservation;
mod sessions;
mod shard_actions;
mod shard_sets;
mod subscribers;
mod tokens;
mod ui;
mod watch;

use crate::route::Routes;

/// Returns the routes of Roster's own API.
pub fn routes() -> Routes {
    Routes::from_iter([
        apps::routes(),
        instances::routes(),
        heartbeats::routes(),
        overrides::routes(),
        documents::routes(),
        keys::routes(),
        rings::routes(),
        batch::routes(),
        sessions::routes(),
        hosts::routes(),
        shard_sets::routes(),
        assignments::routes(),
        shard_actions::routes(),
        locks::routes(),
        events::routes(),
        changes::routes(),
        watch::routes(),
        subscribers::routes(),
        tokens::routes(),
        cluster::routes(),
        nodes::routes(),
        backup::routes(),
        self_preservation::routes(),
        metrics::routes(),
        ui::routes(),
        openapi::routes(),
    ])
}
