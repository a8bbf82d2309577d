"""Waits for a lock while periodically checking the session.

A node does not respond to a lock request until the lock is acquired or the wait times out. So the
client cannot distinguish a lock that someone else holds from a hung node or a cluster without a
quorum. The request therefore runs in its own thread, while the waiting thread periodically reads
the session from any node that responds.
"""

from __future__ import annotations

import enum
import threading
import time
from typing import List, Optional

from roster_client import (
    AcquiredLock,
    Cancellation,
    Client,
    LockHeld,
    NotFound,
    Outcome,
    RosterError,
    StaleFencingToken,
    Unavailable,
)

from .session import Session

# Maximum wait of a single request; nodes limit it to 10 minutes. A longer wait uses several
# requests, each sent before the previous one times out, so that the owner keeps its place in the
# queue.
REQUEST_SECONDS_MAX = 600.0

# During a long wait, the next request is sent this long before the previous one ends.
OVERLAP_SECONDS = 60.0

# Interval at which a lock waiter checks its session, unless the heartbeat interval is shorter.
_CHECK_INTERVAL_SECONDS_MAX = 1.0

# Timeout of one check of the session, long enough to outlast a Raft election. This timeout plus the
# check interval is under five seconds. So a wait for a lock fails within five seconds after the
# cluster has become unavailable.
_CHECK_SECONDS_MAX = 3.8

# Minimum time that a check of the session gives one node to respond before it tries the next node.
_NODE_SECONDS_MIN = 0.25

# Extra time to wait for the response to a lock request. It applies after the caller's deadline has
# passed, and after a session check has shown that this owner holds the lock.
_GRACE_SECONDS = 0.5

# Pause before a failed request is retried.
_RETRY_PAUSE_SECONDS = 0.2


class QueueStatus(enum.Enum):
    """The status of an owner in the queue of a lock."""

    ABSENT = "absent"
    WAITING = "waiting"
    HOLDING = "holding"


class LockOwner:
    """A contender for a lock, identified by a session and an owner name. The contender has one
    place in the lock's queue, however many requests it sends."""

    def __init__(
        self, client: Client, lock: str, session: Session, owner: str, shared: bool
    ) -> None:
        self.session = session
        self.owner = owner
        self.lock = lock
        self._client = client
        self._shared = shared

    def acquire(
        self, wait: float = 0.0, cancellation: Optional[Cancellation] = None
    ) -> AcquiredLock:
        """Requests the lock. An owner that is already waiting keeps its queue position. Raises
        :class:`LockHeld` if the lock was not free in time."""
        return self._client.acquire_lock(
            self.lock,
            self.session.id,
            owner=self.owner,
            shared=self._shared,
            wait=wait,
            cancellation=cancellation,
        )

    def status(self) -> QueueStatus:
        """Reads the session from the cluster and returns this owner's status in the lock's queue.
        Raises :class:`NotFound` (``unknown-session``) if the session has ended."""
        session = self._client.session(
            self.session.id, timeout=_CHECK_SECONDS_MAX, node_timeout_min=_NODE_SECONDS_MIN
        )
        for lock in session.get("locks", ()):
            if (lock.get("name"), lock.get("owner")) == (self.lock, self.owner):
                waiting = lock.get("fencing_token") is None
                return QueueStatus.WAITING if waiting else QueueStatus.HOLDING
        return QueueStatus.ABSENT

    def leave_queue(self) -> None:
        """Leaves the queue, and releases the lock if it is held."""
        self._client.leave_lock_queue(self.lock, self.session.id, self.owner)


class WaitingRequest:
    """A lock request that waits in a thread of its own."""

    def __init__(self, owner: LockOwner, wait: float) -> None:
        self._owner = owner
        self._wait = wait
        self._started_at = time.monotonic()
        self._done = threading.Event()
        self._cancellation = Cancellation()
        self._acquired: Optional[AcquiredLock] = None
        self._error: Optional[BaseException] = None
        threading.Thread(target=self._run, name="roster-lock", daemon=True).start()

    def _run(self) -> None:
        try:
            self._acquired = self._owner.acquire(self._wait, self._cancellation)
        except BaseException as error:
            self._error = error
        finally:
            self._done.set()

    def ends_within(self, seconds: float) -> bool:
        """Waits up to ``seconds`` for the response and returns whether it has arrived."""
        return self._done.wait(max(seconds, 0.0))

    @property
    def is_over(self) -> bool:
        return self._done.is_set()

    @property
    def ends_at(self) -> float:
        """The monotonic time at which the wait of the request ends."""
        return self._started_at + self._wait

    def result(self) -> Optional[AcquiredLock]:
        """Returns the result of the completed request: the acquired lock, or ``None`` if the
        request failed with a retryable error. Raises other errors."""
        error = self._error
        if error is None:
            return self._acquired
        # 429 means that the queue is full. That can last a long time, so it is reported instead of
        # retried.
        if isinstance(error, RosterError) and error.retryable and error.status != 429:
            return None
        raise error

    @property
    def error(self) -> Optional[BaseException]:
        return self._error

    def cancel(self) -> None:
        """Cancels the request and ends its thread. This gives up the lock or the place in its
        queue, unless the owner has sent a newer request."""
        self._cancellation.cancel()


class LockWait:
    """Waits for a lock on behalf of one contender. ``until`` is the deadline in monotonic time, or
    ``None`` to wait indefinitely."""

    def __init__(self, owner: LockOwner, until: Optional[float]) -> None:
        self._owner = owner
        self._until = until
        self._check_interval = min(owner.session.heartbeat_interval, _CHECK_INTERVAL_SECONDS_MAX)
        self._failing_since: Optional[float] = None
        # All requests so far. Earlier ones stay open: cancelling one before the newest has reached
        # a node would give up the owner's place in the queue.
        self._requests: List[WaitingRequest] = []

    def run(self) -> Optional[AcquiredLock]:
        """Waits for the lock. Returns ``None`` if the wait times out.

        Errors from the Roster client are propagated. The lock may have been acquired despite such
        an error, so the caller must release the lock."""
        try:
            self._send_request()
            while not self._is_over(_GRACE_SECONDS):
                try:
                    acquired = self._wait_for_response() or self._check()
                except LockHeld:
                    if self._is_over():
                        return None
                    # The node responded with `lock-held` before the deadline. Either an older
                    # request ended and removed this owner from the queue, or the node can no longer
                    # watch the lock. Send a new request.
                    time.sleep(_RETRY_PAUSE_SECONDS)
                    self._send_request()
                    continue
                if acquired is not None:
                    return acquired
            self._leave_queue()
            return None
        except RosterError as error:
            error.outcome = Outcome.UNKNOWN
            raise
        finally:
            for request in self._requests:
                request.cancel()

    def _send_request(self) -> None:
        """Sends a request to wait for the lock. An owner that is already in the lock's queue does
        not lose its position."""
        left = REQUEST_SECONDS_MAX if self._until is None else max(self._until - _now(), 0.0)
        self._requests.append(WaitingRequest(self._owner, min(left, REQUEST_SECONDS_MAX)))

    def _wait_for_response(self) -> Optional[AcquiredLock]:
        """Waits for the response to the newest lock request, but only until the next check of the
        session is due. Returns ``None`` if no response has granted the lock by then."""
        newest = self._requests[-1]
        if not newest.ends_within(self._next_check_at() - _now()):
            return None
        acquired = newest.result()
        return acquired if acquired is None or len(self._requests) == 1 else self._confirm()

    def _next_check_at(self) -> float:
        at = _now() + self._check_interval
        if self._until is not None and self._is_last_request():
            return min(at, self._until + _GRACE_SECONDS)
        return min(at, self._requests[-1].ends_at - OVERLAP_SECONDS)

    def _check(self) -> Optional[AcquiredLock]:
        """Checks the session, and returns the lock if the cluster reports that the owner holds it.
        Otherwise, sends a new lock request if the most recent request has failed or is about to
        time out."""
        status = self._owner.status()
        newest = self._requests[-1]
        if status is QueueStatus.HOLDING:
            if newest.ends_within(_GRACE_SECONDS):
                return self._wait_for_response() or self._confirm()
            return self._confirm()
        if status is QueueStatus.WAITING and not newest.is_over:
            self._failing_since = None
            if not self._is_last_request() and _now() >= newest.ends_at - OVERLAP_SECONDS:
                self._send_request()
        else:
            self._retry(newest)
        return None

    def _retry(self, failed: WaitingRequest) -> None:
        """Sends another lock request after a short pause. Called when the most recent request has
        failed. Also called when the node that received the request hangs before adding the owner to
        the lock's queue."""
        now = _now()
        if self._failing_since is None:
            self._failing_since = now
        elif now - self._failing_since > _CHECK_SECONDS_MAX:
            raise failed.error or Unavailable("the nodes respond to reads but not to lock requests")
        time.sleep(_RETRY_PAUSE_SECONDS)
        if not self._is_over():
            self._send_request()

    def _confirm(self) -> AcquiredLock:
        """Sends one more lock request, which returns immediately. Called when the owner already
        holds the lock.

        Cancelling an owner's most recent request releases the lock. The extra request becomes the
        most recent one, so the earlier requests can then be cancelled safely."""
        return self._owner.acquire()

    def _leave_queue(self) -> None:
        try:
            self._owner.leave_queue()
        except (StaleFencingToken, NotFound):
            # The owner neither held the lock nor waited for it.
            pass

    def _is_last_request(self) -> bool:
        return self._until is not None and self._requests[-1].ends_at >= self._until

    def _is_over(self, grace: float = 0.0) -> bool:
        return self._until is not None and _now() >= self._until + grace


def acquire(owner: LockOwner, until: Optional[float]) -> Optional[AcquiredLock]:
    """Acquires a lock, waiting for it if necessary. ``until`` is the deadline in monotonic time, or
    ``None`` for no limit. Returns ``None`` if the lock was not free in time."""
    try:
        # The first request does not wait, so a free lock takes a single request and no other
        # thread.
        return owner.acquire()
    except LockHeld:
        if until is not None and _now() >= until:
            return None
    return LockWait(owner, until).run()


def _now() -> float:
    return time.monotonic()
