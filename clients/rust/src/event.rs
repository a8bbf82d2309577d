//! Events of watches and of the history.

use roster_registry::names::{Incarnation, Revision};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::value::RawValue;

/// The kind of change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// The object was created or changed. The event has the object's value. If an operator made the
    /// change, the event also has a reason.
    Put,
    /// The object was deleted. The event has the reason.
    Delete,
}

/// A change of one object. Strings are as the node sent them; escape them before printing to a
/// terminal.
#[derive(Clone, Debug)]
pub struct Event {
    /// The kind of change.
    pub action: Action,
    /// The kind of object:
    ///
    /// - `app`, `instance`, `shard` or `document`
    /// - `ring`: the ring of an app
    /// - `worker`: the assignment of a shard to a worker
    /// - `lock`: a lock request
    /// - `election`: a candidacy
    ///
    /// A newer node may send kinds that this client does not know.
    pub kind: String,
    /// The revision of the change. In the initial state: the revision in which the object last
    /// changed.
    pub revision: Revision,
    /// The leader's wall-clock time of the change, RFC 3339 with milliseconds. `None` in the
    /// initial state.
    pub time: Option<String>,
    /// The app of the object; empty for locks and elections.
    pub app: String,
    /// The id of the object. For an app, a ring, a lock or an election, this is the name. The id of
    /// a shard begins with its app's name. For a `worker` event, this is the worker's id.
    ///
    /// The id is not always unique: the assignments of one worker differ only in `set` and `shard`,
    /// and the requests for one lock or election only in `value`.
    pub id: String,
    /// The incarnation of the instance: the revision at which its registration began.
    pub incarnation: Option<Incarnation>,
    /// For a `worker` event: the shard set of the assignment. For a deleted shard: the first shard
    /// set that contained it; `also_held` has the others.
    pub set: Option<String>,
    /// For a `worker` event: the shard that is or was assigned to the worker.
    pub shard: Option<String>,
    /// For a `worker` event: the fencing token of the shard's assignment to the worker.
    pub fencing_token: Option<Revision>,
    /// For a deleted shard: the worker that held it in `set`, if any.
    pub holder: Option<String>,
    /// For a deleted shard: the other shard sets that contained it.
    pub also_held: Vec<FormerHolder>,
    /// The reason for the change.
    ///
    /// - Any deletion may have `deregistered`, `expired`, `replaced` or `operator`.
    /// - The deletion of a `worker` assignment may also have `released`, or `worker-left` if the
    ///   worker's registration ended.
    /// - The deletion of a lock request or candidacy may also have `released`, even if it was only
    ///   waiting in the queue.
    /// - `unmatched` means that the object still exists but no longer matches this watch's filter.
    /// - A put has `operator` if an operator's override, such as draining, changed an instance's
    ///   state.
    pub reason: Option<String>,
    /// An explanation, for people. A put has a detail only if it has a `reason`; the detail then
    /// names the new state and the previous one.
    pub detail: Option<String>,
    /// The name of the token with which the change was requested, if the cluster requires tokens.
    pub by: Option<String>,
    /// For a put: the object as JSON, as in a read. For the deletion of a lock request or
    /// candidacy: its last value.
    pub value: Option<Box<RawValue>>,
    /// True if another event of the same revision follows.
    pub more: bool,
    /// The event as the node sent it, one line of JSON.
    pub line: Box<str>,
}

/// A shard set that contained a shard until its deletion, with the shard's last holder in that set.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct FormerHolder {
    /// The name of the shard set.
    pub set: String,
    /// The worker that held the shard in this set, if any.
    pub holder: Option<String>,
}

impl Event {
    /// Deserializes the value; `None` if there is none or it does not match `T`.
    pub fn value_as<T: DeserializeOwned>(&self) -> Option<T> {
        serde_json::from_str(self.value.as_ref()?.get()).ok()
    }

    /// Parses an event of the history.
    pub fn parse(json: &str) -> Result<Self, String> {
        // `Event::line` must be a single line. In JSON, line breaks are only whitespace.
        let line = json.replace(['\n', '\r'], " ");
        match Message::parse(line)? {
            Message::Change(event) => Ok(*event),
            _ => Err("unexpected event in the history".into()),
        }
    }
}

/// One line of a watch stream.
#[derive(Clone, Debug)]
pub(super) enum Message {
    InitialStateBegin {
        revision: Revision,
        line: Box<str>,
    },
    InitialStateEnd {
        revision: Revision,
        line: Box<str>,
    },
    Change(Box<Event>),
    Bookmark {
        revision: Revision,
        line: Box<str>,
    },
    Lagging {
        revision: Revision,
        detail: String,
    },
    Bye {
        revision: Revision,
        detail: String,
    },
    Compacted {
        restart_from: Revision,
        detail: String,
        line: Box<str>,
    },
    /// The token was revoked or lost the grant for this watch.
    Forbidden {
        detail: String,
    },
    /// A kind of message that is newer than this client. The protocol allows ignoring it.
    Unknown,
}

#[derive(Deserialize)]
struct Wire {
    event: String,
    #[serde(default)]
    kind: String,
    revision: Option<Revision>,
    time: Option<String>,
    #[serde(default)]
    app: String,
    #[serde(default)]
    id: String,
    incarnation: Option<Incarnation>,
    set: Option<String>,
    shard: Option<String>,
    fencing_token: Option<Revision>,
    holder: Option<String>,
    #[serde(default)]
    also_held: Vec<FormerHolder>,
    reason: Option<String>,
    detail: Option<String>,
    by: Option<String>,
    value: Option<Box<RawValue>>,
    #[serde(default)]
    more: bool,
    restart_from: Option<Revision>,
}

impl Message {
    /// Parses a line. The error says what is wrong with it.
    pub fn parse(line: String) -> Result<Self, String> {
        let wire: Wire = serde_json::from_str(&line).map_err(|e| format!("invalid event: {e}"))?;
        let line = line.into_boxed_str();
        let at = wire.revision.ok_or_else(|| format!("event {:?} without a revision", wire.event));
        let detail = wire.detail.clone().unwrap_or_default();
        Ok(match wire.event.as_str() {
            "put" => Self::Change(wire.into_event(Action::Put, at?, line).into()),
            "delete" => Self::Change(wire.into_event(Action::Delete, at?, line).into()),
            "initial-state-begin" => Self::InitialStateBegin { revision: at?, line },
            "initial-state-end" => Self::InitialStateEnd { revision: at?, line },
            "bookmark" => Self::Bookmark { revision: at?, line },
            "lagging" => Self::Lagging { revision: at?, detail },
            "bye" => Self::Bye { revision: at?, detail },
            "compacted" => {
                let from = wire.restart_from.ok_or("event \"compacted\" without restart_from")?;
                Self::Compacted { restart_from: from, detail, line }
            }
            "forbidden" => Self::Forbidden { detail },
            _ => Self::Unknown,
        })
    }
}

impl Wire {
    fn into_event(self, action: Action, revision: Revision, line: Box<str>) -> Event {
        let fencing_token = self.fencing_token.or_else(|| self.granted());
        Event {
            action,
            kind: self.kind,
            revision,
            time: self.time,
            app: self.app,
            id: self.id,
            incarnation: self.incarnation,
            set: self.set,
            shard: self.shard,
            fencing_token,
            holder: self.holder,
            also_held: self.also_held,
            reason: self.reason,
            detail: self.detail,
            by: self.by,
            value: self.value,
            more: self.more,
            line,
        }
    }

    /// Returns the fencing token of a shard's assignment to a worker. It is in the value of a `put`
    /// event of the kind `worker`.
    fn granted(&self) -> Option<Revision> {
        #[derive(Deserialize)]
        struct Held {
            fencing_token: Revision,
        }
        let value = self.value.as_ref().filter(|_| self.kind == "worker")?;
        serde_json::from_str::<Held>(value.get()).ok().map(|held| held.fencing_token)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_event_keeps_the_line_as_received() {
        let line = r#"{"event":"put","kind":"instance","revision":813,"time":"t","app":"pay","id":"a","incarnation":813,"value":{"port" : 1},"more":true,"new":1}"#;
        let Ok(Message::Change(event)) = Message::parse(line.into()) else { panic!("a change") };
        assert_eq!((event.revision, event.incarnation), (Revision(813), Some(Incarnation(813))));
        assert_eq!(event.value_as::<serde_json::Value>().expect("a value")["port"], 1);
        assert!(event.more);
        assert_eq!(&*event.line, line);
    }

    #[test]
    fn an_event_names_the_present_or_former_holder_of_a_shard() {
        let event = |line: &str| match Message::parse(line.into()) {
            Ok(Message::Change(event)) => event,
            other => panic!("{other:?} is no change"),
        };
        let held = event(
            r#"{"event":"put","kind":"worker","revision":8,"app":"fetchers","id":"f1","set":"main","shard":"pay/s2","value":{"set":"main","worker":"f1","shard":"pay/s2","fencing_token":7,"revoking":false}}"#,
        );
        let lost = event(
            r#"{"event":"delete","kind":"worker","revision":9,"app":"fetchers","id":"f1","set":"main","shard":"pay/s2","fencing_token":7,"reason":"released"}"#,
        );
        for event in [held, lost] {
            let actual = (event.set.as_deref(), event.shard.as_deref(), event.fencing_token);
            assert_eq!(actual, (Some("main"), Some("pay/s2"), Some(Revision(7))));
        }
        let gone = event(
            r#"{"event":"delete","kind":"shard","revision":9,"app":"pay","id":"pay/s2","set":"main","holder":"f1","also_held":[{"set":"other","holder":null}],"reason":"expired"}"#,
        );
        assert_eq!((gone.set.as_deref(), gone.holder.as_deref()), (Some("main"), Some("f1")));
        assert_eq!(gone.also_held, [FormerHolder { set: "other".into(), holder: None }]);
    }

    #[test]
    fn a_deleted_lock_request_has_no_app_but_its_last_value() {
        let line = r#"{"event":"delete","kind":"lock","revision":9,"id":"db/a","value":{"session":"7","owner":"w","mode":"shared","fencing_token":8},"reason":"released"}"#;
        let Ok(Message::Change(event)) = Message::parse(line.into()) else { panic!("a change") };
        let actual = (event.kind.as_str(), event.id.as_str(), event.app.as_str());
        assert_eq!(actual, ("lock", "db/a", ""));
        assert_eq!(event.value_as::<serde_json::Value>().expect("a value")["fencing_token"], 8);
    }

    #[test]
    fn a_missing_field_is_named_and_an_unknown_event_ignored() {
        let parse_error = |line: &str| Message::parse(line.into()).expect_err(line);
        assert!(parse_error(r#"{"event":"put"}"#).contains("without a revision"));
        assert!(parse_error(r#"{"event":"compacted"}"#).contains("without restart_from"));
        assert!(parse_error("<html>").contains("expected value"));
        assert!(matches!(Message::parse(r#"{"event":"new"}"#.into()), Ok(Message::Unknown)));
    }
}
