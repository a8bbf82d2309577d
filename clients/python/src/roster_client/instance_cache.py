"""An in-memory cache of an app's available instances, updated by a watch."""

from __future__ import annotations

import contextlib
import random
import time
from datetime import datetime
from types import TracebackType
from typing import TYPE_CHECKING, Any, Dict, Iterator, List, Mapping, Optional, Tuple, Type

from .balancing import WARMTH_MIN, weights
from .durations import parse_duration
from .errors import NotFound, RosterError
from .forks import PerProcess
from .subscription import Calls, Subscription
from .watch import LEASE_SECONDS, Event

if TYPE_CHECKING:
    from .client import Client

# The reasons for a deletion after which the instance may still be healthy.
_LOSSES = ("expired", "revoked")


class _Calls(Calls):
    """The in-flight calls to one incarnation of an instance."""

    def __init__(self, incarnation: int, since: float) -> None:
        super().__init__()
        self.incarnation = incarnation
        # When the instance came into service, on the monotonic clock.
        self.since = since


_Member = Tuple[Mapping[str, Any], _Calls]
_Members = Dict[str, _Member]


class InstanceCache:
    """A cache of an app's instances that are ``up`` or ``suspect`` (expired but not evicted yet).
    While the cluster is unreachable, the cache keeps the last known list. Afterwards, it gives
    evicted instances a grace period of one TTL in which to register again.

    The cache watches the app until you close the cache. A request to drain an instance (take it out
    of service) waits until the cache has stopped using that instance.

    The cache is thread-safe. A forked child starts its own watch on first use.

    The constructor returns once the initial list has arrived, or raises :class:`RosterError` if the
    watch fails. The app does not have to exist yet."""

    def __init__(self, client: Client, app: str) -> None:
        self._subscription = PerProcess(lambda: _Subscription(client, app))
        self._subscription.get()

    @property
    def instances(self) -> List[Mapping[str, Any]]:
        """The instances, sorted by id, as the API's JSON objects. To pick one for a call, use
        :meth:`choose`."""
        members = self._subscription.get().members
        return [members[name][0] for name in sorted(members)]

    @property
    def is_stale(self) -> bool:
        """True if 5 s have passed since a node last confirmed that the instance list is up to date.
        The cluster may then no longer wait for this cache when it drains an instance, so the list
        may contain instances that are out of service. The cache keeps trying to reconnect."""
        return time.monotonic() > self._subscription.get().confirmed_at + LEASE_SECONDS

    @property
    def error(self) -> Optional[RosterError]:
        """The error, if the cluster is currently rejecting the cache's watch, for example because
        the token was revoked. The instance list may then be outdated. The cache keeps retrying."""
        return self._subscription.get().error

    @contextlib.contextmanager
    def choose(self) -> Iterator[Mapping[str, Any]]:
        """Picks an instance by weighted random choice. The app's ``split``, ``own_zone_first`` and
        ``warm_up`` apply, as docs/reference/balancing.md specifies. Sends no request and takes no
        lock. A drain of the instance waits up to 5 s for the ``with`` block to finish::

            with cache.choose() as instance:
                ...

        Raises :class:`NotFound` if there is no instance."""
        subscription, call = self._subscription.get(), object()
        while True:
            instance, calls = subscription.pick()
            calls.open.add(call)
            try:
                # The call is counted before `is_former` is checked. Either the watch sees the call
                # before it acknowledges a drain, or this thread sees that the instance was removed.
                if not calls.is_former:
                    yield instance
                    return
            finally:
                calls.open.discard(call)

    def close(self) -> None:
        """Unsubscribes from the app. If this raises a :class:`RosterError`, the cluster treats the
        cache as subscribed for another 5 s. During that time, a request to drain an instance (take
        it out of service) still waits for this cache."""
        subscription = self._subscription.existing()
        if subscription is not None:
            subscription.close()

    def __enter__(self) -> InstanceCache:
        return self

    def __exit__(
        self,
        kind: Optional[Type[BaseException]],
        error: Optional[BaseException],
        trace: Optional[TracebackType],
    ) -> None:
        self.close()


class _Subscription(Subscription):
    def __init__(self, client: Client, app: str) -> None:
        self.members: _Members = {}
        self.confirmed_at = 0.0
        self._policy: Mapping[str, Any] = {}
        self._warm_up = 0.0
        self._events: List[Event] = []
        # The revision at which the cluster was created or restored.
        self._began_after: Optional[int] = None
        # When the stream of the latest event began.
        self._connected_at = 0.0
        # The end of each instance's grace period, if it has one.
        self._grace: Dict[str, float] = {}
        # The instances whose loss or restore waits for the end of their grace period, each with the
        # member that is listed afterwards, if any.
        self._retained: Dict[str, Optional[_Member]] = {}
        super().__init__(client, app, ["app", "instance"])

    def pick(self) -> _Member:
        members, now, warm_up = list(self.members.values()), time.monotonic(), self._warm_up
        if not members:
            raise NotFound(f"the app {self.app!r} has no instance in service")
        warmths = [
            min(max((now - calls.since) / warm_up, WARMTH_MIN), 1) if warm_up else 1
            for _, calls in members
        ]
        instances = [instance for instance, _ in members]
        shares = weights(self._policy, self._client.zone, instances, warmths)
        return random.choices(members, shares)[0]

    def _take(self, event: Event) -> None:
        if event.event == "initial-state-begin":
            self._events = []
        elif event.event == "initial-state-end":
            began_after = (event.raw or {}).get("began_after", 0)
            is_new_cluster = self._began_after not in (None, began_after)
            self._began_after = began_after
            self._begin_grace(is_new_cluster=is_new_cluster)
            if is_new_cluster:
                self._begin_grace_of_backup()
            self._confirm()
            self._publish(is_initial=True)
        elif event.event == "bookmark":
            self._resume()
            self._confirm()
            self.error = None
            if self._retained.keys() - self._grace.keys():
                self._publish(is_initial=False)
        elif event.event in ("put", "delete"):
            self._events.append(event)
            if not event.listed and not event.more:
                self._resume()
                self._publish(is_initial=False)

    def _resume(self) -> None:
        """Ends the gap, if the watch has reconnected since its last revision or confirmation."""
        if self._connected_at != self._watch.connected_at:
            self._begin_grace(is_new_cluster=False)

    def _begin_grace(self, *, is_new_cluster: bool) -> None:
        """Begins a grace period for each instance that may have missed too many heartbeats, had it
        shared the gap since the last confirmation. The period of a retained instance only pauses.
        """
        self._connected_at = self._watch.connected_at
        now = time.monotonic()
        gap = now - self.confirmed_at
        for name, (record, _) in self.members.items():
            ttl = parse_duration(record["ttl"])  # 0 for a persistent instance
            if ttl and (is_new_cluster or gap > min(LEASE_SECONDS, ttl / 2)):
                is_paused = name in self._retained and not is_new_cluster
                before = self._grace.get(name) if is_paused else None
                self._grace[name] = now + ttl if before is None else min(now + ttl, before + gap)

    def _begin_grace_of_backup(self) -> None:
        """Begins a grace period for each record of a backup, which may have failed or left."""
        for event in self._events:
            if event.kind != "app" and self._is_from_backup(event.value):
                self._grace[event.id] = time.monotonic() + parse_duration(event.value["ttl"])

    def _confirm(self) -> None:
        """Records that the list is up to date. Grace periods end only here, so that none runs out
        during an outage."""
        self.confirmed_at = time.monotonic()
        self._grace = {name: end for name, end in self._grace.items() if self.confirmed_at < end}

    def _is_from_backup(self, record: Mapping[str, Any]) -> bool:
        """Whether a record is unchanged since it was restored from a backup. An operator's override
        changes the state without changing the record, so it may be newer."""
        is_overridden = record["state"] in ("draining", "maintenance")
        return record["revision"] == self._began_after and not is_overridden

    def _member_of(self, event: Event, *, was_retained: bool) -> Optional[_Member]:
        """Returns the member that an event describes, or ``None`` if it is not in service."""
        record, cached = event.value or {}, self.members.get(event.id)
        if record.get("state") not in ("up", "suspect"):
            return None
        if cached and cached[1].incarnation == record["incarnation"]:
            return record, cached[1]
        if cached and was_retained:
            # The instance has been serving all along, although this is a new registration.
            return record, _Calls(record["incarnation"], cached[1].since)
        registered = datetime.fromisoformat(record["registered_at"].replace("Z", "+00:00"))
        age = time.time() - registered.timestamp() if event.listed else 0.0
        return record, _Calls(record["incarnation"], time.monotonic() - age)

    def _publish(self, *, is_initial: bool) -> None:
        """Applies the events of one revision to the list, or rebuilds it from an initial state."""
        before, events, self._events = self.members, self._events, []
        updated: Dict[str, Optional[_Member]] = dict(before)
        was_retained = set(self._retained)
        if is_initial:
            # Each instance counts as lost until the initial state lists it.
            self._retained = dict.fromkeys(before)
        for event in events:
            value = event.value or {}
            if event.kind == "app":
                self._warm_up = parse_duration(value.get("warm_up", "0s"))
                self._policy = value
                if event.event == "delete" and event.reason != "expired":
                    self._grace.clear()
                continue
            member = self._member_of(event, was_retained=event.id in was_retained)
            if value and not is_initial and event.id in was_retained:
                # If this event is from the gap, the instance may have been lost again since.
                self._grace[event.id] = time.monotonic() + parse_duration(value["ttl"])
            if self._is_from_backup(value) if is_initial else event.reason in _LOSSES:
                self._retained[event.id] = member
            else:
                self._retained.pop(event.id, None)
                updated[event.id] = member
        # A loss or a restore takes effect when the grace period ends.
        for name in self._retained.keys() - self._grace.keys():
            updated[name] = self._retained.pop(name)
        members = {name: member for name, member in updated.items() if member}
        self.members, self.error = members, None
        gone = [it for name, (_, it) in before.items() if members.get(name, (0, 0))[1] is not it]
        self._retire(gone)
