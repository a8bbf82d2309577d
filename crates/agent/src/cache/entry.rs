//! The state of one name in the cache.

use std::collections::BTreeMap;
use std::sync::Arc;

use roster_client::Revision;
use roster_registry::names::AppName;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::app::{App, Apps};
use super::listing::{Listing, LocalOverlay, LocalServices};
use super::owners::Owners;

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) enum State {
    /// The name has been queried, but not loaded yet.
    #[default]
    Requested,
    /// The name could not be loaded, because of an outage or a limit of the node.
    Unavailable,
    /// During an outage, a stale read has found these apps. The name is not watched.
    Unconfirmed(Apps),
    /// The name is watched, and matches these apps.
    Present(Apps),
    /// The name is watched, and matches no app.
    Absent,
    /// The name is watched, but the token may not find out whether it matches an app.
    Denied,
}

impl State {
    /// Returns the state of a watched name that matches `apps`.
    pub fn of(apps: Apps) -> Self {
        if apps.is_empty() { Self::Absent } else { Self::Present(apps) }
    }

    pub fn as_str(&self) -> &'static str {
        match self {
            Self::Requested => "requested",
            Self::Unavailable => "unavailable",
            Self::Unconfirmed(_) => "unconfirmed",
            Self::Present(_) => "present",
            Self::Absent => "absent",
            Self::Denied => "denied",
        }
    }

    /// Returns whether the name has been loaded from the watch, which keeps it up to date.
    pub fn is_watched(&self) -> bool {
        matches!(self, Self::Present(_) | Self::Absent | Self::Denied)
    }

    pub fn apps(&self) -> impl Iterator<Item = (&AppName, &App)> {
        match self {
            Self::Unconfirmed(apps) | Self::Present(apps) => Some(apps),
            Self::Requested | Self::Unavailable | Self::Absent | Self::Denied => None,
        }
        .into_iter()
        .flatten()
    }

    pub fn has_apps(&self) -> bool {
        self.apps().next().is_some()
    }

    /// Returns the apps of a watched name.
    pub fn watched_apps(&mut self) -> impl Iterator<Item = &mut App> {
        let apps = if let Self::Present(apps) = self { Some(apps) } else { None };
        apps.into_iter().flat_map(BTreeMap::values_mut)
    }

    /// Moves the apps out. The caller must set a new state afterwards.
    pub fn take_apps(&mut self) -> Apps {
        match self {
            Self::Unconfirmed(apps) | Self::Present(apps) => std::mem::take(apps),
            Self::Requested | Self::Unavailable | Self::Absent | Self::Denied => Apps::new(),
        }
    }
}

pub(crate) struct Entry {
    pub state: State,
    /// The revision at which `state` was last set.
    pub changed: Revision,
    /// Increases whenever `state` is set. No two entries have the same version.
    pub version: u64,
    /// The time at which `state` was last set.
    pub updated_at: Instant,
    pub queried_at: Instant,
    /// When a client was last seen waiting for a change.
    pub awaited_at: Option<Instant>,
    /// When a client that cannot acknowledge changes was last seen waiting for one.
    pub polled_at: Option<Instant>,
    /// True if the entry is never evicted.
    pub is_pinned: bool,
    /// The last listing, with the version and the overlay from which it was built.
    listing: Option<(Arc<Listing>, u64, LocalOverlay)>,
}

impl Entry {
    pub fn new(version: u64, now: Instant) -> Self {
        Self {
            state: State::Requested,
            changed: Revision(0),
            version,
            updated_at: now,
            queried_at: now,
            awaited_at: None,
            polled_at: None,
            is_pinned: false,
            listing: None,
        }
    }

    /// Returns the snapshot for readers, which is rebuilt only if something has changed.
    pub fn listing(&mut self, local: &LocalServices<'_>, began_after: Revision) -> Arc<Listing> {
        if let Some((listing, version, overlay)) = &self.listing
            && (*version, *overlay) == (self.version, local.overlay)
        {
            return listing.clone();
        }
        let mut apps = BTreeMap::new();
        let mut policies = BTreeMap::new();
        let mut owners = Owners::default();
        for (name, app) in self.state.apps() {
            owners.leader = owners.leader.or_else(|| app.leader.clone());
            if !app.exists() {
                continue;
            }
            owners.key_routes.insert(name.clone(), app.key_routes.clone());
            let listed = app.listed().map(|(id, listed)| (id.clone(), listed.clone()));
            apps.insert(name.clone(), listed.collect());
            policies.insert(name.clone(), app.policy.clone());
        }
        local.apply(&mut apps, &mut policies);
        let before = self.listing.take().map(|(listing, ..)| listing);
        let listing = Listing::after(before, apps, policies, owners, self.changed, began_after);
        self.listing = Some((listing.clone(), self.version, local.overlay));
        listing
    }
}
