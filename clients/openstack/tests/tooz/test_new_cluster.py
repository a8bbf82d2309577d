"""The disks of a cluster are emptied, and a new cluster begins at the same addresses. The clients
of the earlier cluster continue without a restart."""

from __future__ import annotations

import threading
from functools import partial
from pathlib import Path
from typing import Callable, Iterator, List

import pytest
from tooz import ToozError, coordination

from roster_client import Client, Event, Registration, RingWatcher
from roster_openstack.servicegroup.group import Group

from ..cluster import Cluster, cluster, needs_binary, wait_for
from .coordinators import Coordinators, Recorder, fresh

pytestmark = needs_binary

AGENTS = 12

# Number of writes in the earlier cluster. The new cluster has fewer, so its log is shorter.
EARLIER_WRITES = 100


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[Cluster]:
    with cluster(tmp_path) as nodes:
        yield nodes


@pytest.fixture
def coordinators(nodes: Cluster) -> Iterator[Coordinators]:
    created = Coordinators(nodes.endpoint)
    try:
        yield created
    finally:
        created.stop()


def test_agents_rejoin_and_one_of_them_gets_the_lock_with_a_larger_token(
    nodes: Cluster, coordinators: Coordinators
) -> None:
    group, lock = fresh("group"), fresh("lock")
    ids = [f"agent-{number}".encode() for number in range(AGENTS)]
    agents = [coordinators(member) for member in ids]
    for agent in agents:
        agent.join_group_create(group)
    watcher, seen = agents[0], Recorder()
    watcher.watch_join_group(group, seen)
    watcher.run_watchers()
    locks = [agent.get_lock(lock) for agent in agents]
    assert locks[0].acquire()
    token = locks[0].fencing_token
    assert token is not None

    nodes.recreate()
    # Reconnect in reverse order. If the new cluster reused the earlier cluster's session ids, the
    # last agents would get the old ids of the first agents, who would then mistake those sessions
    # for their own.
    for agent in reversed(agents):
        wait_for(partial(succeeds, agent.heartbeat), "a heartbeat")
    assert len({agent.session().id for agent in agents}) == AGENTS, "agents share a session"
    assert agents[1].get_members(group).get() == set(ids)
    assert not locks[0].acquired and not locks[0].is_still_owner()

    holders = [held for held in locks if held.acquire(blocking=False)]
    assert len(holders) == 1
    assert holders[0].fencing_token is not None and holders[0].fencing_token > token

    watcher.run_watchers()
    coordinators(b"new-member").join_group(group).get()
    watcher.run_watchers()
    assert seen.members(coordination.MemberJoinedGroup)[-1:] == [b"new-member"]


def succeeds(call: Callable[[], object]) -> bool:
    try:
        call()
    except ToozError:
        return False
    return True


def test_registrations_watches_and_rings_go_on(nodes: Cluster) -> None:
    with Client(nodes.endpoint) as client:
        for number in range(EARLIER_WRITES):
            client.register("earlier", f"{number}", Registration(ip="192.0.2.1", port=1))
        keep = client.keep_alive("pay", "a", Registration(ip="192.0.2.1", port=1, ttl=3))
        before = keep.registered.incarnation
        client.put_ring("pay")
        ring = RingWatcher(client, "pay")
        known = ring.wait_for(timeout=30)
        assert known is not None
        events: List[Event] = []
        watch = client.watch(apps=["pay"], kinds=["instance"])

        def collect() -> None:
            for event in watch:
                events.append(event)

        threading.Thread(target=collect, daemon=True).start()
        wait_for(lambda: watch.position, "the initial state")
        group = Group(client, "pay", limit=60)
        try:
            assert group.hosts()

            nodes.recreate()
            wait_for(lambda: keep.registered.incarnation != before, "the next registration")
            assert keep.registered.incarnation > before
            wait_for(
                lambda: any(e.incarnation == keep.registered.incarnation for e in list(events)),
                "its event",
            )
            client.put_ring("pay")
            assert ring.wait_for(known.epoch + 1, timeout=30) is not None
            client.register("pay", "other", Registration(ip="192.0.2.2", port=1, hostname="other"))
            wait_for(lambda: group.is_up("other"), "the new host in the group")
        finally:
            group.close()
            ring.stop()
            watch.close()
            keep.stop()
