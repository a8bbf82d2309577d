//! Applies the commands that change access tokens, and the command that raises the cluster version.

use std::collections::BTreeSet;
use std::sync::Arc;

use roster_probes::sometimes;
use smol_str::format_smolstr;

use super::apps::check;
use super::{ApplyResult, At, Catalog, Session};
use crate::access::{Grants, KeyAccess, Level, Secret, Token};
use crate::command::{ClusterVersion, DeleteToken, Put, PutToken, RaiseClusterVersion, Rejection};
use crate::events::{Event, Reason};
use crate::kv::KeyRange;
use crate::names::{HostName, InstanceKey, KeyName, LockKey, SessionId, TokenName};

/// What a token loses when it is revoked, or when its grants are replaced.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Revocation {
    /// The instances that are removed.
    pub removed_instances: Vec<InstanceKey>,
    /// The persistent instances that stay, although the token may no longer change them.
    pub kept_instances: Vec<InstanceKey>,
    /// The locks and elections that the token's sessions no longer hold or wait for.
    pub locks: BTreeSet<LockKey>,
    /// The number of keys that the token's sessions no longer hold.
    pub keys: usize,
    /// The hosts that pass to the next token that uses their names.
    pub hosts: BTreeSet<HostName>,
}

impl Catalog {
    /// Creates an access token, or replaces the grants (permissions), quotas and note of an
    /// existing one.
    ///
    /// If the command contains a secret, the secret is added to the token. A secret that the token
    /// already has is not added again, so retrying the command is harmless.
    ///
    /// Instances and lock requests that were created with the token are removed if the new grants
    /// do not permit them. Persistent instances stay.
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
        let limits = self.limits();
        if existing.is_none() && self.access.tokens.len() >= limits.tokens {
            return Err(Rejection::TooManyTokens { limit: limits.tokens as u64 });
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
                let limit = limits.secrets_per_token;
                if overlap_ms > 0 && token.secrets.len() >= limit && self.has_fleet_limits() {
                    return Err(Rejection::TooManySecrets { token: name, limit: limit as u64 });
                }
                let cluster_ms = self.clock.cluster_ms;
                let wall_ms = self.clock.wall_ms;
                let secret = Secret {
                    digest,
                    created_at_ms: wall_ms,
                    expires_at_ms: expires_in_ms.map(|ms| cluster_ms.saturating_add(ms)),
                    expires_wall_ms: expires_in_ms.map(|ms| wall_ms.saturating_add(ms)),
                };
                if token.rotate(secret, (cluster_ms, wall_ms), overlap_ms, limit) {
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

    /// Removes a token's instances, lock requests and held keys if its new permissions (`grants`) no longer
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
            if self.outlasts_token(session) {
                continue;
            }
            for key in self.forbidden_instances(session, grants) {
                self.end_instance(at, &key, &reason, events);
            }
            self.end_lock_requests(at, session, |lock| is_forbidden(lock, grants), &reason, events);
            self.end_held_keys(at, session, |key| is_key_forbidden(key, grants), &reason, events);
        }
    }

    fn forbidden_instances(&self, session: SessionId, grants: &Grants) -> Vec<InstanceKey> {
        let instances = self.instances_of_session(session).filter(|key| {
            let aliases = self.instance(key).map(|live| live.profile.aliases());
            grants.require_for_instance(&key.app, aliases.unwrap_or_default()).is_err()
        });
        instances.collect()
    }

    /// Returns whether a session stays when its token loses its grants. That of a persistent
    /// instance does, because no process would register the instance again.
    fn outlasts_token(&self, session: SessionId) -> bool {
        let is_of_persistent_instance = |it: &Session| it.is_persistent() && it.is_private();
        self.has_safeguards() && self.session(session).is_some_and(is_of_persistent_instance)
    }

    /// Returns what a token would lose if its grants were replaced with `grants`. Scans all
    /// sessions.
    pub fn revocation_of_grants(&self, name: &TokenName, grants: &Grants) -> Revocation {
        let mut revocation = Revocation::default();
        for session in self.sessions_of_token(name) {
            let instances = self.forbidden_instances(session, grants);
            if self.outlasts_token(session) {
                revocation.kept_instances.extend(instances);
            } else {
                revocation.removed_instances.extend(instances);
            }
            let locks = self.lock_requests_of(session).map(|(lock, _)| lock);
            revocation.locks.extend(locks.filter(|lock| is_forbidden(lock, grants)).cloned());
            let keys = self.keys_held_by(session);
            revocation.keys += keys.filter(|key| is_key_forbidden(key, grants)).count();
        }
        revocation
    }

    /// Returns what `c` would remove. Scans all sessions.
    pub fn revocation_of_token(&self, c: &DeleteToken) -> Revocation {
        let mut revocation = self.revocation_of_grants(&c.name, &Grants::default());
        if c.delete_persistent {
            revocation.removed_instances.append(&mut revocation.kept_instances);
        }
        let remembered = self.host_records.all().map(|record| &record.name);
        let hosts = self.hosts_after(None).chain(remembered);
        let is_kept = |(id, session): (SessionId, &Session)| {
            session.token.as_ref() == Some(&c.name) && self.outlasts_token(id)
        };
        let is_released = |host: &&HostName| {
            self.host_owner(host) == Some(&c.name)
                && (c.delete_persistent || !self.users_of_host(host).any(is_kept))
        };
        revocation.hosts = hosts.filter(is_released).cloned().collect();
        revocation
    }

    fn sessions_of_token(&self, name: &TokenName) -> Vec<SessionId> {
        let owned = self.sessions().filter(|(_, session)| session.token.as_ref() == Some(name));
        owned.map(|(id, _)| id).collect()
    }

    /// Checks that `c` has something to remove: the token, or the persistent instances that an
    /// earlier revocation has left.
    pub fn check_revocable(&self, c: &DeleteToken) -> Result<(), Rejection> {
        let revision = self.access.tokens.get(&c.name).map(|token| token.revision);
        let has_leftovers = || c.delete_persistent && !self.sessions_of_token(&c.name).is_empty();
        if revision.is_none() && !has_leftovers() {
            return Err(Rejection::UnknownToken(c.name.clone()));
        }
        check(c.condition, revision, || Rejection::TokenExists(c.name.clone()))
    }

    pub(super) fn delete_token(
        &mut self,
        at: At,
        c: &DeleteToken,
        events: &mut Vec<Event>,
    ) -> ApplyResult<()> {
        self.check_revocable(c)?;
        if self.access.tokens.contains_key(&c.name) {
            self.set_token(&c.name, None);
            events.push(Event::TokenDeleted { name: c.name.clone(), reason: Reason::Operator });
        }
        let reason = Reason::Revoked { token: c.name.clone() };
        for session in self.sessions_of_token(&c.name) {
            if self.outlasts_token(session) && !c.delete_persistent {
                continue;
            }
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

fn is_forbidden(lock: &LockKey, grants: &Grants) -> bool {
    grants.require(Level::Join, lock.name.as_str()).is_err()
}

fn is_key_forbidden(key: &KeyName, grants: &Grants) -> bool {
    grants.require_for_keys(KeyAccess::Write, &KeyRange::Key(key.clone())).is_err()
}
