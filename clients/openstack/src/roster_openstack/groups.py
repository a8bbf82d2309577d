"""tooz groups, stored as apps, and their members, stored as instances."""

from __future__ import annotations

import base64
import json
import socket
from typing import Any, Dict, Iterator, List, NamedTuple, Optional, Tuple, Union

from tooz import coordination, utils

from roster_client import (
    Call,
    Client,
    Compacted,
    Conflict,
    NotFound,
    Outcome,
    PreconditionFailed,
    Registration,
    RosterError,
    models,
    path,
)

from .encoding import Ids, decode, printable

_JSON = {"Content-Type": "application/json"}

# The maximum page size of list requests.
_PAGE = 10_000

# Maximum number of attempts to read a paged list. All pages must come from the same revision, so an
# attempt fails if that revision is no longer available when a later page is requested.
_LIST_ATTEMPTS = 3


class GroupMembers(NamedTuple):
    """The members of a group at one revision."""

    revision: int
    members: Dict[bytes, bytes]
    """The serialized capabilities of each member."""


def pack(capabilities: Optional[coordination.Capabilities]) -> bytes:
    """Serializes capabilities. ``None`` becomes empty bytes."""
    return b"" if capabilities is None else utils.dumps(capabilities)


def unpack(payload: bytes) -> Optional[coordination.Capabilities]:
    """Deserializes a member's capabilities. Raises :class:`SerializationError` if ``payload`` is
    not in tooz's format, for example because another application registered the instance."""
    return utils.loads(payload) if payload else None


class Groups:
    """API calls for tooz's groups and members. They raise tooz's errors if a group or member is
    missing or already exists, and the Roster client's errors otherwise.

    ``node_timeout`` is the timeout of :meth:`join` in seconds. It is only long enough to try one
    node, so that the caller has time to retry if that node hangs."""

    def __init__(self, client: Client, ids: Ids, node_timeout: float) -> None:
        self._client = client
        self._ids = ids
        self._node_timeout = node_timeout
        self._hostname = socket.gethostname()

    def create(self, group: bytes) -> None:
        """Creates a group. Raises :class:`GroupAlreadyExist`."""
        # Disable self-preservation. Members share work, and no one takes over a dead member's share
        # while that member is still listed. So a dead member must expire on time, even if many
        # others die with it.
        policy = b'{"self_preservation":false}'
        call = Call("PUT", self._app(group), body=policy, headers={**_JSON, "If-None-Match": "*"})
        try:
            self._client.send(call)
        except PreconditionFailed as error:
            raise coordination.GroupAlreadyExist(printable(group)) from error

    def delete(self, group: bytes) -> None:
        """Deletes a group. Raises :class:`GroupNotEmpty` or :class:`GroupNotCreated`."""
        try:
            self._client.send(Call("DELETE", self._app(group)))
        except Conflict as error:
            if error.code != "app-not-empty":
                raise
            raise coordination.GroupNotEmpty(printable(group)) from error
        except NotFound as error:
            if not _done_by_earlier_attempt(error):
                raise coordination.GroupNotCreated(printable(group)) from error

    def check_exists(self, group: bytes) -> None:
        """Raises :class:`GroupNotCreated` if the group does not exist."""
        try:
            self._client.send(Call("GET", self._app(group)))
        except NotFound as error:
            raise coordination.GroupNotCreated(printable(group)) from error

    def list_groups(self) -> List[bytes]:
        """Lists the groups whose app names have this driver's ``namespace`` prefix."""
        pages = _all_pages(self._client, "/v1/apps", "apps", timeout=None)
        names = (self._ids.group_of(app["app"]) for page in pages for app in page.entries)
        return [name for name in names if name is not None]

    def join(self, group: bytes, member: bytes, payload: bytes, session: str) -> int:
        """Adds a member to a group and attaches the member to ``session``. Returns the number that
        identifies this registration (its incarnation). Raises :class:`MemberAlreadyExist` if the
        member is already in the group, regardless of which session added it."""
        body = Registration(
            ip="", port=0, hostname=self._hostname, payload=payload, session=session
        ).body()
        call = Call(
            "PUT",
            self._member(group, member),
            query=[("create_app", "false")],
            body=json.dumps(body).encode("utf-8"),
            headers={**_JSON, "If-None-Match": "*"},
            idempotent=False,
            timeout=self._node_timeout,
        )
        try:
            return models.parse(self._client.send(call), models.parse_registered).incarnation
        except PreconditionFailed as error:
            raise coordination.MemberAlreadyExist(printable(group), printable(member)) from error
        except NotFound as error:
            raise self._not_found(error, group, member) from error

    def leave(self, group: bytes, member: bytes, incarnation: Optional[int] = None) -> None:
        """Removes a member. If ``incarnation`` is given, removes only the registration with that
        incarnation. A newer registration of the same id by another process is not affected."""
        call = Call("DELETE", self._member(group, member), query=_only(incarnation))
        try:
            self._client.send(call)
        except (Conflict, NotFound) as error:
            if not _done_by_earlier_attempt(error):
                raise self._not_found(error, group, member) from error

    def update(
        self, group: bytes, member: bytes, payload: bytes, incarnation: Optional[int] = None
    ) -> None:
        """Replaces a member's tooz capabilities with ``payload``. If ``incarnation`` is given, the
        update applies only to the member for which :meth:`join` returned that number. A member that
        joined later with the same id is left unchanged."""
        body = {"payload": base64.b64encode(payload).decode("ascii")}
        call = Call(
            "PATCH",
            self._member(group, member),
            query=_only(incarnation),
            body=json.dumps(body).encode("utf-8"),
            headers={"Content-Type": "application/merge-patch+json"},
        )
        try:
            self._client.send(call)
        except (Conflict, NotFound) as error:
            raise self._not_found(error, group, member) from error

    def get_member(
        self, group: bytes, member: bytes, timeout: Optional[float] = None
    ) -> Dict[str, Any]:
        """Returns the Roster instance that represents a member, as the API's JSON object."""
        call = Call("GET", self._member(group, member), timeout=timeout)
        try:
            return self._client.send(call).json()
        except NotFound as error:
            raise self._not_found(error, group, member) from error

    def list_members(self, group: bytes, timeout: Optional[float] = None) -> GroupMembers:
        """Returns a consistent snapshot of the group's members. Raises :class:`GroupNotCreated` if
        the group does not exist."""
        target = self._app(group) + "/instances"
        try:
            pages = _all_pages(self._client, target, "instances", timeout)
        except NotFound as error:
            raise coordination.GroupNotCreated(printable(group)) from error
        members = {decode(one["id"]): payload_of(one) for page in pages for one in page.entries}
        return GroupMembers(pages[0].revision, members)

    def _app(self, group: bytes) -> str:
        return path("v1", "apps", self._ids.group(group))

    def _member(self, group: bytes, member: bytes) -> str:
        return self._app(group) + "/instances" + path(self._ids.member(member))

    @staticmethod
    def _not_found(error: RosterError, group: bytes, member: bytes) -> Exception:
        if error.code == "unknown-app":
            return coordination.GroupNotCreated(printable(group))
        if error.code in ("unknown-instance", "stale-incarnation"):
            return coordination.MemberNotJoined(printable(group), printable(member))
        return error


def payload_of(instance: Dict[str, Any]) -> bytes:
    """Returns a group member's serialized tooz capabilities, which are stored in the payload of
    the member's Roster instance."""
    return base64.b64decode(instance.get("payload") or "")


class _Page(NamedTuple):
    revision: int
    entries: List[Dict[str, Any]]


def _all_pages(client: Client, target: str, name: str, timeout: Optional[float]) -> List[_Page]:
    """Reads all pages of a list, each with its revision. The client's own list methods do not
    return the revision."""
    for _ in range(_LIST_ATTEMPTS - 1):
        try:
            return list(_pages(client, target, name, timeout))
        except Compacted:
            # All pages come from the state at the first page's revision, and only the node that
            # served that page keeps this state. It is no longer available, for example after a
            # failover, so start the list over.
            continue
    return list(_pages(client, target, name, timeout))


def _pages(client: Client, target: str, name: str, timeout: Optional[float]) -> Iterator[_Page]:
    cursor: Optional[str] = None
    while True:
        query: List[Tuple[str, Union[str, bytes, int]]] = [("limit", _PAGE)]
        if cursor:
            query.append(("cursor", cursor))
        page = client.send(Call("GET", target, query=query, timeout=timeout)).json()
        yield _Page(page["revision"], page[name])
        cursor = page.get("next_cursor")
        if not cursor:
            return


def _done_by_earlier_attempt(error: RosterError) -> bool:
    return error.outcome is Outcome.UNKNOWN


def _only(incarnation: Optional[int]) -> List[Tuple[str, Union[str, bytes, int]]]:
    return [] if incarnation is None else [("incarnation", incarnation)]
