//! Applies the commands that change access tokens, and the command that raises the cluster version.

use std::sync::Arc;

use roster_probes::sometimes;
use smol_str::format_smolstr;

use super::apps::check;
use super::{ApplyResult, At, Catalog};
use crate::access::{Grants, Level, Secret, Token};
use crate::command::{ClusterVersion, DeleteToken, Put, PutToken, RaiseClusterVersion, Rejection};
use crate::events::{Event, Reason};
use crate::limits::TOKENS_MAX;
use crate::names::{LockKey, SessionId, TokenName};

impl Catalog {
    /// Creates an access token, or replaces the grants (permissions), quotas and note of an
    /// existing one.
    ///
    /// If the command contains a secret, the secret is added to the token. A secret that the token
    /// already has is not added again, so retrying the command is harmless.
    ///
    /// Instances and lock requests that were created with the token are removed if the new grants
    /// do not permit them.
    pub(super) fn put_token(
        &mut self,
        at: At,
        c: PutToken,
        events: &mut Vec<Event>,
    ) -> ApplyResult<Put> {
        let PutToken { name, grants, quotas, note, secret, expires_in_ms, overlap_ms, condition } =
            c;
        let existing = self.access.tokens.get(&name);
        let exists = || Rejection::TokenExists(name.clone());
        check(condition, existing.map(|token| token.revision), exists)?;
        if existing.is_none() && self.access.tokens.len() >= TOKENS_MAX {
            return Err(Rejection::TooManyTokens { limit: TOKENS_MAX as u64 });
        }
        let created = existing.is_none();
        let has_other_grants = existing.is_some_and(|existing| existing.grants != grants);
        let secrets = existing.map(|token| token.secrets.clone()).unwrap_or_default();
        let restricted_at = match existing {
            Some(existing) if existing.grants == grants => existing.restricted_at,
            Some(_) | None => at.revision,
        };
        let expired = existing.and_then(|token| token.expired.clone());
        let mut token =
            Token { grants, quotas, note, secrets, revision: at.revision, restricted_at, expired };
        match secret {
            Some(digest) if token.secrets.iter().all(|secret| secret.digest != digest) => {
                let cluster_ms = self.clock.cluster_ms;
                let wall_ms = self.clock.wall_ms;
                let secret = Secret {
                    digest,
                    created_at_ms: wall_ms,
                    expires_at_ms: expires_in_ms.map(|ms| cluster_ms.saturating_add(ms)),
                    expires_wall_ms: expires_in_ms.map(|ms| wall_ms.saturating_add(ms)),
                };
                if token.rotate(secret, (cluster_ms, wall_ms), overlap_ms) {
                    token.restricted_at = at.revision;
                }
            }
            None if created && !name.is_anonymous() => {
                return Err(Rejection::TokenWithoutSecret(name));
            }
            Some(_) | None => {}
        }
        events.push(Event::TokenPut { name: name.clone(), grants: token.grants.clone() });
        if has_other_grants {
            self.end_forbidden(at, &name, &token.grants, events);
        }
        self.set_token(&name, Some(Arc::new(token)));
        Ok(Put { created })
    }

    /// Removes a token's instances and lock requests if its new permissions (`grants`) no longer
    /// allow them. Renewing a session requires no permission, so without this step a client could
    /// keep these instances and lock requests alive forever.
    fn end_forbidden(
        &mut self,
        at: At,
        name: &TokenName,
        grants: &Grants,
        events: &mut Vec<Event>,
    ) {
        let reason = Reason::operator(&format_smolstr!("token {name} has lost its grant"));
        for session in self.sessions_of_token(name) {
            let instances = self.instances_of_session(session).filter(|key| {
                let aliases = self.instance(key).map(|live| live.profile.aliases());
                grants.require_for_instance(&key.app, aliases.unwrap_or_default()).is_err()
            });
            for key in Vec::from_iter(instances) {
                self.end_instance(at, &key, &reason, events);
            }
            let is_forbidden =
                |lock: &LockKey| grants.require(Level::Join, lock.name.as_str()).is_err();
            self.end_lock_requests(at, session, is_forbidden, &reason, events);
        }
    }

    fn sessions_of_token(&self, name: &TokenName) -> Vec<SessionId> {
        let owned = self.sessions().filter(|(_, session)| session.token.as_ref() == Some(name));
        owned.map(|(id, _)| id).collect()
    }

    pub(super) fn delete_token(
        &mut self,
        at: At,
        c: &DeleteToken,
        events: &mut Vec<Event>,
    ) -> ApplyResult<()> {
        let unknown = || Rejection::UnknownToken(c.name.clone());
        let revision = self.access.tokens.get(&c.name).ok_or_else(unknown)?.revision;
        check(c.condition, Some(revision), || Rejection::TokenExists(c.name.clone()))?;
        self.set_token(&c.name, None);
        events.push(Event::TokenDeleted { name: c.name.clone(), reason: Reason::Operator });
        let reason = Reason::Revoked { token: c.name.clone() };
        for session in self.sessions_of_token(&c.name) {
            sometimes!("a session ended with its token");
            self.end_session(at, session, &reason, events);
        }
        Ok(())
    }

    /// Removes a token's expired secrets. The token keeps its grants.
    pub(super) fn end_secrets(&mut self, name: &TokenName) {
        let Some(existing) = self.access.tokens.get(name) else { return };
        let mut token = Token::clone(existing);
        let now_ms = self.clock.cluster_ms;
        let is_valid = |secret: &Secret| secret.expires_at_ms.is_none_or(|ends| ends > now_ms);
        if let Some(last) = existing.secrets.iter().rfind(|secret| !is_valid(secret)) {
            token.expired = Some(last.clone());
        }
        token.secrets.retain(is_valid);
        self.set_token(name, Some(Arc::new(token)));
    }

    /// Raises the cluster version and returns the resulting version. Never lowers it.
    pub(super) fn raise_cluster_version(&mut self, c: &RaiseClusterVersion) -> ClusterVersion {
        self.clock.cluster_version = self.clock.cluster_version.max(c.cluster_version);
        self.clock.cluster_version
    }
}
