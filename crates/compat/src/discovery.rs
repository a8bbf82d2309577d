//! Shared code for serving the protocols of other registries, such as Consul and Eureka.
//!
//! These protocols have no pagination, so every response lists all matching instances. Most apps do
//! not change between two requests, so each app's encoded instance list is cached. A response can
//! be tens of megabytes. It therefore references the cached buffers directly instead of going
//! through serde, which would copy them for each request.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use roster_api::error::ApiError;
use roster_api::http::access::Subject;
use roster_api::http::frames::Frames;
use roster_api::reads::background::YieldTimer;
use roster_api::reads::lists::ListCache;
use roster_api::state::Api;
use roster_registry::access::Readable;
use roster_registry::catalog::{App, Catalog};
use roster_registry::names::AppName;
pub(crate) use roster_wire::discovery::{Endpoint, Member, push_item};

/// Selects the apps to include in a response.
#[derive(Clone, Debug)]
pub(crate) enum Apps {
    One(AppName),
    /// All apps that the caller may read.
    Readable(Readable),
}

impl Apps {
    pub fn readable(api: &Api) -> Result<Self, ApiError> {
        api.registry.readable().map(Self::Readable)
    }

    pub fn subject(&self) -> Subject<'_> {
        match self {
            Self::One(app) => app.into(),
            Self::Readable(names) => Subject::Readable(names),
        }
    }

    pub fn covers(&self, app: &AppName) -> bool {
        match self {
            Self::One(one) => one == app,
            Self::Readable(names) => names.covers(app.as_str()),
        }
    }

    /// Returns the selected apps from the catalog. If the requested app does not exist, the result
    /// is empty. Returning an error instead would make clients keep their previous response, which
    /// lists instances that no longer exist.
    pub fn of<'a>(
        &'a self,
        catalog: &'a Catalog,
    ) -> impl Iterator<Item = (&'a AppName, &'a Arc<App>)> {
        let (one, all) = match self {
            Self::One(app) => (catalog.app_entry(app), None),
            Self::Readable(names) => {
                (None, Some(catalog.apps_after(None).filter(|(app, _)| names.covers(app.as_str()))))
            }
        };
        one.into_iter().chain(all.into_iter().flatten())
    }
}

/// Returns the number of instances in an app, or 0 if the app does not exist.
pub(crate) fn instance_count(catalog: &Catalog, name: &AppName) -> usize {
    catalog.app(name).map_or(0, |app| app.instances.len())
}

/// Joins lists that were built with [`push_item`] into one JSON array.
pub(crate) fn array(lists: Vec<Bytes>) -> Body {
    joined("[", lists, ",", "]")
}

/// Joins lists of `"name":value` entries into one JSON object.
pub(crate) fn object(lists: Vec<Bytes>) -> Body {
    joined("{", lists, ",", "}")
}

/// Joins encoded lists into a body without copying them, so responses share the cached buffers.
pub(crate) fn joined(
    open: impl Into<Bytes>,
    lists: Vec<Bytes>,
    separator: &'static str,
    close: &'static str,
) -> Body {
    let mut frames = vec![open.into()];
    for (index, list) in lists.into_iter().filter(|list| !list.is_empty()).enumerate() {
        if index > 0 {
            frames.push(Bytes::from_static(separator.as_bytes()));
        }
        frames.push(list);
    }
    frames.push(Bytes::from_static(close.as_bytes()));
    Body::new(Frames::new(frames))
}

/// Returns the encoded instance list of each app. On a cache miss, the list is encoded and cached.
/// Encoding has no timeout: even if this client gives up, later requests will find the lists in the
/// cache.
pub(crate) async fn cached_lists(cache: &ListCache, catalog: &Catalog, apps: &Apps) -> Vec<Bytes> {
    let mut timer = YieldTimer::within(Duration::MAX);
    let mut lists = Vec::new();
    for (name, app) in apps.of(catalog) {
        let _ = timer.maybe_yield().await;
        lists.push(cache.encoded(catalog, name, app));
    }
    lists
}
