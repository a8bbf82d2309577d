"""A worker that processes the shards assigned to it."""

from __future__ import annotations

import logging
import threading
import time
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Callable, Dict, List, Optional, Protocol, Sequence, Set, Tuple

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

# Limits of the pause between attempts to stop a shard whose ``stop`` keeps failing after the lease
# has ended. The pause doubles with each failure.
_STOP_RETRY_SECONDS_MIN = 0.2
_STOP_RETRY_SECONDS_MAX = 5.0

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
class _ShardFailures:
    """Exceptions of ``start`` and ``stop`` for one shard since either last succeeded."""

    logged: Set[Tuple[str, str]] = field(default_factory=set)
    """The logged failures, by action and type of exception."""
    pause: float = 0.0
    retry_stop_at: float = 0.0
    """Monotonic time at which ``stop`` may be retried after the end of the lease."""

    def is_new(self, action: str, error: Exception) -> bool:
        kind = (action, type(error).__qualname__)
        if kind in self.logged:
            return False
        self.logged.add(kind)
        return True

    def delay_retry(self) -> None:
        self.pause = min(max(self.pause * 2, _STOP_RETRY_SECONDS_MIN), _STOP_RETRY_SECONDS_MAX)
        self.retry_stop_at = time.monotonic() + self.pause


class ShardWorker:
    """Starts work on shards that are assigned to a worker, and stops and releases shards that are
    revoked.

    - ``worker``: the instance id of the worker, in the app that provides the set's workers
    - ``lease``: the worker's registration
    - ``start(shard, fencing_token)``: starts the work on a shard. Send the fencing token along with
      every external side effect.
    - ``stop(shard)``: stops the work on a shard and returns when it has stopped

    ``start`` and ``stop`` are called one at a time and must be quick, so ``start`` should only
    start a thread. Stopping all shards must take less than the ``margin`` of the
    :class:`KeepAlive`, since the cluster may reassign them after that.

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
        self.error: Optional[RosterError] = None
        """The failure of the last call to the cluster; ``None`` after a success."""
        self._client = client
        self._process = Process()
        self._name = name
        self._worker = worker
        self._start_shard = start
        self._stop_shard = stop
        self._lease = lease
        self._wait = wait
        # Guards the state of the shards, and is held during `start` and `stop`.
        self._lock = threading.RLock()
        self._running: Dict[str, int] = {}
        # The worker's registration (incarnation) to which the running shards were assigned.
        self._incarnation: Optional[int] = None
        # Shards whose release was sent, with their fencing tokens. They are not started again under
        # the same token.
        self._released: Dict[str, int] = {}
        self._failures: Dict[str, _ShardFailures] = {}
        # Identifies the newest list of assigned shards (view) that was applied: the worker's
        # registration (incarnation), and the version of the assignments (epoch).
        self._applied: Optional[Tuple[int, int]] = None
        self._stopped = threading.Event()
        self._threads = [
            threading.Thread(target=run, name=f"roster-shards-{role}-{name}", daemon=True)
            for run, role in ((self._follow, "follow"), (self._watch_lease, "lease"))
        ]
        for thread in self._threads:
            thread.start()

    @property
    def running(self) -> Dict[str, int]:
        """The shards that this worker is working on, with their fencing tokens."""
        if not self._process.is_current:
            return {}
        with self._lock:
            return dict(self._running)

    def stop(self) -> None:
        """Stops the work on all shards. No work starts after this. The worker still holds the
        shards until it deregisters (:meth:`KeepAlive.leave`). Raises :class:`RuntimeError` if your
        callback for stopping a shard fails. That shard's work may still be running, so call this
        method again before the worker deregisters."""
        if not self._process.is_current:
            return
        self._stopped.set()
        with self._lock:
            self._stop_all()
            if self._running:
                raise RuntimeError(f"the work on these shards has not stopped: {list(self._running)}")

    def _is_active(self) -> bool:
        return self._process.is_current and not self._stopped.is_set()

    def _watch_lease(self) -> None:
        """Stops all work when the lease ends, even while :meth:`_follow` waits for the cluster."""
        while self._is_active():
            with self._lock:
                if self._lease.safe_incarnation() == self._incarnation:
                    # The lease is valid. Reset the backoff of failed `stop` calls, so that all
                    # shards stop at once when it next ends.
                    for failures in self._failures.values():
                        failures.pause = failures.retry_stop_at = 0.0
                else:
                    self._stop_after_lease()
            pause = max(self._lease.safe_for(), _LEASE_CHECK_SECONDS_MIN)
            self._stopped.wait(min(pause, _LEASE_CHECK_SECONDS_MAX))

    def _stop_after_lease(self) -> None:
        """Stops all running shards except those whose ``stop`` has failed and whose retry is not
        due."""
        now = time.monotonic()
        delayed = {shard for shard, known in self._failures.items() if known.retry_stop_at > now}
        due = [shard for shard in self._running if shard not in delayed]
        if any(shard not in self._failures for shard in due):
            _log.warning("lease of worker %s has ended; stopping all shards", self._worker)
        for shard in due:
            if not self._stop_one(shard):
                self._failures[shard].delay_retry()

    def _follow(self) -> None:
        """Long-polls the list of this worker's shards, and starts and stops work to match it."""
        backoff = Backoff(1)
        index: Optional[int] = None
        while self._is_active():
            # Note the worker's current registration (incarnation) before the poll. The answer is
            # valid only for that registration.
            incarnation = self._lease.safe_incarnation()
            if incarnation is None:
                index = None
                self._stopped.wait(_UNSAFE_CHECK_SECONDS)
                continue
            started_at = time.monotonic()
            try:
                view = self._poll(incarnation, index)
                if not self._process.is_current:
                    return
                complete = self._apply(view, incarnation)
                self.error = None
            except RosterError as error:
                self.error = error
                index = None
                if error.code in _HOLDS_NOTHING:
                    self._stop_lost(WorkerView(0, self._worker, (), 0), incarnation)
                self._stopped.wait(backoff.next(error.retry_after))
                continue
            if not complete:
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
        """Starts, stops and releases shards to match ``view``, the cluster's list of this worker's
        shards. Returns whether all of it succeeded.

        Releases come last, and raise an exception if they fail."""
        if self._applied is not None:
            applied_incarnation, epoch = self._applied
            if applied_incarnation == incarnation and view.epoch < epoch:
                # Ignore an outdated list: other workers may hold its shards by now.
                return False
        self._applied = (incarnation, view.epoch)
        self._forget(view)
        stopped = self._stop_lost(view, incarnation)
        # Start new shards first, because the release is a network call that may be slow or fail.
        started = self._start_assigned(view, incarnation)
        self._release(view)
        return started and stopped

    def _forget(self, view: WorkerView) -> None:
        """Drops the records of releases and failures for shards that the cluster no longer lists
        for this worker."""
        with self._lock:
            listed = {held.shard: held.fencing_token for held in view.shards}
            self._released = {
                shard: fencing_token
                for shard, fencing_token in self._released.items()
                if listed.get(shard) == fencing_token
            }
            known = listed.keys() | self._running.keys()
            self._failures = {s: failed for s, failed in self._failures.items() if s in known}

    def _stop_lost(self, view: WorkerView, incarnation: int) -> bool:
        """Stops shards that are revoked, no longer listed, or assigned again under another fencing
        token. Returns whether all have stopped."""
        with self._lock:
            if self._incarnation != incarnation:
                self._stop_all()
                if self._running:
                    return False
                self._incarnation = incarnation
                self._released.clear()
            kept = {held.shard: held.fencing_token for held in view.shards if not held.revoking}
            lost = [
                shard
                for shard, fencing_token in self._running.items()
                if kept.get(shard) != fencing_token
            ]
        return all([self._stop_one(shard) for shard in lost])

    def _release(self, view: WorkerView) -> None:
        """Releases all revoked shards that have stopped, in as few calls as possible. Repeats a
        release while ``view`` still lists the shard, even if the cluster has cancelled the
        revocation: the earlier release may yet take effect, so resuming the work is unsafe."""
        with self._lock:
            releasing: List[Tuple[str, int]] = [
                (held.shard, held.fencing_token)
                for held in view.shards
                if (held.revoking or held.shard in self._released)
                and held.shard not in self._running
            ]
            self._released.update(releasing)
        results: List[Released] = []
        for first in range(0, len(releasing), _RELEASES_MAX):
            batch = releasing[first : first + _RELEASES_MAX]
            results += self._client.release_shards(self._name, self._worker, batch)
        _check_released(releasing, results)

    def _start_assigned(self, view: WorkerView, incarnation: int) -> bool:
        with self._lock:
            released = set(self._released)
        assigned = [
            held for held in view.shards if not held.revoking and held.shard not in released
        ]
        return all(
            [self._start_one(held.shard, held.fencing_token, incarnation) for held in assigned]
        )

    def _start_one(self, shard: str, fencing_token: int, incarnation: int) -> bool:
        """Starts a shard. Returns whether it is running under this fencing token."""
        with self._lock:
            if shard in self._running:
                return self._running[shard] == fencing_token
            safe = self._incarnation == incarnation == self._lease.safe_incarnation()
            if not (self._is_active() and safe):
                return False
            # Record the shard before calling `start`, which may itself stop this worker.
            self._running[shard] = fencing_token
            try:
                self._start_shard(shard, fencing_token)
            except Exception as error:
                self._log_once("start", shard, error)
                self._running.pop(shard, None)
                return False
            self._failures.pop(shard, None)
            return True

    def _stop_one(self, shard: str) -> bool:
        """Stops a shard. Returns whether it has stopped."""
        with self._lock:
            if shard not in self._running:
                return True
            try:
                self._stop_shard(shard)
            except Exception as error:
                self._log_once("stop", shard, error)
                return False
            del self._running[shard]
            self._failures.pop(shard, None)
            return True

    def _log_once(self, action: str, shard: str, error: Exception) -> None:
        if self._failures.setdefault(shard, _ShardFailures()).is_new(action, error):
            message = "%s of shard %s failed; retrying (further errors of this type are not logged)"
            _log.error(message, action, shard, exc_info=error)

    def _stop_all(self) -> None:
        for shard in list(self._running):
            self._stop_one(shard)


def _check_released(shards: Sequence[Tuple[str, int]], results: Sequence[Released]) -> None:
    """Raises :class:`Unavailable` if the worker may still hold one of the shards."""
    by_shard = {result.shard: result for result in results}
    for shard, _ in shards:
        result = by_shard.get(shard)
        # With `stale-fencing-token` the worker no longer holds the shard, as intended.
        if result is None or result.code not in ("", "stale-fencing-token"):
            code, why = (result.code, result.detail) if result else ("", "no result")
            detail = f"shard {shard} was not released: {why}"
            raise Unavailable(detail, code=code, outcome=Outcome.UNKNOWN, retryable=True)
