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

# Minimum interval between long polls that report no change. Prevents a busy loop: a node may answer
# a long poll immediately if it does not know whether the worker's shards have changed.
_UNCHANGED_INTERVAL_SECONDS = 1.0

# Maximum number of shards that nodes accept in one release.
_RELEASES_MAX = 10_000

# Time for which shards that have stopped wait for the others, to be released in one call.
_RELEASE_DELAY_SECONDS = 0.5

# Limits of the pause before a ``start`` or ``stop`` that has failed is called again. The pause
# doubles with each failure.
_RETRY_SECONDS_MIN = 0.2
_RETRY_SECONDS_MAX = 5.0

# Error codes which mean that this worker holds no shards. It must stop all work, since other
# workers may have its shards.
_HOLDS_NOTHING = ("unknown-shard-set", "unknown-instance", "unknown-app", "stale-incarnation")


class Lease(Protocol):
    """The lease during which this process may act as an instance. :class:`KeepAlive` implements
    it."""

    def safe_incarnation(self) -> Optional[int]:
        """Returns the number that identifies the instance's current registration (incarnation), or
        ``None`` if the lease has ended and the instance may have been evicted."""

    def safe_for(self) -> float:
        """Returns how many seconds the lease lasts without another acknowledged heartbeat; 0 if it
        has ended."""


@dataclass
class _Work:
    """The work on one assignment of a shard, until it has stopped."""

    incarnation: int
    fencing_token: int
    is_started: bool = False
    is_revoked: bool = False
    is_due: bool = False
    """Whether it is queued for a call of ``start`` or ``stop``, or a thread is making that call."""
    hurry: threading.Event = field(default_factory=threading.Event)
    """Ends the pause after a failure."""
    has_failed: bool = False
    """Whether a call has failed that began after ``hurry`` was last set."""


class ShardWorker:
    """Starts work on shards that are assigned to a worker, and stops and releases shards that are
    revoked.

    - ``worker``: the instance id of the worker, in the app that provides the set's workers
    - ``lease``: the worker's registration
    - ``start(shard, fencing_token)``: starts the work on a shard. Send the fencing token along with
      every external side effect.
    - ``stop(shard)``: stops the work on a shard and returns when it has stopped

    The calls for one shard come one after the other, those for different shards at the same time,
    in different threads. So a call that hangs holds up only its shard. ``start`` should only
    start a thread. ``stop`` must take less than the ``margin`` of the :class:`KeepAlive`, since the
    cluster may reassign the shard after that.

    All work stops when the lease ends, when the worker is registered anew (as another incarnation),
    and when another process takes over the id of the worker.

    If ``start`` raises, the shard counts as not started; if ``stop`` raises, it counts as running
    and is not released. Both are retried, and each type of exception is logged once per shard until
    a call succeeds.

    The shards stay with the process that created the worker. In a forked child it runs none.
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
        # The shards whose call no thread has taken yet.
        self._due: Deque[str] = deque()
        self._is_thread_coming = False
        self._callers: Set[threading.Thread] = set()
        # The shards to work on, with their fencing tokens.
        self._wanted: Dict[str, int] = {}
        # Shards that are to be released, with their fencing tokens. They are not started again under
        # the same token, even if the cluster cancels the revocation: a release may yet take effect.
        self._spent: Dict[str, int] = {}
        # Those of them whose release is not confirmed.
        self._unreleased: Dict[str, int] = {}
        # Identifies the newest list of assigned shards (view) that was applied: the worker's
        # registration (incarnation), and the version of the assignments (epoch).
        self._incarnation, self._epoch = 0, 0
        self._stopped = threading.Event()
        roles = {"follow": self._follow, "lease": self._watch_lease, "release": self._release}
        self._threads = [
            threading.Thread(target=run, name=f"roster-shards-{role}-{name}", daemon=True)
            for role, run in roles.items()
        ]
        for thread in self._threads:
            thread.start()

    @property
    def error(self) -> Optional[RosterError]:
        """The failure of the last read or release of shards; ``None`` after their success."""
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
        method again before the worker deregisters. In a callback, it does not wait for the work."""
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
        """Stops all work when the lease ends, even while :meth:`_follow` waits for the cluster."""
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

    def _follow(self) -> None:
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
        """Reads the shards that are assigned to this registration (incarnation) of the worker. With
        the revision ``index``, waits for a change after it."""
        wait = None if index is None else self._wait
        return self._client.worker_view(
            self._name, self._worker, incarnation=incarnation, index=index, wait=wait
        )

    def _apply(self, view: WorkerView, incarnation: int) -> bool:
        """Begins to start, stop and release shards to match ``view``, the cluster's list of this
        worker's shards. Returns false if the list is outdated: others may hold its shards by now."""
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
            kept = (held for held in view.shards if held.shard not in self._spent)
            self._want({held.shard: held.fencing_token for held in kept})
            return True

    def _want(self, shards: Dict[str, int]) -> None:
        """Begins to start these shards, and to stop all others."""
        self._wanted = shards
        for shard in {**self._work, **shards}:
            self._adjust(shard)
        self._add_thread()
        self._changed.notify_all()

    def _adjust(self, shard: str) -> None:
        """Queues a shard if a call is due. New work waits until the earlier has stopped."""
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
        """Keeps one thread on its way to the queue, since all others may hang in their calls."""
        if self._due and not self._is_thread_coming:
            name = f"roster-shards-call-{self._name}"
            try:
                threading.Thread(target=self._call_due, name=name, daemon=True).start()
                self._is_thread_coming = True
            except RuntimeError as error:
                _log.error("worker %s needs another thread; retrying: %s", self._worker, error)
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
        """Calls ``start`` and ``stop`` for a shard until neither is due."""
        pause = _RETRY_SECONDS_MIN
        logged: Set[type] = set()
        while self._process.is_current:
            with self._changed:
                # This process may have stood still since it read the assignment.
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
        """Releases the revoked shards that have stopped, in as few calls as possible."""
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
        """Waits for shards to release, or for the end of the worker."""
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


def _check_released(kept: Sequence[str], results: Sequence[Released]) -> None:
    """Raises :class:`Unavailable` if there are shards that the worker may still hold."""
    if kept:
        result = next((result for result in results if result.shard == kept[0]), None)
        code, why = (result.code, result.detail) if result else ("", "no result")
        detail = f"shard {kept[0]} was not released: {why}"
        raise Unavailable(detail, code=code, outcome=Outcome.UNKNOWN, retryable=True)
