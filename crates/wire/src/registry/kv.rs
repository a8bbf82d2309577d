use roster_registry::kv::Entry;
use roster_types::names::KeyName;

use crate::kv::KeyValueView;
use crate::scalar::{Base64, Moment, Text};

impl KeyValueView {
    pub fn new(key: &KeyName, entry: &Entry) -> Self {
        Self { value: Some(Base64(entry.value.0.to_vec())), ..Self::without_value(key, entry) }
    }

    pub fn without_value(key: &KeyName, entry: &Entry) -> Self {
        Self {
            key: key.to_string(),
            value: None,
            size: entry.value.0.len(),
            flags: Text(entry.flags),
            session: entry.session().map(Text),
            fencing_token: entry.holder.map(|holder| holder.fencing_token),
            by: entry.token.as_ref().map(ToString::to_string),
            changed_at: Moment(entry.changed_at_ms),
            created: entry.created,
            revision: entry.revision,
        }
    }
}
