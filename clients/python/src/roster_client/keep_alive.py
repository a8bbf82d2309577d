"""Registrations that are kept alive by heartbeats. Each has a lease: the time for which the process
can be sure that it is still registered."""

from __future__ import annotations

import enum
import logging
import random
import threading
from dataclasses import replace
from types import TracebackType
from typing import TYPE_CHECKING, NamedTuple, Optional, Tuple, Type

from . import models
from .clock import lease_now
from .errors import (
    Forbidden,
    NotFound,
    Outcome,
    PreconditionFailed,
    RosterError,
)
from .forks import Process
from .heartbeat_schedule import INTERVAL_SECONDS_MIN, HeartbeatSchedule
from .models import Drain, Registered, Registration
from .transport import Call, json_body, path

if TYPE_CHECKING:
    from .client import Client

_log = logging.getLogger(__name__)

# Bounds of the timeout for one node to respond to a heartbeat.
_NODE_TIMEOUT_SECONDS_MAX = 5.0
_NODE_TIMEOUT_SECONDS_MIN = 0.25

# This process treats its lease as ended some time before the TTL is over, so that it can stop its
# work before the earliest possible eviction. This is the default margin, as a fraction of the TTL.
_MARGIN = 0.2

# An instance without heartbeats is evicted within this many TTLs plus the time for an election. The
# second TTL allows for a leader change, after which every instance gets a full TTL again.
_TTLS_UNTIL_EVICTED = 2
_ELECTION_SECONDS_MAX = 10.0

# An evicted instance registers again after a random delay of at most this time (or the heartbeat
# interval, if that is shorter), so that instances which were evicted together do not all return at
# once.
_REREGISTRATION_DELAY_SECONDS_MAX = 1.0

# Maximum number of attempts to take over an instance id. An attempt fails if another process
# changes the instance's record or registers the id at the same time.
_TAKEOVER_ATTEMPTS_MAX = 10

# Errors after which the instance must be registered again.
_UNREGISTERED = ("unknown-instance", "unknown-app", "unknown-session")


class Ended(enum.Enum):
    """The reason why heartbeats have ended."""

    STOPPED = "stopped"
    """:meth:`KeepAlive.stop` or :meth:`KeepAlive.leave` was called."""
    REPLACED = "replaced"
    """Another process has registered the same id. This process must stop its work and should not
    register again, because the two would replace each other again and again. Give each its own id,
    or stop one of them. :attr:`KeepAlive.error` names the other process."""
    REJECTED = "rejected"
    """The cluster rejects this instance; see :attr:`KeepAlive.error`."""
    FORKED = "forked"
    """This process is a forked child, and the instance belongs to the parent process. The child
    must register with another id."""


class _Lease(NamedTuple):
    """The deadline until which this process can safely keep working. The deadline applies to one
    registration of the instance, identified by ``incarnation``. The tuple is replaced atomically,
    so readers need no lock."""

    incarnation: int
    safe_until: float


class KeepAlive:
    """Registers an instance and keeps it alive with heartbeats from a thread, at the interval that
    the cluster asks for. The constructor raises the errors of :meth:`Client.register`.

    - Each process gets its own incarnation: a number that identifies one registration of the id.
    - If another process has the id, this one replaces it immediately, so a restarted process need
      not wait until its predecessor has expired. With ``if_absent``, the constructor raises
      :class:`PreconditionFailed` (``instance-exists``) instead, which names the other process.
    - In a ``with`` block, the instance is deregistered at the end.
    - If another process takes over the id, heartbeats stop permanently (:attr:`Ended.REPLACED`),
      and the lease ends. This process notices the takeover no later than its next heartbeat.
    - If the instance expires, it is registered again with its present data, including changes by
      others, unless another process has registered the id by then.
    - A forked child has no lease (:attr:`Ended.FORKED`), and cannot end the parent's registration.

    **Exclusive work** is allowed only while :meth:`is_safe` returns true. That period is the lease.
    It starts when the last acknowledged heartbeat was *sent* and ends ``margin`` seconds before the
    TTL is over. The margin, by default a fifth of the TTL, is the time to stop all work, and allows
    for clocks that run at different rates. Work belongs to one incarnation: it must also stop when
    :meth:`safe_incarnation` changes.
    """

    def __init__(
        self,
        client: Client,
        app: str,
        instance: str,
        registration: Registration,
        *,
        if_absent: bool = False,
        margin: Optional[float] = None,
    ) -> None:
        self._client = client
        self._process = Process()
        self._registration = registration
        self._margin = margin
        self._lock = threading.Lock()
        self._error: Optional[RosterError] = None
        self._ended: Optional[Ended] = None
        # Set if an attempt to register may have created the instance without this process knowing.
        # Holds the `lease_now()` time by which that instance is evicted. If the id is still taken
        # after that, another process has it.
        self._unknown_outcome_until: Optional[float] = None
        self._stop = threading.Event()
        self._done = threading.Event()
        self._is_leaving = False
        sent_at = lease_now()
        if if_absent:
            registered = client.register(app, instance, registration, if_absent=True)
        else:
            registered = _take_over(client, app, instance, registration)
        self._registered = registered
        # The revision of the instance's record on which `_registration` is based.
        self._record_revision = registered.revision
        self._schedule = HeartbeatSchedule(registered.heartbeat_interval)
        # True if the cluster has reported that it does not know the instance.
        self._unregistered = False
        self._lease = self._lease_of(registered, sent_at)
        self._thread = threading.Thread(
            target=self._run, name=f"roster-keep-alive-{app}/{instance}", daemon=True
        )
        self._thread.start()

    @property
    def registered(self) -> Registered:
        """The response to the last registration, updated with the current TTL and heartbeat
        interval."""
        return self._registered

    @property
    def error(self) -> Optional[RosterError]:
        """The failure of the last heartbeat; ``None`` after a success."""
        return self._error

    @property
    def ended(self) -> Optional[Ended]:
        """The reason why heartbeats have ended; ``None`` while they continue."""
        return self._ended if self._process.is_current else Ended.FORKED

    @property
    def is_leaving(self) -> bool:
        """True while :meth:`leave` waits for the cluster to confirm the deregistration."""
        return self._is_leaving

    def is_safe(self) -> bool:
        """Returns whether the instance is guaranteed to be registered right now. After an eviction,
        the result becomes true again once the instance has registered again. Use
        :meth:`safe_incarnation` to tell the new registration from the old one."""
        return self.safe_incarnation() is not None

    def safe_incarnation(self) -> Optional[int]:
        """Returns the number that identifies the instance's current registration (its incarnation).
        Returns ``None`` if :meth:`is_safe` is false."""
        lease = self._lease
        safe = self._process.is_current and lease_now() < lease.safe_until
        return lease.incarnation if safe else None

    def safe_for(self) -> float:
        """Returns how many seconds :meth:`is_safe` stays true without another acknowledged
        heartbeat. Returns 0 if it is already false."""
        return max(0.0, self._lease.safe_until - lease_now()) if self._process.is_current else 0.0

    def wait_ended(self, timeout: Optional[float] = None) -> Optional[Ended]:
        """Waits until heartbeats have ended and returns the reason; ``None`` after ``timeout``."""
        if self._process.is_current:
            self._done.wait(timeout)
        return self.ended

    def stop(self) -> None:
        """Stops the heartbeats, so that the instance expires. Returns once no heartbeat is in
        flight."""
        if not self._process.is_current:
            return
        self._stop.set()
        self._set_lease(self._lease)
        if threading.current_thread() is not self._thread:
            self._thread.join()

    def drain(self, wait: float = 10.0) -> Drain:
        """Takes the instance out of service, and waits up to ``wait`` seconds until every
        subscriber of its app has seen the change. A worker also waits until others have taken over
        its shards, so keep its :class:`ShardWorker` running. Afterwards, stop serving and call
        :meth:`leave`."""
        registered = self._registered
        self._registration = replace(self._registration, health=models.DRAINING)
        return self._client.drain(
            registered.app, registered.id, wait, incarnation=registered.incarnation
        )

    def leave(self) -> None:
        """Stops the heartbeats and deregisters the instance. If another process has taken over the
        instance id, its registration is not affected. Succeeds if the instance no longer exists.
        Stop all work before you call this.

        Raises a :class:`RosterError` if the instance may still be registered. In that case, the
        instance is left to expire."""
        self._is_leaving = True
        try:
            self._deregister()
        finally:
            self._is_leaving = False

    def _deregister(self) -> None:
        self.stop()
        if self.ended in (Ended.REPLACED, Ended.FORKED):
            return
        registered = self._registered
        try:
            self._client.deregister(
                registered.app, registered.id, incarnation=registered.incarnation
            )
        except RosterError as error:
            if error.code not in _UNREGISTERED and error.code != "stale-incarnation":
                raise

    def __enter__(self) -> KeepAlive:
        return self

    def __exit__(
        self,
        kind: Optional[Type[BaseException]],
        error: Optional[BaseException],
        trace: Optional[TracebackType],
    ) -> None:
        try:
            self.leave()
        except RosterError as problem:
            registered = self._registered
            _log.warning(
                "instance %s of app %s stays registered until it expires: %s",
                registered.id,
                registered.app,
                problem,
            )

    def _lease_of(self, registered: Registered, sent_at: float) -> _Lease:
        return _Lease(registered.incarnation, self._safe_until(sent_at, registered.ttl))

    def _safe_until(self, sent_at: float, ttl: float) -> float:
        margin = ttl * _MARGIN if self._margin is None else self._margin
        return sent_at + ttl - margin

    def _run(self) -> None:
        try:
            self._ended = self._send_heartbeats()
        finally:
            self._stop.set()
            self._set_lease(self._lease)
            self._done.set()
        if self._ended is Ended.REPLACED:
            _log.warning(
                "another process has registered instance %s of app %s, so this one has stopped its "
                "heartbeats: %s",
                self._registered.id,
                self._registered.app,
                self._error,
            )

    def _send_heartbeats(self) -> Ended:
        """Runs the heartbeat loop, and returns the reason why the loop ended."""
        sent_at = lease_now()
        while True:
            # Wait for the minimum pause even if the last heartbeat took the whole interval.
            if self._stop.wait(max(self._pause(sent_at), INTERVAL_SECONDS_MIN)):
                return Ended.STOPPED
            if not self._process.is_current:
                return Ended.FORKED
            sent_at = lease_now()
            ended = self._heartbeat(sent_at)
            if ended is not None:
                return ended

    def _pause(self, sent_at: float) -> float:
        """Returns the pause from now until the next heartbeat or registration. ``sent_at`` is the
        time at which the previous request was sent."""
        schedule, chance = self._schedule, random.random()
        if schedule.is_failing:
            return schedule.pause(self.safe_for(), chance)
        if self._unregistered:
            return min(schedule.interval, _REREGISTRATION_DELAY_SECONDS_MAX) * chance
        return sent_at + schedule.pause(self.safe_for(), chance) - lease_now()

    def _heartbeat(self, sent_at: float) -> Optional[Ended]:
        """Sends one heartbeat, or registers again, and handles the response. ``sent_at`` is the
        time just before the first node is tried. After a successful heartbeat, the TTL is counted
        from that time, even if the response came from a node that was tried later."""
        if self._unregistered or self._unknown_outcome_until is not None:
            return self._register_again()
        current, interval = self._registered, self._schedule.interval
        # Each node gets half of the heartbeat interval to respond, which leaves time to try another
        # node before the TTL is over.
        node_timeout = max(min(interval / 2, _NODE_TIMEOUT_SECONDS_MAX), _NODE_TIMEOUT_SECONDS_MIN)
        try:
            renewed = self._client.heartbeat(
                current.app,
                current.id,
                incarnation=current.incarnation,
                timeout=max(interval, node_timeout),
                node_timeout_min=node_timeout,
            )
        except RosterError as error:
            if error.code not in _UNREGISTERED:
                return self._not_renewed(error)
            # The instance is no longer registered, so the cluster may have assigned its work to
            # others. End the lease, so that `is_safe` returns false.
            self._error = error
            self._set_lease(_Lease(current.incarnation, 0.0))
            self._unregistered = True
            return None
        self._set_lease(_Lease(current.incarnation, self._safe_until(sent_at, renewed.ttl)))
        self._registered = replace(
            current, ttl=renewed.ttl, heartbeat_interval=renewed.heartbeat_interval
        )
        self._schedule.succeeded(renewed.heartbeat_interval, lease_now() - sent_at)
        self._error = None
        if renewed.record_revision > self._record_revision:
            self._read_record()
        return None

    def _read_record(self) -> None:
        """Fetches the instance's record after another client has changed it. Otherwise, this
        process would overwrite the change if it had to register again. A failed read is retried
        after the next heartbeat."""
        current = self._registered
        seconds = min(self._schedule.interval / 2, _NODE_TIMEOUT_SECONDS_MAX)
        changed = read_record(
            self._client, current.app, current.id, current.incarnation, self._registration, seconds
        )
        if changed is not None:
            self._registration, self._record_revision = changed

    def _set_lease(self, lease: _Lease) -> None:
        """Stores the lease, which determines how long this process may keep working. After
        :meth:`stop` has been called, the lease is stored as expired, so that a late heartbeat
        response cannot renew it."""
        with self._lock:
            over = self._stop.is_set()
            self._lease = lease._replace(safe_until=0.0) if over else lease

    def _register_again(self) -> Optional[Ended]:
        current = self._registered
        sent_at = lease_now()
        try:
            registered = self._client.register(
                current.app, current.id, self._registration, if_absent=True
            )
        except RosterError as error:
            if error.code == "instance-exists":
                return self._handle_existing_instance(error)
            if error.outcome is Outcome.UNKNOWN:
                evicted_after = current.ttl * _TTLS_UNTIL_EVICTED + _ELECTION_SECONDS_MAX
                self._unknown_outcome_until = sent_at + evicted_after
            return self._not_renewed(error)
        self._unknown_outcome_until = None
        self._unregistered = False
        self._registered = registered
        self._record_revision = registered.revision
        self._schedule = HeartbeatSchedule(registered.heartbeat_interval)
        self._set_lease(self._lease_of(registered, sent_at))
        self._error = None
        return None

    def _handle_existing_instance(self, error: RosterError) -> Optional[Ended]:
        """Handles an ``instance-exists`` error from an attempt to register again.

        An earlier attempt by this process may have created the existing instance. Such an instance
        will expire, so this method schedules a retry. If no earlier attempt can have created the
        instance, another process has taken the id, and this process stops sending heartbeats."""
        self._error = error
        until = self._unknown_outcome_until
        if until is not None and lease_now() < until:
            self._schedule.failed(error.retry_after)
            return None
        return Ended.REPLACED

    def _not_renewed(self, error: RosterError) -> Optional[Ended]:
        last, self._error = self._error, error
        if error.code == "stale-incarnation":
            return Ended.REPLACED
        # Keep retrying after `Forbidden`: an operator may replace the token, or add the missing
        # grant.
        forbidden = isinstance(error, Forbidden)
        if forbidden and not isinstance(last, Forbidden):
            _log.warning(
                "cannot send heartbeats for instance %s of app %s, retrying: %s",
                self._registered.id,
                self._registered.app,
                error,
            )
        if error.retryable or forbidden or error.outcome is Outcome.UNKNOWN:
            self._schedule.failed(error.retry_after)
            return None
        return Ended.REJECTED


def read_record(
    client: Client,
    app: str,
    instance: str,
    incarnation: Optional[int],
    registration: Registration,
    timeout: float,
) -> Optional[Tuple[Registration, int]]:
    """Fetches an instance's record after another client has changed it. This prevents the change
    from being overwritten if this process has to register again.

    Returns an updated copy of ``registration``, and the record's revision. Returns ``None`` if the
    call fails. Also returns ``None`` if a newer registration has replaced the registration that
    ``incarnation`` identifies."""
    target = path("v1", "apps", app, "instances", instance)
    seconds = max(timeout, _NODE_TIMEOUT_SECONDS_MIN)
    call = Call("GET", target, timeout=seconds, node_timeout_min=_NODE_TIMEOUT_SECONDS_MIN)
    try:
        response = client.send(call)
        updated = models.parse(response, registration.updated)
        record = response.json()
    except RosterError:
        return None
    return (updated, record["revision"]) if record["incarnation"] == incarnation else None


def _take_over(client: Client, app: str, instance: str, registration: Registration) -> Registered:
    """Registers a new incarnation, which immediately replaces a live instance with the same id.

    Each request is conditional: the id must be free, or its record must still have the expected
    revision. So a delayed request fails instead of replacing the instance that its own retry
    registered."""
    target, body = path("v1", "apps", app, "instances", instance), json_body(registration.body())
    replaces: Optional[int] = None
    attempts = 1
    while True:
        condition = {"If-None-Match": "*"} if replaces is None else {"If-Match": f'"r{replaces}"'}
        query = () if replaces is None else (("takeover", "true"),)
        headers = {"Content-Type": "application/json", **condition}
        try:
            call = Call("PUT", target, query=query, body=body, headers=headers)
            return models.parse(client.send(call), models.parse_registered)
        except PreconditionFailed:
            if attempts == _TAKEOVER_ATTEMPTS_MAX:
                raise
        attempts += 1
        try:
            replaces = client.instance(app, instance)["revision"]
        except NotFound:
            replaces = None
