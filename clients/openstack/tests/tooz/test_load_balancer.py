"""Coordinators that know the cluster by a single address, that of a load balancer."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

from load_balancer import LoadBalancer
from tooz import coordination

from roster_openstack.tooz_driver import RosterDriver

from ..cluster import ENDPOINT, needs_cluster, wait_for
from .coordinators import Coordinators, Requests, coordinators, fresh, requests

__all__ = ["coordinators", "requests"]

pytestmark = needs_cluster


def test_a_session_outlasts_connections_that_a_firewall_drops_without_notice(
    requests: Requests,
) -> None:
    with LoadBalancer(ENDPOINT, silence=1, drops=True) as balancer:
        driver = coordination.get_coordinator(
            f"roster://{balancer.endpoint}/?timeout=5", fresh("member")
        )
        assert isinstance(driver, RosterDriver)
        # The balancer drops connections that are idle for 1 second. Heartbeats are due every 1.7
        # seconds, so each one finds its connection dropped.
        driver.start(start_heart=True)
        try:
            session = driver.session()
            target = f"/v1/sessions/{session.id}/heartbeat"
            wait_for(lambda: [t for _, t in requests].count(target) > 12, "twelve heartbeats")
            assert driver.session() is session and session.is_safe()
            session.renew()
        finally:
            driver.stop()


def test_a_wait_for_a_lock_outlasts_a_load_balancer_that_ends_silent_connections(
    coordinators: Coordinators,
) -> None:
    with LoadBalancer(ENDPOINT, silence=3) as balancer:
        behind, name = Coordinators(balancer.endpoint), fresh("lock")
        held, first, second = coordinators().get_lock(name), *(
            behind().get_lock(name) for _ in range(2)
        )
        try:
            assert held.acquire()
            with ThreadPoolExecutor(2) as pool:
                acquired_first = pool.submit(first.acquire)
                wait_for(lambda: waiting(coordinators, held) == 1, "the first waiter")
                acquired_second = pool.submit(second.acquire)
                wait_for(lambda: waiting(coordinators, held) == 2, "the second waiter")
                silenced = balancer.silenced
                wait_for(lambda: balancer.silenced >= silenced + 8, "the ends of the waits")
                assert held.release()
                assert acquired_first.result() is True, "the first waiter lost its place"
                assert not acquired_second.done()
                assert first.release()
                assert acquired_second.result() is True
        finally:
            behind.stop()


def waiting(coordinators: Coordinators, lock: object) -> int:
    return coordinators.client.get_lock(lock._lock_name).waiting  # type: ignore[attr-defined]
