"""Clients that learn the addresses of other nodes from the cluster."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import threading
from pathlib import Path
from typing import Dict, Iterator, List

import pytest

from roster_client import Client, Registration, Unavailable

from .load_balancer import LoadBalancer
from .scripted_server import (
    REGISTERED,
    Drop,
    Reply,
    Request,
    ScriptedServer,
    closed_endpoint,
    wait_until,
)
from .secured_node import ROSTER, SecuredNode

HERE = Registration(ip="10.0.0.1", port=1, ttl=600)

needs_binary = pytest.mark.skipif(not ROSTER, reason="ROSTER_BINARY is not set")


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[Dict[str, int]]:
    """The addresses of a cluster's nodes, with their process ids."""
    log, data = tmp_path / "log", tmp_path / "data"
    with open(log, "wb") as output:
        command = [ROSTER, "dev", "--api-port", "0", "--peer-port", "0", "--data-dir", str(data)]
        cluster = subprocess.Popen(command, stdout=output, stderr=output)
    try:
        wait_until(lambda: "Stop with Ctrl-C" in log.read_text() or cluster.poll(), "the cluster")
        found = re.findall(r"node \d+ +http://(\S+) +\(pid (\d+)\)", log.read_text())
        yield {address: int(pid) for address, pid in found}
    finally:
        cluster.terminate()
        cluster.wait()


def learned(client: Client) -> List[str]:
    return [node.name for node in client._transport._learned]


@needs_binary
def test_a_client_of_one_node_survives_the_death_of_that_node(nodes: Dict[str, int]) -> None:
    only = next(iter(nodes))
    client = Client(only)
    keep = client.keep_alive("pay", "a", Registration(ip="10.0.0.1", port=1, ttl=6))
    watch = client.watch(apps=["pay"], kinds=["instance"], from_revision=keep.registered.revision)
    wait_until(lambda: len(learned(client)) == 2, "the addresses of the others")
    os.kill(nodes[only], signal.SIGKILL)
    client.register("pay", "b", HERE)
    assert next(event.id for event in watch if event.event == "put") == "b"
    watch.close()
    keep.leave()
    assert [one["id"] for one in client.instances("pay")] == ["b"]


@needs_binary
def test_a_client_returns_to_its_load_balancer_and_uses_tls_everywhere(tmp_path: Path) -> None:
    with SecuredNode(tmp_path) as node:
        node.write_token(tmp_path / "token", "ci", "join pay")
        with LoadBalancer(node.endpoints[0], silence=60) as balancer:
            client = Client(
                f"https://{balancer.endpoint}",
                ca_file=node.ca_file,
                token_file=str(tmp_path / "token"),
            )
            client.register("pay", "a", HERE)
            wait_until(lambda: learned(client) == node.endpoints, "the address of the node")
            assert client._transport.current().name == balancer.endpoint
        client.register("pay", "b", HERE)
        assert client._transport.current().name == node.endpoints[0]
        port = int(balancer.endpoint.rpartition(":")[2])
        with LoadBalancer(node.endpoints[0], silence=60, port=port):
            client._transport._next_return_check = 0.0
            client.register("pay", "c", HERE)
            wait_until(
                lambda: client._transport.current().name == balancer.endpoint, "the load balancer"
            )


def members(*addresses: str) -> Reply:
    nodes = [{"id": str(id), "api": address} for id, address in enumerate(addresses)]
    return Reply({"cluster_id": "ours", "nodes": nodes})


def hangs(request: Request) -> Drop:
    threading.Event().wait()
    return Drop()


def test_only_members_that_respond_at_their_address_are_learned(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("roster_client.transport._MEMBERS_TIMEOUT_SECONDS", 1.0)
    with (
        ScriptedServer(hangs) as silent,
        ScriptedServer(lambda _: Reply({})) as other_service,
        ScriptedServer(lambda _: Reply({"cluster_id": "theirs", "id": "3"})) as other_cluster,
        ScriptedServer(lambda _: Reply({"cluster_id": "ours", "id": "4"})) as member,
        ScriptedServer(lambda _: Reply(REGISTERED)) as node,
    ):
        others = [silent.endpoint, other_service.endpoint, other_cluster.endpoint]
        node.members = members(closed_endpoint(), *others, member.endpoint)
        client = Client(node.endpoint)
        client.register("pay", "a", HERE)
        wait_until(lambda: learned(client), "the end of the reading")
        assert learned(client) == [member.endpoint]


def test_no_call_waits_for_a_silent_member(monkeypatch: pytest.MonkeyPatch) -> None:
    # Raise the timeout to an hour, so that the test hangs if a call waits for the silent member.
    monkeypatch.setattr("roster_client.transport._MEMBERS_TIMEOUT_SECONDS", 3600.0)
    with ScriptedServer(hangs) as silent, ScriptedServer(lambda _: Reply(REGISTERED)) as node:
        node.members = members(silent.endpoint)
        client = Client(node.endpoint, timeout=1)
        client.register("pay", "a", HERE)
        wait_until(lambda: silent.requests, "a request to the silent member")
        client.register("pay", "a", HERE)
        node.script = lambda _: Drop()
        with pytest.raises(Unavailable, match=node.endpoint):
            client.register("pay", "a", HERE)
        assert [request.path for request in silent.requests] == ["/v1/node"]


def test_a_token_never_goes_unencrypted_to_a_learned_address() -> None:
    with ScriptedServer(lambda _: Reply({})) as other:
        with ScriptedServer(lambda _: Reply(REGISTERED), members(other.endpoint)) as node:
            Client(f"http://{node.endpoint}", token="rst_secret").register("pay", "a", HERE)
            Client(node.endpoint).register("pay", "a", HERE)
            wait_until(lambda: other.requests, "a request without a token")
        assert not any("authorization" in request.headers for request in other.requests)
