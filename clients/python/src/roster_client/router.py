"""Finds the worker that owns a key, as docs/reference/keys.md specifies."""

from __future__ import annotations

import contextlib
import logging
import threading
import time
from dataclasses import dataclass
from types import TracebackType
from typing import TYPE_CHECKING, Callable, Dict, List, Optional, Tuple, Type, TypeVar

from .errors import InvalidRequest, NotConnected, NotOwner, RosterError, Unavailable
from .forks import PerProcess, Process
from .keys import routes_no_keys, shard_of
from .ring import Key
from .subscription import Calls, Subscription
from .watch import Event

if TYPE_CHECKING:
    from .client import Client

_log = logging.getLogger(__name__)

T = TypeVar("T")

# Limits of the backoff before a call is sent to the same owner again.
_BACKOFF_SECONDS_MIN = 0.05
_BACKOFF_SECONDS_MAX = 1.0

# Interval at which the set is read again while no shard is assigned.
_READ_SET_SECONDS = 2.0


@dataclass(frozen=True)
class Route:
    """The shard of a key, and the worker that holds it."""

    shard: str
    fencing_token: int
    worker: str
    """The worker's instance id."""
    ip: str
    port: int

    @property
    def address(self) -> str:
        """``host:port``, with an IPv6 address in brackets."""
        return f"[{self.ip}]:{self.port}" if ":" in self.ip else f"{self.ip}:{self.port}"


class Router:
    """Finds the owners of keys in a shard set that routes keys. It sends no request for that: a
    watch keeps a local table up to date. While no node responds, it keeps the table.

    The drain of a worker waits until the router has learned the next owners, and up to 5 s for each
    :meth:`call` to that worker.

    The router is thread-safe. A forked child starts its own watch on first use.

    The constructor returns once the table has arrived. It raises :class:`NotFound` if the set does
    not exist, :class:`InvalidRequest` if it does not route keys, and another :class:`RosterError`
    if the cluster cannot be read."""

    def __init__(self, client: Client, name: str) -> None:
        self._routes = PerProcess(lambda: _Routes(client, name))
        self._routes.get()

    @property
    def error(self) -> Optional[RosterError]:
        """The error, if the cluster is currently rejecting the router's watch, or the set no longer
        exists or routes keys. The router keeps retrying."""
        return self._routes.get().error

    def locate(self, key: Key, timeout: float = 30.0) -> Route:
        """Returns the owner of a key. While its shard has none, as during a handover, waits for up
        to ``timeout`` seconds, and then raises :class:`Unavailable`.

        The shard may move right afterwards. Prefer :meth:`call`, which then retries."""
        return self.call(key, lambda route: route, timeout)

    def call(self, key: Key, send: Callable[[Route], T], timeout: float = 30.0) -> T:
        """Calls ``send`` with the owner of a key, and returns its result.

        ``send`` must raise :class:`NotOwner` if the worker's guard has rejected the request, and
        :class:`NotConnected` if no connection could be made. It is then called again, as soon as
        the shard has another owner, or after a backoff. Any other exception is passed on, because
        the request may have taken effect.

        No attempt begins after ``timeout`` seconds. The call then raises :class:`Unavailable`,
        which says what it was waiting for, and has had no effect. ``send`` is not interrupted, so
        it needs a timeout of its own. Raises :class:`InvalidRequest` if the router is closed."""
        routes = self._routes.get()
        deadline = time.monotonic() + timeout
        backoff = _BACKOFF_SECONDS_MIN
        this_call = object()
        while True:
            route, calls = routes.begin_call(key, deadline, this_call)
            try:
                return send(route)
            except (NotOwner, NotConnected) as error:
                failure = error
            finally:
                calls.open.discard(this_call)
            routes.await_change(key, route, min(time.monotonic() + backoff, deadline))
            if time.monotonic() >= deadline:
                raise routes.gave_up(route, failure) from failure
            backoff = min(backoff * 2, _BACKOFF_SECONDS_MAX)

    def close(self) -> None:
        """Ends the watch. Calls that wait for an owner fail. If this raises a :class:`RosterError`,
        drains wait for this router for another 5 s."""
        routes = self._routes.existing()
        if routes is not None:
            routes.close()

    def __enter__(self) -> Router:
        return self

    def __exit__(
        self,
        kind: Optional[Type[BaseException]],
        error: Optional[BaseException],
        trace: Optional[TracebackType],
    ) -> None:
        self.close()


class _Routes:
    """The state of a router in one process. It replaces its table if the set is created anew with
    other workers."""

    def __init__(self, client: Client, name: str) -> None:
        self._client = client
        self._name = name
        self._process = Process()
        self._closed = threading.Event()
        # Guards the table.
        self._changed = threading.Condition()
        self._set_error: Optional[RosterError] = None
        self._table = _Table(client, name, *self._read_set(), self._changed)
        threading.Thread(target=self._follow_set, name=f"roster-router-{name}", daemon=True).start()

    @property
    def error(self) -> Optional[RosterError]:
        table = self._table
        return table.error or (None if table.assignments else self._set_error)

    def begin_call(self, key: Key, deadline: float, call: object) -> Tuple[Route, Calls]:
        """Waits until a key has an owner, and adds ``call`` to the calls to it."""
        with self._changed:
            while not self._closed.is_set():
                route = self._table.route(key)
                if route is not None:
                    calls = self._table.assignments[route.shard].calls
                    calls.open.add(call)
                    return route, calls
                if not self._wait(deadline):
                    raise self._no_owner(key)
        raise InvalidRequest(f"the router of the shard set {self._name!r} is closed")

    def await_change(self, key: Key, failed: Route, deadline: float) -> None:
        """Waits until the route of a key is no longer the one that has failed, or the deadline."""
        with self._changed:
            while not self._closed.is_set() and self._table.route(key) == failed:
                if not self._wait(deadline):
                    return

    def gave_up(self, route: Route, failure: RosterError) -> Unavailable:
        """Returns the error for a call whose time ended after an attempt had failed."""
        what = "rejected the call" if isinstance(failure, NotOwner) else "could not be reached"
        owner = f"its owner {route.worker!r} at {route.address}"
        return self._timeout(route.shard, f"{owner} {what} ({failure})")

    def close(self) -> None:
        with self._changed:
            self._closed.set()
            self._changed.notify_all()
        self._table.close()

    def _wait(self, deadline: float) -> bool:
        """Waits for a change of the table. Returns false if the deadline has passed."""
        left = deadline - time.monotonic()
        if left > 0:
            self._changed.wait(min(left, threading.TIMEOUT_MAX))
        return left > 0

    def _no_owner(self, key: Key) -> Unavailable:
        return self._timeout(shard_of(key, self._table.key_shards), "it has no owner")

    def _timeout(self, shard: str, why: str) -> Unavailable:
        error = self.error
        advice = f"see `roster shards list {self._name}`"
        if error is not None:
            advice = f"the router cannot follow the set: {error}"
        detail = f"timed out for shard {shard} of the set {self._name!r}: {why}; {advice}"
        return Unavailable(detail, retryable=True)

    def _read_set(self) -> Tuple[str, int]:
        """Returns the app of the set's workers, and the number of its shards."""
        view = self._client.shard_set(self._name)
        if view.get("route_keys") is not True:
            raise routes_no_keys(self._name)
        return view["workers"], view["counts"]["shards"]

    def _follow_set(self) -> None:
        while not self._closed.wait(_READ_SET_SECONDS) and self._process.is_current:
            try:
                if not self._table.assignments:
                    self._adopt(*self._read_set())
                self._set_error = None
            except RosterError as error:
                if self._set_error is None:
                    _log.warning("cannot route the keys of %s; retrying: %s", self._name, error)
                self._set_error = error

    def _adopt(self, workers: str, key_shards: int) -> None:
        """Follows the set as it is now, which may be a new one with the same name."""
        if workers == self._table.app:
            with self._changed:
                if not self._table.assignments:
                    self._table.key_shards = key_shards
            return
        table = _Table(self._client, self._name, workers, key_shards, self._changed)
        with self._changed:
            if self._closed.is_set():
                unused = table
            else:
                unused = self._table
                self._table = table
                self._changed.notify_all()
        with contextlib.suppress(RosterError):
            unused.close()


@dataclass(frozen=True)
class _Assignment:
    worker: str
    fencing_token: int
    is_revoking: bool
    calls: Calls


class _Table(Subscription):
    """The assignments of a set and the addresses of its workers. ``changed`` guards them, and is
    notified after each revision."""

    def __init__(
        self, client: Client, name: str, workers: str, key_shards: int, changed: threading.Condition
    ) -> None:
        self.key_shards = key_shards
        self.assignments: Dict[str, _Assignment] = {}
        self._addresses: Dict[str, Tuple[str, int]] = {}
        self._name = name
        self._changed = changed
        self._events: List[Event] = []
        super().__init__(client, workers, ["instance", "worker"])

    def route(self, key: Key) -> Optional[Route]:
        """Returns the owner of a key, or ``None`` if its shard is unassigned or being revoked."""
        shard = shard_of(key, self.key_shards)
        assignment = self.assignments.get(shard)
        if assignment is None or assignment.is_revoking or assignment.worker not in self._addresses:
            return None
        ip, port = self._addresses[assignment.worker]
        return Route(shard, assignment.fencing_token, assignment.worker, ip, port)

    def _take(self, event: Event) -> None:
        if event.event == "initial-state-begin":
            self._events = []
        elif event.event == "initial-state-end":
            self._publish(is_initial=True)
        elif event.event == "bookmark":
            self.error = None
        elif event.event in ("put", "delete"):
            self._events.append(event)
            if not event.listed and not event.more:
                self._publish(is_initial=False)

    def _publish(self, *, is_initial: bool) -> None:
        """Applies the events of one revision, or rebuilds the table from an initial state."""
        events, self._events = self._events, []
        with self._changed:
            if is_initial:
                self._addresses.clear()
                self._unassign_all()
            for event in events:
                if event.kind == "instance":
                    self._apply_instance(event)
                elif event.kind == "worker" and event.set == self._name:
                    self._apply_assignment(event)
            self.error = None
            self._changed.notify_all()

    def _apply_instance(self, event: Event) -> None:
        if event.event == "put":
            self._addresses[event.id] = (event.value.get("ip") or "", event.value.get("port") or 0)
        else:
            self._addresses.pop(event.id, None)

    def _apply_assignment(self, event: Event) -> None:
        if event.event == "delete":
            current = self.assignments.get(event.shard)
            if current and current.fencing_token == (event.raw or {}).get("fencing_token"):
                self._retire([self.assignments.pop(event.shard).calls])
            return
        key_shards = event.value.get("key_shards")
        if key_shards != self.key_shards:
            # This is another set with the same name. It may not even route keys.
            self._unassign_all()
            if key_shards is None:
                return
            self.key_shards = key_shards
        fencing_token = event.value["fencing_token"]
        current = self.assignments.get(event.shard)
        if current and current.fencing_token == fencing_token:
            calls = current.calls
        else:
            calls = Calls()
            self._retire([current.calls] if current else [])
        is_revoking = event.value["revoking"]
        self.assignments[event.shard] = _Assignment(event.id, fencing_token, is_revoking, calls)

    def _unassign_all(self) -> None:
        self._retire(assignment.calls for assignment in self.assignments.values())
        self.assignments.clear()
