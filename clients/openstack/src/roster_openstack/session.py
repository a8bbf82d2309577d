"""The session that owns a tooz coordinator's memberships, locks and candidacies."""

from __future__ import annotations

import logging
import random
import threading
from typing import Callable, Optional, Set

import tooz

from roster_client import Call, Client, NotFound, OpenedSession, Renewed, path, session_number
from roster_client.clock import lease_now
from roster_client.forks import Process

LOG = logging.getLogger(__name__)

CALL_SECONDS = 4.5
"""Timeout of one call, including retries on other nodes. Chosen to stay below the 5 s within which
the tooz driver promises to return."""

# Minimum timeout per node when a session is renewed or closed.
_RENEW_NODE_SECONDS_MIN = 0.25
_CLOSE_NODE_SECONDS_MIN = 0.1

# Maximum pause before a failed heartbeat is retried by the thread that keeps locks alive.
_RETRY_SECONDS_MAX = 1.0


class Session:
    """An open session. Tracks the earliest time at which the session could expire. A lost session
    is never reopened; the tooz driver creates a new one."""

    def __init__(self, client: Client, ttl: float, name: str) -> None:
        self._client = client
        sent_at = lease_now()
        opened: OpenedSession = client.open_session(ttl=ttl, name=name)
        self.id = opened.session
        # The session id without its secret part. Reads of instances and elections show only this.
        self.number = session_number(opened.session)
        self._ttl = opened.ttl
        self._heartbeat_interval = opened.heartbeat_interval
        self._safe_until = sent_at + opened.ttl
        self._renewed_at = sent_at
        self._ended = threading.Event()
        self._process = Process()
        # Prevents the renewal thread from exiting while a lock owner is being added.
        self._mutex = threading.Lock()
        # The owners that hold or wait for a lock (or may do so), and the thread that sends
        # heartbeats for them.
        self._lock_owners: Set[str] = set()
        self._renewer: Optional[threading.Thread] = None

    @property
    def heartbeat_interval(self) -> float:
        """The heartbeat interval that the cluster asks for, in seconds."""
        return self._heartbeat_interval

    def renew(self) -> None:
        """Sends a heartbeat. Raises :class:`NotFound` (``unknown-session``) if the session has
        ended."""
        if not self._process.is_current:
            raise NotFound("the session belongs to the parent process", code="unknown-session")
        sent_at = lease_now()
        # The client divides the timeout among the nodes that it tries. Use the session's remaining
        # time as the timeout, so that the other nodes are tried before the session expires even if
        # one node hangs. But allow at least a third of the TTL.
        left = max(self._safe_until - sent_at, self._ttl / 3)
        renewed: Renewed = self._client.session_heartbeat(
            self.id, timeout=min(left, CALL_SECONDS), node_timeout_min=_RENEW_NODE_SECONDS_MIN
        )
        self._ttl, self._heartbeat_interval = renewed.ttl, renewed.heartbeat_interval
        self._safe_until = max(self._safe_until, sent_at + renewed.ttl)
        self._renewed_at = sent_at

    def keep_for(self, owner: str, heartbeat: Callable[[], object]) -> None:
        """Keeps the session alive for a lock owner. A background thread calls ``heartbeat``
        whenever one is due, until :meth:`forget` has been called for every owner or the session has
        ended."""
        with self._mutex:
            self._lock_owners.add(owner)
            if self._renewer is None or not self._renewer.is_alive():
                self._renewer = threading.Thread(
                    target=self._renew_locks, args=(heartbeat,), name="roster-renew", daemon=True
                )
                self._renewer.start()

    def forget(self, owner: str) -> None:
        """Records that an owner neither holds a lock nor waits for one."""
        self._lock_owners.discard(owner)

    def _renew_locks(self, heartbeat: Callable[[], object]) -> None:
        pause = self._until_due()
        while not self._ended.wait(pause) and self._process.is_current:
            with self._mutex:
                if not self._lock_owners:
                    self._renewer = None
                    return
            try:
                if self._until_due() == 0:
                    heartbeat()
            except tooz.ToozError as error:
                LOG.warning("A heartbeat for a lock failed, will retry: %s", error)
            retry = min(self._heartbeat_interval, _RETRY_SECONDS_MAX) * random.uniform(0.5, 1.0)
            pause = self._until_due() or retry

    def _until_due(self) -> float:
        """Returns the seconds until the next heartbeat is due; 0 if it is already due."""
        return max(self._renewed_at + self._heartbeat_interval - lease_now(), 0.0)

    def is_safe(self) -> bool:
        """Returns true if the session is guaranteed to exist, because it cannot have expired
        yet."""
        usable = self._process.is_current and not self._ended.is_set()
        return usable and lease_now() < self._safe_until

    def mark_ended(self) -> None:
        """Records that the session has ended."""
        self._ended.set()

    def close(self, timeout: float) -> None:
        """Closes the session within ``timeout`` seconds. Everything that belongs to it has ended
        when this returns."""
        self._ended.set()
        target = path("v1", "sessions", self.id)
        call = Call("DELETE", target, timeout=timeout, node_timeout_min=_CLOSE_NODE_SECONDS_MIN)
        self._client.send(call)
