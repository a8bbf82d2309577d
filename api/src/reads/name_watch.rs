//! The part of a name watch that manages its names; see [`roster_wire::name_watch`]. The stream
//! itself is that of any other watch.

use std::collections::BTreeSet;
use std::future::pending;
use std::sync::Arc;

use roster_probes::limit;
use roster_registry::access::Readable;
use roster_registry::events::EventFilter;
use roster_registry::names::{AppName, LockKind};
use roster_registry::version::Version;
use roster_wire::name_watch::{NAMES_MAX, NameChangeBody, NamesView, ResumeBody};
use tokio::sync::mpsc;
use twox_hash::XxHash64;

use crate::error::{ApiError, Invalid};
use crate::http::budget::{Budget, Claim, Resource};
use crate::http::in_flight::{claim_filter, extra_watches};
use crate::reads::event_filter::lock_named;
use crate::reads::initial_state::InitialState;
use crate::reads::watch_options::WatchOptions;
use crate::registry::Encoding;
use crate::state::Api;
use crate::subscribers::Subscription;

/// Maximum number of revisions that a watch may be behind when it resumes, for each started
/// [`REPLAY_NAMES`] of its names. Beyond this, an initial state is cheaper than a scan of all changes.
/// After an outage, a scan for each agent would keep the nodes too busy to recover.
const REPLAY_MAX: u64 = 1_000;
const REPLAY_NAMES: usize = 100;

/// Number of app names that are looked up before other requests may run. Each time, the watch queues
/// again behind all requests of its token. If every name took a turn, a fleet's watches would all
/// advance together, and all time out.
const LOOKUPS_PER_STEP: usize = 256;

/// Raise this when name watches begin to report a further kind of object. A watch that began at an
/// older node is then reloaded instead of resumed.
const CONTENT_VERSION: u64 = 1;

/// A set of [`AppName::folded`] names.
type Names = BTreeSet<AppName>;

pub(crate) struct NameWatch {
    names: Arc<Names>,
    /// The number of the last request that was applied.
    sequence: u64,
    /// Receives the subscriber's changes. `None` for a stale watch, whose names cannot change.
    changes: Option<mpsc::Receiver<NameChangeBody>>,
    /// Counts the names against the caller's quota.
    claim: Claim,
    /// Why the last change has added no names.
    rejected: Option<String>,
}

impl NameWatch {
    /// Fails if the names exceed the caller's quota.
    pub fn new(
        api: &Api,
        options: &WatchOptions,
        sequence: u64,
        subscription: Option<&Subscription>,
    ) -> Result<Self, ApiError> {
        let names = options.interest.names.clone().unwrap_or_default();
        let claim = claim_filter(&api.registry.budget, names.iter().map(AppName::as_str))?;
        let changes = subscription.map(|it| it.receive_name_changes(sequence));
        Ok(Self { names, sequence, changes, claim, rejected: None })
    }

    /// Waits for the subscriber's next change. Cancel safe.
    pub async fn next_change(&mut self) -> NameChangeBody {
        if let Some(changes) = &mut self.changes
            && let Some(change) = changes.recv().await
        {
            return change;
        }
        pending().await
    }

    /// Applies a change, and returns all names and the added ones. Adds none if the watch would have
    /// too many names, or exceed the caller's quota. The watch goes on with its other names.
    pub fn apply(&mut self, budget: &Budget, change: NameChangeBody) -> (Arc<Names>, Names) {
        self.sequence = change.sequence.0;
        self.rejected = None;
        let mut added = fold(&change.add);
        if added.is_empty() && change.remove.is_empty() {
            return (self.names.clone(), added);
        }
        let names = Arc::make_mut(&mut self.names);
        change.remove.iter().for_each(|name| _ = names.remove(&name.folded()));
        if let Err(error) = check_growth(budget, &self.claim, names, &added) {
            self.rejected = Some(error.detail().into());
            added.clear();
        }
        names.extend(added.iter().cloned());
        let count = extra_watches(names.iter().map(AppName::as_str));
        self.claim = budget.claim_anyway(Resource::Watches, count);
        (self.names.clone(), added)
    }

    /// Splits the watch's names into those in `resumed` and the others.
    pub fn split(&self, resumed: &[AppName]) -> (Arc<Names>, Names) {
        let resumed = fold(resumed);
        let others = self.names.difference(&resumed).cloned().collect();
        (Arc::new(resumed), others)
    }

    /// Prepares the initial state of the `added` names, or of all names if `added` is `None`.
    pub async fn load(
        &self,
        api: &Api,
        options: &WatchOptions,
        version: &Arc<Version>,
        added: Option<&Names>,
    ) -> InitialState {
        let readable = &options.interest.readable;
        let mut apps = BTreeSet::new();
        let mut elections = BTreeSet::new();
        let mut denied = Vec::new();
        let mut lookups = 0;
        for name in added.unwrap_or(&self.names) {
            if lookups >= limit!(LOOKUPS_PER_STEP) {
                api.registry.budget.yield_to_others().await;
                lookups = 0;
            }
            if !readable.covers_in_any_case(name.as_str()) {
                denied.push(name.clone());
            }
            let variants = version.catalog.case_variants(name).into_iter();
            lookups += variants.len();
            let existing = variants.filter(|app| version.catalog.app(app).is_some());
            apps.extend(existing.filter(|app| readable.covers(app.as_str())));
            let election = lock_named(LockKind::Election, name);
            elections.extend(version.catalog.lock(&election).is_some().then_some(election));
        }
        let view = NamesView {
            sequence: self.sequence,
            reloaded: added.is_none(),
            denied,
            rejected: self.rejected.clone(),
            fingerprint: fingerprint(readable, version),
            datacenter: api.options.datacenter.clone(),
        };
        let interest =
            EventFilter { apps: Some(apps), locks: Some(elections), ..options.interest.clone() };
        let options = Arc::new(WatchOptions { interest, ..options.clone() });
        InitialState::new(api, options, version, Some(view))
    }
}

/// Fails if a watch that has `names` and holds `claim` has no room for the `added` names.
fn check_growth(
    budget: &Budget,
    claim: &Claim,
    names: &Names,
    added: &Names,
) -> Result<(), ApiError> {
    check_count("add", names.union(added).count())?;
    let needed = extra_watches(names.union(added).map(AppName::as_str));
    budget.claim_extra_watches(needed.saturating_sub(claim.amount())).map(drop)
}

/// Returns whether the changes after `resume.from` would bring the subscriber up to `version`, at a
/// reasonable cost.
pub(crate) fn may_resume(resume: &ResumeBody, options: &WatchOptions, version: &Version) -> bool {
    let behind = version.revision().0.checked_sub(resume.from.0);
    let behind_max = limit!(REPLAY_MAX) * resume.names.len().div_ceil(REPLAY_NAMES).max(1) as u64;
    behind.is_some_and(|behind| behind <= behind_max)
        && resume.fingerprint == fingerprint(&options.interest.readable, version)
}

/// Identifies the cluster, what the caller may read in it, and what the watch reports. No event says
/// that one of these has changed.
fn fingerprint(readable: &Readable, version: &Version) -> String {
    let grants = XxHash64::oneshot(CONTENT_VERSION, &Encoding::Msgpack.write(readable));
    format!("{}-{grants:016x}", version.catalog.clock().began_after)
}

pub(crate) fn fold<'a>(names: impl IntoIterator<Item = &'a AppName>) -> Names {
    names.into_iter().map(AppName::folded).collect()
}

/// Rejects the request field `field` if `count` exceeds the limit on a watch's names.
pub(crate) fn check_count(field: &'static str, count: usize) -> Result<(), Invalid> {
    if count > NAMES_MAX {
        return Err(Invalid::new(
            field,
            format!("exceeds the limit of {NAMES_MAX} names per watch"),
        ));
    }
    Ok(())
}
