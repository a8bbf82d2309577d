"""Encodes tooz's ids, which are arbitrary bytes, as Roster's ids, which are strings.

Printable UTF-8 is used as it is, so that people recognize it. Other ids, and those that could be
mistaken for an encoded one, become ``b64:`` and base64url without padding.
"""

from __future__ import annotations

import base64
import binascii
import unicodedata
from typing import Union

import tooz

ID_BYTES_MAX = 1_024
"""Maximum length of an encoded id, including any namespace and ``b64:`` prefix."""

_ENCODED = "b64:"

# Segments that the path of a URL cannot contain.
_DOTS = (".", "..")


def to_bytes(id: Union[str, bytes]) -> bytes:
    """Converts an id from a caller to bytes. Strings are encoded as UTF-8.

    Raises :class:`ToozError` for a string that cannot be encoded as UTF-8 (it has a lone
    surrogate)."""
    if isinstance(id, bytes):
        return id
    if isinstance(id, str):
        try:
            return id.encode("utf-8", "surrogateescape")
        except UnicodeEncodeError as error:
            raise tooz.ToozError(f"the id {id[:40]!r} has no UTF-8 encoding: {error}") from error
    raise TypeError(f"an id must be bytes or a string, not {id!r}")


def printable(id: bytes) -> str:
    """Converts an id to a string, escaping any bytes that are not valid UTF-8. Use it in messages
    and in tooz's exceptions, which cannot handle arbitrary bytes."""
    return id.decode("utf-8", "backslashreplace")


class Ids:
    """Converts tooz ids to Roster names. The ``namespace`` argument is prepended to group and lock
    names, so that several OpenStack deployments can share one cluster."""

    def __init__(self, namespace: str = "") -> None:
        self._namespace = namespace

    def group(self, id: bytes) -> str:
        """Returns the name in Roster for the id of a tooz group or lock. A group uses this name
        both for the app that stores its members and for its leader election."""
        return _checked(self._namespace + encode(id), id)

    def group_of(self, name: str) -> Union[bytes, None]:
        """Returns the tooz group id for the name of a Roster app. Returns ``None`` if the name does
        not start with the ``namespace`` prefix."""
        if not name.startswith(self._namespace):
            return None
        return decode(name[len(self._namespace) :])

    @staticmethod
    def member(id: bytes) -> str:
        """Returns the Roster instance id for the id of a tooz group member."""
        return _checked(encode(id), id)


def encode(id: bytes) -> str:
    """Encodes a tooz id as a string, without checking it against ``ID_BYTES_MAX``."""
    text = _as_text(id)
    if text is not None:
        return text
    return _ENCODED + base64.urlsafe_b64encode(id).rstrip(b"=").decode("ascii")


def decode(text: str) -> bytes:
    """Decodes an id. A string that :func:`encode` cannot have produced is returned as its UTF-8
    bytes."""
    if text.startswith(_ENCODED):
        digits = text[len(_ENCODED) :]
        try:
            id = base64.b64decode(digits + "=" * (-len(digits) % 4), altchars=b"-_", validate=True)
        except (binascii.Error, ValueError):
            return text.encode("utf-8")
        if encode(id) == text:
            return id
    return text.encode("utf-8")


def _as_text(id: bytes) -> Union[str, None]:
    try:
        text = id.decode("utf-8")
    except UnicodeDecodeError:
        return None
    if not text or text in _DOTS or text.startswith(_ENCODED):
        return None
    if any(unicodedata.category(letter) == "Cc" for letter in text):
        return None
    return text


def _checked(text: str, id: bytes) -> str:
    length = len(text.encode("utf-8"))
    if length > ID_BYTES_MAX:
        raise tooz.ToozError(
            f"the id {printable(id)[:40]!r}... takes {length} bytes in Roster; the limit is "
            f"{ID_BYTES_MAX}"
        )
    return text
