"""The mapping of keys to shards, as docs/reference/keys.md specifies."""

from __future__ import annotations

from .errors import InvalidRequest
from .ring import Key, key_bytes
from .xxh64 import xxh64


def shard_of(key: Key, shards: int) -> str:
    """Returns the name of a key's shard, in a set that routes keys to that many shards.

    Raises :class:`InvalidRequest` if ``shards`` is not positive, or the key has no UTF-8 encoding.
    """
    if shards < 1:
        raise InvalidRequest(f"a set that routes keys has at least one shard, not {shards}")
    return str((xxh64(key_bytes(key), 0) * shards) >> 64)


def routes_no_keys(name: str) -> InvalidRequest:
    """Returns the error for a router or a guard whose shard set does not route keys."""
    return InvalidRequest(
        f"the shard set {name!r} does not route keys; use a set that was created with route_keys"
    )
