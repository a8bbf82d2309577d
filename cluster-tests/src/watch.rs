//! Plain HTTP clients for the watch API, and checks on the events that these clients receive.
//!
//! [`Stream`] reads the lines of one watch. [`Listener`] checks that the lines are in order and
//! complete (invariant S10 in ARCHITECTURE.md). [`WatchHistory`] checks that all watch events, list
//! responses and write responses in a test are consistent with a single history.

mod history;
mod listener;

use std::io::BufRead;
use std::net::SocketAddr;
use std::time::Duration;

use reqwest::{Method, Response};
use roster_world::Socket;
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpSocket;
use tokio::time::timeout;

use crate::client::{CallError, NodeClient, Problem};

pub use history::{Checked, WatchHistory, Write};
pub use listener::{EventRun, Interest, Listener, Snapshot};

/// Timeout for a node to start a stream.
const BEGINS_WITHIN: Duration = Duration::from_secs(10);

/// Request timeout of a stream, longer than any test.
const STREAM_TIMEOUT: Duration = Duration::from_secs(600);

/// Size of a deliberately small receive buffer, in bytes. If the client stops reading, data soon
/// backs up on the node.
const SMALL_BUFFER: u32 = 4 * 1024;

/// One line of a watch.
#[derive(Clone, Debug, PartialEq)]
pub enum Line {
    InitialStateBegin(u64),
    InitialStateEnd(u64),
    /// An event that reports either a change or, while the initial state is being sent, an existing
    /// object.
    Event(Event),
    Bookmark(u64),
    Lagging(u64),
    Compacted {
        restart_from: u64,
    },
    Bye(u64),
    /// The watch's token was revoked.
    Forbidden,
}

/// A `put` or `delete` event. `object` holds the event's JSON, with the `more` field removed.
#[derive(Clone, Debug, PartialEq)]
pub struct Event {
    pub revision: u64,
    /// Whether another event of the same revision follows.
    pub more: bool,
    pub object: Value,
}

impl Event {
    pub fn str_field(&self, name: &str) -> &str {
        self.object[name].as_str().unwrap_or_default()
    }
}

impl Line {
    pub fn parse(text: &str) -> Self {
        let mut object: Value =
            serde_json::from_str(text).unwrap_or_else(|e| panic!("{e} in the line {text}"));
        let number = |name: &str| {
            object[name].as_u64().unwrap_or_else(|| panic!("there is no {name} in {text}"))
        };
        match object["event"].as_str() {
            Some("initial-state-begin") => Self::InitialStateBegin(number("revision")),
            Some("initial-state-end") => Self::InitialStateEnd(number("revision")),
            Some("bookmark") => Self::Bookmark(number("revision")),
            Some("lagging") => Self::Lagging(number("revision")),
            Some("bye") => Self::Bye(number("revision")),
            Some("forbidden") => Self::Forbidden,
            Some("compacted") => Self::Compacted { restart_from: number("restart_from") },
            Some("put" | "delete") => {
                let revision = number("revision");
                let more = object.as_object_mut().and_then(|fields| fields.remove("more"));
                let more = more == Some(Value::Bool(true));
                Self::Event(Event { revision, more, object })
            }
            _ => panic!("unknown watch line: {text}"),
        }
    }
}

/// Reason why a stream ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum End {
    /// The connection broke, for example because the node died.
    Broke(String),
    /// The node completed the response.
    Closed,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Form {
    Lines,
    /// Server-Sent Events. Their names and ids are checked against the events' data.
    Sse,
}

/// An open watch at one node. Dropping it closes the connection.
pub struct Stream {
    source: Source,
    form: Form,
    buffer: Vec<u8>,
    /// True while the initial state is being received. Server-Sent Events have no ids during this
    /// phase.
    in_snapshot: bool,
}

enum Source {
    Http(Response),
    Raw(Box<dyn Socket>),
}

impl Stream {
    /// Opens a watch with a query such as `app=pay&from=812`. Returns an error if the node rejects
    /// the request.
    pub async fn open(at: &NodeClient<'_>, query: &str, form: Form) -> Result<Self, CallError> {
        Self::open_after(at, query, form, None).await
    }

    /// Opens a watch with a `Last-Event-ID`, which an `EventSource` sends when it reconnects.
    pub async fn open_after(
        at: &NodeClient<'_>,
        query: &str,
        form: Form,
        last_event_id: Option<u64>,
    ) -> Result<Self, CallError> {
        let accept = match form {
            Form::Lines => "application/x-ndjson",
            Form::Sse => "text/event-stream",
        };
        let mut request = at.request(Method::GET, &format!("/v1/watch?{query}"));
        request = request.header("accept", accept).timeout(STREAM_TIMEOUT);
        if let Some(id) = last_event_id {
            request = request.header("last-event-id", id);
        }
        match timeout(BEGINS_WITHIN, at.begin(request)).await {
            Ok(response) => Ok(Self::of(Source::Http(response?), form)),
            Err(late) => Err(CallError::NotApplied(Problem::without_response("no-response", late))),
        }
    }

    /// Opens a watch with a tiny receive buffer, so that unread lines soon fill the node's buffers.
    pub async fn open_small(address: SocketAddr, query: &str) -> Self {
        let mut connection = connect_small(address).await.expect("the node accepts connections");
        // HTTP/1.0 has no chunked encoding: the lines arrive as they are until the connection
        // closes.
        let request = format!(
            "GET /v1/watch?{query} HTTP/1.0\r\nhost: {address}\r\naccept: application/x-ndjson\r\n\r\n"
        );
        connection.write_all(request.as_bytes()).await.expect("sent");
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            head.push(connection.read_u8().await.expect("a head"));
        }
        assert!(head.starts_with(b"HTTP/1.0 200"), "{}", String::from_utf8_lossy(&head));
        Self::of(Source::Raw(connection), Form::Lines)
    }

    fn of(source: Source, form: Form) -> Self {
        Self { source, form, buffer: Vec::new(), in_snapshot: false }
    }

    /// Waits for the next line and returns it.
    pub async fn next(&mut self) -> Result<Line, End> {
        let line = match self.form {
            Form::Lines => Line::parse(&self.text().await?),
            Form::Sse => self.event().await?,
        };
        match line {
            Line::InitialStateBegin(_) => self.in_snapshot = true,
            Line::InitialStateEnd(_) => self.in_snapshot = false,
            Line::Event(_)
            | Line::Bookmark(_)
            | Line::Lagging(_)
            | Line::Compacted { .. }
            | Line::Bye(_)
            | Line::Forbidden => {}
        }
        Ok(line)
    }

    /// Returns the next line, or `None` if none arrives within `limit`.
    pub async fn next_within(&mut self, limit: Duration) -> Option<Result<Line, End>> {
        // Cancelling is safe: a partly read line stays in the buffer.
        timeout(limit, self.next()).await.ok()
    }

    /// Reads one Server-Sent Event and checks its name and id against its data.
    async fn event(&mut self) -> Result<Line, End> {
        let mut name = None;
        let mut id = None;
        let mut data = None;
        let mut reset = false;
        while data.is_none() {
            // Take the whole event from the buffer in one step, so that a cancelled call loses no
            // part of it.
            let block = self.until(b"\n\n").await?;
            for line in block.lines() {
                if line == "id:" {
                    reset = true;
                    continue;
                }
                match line.split_once(": ") {
                    Some(("event", value)) => name = Some(value.to_owned()),
                    Some(("id", value)) => id = Some(value.parse().expect("an id is a revision")),
                    Some(("data", value)) => data = Some(value.to_owned()),
                    Some(_) | None => panic!("not a line of an event: {line:?}"),
                }
            }
        }
        let data = data.unwrap_or_default();
        let line = Line::parse(&data);
        let object: Value = serde_json::from_str(&data).expect("it was parsed");
        assert_eq!(name.as_deref(), object["event"].as_str(), "the event's name: {data}");
        assert_eq!(id, self.resume_from(&line), "S10: the id of {data}");
        let starts_over = matches!(line, Line::InitialStateBegin(_) | Line::Compacted { .. });
        assert_eq!(reset, starts_over, "S10: an initial state has to reset the id: {data}");
        Ok(line)
    }

    /// Returns the revision from which a watch can resume after this line.
    fn resume_from(&self, line: &Line) -> Option<u64> {
        match line {
            Line::Event(event) if !event.more && !self.in_snapshot => Some(event.revision),
            Line::InitialStateEnd(at) | Line::Bookmark(at) | Line::Lagging(at) | Line::Bye(at) => {
                Some(*at)
            }
            Line::Event(_)
            | Line::InitialStateBegin(_)
            | Line::Compacted { .. }
            | Line::Forbidden => None,
        }
    }

    /// Returns the next line unparsed.
    pub async fn text(&mut self) -> Result<String, End> {
        assert_eq!(self.form, Form::Lines, "Server-Sent Events have several lines");
        self.until(b"\n").await
    }

    /// Reads up to the next delimiter `end`. Consumes the delimiter and returns the string before
    /// it.
    async fn until(&mut self, end: &[u8]) -> Result<String, End> {
        let mut scanned = 0;
        loop {
            let found = position(&self.buffer[scanned..], end);
            if let Some(at) = found {
                let bytes = self.buffer[..scanned + at].to_vec();
                self.buffer.drain(..scanned + at + end.len());
                return Ok(String::from_utf8(bytes).expect("valid UTF-8"));
            }
            scanned = (self.buffer.len() + 1).saturating_sub(end.len());
            let more = self.source.read().await?;
            self.buffer.extend_from_slice(&more);
        }
    }
}

async fn connect_small(address: SocketAddr) -> std::io::Result<Box<dyn Socket>> {
    if simulator::is_running() {
        // All simulated connections have small buffers.
        return roster_world::connect(&[address], BEGINS_WITHIN).await;
    }
    let socket = TcpSocket::new_v4()?;
    socket.set_recv_buffer_size(SMALL_BUFFER)?;
    Ok(Box::new(socket.connect(address).await?))
}

/// Returns the position of the delimiter `end` in `bytes`. A single-byte delimiter is found with a
/// search that is fast even in debug builds, because some tests read hundreds of thousands of
/// lines.
fn position(bytes: &[u8], end: &[u8]) -> Option<usize> {
    let [end] = end else { return bytes.windows(end.len()).position(|part| part == end) };
    let upto = (&mut &*bytes).skip_until(*end).expect("bytes in memory can be read");
    upto.checked_sub(1).filter(|at| bytes[*at] == *end)
}

impl Source {
    async fn read(&mut self) -> Result<Vec<u8>, End> {
        match self {
            Self::Http(response) => match response.chunk().await {
                Ok(Some(bytes)) => Ok(bytes.to_vec()),
                Ok(None) => Err(End::Closed),
                Err(e) => Err(End::Broke(format!("{e:?}"))),
            },
            Self::Raw(connection) => {
                let mut bytes = vec![0; 16 * 1024];
                match connection.read(&mut bytes).await {
                    Ok(0) => Err(End::Closed),
                    Ok(count) => {
                        bytes.truncate(count);
                        Ok(bytes)
                    }
                    Err(e) => Err(End::Broke(e.to_string())),
                }
            }
        }
    }
}
