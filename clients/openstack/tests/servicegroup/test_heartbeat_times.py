"""Tests how the driver reads and caches the last heartbeat times of services, with a fake
client."""

from __future__ import annotations

from typing import Any, Dict, Iterator, List

import pytest
from roster_client import Unavailable

from roster_openstack.servicegroup import group
from roster_openstack.servicegroup.group import HeartbeatTimes

LAST_HEARTBEAT = "2026-11-22T07:53:36.902Z"


class FakeClient:
    """Returns one instance, or fails while ``unavailable`` is set."""

    def __init__(self) -> None:
        self.requests = 0
        self.unavailable = False

    def instances(self, app: str, heartbeats: bool) -> Iterator[Dict[str, Any]]:
        self.requests += 1
        if self.unavailable:
            raise Unavailable("no response")
        return iter([{"id": "host/1", "last_heartbeat": LAST_HEARTBEAT}])


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> List[float]:
    now = [1000.0]
    monkeypatch.setattr(group, "lease_now", lambda: now[0])
    return now


def test_times_are_read_only_every_30_s_while_the_cluster_is_unavailable(
    clock: List[float],
) -> None:
    client = FakeClient()
    times = HeartbeatTimes(client, "nova.compute", interval=5)  # type: ignore[arg-type]
    known = times.last_heartbeat("host")
    assert known is not None
    client.unavailable = True
    for _ in range(29):
        clock[0] += 1
        # The last known time is returned.
        assert times.last_heartbeat("host") == known
    assert client.requests == 2
    clock[0] += 6
    times.last_heartbeat("host")
    assert client.requests == 3
    client.unavailable = False
    clock[0] += 30
    times.last_heartbeat("host")
    clock[0] += 5
    times.last_heartbeat("host")
    assert client.requests == 5
