"""Holding a lock, or leading an election, with a dedicated session that a thread keeps alive."""

from __future__ import annotations

import logging
import math
import os
import random
import socket
import threading
from types import TracebackType
from typing import TYPE_CHECKING, Callable, Optional, Type

from .clock import lease_now
from .errors import (
    LockHeld,
    LockLost,
    NotFound,
    Outcome,
    RosterError,
    StaleFencingToken,
    Unavailable,
)
from .forks import PerProcess, Process
from .heartbeat_schedule import INTERVAL_SECONDS_MIN, HeartbeatSchedule

if TYPE_CHECKING:
    from .client import Client

_log = logging.getLogger(__name__)

# The longest time that one request may wait for a lock or election. Nodes reject longer waits.
_WAIT_SECONDS_MAX = 600.0

# Safety margin, as a fraction of the TTL: the client stops relying on a session (its lease ends)
# this long before the session could expire.
_MARGIN = 0.2

# Interval at which `wait_lost` checks the lease. One long wait could overshoot the end of the
# lease, because the clock of `Event.wait` stops while the machine is suspended.
_CHECK_INTERVAL_SECONDS = 0.1

# Bounds of the timeout for one node to respond to a heartbeat.
_NODE_TIMEOUT_SECONDS_MAX = 5.0
_NODE_TIMEOUT_SECONDS_MIN = 0.25


class SessionHandle:
    """Opens a session and keeps it alive with heartbeats from a background thread. Instances, locks
    and election candidacies can be attached to the session, and are removed when it ends. If the
    handle is used in a ``with`` block, the session is closed when the block exits.

    The *lease* is the time during which this process can rely on the session. It starts when the
    last acknowledged heartbeat was *sent*, and lasts four fifths of the TTL, so that it ends before
    the session can expire. Once the lease has run out, the thread permanently stops sending
    heartbeats.

    A forked child gets its own session and thread when it first reads :attr:`id`. Until then, the
    child has no lease, and :meth:`close` does nothing."""

    def __init__(self, client: Client, *, ttl: Optional[float] = None, name: str = "") -> None:
        self._own = PerProcess(lambda: _ProcessSession(client, ttl, name))
        self._own.get()

    @property
    def id(self) -> str:
        """The full id of the session. Keep it secret: anybody who knows it can use the session."""
        return self._own.get().id

    def is_safe(self) -> bool:
        """Returns true if the session is known to be alive, and false if it may have ended."""
        return self.safe_for() > 0

    def safe_for(self) -> float:
        """Returns the number of seconds until :meth:`is_safe` becomes false, assuming that no
        further heartbeat is acknowledged. Returns 0 if :meth:`is_safe` is already false."""
        own = self._own.existing()
        return 0.0 if own is None else own.safe_for()

    def wait_lost(self, timeout: Optional[float] = None) -> bool:
        """Blocks for as long as the session is known to be alive. Returns true when the session is
        closed or may have been lost. Returns false if ``timeout`` seconds pass first."""
        own = self._own.existing()
        return own is None or own.wait_lost(timeout)

    def close(self) -> None:
        """Closes the session. If no node responds, the session is left to expire."""
        own = self._own.existing()
        if own is not None:
            own.close()

    def __enter__(self) -> SessionHandle:
        return self

    def __exit__(
        self,
        kind: Optional[Type[BaseException]],
        error: Optional[BaseException],
        trace: Optional[TracebackType],
    ) -> None:
        self.close()


class _ProcessSession:
    """The per-process state of a :class:`SessionHandle`: a session and its heartbeat thread."""

    def __init__(self, client: Client, ttl: Optional[float], name: str) -> None:
        self._client = client
        self.process = Process()
        sent_at = lease_now()
        opened = client.open_session(ttl=ttl, name=name)
        self.id = opened.session
        self._safe_until = sent_at + opened.ttl * (1 - _MARGIN)
        self._schedule = HeartbeatSchedule(opened.heartbeat_interval)
        # Called after each heartbeat. Returns false if the lock that needs this session is lost.
        self.check: Callable[[], bool] = lambda: True
        self._stop = threading.Event()
        self._lost = threading.Event()
        self._thread = threading.Thread(target=self._run, name="roster-session", daemon=True)
        self._thread.start()

    def is_safe(self) -> bool:
        return self.safe_for() > 0

    def safe_for(self) -> float:
        if self._lost.is_set() or not self.process.is_current:
            return 0.0
        return max(0.0, self._safe_until - lease_now())

    def wait_lost(self, timeout: Optional[float]) -> bool:
        until = math.inf if timeout is None else lease_now() + timeout
        # The heartbeat thread may notice the end of the lease late, so poll the lease instead of
        # relying on `_lost` alone.
        while self.is_safe():
            left = until - lease_now()
            if left <= 0:
                break
            self._lost.wait(min(left, self.safe_for(), _CHECK_INTERVAL_SECONDS))
        return not self.is_safe()

    def close(self) -> None:
        self._stop.set()
        if threading.current_thread() is not self._thread:
            self._thread.join()
        try:
            self._client.close_session(self.id)
        except NotFound:
            pass
        except RosterError as error:
            _log.warning("a session stays open until it expires: %s", error)

    def _run(self) -> None:
        try:
            self._send_heartbeats()
        finally:
            self._lost.set()

    def _send_heartbeats(self) -> None:
        sent_at = lease_now()
        while True:
            pause = self._schedule.pause(self.safe_for(), random.random())
            if not self._schedule.is_failing:
                pause += sent_at - lease_now()
            if self._stop.wait(max(min(pause, self.safe_for()), INTERVAL_SECONDS_MIN)):
                return
            sent_at = lease_now()
            if not self.is_safe() or not self._heartbeat(sent_at):
                return

    def _heartbeat(self, sent_at: float) -> bool:
        """Sends one heartbeat. Returns whether the session may still exist."""
        interval = self._schedule.interval
        node_timeout = max(min(interval / 2, _NODE_TIMEOUT_SECONDS_MAX), _NODE_TIMEOUT_SECONDS_MIN)
        try:
            renewed = self._client.session_heartbeat(
                self.id,
                # The call must not outlast the lease (`safe_for`), so that this thread notices in
                # time when the session may have expired.
                timeout=min(max(interval, node_timeout), self.safe_for()),
                node_timeout_min=node_timeout,
            )
        except NotFound:
            return False
        except RosterError as error:
            self._schedule.failed(error.retry_after)
            return True
        self._safe_until = sent_at + renewed.ttl * (1 - _MARGIN)
        self._schedule.succeeded(renewed.heartbeat_interval, lease_now() - sent_at)
        try:
            return self.check()
        except RosterError:
            return True


class HeldLock:
    """A lock that this process holds, or an election that it has won. Created by
    :meth:`Client.lock` and :meth:`Client.lead`. If used in a ``with`` block, it is released when
    the block ends.

    **Stop using the protected resource** when :meth:`is_safe` returns false, because the cluster
    may soon give the lock to the next waiter. Include the ``fencing_token`` in every request that
    changes an external system, so that the system can reject requests from a former holder.

    A forked child does not hold the lock, and cannot release it."""

    def __init__(
        self,
        session: SessionHandle,
        fencing_token: int,
        is_held: Callable[[], bool],
        release: Callable[[], None],
    ) -> None:
        self.session = session
        self.fencing_token = fencing_token
        """The revision in which the lock was acquired. Later holders have a larger one."""
        self._release: Optional[Callable[[], None]] = release
        self._holder = session._own.get()
        self._holder.check = is_held

    def is_safe(self) -> bool:
        """Returns whether this process can rely on holding the lock. If an operator breaks the
        lock, this becomes false within a heartbeat interval."""
        return self._holder.is_safe()

    def safe_for(self) -> float:
        """Returns the number of seconds until :meth:`is_safe` becomes false, assuming that no
        further heartbeat is acknowledged."""
        return self._holder.safe_for()

    def wait_lost(self, timeout: Optional[float] = None) -> bool:
        """Waits until the lock is released or may have been lost, and returns true. Returns false
        if ``timeout`` seconds pass first. Call this from a thread that stops the work when the lock
        is lost."""
        return self._holder.wait_lost(timeout)

    def release(self) -> None:
        """Releases the lock and closes its session. Raises :class:`LockLost` if the lock may have
        been lost before this call, in which case another process may have held it. Further calls do
        nothing."""
        release, self._release = self._release, None
        if release is None or not self._holder.process.is_current:
            return
        lost: Optional[RosterError] = None
        try:
            release()
        except (NotFound, StaleFencingToken) as error:
            lost = error
        except RosterError as error:
            lost = None if self.is_safe() else error
        finally:
            # Stop the heartbeats even after an interruption, such as `eventlet.Timeout`.
            self._holder.close()
        if lost is not None:
            raise LockLost(
                "the lock was lost before its release, so another process may have worked at the "
                f"same time: {lost}"
            ) from lost

    def __enter__(self) -> HeldLock:
        return self

    def __exit__(
        self,
        kind: Optional[Type[BaseException]],
        error: Optional[BaseException],
        trace: Optional[TracebackType],
    ) -> None:
        try:
            self.release()
        except LockLost as lost:
            if kind is None:
                raise
            # The `with` block has raised its own exception. Do not hide it behind `LockLost`.
            _log.warning("%s", lost)


def lock(
    client: Client, name: str, *, wait: Optional[float], shared: bool, ttl: Optional[float]
) -> HeldLock:
    """See :meth:`Client.lock`."""

    def acquire(session: str, seconds: float) -> int:
        return client.acquire_lock(name, session, shared=shared, wait=seconds).fencing_token

    def held(session: SessionHandle, token: int) -> HeldLock:
        return HeldLock(
            session,
            token,
            lambda: client.check_lock(name, token, session=session.id),
            lambda: client.release_lock(name, token, session=session.id, owner=""),
        )

    return _acquired(client, acquire, held, wait, ttl)


def lead(
    client: Client, name: str, *, value: str, wait: Optional[float], ttl: Optional[float]
) -> HeldLock:
    """See :meth:`Client.lead`."""

    def campaign(session: str, seconds: float) -> int:
        token = client.campaign(name, session, value=value, wait=seconds).fencing_token
        if token is None:
            raise LockHeld(f"another candidate leads the election {name!r}", code="lock-held")
        return token

    def held(session: SessionHandle, token: int) -> HeldLock:
        return HeldLock(
            session,
            token,
            lambda: client.check_election(name, token),
            lambda: client.resign(name, fencing_token=token),
        )

    return _acquired(client, campaign, held, wait, ttl)


def _acquired(
    client: Client,
    acquire: Callable[[str, float], int],
    held: Callable[[SessionHandle, int], HeldLock],
    wait: Optional[float],
    ttl: Optional[float],
) -> HeldLock:
    """Opens a session and waits for the lock. On failure, closes the session, which also gives up
    the place in the queue."""
    session = SessionHandle(client, ttl=ttl, name=f"{socket.gethostname()}, process {os.getpid()}")
    until = None if wait is None else lease_now() + wait
    token: Optional[int]
    try:
        while True:
            left = _WAIT_SECONDS_MAX if until is None else max(until - lease_now(), 0.0)
            try:
                token = acquire(session.id, min(left, _WAIT_SECONDS_MAX))
            except LockHeld:
                if until is not None and lease_now() >= until:
                    raise
                continue
            except NotFound as error:
                if error.code != "unknown-session":
                    raise
                token = None
            if token is None or not session.is_safe():
                # The session has expired, or its lease ran out during the wait and its heartbeats
                # have stopped for good. Even an acquired lock would soon pass to the next waiter.
                raise Unavailable(
                    "no heartbeat was acknowledged in time during the wait, so the session and "
                    "its lock may have expired; retry when the cluster is reachable",
                    outcome=Outcome.UNKNOWN,
                    retryable=True,
                )
            return held(session, token)
    except BaseException:
        session.close()
        raise
