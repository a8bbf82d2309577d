"""A worker that processes the shards assigned to it."""

from __future__ import annotations

import logging
import threading
import time
from collections import deque
from dataclasses import dataclass, field
from typing import (
    TYPE_CHECKING,
    Callable,
    Deque,
    Dict,
    List,
    Optional,
    Protocol,
    Sequence,
    Set,
    Tuple,
)

from .errors import Outcome, RosterError, Unavailable
from .forks import Process
from .models import Released, WorkerView
from .transport import Backoff

if TYPE_CHECKING:
    from .client import Client

_log = logging.getLogger(__name__)

# Limits of the interval at which the lease is checked.
_LEASE_CHECK_SECONDS_MAX = 1.0
_LEASE_CHECK_SECONDS_MIN = 0.02

# Interval at which a worker whose lease has ended checks whether it has a valid lease again.
_UNSAFE_CHECK_SECONDS = 0.1

# Minimum interval between long polls that report no change. Prevents a busy loop: a node may
# respond to a long poll immediately if it does not know whether the worker's shards have changed.
_UNCHANGED_INTERVAL_SECONDS = 1.0

# Maximum number of shards that nodes accept in one release.
_RELEASES_MAX = 10_000

# How long the worker waits after one shard has stopped for more shards to stop, so that one call
# can release them all.
_RELEASE_DELAY_SECONDS = 0.5

# Limits of the pause before a ``start`` or ``stop`` that has failed is called again. The pause
# doubles with each failure.
_RETRY_SECONDS_MIN = 0.2
_RETRY_SECONDS_MAX = 5.0

# Error codes which mean that this worker holds no shards. It must stop all work, since other
# workers may have its shards.
_HOLDS_NOTHING = ("unknown-shard-set", "unknown-instance", "unknown-app", "stale-incarnation")


class Lease(Protocol):
    """A worker's lease: the time for which the worker is guaranteed to be registered.
    :class:`KeepAlive` implements this protocol."""

    def safe_incarnation(self) -> Optional[int]:
        """Returns the number that identifies the instance's current registration (incarnation), or
        ``None`` if the lease has ended and the instance may have been evicted."""

    def safe_for(self) -> float:
        """Returns how many seconds the lease lasts without another acknowledged heartbeat; 0 if it
        has ended."""


@dataclass
class _Work:
    """The state of the work on one shard assignment. Exists until the work has stopped."""

    incarnation: int
    fencing_token: int
    is_started: bool = False
    is_revoked: bool = False
    is_due: bool = False
    """True while a call of ``start`` or ``stop`` for this shard is queued or in progress."""
    hurry: threading.Event = field(default_factory=threading.Event)
    """Set to cut short the backoff after a failed call."""
    has_failed: bool = False
    """True if a call of ``start`` or ``stop`` has failed. Only calls that began after the ``hurry``
    event was last set count."""


class ShardWorker:
    """Starts work on shards that are assigned to a worker, and stops and releases shards that are
    revoked.

    - ``worker``: the instance id of the worker, in the app that provides the set's workers
    - ``lease``: the object that keeps the worker registered, usually a :class:`KeepAlive`
    - ``start(shard, fencing_token)``: starts the work on a shard. Send the fencing token along with
      every external side effect.
    - ``stop(shard)``: stops the work on a shard and returns when it has stopped

    Calls for one shard never overlap; calls for different shards run concurrently, in different
    threads. So a call that hangs blocks only its own shard. ``start`` should launch a thread and
    return. ``stop`` must finish within the ``margin`` of the :class:`KeepAlive`, since the cluster
    may reassign the shard after that.

    All work stops when the lease ends, when a new registration replaces the worker's current one,
    and when another process takes over the worker's id.

    If ``start`` raises, the shard counts as not started. If ``stop`` raises, the shard counts as
    running and is not released. In both cases the call is retried. Each type of exception is logged
    once per shard until a call succeeds.

    Only the process that created this object works on shards. A forked child does not.
    """

    def __init__(
        self,
        client: Client,
        name: str,
        worker: str,
        *,
        start: Callable[[str, int], None],
        stop: Callable[[str], None],
        lease: Lease,
        wait: float = 10.0,
    ) -> None:
        self._client = client
        self._process = Process()
        self._name = name
        self._worker = worker
        self._start_shard = start
        self._stop_shard = stop
        self._lease = lease
        self._wait = wait
        self._read_error: Optional[RosterError] = None
        self._release_error: Optional[RosterError] = None
        # Guards the state of the shards. It is never held during `start` and `stop`.
        self._changed = threading.Condition()
        self._work: Dict[str, _Work] = {}
        # Queue of the shards whose ``start`` or ``stop`` call no thread has picked up yet.
        self._due: Deque[str] = deque()
        self._is_thread_coming = False
        self._callers: Set[threading.Thread] = set()
        # The shards to work on, with their fencing tokens.
        self._wanted: Dict[str, int] = {}
        # Shards that are to be released, with their fencing tokens. They are not started again under
        # the same token, even if the cluster cancels the revocation: a release may yet take effect.
        self._spent: Dict[str, int] = {}
        # The entries of `_spent` whose release the cluster has not confirmed yet.
        self._unreleased: Dict[str, int] = {}
        # Identifies the newest list of assigned shards that was applied. It consists of the
        # worker's incarnation, which identifies its registration, and the list's epoch, which is
        # its version.
        self._incarnation, self._epoch = 0, 0
        self._stopped = threading.Event()
        roles = {"watch": self._watch_shards, "lease": self._watch_lease, "release": self._release}
        self._threads = [
            threading.Thread(target=run, name=f"roster-shards-{role}-{name}", daemon=True)
            for role, run in roles.items()
        ]
        for thread in self._threads:
            thread.start()

    @property
    def error(self) -> Optional[RosterError]:
        """The error from the last request that read or released shards; ``None`` if it
        succeeded."""
        return self._read_error or self._release_error

    @property
    def running(self) -> Dict[str, int]:
        """The shards that this worker is working on, with their fencing tokens."""
        if not self._process.is_current:
            return {}
        with self._changed:
            return {shard: it.fencing_token for shard, it in self._work.items() if it.is_started}

    def stop(self) -> None:
        """Stops the work on all shards. No work starts after this. The worker still holds the
        shards until it deregisters (:meth:`KeepAlive.leave`). Raises :class:`RuntimeError` if your
        callback for stopping a shard fails. That shard's work may still be running, so call this
        method again before the worker deregisters. If called from a callback, it returns without
        waiting for the work to stop."""
        if not self._process.is_current:
            return
        with self._changed:
            self._stopped.set()
            for work in self._work.values():
                work.has_failed = False
                work.hurry.set()
            self._want({})
            if threading.current_thread() in self._callers:
                return
            self._changed.wait_for(lambda: all(work.has_failed for work in self._work.values()))
            if self._work:
                raise RuntimeError(f"the work on these shards has not stopped: {list(self._work)}")

    def _is_active(self) -> bool:
        return self._process.is_current and not self._stopped.is_set()

    def _watch_lease(self) -> None:
        """Stops all work when the lease ends, even while :meth:`_watch_shards` waits for the
        cluster."""
        while self._is_active():
            with self._changed:
                self._check_lease()
                # A thread may have failed to start.
                self._add_thread()
            pause = max(self._lease.safe_for(), _LEASE_CHECK_SECONDS_MIN)
            self._stopped.wait(min(pause, _LEASE_CHECK_SECONDS_MAX))

    def _check_lease(self) -> None:
        if self._wanted and self._lease.safe_incarnation() != self._incarnation:
            _log.warning("lease of worker %s has ended; stopping all shards", self._worker)
            self._want({})

    def _watch_shards(self) -> None:
        """Long-polls the list of this worker's shards, and starts and stops work to match it."""
        backoff = Backoff(1)
        index: Optional[int] = None
        while self._is_active():
            # Note the worker's current registration (incarnation) before the poll. The response is
            # valid only for that registration.
            incarnation = self._lease.safe_incarnation()
            if incarnation is None:
                index = None
                self._stopped.wait(_UNSAFE_CHECK_SECONDS)
                continue
            started_at = time.monotonic()
            try:
                view = self._poll(incarnation, index)
                self._read_error = None
            except RosterError as error:
                self._read_error = error
                index = None
                if error.code in _HOLDS_NOTHING and self._process.is_current:
                    with self._changed:
                        self._unreleased = {}
                        self._want({})
                self._stopped.wait(backoff.next(error.retry_after))
                continue
            if not self._process.is_current:
                return
            if not self._apply(view, incarnation):
                # Retry after a pause, with a fresh list of this worker's shards.
                index = None
                self._stopped.wait(backoff.next())
                continue
            backoff.reset()
            if view.revision == index:
                elapsed = time.monotonic() - started_at
                self._stopped.wait(max(0.0, _UNCHANGED_INTERVAL_SECONDS - elapsed))
            index = view.revision

    def _poll(self, incarnation: int, index: Optional[int]) -> WorkerView:
        """Reads the shards that are assigned to this registration (incarnation) of the worker. If
        ``index`` is given, first waits for a change after that revision."""
        wait = None if index is None else self._wait
        return self._client.worker_view(
            self._name, self._worker, incarnation=incarnation, index=index, wait=wait
        )

    def _apply(self, view: WorkerView, incarnation: int) -> bool:
        """Asynchronously starts, stops and releases shards to match ``view``, the cluster's list of
        this worker's shards. Returns false if the list is outdated, in which case other workers may
        hold those shards by now."""
        with self._changed:
            if not self._is_active() or self._lease.safe_incarnation() != incarnation:
                return False
            if self._incarnation == incarnation and view.epoch < self._epoch:
                return False
            self._incarnation, self._epoch = incarnation, view.epoch
            self._spent = {
                held.shard: held.fencing_token
                for held in view.shards
                if held.revoking or self._spent.get(held.shard) == held.fencing_token
            }
            self._unreleased = dict(self._spent)
            retained = (held for held in view.shards if held.shard not in self._spent)
            self._want({held.shard: held.fencing_token for held in retained})
            return True

    def _want(self, shards: Dict[str, int]) -> None:
        """Starts work on ``shards`` and stops work on all others, asynchronously."""
        self._wanted = shards
        for shard in {**self._work, **shards}:
            self._adjust(shard)
        self._add_thread()
        self._changed.notify_all()

    def _adjust(self, shard: str) -> None:
        """Queues a shard if ``start`` or ``stop`` must be called for it. A shard is not started
        again until the previous work on that shard has stopped."""
        wanted = self._wanted.get(shard)
        if wanted is not None and shard not in self._work:
            self._work[shard] = _Work(self._incarnation, wanted)
        work = self._work.get(shard)
        if work is None:
            return
        is_wanted = (work.incarnation, work.fencing_token) == (self._incarnation, wanted)
        if not is_wanted and not work.is_revoked:
            work.is_revoked = True
            work.hurry.set()
        if not work.is_due and (work.is_revoked or not work.is_started):
            work.is_due = True
            self._due.append(shard)

    def _add_thread(self) -> None:
        """Starts a thread to run the queued callbacks, unless a thread is already starting. The
        existing threads are not enough, because all of them may be blocked in callbacks."""
        if self._due and not self._is_thread_coming:
            name = f"roster-shards-call-{self._name}"
            try:
                threading.Thread(target=self._call_due, name=name, daemon=True).start()
                self._is_thread_coming = True
            except RuntimeError as error:
                _log.error("worker %s cannot start a thread; retrying: %s", self._worker, error)
                for shard in self._due:
                    self._work[shard].has_failed = True

    def _call_due(self) -> None:
        with self._changed:
            self._is_thread_coming = False
            self._callers.add(threading.current_thread())
        while self._process.is_current:
            with self._changed:
                if not self._due:
                    self._callers.remove(threading.current_thread())
                    return
                shard = self._due.popleft()
                self._add_thread()
            self._call(shard)

    def _call(self, shard: str) -> None:
        """Calls the ``start`` and ``stop`` callbacks for a shard as needed, until the shard is in
        the desired state."""
        pause = _RETRY_SECONDS_MIN
        logged: Set[type] = set()
        while self._process.is_current:
            with self._changed:
                # This process may have been paused since it read the assignment.
                self._check_lease()
                work = self._work[shard]
                if work.is_started != work.is_revoked:
                    work.is_due = False
                    if work.is_revoked:
                        del self._work[shard]
                        self._adjust(shard)
                        self._changed.notify_all()
                    return
                work.hurry.clear()
            try:
                if work.is_started:
                    self._stop_shard(shard)
                else:
                    self._start_shard(shard, work.fencing_token)
            except BaseException as error:
                if type(error) not in logged:
                    logged.add(type(error))
                    _log.exception(
                        "%s of shard %s failed; retrying (further errors of this type are not logged)",
                        "stop" if work.is_started else "start",
                        shard,
                    )
                with self._changed:
                    work.has_failed = not work.hurry.is_set()
                    self._changed.notify_all()
                work.hurry.wait(pause)
                pause = min(pause * 2, _RETRY_SECONDS_MAX)
            else:
                work.is_started = not work.is_started
                pause, logged = _RETRY_SECONDS_MIN, set()

    def _release(self) -> None:
        """Releases revoked shards once the work on them has stopped. Uses as few calls as
        possible."""
        backoff = Backoff(1)
        while self._is_active():
            shards = self._await_stopped()
            if not (shards and self._is_active()):
                continue
            try:
                results = self._client.release_shards(self._name, self._worker, shards)
                # With `stale-fencing-token` the worker no longer holds the shard, as intended.
                done = {it.shard for it in results if it.code in ("", "stale-fencing-token")}
                with self._changed:
                    for shard, fencing_token in shards:
                        if shard in done and self._unreleased.get(shard) == fencing_token:
                            del self._unreleased[shard]
                _check_released([shard for shard, _ in shards if shard not in done], results)
                self._release_error = None
                backoff.reset()
            except RosterError as error:
                self._release_error = error
                self._stopped.wait(backoff.next(error.retry_after))

    def _await_stopped(self) -> List[Tuple[str, int]]:
        """Waits until there are shards to release or the worker is stopped."""
        with self._changed:
            if not self._unreleased:
                self._release_error = None
            self._changed.wait_for(
                lambda: not self._is_active() or any(it not in self._work for it in self._unreleased)
            )
            self._changed.wait_for(
                lambda: self._work.keys().isdisjoint(self._unreleased), _RELEASE_DELAY_SECONDS
            )
            return [it for it in self._unreleased.items() if it[0] not in self._work][:_RELEASES_MAX]


def _check_released(unreleased: Sequence[str], results: Sequence[Released]) -> None:
    """Raises :class:`Unavailable` if there are shards that the worker may still hold."""
    if unreleased:
        result = next((result for result in results if result.shard == unreleased[0]), None)
        code, why = (result.code, result.detail) if result else ("", "no result")
        detail = f"shard {unreleased[0]} was not released: {why}"
        raise Unavailable(detail, code=code, outcome=Outcome.UNKNOWN, retryable=True)
