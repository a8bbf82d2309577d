"""Waiting for a lock, with a scripted client."""

from __future__ import annotations

import threading
from typing import Any, Callable, Dict, Iterator, List, Optional

import pytest
from tooz import coordination

from roster_client import (
    AcquiredLock,
    Cancellation,
    Client,
    LockHeld,
    NotFound,
    Outcome,
    StaleFencingToken,
    Unavailable,
)
from roster_openstack import lock_wait, locks
from roster_openstack.encoding import Ids
from roster_openstack.locks import RosterLock
from roster_openstack.session import Session

ACQUIRED = AcquiredLock(name="lock", fencing_token=813, mode="exclusive", revision=813)
SESSION_LOST = NotFound("no such session", code="unknown-session", status=404)
HELD = LockHeld("held", code="lock-held", status=409)
BROKEN = Unavailable("the connection broke", outcome=Outcome.UNKNOWN, retryable=True)
FULL = Unavailable("the queue is full", code="rate-limited", status=429, retryable=True)
SILENT = Unavailable("no response", retryable=True)


class Clock:
    """A clock that only advances when a test sets it."""

    def __init__(self) -> None:
        self.now = 1_000.0

    def __call__(self) -> float:
        return self.now


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    monkeypatch.setattr(lock_wait, "_now", clock)
    monkeypatch.setattr(locks, "_now", clock)
    # Check the lock almost immediately, so that the tests are fast.
    monkeypatch.setattr(lock_wait, "_CHECK_INTERVAL_SECONDS_MAX", 0.01)
    monkeypatch.setattr(lock_wait, "_GRACE_SECONDS", 0.01)
    monkeypatch.setattr(lock_wait, "_RETRY_PAUSE_SECONDS", 0.0)
    return clock


class Scripted(Client):
    """A client whose lock requests and session reads are scripted.

    ``request`` is called for each lock request, with its wait in seconds. ``status`` is called for
    each read of the session. It returns the lock's entry in the session's list of locks, or
    ``None`` for no entry."""

    def __init__(
        self,
        request: Callable[[float], AcquiredLock],
        status: Callable[[], Optional[Dict[str, Any]]],
    ) -> None:
        super().__init__("127.0.0.1:1")
        self.waits: List[float] = []
        self.left_queue = 0
        self.cancellations: List[Cancellation] = []
        self._request = request
        self._status = status

    def acquire_lock(self, name: str, session: str, **named: Any) -> AcquiredLock:
        self.waits.append(named["wait"])
        if named.get("cancellation") is not None:
            self.cancellations.append(named["cancellation"])
        self.owner = named["owner"]
        return self._request(named["wait"])

    def session(self, session: str, **named: Any) -> Dict[str, Any]:
        entry = self._status()
        own = [] if entry is None else [{"name": "lock", "owner": self.owner, **entry}]
        return {"locks": [{"name": "other", "owner": self.owner, "fencing_token": 1}, *own]}

    def leave_lock_queue(self, name: str, session: str, owner: str = "") -> None:
        self.left_queue += 1
        raise StaleFencingToken("not in the queue")


class Driver:
    """A fake tooz driver, with only the members that a lock needs."""

    def __init__(self, client: Client) -> None:
        self.client = client
        self.ids = Ids()
        self.uncertain_locks = 0
        self.renewed = 0
        self.safe = True
        self.sessions = 1

    def session(self) -> Session:
        driver = self

        class FakeSession(Session):
            def __init__(self) -> None:
                self.id = str(driver.sessions)

            @property
            def heartbeat_interval(self) -> float:
                return 5.0

            def renew(self, *_: Any, **__: Any) -> None:
                driver.renewed += 1
                driver.safe = True

            def is_safe(self) -> bool:
                return driver.safe

            def forget(self, owner: str) -> None:
                pass

        return FakeSession()

    def replace_session(self, lost: Session) -> Session:
        self.sessions += 1
        return self.session()

    def release_later(self, lock: str, session: Session, owner: str) -> None:
        self.uncertain_locks += 1

    def keep_alive_for(self, session: Session, owner: str) -> None:
        pass


def lock_of(driver: Driver) -> RosterLock:
    return RosterLock(driver, b"lock")  # type: ignore[arg-type]


class HangingRequest:
    """A request that gets no response before the end of the test."""

    def __init__(self) -> None:
        self.over = threading.Event()

    def __call__(self) -> AcquiredLock:
        self.over.wait(60)
        raise BROKEN


@pytest.fixture
def hanging() -> Iterator[HangingRequest]:
    hanging = HangingRequest()
    yield hanging
    hanging.over.set()


def test_after_a_loss_of_the_session_only_the_remaining_time_is_waited(clock: Clock) -> None:
    def request(wait: float) -> AcquiredLock:
        if wait == 0:
            raise HELD
        clock.now += 6.0
        raise SESSION_LOST if len(client.waits) == 2 else HELD

    client = Scripted(request, lambda: {"fencing_token": None})
    driver = Driver(client)
    assert lock_of(driver).acquire(timeout=10) is False
    assert client.waits == [0, 10, 0, 4]
    assert driver.sessions == 2


def test_a_loss_of_the_session_does_not_extend_a_request_without_a_wait(clock: Clock) -> None:
    def request(wait: float) -> AcquiredLock:
        clock.now += 1.0
        raise SESSION_LOST if len(client.waits) == 1 else HELD

    client = Scripted(request, lambda: None)
    assert lock_of(Driver(client)).acquire(blocking=False) is False
    assert client.waits == [0, 0]


def test_a_lock_found_by_a_check_is_confirmed_before_the_hanging_request_is_cancelled(
    clock: Clock, hanging: HangingRequest
) -> None:
    def request(wait: float) -> AcquiredLock:
        if wait > 0:
            return hanging()
        if len(client.waits) == 1:
            raise HELD
        assert not client.cancellations[0].is_cancelled
        return ACQUIRED

    client = Scripted(request, lambda: {"fencing_token": 813})
    driver = Driver(client)
    lock = lock_of(driver)
    assert lock.acquire() is True
    assert lock.fencing_token == 813 and lock.acquired
    assert client.waits == [0, lock_wait.REQUEST_SECONDS_MAX, 0]
    assert client.cancellations[0].is_cancelled and driver.uncertain_locks == 0


def test_a_request_that_did_not_arrive_is_retried(clock: Clock, hanging: HangingRequest) -> None:
    def request(wait: float) -> AcquiredLock:
        if len(client.waits) == 1:
            raise HELD
        return hanging() if len(client.waits) == 2 else ACQUIRED

    client = Scripted(request, lambda: None)
    assert lock_of(Driver(client)).acquire() is True
    # After it gets the lock, the client sends one more request, with wait 0. Cancelling the hanging
    # request is then safe: only cancelling the newest request releases the lock.
    assert client.waits == [0, lock_wait.REQUEST_SECONDS_MAX, lock_wait.REQUEST_SECONDS_MAX, 0]


def test_an_owner_that_lost_its_place_requests_the_lock_again(clock: Clock) -> None:
    def request(wait: float) -> AcquiredLock:
        if len(client.waits) < 3:
            raise HELD
        return ACQUIRED

    client = Scripted(request, lambda: {"fencing_token": None})
    assert lock_of(Driver(client)).acquire() is True


def test_a_request_that_hangs_beyond_the_timeout_is_cancelled(
    clock: Clock, hanging: HangingRequest
) -> None:
    def request(wait: float) -> AcquiredLock:
        if wait == 0:
            raise HELD
        return hanging()

    def status() -> Dict[str, Any]:
        clock.now += 20
        return {"fencing_token": None}

    client = Scripted(request, status)
    driver = Driver(client)
    assert lock_of(driver).acquire(timeout=10) is False
    assert (client.left_queue, driver.uncertain_locks) == (1, 0)
    assert client.cancellations[0].is_cancelled


def test_a_failed_check_ends_the_wait(clock: Clock, hanging: HangingRequest) -> None:
    def request(wait: float) -> AcquiredLock:
        if wait == 0:
            raise HELD
        return hanging()

    def status() -> Dict[str, Any]:
        raise SILENT

    client = Scripted(request, status)
    driver = Driver(client)
    with pytest.raises(coordination.ToozConnectionError):
        lock_of(driver).acquire()
    assert driver.uncertain_locks == 1 and client.cancellations[0].is_cancelled


def test_repeated_failures_of_requests_end_the_wait_even_if_checks_succeed(clock: Clock) -> None:
    def request(wait: float) -> AcquiredLock:
        if wait == 0:
            raise HELD
        clock.now += 1
        raise BROKEN

    client = Scripted(request, lambda: None)
    driver = Driver(client)
    with pytest.raises(coordination.ToozConnectionError, match="the connection broke"):
        lock_of(driver).acquire()
    assert driver.uncertain_locks == 1


def test_a_full_queue_is_reported_immediately(clock: Clock) -> None:
    def request(wait: float) -> AcquiredLock:
        raise HELD if wait == 0 else FULL

    client = Scripted(request, lambda: None)
    with pytest.raises(coordination.ToozConnectionError, match="the queue is full"):
        lock_of(Driver(client)).acquire()
    assert len(client.waits) == 2


def test_a_session_that_may_have_expired_is_renewed_before_the_lock_counts_as_acquired(
    clock: Clock,
) -> None:
    driver = Driver(Scripted(lambda wait: ACQUIRED, lambda: None))
    driver.safe = False
    lock = lock_of(driver)
    assert lock.acquire() is True
    assert lock.acquired and driver.renewed == 1
