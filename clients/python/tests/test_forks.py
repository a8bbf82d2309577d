"""Each object of the client in a process that forks after it has created the object."""

from __future__ import annotations

import socket
import threading
import uuid
from typing import Any, Iterator, List

import pytest

from roster_client import (
    Cancellation,
    Client,
    Ended,
    LockHeld,
    Registration,
    RingWatcher,
    ShardWorker,
    Watch,
)

from .forked import child, in_child
from .scripted_server import TIMEOUT_SECONDS, Reply, ScriptedServer, wait_until
from .test_cluster import ENDPOINT

needs_cluster = pytest.mark.skipif(not ENDPOINT, reason="ROSTER_ENDPOINT is not set")

INSTANCE = Registration(ip="10.0.0.1", port=1, ttl=3600)


@pytest.fixture
def client() -> Iterator[Client]:
    with Client(ENDPOINT) as client:
        yield client


@pytest.fixture
def name() -> str:
    return uuid.uuid4().hex


def test_a_child_has_connections_of_its_own() -> None:
    # The server has one thread for each connection.
    with ScriptedServer(lambda _: Reply({"connection": threading.current_thread().name})) as node:
        client = Client(node.endpoint)

        def connections() -> Any:
            return {client.session("3")["connection"] for _ in range(3)}

        before = connections()
        assert not in_child(connections) & (before | connections())


def test_a_child_does_not_wait_for_a_mutex_that_was_locked_during_the_fork() -> None:
    with ScriptedServer(lambda _: Reply({})) as node:
        transport = Client(node.endpoint)._transport
        with transport._lock.get():
            assert in_child(lambda: transport.leave(transport.current()).name) == node.endpoint


def test_a_child_does_not_cancel_the_call_of_its_parent() -> None:
    cancellation = Cancellation()
    connection, node = socket.socketpair()
    with connection, node:
        cancellation.connected(connection)
        in_child(cancellation.cancel)
        node.sendall(b"result")
        assert connection.recv(6) == b"result"


@needs_cluster
def test_a_child_has_a_session_of_its_own_which_ends_with_it(client: Client, name: str) -> None:
    with client.keep_session(ttl=5) as session:
        client.acquire_lock(f"{name}/parent", session.id)

        def work() -> bool:
            assert not session.is_safe() and session.wait_lost()
            session.close()
            with pytest.raises(LockHeld):
                client.acquire_lock(f"{name}/parent", session.id)
            client.acquire_lock(f"{name}/child", session.id)
            return session.is_safe()

        assert in_child(work)
        client.acquire_lock(f"{name}/child", session.id, owner="next", wait=TIMEOUT_SECONDS)
        assert session.is_safe()


@needs_cluster
def test_a_child_neither_holds_nor_releases_the_lock_of_its_parent(
    client: Client, name: str
) -> None:
    with client.lock(name, ttl=3600) as lock, client.lead(name, ttl=3600) as leadership:

        def work() -> List[bool]:
            safe = [lock.is_safe(), leadership.is_safe()]
            lock.release()
            leadership.release()
            return safe

        assert in_child(work) == [False, False]
        assert client.check_lock(name, lock.fencing_token)
        assert client.check_election(name, leadership.fencing_token)


@needs_cluster
def test_a_child_neither_has_nor_ends_the_registration_of_its_parent(
    client: Client, name: str
) -> None:
    with client.keep_alive(name, "parent", INSTANCE) as keep:

        def work() -> Any:
            seen = (keep.is_safe(), keep.safe_for(), keep.wait_ended(0))
            keep.leave()
            return seen

        assert in_child(work) == (False, 0, Ended.FORKED)
        assert keep.is_safe() and client.instance(name, "parent")


@needs_cluster
def test_a_child_runs_no_shards_of_its_parent(client: Client, name: str) -> None:
    client.register(name, "shard", INSTANCE)
    with client.keep_alive(f"{name}/workers", "parent", INSTANCE) as keep:
        client.put_shard_set(name, workers=f"{name}/workers", apps=[name])
        stopped: List[str] = []
        worker = ShardWorker(
            client, name, "parent", start=lambda *_: None, stop=stopped.append, lease=keep
        )
        wait_until(lambda: worker.running, "a shard")

        def work() -> Any:
            running = worker.running
            worker.stop()
            return running, stopped

        assert in_child(work) == ({}, [])
        worker.stop()


@needs_cluster
def test_a_child_watches_the_ring_too(client: Client, name: str) -> None:
    client.register(name, "a", INSTANCE)
    client.put_ring(name)
    watcher = RingWatcher(client, name)
    assert watcher.wait_for(timeout=TIMEOUT_SECONDS)

    def work() -> None:
        client.register(name, "b", INSTANCE)
        epoch = client.ring(name).epoch
        wait_until(lambda: watcher.view and watcher.view.epoch >= epoch, "the new ring")

    in_child(work)
    watcher.stop()


@needs_cluster
def test_a_watch_delivers_each_change_to_both_parent_and_child(client: Client, name: str) -> None:
    def next_put(watch: Watch) -> str:
        return next(event.id for event in watch if event.event == "put")

    watch = client.watch(apps=[name], kinds=["instance"])
    next(event for event in watch if event.event == "initial-state-end")
    with child(lambda: next_put(watch)) as result:
        client.register(name, "a", INSTANCE)
        assert result() == "a"
    client.register(name, "b", INSTANCE)
    assert next_put(watch) == "a"
    watch.close()
