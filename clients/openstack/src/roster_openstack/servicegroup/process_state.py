"""State that is shared by the drivers of one process. Nova creates several drivers, which share one
client, one session and one local copy of each group's members.

Nova creates its services before it forks its workers. A forked child starts with empty state,
because threads and connections do not survive a fork, and a session belongs to one process."""

from __future__ import annotations

import os
import threading
from typing import Callable, Dict, Optional, TypeVar

from roster_client import Client, Registration
from roster_client.forks import PerProcess

from .group import TIMES_TIMEOUT_SECONDS, Group, HeartbeatTimes
from .options import Settings
from .registrar import Member, Registrar

T = TypeVar("T")

# Minimum time that each node gets to respond to a request for the hosts' last heartbeat times.
_TIMES_NODE_SECONDS = 0.5


class ProcessState:
    """The clients, groups and registrations of this process on one cluster."""

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self._client = Client(
            settings.endpoints,
            shuffle_endpoints=settings.shuffle_endpoints,
            timeout=settings.timeout,
            ca_file=settings.ca_file,
            token_file=settings.token_file,
        )
        self._times_client = Client(
            settings.endpoints,
            shuffle_endpoints=settings.shuffle_endpoints,
            timeout=min(settings.timeout, TIMES_TIMEOUT_SECONDS),
            node_timeout_min=_TIMES_NODE_SECONDS,
            ca_file=settings.ca_file,
            token_file=settings.token_file,
        )
        self._lock = threading.Lock()
        self._groups: Dict[str, Group] = {}
        self._heartbeat_times: Dict[str, HeartbeatTimes] = {}
        # Keyed by Nova's host name. A process has only one host name, except in tests and
        # simulators.
        self._registrars: Dict[str, Registrar] = {}
        self._members: Dict[tuple[str, str], Member] = {}

    def group(self, name: str) -> Group:
        """Returns the local copy of a group. The first call starts watching the group."""
        app = self.settings.app(name)
        limit = self.settings.service_down_time
        return self._get_or_create(self._groups, app, lambda: Group(self._client, app, limit))

    def heartbeat_times(self, name: str) -> HeartbeatTimes:
        """Returns the cache of heartbeat times for the hosts in a group."""
        app = self.settings.app(name)
        interval = self.settings.report_interval / 2
        return self._get_or_create(
            self._heartbeat_times, app, lambda: HeartbeatTimes(self._times_client, app, interval)
        )

    def registrar(self, host: str) -> Registrar:
        """Returns the :class:`Registrar` for a host. The registrar keeps this process's Nova
        services registered."""
        ttl = self.settings.service_down_time
        name = f"{host}/{os.getpid()}"
        return self._get_or_create(
            self._registrars, host, lambda: Registrar(self._client, name, ttl)
        )

    def add_member(self, host: str, group: str, registration: Registration) -> Member:
        """Creates the member that represents this process in a group."""
        app = self.settings.app(group)
        member = Member(app, f"{host}/{os.getpid()}", registration)
        with self._lock:
            self._members[(app, host)] = member
        return member

    def member(self, host: str, group: str) -> Optional[Member]:
        """Returns the member that represents this process in a group; ``None`` if it has not
        joined."""
        return self._members.get((self.settings.app(group), host))

    def close(self) -> None:
        """Stops the threads and closes the connections. Registrations are left to expire."""
        with self._lock:
            groups = list(self._groups.values())
        for group in groups:
            group.close()
        self._client.close()
        self._times_client.close()

    def _get_or_create(self, cache: Dict[str, T], name: str, create: Callable[[], T]) -> T:
        existing = cache.get(name)
        if existing is not None:
            return existing
        with self._lock:
            if name not in cache:
                cache[name] = create()
            return cache[name]


_states: PerProcess[Dict[Settings, ProcessState]] = PerProcess(dict)


def shared(settings: Settings) -> ProcessState:
    """Returns the shared state for these settings.

    Raises :class:`roster_client.InvalidRequest` if an address or a file is invalid."""
    states = _states.get()
    return states.get(settings) or states.setdefault(settings, ProcessState(settings))
