//! Selects the endpoints of a target from the cache.

use roster_registry::names::ShardSetName;
use roster_world::wall_ms;

use super::list::{Content, Endpoints};
use super::messages::SHARD_HEADER;
use super::target::{Selector, Target};
use crate::cache::{Listed, Listing, ROUTED_SHARDS_MAX};

/// The number of steps in which an instance's weight increases during its warm-up.
const STEPS: u64 = 10;

/// The list of a target, with what its feed has to know about it.
#[derive(Default)]
pub(super) struct Selection<'a> {
    pub content: Content,
    /// The ids of the instances that have no usable address.
    pub omitted: Vec<&'a str>,
    pub is_warming_up: bool,
    /// A mistake in the configuration that fails all calls.
    pub problem: Option<String>,
}

impl<'a> Selection<'a> {
    /// Selects from `listing`, and from the `fallback` of another datacenter. `host` is the
    /// name of the agent's host.
    pub fn of(
        target: &Target,
        listing: &'a Listing,
        fallback: Option<&'a Listing>,
        host: &str,
    ) -> Self {
        match &target.selector {
            Selector::Instances { tag } => {
                let tag = tag.as_deref();
                let mut near = Self::default();
                let mut far = Self::default();
                let endpoints = near.add_instances(target, tag, listing);
                let fallback = fallback.map(|it| far.add_instances(target, tag, it));
                near.content = Content::new(endpoints, fallback.unwrap_or_default(), host);
                near.is_warming_up |= far.is_warming_up;
                near
            }
            Selector::Set(set) => Self::of_set(target, set, listing),
            Selector::Shard(set, shard) => Self::of_shard(target, set, *shard, listing),
            Selector::Leader => Self::of_leader(target, listing),
        }
    }

    /// Returns the endpoints of the instances that are in service and have the `tag`.
    fn add_instances(
        &mut self,
        target: &Target,
        tag: Option<&str>,
        listing: &'a Listing,
    ) -> Endpoints {
        let Some(app) = target.app_in(listing) else { return Endpoints::default() };
        let policy = listing.policy(Some(app));
        let mut endpoints = Endpoints::new(policy);
        let is_selected = |listed: &Listed| listed.state.is_in_service() && listed.has_tag(tag);
        let now_ms = wall_ms();
        for (id, listed) in listing.apps[app].iter().filter(|(_, it)| is_selected(it)) {
            let age_ms = now_ms.saturating_sub(listed.serving_since_ms);
            let steps =
                age_ms.saturating_mul(STEPS).checked_div(policy.warm_up_ms).unwrap_or(STEPS);
            self.is_warming_up |= steps < STEPS;
            let warmth = steps.clamp(1, STEPS) as f64 / STEPS as f64;
            match target.address_of(listed) {
                Some(address) => endpoints.add(address, listed, warmth),
                None => self.omitted.push(id.as_str()),
            }
        }
        endpoints
    }

    /// Returns the list for the calls that match no shard of a set. It fails them with the reason.
    fn of_set(target: &Target, set: &ShardSetName, listing: &Listing) -> Self {
        match shard_count(target, set, listing) {
            None => Self::failing(format!(
                "no instance of app {} holds a shard of a set {set} that routes keys; check with \
                 `roster shards sets`, and that the set's name is in lower case",
                target.app
            )),
            Some(count) if count > ROUTED_SHARDS_MAX => Self::failing(format!(
                "shard set {set} has {count} shards, and xDS routes to at most {ROUTED_SHARDS_MAX}; \
                 use the router of a Roster client, or a smaller set"
            )),
            Some(count) => {
                let advice = format!(
                    "a call to shard set {set} needs the header {SHARD_HEADER} with its key's \
                     shard, from 0 to {}",
                    count - 1
                );
                Self { content: Content::failing(advice), ..Self::default() }
            }
        }
    }

    /// Selects the holder of a shard, whatever its state. It stays listed until it has released the
    /// shard: its guard makes calls wait for that, whereas an empty list would fail them.
    fn of_shard(target: &Target, set: &ShardSetName, shard: u32, listing: &'a Listing) -> Self {
        // Calls may be waiting for a shard of an earlier set with this name.
        if shard_count(target, set, listing).is_some_and(|count| count <= shard) {
            return Self::of_set(target, set, listing);
        }
        let holder = target.app_in(listing).and_then(|app| {
            let id = listing.owners.of_set(app, set)?.holders.get(&shard)?;
            listing.apps[app].get_key_value(id)
        });
        let owner = holder.and_then(|(_, listed)| {
            Some((target.address_of(listed)?, listed.instance.incarnation.0))
        });
        let omitted = holder.filter(|_| owner.is_none()).map(|(id, _)| id.as_str());
        let omitted = Vec::from_iter(omitted);
        Self { content: Content::owned_by(owner), omitted, ..Self::default() }
    }

    fn of_leader(target: &Target, listing: &Listing) -> Self {
        let Some(leader) = &listing.owners.leader else {
            return Self { content: Content::owned_by(None), ..Self::default() };
        };
        let Some(address) = target.address_of_leader(leader) else {
            return Self::failing(format!(
                "the leader of election {} has published no IP address and port; campaign with the value IP:PORT",
                target.app
            ));
        };
        let content = Content::owned_by(Some((address, leader.fencing_token.0)));
        Self { content, ..Self::default() }
    }

    fn failing(problem: String) -> Self {
        let content = Content::failing(problem.clone());
        Self { content, problem: Some(problem), ..Self::default() }
    }
}

/// Returns the number of shards of a set, or `None` if the cache does not know it.
pub(super) fn shard_count(target: &Target, set: &ShardSetName, listing: &Listing) -> Option<u32> {
    Some(listing.owners.of_set(target.app_in(listing)?, set)?.count.get())
}
