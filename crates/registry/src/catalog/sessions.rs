//! Sessions: the leases that heartbeats renew. Each instance, lock request and held key is attached
//! to a session, and is removed in the same log entry that ends the session.

use roster_probes::sometimes;

use super::{ApplyResult, At, Catalog, Host};
use crate::command::{
    CloseSession, Evict, OpenSession, Rejection, Removed, SessionOpened, SessionsChanged,
};
use crate::events::{Event, Reason};
use crate::limits::TTL_MS_DEFAULT;
use crate::names::SessionId;

impl Catalog {
    pub(super) fn open_session(
        &mut self,
        at: At,
        c: &OpenSession,
        events: &mut Vec<Event>,
    ) -> ApplyResult<SessionOpened> {
        let options = c.options.as_deref().filter(|_| c.host.is_none());
        let author = self.touched.author.as_ref();
        if let Some(why) = options.and_then(|options| self.failed_dependency(author, options)) {
            return Err(Rejection::DependencyFailed(why));
        }
        let resumed = self.resumed_by(c, self.touched.author.as_ref());
        sometimes!(resumed.is_some() && resumed == c.resumes, "an agent resumed its session");
        sometimes!(
            resumed.is_some() && resumed != c.resumes,
            "an agent found its restored session"
        );
        let session = resumed.unwrap_or_else(|| self.next_session());
        let ttl_ms = c.ttl_ms.unwrap_or(TTL_MS_DEFAULT);
        let value = self.sessions.get(&session).cloned().unwrap_or_default();
        let host = c.host.as_deref();
        let host = host.map(|it| Host { name: self.stored_host_name(&it.name), ..it.clone() });
        let host_name = host.as_ref().map(|it| it.name.clone());
        let mut value = value.named(c.name.clone(), host).with_options(options.cloned());
        value.set_ttl_ms(ttl_ms);
        value.touched = at.revision;
        value.token.clone_from(&self.touched.author);
        self.renew_session(at, session, value, events);
        if let Some(host) = &host_name {
            self.remember_host(host);
            self.record_agent_start(host, session);
        }
        Ok(SessionOpened { session, ttl_ms })
    }

    pub(super) fn close_session(
        &mut self,
        at: At,
        c: &CloseSession,
        events: &mut Vec<Event>,
    ) -> ApplyResult<Removed> {
        if !self.sessions.contains_key(&c.session) {
            return Err(Rejection::UnknownSession(c.session));
        }
        let instances = self.end_session(at, c.session, &Reason::SessionClosed, events);
        Ok(Removed { instances })
    }

    /// Evicts the sessions that the leader found to be expired, unless a registration or lock
    /// request has renewed them in the meantime. Evicts nothing if the Raft term has changed since
    /// the leader made that decision (invariants S5 and S6).
    pub(super) fn evict(&mut self, at: At, c: &Evict, events: &mut Vec<Event>) -> SessionsChanged {
        let mut ended = 0;
        let mut dropped = 0;
        for eviction in &c.sessions {
            let touched = self.sessions.get(&eviction.session).map(|s| s.touched);
            sometimes!(c.term != at.term, "an eviction was applied in another term");
            sometimes!(
                touched.is_some_and(|it| it != eviction.touched),
                "a registration cancelled an eviction"
            );
            if c.term == at.term && touched == Some(eviction.touched) {
                let reason = Reason::Expired { silent_ms: eviction.silent_ms };
                let host = self.host_owned_by(eviction.session);
                self.end_session(at, eviction.session, &reason, events);
                host.inspect(|host| self.record_agent_failure(host));
                ended += 1;
            } else {
                dropped += 1;
            }
        }
        SessionsChanged { changed: ended, dropped }
    }

    /// Ends a session with everything attached to it. Returns the number of removed instances.
    pub(super) fn end_session(
        &mut self,
        at: At,
        session: SessionId,
        reason: &Reason,
        events: &mut Vec<Event>,
    ) -> u64 {
        self.remember_host_of(session);
        let keys: Vec<_> = self.instances_of_session(session).collect();
        for key in &keys {
            self.end_instance(at, key, reason, events);
        }
        self.end_lock_requests(at, session, |_| true, reason, events);
        self.end_held_keys(at, session, |_| true, reason, events);
        // A private session is already gone here: `end_instance` has removed it together with its
        // instance.
        if self.remove_session(session).is_some() {
            events.push(Event::SessionEnded { session, reason: reason.clone() });
        }
        keys.len() as u64
    }

    pub(super) fn next_session(&mut self) -> SessionId {
        self.clock.last_session += 1;
        SessionId(self.clock.last_session)
    }
}
