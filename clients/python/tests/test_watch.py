"""Watches deliver each change once and in order, even if connections break."""

from __future__ import annotations

import json
import threading
from typing import Any, Dict, List, Optional, Tuple

import pytest

from roster_client import Client, Compacted, Event, InvalidRequest, TooLarge, Unavailable
from roster_client.watch import CompactedByNode, OutOfOrder, StreamEnded, WatchState

from .scripted_server import Request, ScriptedServer, Stream, closed_endpoint, problem, unexpected

Line = Dict[str, Any]


def put(revision: int, id: str, more: bool = False) -> Line:
    event: Line = {"event": "put", "kind": "instance", "revision": revision, "app": "pay", "id": id}
    return {**event, "more": True} if more else event


def mark(event: str, revision: int, **more: Any) -> Line:
    return {"event": event, "revision": revision, **more}


def seen(events: List[Event]) -> List[Tuple[str, int, str]]:
    return [(event.event, event.revision, event.id) for event in events]


def changes(events: List[Event]) -> List[Tuple[int, str]]:
    return [(e.revision, e.id) for e in events if e.event in ("put", "delete") and not e.listed]


def take(client: Client, count: int, **request: Any) -> List[Event]:
    watch = client.watch(**request)
    events = [next(watch) for _ in range(count)]
    watch.close()
    return events


def open_stream(node: ScriptedServer, *lines: Line) -> Stream:
    return Stream([*lines, node.wait_until_closed])


INITIAL_STATE = [mark("initial-state-begin", 4), put(2, "a"), mark("initial-state-end", 4)]


def test_a_broken_stream_resumes_on_the_next_node_without_loss_or_repetition() -> None:
    with ScriptedServer(unexpected) as first, ScriptedServer(unexpected) as second:
        first.script = lambda _: Stream(
            [*INITIAL_STATE, put(5, "b"), put(6, "c", True)], breaks=True
        )
        second.script = lambda _: open_stream(
            second, put(6, "c", True), put(6, "d"), mark("bookmark", 8)
        )
        client = Client(f"{first.endpoint},{second.endpoint}", shuffle_endpoints=False)
        events = take(client, 7, apps=["pay"], kinds=["instance", "shard"])
    assert seen(events) == [
        ("initial-state-begin", 4, ""),
        ("put", 2, "a"),
        ("initial-state-end", 4, ""),
        ("put", 5, "b"),
        ("put", 6, "c"),
        ("put", 6, "d"),
        ("bookmark", 8, ""),
    ]
    assert [(event.listed, event.more) for event in events[1:6]] == [
        (True, False),
        (False, False),
        (False, False),
        (False, True),
        (False, False),
    ]
    [first_request], [resumed] = first.requests, second.requests
    assert first_request.headers["accept"] == "application/x-ndjson"
    assert (first_request.query["app"], first_request.one("kind")) == (["pay"], "instance,shard")
    assert (first_request.one("from"), resumed.one("from")) == (None, "5")


def test_bye_and_lagging_set_the_revision_to_resume_from() -> None:
    for event_type in ("bye", "lagging"):
        with ScriptedServer(unexpected) as first, ScriptedServer(unexpected) as second:
            first.script = lambda _: Stream([put(5, "b"), mark(event_type, 9)])
            second.script = lambda _: open_stream(second, put(10, "c"))
            client = Client([first.endpoint, second.endpoint], shuffle_endpoints=False)
            events = take(client, 2, from_revision=4)
        assert changes(events) == [(5, "b"), (10, "c")]
        assert second.requests[0].one("from") == "9"


def test_changes_compacted_by_one_node_are_read_from_another() -> None:
    gone = problem(410, "compacted", restart_from=7)
    with ScriptedServer(lambda _: gone) as first, ScriptedServer(unexpected) as second:
        second.script = lambda _: open_stream(second, put(5, "b"))
        client = Client([first.endpoint, second.endpoint], shuffle_endpoints=False)
        events = take(client, 1, from_revision=4)
    assert changes(events) == [(5, "b")]


def test_changes_compacted_by_every_node_end_or_restart_the_watch() -> None:
    with ScriptedServer(unexpected) as node:

        def script(request: Request) -> Any:
            if request.one("from") is None:
                return open_stream(node, *INITIAL_STATE)
            return Stream([mark("compacted", 4, restart_from=7)])

        node.script = script
        client = Client([node.endpoint, node.endpoint])
        with pytest.raises(Compacted) as raised:
            take(client, 1, from_revision=3, restart=False)
        assert raised.value.restart_from == 7
        events = take(client, 4, from_revision=3)
    assert seen(events)[:2] == [("compacted", 7, ""), ("initial-state-begin", 4, "")]


def test_a_revision_too_large_to_buffer_ends_or_restarts_the_watch(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("roster_client.watch.BUFFERED_BYTES_MAX", 1_000)
    with ScriptedServer(unexpected) as node:

        def script(request: Request) -> Any:
            if request.one("from") is None:
                return open_stream(node, *INITIAL_STATE)
            return open_stream(node, *[put(4, "a", more=True)] * 20)

        node.script = script
        with pytest.raises(TooLarge, match="revision 4"):
            take(Client(node.endpoint), 1, from_revision=3, restart=False)
        events = take(Client(node.endpoint), 4, from_revision=3)
    assert seen(events)[:2] == [("compacted", 4, ""), ("initial-state-begin", 4, "")]


def test_an_invalid_request_ends_the_watch_immediately() -> None:
    with ScriptedServer(lambda _: problem(400, "invalid-kind")) as node:
        watch = Client(node.endpoint).watch(kinds=["nonsense"])
        with pytest.raises(InvalidRequest, match="invalid-kind"):
            next(watch)
        assert list(watch) == []
    assert len(node.requests) == 1


def test_a_watch_that_cannot_start_fails_and_a_started_one_continues() -> None:
    with pytest.raises(Unavailable):
        next(Client(closed_endpoint(), timeout=0.3).watch())
    with ScriptedServer(unexpected) as node:
        attempts: List[int] = []

        def script(request: Request) -> Any:
            attempts.append(1)
            if len(attempts) == 1:
                return Stream([put(5, "b")], breaks=True)
            if len(attempts) < 4:
                return problem(503, "no-leader")
            return open_stream(node, put(6, "c"))

        node.script = script
        events = take(Client(node.endpoint, timeout=0.01), 2, from_revision=4)
    assert changes(events) == [(5, "b"), (6, "c")]


def test_the_position_is_the_last_revision_that_was_delivered_completely() -> None:
    with ScriptedServer(unexpected) as node:
        node.script = lambda _: open_stream(node, *INITIAL_STATE, put(5, "b", True), put(5, "c"))
        watch = Client(node.endpoint).watch()
        positions: List[Optional[int]] = []
        for _ in range(5):
            next(watch)
            positions.append(watch.position)
        watch.close()
    assert positions == [None, None, 4, 4, 5]


def test_closing_ends_the_iteration_in_another_thread() -> None:
    with ScriptedServer(unexpected) as node:
        node.script = lambda _: open_stream(node, put(5, "b"))
        watch = Client(node.endpoint).watch(from_revision=4)
        first, events = threading.Event(), []

        def read() -> None:
            for event in watch:
                events.append(event)
                first.set()

        reader = threading.Thread(target=read)
        reader.start()
        assert first.wait(20)
        watch.close()
        reader.join(20)
        assert not reader.is_alive()
    assert changes(events) == [(5, "b")]


LINES: List[Line] = [
    put(5, "a"),
    put(6, "a", True),
    put(6, "b", True),
    put(6, "c"),
    mark("bookmark", 8),
    put(9, "a", True),
    put(9, "b"),
    {"event": "future-event", "revision": 10},
    put(11, "a"),
]


def lines_after(position: int) -> List[Line]:
    return [line for line in LINES if line["revision"] > position]


@pytest.mark.parametrize("end", ["break", "bye"])
def test_no_event_is_lost_duplicated_or_separated_wherever_the_stream_ends(end: str) -> None:
    whole = [(line["revision"], line["id"]) for line in LINES if line["event"] == "put"]
    for cut in range(len(LINES) + 1):
        state = WatchState(4)
        events: List[Event] = []
        for line in LINES[:cut]:
            events += state.take(json.dumps(line).encode())
        if end == "bye":
            complete = [4] + [line["revision"] for line in LINES[:cut] if not line.get("more")]
            with pytest.raises(StreamEnded):
                state.take(json.dumps(mark("bye", complete[-1])).encode())
        state.broken()
        assert not events or not events[-1].more, "an incomplete revision"
        assert state.position is not None
        for line in lines_after(state.position):
            events += state.take(json.dumps(line).encode())
        assert changes(events) == whole, f"cut after {cut} lines"


def test_events_before_the_position_are_ignored() -> None:
    state = WatchState(5)
    for old in (put(4, "a"), put(5, "b"), mark("bookmark", 3)):
        assert state.take(json.dumps(old).encode()) == []
    assert state.position == 5


def test_a_stream_that_is_out_of_order_is_rejected() -> None:
    wrong: List[Tuple[Optional[int], List[Any]]] = [
        (None, [put(5, "a")]),
        (None, [mark("bookmark", 5)]),
        (4, [put(6, "a", True), put(5, "b")]),
        (4, [mark("initial-state-end", 5)]),
        (4, [{"event": "put"}]),
        (4, [[]]),
    ]
    for position, lines in wrong:
        state = WatchState(position)
        with pytest.raises(OutOfOrder):
            for line in lines:
                state.take(json.dumps(line).encode())
    with pytest.raises(OutOfOrder, match="invalid JSON"):
        WatchState(4).take(b"<html>")


def test_a_stream_that_ends_within_a_revision_does_not_advance_the_position() -> None:
    state = WatchState(5)
    state.take(json.dumps(put(6, "a", True)).encode())
    with pytest.raises(StreamEnded):
        state.take(json.dumps(mark("bye", 6)).encode())
    assert state.position == 5
    state.take(json.dumps(mark("initial-state-begin", 9)).encode())
    with pytest.raises(StreamEnded):
        state.take(json.dumps(mark("lagging", 9)).encode())
    assert state.position is None


def test_an_interrupted_initial_state_starts_over() -> None:
    state = WatchState(None)
    for line in INITIAL_STATE[:2]:
        state.take(json.dumps(line).encode())
    state.broken()
    assert state.position is None
    with pytest.raises(CompactedByNode):
        state.take(json.dumps(mark("compacted", 9, restart_from=9)).encode())
