//! Represents a registry state as a map from record keys to strings. The model, a node's catalogue,
//! list responses and watch events can all be converted to this form. This makes it possible to
//! report exactly which record differs.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde_json::Value;

use super::Model;

pub type Records = BTreeMap<Record, String>;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Record {
    /// The object's kind, such as `instance` or `session`. The names are the same as in watch
    /// events, except that there are no watch events for sessions.
    pub kind: &'static str,
    /// The name of an app or a lock.
    pub scope: String,
    pub id: String,
}

impl Record {
    pub fn new(kind: &'static str, scope: impl ToString, id: impl ToString) -> Self {
        Self { kind, scope: scope.to_string(), id: id.to_string() }
    }

    /// Converts an object from its API representation to a record. `name` is the name of the app or
    /// lock. Returns `None` for object kinds that the model does not track.
    pub fn of_view(kind: &str, name: &str, id: &str, view: &Value) -> Option<(Self, String)> {
        let kinds = ["app", "instance", "document", "lock", "election"];
        let kind = kinds.into_iter().find(|known| *known == kind)?;
        let number = |field: &str| view[field].as_u64().unwrap_or_default();
        let string = |field: &str| view[field].as_str().unwrap_or_default();
        let (id, formatted) = match kind {
            "app" => (String::new(), String::new()),
            "instance" => {
                let metadata = view["metadata"].as_object().into_iter().flatten();
                let metadata =
                    metadata.map(|(name, value)| (&**name, value.as_str().unwrap_or_default()));
                (
                    id.into(),
                    format_instance(
                        number("incarnation"),
                        number("revision"),
                        string("state"),
                        metadata,
                    ),
                )
            }
            "document" => {
                (id.into(), format_document(number("revision"), &view["value"].to_string()))
            }
            _ => (
                format!("{} {}", string("session"), string("owner")),
                format!("{:?}", view["fencing_token"].as_u64()),
            ),
        };
        Some((Self { kind, scope: name.into(), id }, formatted))
    }
}

impl fmt::Display for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}/{}", self.kind, self.scope, self.id)
    }
}

pub fn format_instance<'a>(
    incarnation: u64,
    revision: u64,
    state: &str,
    metadata: impl Iterator<Item = (&'a str, &'a str)>,
) -> String {
    format!(
        "{state}, incarnation {incarnation}, revision {revision}, {:?}",
        BTreeMap::from_iter(metadata)
    )
}

/// Returns whether a record is an instance that should receive traffic.
pub fn is_serving(records: &Records, record: &Record) -> bool {
    let state = records.get(record).and_then(|value| value.split(',').next());
    record.kind == "instance" && matches!(state, Some("up" | "suspect"))
}

pub fn format_document(revision: u64, value: &str) -> String {
    format!("revision {revision}, {value}")
}

/// `holder` is a session and its fencing token.
pub fn format_key(created: u64, revision: u64, holder: Option<(u64, u64)>, value: &str) -> String {
    format!("created {created}, revision {revision}, held by {holder:?}, {value}")
}

/// Compares the actual records with the expected ones, and describes the first difference. Expected
/// records that do not match the `wanted` filter are ignored.
pub fn difference(
    expected: &Records,
    wanted: impl Fn(&Record) -> bool,
    actual: &Records,
) -> Option<String> {
    let expected_of = |record| expected.get(record).filter(|_| wanted(record));
    if expected.iter().filter(|(record, _)| wanted(record)).eq(actual) {
        return None;
    }
    let all = BTreeSet::from_iter(expected.keys().chain(actual.keys()));
    let record = all.into_iter().find(|record| expected_of(record) != actual.get(record))?;
    Some(format!("{record} is {:?}, but should be {:?}", actual.get(record), expected_of(record)))
}

impl Model {
    pub fn records(&self) -> Records {
        let apps = self.apps.keys().map(|name| (Record::new("app", name, ""), String::new()));
        let instances = self.instances.iter().map(|(key, live)| {
            let metadata = live.metadata.iter().map(|(name, value)| (&**name, &**value));
            let value = format_instance(
                live.incarnation,
                live.revision,
                self.state_of(key, live),
                metadata,
            );
            (Record::new("instance", &key.app, &key.id), value)
        });
        let documents = self.documents.iter().map(|(key, it)| {
            (Record::new("document", &key.app, &key.id), format_document(it.revision, &it.value))
        });
        let requests = self.locks.iter().flat_map(|(lock, queue)| {
            queue.iter().map(|it| {
                let owner = format!("{} {}", it.by.session, it.by.name);
                (Record::new(lock.kind, &lock.name, owner), format!("{:?}", it.token))
            })
        });
        let sessions = self.sessions.iter().map(|(number, it)| {
            let value =
                format!("{:?}", (it.ttl_ms, it.touched, it.is_suspect, it.payer.as_deref()));
            (Record::new("session", "", number), value)
        });
        let hosts = self.sessions.values().filter_map(|it| it.host.as_ref()).map(|host| {
            let value = format!("{:?}", (self.owner_of(&host.name), self.address_of(&host.name)));
            (Record::new("host", "", &host.name), value)
        });
        let keys = self.keys.iter().map(|(key, it)| {
            (Record::new("key", "", key), format_key(it.created, it.revision, it.holder, &it.value))
        });
        apps.chain(instances)
            .chain(keys)
            .chain(documents)
            .chain(requests)
            .chain(sessions)
            .chain(hosts)
            .collect()
    }
}
