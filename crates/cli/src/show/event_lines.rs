//! Formats events as table rows.

use std::borrow::Cow;

use roster_client::{Action, Event, RingDescription};
use roster_wire::app::AppView;
use roster_wire::event::{AssignmentView, GrantedView};
use roster_wire::instance::InstanceView;
use roster_wire::kv::KeyValueView;
use roster_wire::lock::{LockMode, LockRequestView};
use roster_wire::shard::ShardView;
use unicode_width::UnicodeWidthStr;

use crate::show::colour::{Colour, painted};
use crate::show::escape::escaped;
use crate::show::table::address;

/// The header line of the event table, whose rows are formatted by [`row`].
pub(crate) const HEADER: &str = "TIME                              REVISION  CHANGE    KIND      NAME                            DETAILS";

/// The width of the column NAME in [`HEADER`].
const NAME_WIDTH: usize = 30;

/// Formats an event as a table row. `is_listed` is true if the event is part of a watch's initial
/// state rather than a change.
pub(crate) fn row(event: &Event, is_listed: bool, coloured: bool) -> String {
    let (action, colour) = match event.action {
        _ if is_listed => ("initial ", None),
        Action::Put => ("put     ", Some(Colour::Green)),
        Action::Delete => ("delete  ", Some(Colour::Red)),
    };
    let action = painted(action, colour.filter(|_| coloured));
    let time = event.time.map_or_else(|| "-".into(), |time| time.to_string());
    let kind = escaped(&event.kind);
    let name = escaped(&name(event));
    let space = " ".repeat(NAME_WIDTH.saturating_sub(name.width()));
    let revision = event.revision;
    let details = details(event);
    let row = format!("{time:<24}  {revision:>16}  {action}  {kind:<8}  {name}{space}  {details}");
    row.trim_end().to_owned()
}

/// Returns the name of the object that an event is about. Apps and rings are named by their app
/// name. Shards, locks, elections and tokens are named by their id (a shard's id already includes
/// its app). All other objects are named `app/id`.
pub(crate) fn name(event: &Event) -> Cow<'_, str> {
    let app = event.app.as_deref().unwrap_or_default();
    match event.kind.as_str() {
        "app" | "ring" => Cow::Borrowed(app),
        "shard" => Cow::Borrowed(&event.id),
        "lock" | "election" | "key" | "token" | "audit" => Cow::Borrowed(&event.id),
        _ if event.id.is_empty() => Cow::Borrowed(app),
        _ => Cow::Owned(format!("{app}/{}", event.id)),
    }
}

fn details(event: &Event) -> String {
    let of_kind = match (event.kind.as_str(), event.action) {
        // Delete events of locks and elections carry the object's last value, so show that too.
        ("lock" | "election", action) => {
            event.value_as().map(|it| lock_request_details(&it, action))
        }
        ("worker" | "handover", _) => Some(worker_details(event)),
        ("shard", Action::Delete) => Some(deleted_shard_details(event)),
        (_, Action::Delete) => None,
        ("app", _) => event.value_as().and_then(|app: AppView| Some(format!("ttl={}", app.ttl?))),
        ("instance", _) => event.value_as().as_ref().map(instance_details),
        ("shard", _) => event.value_as().as_ref().and_then(shard_details),
        ("ring", _) => event.value_as().as_ref().map(ring_details),
        ("key", _) => event.value_as().map(|key: KeyValueView| match key.session {
            Some(session) => format!("size={}  session={session}", key.size),
            None => format!("size={}", key.size),
        }),
        ("token", _) => event.value_as().as_ref().map(token_details),
        _ => None,
    };
    let by = event.by.as_ref().map(|by| format!("by={}", escaped(by))).unwrap_or_default();
    let parts = [of_kind.unwrap_or_default(), escaped(&cause(event)), by];
    parts.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join("  ")
}

/// Formats the details column for a shard assignment event: which shard the worker holds or held,
/// and whether the shard is being revoked.
fn worker_details(event: &Event) -> String {
    let mut details = escaped(event.shard.as_deref().unwrap_or("-"));
    if let Some(fencing_token) = event.fencing_token {
        details += &format!("  fencing_token={fencing_token}");
    }
    if let Some(set) = &event.set {
        details += &format!("  set={}", escaped(set));
    }
    match event.value_as() {
        Some(AssignmentView { revoking: true, .. }) => details += "  revoking",
        Some(AssignmentView { handover: Some(mode), .. }) => {
            details += &format!("  {}", mode.as_str());
        }
        Some(_) | None => {}
    }
    details
}

/// Describes a holder or waiter of a lock, or the leader or a candidate of an election.
fn lock_request_details(lock_request: &LockRequestView, action: Action) -> String {
    let mut details = match (lock_request.fencing_token, action) {
        (Some(fencing_token), Action::Put) => format!("holds  fencing_token={fencing_token}"),
        (Some(fencing_token), Action::Delete) => format!("held  fencing_token={fencing_token}"),
        (None, Action::Put) => "waiting".to_owned(),
        (None, Action::Delete) => "was waiting".to_owned(),
    };
    if lock_request.mode == Some(LockMode::Shared) {
        details += "  shared";
    }
    details += &format!("  session={}", lock_request.session);
    for (name, text) in [("owner", &lock_request.owner), ("value", &lock_request.value)] {
        if let Some(text) = text.as_ref().filter(|text| !text.is_empty()) {
            details += &format!("  {name}={}", escaped(text));
        }
    }
    details
}

fn ring_details(ring: &RingDescription) -> String {
    let workers = ring.workers.len();
    let counted = if workers == 1 { "worker" } else { "workers" };
    format!("epoch={}  {workers} {counted}", ring.epoch)
}

fn token_details(token: &GrantedView) -> String {
    escaped(&token.grants.join(", "))
}

/// If the shard was created for an instance, returns that instance's address.
fn shard_details(shard: &ShardView) -> Option<String> {
    (!shard.ip.is_empty()).then(|| escaped(&address(&shard.ip, shard.port)))
}

/// Formats the details column for a deleted shard. For each shard set that contained the shard,
/// names the worker that last held it.
fn deleted_shard_details(event: &Event) -> String {
    let first = event.set.iter().map(|set| (set, event.holder.as_ref()));
    let others = event.also_held.iter().map(|held| (&held.set, held.holder.as_ref()));
    let held = first.chain(others).map(|(set, holder)| match holder {
        Some(holder) => format!("set={}  holder={}", escaped(set), escaped(holder)),
        None => format!("set={}  unassigned", escaped(set)),
    });
    held.collect::<Vec<_>>().join("  ")
}

/// Formats the cause of an event as `reason: detail`.
pub(crate) fn cause(event: &Event) -> String {
    let parts = [event.reason.as_deref(), event.detail.as_deref()];
    parts.into_iter().flatten().collect::<Vec<_>>().join(": ")
}

/// Describes an instance by its most useful fields.
fn instance_details(instance: &InstanceView) -> String {
    let InstanceView { state, ip, port, zone, version, ttl, weight, .. } = instance;
    let mut details = state.to_string();
    if !ip.is_empty() {
        details += &format!("  {}", address(ip, *port));
    }
    for (name, text) in [("zone", zone), ("version", version)] {
        if !text.is_empty() {
            details += &format!("  {name}={text}");
        }
    }
    details += &format!("  ttl={ttl}");
    if *weight != 1 {
        details += &format!("  weight={weight}");
    }
    escaped(&details)
}
