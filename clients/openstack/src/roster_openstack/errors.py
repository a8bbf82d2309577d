"""Converts errors of the client to those of tooz."""

from __future__ import annotations

import contextlib
from typing import Any, Iterator

import tooz
from tooz import coordination
from urllib3.exceptions import ReadTimeoutError

from roster_client import RosterError, Unavailable, UnexpectedAnswer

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
    """Returns the error of tooz that corresponds to an error of the client."""
    text = f"Roster: {error}"
    if error.code == "needs-https":
        text = "Roster: the nodes require TLS; add ca_file= or tls=true to the coordination URL"
    if isinstance(error, Unavailable):
        slow = error.code == "timeout" or isinstance(error.__cause__, ReadTimeoutError)
        return (coordination.OperationTimedOut if slow else coordination.ToozConnectionError)(text)
    if isinstance(error, UnexpectedAnswer):
        return coordination.ToozConnectionError(text)
    return tooz.ToozError(text)
