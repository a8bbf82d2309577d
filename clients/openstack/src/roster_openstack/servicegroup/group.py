"""This process's copy of the member list of a Nova service group. A watch updates the copy, and
periodic checks confirm that the copy is up to date.

A watch alone does not show how old its data is: a node that is partitioned from the others
continues to send bookmarks, the watch's keep-alive events. So a check asks for changes after the
revision of the copy, which requires a response from a majority of the nodes. Nearly always, the
response is small and says that there are no changes.
"""

from __future__ import annotations

import datetime
import logging
import threading
from typing import Callable, Dict, List, NamedTuple, Optional

from roster_client import Call, Client, Event, RosterError, Watch
from roster_client.clock import lease_now

from ..timestamps import parse_timestamp
from .local_copy import LocalCopy, host_of

LOG = logging.getLogger(__name__)

# Maximum time for which queries wait for a group's first member list, counted from the creation of
# the :class:`Group`.
FIRST_LIST_SECONDS_MAX = 5.0

# A check asks the cluster whether the local copy of the member list is up to date. Several checks
# run within `limit`, the copy's maximum age, so that a few may fail before the copy is too old.
# `_CHECK_SECONDS_MAX` caps both the interval between checks and the timeout of each.
_CHECKS_PER_LIMIT = 6
_CHECK_SECONDS_MAX = 10.0

# Interval between checks until the cluster first confirms that the local member list is up to date.
# Short, because callers may be waiting for that.
_FIRST_CHECKS_SECONDS = 0.05

# Minimum time that one node gets to confirm that the local member list is up to date. Short, so
# that all nodes can be tried before the list is too old to use.
_CHECK_NODE_SECONDS = 0.5

# If the cluster reports newer changes but the watch delivers nothing for this long, the watch is
# closed and started again.
_LAG_SECONDS_MAX = 2.0

# Pause before a failed watch is started again.
_RETRY_PAUSE_SECONDS = 1.0

# Maximum time for which :class:`HeartbeatTimes` reuses the result of a successful read.
_TIMES_SECONDS_MAX = 5.0

# Timeout for reading the heartbeat times, and also the pause after a failed read. Without the
# pause, every caller would wait for the whole timeout during an outage.
TIMES_TIMEOUT_SECONDS = 2.0
_TIMES_PAUSE_SECONDS = 30.0


class GroupUnknown(Exception):
    """The members of the group are unknown. Either this process has no copy of the member list, or
    too much time has passed since the cluster last confirmed that the copy is up to date."""


class _Lag(NamedTuple):
    position: int
    since: float


class Group:
    """A local copy of a service group's member list. The constructor starts two threads: one
    updates the copy from a watch, the other regularly asks the cluster to confirm that the copy is
    up to date. The copy is used for up to ``limit`` seconds after the last confirmation."""

    def __init__(self, client: Client, app: str, limit: float) -> None:
        self.app = app
        self._client = client
        self._limit = limit
        self._copy = LocalCopy()
        self._error: Optional[Exception] = None
        self._logged_unknown = False
        self._watch: Optional[Watch] = None
        # Set while the cluster reports changes that the watch has not delivered yet.
        self._lag: Optional[_Lag] = None
        self._check_now = threading.Event()
        self._first_list = threading.Event()
        self._closed = threading.Event()
        self._wait_until = lease_now() + FIRST_LIST_SECONDS_MAX
        self._start(self._run_watch, "watch")
        self._start(self._run_checks, "check")

    def is_up(self, host: str) -> bool:
        """Returns whether any process on ``host`` is a member of the group. If the member list has
        not been loaded yet, waits for it.

        Raises :class:`GroupUnknown` if the cached member list is missing or too old."""
        self._require_recent_copy()
        return self._copy.is_up(host)

    def hosts(self) -> List[str]:
        """Returns all hosts that are up. If the member list has not been loaded yet, waits for it.

        Raises :class:`GroupUnknown` if the cached member list is missing or too old."""
        self._require_recent_copy()
        return self._copy.hosts()

    def close(self) -> None:
        """Tells the watch thread and the check thread to end, without waiting for them."""
        self._closed.set()
        self._check_now.set()
        self._close_watch()

    def _require_recent_copy(self) -> None:
        age = self._copy.age(lease_now())
        if age is None:
            self._first_list.wait(max(self._wait_until - lease_now(), 0.0))
            age = self._copy.age(lease_now())
        if age is not None and age <= self._limit:
            self._log_once(unknown=False, message=f"Service group {self.app} is available again")
            return
        status = "was never listed" if age is None else f"was last confirmed {age:.0f} s ago"
        reason = f": {self._error}" if self._error is not None else ""
        message = f"Service group {self.app} {status}{reason}"
        self._log_once(unknown=True, message=message)
        raise GroupUnknown(message)

    def _log_once(self, unknown: bool, message: str) -> None:
        """Logs one message when an outage starts and one when it ends, instead of one for every
        query."""
        if self._logged_unknown is not unknown:
            self._logged_unknown = unknown
            LOG.log(logging.ERROR if unknown else logging.INFO, "%s", message)

    def _start(self, run: Callable[[], None], name: str) -> None:
        thread_name = f"roster-{name}-{self.app}"
        threading.Thread(target=run, name=thread_name, daemon=True).start()

    def _run_watch(self) -> None:
        while not self._closed.is_set():
            try:
                self._watch = self._client.watch(apps=[self.app], kinds=["instance"])
                if self._closed.is_set():
                    return
                for event in self._watch:
                    self._apply(event)
            except RosterError as error:
                self._error = error
                self._closed.wait(_RETRY_PAUSE_SECONDS)
            except Exception as error:
                # The thread must not end, because the copy would never be updated again.
                LOG.exception("Unexpected error while watching the service group %s", self.app)
                self._error = error
                self._closed.wait(_RETRY_PAUSE_SECONDS)

    def _apply(self, event: Event) -> None:
        self._copy.apply(event)
        if event.event == "initial-state-end":
            self._check_now.set()
        if not self._first_list.is_set():
            self._wake_first_list_waiters()

    def _wake_first_list_waiters(self) -> bool:
        """Wakes the callers that are waiting for the first member list, provided that the cluster
        has confirmed that the list is up to date. Returns true if the list is confirmed."""
        confirmed = self._copy.age(lease_now()) is not None
        if confirmed:
            self._first_list.set()
        return confirmed

    def _run_checks(self) -> None:
        interval = min(self._limit / _CHECKS_PER_LIMIT, _CHECK_SECONDS_MAX)
        while not self._closed.is_set():
            confirmed = self._wake_first_list_waiters()
            self._check_now.wait(interval if confirmed else _FIRST_CHECKS_SECONDS)
            self._check_now.clear()
            try:
                self._check()
            except RosterError as error:
                self._error = error
            except Exception as error:
                LOG.exception("Unexpected error while checking the service group %s", self.app)
                self._error = error

    def _check(self) -> None:
        """Asks the cluster for changes that are missing from the local copy of the group."""
        position = self._copy.position
        if position is None or self._closed.is_set():
            return
        asked_at = lease_now()
        response = self._client.send(
            Call(
                "GET",
                "/v1/changes",
                query=[("app", self.app), ("kind", "instance"), ("index", position)],
                timeout=min(self._limit, _CHECK_SECONDS_MAX),
                node_timeout_min=_CHECK_NODE_SECONDS,
            )
        ).json()
        self._error = None
        if response["changed"]:
            self._copy.confirm_at_revision(response["revision"], asked_at)
            self._handle_lag(position)
        else:
            self._copy.confirm(asked_at)
            self._lag = None

    def _handle_lag(self, position: int) -> None:
        """Closes the watch if it has stalled. If the cluster has newer changes but the watch
        delivers nothing, the node that serves the watch is assumed to be hanging."""
        now = lease_now()
        if self._lag is None or self._lag.position != position:
            self._lag = _Lag(position, now)
        elif now - self._lag.since > _LAG_SECONDS_MAX:
            self._lag = None
            self._close_watch()

    def _close_watch(self) -> None:
        """Closes the watch. Unless the group is closed, :meth:`_run_watch` then starts a new one on
        the client's preferred node."""
        watch = self._watch
        if watch is not None:
            watch.close()


class HeartbeatTimes:
    """Caches the time of each host's last heartbeat, as measured by the cluster's clock.

    One request reads the times for the whole group. Requests are at least ``interval`` seconds
    apart, and the pause is longer after a failure. The request blocks the caller, so give
    ``client`` a short timeout."""

    def __init__(self, client: Client, app: str, interval: float) -> None:
        self._client = client
        self._app = app
        self._interval = min(interval, _TIMES_SECONDS_MAX)
        self._lock = threading.Lock()
        self._read_at: Optional[float] = None
        self._pause = self._interval
        # Hosts that have left stay included: the time of their last heartbeat remains valid.
        self._times: Dict[str, datetime.datetime] = {}

    def last_heartbeat(self, host: str) -> Optional[datetime.datetime]:
        """Returns the time of the host's last heartbeat in UTC; ``None`` if it is unknown. If the
        cluster does not respond, returns the last known time."""
        if self._is_due():
            # One thread reads. The others use the known times, unless there are none yet.
            if self._lock.acquire(blocking=self._read_at is None):
                try:
                    if self._is_due():
                        self._read()
                finally:
                    self._lock.release()
        return self._times.get(host)

    def _is_due(self) -> bool:
        return self._read_at is None or lease_now() - self._read_at >= self._pause

    def _read(self) -> None:
        times: Dict[str, datetime.datetime] = {}
        self._pause = _TIMES_PAUSE_SECONDS
        try:
            for instance in self._client.instances(self._app, heartbeats=True):
                last_heartbeat = parse_timestamp(instance.get("last_heartbeat"))
                host = host_of(instance["id"], instance)
                if last_heartbeat is not None:
                    times[host] = max(last_heartbeat, times.get(host, last_heartbeat))
            self._times = {**self._times, **times}
            self._pause = self._interval
        except RosterError as error:
            LOG.debug("Cannot read the heartbeat times of service group %s: %s", self._app, error)
        finally:
            # Start the pause after a failed read too, so that the next call does not wait for
            # another timeout.
            self._read_at = lease_now()
