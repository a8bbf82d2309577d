use roster_registry::access::{Grants, Secret, Token};
use roster_registry::catalog::Revocation;
use roster_types::names::TokenName;

use crate::scalar::Moment;
use crate::token::{NameList, RevocationView, SecretView, TokenView, UsageView, WhoamiView};

impl TokenView {
    pub fn new(name: &TokenName, token: &Token, usage: Vec<UsageView>) -> Self {
        let secret = |secret: &Secret| SecretView {
            created_at: Moment(secret.created_at_ms),
            expires_at: secret.expires_wall_ms.map(Moment),
        };
        Self {
            name: name.as_str().into(),
            grants: grant_strings(&token.grants),
            quotas: token.quotas.clone(),
            usage,
            note: token.note.as_str().into(),
            secrets: token.secrets.iter().map(secret).collect(),
            revision: token.revision,
        }
    }
}

impl From<Revocation> for RevocationView {
    fn from(revocation: Revocation) -> Self {
        Self {
            removed_instances: NameList::new(revocation.removed_instances.iter()),
            kept_instances: NameList::new(revocation.kept_instances.iter()),
            locks: NameList::new(revocation.locks.iter()),
            held_keys: revocation.keys,
            hosts: NameList::new(revocation.hosts.iter()),
        }
    }
}

fn grant_strings(grants: &Grants) -> Vec<String> {
    grants.0.iter().map(ToString::to_string).collect()
}

impl WhoamiView {
    pub fn new(name: Option<TokenName>, grants: &Grants, usage: Vec<UsageView>) -> Self {
        Self {
            name: name.map(|name| name.to_string()),
            grants: grant_strings(grants),
            usage,
            expires_at: None,
        }
    }
}
