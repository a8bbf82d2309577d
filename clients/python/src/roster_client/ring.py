"""Computes the owners of keys. The result depends only on the ring's description and the key's
bytes.

A :class:`RingView` is built from the response of ``GET /v1/apps/{app}/ring``. It is immutable, so
threads share it without a lock. Clients in all languages compute exactly the same owners.
"""

from __future__ import annotations

import heapq
from typing import Any, List, Mapping, Optional, Tuple, Union

from .errors import InvalidRequest, RingError
from .xxh64 import xxh64

Key = Union[str, bytes]
"""A string is hashed as its UTF-8 bytes, without normalization."""

KIND = "jump-probe-1"
REPLICAS_MAX = 16
WEIGHT_MAX = 1_024
SLOTS_MAX = 1 << 20

_MASK = 0xFFFFFFFFFFFFFFFF
_GAMMA = 0x9E3779B97F4A7C15
_JUMP_STEP = 2862933555777941757
_NUMBER_END = 1 << 53
_PROBES = 8
_VACANT = -1


def mix64(z: int) -> int:
    """The output function of SplitMix64."""
    z = ((z ^ (z >> 30)) * 0xBF58476D1CE4E5B9) & _MASK
    z = ((z ^ (z >> 27)) * 0x94D049BB133111EB) & _MASK
    return z ^ (z >> 31)


def jump(h: int, buckets: int) -> int:
    """Maps a 64-bit number to a bucket in ``range(buckets)``, using jump consistent hashing.
    ``buckets`` must be at least 1."""
    bucket, following = -1, 0
    while following < buckets:
        bucket = following
        h = (h * _JUMP_STEP + 1) & _MASK
        # The division comes first, then the multiplication, each rounded to a double. Any other
        # order gives another bucket for some keys.
        quotient = 2147483648.0 / ((h >> 33) + 1)
        following = int((bucket + 1) * quotient)
    return bucket


def key_bytes(key: Key) -> bytes:
    """Converts a key to bytes for hashing.

    Raises :class:`InvalidRequest` for a string that UTF-8 cannot encode (a lone surrogate)."""
    if isinstance(key, bytes):
        return key
    try:
        return key.encode("utf-8")
    except UnicodeEncodeError as error:
        raise InvalidRequest(f"the key {key!r} has no UTF-8 encoding: {error}") from error


class RingView:
    """A ring at one epoch. Build it with :meth:`from_description`.

    - ``group``: the app
    - ``epoch``: the revision of the ring's last change
    - ``replicas``: the default number of owners per key
    - ``workers``: pairs of id and weight, ordered by the UTF-8 bytes of the ids
    """

    __slots__ = ("group", "epoch", "seed", "replicas", "workers", "_slots", "_hashes")

    group: str
    epoch: int
    seed: int
    replicas: int
    workers: Tuple[Tuple[str, int], ...]

    def __init__(
        self,
        group: str,
        epoch: int,
        seed: int,
        replicas: int,
        workers: Tuple[Tuple[str, int], ...],
        slots: Tuple[int, ...],
    ) -> None:
        self.group = group
        self.epoch = epoch
        self.seed = seed
        self.replicas = replicas
        self.workers = workers
        self._slots = slots
        self._hashes = [xxh64(worker.encode("utf-8"), seed) for worker, _ in workers]

    @classmethod
    def from_description(cls, description: Mapping[str, Any]) -> RingView:
        """Parses the response of ``GET /v1/apps/{app}/ring``. Ignores unknown fields.

        Raises :class:`RingError` if it is malformed, rather than risk computing wrong owners."""
        if not isinstance(description, Mapping):
            raise _rejected("it is not an object")
        if _number(description, "v") != 1:
            raise _rejected(f"v is {description['v']}, but this client only supports 1")
        if description.get("kind") != KIND:
            raise _rejected(
                f"kind is {description.get('kind')!r}, but this client only supports {KIND!r}"
            )
        group = description.get("group")
        if not isinstance(group, str):
            raise _rejected("group is not a string")
        epoch, seed = _number(description, "epoch"), _number(description, "seed")
        replicas = _number(description, "replicas")
        if not 1 <= replicas <= REPLICAS_MAX:
            raise _rejected(f"replicas is {replicas}, not 1 to {REPLICAS_MAX}")
        workers = _workers(description.get("workers"))
        slots = _slots(description.get("slots"), workers)
        return cls(group, epoch, seed, replicas, workers, slots)

    def owner(self, key: Key) -> Optional[str]:
        """Returns the worker that owns a key; ``None`` if there are no workers."""
        index = self._owner(xxh64(key_bytes(key), self.seed))
        return None if index is None else self.workers[index][0]

    def owners(self, key: Key, replicas: Optional[int] = None) -> List[str]:
        """Returns the workers that hold replicas of a key, the owner first. If there are fewer
        workers than ``replicas``, returns all of them.

        Raises :class:`InvalidRequest` if ``replicas`` is not 1 to 16."""
        wanted = self.replicas if replicas is None else checked_replicas(replicas)
        h = xxh64(key_bytes(key), self.seed)
        owner = self._owner(h)
        if owner is None:
            return []
        others = (index for index in range(len(self.workers)) if index != owner)
        copies = heapq.nsmallest(wanted - 1, others, key=lambda index: self._rank(h, index))
        return [self.workers[index][0] for index in (owner, *copies)]

    def owns(self, worker_id: str, key: Key) -> bool:
        """Returns whether the given worker is the primary owner of a key. Returns false for a
        worker that holds only a secondary replica."""
        return self.owner(key) == worker_id

    def __repr__(self) -> str:
        return (
            f"RingView(group={self.group!r}, epoch={self.epoch}, replicas={self.replicas}, "
            f"workers={len(self.workers)})"
        )

    def _owner(self, h: int) -> Optional[int]:
        """Returns the index in ``workers`` of the worker that owns the key with the hash ``h``."""
        if not self.workers:
            return None
        for probe in range(_PROBES):
            number = mix64((h + _GAMMA * probe) & _MASK) if probe else h
            worker = self._slots[jump(number, len(self._slots))]
            if worker != _VACANT:
                return worker
        return min(range(len(self.workers)), key=lambda index: self._rank(h, index))

    def _rank(self, h: int, index: int) -> Tuple[int, int]:
        """Returns a sort key for ``workers[index]``. The worker's score for the key hash ``h`` is
        computed by weighted rendezvous hashing. Workers with higher scores sort first, and ties are
        broken by ascending worker id."""
        base = self._hashes[index]
        weight = self.workers[index][1]
        tokens = (mix64((base + _GAMMA * copy) & _MASK) for copy in range(weight))
        return -max(mix64(h ^ token) for token in tokens), index


def checked_replicas(replicas: int) -> int:
    """Returns the number of replicas if it is valid.

    Raises :class:`InvalidRequest` if it is not 1 to 16."""
    if not 1 <= replicas <= REPLICAS_MAX:
        raise InvalidRequest(f"replicas is {replicas}, but must be 1 to {REPLICAS_MAX}")
    return replicas


def _rejected(why: str) -> RingError:
    return RingError(f"malformed description of a ring: {why}")


def _is_number(value: object) -> bool:
    return isinstance(value, int) and not isinstance(value, bool)


def _number(description: Mapping[str, Any], name: str) -> int:
    value = description.get(name)
    if not isinstance(value, int) or isinstance(value, bool) or not 0 <= value < _NUMBER_END:
        raise _rejected(f"{name} is {value!r}, not an integer from 0 to 2^53-1")
    return value


def _workers(listed: object) -> Tuple[Tuple[str, int], ...]:
    if not isinstance(listed, (list, tuple)):
        raise _rejected("workers is not a list")
    workers = tuple(_worker(entry) for entry in listed)
    ids = [worker.encode("utf-8") for worker, _ in workers]
    for before, after in zip(ids, ids[1:]):
        if before >= after:
            raise _rejected(f"workers are not sorted by id: {after!r} comes after {before!r}")
    return workers


def _worker(entry: object) -> Tuple[str, int]:
    if not isinstance(entry, (list, tuple)) or len(entry) != 2:
        raise _rejected(f"worker {entry!r} is not a pair of id and weight")
    worker, weight = entry
    if not isinstance(worker, str) or not worker or not _is_utf8(worker):
        raise _rejected(f"worker id {worker!r} must be a non-empty string")
    if not _is_number(weight) or not 1 <= weight <= WEIGHT_MAX:
        raise _rejected(f"the weight of worker {worker!r} is {weight!r}, not 1 to {WEIGHT_MAX}")
    return worker, weight


def _is_utf8(text: str) -> bool:
    try:
        text.encode("utf-8")
    except UnicodeEncodeError:
        return False
    return True


def _slots(listed: object, workers: Tuple[Tuple[str, int], ...]) -> Tuple[int, ...]:
    if not isinstance(listed, (list, tuple)):
        raise _rejected("slots is not a list")
    if len(listed) > SLOTS_MAX:
        raise _rejected(f"{len(listed)} slots exceed the limit of {SLOTS_MAX}")
    held = [0] * len(workers)
    for slot, index in enumerate(listed):
        if not _is_number(index) or not _VACANT <= index < len(workers):
            raise _rejected(f"slot {slot} names worker {index!r} of {len(workers)}")
        if index != _VACANT:
            held[index] += 1
    for (worker, weight), slots in zip(workers, held):
        if weight != slots:
            raise _rejected(f"worker {worker!r} of weight {weight} holds {slots} slots")
    return tuple(listed)
