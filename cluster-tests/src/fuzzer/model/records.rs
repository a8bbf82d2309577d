//! A state as a list of texts. The model, a node's catalogue, lists and watches can all be brought
//! into this form, and a difference names its record.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde_json::Value;

use super::Model;

pub type Records = BTreeMap<Record, String>;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Record {
    /// The kind of a watch, or `session`, which no watch has.
    pub kind: &'static str,
    /// The name of an app or a lock.
    pub scope: String,
    pub id: String,
}

impl Record {
    pub fn new(kind: &'static str, scope: impl ToString, id: impl ToString) -> Self {
        Self { kind, scope: scope.to_string(), id: id.to_string() }
    }

    /// Reads an object as the API shows it. Returns `None` for kinds that the model does not have.
    /// `name` is that of the app or the lock.
    pub fn of_view(kind: &str, name: &str, id: &str, view: &Value) -> Option<(Self, String)> {
        let kinds = ["app", "instance", "document", "lock", "election"];
        let kind = kinds.into_iter().find(|known| *known == kind)?;
        let number = |field: &str| view[field].as_u64().unwrap_or_default();
        let text = |field: &str| view[field].as_str().unwrap_or_default();
        let (id, text) = match kind {
            "app" => (String::new(), String::new()),
            "instance" => {
                let metadata = view["metadata"].as_object().into_iter().flatten();
                let metadata =
                    metadata.map(|(name, value)| (&**name, value.as_str().unwrap_or_default()));
                (
                    id.into(),
                    instance_text(
                        number("incarnation"),
                        number("revision"),
                        text("state"),
                        metadata,
                    ),
                )
            }
            "document" => {
                (id.into(), document_text(number("revision"), &view["value"].to_string()))
            }
            _ => (
                format!("{} {}", text("session"), text("owner")),
                format!("{:?}", view["fencing_token"].as_u64()),
            ),
        };
        Some((Self { kind, scope: name.into(), id }, text))
    }
}

impl fmt::Display for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}/{}", self.kind, self.scope, self.id)
    }
}

pub fn instance_text<'a>(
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

/// Returns whether a record is that of an instance which should get calls.
pub fn is_serving(records: &Records, record: &Record) -> bool {
    let state = records.get(record).and_then(|text| text.split(',').next());
    record.kind == "instance" && matches!(state, Some("up" | "suspect"))
}

pub fn document_text(revision: u64, value: &str) -> String {
    format!("revision {revision}, {value}")
}

/// Describes the first record in which `actual` differs from the `wanted` ones of `expected`.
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
    Some(format!("{record} is {:?}, and should be {:?}", actual.get(record), expected_of(record)))
}

impl Model {
    pub fn records(&self) -> Records {
        let apps = self.apps.keys().map(|name| (Record::new("app", name, ""), String::new()));
        let instances = self.instances.iter().map(|(key, live)| {
            let metadata = live.metadata.iter().map(|(name, value)| (&**name, &**value));
            let text =
                instance_text(live.incarnation, live.revision, self.state_of(key, live), metadata);
            (Record::new("instance", &key.app, &key.id), text)
        });
        let documents = self.documents.iter().map(|(key, it)| {
            (Record::new("document", &key.app, &key.id), document_text(it.revision, &it.value))
        });
        let requests = self.locks.iter().flat_map(|(lock, queue)| {
            queue.iter().map(|it| {
                let owner = format!("{} {}", it.by.session, it.by.name);
                (Record::new(lock.kind, &lock.name, owner), format!("{:?}", it.token))
            })
        });
        let sessions = self.sessions.iter().map(|(number, it)| {
            let text = format!("{:?}", (it.ttl_ms, it.touched, it.is_suspect, it.payer.as_deref()));
            (Record::new("session", "", number), text)
        });
        apps.chain(instances).chain(documents).chain(requests).chain(sessions).collect()
    }
}
