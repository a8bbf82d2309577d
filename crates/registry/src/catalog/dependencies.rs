//! Sessions that depend on a host: they end when the host's agent is gone, or when one of the
//! checks that they name fails (invariant S32). See [`SessionOptions`].
//!
//! A session can depend only on the agents of its own token, and on their checks. So no token can
//! keep another token's sessions alive, or add to the work of its writes.

use imbl::OrdSet;
use roster_probes::sometimes;
use smol_str::{SmolStr, format_smolstr};

use super::{At, Catalog, Session};
use crate::command::{RequiredCheck, SessionOptions};
use crate::events::{Event, Reason};
use crate::health::{CheckResult, CheckStatus};
use crate::names::{HostName, SessionId, TokenName};

/// A token, and the [`HostName::folded`] name of the host that a session of that token runs on.
pub(super) type Place = (Option<TokenName>, Option<HostName>);

fn place(token: Option<&TokenName>, host: Option<&HostName>) -> Place {
    (token.cloned(), host.map(HostName::folded))
}

/// Returns the key of a session in the index `sessions_with_options`, if it has options.
pub(super) fn index_key(id: SessionId, session: &Session) -> Option<(Place, SessionId)> {
    Some((place(session.token.as_ref(), session.options()?.host.as_ref()), id))
}

impl Catalog {
    /// Returns the sessions that have [`SessionOptions`], sorted by token and host.
    pub fn sessions_with_options(&self) -> impl Iterator<Item = (SessionId, &Session)> {
        self.sessions_with_options.iter().filter_map(|(_, id)| Some((*id, self.session(*id)?)))
    }

    pub(super) fn recomputed_sessions_with_options(&self) -> OrdSet<(Place, SessionId)> {
        self.sessions().filter_map(|(id, session)| index_key(id, session)).collect()
    }

    /// Returns the sessions that may depend on the session `agent`, or on its instances.
    pub(super) fn dependents_of(&self, agent: SessionId) -> impl Iterator<Item = SessionId> {
        self.place_of_agent(agent).into_iter().flat_map(|place| self.sessions_at(place))
    }

    fn place_of_agent(&self, agent: SessionId) -> Option<Place> {
        if self.sessions_with_options.is_empty() {
            return None;
        }
        let session = self.session(agent)?;
        Some(place(session.token.as_ref(), Some(&session.host()?.name)))
    }

    fn sessions_at(&self, place: Place) -> impl Iterator<Item = SessionId> {
        let range = (place.clone(), SessionId(0))..=(place, SessionId(u64::MAX));
        self.sessions_with_options.range(range).map(|(_, id)| *id)
    }

    /// Notes that a session or one of its instances changes. If it is an agent's, the sessions that
    /// depend on it are checked at the end of the log entry.
    pub(super) fn touch_dependents_of(&mut self, session: SessionId) {
        self.touched.places.extend(self.place_of_agent(session));
    }

    /// Ends the sessions whose dependencies the current log entry has broken.
    pub(super) fn end_failed_dependents(&mut self, at: At, events: &mut Vec<Event>) {
        for place in std::mem::take(&mut self.touched.places) {
            let token = place.0.clone();
            for id in Vec::from_iter(self.sessions_at(place)) {
                let options = self.session(id).and_then(Session::options);
                if let Some(why) = options.and_then(|it| self.failed_dependency(token.as_ref(), it))
                {
                    sometimes!("a session ended with its host or with a check");
                    self.end_session(at, id, &Reason::DependencyFailed { why }, events);
                }
            }
        }
    }

    /// Returns why a session of `token` with these options must not exist, or `None` if it may.
    pub(super) fn failed_dependency(
        &self,
        token: Option<&TokenName>,
        options: &SessionOptions,
    ) -> Option<SmolStr> {
        let host = options.host.as_ref()?;
        // A suspect agent has missed its heartbeats. Self-preservation must not delay a failover.
        let is_alive = || self.agents_of_token(token, host).any(|(_, agent)| !agent.suspect);
        if options.requires_agent && !is_alive() {
            return Some(format_smolstr!(
                "host {host:?} has no live agent with the session's token"
            ));
        }
        let failed = options.checks.iter().find(|check| !self.passes(token, host, check))?;
        Some(format_smolstr!("check {:?} is critical or no longer exists", failed.id))
    }

    fn agents_of_token<'a>(
        &'a self,
        token: Option<&'a TokenName>,
        host: &HostName,
    ) -> impl Iterator<Item = (SessionId, &'a Session)> + use<'a> {
        let users = self.users_of_host(host);
        users.filter(move |(_, it)| it.host().is_some() && it.token.as_ref() == token)
    }

    /// Returns whether a check exists and is not critical.
    fn passes(&self, token: Option<&TokenName>, host: &HostName, check: &RequiredCheck) -> bool {
        let passes = |results: &[CheckResult]| {
            results.iter().any(|it| it.id == check.id && it.status != CheckStatus::Critical)
        };
        let mut agents = self.agents_of_token(token, host);
        match &check.instance {
            None => agents.filter_map(|(_, agent)| agent.host()).any(|host| passes(&host.checks)),
            Some(key) => self.instance(key).is_some_and(|live| {
                agents.any(|(agent, _)| agent == live.session)
                    && passes(live.profile.checks().unwrap_or_default())
            }),
        }
    }

    /// Finds a check by its id, among those of the agents that `token` runs on a host.
    pub fn find_check(
        &self,
        token: Option<&TokenName>,
        host: &HostName,
        id: &str,
    ) -> Option<RequiredCheck> {
        let is_wanted = |check: &CheckResult| check.id == id;
        self.agents_of_token(token, host).find_map(|(session, agent)| {
            if agent.host()?.checks.iter().any(is_wanted) {
                return Some(RequiredCheck { instance: None, id: id.into() });
            }
            let instance = self.instances_of_session(session).find(|key| {
                let checks = self.instance(key).and_then(|live| live.profile.checks());
                checks.unwrap_or_default().iter().any(is_wanted)
            })?;
            Some(RequiredCheck { instance: Some(instance), id: id.into() })
        })
    }
}
