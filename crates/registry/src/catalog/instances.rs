//! The life cycle of instances: registration, updates, replacement by a restarted process, removal.
//! An instance's shard is created and deleted in the same log entry as the instance.

use std::collections::BTreeMap;
use std::sync::Arc;

use roster_probes::{limit, sometimes};
use smol_str::SmolStr;

use super::apps::check;
use super::store::Inserted;
use super::{ApplyResult, At, Catalog, Instance, Session, State};
use crate::command::{
    AppPolicy, BatchItem, Condition, Deregister, Displace, Each, ItemReply, MetadataPatch,
    OverrideState, Patch, Register, Registered, Rejection,
};
use crate::events::{Event, InstanceState, Reason};
use crate::limits::{
    METADATA_BYTES_MAX, METADATA_ENTRIES_MAX, SESSION_ATTACHMENTS_MAX, TTL_MS_DEFAULT, TTL_MS_MAX,
    TTL_MS_MIN, TTL_MS_PERSISTENT,
};
use crate::names::{AppName, Incarnation, InstanceKey, SessionId};
use crate::quota::Usage;

impl Catalog {
    pub(super) fn register(
        &mut self,
        at: At,
        c: Register,
        events: &mut Vec<Event>,
    ) -> Result<Registered, Rejection> {
        let existing_app = self.apps.get(&c.key.app);
        if existing_app.is_none() && c.create_app.is_none() {
            return Err(Rejection::UnknownApp(c.key.app.clone()));
        }
        let default_policy = AppPolicy { kind: c.create_app.unwrap_or(0), ..AppPolicy::default() };
        let policy = existing_app.map_or(&default_policy, |app| &app.record.policy);
        let live = existing_app.and_then(|app| app.instances.get(&c.key.id)).cloned();
        self.check_quotas_of_registration(&c, live.as_ref())?;
        // An instance restored from a backup is only a placeholder until its process registers
        // again. The process does so after its heartbeat was rejected, and sends `If-None-Match: *`
        // (create only if absent). That registration must succeed and replace the placeholder, so
        // the placeholder counts as absent.
        let is_restored = live.as_ref().is_some_and(|live| self.is_restored(live));
        let is_absent = is_restored && c.condition == Condition::Absent;
        let current = live.as_ref().filter(|_| !is_absent).map(|live| live.revision);
        check(c.condition, current, || Rejection::InstanceExists {
            app: c.key.app.clone(),
            id: c.key.id.clone(),
        })?;
        let ttl_ms = ttl_within(policy, c.ttl_ms)?;
        // A session cannot switch between persistent (no lease) and leased during its lifetime.
        let keeps_kind = |live: &Instance| {
            let is_persistent = self.session(live.session).is_some_and(Session::is_persistent);
            let keeps_ttl = c.ttl_ms.is_none() && self.has_safeguards();
            keeps_ttl || is_persistent == (ttl_ms == TTL_MS_PERSISTENT)
        };
        let stays = live.as_ref().filter(|live| {
            !is_restored
                && !c.takeover
                && c.session.is_none_or(|s| s == live.session)
                && keeps_kind(live)
        });
        if stays.is_none() {
            live.as_ref().map_or(Ok(()), |old| may_end(at, old))?;
            self.check_session_capacity(c.session, live.as_ref().map(|old| old.session))?;
        }
        let shared = c.session.or(stays.map(|live| live.session));
        if let Some(id) = shared.filter(|id| self.session(*id).is_some_and(|it| !it.is_private())) {
            self.check_names_on(id, &c.key.app, c.profile.aliases())?;
        }

        // Do all checks above this line. The code below changes the state, and a rejected command
        // must leave the state unchanged.
        let app = existing_app.map(|app| app.name.clone());
        if existing_app.is_none() {
            self.make_app(at, &c.key.app, default_policy.clone(), true);
            let made = c.key.app.clone();
            events.push(Event::AppPut { app: made, policy: default_policy, created: true });
        }
        let registered = match (stays, live.as_ref()) {
            (Some(live), _) => self.renew(at, c, live, events),
            (None, Some(_)) => {
                sometimes!(is_restored, "a restored instance registered again");
                sometimes!(!is_restored, "an instance was taken over");
                let by = at.revision.into();
                self.end_instance(at, &c.key, &Reason::Replaced { by }, events);
                self.begin(at, c, app, ttl_ms, events)
            }
            (None, None) => self.begin(at, c, app, ttl_ms, events),
        };
        Ok(registered)
    }

    /// Starts a new incarnation (a new registration) of the instance. The instance is attached to
    /// the session given in the command. If the command has no session, a session is created just
    /// for this instance.
    ///
    /// The app must already exist. If the caller already has the `Arc` that holds the app's name,
    /// passing it as `app` saves a lookup.
    ///
    /// Emits no [`Event::SessionPut`], since [`Event::InstancePut`] already makes the leader
    /// restart the session's TTL.
    fn begin(
        &mut self,
        at: At,
        c: Register,
        app: Option<Arc<AppName>>,
        ttl_ms: u64,
        events: &mut Vec<Event>,
    ) -> Registered {
        let incarnation = Incarnation::from(at.revision);
        let named = c.session.and_then(|id| Some((id, self.sessions.get(&id)?.clone())));
        let (session, mut value) = named.unwrap_or_else(|| {
            let created_app = || self.apps.get(&c.key.app).map(|app| app.name.clone());
            let app = app.or_else(created_app).unwrap_or_else(|| Arc::new(c.key.app.clone()));
            let mut private = Session::of_instance(ttl_ms, app, c.key.id.clone());
            private.token.clone_from(&self.touched.author);
            (self.next_session(), private)
        });
        value.touched = at.revision;
        value.attachments += 1;
        let ttl_ms = value.ttl_ms();
        let is_private = value.is_private();
        self.store_renewed_session(at, session, value, events);
        if !is_private {
            self.attach_to_session(session, &c.key);
        }
        self.inherit_drain(&c.key, session, &c.profile);
        let instance = Instance {
            profile: c.profile,
            session,
            incarnation,
            revision: at.revision,
            registered_at_ms: self.clock.wall_ms,
        };
        let profile = instance.profile.clone();
        self.store(at, &c.key, instance, ttl_ms, None, events);
        self.add_to_shard_sets(&c.key, &profile);
        Registered { created: true, incarnation, session, ttl_ms }
    }

    /// Handles the re-registration of a live instance: updates its profile (address, metadata and
    /// so on) and renews its session. If the session is private (created for this instance alone),
    /// also sets the requested TTL and transfers the session to the requesting token.
    fn renew(
        &mut self,
        at: At,
        c: Register,
        live: &Arc<Instance>,
        events: &mut Vec<Event>,
    ) -> Registered {
        let session = live.session;
        let mut ttl_ms = TTL_MS_DEFAULT;
        if let Some(mut value) = self.sessions.get(&session).cloned() {
            if let (true, Some(requested_ms)) = (value.is_private(), c.ttl_ms) {
                value.set_ttl_ms(requested_ms);
            }
            let author = &self.touched.author;
            if value.is_private()
                && author.is_some()
                && value.token != *author
                && !self.updates_service_of_owner(&c, live)
            {
                let size = Usage::of_instance(&c.key.id, live);
                sometimes!("an instance was transferred to another token");
                let before = std::mem::replace(&mut value.token, author.clone());
                self.charge(before.as_ref(), size, Usage::default());
                self.charge(value.token.as_ref(), Usage::default(), size);
            }
            value.touched = at.revision;
            ttl_ms = value.ttl_ms();
            self.renew_session(at, session, value, events);
        }
        let before = InstanceState { instance: live.clone(), state: self.state_of(&c.key) };
        if self.is_move(live, &c.profile) {
            self.move_drain(&c.key, session, &c.profile);
        }
        let instance =
            Instance { profile: c.profile, revision: at.revision, ..Instance::clone(live) };
        self.store(at, &c.key, instance, ttl_ms, Some(before), events);
        Registered { created: false, incarnation: live.incarnation, session, ttl_ms }
    }

    pub(super) fn patch(
        &mut self,
        at: At,
        c: &Patch,
        events: &mut Vec<Event>,
    ) -> ApplyResult<Incarnation> {
        let live = self.live(&c.key, c.incarnation)?;
        check(c.condition, Some(live.revision), || Rejection::InstanceExists {
            app: c.key.app.clone(),
            id: c.key.id.clone(),
        })?;
        let before = InstanceState { instance: live.clone(), state: self.state_of(&c.key) };
        let mut instance = Instance::clone(live);
        let mut profile = instance.profile.unpacked();
        profile.metadata = Arc::new(patched(&profile.metadata, &c.metadata)?);
        if let Some(weight) = c.weight {
            profile.weight = weight;
        }
        if let Some(payload) = &c.payload {
            profile.payload = payload.to_vec();
        }
        if let Some(tags) = &c.tags {
            profile.tags.clone_from(tags);
        }
        if let Some(health) = &c.health {
            profile.health = health.clone();
        }
        instance.profile = profile.into();
        instance.revision = at.revision;
        let incarnation = instance.incarnation;
        let ttl_ms = self.session(instance.session).map_or(0, |session| session.ttl_ms());
        self.store(at, &c.key, instance, ttl_ms, Some(before), events);
        Ok(incarnation)
    }

    pub(super) fn deregister(
        &mut self,
        at: At,
        c: &Deregister,
        events: &mut Vec<Event>,
    ) -> ApplyResult<Incarnation> {
        let live = self.live(&c.key, c.incarnation)?;
        let incarnation = live.incarnation;
        check(c.condition, Some(live.revision), || Rejection::InstanceExists {
            app: c.key.app.clone(),
            id: c.key.id.clone(),
        })?;
        may_end(at, live)?;
        let reason = if c.by_operator { Reason::operator(&c.reason) } else { Reason::Deregistered };
        self.end_instance(at, &c.key, &reason, events);
        Ok(incarnation)
    }

    fn displace(
        &mut self,
        at: At,
        c: Displace,
        events: &mut Vec<Event>,
    ) -> ApplyResult<Incarnation> {
        may_end(at, self.live(&c.key, Some(c.incarnation))?)?;
        self.end_instance(at, &c.key, &Reason::Displaced { by: c.by }, events);
        Ok(c.incarnation)
    }

    pub(super) fn batch(
        &mut self,
        at: At,
        items: Vec<BatchItem>,
        events: &mut Vec<Event>,
    ) -> Each<ItemReply> {
        // Reserve the capacity up front: one event per registration, plus one in case an app is
        // created. The node keeps this vector in memory so that watches can resume, and growing it
        // step by step could leave half of its capacity unused.
        events.reserve_exact(items.len() + 1);
        items
            .into_iter()
            .map(|item| match item {
                BatchItem::Register(c) => self.register(at, c, events).map(ItemReply::Registered),
                BatchItem::Deregister(c) => {
                    self.deregister(at, &c, events).map(ItemReply::Deregistered)
                }
                BatchItem::Displace(c) => self.displace(at, c, events).map(ItemReply::Deregistered),
            })
            .collect()
    }

    /// Removes an instance, and clears its `draining` override if it has one. If shard sets contain
    /// a shard that represents the instance, removes that shard too. Also removes the instance's
    /// session if the session was created for this instance alone.
    pub(super) fn end_instance(
        &mut self,
        at: At,
        key: &InstanceKey,
        reason: &Reason,
        events: &mut Vec<Event>,
    ) {
        let Some(live) = self.instance(key).cloned() else { return };
        self.remember_node_of(&key.id, &live);
        let state = self.state_of(key);
        let Some(removed) = self.remove_instance(key) else { return };
        if self.override_of(key).is_some_and(|it| it.state == OverrideState::Draining) {
            sometimes!("a drain ended with its incarnation");
            self.remove_override(key);
        }
        self.update_ring_member(key);
        let held = self.remove_from_shard_sets(at, key, &removed.profile, reason);
        let empty = self.apps.get(&key.app).is_some_and(|app| app.instances.is_empty());
        let now = self.clock.cluster_ms;
        self.change_app(&key.app, |record| {
            record.members_changed = at.revision;
            if empty {
                record.empty_since_ms = Some(now);
            }
        });
        let incarnation = removed.incarnation;
        events.push(Event::InstanceDeleted {
            key: key.clone(),
            last: InstanceState { instance: removed.clone(), state },
            reason: reason.clone(),
        });
        let key = key.clone();
        let reason = reason.clone();
        events.push(Event::ShardDeleted { key, incarnation, reason: reason.clone(), held });
        if let Some(mut session) = self.sessions.get(&removed.session).cloned() {
            session.attachments -= 1;
            if session.is_private() {
                self.remove_session(removed.session);
                events.push(Event::SessionEnded { session: removed.session, reason });
            } else {
                self.insert_session(removed.session, session);
            }
        }
    }

    /// Stores an instance and appends an event for this change to `events`. The instance's app must
    /// exist.
    fn store(
        &mut self,
        at: At,
        key: &InstanceKey,
        instance: Instance,
        ttl_ms: u64,
        before: Option<InstanceState>,
        events: &mut Vec<Event>,
    ) {
        let inserted = self.insert_instance(key, instance, |app| {
            app.members_changed = at.revision;
            app.empty_since_ms = None;
        });
        let Some(Inserted { instance, has_ring }) = inserted else { return };
        self.remember_node_of(&key.id, &instance);
        if has_ring {
            self.update_ring_member(key);
        }
        if let Some(before) = &before {
            self.change_shard(key, &before.instance.profile, &instance.profile);
            self.update_in_shard_sets(key);
        }
        let now = InstanceState { instance, state: self.state_of(key) };
        let override_reason = SmolStr::default();
        events.push(Event::InstancePut { key: key.clone(), now, ttl_ms, before, override_reason });
    }

    /// Stores a session that was renewed by a re-registration or a lock request, and emits the
    /// event that makes the leader restart the session's TTL.
    pub(super) fn renew_session(
        &mut self,
        at: At,
        session: SessionId,
        value: Session,
        events: &mut Vec<Event>,
    ) {
        let ttl_ms = value.ttl_ms();
        let touched = value.touched;
        events.push(Event::SessionPut { session, ttl_ms, touched });
        self.store_renewed_session(at, session, value, events);
    }

    /// Stores a renewed session. If the session was marked as suspect, clears the mark and emits
    /// the state changes of its instances.
    fn store_renewed_session(
        &mut self,
        at: At,
        session: SessionId,
        mut value: Session,
        events: &mut Vec<Event>,
    ) {
        let was_suspect = std::mem::take(&mut value.suspect);
        self.insert_session(session, value);
        if was_suspect {
            self.suspect_changed(at, session, State::Suspect, events);
        }
    }

    /// Returns the live instance. Fails if it does not exist, or if `wanted` specifies a different
    /// incarnation.
    pub(super) fn live(
        &self,
        key: &InstanceKey,
        wanted: Option<Incarnation>,
    ) -> Result<&Arc<Instance>, Rejection> {
        let unknown = || Rejection::UnknownInstance { app: key.app.clone(), id: key.id.clone() };
        let live = self.known_app(&key.app)?.instances.get(&key.id).ok_or_else(unknown)?;
        sometimes!(
            wanted.is_some_and(|it| it != live.incarnation),
            "a write named an ended incarnation"
        );
        match wanted {
            None => Ok(live),
            Some(wanted) if wanted == live.incarnation => Ok(live),
            // A restore from a backup gave the instance a new incarnation number, so the client's
            // number differs although no other process has taken over. On `StaleIncarnation` the
            // client would stop for good. `UnknownInstance` makes it register again.
            Some(_) if self.is_restored(live) => Err(unknown()),
            Some(_) => Err(Rejection::StaleIncarnation { current: live.incarnation }),
        }
    }

    /// Checks that the token that owns `session` is allowed to use an instance's app name and
    /// aliases.
    ///
    /// The check applies only when a different token adds the instance to the session. Without the
    /// check, the session's owner could keep using those names after the other token is revoked.
    fn check_names_on(
        &self,
        session: SessionId,
        app: &AppName,
        aliases: &[SmolStr],
    ) -> Result<(), Rejection> {
        let author = self.touched.author.as_ref();
        let token = self.session(session).and_then(|entry| entry.token.as_ref());
        let Some(token) = token.filter(|token| author.is_some_and(|by| by != *token)) else {
            return Ok(());
        };
        let Some(owner) = self.access.tokens.get(token) else { return Ok(()) };
        let rejection = |_| Rejection::SessionOfOtherToken { session, token: token.clone() };
        owner.grants.require_for_instance(app, aliases).map_err(rejection)
    }

    /// Checks that one more instance or lock request can be attached to `session`. The session must
    /// exist and have spare capacity, and it must not belong to a different access token.
    ///
    /// If the command replaces an instance, pass the old instance's session as `losing_one`. No
    /// spare capacity is needed if both sessions are the same.
    pub(super) fn check_session_capacity(
        &self,
        session: Option<SessionId>,
        losing_one: Option<SessionId>,
    ) -> Result<(), Rejection> {
        let Some(id) = session else { return Ok(()) };
        // A private session belongs to its only instance; nothing else can be attached to it.
        let Some(named) = self.sessions.get(&id).filter(|s| !s.is_private()) else {
            return Err(Rejection::UnknownSession(id));
        };
        if losing_one == Some(id) {
            return Ok(());
        }
        // Attachments are removed when the session's token is revoked, not when the author's is, so
        // they could outlive the author's token.
        if let (Some(token), Some(author)) = (&named.token, &self.touched.author)
            && token != author
        {
            sometimes!("a token tried to attach to another token's session");
            return Err(Rejection::SessionOfOtherToken { session: id, token: token.clone() });
        }
        let limit = limit!(SESSION_ATTACHMENTS_MAX) as u64;
        if u64::from(named.attachments) >= limit {
            sometimes!("a session was full");
            return Err(Rejection::SessionFull { session: id, limit });
        }
        Ok(())
    }
}

/// Checks that an instance may be removed or replaced. Fails if the instance was registered by the
/// current log entry, for example earlier in the same batch.
///
/// A registration is identified by the revision of its log entry. Two registrations of the same
/// instance id in one entry would therefore be indistinguishable.
fn may_end(at: At, live: &Instance) -> Result<(), Rejection> {
    sometimes!(
        live.incarnation == at.revision.into(),
        "a batch tried to remove an instance that it had registered"
    );
    if live.incarnation == Incarnation::from(at.revision) {
        return Err(Rejection::StaleIncarnation { current: live.incarnation });
    }
    Ok(())
}

/// Returns the requested TTL if the app's policy allows it, or the app's default if none was
/// requested. An app that sets a maximum TTL does not allow persistent instances.
fn ttl_within(policy: &AppPolicy, requested: Option<u64>) -> Result<u64, Rejection> {
    let min_ms = policy.ttl_min_ms.unwrap_or(TTL_MS_MIN);
    let max_ms = policy.ttl_max_ms.unwrap_or(TTL_MS_MAX);
    match requested {
        // Avoid `clamp` here: it panics if the minimum is above the maximum.
        None => Ok(policy.ttl_ms.unwrap_or(TTL_MS_DEFAULT).max(min_ms).min(max_ms)),
        Some(TTL_MS_PERSISTENT) if policy.ttl_max_ms.is_none() => Ok(TTL_MS_PERSISTENT),
        Some(ttl_ms) if (min_ms..=max_ms).contains(&ttl_ms) => Ok(ttl_ms),
        Some(_) => Err(Rejection::TtlOutOfBounds { min_ms, max_ms }),
    }
}

fn patched(
    old: &BTreeMap<SmolStr, SmolStr>,
    patch: &MetadataPatch,
) -> Result<BTreeMap<SmolStr, SmolStr>, Rejection> {
    let mut new = if patch.clear { BTreeMap::new() } else { old.clone() };
    for (key, value) in &patch.entries {
        match value {
            Some(value) => new.insert(key.clone(), value.clone()),
            None => new.remove(key),
        };
    }
    let bytes: usize = new.iter().map(|(k, v)| k.len() + v.len()).sum();
    if bytes > METADATA_BYTES_MAX {
        return Err(Rejection::MetadataTooLarge {
            bytes: bytes as u64,
            limit: METADATA_BYTES_MAX as u64,
        });
    }
    if new.len() > METADATA_ENTRIES_MAX {
        let entries = new.len() as u64;
        let limit = METADATA_ENTRIES_MAX as u64;
        return Err(Rejection::TooMuchMetadata { entries, limit });
    }
    Ok(new)
}
