//! Name watches, whose set of app names can change while they are open; see
//! [`wire::name_watch`](roster_wire::name_watch).
//!
//! Unlike a [`Watch`](crate::Watch), a name watch does not reconnect by itself, because only its
//! owner knows the current names.

use std::fmt::Display;
use std::time::Duration;

use roster_types::names::{AppName, Revision};
use roster_wire::error::Outcome;
use roster_wire::event::{EventView, MarkKind, MarkView, WatchLine};
use roster_wire::name_watch::{NameChangeBody, NameWatchBody, NamesView};
use roster_wire::query::SubscriberParams;
use roster_wire::subscriber::SILENCE_MAX;
use tokio::time::Instant;

use crate::line_stream::LineStream;
use crate::timeouts::Timeouts;
use crate::{Call, Client, Error, path};

/// An item that [`NameWatch::next`] returns.
#[derive(Clone, Debug)]
pub enum NameItem {
    /// The node's response to the request that opened the watch, or to a change of its names. All
    /// changes up to `revision` have been delivered before.
    InitialState {
        /// The revision of the initial state.
        revision: Revision,
        /// The revision at which the cluster was created or restored.
        began_after: Revision,
        /// Says which request this responds to, and which names the events cover.
        names: Box<NamesView>,
        /// The apps and their instances.
        events: Vec<EventView>,
    },
    /// All events of one revision.
    Changes(Revision, Vec<EventView>),
    /// Everything up to this revision has been delivered.
    Bookmark(Revision),
    /// Like a bookmark, but a drain is waiting for the caller to call [`Client::acknowledge`].
    AckRequested(Revision),
}

/// One connection of a name watch. Dropping it closes the connection.
#[derive(Debug)]
pub struct NameWatch {
    client: Client,
    /// The index of the node that serves the watch.
    at: usize,
    /// See [`Client::should_move_watch`].
    returns: usize,
    lines: LineStream,
    /// How long the node may be silent, unless all nodes are overloaded.
    silence_max: Duration,
}

impl Client {
    /// Opens a name watch for the subscriber `subscriber`, which belongs to `subscriber_app`. Tries
    /// each node once.
    ///
    /// The watch fails if its node is silent for 2 s. Until the first initial state is complete,
    /// `load_timeout` applies instead. Both are extended while all nodes are overloaded.
    ///
    /// # Errors
    /// See [`Client::send`].
    pub async fn watch_names(
        &self,
        subscriber: &str,
        subscriber_app: Option<AppName>,
        body: &NameWatchBody,
        load_timeout: Duration,
    ) -> Result<NameWatch, Error> {
        let timeouts =
            Timeouts { failover: SILENCE_MAX, attempt: 2 * SILENCE_MAX, total: Duration::ZERO };
        let call = Call::post(watch_path(subscriber)?).within(timeouts);
        let call = call.params(&SubscriberParams { subscriber_app })?.json(body)?;
        let (at, response) = self.subscribe(call).await?;
        let mut lines = LineStream::of(response, load_timeout);
        lines.read_at = Some(Instant::now());
        let returns = self.endpoints.returns();
        Ok(NameWatch { client: self.clone(), at, returns, lines, silence_max: load_timeout })
    }

    /// Changes the names of the subscriber's open watch. The result arrives on the watch.
    ///
    /// # Errors
    /// Fails with `unknown-watch` if no node has the watch any more. See [`Client::send`] for other
    /// errors.
    pub async fn change_names(&self, subscriber: &str, body: &NameChangeBody) -> Result<(), Error> {
        self.send(Call::patch(watch_path(subscriber)?).json(body)?).await.map(drop)
    }
}

fn watch_path(subscriber: &str) -> Result<String, Error> {
    path(&["v1", "subscribers", subscriber, "watch"])
}

impl NameWatch {
    /// Waits for the next item. Not cancel safe.
    ///
    /// # Errors
    /// Fails when the stream ends or becomes silent, or should move to another node. Open a new
    /// watch then.
    pub async fn next(&mut self) -> Result<NameItem, Error> {
        let mut events = Vec::new();
        let mut is_initial_state = false;
        loop {
            self.lines.idle_timeout = self.client.allowing_for_load(self.silence_max);
            let line = self.lines.next().await.map_err(|why| self.fail_over(&why))?;
            let mark = match WatchLine::parse(&line).map_err(|why| self.fail_over(&why))? {
                Some(WatchLine::Mark(mark)) => mark,
                Some(WatchLine::Event(event)) => {
                    let is_last = !event.more && !is_initial_state;
                    let revision = event.revision;
                    events.push(*event);
                    if is_last {
                        return Ok(NameItem::Changes(revision, events));
                    }
                    continue;
                }
                None => continue,
            };
            let MarkView { event, revision, began_after, names, detail, .. } = mark;
            let reason =
                || format!("{}: {}", event.as_str(), detail.as_deref().unwrap_or("no detail"));
            match (event, revision, began_after.zip(names)) {
                (MarkKind::InitialStateBegin, ..) => is_initial_state = true,
                (MarkKind::InitialStateEnd, Some(revision), Some((began_after, names))) => {
                    self.silence_max = SILENCE_MAX;
                    return Ok(NameItem::InitialState { revision, began_after, names, events });
                }
                (MarkKind::Bookmark, ..)
                    if self.client.should_move_watch(self.at, self.returns) =>
                {
                    return Err(self.ended(&"the client has returned to the node that it prefers"));
                }
                (MarkKind::Bookmark, Some(at), _) => return Ok(NameItem::Bookmark(at)),
                (MarkKind::AckRequest, Some(at), _) => return Ok(NameItem::AckRequested(at)),
                // An initial state for all names follows.
                (MarkKind::Compacted, ..) => {}
                // The node is not at fault, so the next watch may use it again.
                (MarkKind::Lagging, ..) => return Err(self.ended(&reason())),
                (MarkKind::Forbidden, ..) => {
                    self.client.authorization.set_rejected(true);
                    return Err(self.ended(&reason()));
                }
                _ => return Err(self.fail_over(&reason())),
            }
        }
    }

    fn ended(&self, why: &dyn Display) -> Error {
        Error::NoResponse {
            endpoint: self.client.endpoints.get(self.at).to_string(),
            detail: why.to_string(),
            is_closed: false,
            outcome: Outcome::Nothing,
        }
    }

    /// Makes the client prefer another node, and returns the error for the caller.
    fn fail_over(&self, why: &dyn Display) -> Error {
        let error = self.ended(why);
        self.client.failed(self.at, &error, true);
        self.client.endpoints.fail_over_from(self.at);
        error
    }
}
