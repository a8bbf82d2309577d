"""A partitioner whose hash ring always matches the members that the coordinator knows, with their
current weights.

This replaces tooz's own partitioner, which has three problems. First, it lists the members before
it registers its watches. A member that joins in between is never added to the ring, and once that
member leaves, every ``run_watchers`` call fails. Second, it does not notice when a member changes
its weight, so the members end up with different rings and some objects have no owner. Third, it
modifies its ring in place while other threads use it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Dict, NamedTuple

from tooz import coordination, hashring, partitioner, utils

from .encoding import to_bytes
from .groups import unpack

if TYPE_CHECKING:
    from .tooz_driver import RosterDriver

DEFAULT_PARTITION_NUMBER = partitioner.Partitioner.DEFAULT_PARTITION_NUMBER

_WEIGHT = "weight"


class _KnownRing(NamedTuple):
    members: Dict[bytes, bytes]
    """The members with their serialized capabilities."""
    weights: Dict[bytes, int]
    ring: hashring.HashRing


class RosterPartitioner(partitioner.Partitioner):
    """Distributes objects among the members of a group. It is thread-safe, even while members join
    or leave."""

    def __init__(
        self, driver: RosterDriver, group_id: bytes, partitions: int = DEFAULT_PARTITION_NUMBER
    ) -> None:
        # Do not call tooz's constructor. It lists the group before it starts to watch, so it misses
        # members that join in between.
        self.partitions = partitions
        self.group_id = group_id
        self._coord: RosterDriver = driver
        with driver.watching(to_bytes(group_id)) as members:
            weights = _weights_of(members)
            self._known = _KnownRing(members, weights, self._build(weights))
            driver.watch_join_group(group_id, self._on_member_join)
            driver.watch_leave_group(group_id, self._on_member_leave)

    @property
    def ring(self) -> hashring.HashRing:  # type: ignore[override]
        """The hash ring of the known members. The returned ring is never modified: a change of the
        members or of their weights builds a new one."""
        known = self._known
        members = self._coord.known_members(to_bytes(self.group_id))
        if members is not None and members is not known.members:
            weights = _weights_of(members)
            ring = known.ring if weights == known.weights else self._build(weights)
            self._known = known = _KnownRing(members, weights, ring)
        return known.ring

    def belongs_to_self(self, *args: Any, **kwargs: Any) -> bool:
        """Like tooz's method, but returns false if this coordinator is not a member of the group.

        Checking the ring is not enough. After this coordinator loses its session, another process
        can join with the same member id, so the id may still be on the ring."""
        joined = self._coord.has_joined(to_bytes(self.group_id))
        return joined and bool(super().belongs_to_self(*args, **kwargs))

    def _on_member_join(self, event: coordination.MemberJoinedGroup) -> None:
        """Does nothing: this callback only makes the coordinator watch the group."""

    def _on_member_leave(self, event: coordination.MemberLeftGroup) -> None:
        """Does nothing, like :meth:`_on_member_join`."""

    def _build(self, weights: Dict[bytes, int]) -> hashring.HashRing:
        ring = hashring.HashRing([], partitions=self.partitions)
        for weight in sorted(set(weights.values())):
            ring.add_nodes(sorted(m for m, w in weights.items() if w == weight), weight)
        return ring


def check_weight(capabilities: Any) -> None:
    """Raises :class:`ValueError` if the weight in a member's capabilities is not a positive
    integer."""
    weight = capabilities.get(_WEIGHT, 1) if isinstance(capabilities, dict) else 1
    if not _is_weight(weight):
        raise ValueError(f"the weight of a member must be a positive integer, not {weight!r}")


def _is_weight(weight: object) -> bool:
    return isinstance(weight, int) and not isinstance(weight, bool) and weight > 0


def _weights_of(members: Dict[bytes, bytes]) -> Dict[bytes, int]:
    return {member: _weight_of(payload) for member, payload in members.items()}


def _weight_of(payload: bytes) -> int:
    """Returns the weight in a member's serialized capabilities, or 1 if there is no valid one."""
    try:
        capabilities = unpack(payload)
    except utils.SerializationError:
        return 1
    weight = capabilities.get(_WEIGHT, 1) if isinstance(capabilities, dict) else 1
    return weight if _is_weight(weight) else 1
