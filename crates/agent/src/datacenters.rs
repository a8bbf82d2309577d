//! The clusters that an agent reads from, and the rule for failing over between them. The agent
//! registers services only in its local (*home*) cluster. Each cluster has its own cache and tasks,
//! so a slow cluster does not delay the others.

use std::ops::Deref;
use std::sync::Arc;

use roster_client::Client;
use roster_registry::catalog::State;
use roster_registry::names::AppName;
use roster_wire::balancing::has_share;

use crate::cache::{Cache, Listing, Unknown, View};

/// The index of the agent's own cluster in [`Datacenters`].
pub(crate) const HOME: usize = 0;

pub(crate) struct Datacenter {
    pub client: Client,
    pub cache: Arc<Cache>,
}

/// The local datacenter, followed by the remote ones in failover order.
pub(crate) struct Datacenters(pub Vec<Datacenter>);

/// The datacenters in which to look for instances. The numbers are indexes into [`Datacenters`].
#[derive(Clone, Copy)]
pub(crate) enum Scope {
    Only(usize),
    /// Prefers the local datacenter. Fails over to another datacenter only if the app's policy in
    /// the local datacenter allows failover.
    ByPolicy,
    /// Prefers the given datacenter, and fails over regardless of the app's policy.
    Preferably(usize),
}

impl Scope {
    fn first(self) -> usize {
        match self {
            Self::Only(dc_index) | Self::Preferably(dc_index) => dc_index,
            Self::ByPolicy => HOME,
        }
    }

    /// Returns true if callers of `app` may fail over. `near` is from the first datacenter.
    fn may_leave(self, near: &Listing, app: Option<&AppName>) -> bool {
        match self {
            Self::Only(_) => false,
            Self::ByPolicy => near.policy(app).failover,
            Self::Preferably(_) => true,
        }
    }
}

impl Datacenter {
    /// Returns the cached apps that match `name`, without waiting.
    ///
    /// A cache miss normally returns `None`. If the datacenter is remote and its cluster is down, a
    /// miss returns an error instead, so that the caller does not wait for that cluster.
    pub fn try_get(&self, name: &AppName) -> Option<Result<View, Unknown>> {
        self.cache.try_get(name).map(Ok).or_else(|| {
            let outage = self.cache.remote.as_ref().and_then(|_| self.cache.outage())?;
            self.cache.request(name);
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
    /// Returns the cache of the agent's own cluster.
    pub fn home_cache(&self) -> &Arc<Cache> {
        &self[HOME].cache
    }

    /// Returns the remote datacenters with their names.
    pub fn remotes(&self) -> impl Iterator<Item = (&str, &Datacenter)> {
        self.iter().filter_map(|it| Some((it.cache.remote.as_deref()?, it)))
    }

    pub fn index_of_remote(&self, name: &str) -> Option<usize> {
        self.iter().position(|it| it.cache.remote.as_deref() == Some(name))
    }

    /// Chooses the datacenter whose instances a client should get, and returns the cached instances
    /// of that datacenter.
    ///
    /// The `look` callback reads the cache of the datacenter with the given index. It returns
    /// `None` if the read would have to wait, and this function then returns `None` too.
    ///
    /// Several cached apps can have the same name apart from letter case. The `app_in` callback
    /// picks the one that the client requested.
    ///
    /// Failover happens only to a datacenter with a higher [`Readiness`]. An unreachable cluster
    /// never causes a failover.
    pub fn choose(
        &self,
        scope: Scope,
        app_in: impl Fn(&Listing) -> Option<&AppName>,
        mut look: impl FnMut(usize) -> Option<Result<View, Unknown>>,
    ) -> Option<Result<View, Unknown>> {
        let readiness = |view: &View| Readiness::of(&view.listing, app_in(&view.listing));
        let first = scope.first();
        let near = match look(first)? {
            Ok(view) => view,
            Err(why) => return Some(Err(why)),
        };
        let may_leave = scope.may_leave(&near.listing, app_in(&near.listing));
        if !may_leave || readiness(&near) == Readiness::Ready {
            return Some(Ok(near));
        }
        let mut last_resort = None;
        let mut unconfirmed = None;
        for dc_index in (0..self.len()).filter(|dc_index| *dc_index != first) {
            let view = look(dc_index)?.inspect_err(|error| {
                tracing::debug!(
                    datacenter = self[dc_index].cache.remote.as_deref(),
                    app = app_in(&near.listing).map(|it| it.as_str()),
                    %error,
                    "cannot fail over to this datacenter"
                );
            });
            let Ok(far) = view else { continue };
            match readiness(&far) {
                Readiness::Empty | Readiness::Suspect => {}
                _ if far.stale_for.is_some() => unconfirmed = unconfirmed.or(Some(far)),
                Readiness::LastResort => last_resort = last_resort.or(Some(far)),
                Readiness::Ready => return Some(Ok(far)),
            }
        }
        let better = match readiness(&near) {
            Readiness::Empty => last_resort.or(unconfirmed),
            Readiness::Suspect => last_resort,
            Readiness::LastResort | Readiness::Ready => None,
        };
        Some(Ok(better.unwrap_or(near)))
    }

    /// Returns the datacenter to which a client should turn if it cannot connect to any instance of
    /// `chosen`, the result of [`Self::choose`]. The other arguments are the same, but a datacenter
    /// for which `look` would have to wait is skipped.
    ///
    /// A list from the data directory is no fallback, because it may contain instances that a client
    /// has dropped for their drain.
    pub fn fallback(
        &self,
        scope: Scope,
        chosen: &View,
        app_in: impl Fn(&Listing) -> Option<&AppName>,
        mut look: impl FnMut(usize) -> Option<Result<View, Unknown>>,
    ) -> Option<View> {
        let near = look(scope.first())?.ok()?;
        if !scope.may_leave(&near.listing, app_in(&near.listing)) {
            return None;
        }
        // Hosts may share one list of remotes, which then includes their own cluster. A cluster is
        // recognized by its initial revision, which is the time of its creation.
        let known = [near.listing.began_after, chosen.listing.began_after];
        let mut stale = None;
        for dc_index in 0..self.len() {
            let Some(Ok(far)) = look(dc_index) else { continue };
            let is_usable = far.was_confirmed
                && !known.contains(&far.listing.began_after)
                && Readiness::of(&far.listing, app_in(&far.listing)) == Readiness::Ready;
            if is_usable && far.stale_for.is_none() {
                return Some(far);
            }
            stale = stale.or(is_usable.then_some(far));
        }
        stale
    }
}

/// How well a datacenter can serve an app, judged by its best instance there.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Readiness {
    /// No instance is in service.
    Empty,
    /// No instance is up.
    Suspect,
    /// Only versions without a share in the app's split are up.
    LastResort,
    Ready,
}

impl Readiness {
    fn of(listing: &Listing, app: Option<&AppName>) -> Self {
        let split = &listing.policy(app).traffic.split;
        let instances = app.and_then(|app| listing.apps.get(app));
        let mut best = Self::Empty;
        for listed in instances.into_iter().flat_map(|all| all.values()) {
            if listed.state == State::Up {
                if has_share(split, listed.instance.profile.version()) {
                    return Self::Ready;
                }
                best = Self::LastResort;
            } else if listed.state.is_in_service() {
                best = best.max(Self::Suspect);
            }
        }
        best
    }
}
