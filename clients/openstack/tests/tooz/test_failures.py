"""Coordinators while nodes fail. Each test has a cluster of its own."""

from __future__ import annotations

import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Callable, Iterator, List

import pytest
from tooz import coordination

from roster_openstack.tooz_driver import RosterDriver

from ..cluster import Cluster, call, cluster, needs_binary, wait_for
from .coordinators import Coordinators, Recorder, fresh

pytestmark = needs_binary

# Timeout for operations that should finish within seconds, with a margin for busy machines.
GUARD_SECONDS = 30.0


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


def test_two_processes_never_hold_a_lock_at_once_even_if_the_leader_crashes(
    nodes: Cluster, tmp_path: Path
) -> None:
    file, times = tmp_path / "written", 60
    file.write_text("")
    command = [
        sys.executable,
        str(Path(__file__).parent / "locked_writer.py"),
        nodes.endpoint,
        "lock",
    ]
    processes = [
        subprocess.Popen([*command, str(file), str(times)], stderr=subprocess.PIPE, text=True)
        for _ in range(2)
    ]
    try:
        wait_for(lambda: len(written(file)) > times // 2, "half of the writes of one process")
        nodes.kill(nodes.leader())
        for process in processes:
            _, errors = process.communicate(timeout=120)
            assert process.returncode == 0, errors
    finally:
        for process in processes:
            process.kill()
            process.wait()
    tokens = written(file)
    assert len(tokens) == 2 * times
    assert tokens == sorted(set(tokens)), "a smaller fencing token after a larger one"


def test_members_expire_on_time_even_if_most_of_a_group_dies(coordinators: Coordinators) -> None:
    group = fresh("group")
    survivor = coordinators(b"survivor", timeout=3600)
    survivor.join_group_create(group)
    for _ in range(40):
        # This coordinator sends no heartbeats.
        coordinators(timeout=5).join_group(group).get()
    wait_for(lambda: survivor.get_members(group).get() == {b"survivor"}, "the others' expiry")


def written(file: Path) -> List[int]:
    return [int(line) for line in file.read_text().rpartition("\n")[0].splitlines()]


def test_without_a_quorum_every_call_raises_an_error_of_tooz(
    nodes: Cluster, coordinators: Coordinators
) -> None:
    group = fresh("group")
    calls: List[Callable[[RosterDriver, Any], Any]] = [
        lambda driver, _: driver.get_members(group).get(),
        lambda driver, _: driver.create_group(fresh("group")).get(),
        lambda driver, _: driver.leave_group(group).get(),
        lambda driver, _: driver.get_leader(group).get(),
        lambda driver, _: driver.run_watchers(),
        lambda driver, _: driver.heartbeat(),
        lambda driver, _: driver.get_lock(fresh("lock")).acquire(),
        lambda _, held: held.release(),
        lambda _, held: held.is_still_owner(),
        lambda *_: coordinators(),
    ]
    # Each call waits until its timeout, so the calls run in parallel, each with its own
    # coordinator.
    drivers = [coordinators() for _ in calls]
    locks = [driver.get_lock(fresh("held")) for driver in drivers]
    for driver, lock in zip(drivers, locks):
        driver.join_group_create(group)
        driver.watch_join_group(group, Recorder())
        assert lock.acquire()
    leader = nodes.leader()
    for node in [leader, *(node for node in nodes.nodes() if node != leader)][:2]:
        nodes.kill(node)
    errors = (coordination.ToozConnectionError, coordination.OperationTimedOut)
    with ThreadPoolExecutor(len(calls)) as pool:
        for called in [pool.submit(*each) for each in zip(calls, drivers, locks)]:
            with pytest.raises(errors):
                called.result()
        # A stop does not hang if the cluster does not respond.
        list(pool.map(RosterDriver.stop, drivers))


def test_a_wait_for_a_lock_raises_an_error_of_tooz_when_the_quorum_is_lost(
    nodes: Cluster, coordinators: Coordinators
) -> None:
    name = fresh("lock")
    held, wanted = coordinators().get_lock(name), coordinators().get_lock(name)
    assert held.acquire()
    with ThreadPoolExecutor(1) as pool:
        acquired = pool.submit(wanted.acquire)
        wait_for(lambda: waiting(coordinators, held) == 1, "a waiter")
        # Destroy the quorum. Node 1, at which the lock request waits, keeps running.
        nodes.kill("2")
        nodes.kill("3")
        with pytest.raises((coordination.ToozConnectionError, coordination.OperationTimedOut)):
            acquired.result(timeout=GUARD_SECONDS)
    assert not wanted.acquired


def test_a_waiter_at_a_hanging_node_gets_the_lock_and_keeps_it_when_the_node_resumes(
    nodes: Cluster,
) -> None:
    hanging = a_follower(nodes)
    coordinators = Coordinators(endpoint_from(nodes, hanging))
    name = fresh("lock")
    held, wanted = coordinators().get_lock(name), coordinators().get_lock(name)
    try:
        assert held.acquire()
        with ThreadPoolExecutor(1) as pool:
            acquired = pool.submit(wanted.acquire)
            wait_for(lambda: waiting(coordinators, held) == 1, "a waiter")
            nodes.signal(hanging, signal.SIGSTOP)
            assert held.release()
            assert acquired.result(timeout=GUARD_SECONDS) is True
        assert wanted.is_still_owner()
        nodes.signal(hanging, signal.SIGCONT)
        # The waiter has sent a newer lock request to another node and cancelled the old one. When
        # the frozen node resumes and sees that cancellation, it must not release the lock.
        wait_for(lambda: serves_reads(nodes, hanging), "the resumed node")
        assert wanted.is_still_owner()
        assert wanted.release()
    finally:
        coordinators.stop()


def waiting(coordinators: Coordinators, lock: Any) -> int:
    return coordinators.client.get_lock(lock._lock_name).waiting


def endpoint_from(nodes: Cluster, first: str) -> str:
    """Returns the addresses of all nodes, beginning with ``first``. Calls go to the first one while
    it responds."""
    addresses = nodes.endpoint.split(",")
    index = nodes.nodes().index(first)
    return ",".join(addresses[index:] + addresses[:index])


def serves_reads(nodes: Cluster, node: str) -> bool:
    """Returns whether a node serves linearizable reads."""
    try:
        call(endpoint_from(nodes, node), "GET", "/v1/locks")
    except OSError:
        return False
    return True


def a_follower(nodes: Cluster) -> str:
    leader = nodes.leader()
    return next(node for node in nodes.nodes() if node != leader)


def test_calls_fail_over_from_a_hanging_node(nodes: Cluster) -> None:
    hanging = a_follower(nodes)
    coordinators = Coordinators(endpoint_from(nodes, hanging))
    try:
        driver, other, group = coordinators(), coordinators(), fresh("group")
        driver.create_group(group).get()
        driver.watch_join_group(group, recorder := Recorder())
        nodes.signal(hanging, signal.SIGSTOP)
        # Each of these calls goes to the hanging node first, and must be retried on another one.
        assert driver.run_watchers() == []
        assert other.get_members(group).get() == set()
        other.join_group(group).get()
        driver.run_watchers()
        assert recorder.members(coordination.MemberJoinedGroup) == [other._member_id]
    finally:
        nodes.signal(hanging, signal.SIGCONT)
        coordinators.stop()
