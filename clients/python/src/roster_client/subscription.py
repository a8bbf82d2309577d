"""The part that an instance cache and a router share: a watch for which drains wait."""

from __future__ import annotations

import abc
import contextlib
import logging
import threading
import time
from typing import TYPE_CHECKING, Iterable, List, Optional, Set

from .errors import RosterError
from .forks import Process
from .transport import Call, json_body, path
from .watch import Event, new_subscriber_id

if TYPE_CHECKING:
    from .client import Client

_log = logging.getLogger(__name__)

# Maximum time for which in-flight calls to a former target delay a drain.
_CALLS_END_SECONDS = 5.0

# Pause after the cluster has rejected the watch.
_RETRY_SECONDS = 2.0


class Calls:
    """The in-flight calls to one target: an incarnation of an instance, or the holder of a shard."""

    def __init__(self) -> None:
        self.open: Set[object] = set()
        self.is_former = False
        # Set when the target gets no more calls. Until this deadline, drains wait for its calls.
        self.count_until = 0.0

    @property
    def are_over(self) -> bool:
        return not self.open or time.monotonic() >= self.count_until


class Subscription(abc.ABC):
    """Watches an app as a subscriber until it is closed, and acknowledges drains once the calls to
    former targets have ended.

    The constructor returns when the initial state has been applied, so a subclass calls it last.
    It raises :class:`RosterError` if the watch fails."""

    def __init__(self, client: Client, app: str, kinds: List[str]) -> None:
        self.app = app
        self.error: Optional[RosterError] = None
        self._client, self._kinds, self._process = client, kinds, Process()
        self._id = new_subscriber_id()
        self._former: List[Calls] = []
        self._closed = threading.Event()
        self._begin_watch()
        for event in self._watch:
            self._take(event)
            if event.event == "initial-state-end":
                break
        threading.Thread(target=self._run, name=f"roster-instances-{app}", daemon=True).start()

    def close(self) -> None:
        self._closed.set()
        self._watch.close()
        self._client.send(Call("DELETE", path("v1", "subscribers", self._id)))

    @abc.abstractmethod
    def _take(self, event: Event) -> None:
        """Applies the next event of the watch."""

    def _retire(self, gone: Iterable[Calls]) -> None:
        """Makes drains wait for the calls to targets that get no more of them."""
        former = list(self._former)
        for calls in gone:
            calls.is_former, calls.count_until = True, time.monotonic() + _CALLS_END_SECONDS
            former.append(calls)
        self._former = [calls for calls in former if not calls.are_over]

    def _begin_watch(self, position: Optional[int] = None) -> None:
        self._watch = self._client.watch(
            apps=[self.app], kinds=self._kinds, from_revision=position, subscriber=self._id
        )

    def _run(self) -> None:
        while not self._closed.is_set():
            try:
                for event in self._watch:
                    if not self._process.is_current:
                        return
                    if event.event == "ack-request":
                        request = (event.revision, self._former)
                        threading.Thread(target=self._acknowledge, args=request, daemon=True).start()
                    else:
                        self._take(event)
            except RosterError as error:
                if self.error is None:
                    _log.warning("the instances of %s may be outdated: %s", self.app, error)
                self.error = error
                self._closed.wait(_RETRY_SECONDS)
                # Unlike a new initial state, the missed changes say why an instance is gone.
                self._begin_watch(self._watch.position)

    def _acknowledge(self, revision: int, former: List[Calls]) -> None:
        while not all(calls.are_over for calls in former):
            time.sleep(0.005)
        target, body = path("v1", "subscribers", self._id), json_body({"revision": revision})
        # If the acknowledgement fails, the node requests it again.
        with contextlib.suppress(RosterError):
            self._client.send(Call("PUT", target, body=body))
