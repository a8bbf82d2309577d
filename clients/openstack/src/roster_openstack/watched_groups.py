"""The groups that a tooz coordinator watches, and their changes since its callbacks last ran."""

from __future__ import annotations

from typing import Callable, Dict, Iterable, List, Optional, Set, Tuple, Union

from tooz import coordination

from roster_client import Call, Client, Compacted, RosterError

from .encoding import Ids, decode
from .groups import GroupMembers, Groups, payload_of

# If at most this many members of a group have changed, they are read individually. If more have
# changed, the whole group is listed.
_SINGLE_READS_MAX = 4

# Limits on the size and number of the app and election names in one poll. Above either limit, the
# poll asks for the changes of all apps and elections, and the client filters them.
_QUERY_BYTES_MAX = 30_000
_NAMES_MAX = 1_000

Query = List[Tuple[str, Union[str, bytes, int]]]


class WatchedGroups:
    """Tracks which watched groups and elections may have changed since tooz's callbacks last ran.
    Also stores the members that were last reported to the callbacks. The caller must hold the
    coordinator's lock."""

    def __init__(self, client: Client, groups: Groups, ids: Ids) -> None:
        self._client = client
        self._groups = groups
        self._ids = ids
        self.members: Dict[bytes, Dict[bytes, bytes]] = {}
        """For each group, the members last reported to the callbacks, with their capabilities."""
        self.changed: Dict[bytes, Optional[Set[bytes]]] = {}
        """For each changed group, the changed members; ``None`` if all may have changed."""
        self.changed_elections: Set[bytes] = set()
        """The groups whose elections have changed."""
        # The revision after which the next poll asks for changes. The fields above include all
        # changes up to it.
        self._index: Optional[int] = None

    def include_changes_after(self, revision: int) -> None:
        """Makes the next poll include all changes after this revision."""
        self._index = revision if self._index is None else min(self._index, revision)

    def poll(self, elections: Iterable[bytes], timeout: Optional[float]) -> None:
        """Asks for the changes since the last poll, in one request. The response includes every write
        that was acknowledged before this call. Sends nothing if nothing is watched."""
        names = {self._ids.group(group): group for group in self.members}
        candidacies = {self._ids.group(group): group for group in elections}
        if self._index is None or not (names or candidacies):
            self._index = None
            return
        query = _query_of(names, candidacies) + [("index", self._index)]
        try:
            response = self._client.send(Call("GET", "/v1/changes", query=query, timeout=timeout))
        except Compacted as error:
            # The node no longer has all changes since the last poll, so all groups and elections
            # are read again. Those reads include all changes up to the node's current revision, so
            # the next poll begins there.
            self.changed = dict.fromkeys(self.members)
            self.changed_elections |= set(candidacies.values())
            self._index = error.revision or error.restart_from or self._index
            return
        body = response.json()
        for changed in body["changed"]:
            if changed["kind"] == "election":
                if changed["id"] in candidacies:
                    self.changed_elections.add(candidacies[changed["id"]])
            elif changed["app"] in names:
                self._record(names[changed["app"]], decode(changed["id"]))
        self._index = body["revision"]

    def _record(self, group: bytes, member: bytes) -> None:
        members = self.changed.setdefault(group, set())
        if members is not None:
            members.add(member)

    def current_members(
        self, group: bytes, left: Callable[[], Optional[float]]
    ) -> Dict[bytes, bytes]:
        """Reads the members of a changed group. A missing group has no members. The callback
        ``left`` is called before each request, and returns the remaining time in seconds."""
        changed = self.changed.get(group)
        known = self.members.get(group, {})
        if changed is None or len(changed) > _SINGLE_READS_MAX:
            return self._list_members(group, left()).members
        members = dict(known)
        for member in sorted(changed):
            try:
                members[member] = payload_of(self._groups.get_member(group, member, left()))
            except (coordination.MemberNotJoined, coordination.GroupNotCreated):
                members.pop(member, None)
        return members

    def _list_members(self, group: bytes, timeout: Optional[float]) -> GroupMembers:
        try:
            listed = self._groups.list_members(group, timeout)
        except coordination.GroupNotCreated as error:
            listed = GroupMembers(_revision_of(error), {})
        if self._index is None:
            # A coordinator that was stopped and started again has no poll position yet.
            self.include_changes_after(listed.revision)
        return listed

    def start(self, group: bytes) -> GroupMembers:
        """Returns a group's current members, and ensures that polling does not skip later changes.
        Raises :class:`GroupNotCreated` if the group does not exist."""
        listed = self._groups.list_members(group)
        self.include_changes_after(listed.revision)
        return listed


def _revision_of(error: coordination.GroupNotCreated) -> int:
    """Extracts the revision from a "group not found" error. Returns 0 if the error has no revision,
    so that the next poll does not skip any changes."""
    cause = error.__cause__
    return cause.revision or 0 if isinstance(cause, RosterError) else 0


def _query_of(groups: Iterable[str], elections: Iterable[str]) -> Query:
    query: Query = [("app", name) for name in sorted(groups)]
    query += [("election", name) for name in sorted(elections)]
    kinds = (["instance"] if groups else []) + (["election"] if elections else [])
    # Percent-encoding can triple the length of a name.
    bytes_at_most = 3 * sum(len(str(name).encode("utf-8")) + 3 for _, name in query)
    if len(query) > _NAMES_MAX or bytes_at_most > _QUERY_BYTES_MAX:
        query = []
    return query + [("kind", ",".join(kinds))]
