"""Converts errors of the Roster client to tooz errors."""

from __future__ import annotations

import contextlib
from typing import Any, Iterator

import tooz
from tooz import coordination
from urllib3.exceptions import ReadTimeoutError

from roster_client import RosterError, Unavailable, UnexpectedResponse

from .encoding import printable


@contextlib.contextmanager
def translated() -> Iterator[None]:
    """Converts a :class:`RosterError` raised in the ``with`` block to the matching tooz error."""
    try:
        yield
    except RosterError as error:
        raise tooz_error(error) from error


@contextlib.contextmanager
def callback_named(group: bytes, callback: Any) -> Iterator[None]:
    """Makes tooz's :class:`WatchCallbackNotFound` work for group ids that are not UTF-8. Its
    constructor fails on such ids with a :class:`UnicodeDecodeError`, which this context manager
    replaces with the intended error."""
    try:
        yield
    except UnicodeDecodeError as error:
        raise coordination.WatchCallbackNotFound(printable(group), callback) from error  # type: ignore[arg-type]


def tooz_error(error: RosterError) -> tooz.ToozError:
    """Returns the tooz error that corresponds to an error of the Roster client."""
    message = f"Roster: {error}"
    if error.code == "needs-https":
        message = "Roster: the nodes require TLS; add ca_file= or tls=true to the coordination URL"
    if isinstance(error, Unavailable):
        slow = error.code == "timeout" or isinstance(error.__cause__, ReadTimeoutError)
        kind = coordination.OperationTimedOut if slow else coordination.ToozConnectionError
        return kind(message)
    if isinstance(error, UnexpectedResponse):
        return coordination.ToozConnectionError(message)
    return tooz.ToozError(message)
