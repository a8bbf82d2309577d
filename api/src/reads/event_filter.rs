//! Event filtering for watches, `GET /v1/changes` and the event history. Parses the query
//! parameters that select events, and matches events against instance filters.

use std::collections::BTreeSet;

use roster_registry::events::{Event, EventFilter, InstanceState, Kind, Kinds, Notification};
use roster_registry::kv::{KeyFilter, KeyRange};
use roster_registry::names::{AppName, InstanceKey, KeyName, LockKey, LockKind, LockName};
use roster_wire::query::EventFilterParams;
use smol_str::SmolStr;

use crate::convert::event::{MatchedEvent, Matching};
use crate::convert::kv::key_prefix;
use crate::error::Invalid;
use crate::reads::filter::InstanceFilter;

/// Builds the event filter from the parameters `app=`, `lock=`, `election=` and `kind=`. Each may
/// be given several times, and `kind=` also accepts a comma-separated list.
///
/// With `lock=` or `election=` alone, the filter selects only the events of those locks and
/// elections. With `app=x` alone, it selects the events of the app `x`, and also those of the lock
/// `x` and the election `x`. Events of keys are selected only by `key=`, `prefix=` or `kind=key`.
pub(crate) fn event_filter(params: EventFilterParams) -> Result<EventFilter, Invalid> {
    let apps = BTreeSet::from_iter(params.app);
    let mut locks = BTreeSet::new();
    for (named, kind) in [(params.lock, LockKind::Lock), (params.election, LockKind::Election)] {
        locks.extend(named.into_iter().map(|name| LockKey::new(kind, name)));
    }
    let words = params.kind.iter().flat_map(|words| words.split(','));
    let kinds = words.map(kind).collect::<Result<Kinds, _>>()?;
    let range = key_range(params.key, params.prefix)?;
    let kinds = if kinds.is_empty() {
        let of_locks = locks.iter().map(|lock| Kind::from(lock.kind));
        let named: Kinds = of_locks.chain(range.as_ref().map(|_| Kind::Key)).collect();
        if apps.is_empty() && !named.is_empty() { named } else { named | Kinds::by_default() }
    } else {
        kinds
    };
    if range.is_some() && !kinds.has(Kind::Key) {
        return Err(Invalid::new("kind", "must include \"key\" when the request filters by key"));
    }
    let range = range.unwrap_or(KeyRange::Prefix(SmolStr::default()));
    if let Some(lock) = locks.iter().find(|lock| !kinds.has(lock.kind.into())) {
        let word = lock.kind.as_str();
        let why = format!("must include \"{word}\" when the request filters by {word} name");
        return Err(Invalid::new("kind", why));
    }
    if locks.is_empty() && kinds.intersects(Kinds::locks()) {
        locks.extend(apps.iter().flat_map(locks_of));
    }
    Ok(EventFilter {
        apps: (!apps.is_empty()).then_some(apps),
        kinds,
        locks: (!locks.is_empty()).then_some(locks),
        keys: kinds.has(Kind::Key).then(|| KeyFilter::all(range)),
        ..EventFilter::default()
    })
}

fn key_range(key: Option<KeyName>, prefix: Option<SmolStr>) -> Result<Option<KeyRange>, Invalid> {
    match (key, prefix) {
        (Some(_), Some(_)) => Err(Invalid::new("prefix", "cannot be combined with key")),
        (Some(key), None) => Ok(Some(KeyRange::Key(key))),
        (None, prefix) => prefix.map(|prefix| key_prefix("prefix", &prefix)).transpose(),
    }
}

/// Returns the lock and the election with the same name as an app.
fn locks_of(app: &AppName) -> [LockKey; 2] {
    [LockKind::Lock, LockKind::Election].map(|kind| lock_named(kind, app))
}

/// Returns the lock or election with the same name as an app.
pub(crate) fn lock_named(kind: LockKind, app: &AppName) -> LockKey {
    let name = LockName::new(SmolStr::from(app.clone())).expect("an app's name is a lock's name");
    LockKey::new(kind, name)
}

fn kind(word: &str) -> Result<Kind, Invalid> {
    Kind::VISIBLE.into_iter().find(|kind| kind.as_str() == word).ok_or_else(|| {
        let valid = Kind::VISIBLE.map(Kind::as_str).join(", ");
        Invalid::new("kind", format!("{word:?} is not known; valid values are {valid}"))
    })
}

/// Applies a watcher's filter to an event.
pub(crate) fn filter_event(
    notification: Notification<'_>,
    wanted: &InstanceFilter,
) -> Option<MatchedEvent> {
    let matching = matching(notification.event, wanted)?;
    Some(MatchedEvent { position: notification.position, matching })
}

/// Matches an event against a filter on instances. Returns `None` if the instance matched neither
/// before nor after the change. Events about anything other than instances always match.
pub(crate) fn matching(event: &Event, wanted: &InstanceFilter) -> Option<Matching> {
    let matches = |key: &InstanceKey, seen: &InstanceState| {
        wanted.matches(&key.app, &key.id, &seen.instance, seen.state.as_str())
    };
    match event {
        _ if wanted.is_all() => Some(Matching::Now),
        Event::InstancePut { key, now, .. } | Event::InstanceDeleted { key, last: now, .. }
            if matches(key, now) =>
        {
            Some(Matching::Now)
        }
        Event::InstancePut { key, before: Some(before), .. } if matches(key, before) => {
            Some(Matching::Before)
        }
        Event::InstancePut { .. } | Event::InstanceDeleted { .. } => None,
        _ => Some(Matching::Now),
    }
}
