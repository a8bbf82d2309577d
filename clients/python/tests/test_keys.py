"""The guard and the router, where cluster-tests/clients/test_keys.py does not reach."""

from __future__ import annotations

import json
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Dict, Iterator, Union

import pytest

from roster_client import Client, InvalidRequest, NotOwner, Route, Router, Unavailable, shard_of

from . import vectors
from .forked import in_child
from .scripted_server import TIMEOUT_SECONDS, Reply, Request, ScriptedServer, Stream, wait_until
from .test_shard_worker import FakeLease, Harness, Shards


def test_keys_have_the_shards_of_the_vectors() -> None:
    cases = json.loads(vectors.PATH.with_name("keys.json").read_text(encoding="utf-8"))
    for case in cases["keys"]:
        key = bytes.fromhex(case["key_hex"])
        assert [int(shard_of(key, count)) for count in cases["counts"]] == case["shards"]
    assert shard_of("abc", 64) == "17"


@pytest.fixture
def harness() -> Iterator[Harness]:
    """A worker that runs the only shard of its set."""
    shards = Shards()
    shards.key_shards = 1
    shards.set(**{"0": (5, False)})
    with ScriptedServer(shards) as node:
        harness = Harness(node, shards, FakeLease())
        harness.wait_for_running(**{"0": 5})
        yield harness
        harness.worker.stop()


def rejection(harness: Harness, timeout: float = 0) -> str:
    with pytest.raises(NotOwner) as rejected, harness.worker.admit("key", timeout):
        pass
    return str(rejected.value)


def test_a_worker_that_closes_waits_for_requests_and_new_ones_wait_for_its_deregistration(
    harness: Harness,
) -> None:
    with ThreadPoolExecutor() as threads:
        with harness.worker.admit("key") as admission:
            stopped = threads.submit(harness.worker.stop)
            assert admission.stopping.wait(TIMEOUT_SECONDS)
            assert "still stopping" in rejection(harness, 0.1)
            assert harness.work.calls == ["start 0 5"] and not stopped.done()
        stopped.result(TIMEOUT_SECONDS)
    assert harness.work.calls == ["start 0 5", "stop 0"]
    assert "still stopping" in rejection(harness)
    harness.lease.incarnation = None
    assert "no lease" in rejection(harness)


def test_a_request_waits_until_the_release_is_confirmed(harness: Harness) -> None:
    harness.shards.reject_releases = True
    harness.shards.set(**{"0": (5, True)})
    harness.wait_for_running()
    assert "still stopping" in rejection(harness)
    harness.shards.reject_releases = False
    wait_until(lambda: "does not hold shard 0" in rejection(harness), "the release")


def test_a_request_that_stops_its_worker_does_not_wait_for_itself(harness: Harness) -> None:
    with pytest.raises(RuntimeError, match="waits for this request"), harness.worker.admit("key"):
        harness.worker.stop()
    wait_until(lambda: "stop 0" in harness.work.calls, "the stop")


def test_a_forked_child_admits_nothing(harness: Harness) -> None:
    def admit() -> str:
        with pytest.raises(InvalidRequest) as error, harness.worker.admit("key"):
            pass
        return str(error.value)

    assert "after the fork" in in_child(admit)


class Assignments(Shards):
    """A fake node's script for a set with one shard, which the worker a holds at first."""

    def __call__(self, request: Request) -> Union[Reply, Stream]:
        if request.path == "/v1/watch":
            return Stream(self._watch())
        return Reply({"workers": "fetchers", "route_keys": True, "counts": {"shards": 1}})

    def _watch(self) -> Iterator[Dict[str, Any]]:
        yield {"event": "initial-state-begin", "revision": 10}
        for event in (instance("a", 1), instance("b", 2), assigned("a", 5)):
            yield {**event, "revision": 5}
        yield {"event": "initial-state-end", "revision": 10}
        yield from self._lines(10)


def instance(worker: str, port: int) -> Dict[str, Any]:
    return {"event": "put", "kind": "instance", "id": worker, "value": {"ip": "::1", "port": port}}


def assigned(worker: str, fencing_token: int, name: str = "rooms") -> Dict[str, Any]:
    value = {"fencing_token": fencing_token, "revoking": False, "key_shards": 1}
    event = {"event": "put", "kind": "worker", "id": worker, "set": name, "shard": "0"}
    return {**event, "value": value}


def released(worker: str, fencing_token: int) -> Dict[str, Any]:
    event = {"event": "delete", "kind": "worker", "id": worker, "set": "rooms", "shard": "0"}
    return {**event, "fencing_token": fencing_token}


def test_a_router_ignores_other_sets_and_the_end_of_an_earlier_assignment() -> None:
    script = Assignments()
    with ScriptedServer(script) as node, Router(Client(node.endpoint), "rooms") as router:
        assert router.locate("key").address == "[::1]:1"
        script.emit(assigned("b", 11), released("a", 5), assigned("a", 11, "other"))
        wait_until(lambda: router.locate("key") == Route("0", 11, "b", "::1", 2), "the handover")
        script.emit(instance("b", 3))
        wait_until(lambda: router.locate("key").port == 3, "the new address")


def test_closing_a_router_ends_the_calls_that_wait() -> None:
    script = Assignments()
    with ScriptedServer(script) as node, ThreadPoolExecutor() as threads:
        router = Router(Client(node.endpoint), "rooms")
        script.emit(released("a", 5))
        with pytest.raises(Unavailable, match="no owner"):
            wait_until(lambda: not router.locate("key", 0), "the release")
        waiting = threads.submit(router.locate, "key")
        router.close()
        with pytest.raises(InvalidRequest, match="closed"):
            waiting.result(TIMEOUT_SECONDS)


def test_a_forked_child_routes_with_its_own_watch() -> None:
    with ScriptedServer(Assignments()) as node, Router(Client(node.endpoint), "rooms") as router:
        assert in_child(lambda: router.locate("key").worker) == "a"
        assert len({it.one("subscriber") for it in node.received("GET", "/v1/watch")}) == 2


UNDER_EVENTLET = """
import eventlet
eventlet.monkey_patch()
from roster_client import Client, NotOwner, Router
from tests.scripted_server import ScriptedServer
from tests.test_keys import Assignments, FakeLease, Harness, Shards, assigned

shards, assignments = Shards(), Assignments()
shards.key_shards = 1
shards.set(**{"0": (5, False)})
with ScriptedServer(shards) as one, ScriptedServer(assignments) as other:
    harness = Harness(one, shards, FakeLease(), timeout=20)
    harness.wait_for_running(**{"0": 5})

    def send(route):
        if route.worker == "a":
            with harness.worker.admit("key") as admission:
                shards.set(**{"0": (5, True)})
                admission.stopping.wait()
            assignments.emit(assigned("b", 11))
            with harness.worker.admit("key"):
                pass
        return route.worker

    print(Router(Client(other.endpoint), "rooms").call("key", send), *harness.work.calls)
"""


def test_a_guard_and_a_router_run_under_eventlet() -> None:
    pytest.importorskip("eventlet", reason="eventlet is not installed")
    command = [sys.executable, "-c", UNDER_EVENTLET]
    directory = Path(__file__).parents[1]
    run = subprocess.run(command, cwd=directory, capture_output=True, text=True, timeout=60)
    assert run.stdout == "b start 0 5 stop 0\n", run.stderr
