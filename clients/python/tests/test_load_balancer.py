"""A client that knows the cluster by a single address, that of a load balancer. The environment
variable ROSTER_ENDPOINT has the addresses of the nodes."""

from __future__ import annotations

import os
import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest

from roster_client import Client, Registration

from .load_balancer import LoadBalancer
from .scripted_server import wait_until

ENDPOINT = os.environ.get("ROSTER_ENDPOINT", "")

pytestmark = pytest.mark.skipif(not ENDPOINT, reason="ROSTER_ENDPOINT is not set")

HERE = Registration(ip="10.0.0.1", port=1, ttl=600)

# Timeout for a blocked call to return once the test unblocks it. Shorter than the calls' own
# ``wait=600``, so that a call cannot pass by merely waiting until its end.
TIMEOUT_SECONDS = 60.0


@pytest.fixture
def name() -> str:
    return f"name-{uuid.uuid4().hex}"


def test_calls_outlast_idle_connections_that_a_firewall_drops_without_notice(name: str) -> None:
    with (
        LoadBalancer(ENDPOINT, silence=1, drops=True) as balancer,
        Client(balancer.endpoint, timeout=5) as client,
    ):
        first = client.register(name, "a", HERE)
        wait_until(lambda: balancer.silenced == 1, "the end of the idle connection")
        # A registration with ``takeover`` replaces the live instance and is not idempotent. The
        # client cannot retry it, so it must not send it on a connection that may be dead.
        second = client.register(name, "a", HERE, takeover=True)
        assert second.incarnation > first.incarnation
        assert [one["id"] for one in client.instances(name)] == ["a"]


def test_a_wait_outlasts_a_connection_that_a_firewall_drops_without_notice(name: str) -> None:
    with (
        LoadBalancer(ENDPOINT, silence=1, drops=True) as balancer,
        Client(ENDPOINT) as nodes,
        Client(balancer.endpoint) as client,
        ThreadPoolExecutor(1) as pool,
    ):
        holder, waiter = (nodes.open_session(ttl=600).session for _ in range(2))
        held = nodes.acquire_lock(name, holder)
        acquired = pool.submit(client.acquire_lock, name, waiter, wait=600)
        wait_until(lambda: nodes.get_lock(name).waiting == 1, "a waiter")
        wait_until(lambda: balancer.silenced == 1, "the end of its connection")
        nodes.release_lock(name, held.fencing_token)
        assert acquired.result(TIMEOUT_SECONDS).fencing_token > held.fencing_token
        for session in (holder, waiter):
            nodes.close_session(session)
