//! Events that a watch or the event history delivers.

use std::ops::Deref;

use roster_types::names::Revision;
use roster_wire::event::{AssignmentView, EventView, MarkKind, MarkView, WatchLine};

/// The reason why a line could not be parsed as an event.
#[derive(Debug, thiserror::Error)]
pub(super) enum InvalidEvent {
    #[error("invalid event: {0}")]
    Json(#[from] serde_json::Error),
    #[error("event {0:?} without {1}")]
    MissingField(&'static str, &'static str),
    #[error("unexpected event in the history")]
    NoChange,
}

/// A change to one object. It dereferences to an [`EventView`]. The strings in the view are exactly
/// as the node sent them, so escape them before printing to a terminal.
///
/// The field `kind` is one of the following, although newer nodes may send other kinds:
///
/// - `app`, `instance`, `shard` or `document`
/// - `ring`: the ring of an app
/// - `worker`: the assignment of a shard to a worker. These events always include `fencing_token`.
/// - `handover`: like `worker`, for a shard that another worker still holds
/// - `lock`: a lock request
/// - `election`: a candidacy
///
/// The field `id` is the name of the app, ring, lock or election. A shard's id begins with its
/// app's name. In a `worker` event, `id` is the worker's id.
///
/// The id is not always unique. One worker's assignments share an id and differ in `set` and
/// `shard`. Requests for the same lock or election share an id and differ in `value`.
///
/// The field `reason` says why the change happened:
///
/// - For any deletion, the reason can be `deregistered`, `expired`, `replaced`, `operator` or
///   `revoked`.
/// - For a deleted shard assignment, the reason can also be `released`. It is `worker-left` if the
///   worker's registration ended.
/// - For a deleted lock request or candidacy, the reason can also be `released`, even if the
///   request or candidate was only waiting in the queue.
/// - `unmatched` means that the object still exists but no longer matches this watch's filter.
/// - For a put, the reason is `operator` if an operator overrode an instance's state, for example
///   by draining the instance. It is `health` if the instance's health changed.
#[derive(Clone, Debug)]
pub struct Event {
    /// The parsed event.
    pub view: EventView,
    /// The event as the node sent it, one line of JSON.
    pub line: Box<str>,
}

impl Deref for Event {
    type Target = EventView;

    fn deref(&self) -> &EventView {
        &self.view
    }
}

impl Event {
    fn new(mut view: EventView, line: Box<str>) -> Self {
        // A `put` event has the fencing token of an assignment only in its value.
        if matches!(view.kind.as_str(), "worker" | "handover")
            && let Some(assignment) = view.value_as::<AssignmentView>()
        {
            view.fencing_token = Some(assignment.fencing_token);
        }
        Self { view, line }
    }

    /// Parses one event from the event history.
    pub(super) fn parse(json: &str) -> Result<Self, InvalidEvent> {
        // `Event::line` must be a single line. In JSON, line breaks are only whitespace.
        let line = json.replace(['\n', '\r'], " ");
        match Message::parse(line)? {
            Message::Change(event) => Ok(*event),
            _ => Err(InvalidEvent::NoChange),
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
        began_after: Revision,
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
    /// A drain is waiting for the subscriber to acknowledge this revision.
    AckRequest {
        revision: Revision,
    },
    /// The token was revoked or lost the grant for this watch.
    Forbidden {
        detail: String,
    },
    /// A message of an unknown kind, from a newer version of Roster. The protocol allows clients to
    /// ignore it.
    Unknown,
}

impl Message {
    /// Parses one line of a watch stream.
    pub fn parse(line: String) -> Result<Self, InvalidEvent> {
        match WatchLine::parse(&line)? {
            Some(WatchLine::Event(view)) => Ok(Self::Change(Event::new(*view, line.into()).into())),
            Some(WatchLine::Mark(mark)) => Self::of_mark(mark, line.into()),
            None => Ok(Self::Unknown),
        }
    }

    /// Converts a marker (a line of the stream that is not a change, such as a bookmark) to a
    /// message. Fails if a field that this kind of marker requires is missing.
    fn of_mark(mark: MarkView, line: Box<str>) -> Result<Self, InvalidEvent> {
        let kind = mark.event.as_str();
        let at = mark.revision.ok_or(InvalidEvent::MissingField(kind, "a revision"));
        let detail = mark.detail.unwrap_or_default();
        Ok(match mark.event {
            MarkKind::InitialStateBegin => Self::InitialStateBegin { revision: at?, line },
            MarkKind::InitialStateEnd => {
                let began_after =
                    mark.began_after.ok_or(InvalidEvent::MissingField(kind, "began_after"))?;
                Self::InitialStateEnd { revision: at?, began_after, line }
            }
            MarkKind::Bookmark => Self::Bookmark { revision: at?, line },
            MarkKind::AckRequest => Self::AckRequest { revision: at? },
            MarkKind::Lagging => Self::Lagging { revision: at?, detail },
            MarkKind::Bye => Self::Bye { revision: at?, detail },
            MarkKind::Compacted => {
                let from =
                    mark.restart_from.ok_or(InvalidEvent::MissingField(kind, "restart_from"))?;
                Self::Compacted { restart_from: from, detail, line }
            }
            MarkKind::Forbidden => Self::Forbidden { detail },
        })
    }
}

#[cfg(test)]
mod tests {
    use roster_types::names::Incarnation;
    use roster_wire::event::HeldView;

    use super::*;

    #[test]
    fn an_event_keeps_the_line_as_received() {
        let line = r#"{"event":"put","kind":"instance","revision":813,"time":"2026-11-21T20:36:17.351Z","app":"pay","id":"a","incarnation":813,"value":{"port" : 1},"more":true,"new":1}"#;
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
        assert_eq!(gone.also_held, [HeldView { set: "other".into(), holder: None }]);
    }

    #[test]
    fn a_deleted_lock_request_has_no_app_but_its_last_value() {
        let line = r#"{"event":"delete","kind":"lock","revision":9,"id":"db/a","value":{"session":"7","owner":"w","mode":"shared","fencing_token":8},"reason":"released"}"#;
        let Ok(Message::Change(event)) = Message::parse(line.into()) else { panic!("a change") };
        let actual = (event.kind.as_str(), event.id.as_str(), event.app.as_deref());
        assert_eq!(actual, ("lock", "db/a", None));
        assert_eq!(event.value_as::<serde_json::Value>().expect("a value")["fencing_token"], 8);
    }

    #[test]
    fn a_missing_field_is_named_and_an_unknown_event_ignored() {
        let parse_error = |line: &str| Message::parse(line.into()).expect_err(line).to_string();
        let put = r#"{"event":"put","kind":"app","id":"pay"}"#;
        assert!(parse_error(put).contains("missing field `revision`"));
        assert!(parse_error(r#"{"event":"bookmark"}"#).contains("without a revision"));
        assert!(parse_error(r#"{"event":"compacted"}"#).contains("without restart_from"));
        assert!(parse_error("<html>").contains("expected value"));
        assert!(matches!(Message::parse(r#"{"event":"new"}"#.into()), Ok(Message::Unknown)));
    }
}
