"""A worker that processes the shards assigned to it."""

from __future__ import annotations

import contextlib
import enum
import itertools
import logging
import math
import threading
import time
from collections import deque
from dataclasses import dataclass, field
from typing import (
    TYPE_CHECKING,
    Callable,
    Deque,
    Dict,
    Iterable,
    Iterator,
    List,
    Optional,
    Protocol,
    Sequence,
    Set,
    Tuple,
    Union,
)

from .durations import format_duration
from .errors import Compacted, InvalidRequest, NotOwner, Outcome, RosterError, TooLarge, Unavailable
from .forks import Process
from .keep_alive import KeepAlive
from .keys import routes_no_keys, shard_of
from .models import Released, WorkerShard, WorkerView
from .ring import Key
from .shard_feed import updated_views
from .transport import Backoff
from .watch import Watch, new_subscriber_id

if TYPE_CHECKING:
    from .client import Client

_log = logging.getLogger(__name__)

# Limits of the interval at which the lease and the timeout of `prepare` are checked.
_LEASE_CHECK_SECONDS_MAX = 1.0
_LEASE_CHECK_SECONDS_MIN = 0.02

# Interval at which a worker whose lease has ended checks whether it has a valid lease again.
_UNSAFE_CHECK_SECONDS = 0.1

# Maximum number of shards that nodes accept in one request.
_SHARDS_PER_REQUEST = 10_000

_COST_MAX = 1_000_000
_REPORT_COSTS_SECONDS = 10.0

# Nodes keep no more than this of the error with which a shard is released.
_ERROR_BYTES_MAX = 256

# How long the worker waits after one shard has stopped for more shards to stop, so that one call
# can release them all.
_RELEASE_DELAY_SECONDS = 0.5

# How often ``prepare`` or ``start`` may fail in a row before the shard is given up, and the pause
# between the attempts.
_ATTEMPTS_MAX = 3
_ATTEMPT_PAUSE_SECONDS = 1.0

# How long a shard waits for the end of its earlier work, unless `prepare_timeout` is shorter.
_BLOCKED_SECONDS_MAX = 30.0

# Limits of the pause before a ``stop`` that has failed is called again. The pause doubles with each
# failure.
_RETRY_SECONDS_MIN = 0.2
_RETRY_SECONDS_MAX = 5.0

# How long a request waits for a shard that is starting or stopping, and the interval at which it
# checks the lease meanwhile.
_ADMISSION_SECONDS_MAX = 5.0
_ADMISSION_CHECK_SECONDS = 0.02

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


@dataclass(frozen=True)
class Admission:
    """A request that :meth:`ShardWorker.admit` has admitted. Its shard runs until it ends."""

    shard: str
    fencing_token: int
    stopping: threading.Event
    """Set when the shard waits for this request in order to stop. A long request should then end."""


class _Stage(enum.Enum):
    """How far the work on a shard has come."""

    NEW = enum.auto()
    PREPARING = enum.auto()
    PREPARED = enum.auto()
    STARTED = enum.auto()
    ENDED = enum.auto()


class _Step(enum.Enum):
    """A call of a callback. The values are the names of the callbacks."""

    PREPARE = "prepare"
    START = "start"
    STOP = "stop"
    DISCARD = "discard"


_STAGE_AFTER = {
    _Step.PREPARE: _Stage.PREPARED,
    _Step.START: _Stage.STARTED,
    _Step.STOP: _Stage.ENDED,
    _Step.DISCARD: _Stage.ENDED,
}


@dataclass
class _Work:
    """The state of the work on one shard assignment. Exists until the work has stopped."""

    incarnation: int
    fencing_token: int
    handover: Optional[str] = None
    """``prepare`` or ``overlap`` while another worker still holds the shard."""
    stage: _Stage = _Stage.NEW
    is_revoked: bool = False
    is_due: bool = False
    """True while a callback for this shard is queued or in progress."""
    step: Optional[_Step] = None
    """The callback that is in progress."""
    failures: int = 0
    """How often the callback has failed in a row."""
    logged: Set[Tuple[_Step, type]] = field(default_factory=set)
    """The types of exceptions that have been logged, for each callback."""
    hurry: threading.Event = field(default_factory=threading.Event)
    """Set to cut short the backoff after a failed call."""
    has_failed: bool = False
    """True if a call of ``stop`` has failed, or no thread could be started for it. Only calls that
    began after the ``hurry`` event was last set count."""
    prepare_until: Optional[float] = None
    """When the time for ``prepare`` is over, on the clock of :func:`time.monotonic`. Once the work
    is revoked, this is the time for a later assignment of the shard, which waits for it."""
    is_reported_ready: bool = False
    cost: Optional[float] = None
    requests: List[int] = field(default_factory=list)
    """The admitted requests that are still running, each as the id of its thread."""
    stopping: threading.Event = field(default_factory=threading.Event)
    """Tells these requests that the work is revoked."""

    def next_step(self) -> Optional[_Step]:
        """Returns the callback to call next, or ``None`` if there is none for now."""
        if self.is_revoked:
            if self.stage in (_Stage.PREPARING, _Stage.PREPARED):
                return _Step.DISCARD
            return _Step.STOP if self.stage is _Stage.STARTED else None
        if self.stage in (_Stage.NEW, _Stage.PREPARING):
            return _Step.PREPARE
        if self.stage is _Stage.PREPARED and self.handover != "prepare":
            return _Step.START
        return None

    @property
    def is_ready(self) -> bool:
        """True if this is an incoming shard whose holder may be told to stop."""
        if self.handover is None or self.is_revoked:
            return False
        return self.stage is (_Stage.PREPARED if self.handover == "prepare" else _Stage.STARTED)

    @property
    def admits_requests(self) -> bool:
        return self.stage is _Stage.STARTED and self.handover is None and not self.is_revoked

    @property
    def may_be_running(self) -> bool:
        return self.stage is _Stage.STARTED or self.step is _Step.START


@dataclass
class _Release:
    """An assignment that is revoked or has failed, and so is to be released."""

    fencing_token: int
    error: Optional[str] = None


class ShardWorker:
    """Starts work on shards that are assigned to a worker, and stops and releases shards that are
    revoked.

    - ``worker``: the instance id of the worker, in the app that provides the set's workers
    - ``lease``: the object that keeps the worker registered, usually a :class:`KeepAlive`
    - ``start(shard, fencing_token)``: starts the work on a shard. Send the fencing token along with
      every external side effect.
    - ``stop(shard)``: stops the work on a shard and returns when it has stopped
    - ``prepare(shard, fencing_token)``: loads what the work needs, always before ``start``. In a set
      with ``handover="prepare"``, another worker runs the shard meanwhile, so it must not write to
      the shard's data.
    - ``discard(shard)``: frees what ``prepare`` has loaded, or has begun to load, for a shard that
      will not start. For a shard that has started, only ``stop`` is called.
    - ``overlap``: how many seconds the work needs to take effect after ``start``. In a set with
      ``handover="overlap"``, the previous worker goes on for that long.
    - ``wait``: ignored. It was the length of a long poll in version 0.1.

    Calls for one shard never overlap; calls for different shards run concurrently, in different
    threads. So a call that hangs blocks only its own shard. ``start`` should launch a thread and
    return. ``stop`` must finish within the ``margin`` of the :class:`KeepAlive`, since the cluster
    may reassign the shard after that.

    All work stops when the lease ends, when a new registration replaces the worker's current one,
    and when another process takes over the worker's id.

    If ``prepare`` or ``start`` raises, it is called again after a second. After three failures in a
    row, or if ``prepare`` exceeds the set's ``prepare_timeout``, the shard is given up as with
    :meth:`fail`. If ``stop`` raises, the shard counts as running and is not released, and the call
    is retried until it succeeds. ``discard`` is not retried. Each type of exception is logged once
    per assignment and callback.

    In a set that routes keys, pass each request through :meth:`admit`.

    To hand over the shards before this process ends, call :meth:`KeepAlive.drain` before
    :meth:`stop`.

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
        prepare: Optional[Callable[[str, int], None]] = None,
        discard: Optional[Callable[[str], None]] = None,
        overlap: float = 0.0,
        wait: float = 10.0,
    ) -> None:
        # Raises if the duration is invalid.
        format_duration(overlap)
        self._client = client
        self._process = Process()
        self._name = name
        self._worker = worker
        self._start_shard = start
        self._stop_shard = stop
        self._prepare_shard = prepare
        self._discard_shard = discard
        self._overlap = overlap
        self._lease = lease
        self._read_error: Optional[RosterError] = None
        self._release_error: Optional[RosterError] = None
        self._ready_error: Optional[RosterError] = None
        # Guards the state of the shards. It is never held during a callback.
        lock = threading.RLock()
        self._changed = threading.Condition(lock)
        # Wakes the requests that wait for a shard, and the shards that wait for their requests.
        self._guard = threading.Condition(lock)
        self._work: Dict[str, _Work] = {}
        # Queue of the shards whose next callback no thread has picked up yet.
        self._due: Deque[str] = deque()
        self._is_thread_coming = False
        self._callers: Set[threading.Thread] = set()
        # The shards to prepare or work on.
        self._wanted: Dict[str, WorkerShard] = {}
        # Shards that are to be released. They are not started again under the same fencing token,
        # even if the cluster cancels the revocation: a release may yet take effect.
        self._spent: Dict[str, _Release] = {}
        # The entries of `_spent` whose release the cluster has not confirmed yet.
        self._unreleased: Dict[str, _Release] = {}
        # The incoming shards that are ready, until the cluster has confirmed their report.
        self._unreported: Dict[str, _Work] = {}
        # The worker's incarnation, which identifies its registration, and the revision of the newest
        # list of assigned shards that was applied.
        self._incarnation, self._revision = 0, 0
        self._prepare_timeout: Optional[float] = None
        # The shards that the worker holds according to that list.
        self._held: Set[str] = set()
        # Whether their set routes keys, and the number of shards in the last set that did.
        self._routes_keys = True
        self._key_shards: Optional[int] = None
        # The watch that keeps that list up to date.
        self._watch: Optional[Watch] = None
        self._stopped = threading.Event()
        roles = {
            "watch": self._watch_shards,
            "deadlines": self._watch_deadlines,
            "release": self._release,
            "ready": self._report_ready,
            "costs": self._report_costs,
        }
        self._threads = [
            threading.Thread(target=run, name=f"roster-shards-{role}-{name}", daemon=True)
            for role, run in roles.items()
        ]
        for thread in self._threads:
            thread.start()

    @property
    def error(self) -> Optional[RosterError]:
        """The error from the last request that read shards, released them or reported them ready;
        ``None`` if it succeeded."""
        return self._read_error or self._release_error or self._ready_error

    @property
    def running(self) -> Dict[str, int]:
        """The shards that this worker is working on, with their fencing tokens."""
        if not self._process.is_current:
            return {}
        with self._changed:
            return {
                shard: work.fencing_token
                for shard, work in self._work.items()
                if work.stage is _Stage.STARTED
            }

    @contextlib.contextmanager
    def admit(self, key: Key, timeout: float = _ADMISSION_SECONDS_MAX) -> Iterator[Admission]:
        """The guard of a set that routes keys. Do all work for a request inside the block::

            with worker.admit(key) as admission:
                ...

        The block runs only after ``start`` has returned for the key's shard, and ``stop`` is not
        called before it has ended. While the shard is starting or stopping, the request waits for
        up to ``timeout`` seconds, and never for more than 5.

        Raises :class:`NotOwner` if this worker does not run the shard. Tell the caller so, whose
        :class:`Router` then retries. Raises :class:`InvalidRequest`, which no retry can fix, if the
        worker's shards are of a set that does not route keys, and in a forked child."""
        if not self._process.is_current:
            raise InvalidRequest(
                f"worker {self._worker} runs its shards in the parent of this process; "
                "create the ShardWorker after the fork"
            )
        request = threading.get_ident()
        with self._guard:
            shard, work = self._await_running(key, min(timeout, _ADMISSION_SECONDS_MAX))
            work.requests.append(request)
        try:
            yield Admission(shard, work.fencing_token, work.stopping)
        finally:
            if self._process.is_current:
                with self._guard:
                    work.requests.remove(request)
                    if work.is_revoked and not work.requests:
                        self._guard.notify_all()

    def set_cost(self, shard: str, cost: float) -> None:
        """Sets what a shard costs at the moment, in a set with ``cost="reported"``. The worker
        reports the latest cost of each shard every 10 s, and the cluster averages the reports. Does
        nothing if this worker does not have the shard.

        Raises :class:`InvalidRequest` unless ``cost`` is 0 to 1,000,000."""
        if not 0 <= cost <= _COST_MAX:
            raise InvalidRequest(
                f"the cost {cost!r} of shard {shard} is not a number from 0 to {_COST_MAX}"
            )
        if not self._process.is_current:
            return
        with self._changed:
            if shard in self._work:
                self._work[shard].cost = float(cost)

    def fail(self, shard: str, error: Union[str, BaseException]) -> None:
        """Gives up a shard that this worker cannot run. The shard is stopped and goes to another
        worker, this worker gets no shards for a while, and operators see the error. Returns without
        waiting for that. Does nothing if the shard is being stopped anyway."""
        if not self._process.is_current:
            return
        with self._changed:
            if shard in self._work and not self._work[shard].is_revoked:
                self._give_up(shard, error)

    def stop(self) -> None:
        """Stops the work on all shards. No work starts after this. The worker still holds the
        shards until it deregisters (:meth:`KeepAlive.leave`). Raises :class:`RuntimeError` if your
        callback for stopping a shard fails. That shard's work may still be running, so call this
        method again before the worker deregisters. If called from a callback, it returns without
        waiting for the work to stop. It never waits for ``prepare``.

        It waits for the requests that :meth:`admit` has admitted, so inside one of them it raises
        :class:`RuntimeError`. New requests wait until the worker deregisters, so do that next."""
        if not self._process.is_current:
            return
        with self._changed:
            self._stopped.set()
            for work in self._work.values():
                work.has_failed = False
                work.hurry.set()
            self._close_watch()
            self._want({})
            if threading.current_thread() in self._callers:
                return
            if any(threading.get_ident() in work.requests for work in self._work.values()):
                raise RuntimeError("a shard waits for this request; call stop() again outside it")
            self._changed.wait_for(
                lambda: all(it.has_failed or it.step is _Step.PREPARE for it in self._work.values())
            )
            running = [shard for shard in self._work if not self._has_stopped(shard)]
            if running:
                raise RuntimeError(f"the work on these shards has not stopped: {running}")

    def _await_running(self, key: Key, timeout: float) -> Tuple[str, _Work]:
        """Returns the shard of a key and the work on it, once that admits requests."""
        deadline = time.monotonic() + timeout
        while True:
            if not self._routes_keys:
                raise routes_no_keys(self._name)
            if self._key_shards is None:
                raise self._rejection("holds no shards")
            shard = shard_of(key, self._key_shards)
            has_lease = self._lease.safe_incarnation() == self._incarnation
            # A deregistration ends the lease before the caller can learn the next owner.
            is_deregistering = isinstance(self._lease, KeepAlive) and self._lease.is_leaving
            if not (has_lease or is_deregistering):
                raise self._rejection(f"has no lease for shard {shard}")
            work = self._work.get(shard)
            if has_lease and work is not None and work.admits_requests:
                return shard, work
            is_starting = shard in self._wanted
            is_leaving = shard in self._unreleased or self._stopped.is_set() and shard in self._held
            if not (is_starting or is_leaving):
                raise self._rejection(f"does not hold shard {shard}")
            left = deadline - time.monotonic()
            if left <= 0:
                action = "starting" if is_starting else "stopping"
                raise self._rejection(f"is still {action} shard {shard}")
            self._guard.wait(min(left, _ADMISSION_CHECK_SECONDS))

    def _rejection(self, why: str) -> NotOwner:
        return NotOwner(f"worker {self._worker} {why} of the set {self._name!r}")

    def _warn(self, action: str, last: Optional[RosterError], error: RosterError) -> None:
        """Logs the error of a repeated request, unless it is like the ``last`` one."""
        if last is None or last.code != error.code:
            _log.warning("worker %s cannot %s: %s", self._worker, action, error)

    def _is_active(self) -> bool:
        return self._process.is_current and not self._stopped.is_set()

    def _has_stopped(self, shard: str) -> bool:
        """Returns whether a shard that is not wanted is certain not to run. ``prepare`` or
        ``discard`` may still be in progress."""
        return shard not in self._work or not self._work[shard].may_be_running

    def _may_release(self, shard: str) -> bool:
        """Returns whether a spent assignment has stopped, or has failed without having begun."""
        release = self._unreleased[shard]
        if self._has_stopped(shard):
            return True
        return release.error is not None and release.fencing_token != self._work[shard].fencing_token

    def _watch_deadlines(self) -> None:
        """Stops all work when the lease ends, even while :meth:`_watch_shards` waits for the
        cluster. Gives up shards that are not prepared in time."""
        while self._is_active():
            with self._changed:
                self._check_lease()
                self._check_prepare_timeouts()
                # A thread may have failed to start.
                self._add_thread()
            pause = max(self._lease.safe_for(), _LEASE_CHECK_SECONDS_MIN)
            self._stopped.wait(min(pause, _LEASE_CHECK_SECONDS_MAX))

    def _check_lease(self) -> None:
        if self._lease.safe_incarnation() == self._incarnation:
            return
        # The next lease begins with a fresh list of this worker's shards.
        self._close_watch()
        if self._wanted:
            _log.warning("lease of worker %s has ended; stopping all shards", self._worker)
            self._want({})

    def _check_prepare_timeouts(self) -> None:
        now = time.monotonic()
        timeout = self._prepare_timeout or 0
        for shard, work in self._work.items():
            is_late = work.prepare_until is not None and now >= work.prepare_until
            if not is_late or shard not in self._wanted:
                continue
            if work.is_revoked:
                waited = min(timeout, _BLOCKED_SECONDS_MAX)
                self._give_up(shard, f"earlier work on the shard has not ended within {waited:g}s")
            elif work.stage is _Stage.PREPARING:
                self._give_up(shard, f"the shard was not prepared within {timeout:g}s")
            else:
                continue
            # Only a fresh list tells whether an operator has raised the timeout.
            self._close_watch()

    def _prepare_deadline(self, seconds_max: float = math.inf) -> Optional[float]:
        if self._prepare_timeout is None:
            return None
        return time.monotonic() + min(self._prepare_timeout, seconds_max)

    def _close_watch(self) -> None:
        if self._watch is not None:
            self._watch.close()
            self._watch = None

    def _watch_shards(self) -> None:
        """Follows the list of this worker's shards, and starts and stops work to match it."""
        backoff = Backoff(1)
        while self._is_active():
            # Note the worker's current registration (incarnation) before the read. The response is
            # valid only for that registration.
            incarnation = self._lease.safe_incarnation()
            if incarnation is None:
                self._stopped.wait(_UNSAFE_CHECK_SECONDS)
                continue
            try:
                self._follow(incarnation, backoff)
            except (Compacted, TooLarge):
                # The watch cannot deliver the next changes, so read the list again.
                self._stopped.wait(backoff.next())
            except RosterError as error:
                self._warn("read its shards", self._read_error, error)
                self._read_error = error
                if error.code in _HOLDS_NOTHING and self._process.is_current:
                    with self._changed:
                        self._spent.clear()
                        self._unreleased.clear()
                        self._note_held(())
                        self._want({})
                self._stopped.wait(backoff.next(error.retry_after))
            else:
                self._stopped.wait(backoff.next())

    def _follow(self, incarnation: int, backoff: Backoff) -> None:
        """Reads the shards of this registration (incarnation) of the worker, and then applies their
        changes from a watch. Returns when the list has to be read again."""
        view = self._client.worker_view(self._name, self._worker, incarnation=incarnation)
        # The watch names no kinds, because older nodes do not know the kind `handover`.
        watch = self._client.watch(
            apps=[self._worker_app()],
            id=self._worker,
            from_revision=view.revision,
            restart=False,
            subscriber=new_subscriber_id(),
        )
        self._read_error = None
        if not self._apply(view, incarnation, watch):
            return
        # In a forked child, the watch would go on for nothing.
        events = itertools.takewhile(lambda _: self._process.is_current, watch)
        try:
            for changed in updated_views(self._name, view, events):
                if not self._apply(changed, incarnation, watch):
                    return
        finally:
            watch.close()
            if watch.connected_at > 0:
                backoff.reset()

    def _worker_app(self) -> str:
        if isinstance(self._lease, KeepAlive):
            return self._lease.registered.app
        return str(self._client.shard_set(self._name).get("workers"))

    def _apply(self, view: WorkerView, incarnation: int, watch: Watch) -> bool:
        """Asynchronously starts, stops and releases shards to match ``view``, the cluster's list of
        this worker's shards, which ``watch`` keeps up to date. Returns false if the list is
        outdated, in which case other workers may hold those shards by now."""
        if not self._process.is_current:
            return False
        with self._changed:
            if not self._is_active() or self._lease.safe_incarnation() != incarnation:
                return False
            if self._incarnation == incarnation and view.revision < self._revision:
                return False
            self._incarnation, self._revision = incarnation, view.revision
            self._prepare_timeout = view.prepare_timeout
            self._watch = watch
            listed = {held.shard: held for held in (*view.incoming, *view.shards)}
            self._note_held(view.shards)
            self._update_spent(listed)
            self._want({shard: held for shard, held in listed.items() if shard not in self._spent})
            return True

    def _note_held(self, shards: Sequence[WorkerShard]) -> None:
        """Tells the guard which shards the worker holds, and how their set maps keys to them."""
        self._held = {held.shard for held in shards}
        self._routes_keys = not shards or shards[0].key_shards is not None
        if shards:
            self._key_shards = shards[0].key_shards

    def _update_spent(self, listed: Dict[str, WorkerShard]) -> None:
        """Forgets the spent assignments that are no longer listed, and adds the revoked ones."""
        for shard, release in list(self._spent.items()):
            if shard not in listed or listed[shard].fencing_token != release.fencing_token:
                del self._spent[shard]
                self._unreleased.pop(shard, None)
        for shard, held in listed.items():
            if held.revoking and shard not in self._spent:
                self._spent[shard] = self._unreleased[shard] = _Release(held.fencing_token)

    def _give_up(self, shard: str, error: Union[str, BaseException]) -> None:
        """Stops a wanted shard and releases it with an error, asynchronously."""
        message = _describe(error)
        _log.error("worker %s gives up shard %s: %s", self._worker, shard, message)
        held = self._wanted.pop(shard)
        self._spent[shard] = self._unreleased[shard] = _Release(held.fencing_token, message)
        self._adjust(shard)
        self._add_thread()
        self._changed.notify_all()

    def _want(self, shards: Dict[str, WorkerShard]) -> None:
        """Starts work on ``shards`` and stops work on all others, asynchronously."""
        self._wanted = shards
        for shard in {**self._work, **shards}:
            self._adjust(shard)
        self._add_thread()
        self._changed.notify_all()
        self._guard.notify_all()

    def _adjust(self, shard: str) -> None:
        """Queues a shard if a callback must be called for it. A shard is not prepared or started
        again until the previous work on that shard has stopped."""
        wanted = self._wanted.get(shard)
        if wanted is not None and shard not in self._work:
            self._work[shard] = _Work(self._incarnation, wanted.fencing_token)
        work = self._work.get(shard)
        if work is None:
            return
        is_current = work.incarnation == self._incarnation
        if wanted is not None and is_current and wanted.fencing_token == work.fencing_token:
            work.handover = wanted.handover
        elif not work.is_revoked:
            work.is_revoked = True
            work.stopping.set()
            work.prepare_until = self._prepare_deadline(_BLOCKED_SECONDS_MAX)
            work.hurry.set()
        if work.is_ready and not work.is_reported_ready:
            self._unreported[shard] = work
        else:
            self._unreported.pop(shard, None)
        if not work.is_due and (work.is_revoked or work.next_step() is not None):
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
        """Calls the callbacks for a shard as needed, until the shard is in the desired state."""
        while self._process.is_current:
            with self._changed:
                work = self._work[shard]
                step = self._begin_step(shard, work)
                if step is _Step.STOP:
                    self._guard.wait_for(lambda: not work.requests)
            if step is None:
                return
            try:
                self._run_callback(step, shard, work.fencing_token)
            except BaseException as error:
                _log_failure(shard, work, step, error)
                with self._changed:
                    pause = self._step_failed(shard, work, step, error)
                    self._changed.notify_all()
                work.hurry.wait(pause)
            else:
                with self._changed:
                    self._step_succeeded(shard, work, step)

    def _begin_step(self, shard: str, work: _Work) -> Optional[_Step]:
        """Returns the next callback for a shard. If there is none, the shard is no longer due."""
        # This process may have been paused since it read the assignment.
        self._check_lease()
        work.step = work.next_step()
        work.hurry.clear()
        if work.step is _Step.PREPARE and work.stage is _Stage.NEW:
            work.stage = _Stage.PREPARING
            work.prepare_until = self._prepare_deadline()
        if work.step is None:
            work.is_due = False
            if work.is_revoked:
                del self._work[shard]
                self._adjust(shard)
                self._changed.notify_all()
        return work.step

    def _run_callback(self, step: _Step, shard: str, fencing_token: int) -> None:
        if step is _Step.PREPARE and self._prepare_shard is not None:
            self._prepare_shard(shard, fencing_token)
        elif step is _Step.START:
            self._start_shard(shard, fencing_token)
        elif step is _Step.STOP:
            self._stop_shard(shard)
        elif step is _Step.DISCARD and self._discard_shard is not None:
            self._discard_shard(shard)

    def _step_succeeded(self, shard: str, work: _Work, step: _Step) -> None:
        work.step = None
        work.stage = _STAGE_AFTER[step]
        work.failures = 0
        self._adjust(shard)
        if shard in self._unreported:
            self._changed.notify_all()
        if step is _Step.START:
            self._guard.notify_all()

    def _step_failed(self, shard: str, work: _Work, step: _Step, error: BaseException) -> float:
        """Handles the failure of a callback, and returns the pause before the next call."""
        work.step = None
        if step is _Step.DISCARD:
            work.stage = _Stage.ENDED
            return 0.0
        work.failures += 1
        if step is _Step.STOP:
            work.has_failed = not work.hurry.is_set()
            doublings = min(work.failures - 1, 16)
            return min(_RETRY_SECONDS_MIN * (1 << doublings), _RETRY_SECONDS_MAX)
        if work.failures >= _ATTEMPTS_MAX and not work.is_revoked:
            self._give_up(shard, error)
        return _ATTEMPT_PAUSE_SECONDS

    def _release(self) -> None:
        """Releases spent shards once the work on them has stopped. Uses as few calls as
        possible."""
        backoff = Backoff(1)
        while self._is_active():
            releases = self._await_stopped()
            if not (releases and self._is_active()):
                continue
            try:
                results = self._send_releases(releases)
                with self._changed:
                    for shard in _confirmed(results) & releases.keys():
                        if self._unreleased.get(shard) is releases[shard]:
                            del self._unreleased[shard]
                    self._guard.notify_all()
                _check_confirmed(releases, results, "released")
                self._release_error = None
                backoff.reset()
            except RosterError as error:
                self._warn("release shards", self._release_error, error)
                self._release_error = error
                self._stopped.wait(backoff.next(error.retry_after))

    def _await_stopped(self) -> Dict[str, _Release]:
        """Waits until there are shards to release or the worker is stopped."""
        with self._changed:
            if not self._unreleased:
                self._release_error = None
            self._changed.wait_for(
                lambda: not self._is_active() or any(map(self._may_release, self._unreleased))
            )
            self._changed.wait_for(
                lambda: all(map(self._may_release, self._unreleased)), _RELEASE_DELAY_SECONDS
            )
            stopped = [shard for shard in self._unreleased if self._may_release(shard)]
            return {shard: self._unreleased[shard] for shard in stopped[:_SHARDS_PER_REQUEST]}

    def _send_releases(self, releases: Dict[str, _Release]) -> Sequence[Released]:
        shards = [(shard, release.fencing_token) for shard, release in releases.items()]
        errors = {shard: it.error for shard, it in releases.items() if it.error is not None}
        try:
            return self._client.release_shards(self._name, self._worker, shards, errors=errors)
        except RosterError as error:
            if error.code != "unknown-field":
                raise
        # Nodes of version 0.1 accept no errors.
        return self._client.release_shards(self._name, self._worker, shards)

    def _report_ready(self) -> None:
        """Reports the incoming shards that are prepared or, with overlap, have started."""
        backoff = Backoff(1)
        while self._is_active():
            ready = self._await_ready()
            if not (ready and self._is_active()):
                continue
            try:
                results = self._send_ready(ready)
                with self._changed:
                    for shard in _confirmed(results) & ready.keys():
                        ready[shard].is_reported_ready = True
                        self._adjust(shard)
                _check_confirmed(ready, results, "reported ready")
                self._ready_error = None
                backoff.reset()
            except RosterError as error:
                self._warn("report shards ready", self._ready_error, error)
                self._ready_error = error
                self._stopped.wait(backoff.next(error.retry_after))

    def _await_ready(self) -> Dict[str, _Work]:
        """Waits until there are shards to report ready or the worker is stopped."""
        with self._changed:
            if not self._unreported:
                self._ready_error = None
            self._changed.wait_for(lambda: not self._is_active() or self._unreported)
            return dict(itertools.islice(self._unreported.items(), _SHARDS_PER_REQUEST))

    def _send_ready(self, ready: Dict[str, _Work]) -> Sequence[Released]:
        shards = [(shard, work.fencing_token) for shard, work in ready.items()]
        overlaps = any(work.handover == "overlap" for work in ready.values())
        delay = self._overlap if overlaps else None
        return self._client.report_ready(self._name, self._worker, shards, delay=delay)

    def _report_costs(self) -> None:
        """Reports the latest costs at intervals. Logs an error unless it is a repetition."""
        last: Optional[RosterError] = None
        while not self._stopped.wait(_REPORT_COSTS_SECONDS) and self._is_active():
            try:
                self._send_costs()
                last = None
            except RosterError as error:
                # With `not-holder`, a shard has just moved away. The next report will not have it.
                if error.code != "not-holder":
                    self._warn("report costs", last, error)
                last = error

    def _send_costs(self) -> None:
        with self._changed:
            # One shard that the worker does not hold would invalidate the whole report.
            costs = [
                (shard, work.cost)
                for shard, work in self._work.items()
                if work.cost is not None and work.handover is None and not work.is_revoked
            ]
        for first in range(0, len(costs), _SHARDS_PER_REQUEST):
            some = dict(costs[first : first + _SHARDS_PER_REQUEST])
            self._client.report_costs(self._name, self._worker, some)


def _log_failure(shard: str, work: _Work, step: _Step, error: BaseException) -> None:
    if (step, type(error)) not in work.logged:
        work.logged.add((step, type(error)))
        message = "%s of shard %s failed (further errors of this type are not logged)"
        _log.error(message, step.value, shard, exc_info=error)


def _describe(error: Union[str, BaseException]) -> str:
    """Returns an error as a short text that can be encoded as UTF-8."""
    text = error if isinstance(error, str) else f"{type(error).__name__}: {error}"
    return text.encode("utf-8", "replace")[:_ERROR_BYTES_MAX].decode("utf-8", "ignore")


def _confirmed(results: Sequence[Released]) -> Set[str]:
    """Returns the shards for which nothing is left to do. With ``stale-fencing-token``, the worker
    no longer has the shard."""
    return {result.shard for result in results if result.code in ("", "stale-fencing-token")}


def _check_confirmed(shards: Iterable[str], results: Sequence[Released], action: str) -> None:
    """Raises :class:`Unavailable` if the request has to be sent again for one of the shards."""
    confirmed = _confirmed(results)
    for shard in shards:
        if shard not in confirmed:
            result = next((result for result in results if result.shard == shard), None)
            code, why = (result.code, result.detail) if result else ("", "no result")
            detail = f"shard {shard} was not {action}: {why}"
            raise Unavailable(detail, code=code, outcome=Outcome.UNKNOWN, retryable=True)
