"""Tests of the client's held locks and leaderships, each of which keeps its own session alive. The
nodes are fakes with scripted responses."""

from __future__ import annotations

import threading
from typing import Any, Dict, Union

import pytest

from roster_client import Client, LockHeld, LockLost, Unavailable, held_lock
from roster_client.clock import lease_now

from .scripted_server import TIMEOUT_SECONDS, Drop, Reply, Request, ScriptedServer, problem, wait_until

class Node:
    """A fake node with one lock and one election. To override its default response to a request,
    set ``responses[<last segment of the path>]``."""

    def __init__(self) -> None:
        self.responses: Dict[str, Union[Reply, Drop]] = {}
        self.lease = {"ttl": "1m", "heartbeat_interval": "20ms", "revision": 7}

    def __call__(self, request: Request) -> Union[Reply, Drop]:
        last = request.path.rpartition("/")[2]
        usual: Dict[str, Any] = {
            "sessions": {"session": "3.ab", **self.lease},
            "heartbeat": self.lease,
            "check": {"holds": True, "revision": 9},
            "acquire": {"name": "l", "fencing_token": 8, "mode": "exclusive", "revision": 8},
            "campaign": {"name": "e", "leader": True, "fencing_token": 9, "revision": 9},
        }
        return self.responses.get(last, Reply(usual.get(last, {"revision": 9})))


class Clock:
    """A replacement for the clock that measures leases. :meth:`suspend` moves it forward, as if the
    machine had slept for a minute."""

    suspended = 0.0

    def __call__(self) -> float:
        return lease_now() + self.suspended

    def suspend(self) -> None:
        self.suspended += 60


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    monkeypatch.setattr(held_lock, "lease_now", clock)
    return clock


def client_of(server: ScriptedServer) -> Client:
    return Client(server.endpoint, timeout=0.2)


def test_a_lock_is_held_with_heartbeats_until_the_end_of_the_block() -> None:
    with ScriptedServer(Node()) as server:
        with client_of(server).lock("l", ttl=30) as lock:
            assert (lock.fencing_token, lock.is_safe()) == (8, True)
            wait_until(lambda: len(server.received("PUT", "/heartbeat")) > 2, "heartbeats")
            assert not server.received("POST", "/release")
        assert not lock.is_safe() and lock.wait_lost(0)
        release = server.received("POST", "/release")[0].body
        assert release == {"fencing_token": 8, "session": "3.ab", "owner": ""}
        assert server.requests[-1].method == "DELETE"


def test_a_leader_resigns_at_the_end_of_the_block() -> None:
    with ScriptedServer(Node()) as server:
        with client_of(server).lead("e", value="a:1") as leadership:
            assert leadership.fencing_token == 9
        assert server.received("POST", "/campaign")[0].body["value"] == "a:1"
        assert server.received("POST", "/resign")[0].body == {"fencing_token": 9}


@pytest.mark.parametrize(
    "ttl_ms, path, response",
    [
        (60_000, "heartbeat", problem(404, "unknown-session")),
        (300, "heartbeat", Drop()),
        (60_000, "check", Reply({"holds": False, "revision": 9})),
    ],
)
def test_the_holder_learns_that_the_lock_may_be_lost(
    ttl_ms: int, path: str, response: Union[Reply, Drop]
) -> None:
    node = Node()
    with ScriptedServer(node) as server:
        with pytest.raises(LockLost):
            with client_of(server).lock("l") as lock:
                # Shorten the TTL only after acquiring the lock: on a slow machine, a short lease
                # could expire during the acquisition.
                node.lease["ttl"] = f"{ttl_ms}ms"
                wait_until(lambda: lock.safe_for() * 1_000 < ttl_ms, "the TTL")
                node.responses = {path: response, "release": problem(409, "stale-fencing-token")}
                assert lock.wait_lost(TIMEOUT_SECONDS)
                assert not lock.is_safe()


def test_an_error_of_the_block_is_not_replaced() -> None:
    node = Node()
    with ScriptedServer(node) as server:
        with pytest.raises(KeyError):
            with client_of(server).lock("l"):
                node.responses = {"release": problem(409, "stale-fencing-token")}
                raise KeyError


def test_an_interrupted_release_closes_the_session(monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupt(*arguments: Any, **named: Any) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(Client, "release_lock", interrupt)
    with ScriptedServer(Node()) as server:
        lock = client_of(server).lock("l")
        with pytest.raises(KeyboardInterrupt):
            lock.release()
        assert not lock.is_safe() and server.received("DELETE")


def test_a_lock_that_is_not_free_in_time_leaves_no_session() -> None:
    node = Node()
    node.responses = {
        "acquire": problem(409, "lock-held"),
        "campaign": Reply({"name": "e", "leader": False, "fencing_token": None, "revision": 9}),
    }
    with ScriptedServer(node) as server:
        for wait_for in (client_of(server).lock, client_of(server).lead):
            with pytest.raises(LockHeld):
                wait_for("l", wait=0)
            assert server.requests[-1].method == "DELETE"


def test_a_lock_is_not_returned_after_the_end_of_its_heartbeats(clock: Clock) -> None:
    node = Node()

    def script(request: Request) -> Union[Reply, Drop]:
        if request.path.endswith(("/acquire", "/campaign")):
            clock.suspend()
        return node(request)

    with ScriptedServer(script) as server:
        for wait_for in (client_of(server).lock, client_of(server).lead):
            with pytest.raises(Unavailable, match="no heartbeat was acknowledged"):
                wait_for("l")
            assert server.requests[-1].method == "DELETE"


def test_a_loss_is_reported_soon_after_a_suspension_of_the_machine(clock: Clock) -> None:
    node = Node()
    node.lease["heartbeat_interval"] = "1h"
    with ScriptedServer(node) as server:
        with client_of(server).lock("l") as lock:
            assert not lock.wait_lost(0.01)
            threading.Timer(0.05, clock.suspend).start()
            waiter = threading.Thread(target=lock.wait_lost, daemon=True)
            waiter.start()
            waiter.join(TIMEOUT_SECONDS / 4)
            assert not waiter.is_alive()
