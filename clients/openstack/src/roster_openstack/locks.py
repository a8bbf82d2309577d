"""tooz locks, implemented with Roster's locks. Each acquisition has its own owner name and fencing
token."""

from __future__ import annotations

import math
import threading
import time
import uuid
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, List, Optional, Union

import tooz
from tooz import coordination, locking

from roster_client import NotFound, Outcome, RosterError, StaleFencingToken
from roster_client.forks import PerProcess

from . import lock_wait
from .encoding import printable, to_bytes
from .errors import translated
from .lock_wait import LockOwner
from .session import Session

if TYPE_CHECKING:
    from .tooz_driver import RosterDriver


@dataclass
class Acquisition:
    """One successful acquisition of a lock."""

    owner: str
    session: Session
    fencing_token: int
    thread: int
    """The id of the thread that acquired the lock. :meth:`RosterLock.release` prefers the calling
    thread's own acquisition."""
    given_up: bool = False
    """True once a release has begun. The lock may be free from then on, even if that call fails."""


@dataclass
class _Acquisitions:
    """Records each time that one process has acquired a lock object, oldest first."""

    all: List[Acquisition] = field(default_factory=list)
    mutex: threading.Lock = field(default_factory=lambda: threading.Lock())


class RosterLock(locking.Lock):
    """A named lock, which any number of threads may use. It is held until it is released, the
    coordinator stops, or the session is lost. A forked child does not hold its parent's lock."""

    def __init__(self, driver: RosterDriver, name: bytes) -> None:
        super().__init__(name)
        self._driver = driver
        self._lock_name = driver.ids.group(to_bytes(name))
        self._acquisitions = PerProcess(_Acquisitions)

    @property
    def fencing_token(self) -> Optional[int]:
        """The fencing token, which increases with each new holder. Send it with every write to an
        external system. ``None`` if this object does not hold the lock."""
        newest = self._newest()
        return None if newest is None else newest.fencing_token

    @property
    def acquired(self) -> bool:
        """True if this object holds the lock, as far as this process knows. The property becomes
        false as soon as the session may have expired. The property does not change if an operator
        forcibly releases the lock."""
        return self._newest() is not None

    def acquire(
        self,
        blocking: Union[bool, float] = True,
        shared: bool = False,
        timeout: Optional[float] = None,
    ) -> bool:
        """Acquires the lock. ``blocking`` is ``True`` to wait, ``False`` not to wait, or the number
        of seconds to wait (``1`` is one second). If it is ``True``, ``timeout`` can limit the wait,
        in seconds.

        Raises a tooz error if the cluster becomes unavailable during the wait."""
        seconds = _seconds_to_wait(blocking, timeout)
        owner = uuid.uuid4().hex
        until = None if seconds is None else _now() + seconds
        with translated():
            acquisition = self._acquire(owner, shared, until)
        if acquisition is None:
            return False
        held = self._acquisitions.get()
        with held.mutex:
            # An exclusive lock proves that all earlier acquisitions have ended, so forget those of
            # this thread. Keep those of other threads: otherwise a late `release` by such a thread
            # would fall back to the new acquisition and release it.
            ended = [a for a in held.all if not shared and a.thread == acquisition.thread]
            held.all.append(acquisition)
        for earlier in ended:
            self._forget(earlier)
        return True

    def _acquire(self, owner: str, shared: bool, until: Optional[float]) -> Optional[Acquisition]:
        while True:
            session = self._driver.session()
            lock_owner = LockOwner(self._driver.client, self._lock_name, session, owner, shared)
            try:
                self._driver.keep_alive_for(session, owner)
                acquired = lock_wait.acquire(lock_owner, until)
                if acquired is None:
                    session.forget(owner)
                    return None
                if not session.is_safe():
                    # The session, and the lock with it, may have expired before the response
                    # arrived. A heartbeat checks this: it fails if the session has ended.
                    session.renew()
                return Acquisition(owner, session, acquired.fencing_token, threading.get_ident())
            except NotFound as error:
                if error.code != "unknown-session":
                    raise
                self._driver.replace_session(session)
            except BaseException as error:
                if not isinstance(error, RosterError) or error.outcome is Outcome.UNKNOWN:
                    self._driver.release_later(self._lock_name, session, owner)
                else:
                    session.forget(owner)
                raise

    def __enter__(
        self,
        blocking: Union[bool, float] = True,
        shared: bool = False,
        timeout: Optional[float] = None,
    ) -> RosterLock:
        if not self.acquire(blocking, shared, timeout):
            raise coordination.LockAcquireFailed(
                f"Acquiring lock {printable(to_bytes(self.name))} failed"
            )
        return self

    def release(self) -> bool:
        """Releases the lock. Returns false, and changes nothing, if this object does not hold the
        lock or has lost it.

        If the lock was acquired several times, each call undoes one acquisition. It picks the most
        recent one made by the calling thread. If there is none, it picks the oldest one made by any
        other thread.

        If the request to the cluster fails or is interrupted, the error is raised. The release is
        then retried in the background after the next successful heartbeat."""
        acquisition = self._to_release()
        if acquisition is None:
            return False
        try:
            acquisition.given_up = True
            with translated():
                self._driver.client.release_lock(
                    self._lock_name,
                    acquisition.fencing_token,
                    session=acquisition.session.id,
                    owner=acquisition.owner,
                )
        except BaseException as error:
            if not isinstance(error.__cause__, StaleFencingToken):
                # Retry the release with the next heartbeat. Callers such as Cinder only log the
                # error, so the lock would otherwise stay held for as long as the session lives.
                self._driver.release_later(self._lock_name, acquisition.session, acquisition.owner)
                raise
            released = False
        else:
            released = True
        self._forget(acquisition)
        return released

    def break_(self) -> bool:
        """Forcibly releases the lock, whoever holds it. Returns false if it has no holders."""
        try:
            with translated():
                self._driver.client.break_lock(self._lock_name)
        except tooz.ToozError as error:
            if not isinstance(error.__cause__, NotFound):
                raise
            return False
        return True

    def is_still_owner(self) -> bool:
        """Asks the cluster whether this object still holds the lock. If this object acquired the
        lock but has since lost it, the local state is updated to reflect the loss."""
        while True:
            newest = self._newest(safe=False)
            if newest is None:
                return False
            with translated():
                holds = self._driver.client.check_lock(
                    self._lock_name,
                    newest.fencing_token,
                    session=newest.session.id,
                    owner=newest.owner,
                )
            if holds:
                return True
            self._forget(newest)

    def heartbeat(self) -> bool:
        """Renews the coordinator's session, which keeps all of its locks alive. Returns whether
        this object holds the lock."""
        if self._newest(safe=False) is None:
            return False
        self._driver.heartbeat()
        return self.acquired

    def _newest(self, safe: bool = True) -> Optional[Acquisition]:
        held = self._acquisitions.get()
        with held.mutex:
            for acquisition in reversed(held.all):
                if not acquisition.given_up and (not safe or acquisition.session.is_safe()):
                    return acquisition
        return None

    def _to_release(self) -> Optional[Acquisition]:
        held = self._acquisitions.get()
        with held.mutex:
            this_thread = threading.get_ident()
            own = [a for a in held.all if a.thread == this_thread]
            if own:
                return own[-1]
            return next((a for a in held.all if not a.given_up), None)

    def _forget(self, acquisition: Acquisition) -> None:
        acquisition.session.forget(acquisition.owner)
        held = self._acquisitions.get()
        with held.mutex:
            held.all = [a for a in held.all if a is not acquisition]


def _seconds_to_wait(blocking: Union[bool, float], timeout: Optional[float]) -> Optional[float]:
    """Returns the number of seconds to wait; ``None`` for no limit."""
    requested = timeout if blocking is True else blocking
    if requested is None:
        return None
    seconds = float(requested)
    if not math.isfinite(seconds):
        raise ValueError(
            f"cannot wait {requested!r} seconds; use blocking=True to wait without limit"
        )
    return max(seconds, 0.0)


def _now() -> float:
    return time.monotonic()
