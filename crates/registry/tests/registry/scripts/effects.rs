//! Formats the effects of a command as the `*.script` test files show them: the response and then the
//! events, or the state for the script command `show`.

use std::fmt::Write;

use roster_registry::catalog::{Catalog, Document, Instance, ShardSet, State};
use roster_registry::command::{
    Acquisition, CoveredApps, Effect, ItemReply, Outcome, Put, QueueExit, Rejection, Removed,
    Reply, RingPut, SessionOpened, SessionsChanged,
};
use roster_registry::events::{Event, Reason, ShardHolder};
use roster_registry::eviction::SelfPreservation;
use roster_registry::health::CheckResult;
use roster_registry::instance_profile::PackedProfile;
use roster_registry::kv::{Entry, KeyFilter, KeyRange};
use roster_registry::lock::{LockQueue, LockRequest};
use roster_registry::names::{HostName, InstanceKey, LockKey, LockKind, Revision, ShardSetName};
use roster_registry::ring::Ring;
use roster_registry::shards::Shard;

/// Formats the response to a command, then the events that the command caused, one per line.
pub fn format_result(revision: Revision, outcome: &Outcome, events: &[Event]) -> String {
    let mut text = format_response(&outcome.result);
    if outcome.revision != revision {
        let _ = write!(text, " (first response at r{})", outcome.revision);
    }
    text.push('\n');
    let items: Vec<String> = match &outcome.result {
        Ok(Reply::Batch(items)) => items.iter().map(format_item).collect(),
        Ok(Reply::Release(items)) => {
            items.iter().map(|it| format_shard_result("released", it)).collect()
        }
        Ok(Reply::ReadyShards(items)) => {
            items.iter().map(|it| format_shard_result("ready", it)).collect()
        }
        Ok(Reply::Transact(done)) => done
            .entries
            .iter()
            .map(|(key, entry)| format!("{key} {}", format_entry(entry)))
            .collect(),
        Ok(_) | Err(_) => Vec::new(),
    };
    for item in items {
        let _ = writeln!(text, "   - {item}");
    }
    for event in events {
        let _ = writeln!(text, "   {}", format_event(event));
        if let (true, Event::InstancePut { key, now, .. }) = (event.puts_shard(), event) {
            let incarnation = now.instance.incarnation;
            let _ = writeln!(text, "   shard {key} put incarnation={incarnation}");
        }
    }
    text
}

fn format_response(result: &Result<Reply, Rejection>) -> String {
    match result {
        Err(Rejection::OperationFailed { index, why }) => {
            format!("rejected at operation {index}: {why}")
        }
        Err(rejection) => format!("rejected: {rejection}"),
        Ok(
            Reply::Done
            | Reply::SetSelfPreservation(Effect::Unchanged)
            | Reply::ClearEvictionOverride(Effect::Unchanged),
        ) => "done".into(),
        Ok(Reply::PutApp(Put { created: true })) => "app created".into(),
        Ok(Reply::PutApp(Put { created: false })) => "app changed".into(),
        Ok(Reply::DeleteApp(Removed { instances })) => {
            format!("app deleted with {instances} instances")
        }
        Ok(Reply::Register(r)) => format!(
            "{} incarnation={} session={} ttl={}ms",
            if r.created { "registered" } else { "updated" },
            r.incarnation,
            r.session,
            r.ttl_ms
        ),
        Ok(Reply::Patch(incarnation)) => format!("patched incarnation={incarnation}"),
        Ok(Reply::Deregister(incarnation)) => {
            format!("deregistered incarnation={incarnation}")
        }
        Ok(Reply::PutOverride(())) => "override put".into(),
        Ok(Reply::ClearOverride(())) => "override cleared".into(),
        Ok(Reply::PutDocument(Put { created: true })) => "document created".into(),
        Ok(Reply::PutDocument(Put { created: false })) => "document changed".into(),
        Ok(Reply::DeleteDocument(())) => "document deleted".into(),
        Ok(Reply::PutRing(RingPut { created: true, epoch })) => {
            format!("ring created epoch={epoch}")
        }
        Ok(Reply::PutRing(RingPut { created: false, epoch })) => format!("ring put epoch={epoch}"),
        Ok(Reply::DeleteRing(())) => "ring deleted".into(),
        Ok(Reply::CompactRing(epoch)) => format!("ring compacted epoch={epoch}"),
        Ok(Reply::PutShardSet(Put { created: true })) => "shard set created".into(),
        Ok(Reply::PutShardSet(Put { created: false })) => "shard set changed".into(),
        Ok(Reply::DeleteShardSet(())) => "shard set deleted".into(),
        Ok(Reply::Release(items)) => format!("release of {}", items.len()),
        Ok(Reply::ReadyShards(items)) => format!("ready for {}", items.len()),
        Ok(Reply::MoveShards(())) => "shards moved".into(),
        Ok(Reply::RetryShards(retried)) => format!("shards retried={retried}"),
        Ok(Reply::SetCosts(())) => "costs set".into(),
        Ok(Reply::Rebalance(changed)) => format!("rebalanced changed={changed}"),
        Ok(Reply::OpenSession(SessionOpened { session, ttl_ms })) => {
            format!("opened session={session} ttl={ttl_ms}ms")
        }
        Ok(Reply::CloseSession(Removed { instances })) => {
            format!("closed with {instances} instances")
        }
        Ok(Reply::AcquireLock(Acquisition::Holds { fencing_token })) => {
            format!("holds token={fencing_token}")
        }
        Ok(Reply::AcquireLock(Acquisition::Waits)) => "waits".into(),
        Ok(Reply::LeaveQueue(QueueExit::Left) | Reply::AcquireLock(Acquisition::GivenUp)) => {
            "left the queue".into()
        }
        Ok(Reply::LeaveQueue(QueueExit::Holds { fencing_token })) => {
            format!("holds it already token={fencing_token}")
        }
        Ok(Reply::LeaveQueue(QueueExit::StillQueued)) => {
            "retried in the meantime, still queued".into()
        }
        Ok(Reply::LeaveQueue(QueueExit::NotQueued)) => "not in the queue".into(),
        Ok(Reply::ReleaseLock(())) => "lock released".into(),
        Ok(Reply::BreakLock(lock_requests)) => {
            let held: Vec<_> = lock_requests
                .iter()
                .map(|lock_request| format_lock_request(lock_request))
                .collect();
            format!("lock broken, was held by {}", held.join("; "))
        }
        Ok(Reply::Batch(items)) => format!("batch of {}", items.len()),
        Ok(Reply::Evict(SessionsChanged { changed: ended, dropped })) => {
            format!("expired ended={ended} dropped={dropped}")
        }
        Ok(Reply::Suspect(SessionsChanged { changed, dropped })) => {
            format!("suspected changed={changed} dropped={dropped}")
        }
        Ok(Reply::SetSelfPreservation(Effect::Changed)) => "self-preservation set".into(),
        Ok(Reply::DrainHost(())) => "host drained".into(),
        Ok(Reply::TransferHost(())) => "host transferred".into(),
        Ok(Reply::ResumeHost(())) => "host resumed".into(),
        Ok(Reply::PutEvictionOverride(())) => "eviction override put".into(),
        Ok(Reply::ClearEvictionOverride(Effect::Changed)) => "eviction override cleared".into(),
        Ok(Reply::PutToken(Put { created: true })) => "token created".into(),
        Ok(Reply::PutToken(Put { created: false })) => "token changed".into(),
        Ok(Reply::DeleteToken(())) => "token deleted".into(),
        Ok(Reply::RaiseClusterVersion(cluster_version)) => {
            format!("cluster_version={cluster_version}")
        }
        Ok(Reply::Transact(done)) => format!("committed deleted={}", done.deleted),
        Ok(Reply::RegisterHost(Put { created: true })) => "host registered".into(),
        Ok(Reply::RegisterHost(Put { created: false })) => "host changed".into(),
        Ok(Reply::ForgetHost(())) => "host forgotten".into(),
        Ok(Reply::SetVoters(())) => "number of voters set".into(),
    }
}

fn format_item(item: &Result<ItemReply, Rejection>) -> String {
    format_response(&item.clone().map(|reply| match reply {
        ItemReply::Registered(registered) => Reply::Register(registered),
        ItemReply::Deregistered(incarnation) => Reply::Deregister(incarnation),
    }))
}

fn format_shard_result(success: &str, item: &Result<(), Rejection>) -> String {
    match item {
        Ok(()) => success.into(),
        Err(rejection) => format!("rejected: {rejection}"),
    }
}

fn format_event(event: &Event) -> String {
    match event {
        Event::AppPut { app, .. } => format!("app {app} put"),
        Event::AppDeleted { app, reason } => format!("app {app} deleted: {}", why(reason)),
        Event::InstancePut { key, now, override_reason, .. } => {
            let state = if now.state == State::Up { "" } else { now.state.as_str() };
            let put = format!("{key} put {} {state}", format_instance(&now.instance));
            let override_reason = if override_reason.is_empty() {
                String::new()
            } else {
                format!(": {override_reason}")
            };
            format!("{}{override_reason}", put.trim_end())
        }
        Event::InstanceDeleted { key, last, reason } => {
            format!("{key} deleted incarnation={}: {}", last.instance.incarnation, why(reason))
        }
        Event::ShardDeleted { key, incarnation, reason, held } => {
            let held: String = held.iter().map(format_holder).collect();
            format!("shard {key} deleted incarnation={incarnation}: {}{held}", reason.code())
        }
        Event::SessionPut { session, ttl_ms, touched } => {
            format!("session {session} put ttl={ttl_ms}ms touched={touched}")
        }
        Event::SessionEnded { session, reason } => {
            format!("session {session} ended: {}", why(reason))
        }
        Event::DocumentPut { app, name, document } => {
            format!("document {app}/{name} put {}", format_document(document))
        }
        Event::DocumentDeleted { app, name, reason, by } => {
            format!("document {app}/{name} deleted by={by}: {}", why(reason))
        }
        Event::RingPut { app, ring } => format!("ring of {app} put {}", format_ring(ring)),
        Event::RingDeleted { app, reason } => format!("ring of {app} deleted: {}", why(reason)),
        Event::AssignmentPut {
            set,
            app,
            worker,
            shard,
            fencing_token,
            revoking,
            address,
            key_shards,
        } => {
            let revoking = if *revoking { ", revoking" } else { "" };
            let address = address.as_ref().filter(|address| !address.ip.is_empty());
            let address = address.map_or_else(String::new, |a| format!(" at {}:{}", a.ip, a.port));
            let keys = key_shards.map_or_else(String::new, |it| format!(" key_shards={it}"));
            format!(
                "assignment {app}/{worker} put {shard}{address} of {set} token={fencing_token}{keys}{revoking}"
            )
        }
        Event::AssignmentEnded { set, app, worker, shard, fencing_token, reason, .. } => {
            let why = why(reason);
            format!("assignment {app}/{worker} ended {shard} of {set} token={fencing_token}: {why}")
        }
        Event::HandoverPut { set, app, worker, shard, fencing_token, mode, .. } => {
            format!(
                "handover {app}/{worker} put {shard} of {set} token={fencing_token}, {}",
                mode.as_str()
            )
        }
        Event::HandoverEnded { set, app, worker, shard, fencing_token, reason } => {
            let why = why(reason);
            format!("handover {app}/{worker} ended {shard} of {set} token={fencing_token}: {why}")
        }
        Event::LockRequestPut { lock, lock_request } => {
            format!("{lock} requested by {}", format_lock_request(lock_request))
        }
        Event::LockRequestEnded { lock, lock_request, reason } => {
            format!("{lock} left by {}: {}", format_lock_request(lock_request), why(reason))
        }
        Event::AlarmPut { scope, self_preservation } => {
            format!("self-preservation of {scope:?} on {}", missing(self_preservation))
        }
        Event::KeyPut { key, entry } => format!("key {key} put {}", format_entry(entry)),
        Event::KeyDeleted { key, reason } => format!("key {key} deleted: {}", why(reason)),
        Event::Audited { name, what } => format!("{name}: {what}"),
        Event::TokenPut { name, .. } => format!("token {name} put"),
        Event::TokenDeleted { name, reason } => format!("token {name} deleted: {}", why(reason)),
        Event::AlarmEnded { scope, self_preservation, reason } => {
            format!(
                "self-preservation of {scope:?} off, was {}: {}",
                missing(self_preservation),
                why(reason)
            )
        }
    }
}

fn missing(self_preservation: &SelfPreservation) -> String {
    format!(
        "since={} missing={} of={}",
        self_preservation.since, self_preservation.missing, self_preservation.of
    )
}

/// Formats a lock request: its owner, and whether it holds the lock.
fn format_lock_request(lock_request: &LockRequest) -> String {
    let LockRequest { by, mode, value, since, fencing_token, last_request: _, is_retried: _ } =
        lock_request;
    let holds = fencing_token.map_or("waits".into(), |token| format!("holds token={token}"));
    let value = if value.is_empty() { "".into() } else { format!(" value={value}") };
    format!("{}/{:?} {} since={since} {holds}{value}", by.session, by.owner, mode.as_str())
}

fn format_holder(held: &ShardHolder) -> String {
    let ShardHolder { set, holder } = held;
    match holder {
        Some(holder) => format!(", of {set} held by {holder}"),
        None => format!(", of {set} held by nobody"),
    }
}

/// Formats a ring: the holder of each slot, then the last holder of each vacant slot, oldest
/// vacancy first.
fn format_ring(ring: &Ring) -> String {
    let epoch = ring.epoch();
    let seed = ring.seed();
    let replicas = ring.replicas();
    let mut text = format!("epoch={epoch} seed={seed} replicas={replicas} slots");
    for holder in ring.holders() {
        let _ = write!(text, " {}", holder.map_or("-", |id| id.as_str()));
    }
    for (n, (slot, holder)) in ring.vacant_slots().enumerate() {
        let before = if n == 0 { ", vacant" } else { "" };
        let _ = write!(text, "{before} {slot}:{holder}");
    }
    text
}

fn why(reason: &Reason) -> String {
    format!("{}, {}", reason.code(), reason.detail())
}

fn format_instance(instance: &Instance) -> String {
    let Instance { incarnation, session, revision, profile, .. } = instance;
    format!(
        "incarnation={incarnation} session={session} revision={revision}{}",
        format_profile(profile)
    )
}

fn format_document(document: &Document) -> String {
    let Document { value, by, revision, .. } = document;
    match value.len() {
        0..=80 => format!("revision={revision} by={by} {value}"),
        bytes => format!("revision={revision} by={by} {bytes} bytes"),
    }
}

fn format_entry(entry: &Entry) -> String {
    let Entry { value, flags, created, revision, holder, acquisitions, .. } = entry;
    let parts = [
        Some(format!("created={created} revision={revision}")),
        (*flags != 0).then(|| format!("flags={flags}")),
        holder.map(|it| format!("held by {} token={}", it.session, it.fencing_token)),
        (*acquisitions != 0).then(|| format!("acquisitions={acquisitions}")),
        match value.0.len() {
            0 => None,
            1..=80 => Some(format!("value={}", value.0.escape_ascii())),
            bytes => Some(format!("{bytes} bytes")),
        },
    ];
    Vec::from_iter(parts.into_iter().flatten()).join(" ")
}

pub fn format_keys(catalog: &Catalog, range: KeyRange) -> String {
    let filter = KeyFilter::all(range);
    let mut text = format!("= keys {} changed={}\n", filter.range, catalog.keys_changed(&filter));
    for (key, entry) in catalog.keys_after(&filter, None) {
        let _ = writeln!(text, "= key {key} {}", format_entry(entry));
    }
    text
}

fn format_check(check: &CheckResult) -> String {
    format!(" check.{}={}", check.id, check.status.as_str())
}

/// Formats the attributes of an instance, such as zone and weight, that differ from their defaults.
fn format_profile(profile: &PackedProfile) -> String {
    let mut text = String::new();
    for (name, value) in [("version", profile.version()), ("zone", profile.zone())] {
        if !value.is_empty() {
            let _ = write!(text, " {name}={value}");
        }
    }
    if profile.weight() != 1 {
        let _ = write!(text, " weight={}", profile.weight());
    }
    for (key, value) in profile.metadata() {
        let _ = write!(text, " meta.{key}={value}");
    }
    text.extend(profile.checks().unwrap_or_default().iter().map(format_check));
    text
}

/// Formats the whole state: sessions, apps (with their instances, documents, overrides and ring),
/// shard sets, locks and tokens.
pub fn format_catalog(catalog: &Catalog) -> String {
    let mut text = String::new();
    for (id, session) in catalog.sessions() {
        let kind = if session.is_private() { "private" } else { "shared" };
        let ttl = session.ttl_ms();
        let touched = session.touched;
        let attachments = session.attachments;
        let suspect = if session.suspect { " suspect" } else { "" };
        let _ = writeln!(
            text,
            "= session {id} {kind} ttl={ttl}ms touched={touched} attachments={attachments}{suspect}"
        );
    }
    for (name, app) in catalog.apps_after(None) {
        let revision = app.record.revision;
        let members = app.record.members_changed;
        let _ = writeln!(text, "= app {name} revision={revision} members_changed={members}");
        for (id, instance) in &app.instances {
            let key = InstanceKey::new(name.clone(), id.clone());
            let state = catalog.state_of(&key).as_str();
            let _ = writeln!(text, "= {key} {state} {}", format_instance(instance));
        }
        for (document, value) in &app.documents {
            let _ = writeln!(text, "= document {name}/{document} {}", format_document(value));
        }
        if app.record.documents_changed > Revision(0) {
            let changed = app.documents_changed();
            let bytes = app.document_bytes;
            let _ = writeln!(text, "= documents of {name} changed={changed} counted={bytes}");
        }
        for (key, record) in catalog.overrides_of(name) {
            let until = record.expires_at_ms.map_or("".into(), |ms| format!(" until={ms}ms"));
            let _ = writeln!(text, "= override {key} {:?}{until}", record.state);
        }
        if let Some(ring) = &app.ring {
            let _ = writeln!(text, "= ring of {name} {}", format_ring(ring));
        }
    }
    text.push_str(&format_shard_sets(catalog));
    text.push_str(&format_locks(catalog));
    text.push_str(&format_preserved_scopes(catalog));
    text.push_str(&format_tokens(catalog));
    if text.is_empty() { "= nothing\n".into() } else { text }
}

pub fn format_host(catalog: &Catalog, host: &HostName) -> String {
    let owner = catalog.host_owner(host).map_or("nobody", |owner| owner.as_str());
    let record = catalog.host_record(host);
    let failed = if record.is_some_and(|it| it.has_failed) { " failed" } else { "" };
    let external = if record.is_some_and(|it| it.external.is_some()) { " external" } else { "" };
    let checks: String = catalog.host_checks(host).into_iter().map(format_check).collect();
    let address = catalog.host_address(host);
    format!("= host {host} owner={owner} address={address:?}{failed}{external}{checks}\n")
}

/// Formats the state of all shard sets.
pub fn format_shard_sets(catalog: &Catalog) -> String {
    catalog.shard_sets().map(|(name, set)| format_shard_set(name, set)).collect()
}

fn format_shard_set(name: &ShardSetName, set: &ShardSet) -> String {
    let config = &set.record.config;
    let counts = set.table.counts();
    let apps = match &config.apps {
        CoveredApps::All => "*".into(),
        CoveredApps::Apps(apps) => {
            apps.iter().map(|app| app.as_str()).collect::<Vec<_>>().join(",")
        }
    };
    let mut text = format!(
        "= shard set {name} revision={} epoch={} workers={} apps={apps} copies={}",
        set.record.revision, set.record.epoch, config.workers, config.copies
    );
    for (key, value) in &config.metadata {
        let value = value.as_ref().map_or_else(String::new, |value| format!("={value}"));
        let _ = write!(text, " meta.{key}{value}");
    }
    if let Some(scaling) = &set.record.scaling {
        let since = scaling.lower_since_ms.map_or("".into(), |ms| format!(" lower_since={ms}ms"));
        let _ = write!(text, " desired={}{since}", scaling.desired);
    }
    let _ = writeln!(
        text,
        "\n= counts of {name} shards={} assigned={} pending={} unassigned={} deleted={} workers={}",
        counts.shards,
        counts.assigned,
        counts.pending,
        counts.unassigned,
        counts.deleted,
        counts.workers
    );
    let mut shards: Vec<_> = set.table.shards().collect();
    shards.sort_by_key(|(shard, _)| shard.as_str());
    for (shard, record) in shards {
        let Shard { holder, fencing_token, next, deleted, .. } = record;
        let _ = write!(text, "= {shard} of {name}");
        let _ = match holder {
            Some(holder) => write!(text, " held by {holder} token={fencing_token}"),
            None => write!(text, " held by nobody, last token={fencing_token}"),
        };
        let next = next.as_ref().map_or("".into(), |next| format!(" next={next}"));
        let _ = writeln!(
            text,
            "{next}{}{}",
            if *deleted { " deleted" } else { "" },
            format_details(record)
        );
    }
    for (worker, failure) in set.table.failing_workers() {
        let state = if failure.trial_shards.is_some() { "is on trial" } else { "backs off" };
        let _ = writeln!(text, "= {worker} of {name} {state} until={}ms", failure.until_ms);
    }
    if counts.suspect > 0 {
        let _ = writeln!(text, "= suspects hold {} shards of {name}", counts.suspect);
    }
    text
}

/// Formats the parts of a shard's record that the first cluster version does not have.
fn format_details(shard: &Shard) -> String {
    let details = [
        shard.cost.map(|cost| format!(" cost={cost}")),
        (!shard.zone.is_empty()).then(|| format!(" zone={}", shard.zone)),
        shard.last_move.as_ref().map(|last| format!(" moved={}", last.cause.as_str())),
        shard.handover.as_ref().map(|handover| format!(" step={:?}", handover.step)),
        shard.is_pinned.then(|| " pinned".into()),
        shard.reserved_for().map(|worker| format!(" reserved={worker}")),
        shard
            .trouble
            .as_ref()
            .map(|it| format!(" crashes={} failures={}", it.crashes, it.failures)),
        shard.backoff().map(|backoff| format!(" retry={}ms", backoff.until_ms)),
        shard.is_quarantined().then(|| " quarantined".into()),
    ];
    details.into_iter().flatten().collect()
}

/// Formats all locks and elections: the holders and waiters in queue order, each with the id of its
/// last request.
pub fn format_locks(catalog: &Catalog) -> String {
    [LockKind::Lock, LockKind::Election]
        .into_iter()
        .flat_map(|kind| {
            catalog.locks_after(kind, None).map(move |(name, lock)| (kind, name, lock))
        })
        .map(|(kind, name, lock)| format_lock(&LockKey::new(kind, name.clone()), lock))
        .collect()
}

/// Formats self-preservation, and the overrides with which operators allow or suspend evictions.
fn format_preserved_scopes(catalog: &Catalog) -> String {
    let mut text = String::new();
    for (scope, self_preservation) in catalog.preserved_scopes() {
        let _ = writeln!(text, "= self-preservation of {scope:?} {}", missing(self_preservation));
    }
    for (scope, record) in catalog.eviction_overrides() {
        let until = record.expires_at_ms.map_or("".into(), |ms| format!(" until={ms}ms"));
        let _ = writeln!(text, "= eviction override of {scope:?} {}{until}", record.state.as_str());
    }
    text
}

fn format_tokens(catalog: &Catalog) -> String {
    let mut text = String::new();
    for (name, token) in &catalog.access().tokens {
        let _ = write!(text, "= token {name} revision={}", token.revision);
        for grant in &token.grants.0 {
            let _ = write!(text, " {grant}");
        }
        for secret in &token.secrets {
            let until = secret.expires_at_ms.map_or("".into(), |ms| format!(" until={ms}ms"));
            let _ = write!(text, " secret={}{until}", secret.digest.0[0]);
        }
        text.push('\n');
    }
    text
}

fn format_lock(key: &LockKey, lock: &LockQueue) -> String {
    let holding = lock.holding();
    let waiting = lock.waiting();
    let revision = lock.revision;
    let mut text = format!("= {key} revision={revision} holding={holding} waiting={waiting}\n");
    for lock_request in lock.lock_requests() {
        let _ = writeln!(
            text,
            "= {key} has {} last-request={}",
            format_lock_request(lock_request),
            lock_request.last_request
        );
    }
    text
}

/// Formats the wall-clock times of instances, their overrides and tokens, in hours since 1970.
pub fn format_dates(catalog: &Catalog) -> String {
    let date = |ms: u64| format!("{}h", ms / 3_600_000);
    let end = |ms: Option<u64>| ms.map_or("never".into(), date);
    let mut text = String::new();
    for (name, app) in catalog.apps_after(None) {
        for (id, live) in &app.instances {
            let _ = writeln!(text, "= {name}/{id} registered={}", date(live.registered_at_ms));
        }
        for (key, value) in catalog.overrides_of(name) {
            let since = date(value.since_ms);
            let expires = end(value.expires_wall_ms);
            let _ = writeln!(text, "= override {name}/{} since={since} expires={expires}", key.id);
        }
    }
    for (name, token) in &catalog.access().tokens {
        for secret in &token.secrets {
            let created = date(secret.created_at_ms);
            let expires = end(secret.expires_wall_ms);
            let _ = writeln!(text, "= token {name} created={created} expires={expires}");
        }
    }
    text
}

/// Formats for each session whether self-preservation may delay its eviction.
pub fn format_preserved(catalog: &Catalog) -> String {
    let mut text = String::new();
    for (id, session) in catalog.sessions() {
        let state = if catalog.may_preserve(id) { "on" } else { "off" };
        let _ = writeln!(text, "= self-preservation of {} is {state}", session.name());
    }
    text
}
