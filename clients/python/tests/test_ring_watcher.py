"""Watching a ring with long polls."""

from __future__ import annotations

import logging
import threading
from typing import Any, Dict, List, Optional

import pytest

from roster_client import Client, RingError, RingWatcher, RingView

from .scripted_server import Drop, Reply, Request, ScriptedServer, problem, wait_until


def description(epoch: int, *workers: str) -> Dict[str, Any]:
    return {
        "v": 1,
        "kind": "jump-probe-1",
        "group": "fetchers",
        "epoch": epoch,
        "seed": 0,
        "replicas": 1,
        "workers": [[worker, 1] for worker in workers],
        "slots": list(range(len(workers))),
        "omitted_workers": [],
    }


class Ring:
    """A scripted ring. Long polls wait until a test changes it."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._response: Any = Reply(description(5, "a"))
        self._version = 0
        self._polled = -1

    def set(self, response: Any) -> None:
        with self._changed:
            self._response = response
            self._version += 1
            self._changed.notify_all()

    def wait_for_poll(self) -> None:
        """Waits until the client has seen the current ring and is blocked in its next long poll."""
        with self._changed:
            assert self._changed.wait_for(lambda: self._polled == self._version, 20)

    def __call__(self, request: Request) -> Any:
        index = request.one("index")
        with self._changed:
            if index is not None and self._is_known(int(index)):
                self._polled = present = self._version
                self._changed.notify_all()
                self._changed.wait_for(lambda: self._version != present, 20)
            return self._response

    def _is_known(self, index: int) -> bool:
        response = self._response
        return isinstance(response, Reply) and bool(response.body.get("epoch", index + 1) <= index)


def watch_ring(node: ScriptedServer, **more: Any) -> RingWatcher:
    return RingWatcher(Client(node.endpoint, timeout=0.2), "fetchers", **more)


def test_a_new_ring_replaces_the_view_and_polls_name_the_known_epoch() -> None:
    ring: Ring = Ring()
    views: List[Optional[RingView]] = []
    with ScriptedServer(ring) as node:
        watcher = watch_ring(node, on_change=views.append)
        view = watcher.wait_for(timeout=20)
        assert view is not None and (view.epoch, view.owner("k")) == (5, "a")
        wait_until(lambda: views, "the callback")
        ring.wait_for_poll()
        ring.set(Reply(description(9, "a", "b")))
        later = watcher.wait_for(9, timeout=20)
        assert later is watcher.view and later is not None and len(later.workers) == 2
        assert view.epoch == 5, "an earlier view does not change"
        wait_until(lambda: len(views) == 2)
        ring.wait_for_poll()
        watcher.stop()
    queries = [(request.one("index"), request.one("wait")) for request in node.requests]
    assert queries[:3] == [(None, None), ("5", "10s"), ("9", "10s")]
    assert [view.epoch for view in views if view] == [5, 9]


def test_an_older_ring_is_ignored() -> None:
    ring: Ring = Ring()
    views: List[Optional[RingView]] = []
    with ScriptedServer(ring) as node:
        watcher = watch_ring(node, on_change=views.append)
        wait_until(lambda: views, "the callback")
        ring.wait_for_poll()
        ring.set(Reply(description(4, "b")))
        wait_until(lambda: len(node.requests) >= 3, "the next poll")
        assert watcher.view is not None and watcher.view.epoch == 5
        assert len(views) == 1
        assert node.requests[2].one("index") == "5"
        watcher.stop()


def test_the_view_stays_after_a_malformed_ring_and_after_errors() -> None:
    ring = Ring()
    with ScriptedServer(ring) as node:
        watcher = watch_ring(node)
        malformed = Reply({**description(99, "a"), "slots": [0, 0]})
        responses: List[Any] = [malformed, problem(503, "no-leader"), Drop()]
        for epoch, wrong in enumerate(responses, start=5):
            ring.wait_for_poll()
            ring.set(wrong)
            wait_until(lambda: watcher.error is not None, "an error")
            assert isinstance(watcher.error, RingError) == (wrong is malformed)
            assert watcher.view is not None and watcher.view.epoch == epoch
            ring.set(Reply(description(epoch + 1, "a")))
            wait_until(lambda: watcher.error is None, "a successful poll")
        watcher.stop()


def test_a_deleted_ring_clears_the_view_and_an_older_one_does_not_return() -> None:
    ring: Ring = Ring()
    views: List[Optional[RingView]] = []
    with ScriptedServer(ring) as node:
        watcher = watch_ring(node, on_change=views.append)
        wait_until(lambda: views, "the callback")
        ring.wait_for_poll()
        ring.set(problem(404, "no-ring"))
        wait_until(lambda: len(views) == 2 and views[1] is None, "the end of the ring")
        assert watcher.view is None
        seen = len(node.requests)
        ring.set(Reply(description(4, "b")))
        wait_until(lambda: len(node.requests) >= seen + 2, "two more polls")
        assert watcher.view is None
        ring.set(Reply(description(12, "b")))
        assert watcher.wait_for(12, timeout=20) is not None
        watcher.stop()


def test_an_exception_in_a_callback_is_logged_and_does_not_affect_others(
    caplog: pytest.LogCaptureFixture,
) -> None:
    ring: Ring = Ring()
    views: List[Optional[RingView]] = []

    def fails(view: Optional[RingView]) -> None:
        raise SystemExit("a bug in the callback")

    with ScriptedServer(ring) as node, caplog.at_level(logging.ERROR):
        watcher = watch_ring(node, on_change=fails)
        watcher.on_change(views.append)
        ring.wait_for_poll()
        ring.set(Reply(description(9, "a")))
        wait_until(lambda: bool(views and views[-1]), "the other callback")
        wait_until(lambda: "a bug in the callback" in caplog.text, "the log")
        watcher.stop()


def test_a_callback_that_hangs_holds_up_nothing_else_and_skips_to_the_newest_ring() -> None:
    ring, goes_on = Ring(), threading.Event()
    slow: List[Optional[RingView]] = []
    quick: List[Optional[RingView]] = []

    def hangs(view: Optional[RingView]) -> None:
        slow.append(view)
        goes_on.wait()

    with ScriptedServer(ring) as node:
        watcher = watch_ring(node, on_change=hangs)
        wait_until(lambda: slow, "the callback")
        watcher.on_change(quick.append)
        for count, epoch in enumerate((6, 7), start=1):
            ring.set(Reply(description(epoch, "a")))
            wait_until(lambda: len(quick) == count, "the other callback")
        goes_on.set()
        wait_until(lambda: slow[-1] is watcher.view, "the newest ring")
        watcher.stop()
    assert [view.epoch for view in slow if view] == [5, 7]


def test_no_callback_runs_after_the_stop() -> None:
    ring: Ring = Ring()
    views: List[Optional[RingView]] = []
    with ScriptedServer(ring) as node:
        watcher = watch_ring(node, on_change=views.append)
        wait_until(lambda: views, "the callback")
        ring.wait_for_poll()
        watcher.stop()
        ring.set(Reply(description(9, "a")))
        watcher._thread.join(20)
        assert not watcher._thread.is_alive()
        assert len(views) == 1
        assert watcher.wait_for(99, timeout=20) is None, "waiting ends with the stop"
