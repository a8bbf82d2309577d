"""Clients spread over the nodes, and return to their own node after a failover."""

from __future__ import annotations

import itertools
import random
import time
from typing import Iterator, List, Union

import pytest

from roster_client import Client

from .scripted_server import Reply, Request, ScriptedServer, Stream, problem, wait_until
from .test_learned_nodes import learned, members

ENDPOINTS = ["a:1", "b:1", "c:1"]


class Node(ScriptedServer):
    """A node whose watches send only bookmarks. An open watch goes on if the node is not ready."""

    def __init__(self) -> None:
        super().__init__(self._respond)
        self.is_ready = True

    def _respond(self, request: Request) -> Union[Reply, Stream]:
        if not self.is_ready:
            return problem(503, "not-ready")
        if request.path == "/v1/watch":
            revisions = itertools.count(int(request.one("from") or 0) + 1)
            return Stream({"event": "bookmark", "revision": revision} for revision in revisions)
        return Reply({"cluster_id": "ours", "id": "0"})


@pytest.fixture
def nodes() -> Iterator[List[Node]]:
    first, second, third = Node(), Node(), Node()
    with first, second, third:
        yield [first, second, third]


def in_order(nodes: List[Node]) -> Client:
    return Client([node.endpoint for node in nodes], shuffle_endpoints=False)


def current(client: Client) -> str:
    return client._transport.current().name


def test_clients_start_at_all_endpoints_even_if_they_seed_the_random_module() -> None:
    def start() -> str:
        random.seed(1)
        return current(Client(ENDPOINTS))

    try:
        assert {start() for _ in range(100)} == set(ENDPOINTS)
    finally:
        random.seed()


def test_an_option_keeps_the_order() -> None:
    assert {current(Client(ENDPOINTS, shuffle_endpoints=False)) for _ in range(100)} == {"a:1"}


def test_a_client_returns_to_the_first_earlier_endpoint_that_is_ready(nodes: List[Node]) -> None:
    first, second, third = nodes
    first.is_ready = second.is_ready = False
    began = time.monotonic()
    client = in_order(nodes)
    client.session("1")
    assert current(client) == third.endpoint
    assert began + 30 <= client._transport._next_return_check <= time.monotonic() + 60
    for node in (second, first):
        node.is_ready = True
        client._transport._next_return_check = 0.0
        client.session("1")
        wait_until(lambda: current(client) == node.endpoint, "the return")
    assert [len(node.received("GET", "/readyz")) for node in nodes] == [2, 1, 0]


def test_a_client_checks_its_endpoints_at_once_after_falling_back(nodes: List[Node]) -> None:
    configured, other, _ = nodes
    configured.members = members(other.endpoint)
    client = Client(configured.endpoint)
    client.session("1")
    wait_until(lambda: learned(client), "the other node")
    configured.script = lambda it: Reply() if it.path == "/readyz" else problem(503, "no-leader")
    client.session("1")
    wait_until(lambda: current(client) == configured.endpoint, "the return")


def test_a_watch_follows_a_return_without_a_backoff(
    nodes: List[Node], monkeypatch: pytest.MonkeyPatch
) -> None:
    first, second, _ = nodes
    first.is_ready = False
    client = in_order(nodes)
    watch = client.watch(from_revision=4)
    revisions = [next(watch).revision]
    assert current(client) == second.endpoint

    monkeypatch.delattr("roster_client.transport.Backoff.next")
    first.is_ready = True
    client._transport._next_return_check = 0.0
    revisions.append(next(watch).revision)
    wait_until(lambda: current(client) == first.endpoint, "the return")
    revisions += [next(watch).revision, next(watch).revision]
    watch.close()
    assert revisions == [5, 6, 7, 8]
    assert [it.one("from") for it in first.received("GET", "/watch")] in (["4", "6"], ["4", "7"])


def test_the_failover_of_another_call_does_not_move_a_watch(nodes: List[Node]) -> None:
    first, second, _ = nodes
    client = in_order(nodes)
    watch = client.watch(from_revision=4)
    next(watch)
    first.is_ready = False
    client.session("1")
    assert current(client) == second.endpoint
    assert [next(watch).revision, next(watch).revision] == [6, 7]
    watch.close()
    assert not second.received("GET", "/watch")
