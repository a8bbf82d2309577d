//! The clusters of which an agent is a client, and the rule by which its callers fail over. It registers
//! only at home. Each cluster has a cache and tasks of its own, so none delays another.

use std::ops::Deref;
use std::sync::Arc;

use roster_client::Client;
use roster_registry::catalog::State;
use roster_registry::names::AppName;

use crate::cache::{Cache, Listing, Unknown, View};

/// The place of the agent's own cluster among the [`Datacenters`].
pub(crate) const HOME: usize = 0;

/// A cluster in another datacentre.
#[derive(Clone, Debug)]
pub struct Remote {
    /// The name by which callers ask for it: a DNS label in lower case.
    pub name: String,
    pub client: Client,
}

pub(crate) struct Datacenter {
    pub client: Client,
    pub cache: Arc<Cache>,
}

/// Home, and then the remote ones in the order of failover.
pub(crate) struct Datacenters(pub Vec<Datacenter>);

/// Where a caller wants its instances. The numbers are places among the [`Datacenters`].
#[derive(Clone, Copy)]
pub(crate) enum Scope {
    Only(usize),
    /// At home, or else elsewhere if the app's policy at home allows it.
    ByPolicy,
    /// There, or else elsewhere.
    Preferably(usize),
}

impl Datacenter {
    /// Returns the apps of a [`key_of`](crate::cache::key_of), if that takes no wait. Nobody waits for a remote
    /// cluster that is down.
    pub fn at_once(&self, key: &str) -> Option<Result<View, Unknown>> {
        self.cache.at_once(key).map(Ok).or_else(|| {
            let outage = self.cache.remote.as_ref().and_then(|_| self.cache.outage())?;
            self.cache.look_up(key);
            Some(Err(outage))
        })
    }
}

impl Deref for Datacenters {
    type Target = [Datacenter];

    fn deref(&self) -> &[Datacenter] {
        &self.0
    }
}

impl Datacenters {
    /// Returns the remote ones with their names.
    pub fn remotes(&self) -> impl Iterator<Item = (&str, &Datacenter)> {
        self.iter().filter_map(|it| Some((it.cache.remote.as_deref()?, it)))
    }

    pub fn place_of_remote(&self, name: &str) -> Option<usize> {
        self.iter().position(|it| it.cache.remote.as_deref() == Some(name))
    }

    /// Returns the list of the datacentre whose instances a caller gets. `look` returns the
    /// list at a place, or `None` if that takes a wait; then so does this. `app_in` chooses among the
    /// spellings of the name.
    ///
    /// Only a list without an instance that is up is a reason to fail over, and never a silent cluster.
    pub fn choose(
        &self,
        scope: Scope,
        app_in: impl Fn(&Listing) -> Option<&AppName>,
        mut look: impl FnMut(usize) -> Option<Result<View, Unknown>>,
    ) -> Option<Result<View, Unknown>> {
        let has = |view: &View, is_wanted: fn(State) -> bool| {
            let instances = app_in(&view.listing).and_then(|app| view.listing.apps.get(app));
            instances.is_some_and(|all| all.values().any(|it| is_wanted(it.state)))
        };
        let is_up = |state| state == State::Up;
        let first = match scope {
            Scope::Only(place) | Scope::Preferably(place) => place,
            Scope::ByPolicy => HOME,
        };
        let near = match look(first)? {
            Ok(view) => view,
            Err(why) => return Some(Err(why)),
        };
        let may_leave = match scope {
            Scope::Only(_) => false,
            Scope::ByPolicy => {
                app_in(&near.listing).is_some_and(|it| near.listing.policy(it).failover)
            }
            Scope::Preferably(_) => true,
        };
        if !may_leave || has(&near, is_up) {
            return Some(Ok(near));
        }
        let mut unconfirmed = None;
        for place in (0..self.len()).filter(|place| *place != first) {
            match look(place)?.ok().filter(|far| has(far, is_up)) {
                Some(far) if far.stale_for.is_none() => return Some(Ok(far)),
                far => unconfirmed = unconfirmed.or(far),
            }
        }
        let better = unconfirmed.filter(|_| !has(&near, State::is_in_service));
        Some(Ok(better.unwrap_or(near)))
    }
}
