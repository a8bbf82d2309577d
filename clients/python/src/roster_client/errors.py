"""Exceptions, grouped by how the caller can handle them.

Every error is a :class:`RosterError`, whose ``outcome`` says whether the call may have taken
effect.
"""

from __future__ import annotations

import enum
import json
from typing import Any, Dict, Mapping, Optional, Tuple, Type

# Maximum number of characters that an error quotes from a response body that is not one of the
# API's JSON errors (problem documents).
_EXCERPT_CHARS_MAX = 200

# HTTP statuses that mean a temporary failure, from a node as well as from a proxy.
_TEMPORARY = (429, 502, 503, 504)

# Statuses that a proxy may return without the API's JSON error body. If a response has any other
# error status and no such body, the server is not a Roster node.
_PROXY_STATUSES = (*_TEMPORARY, 413)


class Outcome(enum.Enum):
    """The outcome of a failed call: it either had no effect or may have had one."""

    NONE = "none"
    """The call has not taken effect and never will."""
    UNKNOWN = "unknown"
    """The call may have taken effect, or may still do so."""


class RosterError(Exception):
    """The failure of a call or a watch.

    - ``detail``: a human-readable explanation
    - ``code``: the stable error code of the API, such as ``unknown-instance``; ``http-<status>`` if
      the response had none; empty without a response
    - ``outcome``: whether any attempt of the call may have taken effect
    - ``retryable``: whether the call may succeed on another node or later
    - ``revision``: the revision of the node when it rejected the call
    - ``incarnation``: for ``stale-incarnation``, the incarnation that replaced this one
    - ``restart_from``: for ``compacted``, the revision from which to list again
    - ``retry_after``: the node's ``Retry-After`` in seconds
    - ``fields``: the invalid fields, each with a reason
    """

    def __init__(
        self,
        detail: str,
        *,
        code: str = "",
        status: Optional[int] = None,
        outcome: Outcome = Outcome.NONE,
        retryable: bool = False,
        revision: Optional[int] = None,
        incarnation: Optional[int] = None,
        restart_from: Optional[int] = None,
        retry_after: Optional[float] = None,
        fields: Tuple[Mapping[str, Any], ...] = (),
    ) -> None:
        super().__init__(detail)
        self.detail = detail
        self.code = code
        self.status = status
        self.outcome = outcome
        self.retryable = retryable
        self.revision = revision
        self.incarnation = incarnation
        self.restart_from = restart_from
        self.retry_after = retry_after
        self.fields = fields

    def __str__(self) -> str:
        named = f"{self.code}: {self.detail}" if self.code else self.detail
        return f"{named} (it may have taken effect)" if self.outcome is Outcome.UNKNOWN else named


class InvalidRequest(RosterError, ValueError):
    """The request is invalid. Either a node rejected it, or the client did not send it. If it was
    not sent, ``status`` is ``None``."""


class RingError(RosterError, ValueError):
    """A hash ring's description is malformed, so the client cannot compute the owners of keys."""


class Forbidden(RosterError):
    """The cluster does not know the client's token (``unauthenticated``, 401), or the token is
    missing a grant that this call requires (``forbidden``, 403). ``detail`` names the missing
    grant."""


class NotFound(RosterError):
    """The requested object does not exist (404)."""


class Conflict(RosterError):
    """The call conflicts with the state of the cluster (409). One example is the error code
    ``stale-incarnation``."""


class LockHeld(Conflict):
    """Another owner holds the lock (``lock-held``). The caller's request is not left waiting in
    the lock's queue."""


class LockLost(RosterError):
    """This process lost a lock before it released it, so another process may have held the lock
    while this one was still working."""


class StaleFencingToken(Conflict):
    """The fencing token is no longer the current one (``stale-fencing-token``). Nothing changed."""


class NotOwner(RosterError):
    """A worker does not hold the shard of a key, so its guard has rejected the request before any
    work. :meth:`ShardWorker.admit` raises this, and :meth:`Router.call` retries after it."""

    def __init__(self, detail: str = "the worker does not hold the key's shard") -> None:
        super().__init__(detail, retryable=True)


class NotConnected(RosterError):
    """No connection to the owner of a key could be made, so the request was certainly not sent.
    Raise this to make :meth:`Router.call` retry. Never raise it for a connection that broke."""

    def __init__(self, detail: str = "no connection could be made") -> None:
        super().__init__(detail, retryable=True)


class Compacted(RosterError):
    """The changes after the requested revision have been compacted (410). List the objects again,
    and watch from the revision of that list."""


class PreconditionFailed(RosterError):
    """A precondition of the call failed (412), such as ``instance-exists``."""


class TooLarge(RosterError):
    """A request, a response or the changes of one revision exceeded a size limit (413)."""


class Unavailable(RosterError):
    """No node served the call in time: every attempt got either no response, or status 429 or
    5xx. From a :class:`Router`: no owner of the key served the call in time."""


class Untrusted(Unavailable):
    """The TLS handshake failed at every node: either the client does not trust the node's
    certificate, or the port does not use TLS."""


class UnexpectedResponse(RosterError):
    """The response does not look like a Roster node's: another application is listening on this
    address, or the node has an incompatible version. A write may have taken effect."""


_BY_STATUS: Dict[int, Type[RosterError]] = {
    401: Forbidden,
    403: Forbidden,
    404: NotFound,
    409: Conflict,
    410: Compacted,
    412: PreconditionFailed,
    413: TooLarge,
    429: Unavailable,
}


_BY_CODE: Dict[str, Type[RosterError]] = {
    "lock-held": LockHeld,
    "stale-fencing-token": StaleFencingToken,
}


def rejection(
    endpoint: str, status: int, body: bytes, retry_after: Optional[float] = None
) -> RosterError:
    """Returns the exception for an error response. Fields that are missing from the response body,
    such as ``code``, are derived from the HTTP status."""
    document = _document(body)
    code = _string(document.get("code")) or f"http-{status}"
    by_status = _BY_STATUS.get(status, Unavailable if status >= 500 else InvalidRequest)
    kind = _BY_CODE.get(code, by_status)
    if "code" not in document and status not in _PROXY_STATUSES:
        return _not_roster(endpoint, status, body)
    reported = document.get("outcome")
    no_effect = reported == "none" if isinstance(reported, str) else status < 500
    retryable = document.get("retryable")
    detail = _string(document.get("detail")) or _excerpt(body)
    if kind is Forbidden:
        detail = forbidden_detail(endpoint, detail)
    fields = document.get("errors")
    return kind(
        detail,
        code=code,
        status=status,
        outcome=Outcome.NONE if no_effect else Outcome.UNKNOWN,
        retryable=retryable if isinstance(retryable, bool) else status in _TEMPORARY,
        revision=_number(document.get("revision")),
        incarnation=_number(document.get("incarnation")),
        restart_from=_number(document.get("restart_from")),
        retry_after=retry_after,
        fields=tuple(f for f in fields if isinstance(f, dict)) if isinstance(fields, list) else (),
    )


def forbidden_detail(endpoint: str, why: str) -> str:
    """Returns the ``detail`` of a :class:`Forbidden` error, with a hint on how to set a token."""
    return f"{endpoint} rejected this client: {why} (token_file sets the client's token)"


def _not_roster(endpoint: str, status: int, body: bytes) -> UnexpectedResponse:
    detail = f"{endpoint} does not respond like a Roster node: status {status}, {_excerpt(body)}"
    # Retryable, because the next endpoint may be a real Roster node.
    return UnexpectedResponse(
        detail,
        code=f"http-{status}",
        status=status,
        outcome=Outcome.NONE if status < 500 else Outcome.UNKNOWN,
        retryable=True,
    )


def _document(body: bytes) -> Dict[str, Any]:
    try:
        document = json.loads(body)
    except (ValueError, RecursionError):
        return {}
    return document if isinstance(document, dict) else {}


def _excerpt(body: bytes) -> str:
    return body.decode("utf-8", "replace")[:_EXCERPT_CHARS_MAX] or "response without a body"


def _string(value: object) -> Optional[str]:
    return value if isinstance(value, str) else None


def _number(value: object) -> Optional[int]:
    return value if isinstance(value, int) and not isinstance(value, bool) else None
