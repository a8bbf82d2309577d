"""Locks on a real cluster."""

from __future__ import annotations

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any, List

import pytest
import tooz
from tooz import coordination

from roster_client import Client, Outcome, Unavailable
from roster_openstack import lock_wait

from ..cluster import TIMEOUT_SECONDS, needs_cluster, wait_for
from .coordinators import Coordinators, Requests, coordinators, fresh, requests

__all__ = ["coordinators", "requests"]

pytestmark = needs_cluster


def waiting(coordinators: Coordinators, lock: Any) -> int:
    return coordinators.client.get_lock(lock._lock_name).waiting


def test_each_holder_has_a_larger_fencing_token(
    coordinators: Coordinators,
) -> None:
    name = fresh("lock")
    one, two = coordinators().get_lock(name), coordinators().get_lock(name)
    tokens: List[Any] = []
    for lock in (one, two, one):
        assert lock.fencing_token is None and not lock.acquired
        with lock:
            tokens.append(lock.fencing_token)
            assert lock.acquired and lock.is_still_owner()
        assert not lock.is_still_owner()
    assert tokens == sorted(set(tokens))


def test_a_waiter_keeps_its_place_when_its_request_is_renewed(
    coordinators: Coordinators, monkeypatch: pytest.MonkeyPatch, requests: Requests
) -> None:
    monkeypatch.setattr(lock_wait, "REQUEST_SECONDS_MAX", 10.0)
    monkeypatch.setattr(lock_wait, "OVERLAP_SECONDS", 9.5)
    name = fresh("lock")
    held, first, second = (coordinators().get_lock(name) for _ in range(3))
    assert held.acquire()

    def lock_requests() -> int:
        return sum(target.endswith("/acquire") for _, target in requests)

    with ThreadPoolExecutor(2) as pool:
        first_acquired = pool.submit(first.acquire)
        wait_for(lambda: waiting(coordinators, held) == 1, "the first waiter")
        second_acquired = pool.submit(second.acquire)
        wait_for(lambda: waiting(coordinators, held) == 2, "the second waiter")
        requests.clear()
        wait_for(lambda: lock_requests() >= 4, "two further requests of each waiter")
        assert waiting(coordinators, held) == 2
        assert held.release()
        assert first_acquired.result() is True
        assert first.is_still_owner() and not second_acquired.done()
        assert first.release()
        assert second_acquired.result() is True
    assert second.is_still_owner()


def test_a_wait_over_several_requests_ends_without_the_lock(
    coordinators: Coordinators, monkeypatch: pytest.MonkeyPatch, requests: Requests
) -> None:
    monkeypatch.setattr(lock_wait, "REQUEST_SECONDS_MAX", 0.4)
    monkeypatch.setattr(lock_wait, "OVERLAP_SECONDS", 0.2)
    name = fresh("lock")
    held, wanted = coordinators().get_lock(name), coordinators().get_lock(name)
    assert held.acquire()
    requests.clear()
    assert wanted.acquire(timeout=1) is False
    assert sum(target.endswith("/acquire") for _, target in requests) > 2
    wait_for(lambda: waiting(coordinators, held) == 0, "an empty queue")


def test_a_waiter_leaves_the_queue_after_its_timeout(
    coordinators: Coordinators,
) -> None:
    name = fresh("lock")
    held, wanted = coordinators().get_lock(name), coordinators().get_lock(name)
    assert held.acquire()
    assert wanted.acquire(blocking=0.05) is False
    assert wanted.acquire(timeout=0.05) is False
    assert wanted.acquire(blocking=False) is False
    assert waiting(coordinators, held) == 0
    assert not wanted.acquired


def test_the_session_is_renewed_during_a_wait_without_a_heartbeat_thread(
    coordinators: Coordinators, requests: Requests
) -> None:
    name = fresh("lock")
    holder, waiter = coordinators(), coordinators(timeout=3)
    held, wanted = holder.get_lock(name), waiter.get_lock(name)
    assert held.acquire()
    session = waiter.session().id
    heartbeat = f"/v1/sessions/{session}/heartbeat"
    with ThreadPoolExecutor(1) as pool:
        acquired = pool.submit(wanted.acquire)
        # Keep the waiter waiting for longer than its session's timeout: five heartbeats.
        wait_for(lambda: [t for _, t in requests].count(heartbeat) >= 5, "five heartbeats")
        assert held.release()
        assert acquired.result() is True
    assert waiter.session().id == session


def test_a_held_lock_is_renewed_without_a_heartbeat_thread_until_its_release(
    coordinators: Coordinators,
) -> None:
    # networking-generic-switch starts no heart, and does not wait for its locks.
    driver, idle, group = coordinators(timeout=5), coordinators(timeout=6), fresh("group")
    observer = coordinators(timeout=3600)
    lock = driver.get_lock(fresh("lock"))
    assert lock.acquire(blocking=False)
    driver.join_group_create(group)
    idle.join_group(group).get()
    wait_for(lambda: idle._member_id not in observer.get_members(group).get(), "an expiry")
    assert lock.is_still_owner()
    assert lock.release()
    wait_for(lambda: not observer.get_members(group).get(), "the end of the heartbeats")


class Interruption(BaseException):
    """Like ``eventlet.Timeout`` and ``KeyboardInterrupt``, this is not an ``Exception``."""


def interrupt(*arguments: Any, **named: Any) -> None:
    raise Interruption


@pytest.mark.parametrize("start_heart", [True, False])
def test_an_interrupted_release_is_completed(
    coordinators: Coordinators, monkeypatch: pytest.MonkeyPatch, start_heart: bool
) -> None:
    driver, name = coordinators(start_heart=start_heart, timeout=5), fresh("lock")
    lock = driver.get_lock(name)
    assert lock.acquire()
    with monkeypatch.context() as patched, pytest.raises(Interruption):
        patched.setattr(Client, "release_lock", interrupt)
        lock.release()
    assert driver.get_lock(name).acquire(timeout=TIMEOUT_SECONDS)
    assert not lock.acquired


def test_an_interrupted_heartbeat_leaves_its_releases_to_the_next_one(
    coordinators: Coordinators, monkeypatch: pytest.MonkeyPatch
) -> None:
    driver, name = coordinators(timeout=3600), fresh("lock")
    lock = driver.get_lock(name)
    assert lock.acquire()
    with monkeypatch.context() as patched:
        patched.setattr(Client, "release_lock", interrupt)
        patched.setattr(Client, "leave_lock_queue", interrupt)
        for call in (lock.release, driver.heartbeat):
            with pytest.raises(Interruption):
                call()
    driver.heartbeat()
    assert driver.get_lock(name).acquire(blocking=False)


def test_threads_that_share_a_lock_object_release_their_own_acquisitions(
    coordinators: Coordinators,
) -> None:
    driver, name = coordinators(), fresh("lock")
    lock = driver.get_lock(name)
    with ThreadPoolExecutor(1) as pool:
        assert lock.acquire()
        acquired = pool.submit(lock.acquire)
        wait_for(lambda: waiting(coordinators, lock) == 1, "a waiter")
        assert driver.get_lock(name).break_()
        assert acquired.result() is True
        # The pool's thread holds the lock, so a release by this thread must have no effect.
        assert lock.release() is False
        assert lock.is_still_owner()
        assert pool.submit(lock.release).result() is True
    assert not lock.acquired


def test_shared_holders_exclude_exclusive_ones(
    coordinators: Coordinators,
) -> None:
    name = fresh("lock")
    one, two, alone = (coordinators().get_lock(name) for _ in range(3))
    assert one.acquire(shared=True) and two.acquire(shared=True) and one.acquire(shared=True)
    assert not alone.acquire(blocking=False)
    assert [one.release() for _ in range(3)] == [True, True, False]
    assert two.is_still_owner()
    assert not alone.acquire(blocking=False)
    assert two.release()
    assert alone.acquire(blocking=False)


def test_a_lock_reports_the_loss_of_its_session_and_its_release_changes_nothing(
    coordinators: Coordinators,
) -> None:
    name = fresh("lock")
    driver, other = coordinators(), coordinators()
    lock, next_lock = driver.get_lock(name), other.get_lock(name)
    assert lock.acquire()
    coordinators.lose_session(driver)
    assert next_lock.acquire(blocking=False)
    driver.heartbeat()
    assert not lock.acquired and lock.fencing_token is None
    assert lock.release() is False
    assert lock.heartbeat() is False
    assert not lock.is_still_owner()
    assert next_lock.is_still_owner()
    assert next_lock.release()
    # The driver replaces the lost session, so the same lock object can be acquired again.
    assert lock.acquire(blocking=False) and lock.heartbeat()


def test_a_wait_continues_with_another_session_after_a_loss(
    coordinators: Coordinators,
) -> None:
    name = fresh("lock")
    holder, waiter = coordinators(), coordinators()
    held, wanted = holder.get_lock(name), waiter.get_lock(name)
    assert held.acquire()
    with ThreadPoolExecutor(1) as pool:
        acquired = pool.submit(wanted.acquire)
        wait_for(lambda: waiting(coordinators, held) == 1, "a waiter")
        coordinators.lose_session(waiter)
        wait_for(lambda: waiting(coordinators, held) == 1, "a waiter again")
        assert held.release()
        assert acquired.result() is True
    assert wanted.is_still_owner()


def test_a_stop_ends_a_wait(coordinators: Coordinators) -> None:
    name = fresh("lock")
    held, waiter = coordinators().get_lock(name), coordinators()
    assert held.acquire()
    with ThreadPoolExecutor(1) as pool:
        acquired = pool.submit(waiter.get_lock(name).acquire)
        wait_for(lambda: waiting(coordinators, held) == 1, "a waiter")
        waiter.stop()
        with pytest.raises(tooz.ToozError):
            acquired.result()
    assert waiting(coordinators, held) == 0


def test_a_lock_whose_acquisition_had_an_unknown_outcome_is_released(
    coordinators: Coordinators, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The timeout is so long that the only heartbeat is that of this test.
    driver, name = coordinators(timeout=3600), fresh("lock")
    lock = driver.get_lock(name)
    acquire = Client.acquire_lock
    broken = Unavailable("the connection broke", outcome=Outcome.UNKNOWN, retryable=True)

    def lose_response(client: Client, *arguments: Any, **named: Any) -> Any:
        acquire(client, *arguments, **named)
        raise broken

    def fail(client: Client, *arguments: Any) -> Any:
        raise broken

    with monkeypatch.context() as patched:
        patched.setattr(Client, "acquire_lock", lose_response)
        patched.setattr(Client, "leave_lock_queue", fail)
        with pytest.raises(tooz.ToozError):
            lock.acquire()
    assert not lock.acquired
    assert not driver.get_lock(name).acquire(blocking=False)
    driver.heartbeat()
    assert driver.get_lock(name).acquire(blocking=False)


@pytest.mark.parametrize("seconds", [float("nan"), float("inf")])
def test_an_infinite_number_of_seconds_is_rejected(
    coordinators: Coordinators, seconds: float
) -> None:
    lock = coordinators().get_lock(fresh("lock"))
    for wait in ({"blocking": seconds}, {"timeout": seconds}):
        with pytest.raises(ValueError, match="cannot wait"):
            lock.acquire(**wait)  # type: ignore[arg-type]
    assert not lock.acquired


def test_a_lock_whose_name_is_not_utf8_fails_like_others(coordinators: Coordinators) -> None:
    name = fresh("lock") + b"\xff"
    held, wanted = coordinators().get_lock(name), coordinators().get_lock(name)
    with held, pytest.raises(coordination.LockAcquireFailed, match="xff"):
        with wanted(blocking=False):
            pass


def test_breaking_a_free_lock_returns_false(coordinators: Coordinators) -> None:
    lock = coordinators().get_lock(fresh("lock"))
    assert lock.break_() is False
    assert lock.heartbeat() is False
    with pytest.raises(ValueError, match="name"):
        coordinators().get_lock(b"")


def test_threads_exclude_each_other(coordinators: Coordinators) -> None:
    driver, name = coordinators(), fresh("lock")
    inside, most = [0], [0]

    def work() -> None:
        with driver.get_lock(name):
            inside[0] += 1
            most[0] = max(most[0], inside[0])
            time.sleep(0.001)
            inside[0] -= 1

    threads = [threading.Thread(target=work) for _ in range(12)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert (inside[0], most[0]) == (0, 1)
