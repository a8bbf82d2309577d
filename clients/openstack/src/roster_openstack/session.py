"""The session that owns a tooz coordinator's memberships, locks and candidacies."""

from __future__ import annotations

from roster_client import Call, Client, OpenedSession, Renewed, path, session_number
from roster_client.clock import lease_now

CALL_SECONDS = 4.5
"""Timeout of one call, including retries on other nodes. Chosen to stay below the 5 s within which
the tooz driver promises to return."""

# Minimum timeout per node when a session is renewed or closed.
_RENEW_NODE_SECONDS_MIN = 0.25
_CLOSE_NODE_SECONDS_MIN = 0.1


class Session:
    """An open session, and the time until which it certainly exists. A lost session is never
    reopened; the tooz driver creates a new one."""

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
        self._ended = False

    @property
    def heartbeat_interval(self) -> float:
        """The heartbeat interval that the cluster asks for, in seconds."""
        return self._heartbeat_interval

    def renew(self) -> None:
        """Sends a heartbeat. Raises :class:`NotFound` (``unknown-session``) if the session has
        ended."""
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

    def is_safe(self) -> bool:
        """Returns whether the session certainly exists, because it cannot have expired yet."""
        return not self._ended and lease_now() < self._safe_until

    def mark_ended(self) -> None:
        """Records that the session has ended."""
        self._ended = True

    def close(self, timeout: float) -> None:
        """Closes the session within ``timeout`` seconds. Everything that belongs to it has ended
        when this returns."""
        self._ended = True
        target = path("v1", "sessions", self.id)
        call = Call("DELETE", target, timeout=timeout, node_timeout_min=_CLOSE_NODE_SECONDS_MIN)
        self._client.send(call)
