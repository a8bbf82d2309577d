"""Leases that are mostly used up by the time the first request succeeds."""

from __future__ import annotations

import time

import pytest

from cluster import NODES, Cluster, wait_until
from conftest import Processes, endpoints

# In seconds.
TTL = 15


@pytest.mark.parametrize("language", ["go", "java"])
def test_a_lock_and_a_registration_that_begin_past_frozen_nodes_last(language: str, cluster: Cluster, processes: Processes) -> None:
    frozen = min(set(NODES) - {cluster.leader()})
    # Four attempts take 8 s of a lease of 12 s, which leaves less than the time between two heartbeats.
    nodes = f"127.0.0.1:{cluster.api[frozen]}," * 3 + endpoints(cluster, frozen)
    holder, service = (processes.driver(language, nodes).do(f"ttl {TTL}") for _ in range(2))
    with cluster.frozen(frozen):
        began = time.monotonic()
        holder.begin("lock job 0")
        service.do("register pay a 80")
        assert holder.reply().isdigit()

        def have_lasted() -> bool:
            assert (holder.ask("held"), service.ask("registration")) == ("true", "safe")
            return time.monotonic() > began + TTL

        wait_until("the first leases are over", have_lasted)
