"""Watches that survive broken connections.

:class:`WatchState` decides, without sockets or clocks, which events to deliver and where to resume.
Its position is the last revision that was delivered completely. Events of the next revision are
buffered until its last one has arrived, then delivered together. So after a broken connection the
watch resumes from its position without losing an event, duplicating one, or delivering part of a
revision.
"""

from __future__ import annotations

import json
import socket
import threading
import time
import uuid
from collections import deque
from dataclasses import dataclass, replace
from typing import Any, Deque, Dict, Iterator, List, Mapping, Optional

import urllib3
from urllib3.exceptions import HTTPError

from .durations import format_duration
from .errors import (
    Compacted,
    Forbidden,
    RosterError,
    TooLarge,
    Unavailable,
    UnexpectedResponse,
    Untrusted,
    forbidden_detail,
)
from .forks import Process
from .transport import (
    SERVED_SECONDS,
    Backoff,
    Call,
    Cancellation,
    Query,
    Transport,
    is_lost,
    node_count,
)

_NDJSON = "application/x-ndjson"

# Longest silence of a node before the watch reconnects. Even without changes, nodes send a progress
# message (`bookmark`) at least every 10 s.
_IDLE_SECONDS_MAX = 20.0

# For a subscriber, which receives a bookmark every second: the idle timeout, and the maximum
# backoff between attempts.
_SUBSCRIBER_IDLE_SECONDS = 2.0
_SUBSCRIBER_PAUSE_SECONDS = 1.0

# If a subscriber has been disconnected from all nodes for this long, drains stop waiting for it.
LEASE_SECONDS = 5.0

# Longest time that a lagging node may take to reach the revision from which a watch resumes.
_WAIT_SECONDS = 5.0

# Maximum size of the buffered events of one revision, and of one line, in bytes on the wire.
BUFFERED_BYTES_MAX = 64 * 1024 * 1024


@dataclass(frozen=True)
class Event:
    """An item of a watch.

    ``event`` is one of:

    - ``put``, ``delete``: an object has changed. If the ``listed`` field is true, the event is part
      of the initial state, and describes an existing object rather than a change
    - ``initial-state-begin``: the initial state follows. Discard any state received earlier
    - ``initial-state-end``: the initial state is complete, and changes follow
    - ``bookmark``: everything up to this revision has been delivered
    - ``ack-request``: this client should acknowledge the revision. A drain, which takes instances
      out of service, is waiting for the acknowledgement
    - ``compacted``: the watch restarts with a new initial state, because some changes have been
      compacted or are too large to buffer
    """

    event: str
    revision: int
    """The revision of the change. For an object of the initial state (``listed`` is true): the
    revision in which the object last changed."""
    kind: str = ""
    app: str = ""
    id: str = ""
    incarnation: Optional[int] = None
    value: Any = None
    """For a ``put``: the object, in the format that a GET request returns."""
    reason: str = ""
    detail: str = ""
    listed: bool = False
    more: bool = False
    """True if another event of the same revision follows."""
    raw: Optional[Mapping[str, Any]] = None
    """The event as the node sent it, including any fields that this client does not know."""
    set: str = ""
    """The shard set, in an event of the kind ``worker`` or ``handover``."""
    shard: str = ""
    """The shard, in an event of the kind ``worker`` or ``handover``."""


def new_subscriber_id() -> str:
    """Returns a unique id for a watch. The host name lets operators locate a stalled subscriber."""
    return f"{socket.gethostname():.100}-{uuid.uuid4().hex[:12]}"


class OutOfOrder(Exception):
    """A message is out of order, so the stream cannot be trusted any more."""


class StreamEnded(Exception):
    """The stream has ended. Either the connection was lost, or the node sent a ``bye`` or
    ``lagging`` message."""


class CompactedByNode(Exception):
    """The node has compacted the changes that the watch needs next. Other nodes may still have
    them."""

    def __init__(self, restart_from: Optional[int], detail: str) -> None:
        super().__init__(detail)
        self.restart_from = restart_from
        self.detail = detail


class RevisionTooLarge(Exception):
    """The changes of one revision are too large to buffer. Trying another node does not help,
    since it would send the same changes."""

    def __init__(self, revision: int) -> None:
        super().__init__(
            f"the changes of revision {revision} exceed the {BUFFERED_BYTES_MAX} bytes that a watch "
            "can buffer"
        )
        self.revision = revision


class ForbiddenByNode(Exception):
    """The token has been revoked, or no longer has the grants for the watch."""


class WatchState:
    """The progress of a watch. ``position`` is the last revision that was delivered completely.
    The watch resumes after it, or starts with the initial state if ``position`` is ``None``."""

    def __init__(self, position: Optional[int]) -> None:
        self.position = position
        self._in_initial_state = False
        self._buffered: List[Event] = []
        self._buffered_bytes = 0

    def broken(self) -> None:
        """Drops buffered events after the stream broke. The next stream sends them again."""
        self._in_initial_state = False
        self._buffered, self._buffered_bytes = [], 0

    def start_over(self) -> None:
        """Discards the resume position, so that the next stream begins with the full current
        state."""
        self.broken()
        self.position = None

    def take(self, line: bytes) -> List[Event]:
        """Processes a line of the stream and returns the events that are ready for delivery.

        Raises :class:`StreamEnded`, :class:`CompactedByNode`, :class:`ForbiddenByNode`,
        :class:`OutOfOrder` and :class:`RevisionTooLarge`."""
        message = _parse_message(line)
        event_type = message["event"]
        if event_type in ("put", "delete"):
            event = _event_of(message)
            if self._in_initial_state:
                return [replace(event, listed=True)]
            return self._change(event, line)
        if event_type == "initial-state-begin":
            self.start_over()
            self._in_initial_state = True
            return [_event_of(message)]
        if event_type == "initial-state-end":
            return self._end_initial_state(_event_of(message))
        if event_type in ("bookmark", "ack-request"):
            return self._bookmark(_event_of(message))
        if event_type in ("bye", "lagging"):
            self._stop(_event_of(message).revision)
            detail = message.get("detail") or "the node ended the stream"
            raise StreamEnded(f"{event_type}: {detail}")
        if event_type == "compacted":
            self.broken()
            restart_from = message.get("restart_from")
            known = restart_from if isinstance(restart_from, int) else None
            raise CompactedByNode(known, str(message.get("detail") or event_type))
        if event_type == "forbidden":
            # Do not advance the position to this message's revision: the node may not have sent all
            # changes up to it.
            self.broken()
            raise ForbiddenByNode(str(message.get("detail") or "the token was revoked or lost its grant"))
        # An unknown type of message, from a newer version of Roster. The protocol lets older
        # clients ignore it.
        return []

    def _change(self, event: Event, line: bytes) -> List[Event]:
        if self.position is None:
            raise OutOfOrder(f"received revision {event.revision} before the initial state")
        if event.revision <= self.position:
            # The event has been delivered already.
            return []
        ready: List[Event] = []
        if self._buffered and self._buffered[-1].revision > event.revision:
            raise OutOfOrder(f"revision {event.revision} after {self._buffered[-1].revision}")
        if self._buffered and self._buffered[-1].revision < event.revision:
            # Nodes send all events of a revision before those of the next one, so the buffered
            # revision is complete.
            ready = self._flush()
        self._buffered_bytes += len(line)
        if self._buffered_bytes > BUFFERED_BYTES_MAX:
            raise RevisionTooLarge(event.revision)
        self._buffered.append(event)
        return ready if event.more else ready + self._flush()

    def _flush(self) -> List[Event]:
        if not self._buffered:
            return []
        last = replace(self._buffered[-1], more=False)
        ready = [*self._buffered[:-1], last]
        self.position = last.revision
        self._buffered, self._buffered_bytes = [], 0
        return ready

    def _end_initial_state(self, event: Event) -> List[Event]:
        if not self._in_initial_state:
            raise OutOfOrder(
                f"received the end of the initial state ({event.revision}) without its start"
            )
        self._in_initial_state = False
        self.position = event.revision
        return [event]

    def _bookmark(self, event: Event) -> List[Event]:
        if self.position is None:
            raise OutOfOrder(f"got bookmark {event.revision} before the initial state ended")
        if event.revision < self.position:
            return []
        if self._buffered and self._buffered[-1].revision > event.revision:
            return []
        ready = self._flush()
        self.position = event.revision
        return [*ready, event]

    def _stop(self, revision: int) -> None:
        """Handles a node's message that it is closing the stream at ``revision``. The watch will
        resume after that revision. However, if the watch has received only part of a revision or of
        the initial state, it keeps its old position, so that no event is lost."""
        if self.position is not None and not self._buffered and not self._in_initial_state:
            self.position = max(self.position, revision)
        self.broken()


def _parse_message(line: bytes) -> Dict[str, Any]:
    try:
        message = json.loads(line)
    except (ValueError, RecursionError) as error:
        raise OutOfOrder(f"invalid JSON: {error}") from error
    if not isinstance(message, dict) or not isinstance(message.get("event"), str):
        raise OutOfOrder(f"not an event: {line[:100]!r}")
    return message


def _event_of(message: Dict[str, Any]) -> Event:
    revision = message.get("revision")
    if not isinstance(revision, int) or isinstance(revision, bool):
        raise OutOfOrder(f"event {message['event']!r} without a revision")
    return Event(
        event=message["event"],
        revision=revision,
        kind=str(message.get("kind") or ""),
        app=str(message.get("app") or ""),
        id=str(message.get("id") or ""),
        incarnation=message.get("incarnation"),
        value=message.get("value"),
        reason=str(message.get("reason") or ""),
        detail=str(message.get("detail") or ""),
        more=message.get("more") is True,
        raw=message,
        set=str(message.get("set") or ""),
        shard=str(message.get("shard") or ""),
    )


class Watch:
    """An iterator that yields an :class:`Event` for every change, once and in order. If the
    connection breaks, the watch resumes on the next node. Only one thread may iterate, but any
    thread may :meth:`close` the watch to end the iteration. After a fork, the child process opens
    its own connection and continues the watch.

    Iterating raises the errors that the watch cannot recover from:

    - a rejection of the request, such as for an unknown kind
    - :class:`Forbidden` if the token has lost its access and ``token_file`` contains no valid
      replacement
    - with ``restart=False``: :class:`Compacted` if no node has the missed changes any more, and
      :class:`TooLarge` for a revision with more than 64 MiB of changes
    - the last failure, if the watch could not start within the client's timeout
    """

    def __init__(
        self, transport: Transport, query: Query, position: Optional[int], restart: bool
    ) -> None:
        self._transport = transport
        self._query = query
        self._restart = restart
        self._position = position
        self._state = WatchState(position)
        self._ready: Deque[Event] = deque()
        self._returns = transport.returns
        self._node = transport.current()
        self._backoff = Backoff(node_count(len(transport.nodes)))
        # True once any node has responded with a stream.
        self._started = False
        self._start_until: Optional[float] = None
        # Number of nodes in a row that could not resume the watch, because they have compacted the
        # changes that it needs next.
        self._compacted_nodes = 0
        # True after a node has reported that the token lost its access, until the next line
        # arrives. A second such report in a row ends the watch.
        self._forbidden = False
        self._response: Optional[urllib3.BaseHTTPResponse] = None
        # The process that may use `_response`.
        self._process = Process()
        self._connected_at = 0.0
        self._is_subscriber = any(name == "subscriber" and value for name, value in query)
        self._usual_idle = _SUBSCRIBER_IDLE_SECONDS if self._is_subscriber else _IDLE_SECONDS_MAX
        # How long the current or next stream may be silent before the watch reconnects.
        self._idle = self._usual_idle
        # When the last line arrived, and whether this stream has sent a bookmark or a complete
        # initial state.
        self._heard_at = 0.0
        self._is_confirmed = False
        self._lines: Iterator[bytes] = iter(())
        self._closed = threading.Event()
        self._cancellation = Cancellation()

    @property
    def position(self) -> Optional[int]:
        """The revision up to which everything has been delivered, or ``None`` until the initial
        state is complete. A new watch with this value as ``from_revision`` continues without gaps
        or duplicates."""
        return self._position

    @property
    def connected_at(self) -> float:
        """When the latest stream began, on the clock of :func:`time.monotonic`."""
        return self._connected_at

    def __iter__(self) -> Watch:
        return self

    def __next__(self) -> Event:
        if not self._process.is_current:
            self._process, self._response, self._lines = Process(), None, iter(())
            self._state.broken()
        while not self._closed.is_set():
            if self._ready:
                return self._deliver(self._ready.popleft())
            try:
                if self._response is None:
                    self._connect()
                else:
                    self._read()
            except (OutOfOrder, StreamEnded, HTTPError, OSError) as why:
                self._reconnect(Unavailable(f"the stream broke: {why}", retryable=True))
            except CompactedByNode as why:
                self._handle_compaction(why)
            except RevisionTooLarge as why:
                self._handle_large_revision(why)
            except ForbiddenByNode as why:
                self._handle_loss_of_access(why)
            except RosterError:
                if not self._closed.is_set():
                    self.close()
                    raise
        self._disconnect()
        raise StopIteration

    def close(self) -> None:
        """Ends the iteration, even if another thread waits for the next event."""
        self._closed.set()
        self._cancellation.cancel()

    def _deliver(self, event: Event) -> Event:
        if event.event in ("initial-state-begin", "compacted"):
            self._position = None
        elif not event.listed and not event.more:
            self._position = event.revision
        return event

    def _connect(self) -> None:
        try:
            response = self._open()
        except Compacted as error:
            raise CompactedByNode(error.restart_from, error.detail) from error
        except RosterError as error:
            self._not_connected(error)
            return
        self._started = True
        self._response = response
        self._connected_at = self._heard_at = time.monotonic()
        self._is_confirmed = False
        self._lines = _lines_of(response)
        if self._closed.is_set():
            self._disconnect()

    def _open(self) -> urllib3.BaseHTTPResponse:
        node = self._node
        call = Call(
            "GET",
            "/v1/watch",
            query=self._current_query(),
            headers={"Accept": _NDJSON},
            wait=_WAIT_SECONDS,
            cancellation=self._cancellation,
        )
        response = node.open(call, self._idle)
        kind = response.headers.get("content-type", "")
        if not kind.startswith(_NDJSON):
            response.close()
            detail = (
                f"{node.name} does not respond like a Roster node: content type {kind!r} of a watch"
            )
            raise UnexpectedResponse(detail, retryable=True)
        return response

    def _current_query(self) -> Query:
        position = self._state.position
        if position is None:
            return self._query
        wait = format_duration(_WAIT_SECONDS)
        return [*self._query, ("from", position), ("wait", wait)]

    def _read(self) -> None:
        line = next(self._lines, None)
        if line is None:
            raise StreamEnded("the connection ended")
        if self._is_subscriber and time.monotonic() > self._heard_at + max(self._idle, LEASE_SECONDS):
            raise StreamEnded("the stream was not read in time, so its buffered data is stale")
        self._heard_at = time.monotonic()
        if line:
            self._transport.record_response(self._node)
            events = self._state.take(line)
            self._ready.extend(events)
            self._backoff.reset()
            self._compacted_nodes = 0
            self._forbidden = False
            if events and events[-1].event in ("bookmark", "initial-state-end"):
                self._is_confirmed = True
                if self._idle > self._usual_idle:
                    # Reconnect to restore the usual timeout, which cannot be lowered on an open
                    # connection.
                    self._idle = self._usual_idle
                    self._disconnect()
            if events and events[-1].event == "bookmark":
                self._follow_return()

    def _follow_return(self) -> None:
        """Moves the watch to the preferred node if the client has returned to an earlier endpoint."""
        returns = self._transport.returns
        preferred = self._transport.current()
        if returns != self._returns and preferred is not self._node:
            self._node = preferred
            self._disconnect()
        self._returns = returns

    def _reconnect(self, error: RosterError) -> None:
        self._state.broken()
        self._disconnect()
        if not self._is_confirmed and time.monotonic() >= self._connected_at + self._idle:
            # Raise the timeout: a busy node may need longer to send an initial state or a large
            # revision.
            self._idle = min(self._idle * 2, _IDLE_SECONDS_MAX)
        if time.monotonic() > self._connected_at + SERVED_SECONDS:
            # The connection worked for a while, so do not count this as a repeated failure: proxies
            # routinely close idle connections.
            self._backoff.reset()
        self._try_next_node(error)

    def _not_connected(self, error: RosterError) -> None:
        other = self._transport.overrule(self._node, error, self._idle, self._cancellation)
        if other is not None:
            self._node = other
            self._closed.wait(min(self._backoff.next(), _SUBSCRIBER_PAUSE_SECONDS))
            return
        now = time.monotonic()
        if self._start_until is None:
            self._start_until = now + self._transport.timeout
        may_start = now < self._start_until and not isinstance(error, Untrusted)
        may_go_on = self._started or self._backoff.in_first_round or may_start
        if not may_go_on or not error.retryable:
            raise error
        self._try_next_node(error)

    def _try_next_node(self, error: RosterError) -> None:
        self._node = self._transport.leave(self._node)
        pause = self._backoff.next(error.retry_after)
        # A subscriber must reconnect within its lease, so it cannot retry a single address several
        # times.
        is_urgent = self._is_subscriber and len(self._transport.nodes) == 1
        if is_lost(error) and (is_urgent or not self._backoff.in_first_round):
            self._node = self._transport.add_learned(self._node)
        self._closed.wait(min(pause, _SUBSCRIBER_PAUSE_SECONDS) if self._is_subscriber else pause)

    def _handle_compaction(self, why: CompactedByNode) -> None:
        """Handles a node's report that it has compacted the changes that the watch needs, by trying
        the next node. If all nodes have compacted them, restarts from the initial state, or raises
        :class:`Compacted` if restarts are disabled."""
        self._state.broken()
        self._disconnect()
        self._compacted_nodes += 1
        if self._compacted_nodes < node_count(len(self._transport.nodes)):
            self._node = self._transport.leave(self._node)
            return
        self._compacted_nodes = 0
        restart_from = why.restart_from
        if not self._restart:
            self.close()
            detail = f"every node has compacted the next changes ({why.detail}); list again"
            raise Compacted(detail, code="compacted", status=410, restart_from=restart_from)
        self._state.start_over()
        self._ready.append(Event("compacted", restart_from or 0, detail=why.detail))

    def _handle_large_revision(self, why: RevisionTooLarge) -> None:
        """Restarts the watch from the initial state, or raises :class:`TooLarge` if restarts are
        disabled."""
        self._disconnect()
        if not self._restart:
            self.close()
            advice = "watch fewer apps or kinds, or list again and watch from a later revision"
            raise TooLarge(f"{why}; {advice}")
        self._state.start_over()
        self._ready.append(Event("compacted", why.revision, detail=str(why)))

    def _handle_loss_of_access(self, why: ForbiddenByNode) -> None:
        """Reloads the token file, so that the watch resumes on the same node with the current
        token. Ends the watch if the node rejects that token as well, and no other node overrules
        it."""
        self._disconnect()
        if self._forbidden:
            self.close()
            endpoint = self._node.name
            detail = forbidden_detail(endpoint, f"the watch has ended, because {why}")
            raise Forbidden(detail, code="forbidden", status=403)
        self._forbidden = True
        self._transport.token.is_rejected = True
        self._transport.token.read_again()

    def _disconnect(self) -> None:
        response, self._response, self._lines = self._response, None, iter(())
        if response is not None:
            response.close()


def _lines_of(response: urllib3.BaseHTTPResponse) -> Iterator[bytes]:
    """Yields the lines of a stream, without line breaks."""
    parts: List[bytes] = []
    size = 0
    for chunk in response.stream(64 * 1024):
        *ended, rest = chunk.split(b"\n")
        for end in ended:
            yield b"".join([*parts, end]).strip()
            parts, size = [], 0
        size += len(rest)
        if size > BUFFERED_BYTES_MAX:
            raise OutOfOrder(f"a line of more than {BUFFERED_BYTES_MAX} bytes")
        parts.append(rest)
