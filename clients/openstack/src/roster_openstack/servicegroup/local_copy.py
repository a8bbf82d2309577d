"""A local copy of the members of a Nova service group, and the time at which the cluster last
confirmed that the copy was up to date.

This module uses no clock and no sockets. Times are arguments, in seconds of one monotonic clock.
"""

from __future__ import annotations

import threading
from typing import Any, Dict, List, Mapping, NamedTuple, Optional

from roster_client import Event


class _PendingConfirmation(NamedTuple):
    """A revision that the local copy has yet to reach. ``revision`` was the cluster's revision at
    time ``asked_at``. Reaching it proves that the copy has all changes made before that time."""

    revision: int
    asked_at: float


def host_of(instance: str, value: Any) -> str:
    """Returns an instance's host name from its metadata. If the metadata has no host, parses the
    instance id instead, which is usually ``host/pid``. The id is only a fallback because it is
    ambiguous: a host name may contain slashes, and an id may have a third part."""
    metadata = value.get("metadata") if isinstance(value, Mapping) else None
    host = metadata.get("host") if isinstance(metadata, Mapping) else None
    return host if isinstance(host, str) and host else instance.rpartition("/")[0] or instance


class LocalCopy:
    """A local cache of the hosts in a service group, kept up to date by watch events. Only one
    thread may apply events, but any thread may read the cache."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._host_of: Dict[str, str] = {}
        # Number of instances per host.
        self._processes: Dict[str, int] = {}
        # Collects instances and their hosts while the watch sends its initial state. Reads use the
        # earlier data until the initial state is complete.
        self._initial_state: Optional[Dict[str, str]] = None
        # Events of an incomplete revision, to be applied together. For example, when a process
        # replaces another one with the same id, one revision has a delete and a put, and readers
        # must not see the host as down in between.
        self._buffered: List[Event] = []
        self._position: Optional[int] = None
        self._confirmed_at: Optional[float] = None
        self._pending: Optional[_PendingConfirmation] = None

    @property
    def position(self) -> Optional[int]:
        """The revision up to which the copy is complete; ``None`` until the watch has sent its
        whole initial state."""
        return self._position

    def is_up(self, host: str) -> bool:
        """Returns whether at least one process on the host is registered in the group."""
        with self._lock:
            return host in self._processes

    def hosts(self) -> List[str]:
        """Returns all hosts that are up, sorted by name."""
        with self._lock:
            return sorted(self._processes)

    def age(self, now: float) -> Optional[float]:
        """Returns the seconds since the copy was last confirmed to be up to date; ``None`` if it
        has never been confirmed."""
        confirmed_at = self._confirmed_at
        return None if confirmed_at is None else max(now - confirmed_at, 0.0)

    def apply(self, event: Event) -> None:
        """Applies the next event of the watch."""
        with self._lock:
            if event.event in ("initial-state-begin", "compacted"):
                self._initial_state, self._buffered, self._position = {}, [], None
            elif self._initial_state is not None and event.listed:
                self._initial_state[event.id] = host_of(event.id, event.value)
            elif event.event == "initial-state-end":
                self._replace(self._initial_state or {})
                self._initial_state = None
                self._advance(event.revision)
            elif event.event == "bookmark":
                self._advance(event.revision)
            elif event.event in ("put", "delete"):
                self._buffered.append(event)
                if not event.more:
                    self._apply_buffered()
                    self._advance(event.revision)

    def confirm(self, asked_at: float) -> None:
        """Records that the copy was up to date at the time ``asked_at``. Called when a query sent
        at that time shows that the cluster has no newer changes."""
        with self._lock:
            self._set_confirmed(asked_at)
            self._pending = None

    def confirm_at_revision(self, revision: int, asked_at: float) -> None:
        """Records that a request sent at the time ``asked_at`` found the cluster at ``revision``.
        Once this local copy reaches that revision, the copy is considered up to date as of
        ``asked_at``."""
        with self._lock:
            if self._position is not None and self._position >= revision:
                self._set_confirmed(asked_at)
            else:
                self._pending = _PendingConfirmation(revision, asked_at)

    def _advance(self, revision: int) -> None:
        self._position = revision
        if self._pending is not None and revision >= self._pending.revision:
            self._set_confirmed(self._pending.asked_at)
            self._pending = None

    def _set_confirmed(self, asked_at: float) -> None:
        self._confirmed_at = max(asked_at, self._confirmed_at or asked_at)

    def _apply_buffered(self) -> None:
        for event in self._buffered:
            self._remove(event.id)
            if event.event == "put":
                self._add(event.id, host_of(event.id, event.value))
        self._buffered = []

    def _replace(self, host_of: Dict[str, str]) -> None:
        self._host_of, self._processes = {}, {}
        for instance, host in host_of.items():
            self._add(instance, host)

    def _add(self, instance: str, host: str) -> None:
        self._host_of[instance] = host
        self._processes[host] = self._processes.get(host, 0) + 1

    def _remove(self, instance: str) -> None:
        host = self._host_of.pop(instance, None)
        if host is None:
            return
        left = self._processes[host] - 1
        if left:
            self._processes[host] = left
        else:
            del self._processes[host]
