"""Registers the services of this process: one session, and one instance per service."""

from __future__ import annotations

import threading
import uuid
from dataclasses import dataclass, replace
from typing import List, Optional

from roster_client import Call, Client, Conflict, NotFound, Registration, Unavailable, path
from roster_client.keep_alive import read_record
from roster_client.transport import Query

# Errors after which the instance must be registered again.
_UNREGISTERED = ("unknown-instance", "unknown-app", "unknown-session")

# Lower bound of the timeout per node for a heartbeat. Small, so that the client can try other nodes
# before the next heartbeat is due.
_HEARTBEAT_NODE_SECONDS = 0.25

# Timeout for leaving a service group. After that the registration is left to expire.
_LEAVE_SECONDS_MAX = 3.0


# Members are compared by identity: two of them may have the same app and id.
@dataclass(eq=False)
class Member:
    """A member of a service group such as ``compute``. Represents a Nova service that runs in this
    process. Only :class:`Registrar` modifies this object."""

    app: str
    id: str
    registration: Registration
    """The instance data for the next registration. Includes edits by other clients."""
    incarnation: Optional[int] = None
    """The number that identifies the member's current registration; ``None`` if it is not
    registered, as far as this process knows."""
    record_revision: int = 0
    """The revision of the data in ``registration``."""
    left: bool = False


class Registrar:
    """Keeps the Nova services of this process registered. They expire after ``ttl`` seconds without
    a heartbeat. This class is thread-safe."""

    def __init__(self, client: Client, name: str, ttl: float) -> None:
        self._client = client
        self._name = name
        self._ttl = ttl
        # Reentrant, because a signal handler may call `leave` while the same thread is in
        # `heartbeat`. That call then sees `Member.left` and starts no further registration.
        self._lock = threading.RLock()
        self._session: Optional[str] = None
        self._members: List[Member] = []

    def heartbeat(self, member: Member, timeout: float) -> bool:
        """Sends a heartbeat for a Nova service, or registers the service if the cluster does not
        know it. ``timeout`` is the heartbeat's timeout in seconds. Returns true only if this call
        registered the service.

        Raises a :class:`roster_client.RosterError` on failure. The next call retries."""
        with self._lock:
            if member.left:
                return False
            if member not in self._members:
                self._members.append(member)
            if member.incarnation is not None and self._renew(member, timeout):
                return False
            self._register(member)
            return not member.left

    def leave(self, member: Member) -> None:
        """Permanently deregisters a member, unless another process has taken over its id.

        Raises a :class:`roster_client.RosterError` if the deregistration cannot be confirmed. If
        the member is still registered, it expires after its TTL."""
        member.left = True
        if not self._lock.acquire(timeout=_LEAVE_SECONDS_MAX):
            raise Unavailable("timed out waiting for a heartbeat in flight")
        try:
            if member in self._members:
                self._members.remove(member)
                self._deregister(member)
        except (NotFound, Conflict):
            # The registration has expired or was replaced.
            pass
        finally:
            self._lock.release()

    def _renew(self, member: Member, timeout: float) -> bool:
        """Sends a heartbeat. Returns false if the member must be registered again."""
        try:
            renewed = self._client.heartbeat(
                member.app,
                member.id,
                incarnation=member.incarnation,
                timeout=timeout,
                node_timeout_min=min(_HEARTBEAT_NODE_SECONDS, timeout),
            )
            if renewed.record_revision > member.record_revision:
                self._read_record(member, timeout)
            return True
        except Conflict as error:
            if error.code != "stale-incarnation":
                raise
            # Another process with the same host name and process id has taken this instance id, as
            # in containers that each have a process 1. So this process continues under another
            # instance id.
            member.id = f"{self._name}/{uuid.uuid4().hex[:8]}"
        except NotFound as error:
            if error.code not in _UNREGISTERED:
                raise
        member.incarnation = None
        return False

    def _read_record(self, member: Member, timeout: float) -> None:
        """Reloads the member's registration from the cluster after another client has edited it.
        This prevents the edit from being overwritten if the member has to register again. A failed
        read is retried after the next heartbeat."""
        current = member.registration
        changed = read_record(
            self._client, member.app, member.id, member.incarnation, current, timeout
        )
        if changed is not None:
            member.registration, member.record_revision = changed

    def _register(self, member: Member) -> None:
        try:
            self._put(member)
        except NotFound as error:
            if error.code != "unknown-session":
                raise
            self._session = None
            if not member.left:
                self._put(member)

    def _put(self, member: Member) -> None:
        if self._session is None:
            self._session = self._client.open_session(ttl=self._ttl, name=self._name).session
        if member.left:
            return
        # Registering an existing id under a different session replaces the instance immediately. So
        # this call removes any instance left by an earlier process with the same id, and the expiry
        # of that process's session does not affect the new instance.
        registration = replace(member.registration, session=self._session)
        registered = self._client.register(member.app, member.id, registration)
        member.incarnation, member.record_revision = registered.incarnation, registered.revision

    def _deregister(self, member: Member) -> None:
        if not self._members and self._session is not None:
            session, self._session = self._session, None
            self._delete(path("v1", "sessions", session))
        elif member.incarnation is not None:
            instance = path("v1", "apps", member.app, "instances", member.id)
            self._delete(instance, [("incarnation", member.incarnation)])

    def _delete(self, target: str, query: Query = ()) -> None:
        self._client.send(
            Call("DELETE", target, query, timeout=_LEAVE_SECONDS_MAX, node_timeout_min=1.0)
        )
