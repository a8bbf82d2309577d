"""The instances of an app that may be called, kept in memory by a watch."""

from __future__ import annotations

import contextlib
import logging
import random
import socket
import threading
import time
import uuid
from dataclasses import dataclass, field
from datetime import datetime
from types import TracebackType
from typing import TYPE_CHECKING, Any, Dict, Iterator, List, Mapping, Optional, Set, Tuple, Type

from .durations import parse_duration
from .errors import NotFound, RosterError
from .forks import PerProcess, Process
from .transport import Call, json_body, path
from .watch import LEASE_SECONDS, Event

if TYPE_CHECKING:
    from .client import Client

_log = logging.getLogger(__name__)

# The part of its weight with which an instance begins to warm up.
_COLD = 0.1

# Longest time for which a call to an instance that is out of service delays a drain.
_CALLS_END_SECONDS = 5.0

# Pause after the cluster has rejected the watch.
_RETRY_SECONDS = 2.0


@dataclass
class _Calls:
    """Those who have chosen one incarnation of an instance."""

    incarnation: int
    since: float
    """When it came into service, on the monotonic clock."""
    open: Set[object] = field(default_factory=set)
    is_former: bool = False
    count_until: float = 0.0
    """Once it is former, the time until which its calls delay drains."""

    @property
    def are_over(self) -> bool:
        return not self.open or time.monotonic() >= self.count_until


_Members = Dict[str, Tuple[Mapping[str, Any], _Calls]]


class InstanceCache:
    """The instances of an app that are ``up`` or ``suspect``. While no node answers, it keeps the
    last ones that it knew. It is a subscriber of the app, which drains wait for, until it is closed.
    Threads may share it. A forked child begins a subscription of its own when it first uses it.

    The constructor returns once it has the instances, or raises the :class:`RosterError` of the
    watch. The app need not exist yet."""

    def __init__(self, client: Client, app: str) -> None:
        self._subscription = PerProcess(lambda: _Subscription(client, app))
        self._subscription.get()

    @property
    def instances(self) -> List[Mapping[str, Any]]:
        """The instances in the order of their ids, as the API's JSON objects. To call one, use
        :meth:`choose`."""
        members = self._subscription.get().members
        return [members[name][0] for name in sorted(members)]

    @property
    def is_stale(self) -> bool:
        """True if no node has confirmed the list for 5 s, so that drains may have passed this cache
        over. It keeps trying."""
        return time.monotonic() > self._subscription.get().confirmed_at + LEASE_SECONDS

    @property
    def error(self) -> Optional[RosterError]:
        """The rejection, such as that of a revoked token, because of which the list may be outdated.
        The cache keeps trying."""
        return self._subscription.get().error

    @contextlib.contextmanager
    def choose(self) -> Iterator[Mapping[str, Any]]:
        """Chooses an instance at random by its weight, which rises during the app's ``warm_up``,
        and in the client's zone by its ``own_zone_first``. Makes no request and takes no lock. A drain
        of the instance waits until the block has ended, for up to 5 s::

            with cache.choose() as instance:
                ...

        Raises :class:`NotFound` if there is no instance."""
        subscription, call = self._subscription.get(), object()
        while True:
            instance, calls = subscription.pick()
            calls.open.add(call)
            try:
                # Either the watch sees this call before it acknowledges, or this sees that it came
                # too late.
                if not calls.is_former:
                    yield instance
                    return
            finally:
                calls.open.discard(call)

    def close(self) -> None:
        """Ends the subscription. After a :class:`RosterError`, drains wait for it for another 5 s."""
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


class _Subscription:
    def __init__(self, client: Client, app: str) -> None:
        self.members: _Members = {}
        self.error: Optional[RosterError] = None
        self.confirmed_at = 0.0
        self._client, self._app, self._process = client, app, Process()
        self._id = f"{socket.gethostname():.100}-{uuid.uuid4().hex[:12]}"
        self._warm_up, self._own_zone_first = 0.0, 0
        self._former: List[_Calls] = []
        self._events: List[Event] = []
        self._closed = threading.Event()
        self._begin_watch()
        for event in self._watch:
            self._take(event)
            if event.event == "initial-state-end":
                break
        threading.Thread(target=self._run, name=f"roster-instances-{app}", daemon=True).start()

    def pick(self) -> Tuple[Mapping[str, Any], _Calls]:
        members, now, warm_up = list(self.members.values()), time.monotonic(), self._warm_up
        if not members:
            raise NotFound(f"the app {self._app!r} has no instance in service")
        if self._own_zone_first and self._client.zone:
            near = [member for member in members if member[0]["zone"] == self._client.zone]
            if sum(instance["state"] == "up" for instance, _ in near) >= self._own_zone_first:
                members = near
        weights = [
            instance["weight"] * (min(max((now - calls.since) / warm_up, _COLD), 1) if warm_up else 1)
            for instance, calls in members
        ]
        return random.choices(members, weights)[0]

    def close(self) -> None:
        self._closed.set()
        self._watch.close()
        self._client.send(Call("DELETE", path("v1", "subscribers", self._id)))

    def _begin_watch(self) -> None:
        kinds = ["app", "instance"]
        self._watch = self._client.watch(apps=[self._app], kinds=kinds, subscriber=self._id)

    def _run(self) -> None:
        while not self._closed.is_set():
            try:
                for event in self._watch:
                    if not self._process.is_current:
                        return
                    self._take(event)
            except RosterError as error:
                if self.error is None:
                    _log.warning("the instances of %s may be outdated: %s", self._app, error)
                self.error = error
                self._closed.wait(_RETRY_SECONDS)
                self._begin_watch()

    def _take(self, event: Event) -> None:
        if event.event in ("bookmark", "initial-state-end"):
            self.confirmed_at = time.monotonic()
        if event.event == "initial-state-begin":
            self._events = []
        elif event.event == "initial-state-end":
            self._publish(is_initial=True)
        elif event.event in ("put", "delete"):
            self._events.append(event)
            if not event.listed and not event.more:
                self._publish(is_initial=False)
        elif event.event == "ack-request":
            arguments = (event.revision, self._former)
            threading.Thread(target=self._acknowledge, args=arguments, daemon=True).start()

    def _publish(self, *, is_initial: bool) -> None:
        """Applies the events of one revision, or replaces the list by those of an initial state."""
        before, events, self._events = self.members, self._events, []
        members: _Members = {} if is_initial else dict(before)
        for event in events:
            value = event.value or {}
            if event.kind == "app":
                self._warm_up = parse_duration(value.get("warm_up", "0s"))
                self._own_zone_first = value.get("own_zone_first", 0)
            elif value.get("state") not in ("up", "suspect"):
                members.pop(event.id, None)
            elif event.id in before and before[event.id][1].incarnation == value["incarnation"]:
                members[event.id] = (value, before[event.id][1])
            else:
                registered = datetime.fromisoformat(value["registered_at"].replace("Z", "+00:00"))
                age = time.time() - registered.timestamp() if is_initial else 0.0
                members[event.id] = (value, _Calls(value["incarnation"], time.monotonic() - age))
        self.members, self.error = members, None
        gone = [it for name, (_, it) in before.items() if members.get(name, (0, 0))[1] is not it]
        for calls in gone:
            calls.is_former, calls.count_until = True, time.monotonic() + _CALLS_END_SECONDS
        self._former = [calls for calls in self._former + gone if not calls.are_over]

    def _acknowledge(self, revision: int, former: List[_Calls]) -> None:
        while not all(calls.are_over for calls in former):
            time.sleep(0.005)
        target, body = path("v1", "subscribers", self._id), json_body({"revision": revision})
        # The node asks again if this fails.
        with contextlib.suppress(RosterError):
            self._client.send(Call("PUT", target, body=body))
