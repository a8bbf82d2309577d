"""Coordinators that are started before their process forks, as in cinder-api and manila-api."""

from __future__ import annotations

import subprocess
import sys
from typing import Any, Set

import pytest
from forked import child, in_child

from ..cluster import ENDPOINT, TIMEOUT_SECONDS, needs_cluster, wait_for
from .coordinators import Coordinators, coordinators, fresh

__all__ = ["coordinators"]

pytestmark = needs_cluster


def test_workers_that_send_concurrent_requests_get_their_own_responses(
    coordinators: Coordinators,
) -> None:
    driver, held = coordinators(start_heart=True), fresh("held")
    assert coordinators().get_lock(held).acquire()

    def ask_for_the_held_lock() -> Set[bool]:
        return {driver.get_lock(held).acquire(blocking=False) for _ in range(30)}

    def ask_for_free_locks() -> Set[bool]:
        return {driver.get_lock(fresh("free")).acquire(blocking=False) for _ in range(30)}

    with child(ask_for_the_held_lock) as rejected, child(ask_for_free_locks) as granted:
        assert (rejected(), granted()) == ({False}, {True})


def test_the_lock_of_a_dead_worker_expires_while_its_parent_lives(
    coordinators: Coordinators,
) -> None:
    driver, name = coordinators(start_heart=True, timeout=5), fresh("lock")
    assert in_child(driver.get_lock(name).acquire)
    assert driver.get_lock(name).acquire(timeout=TIMEOUT_SECONDS)


def test_a_worker_has_its_own_heart_and_runs_group_calls(coordinators: Coordinators) -> None:
    driver, group = coordinators(start_heart=True, timeout=3), fresh("group")
    driver.create_group(group).get()

    def work() -> Any:
        driver.join_group(group).get()
        beats = driver.heart.beats
        wait_for(lambda: driver.heart.beats > beats, "a heartbeat")
        return driver.get_members(group).get()

    assert in_child(work) == {driver._member_id}


def test_a_worker_neither_has_nor_ends_what_belongs_to_its_parent(
    coordinators: Coordinators,
) -> None:
    driver, group = coordinators(start_heart=True), fresh("group")
    lock = driver.get_lock(fresh("lock"))
    assert lock.acquire()
    driver.join_group_create(group)
    driver.watch_elected_as_leader(group, lambda _: None)
    driver.run_watchers()

    def work() -> Any:
        seen = [lock.acquired, lock.release(), lock.acquire(blocking=False)]
        seen += [driver.has_joined(group), driver.stand_down_group_leader(group)]
        driver.stop()
        return seen

    assert in_child(work) == [False] * 5
    assert lock.is_still_owner()
    assert driver.get_members(group).get() == {driver.get_leader(group).get()}


# The threads of eventlet survive a fork. oslo.service gets rid of them with a new hub.
GREEN_WORKER = """
import eventlet
eventlet.monkey_patch()
import os, signal, sys
from tooz import coordination
coordinator = coordination.get_coordinator(f"roster://{sys.argv[1]}/?timeout=5", b"api")
coordinator.start(start_heart=True)
lock = coordinator.get_lock(sys.argv[2].encode())
worker = os.fork()
if worker == 0:
    signal.alarm(60)
    eventlet.hubs.use_hub()
    acquired, beats = lock.acquire(), coordinator.heart.beats
    while coordinator.heart.beats == beats:
        eventlet.sleep(0.05)
    os._exit(0 if acquired else 1)
assert os.waitpid(worker, 0)[1] == 0
assert lock.acquire(timeout=60)
"""


def test_a_worker_under_eventlet_has_its_own_session_and_heart() -> None:
    pytest.importorskip("eventlet", reason="eventlet is not installed")
    command = [sys.executable, "-c", GREEN_WORKER, ENDPOINT, fresh("lock").decode()]
    subprocess.run(command, check=True, timeout=120)
