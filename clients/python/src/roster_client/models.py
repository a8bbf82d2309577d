"""Data classes for requests and responses. Their ``repr`` never shows a session's secret id."""

from __future__ import annotations

import base64
from dataclasses import dataclass, field, replace
from typing import Any, Callable, Dict, Mapping, Optional, Sequence, Tuple, TypeVar

from .durations import format_duration, parse_duration
from .transport import ApiResponse

T = TypeVar("T")

DRAINING = {"status": "draining", "detail": "asked to stop"}


@dataclass(frozen=True)
class Registration:
    """The address and settings with which an instance is registered. The server rejects the
    registration if a field exceeds the API's limits."""

    ip: str
    port: int
    hostname: str = ""
    version: str = ""
    zone: str = ""
    weight: int = 1
    """Weight in rings and shard sets, 1 to 1,024."""
    metadata: Mapping[str, str] = field(default_factory=dict)
    payload: bytes = b""
    ttl: Optional[float] = None
    """Time in seconds without a heartbeat after which the instance expires, 1 s to 24 h; default
    from the app. Cannot be combined with ``session``."""
    session: Optional[str] = field(default=None, repr=False)
    """The session that keeps the instance alive; by default the instance gets one of its own."""
    persistent: bool = False
    """If true, the instance needs no heartbeats. Cannot be combined with ``ttl`` or ``session``."""
    health: Optional[Mapping[str, str]] = None
    """``status`` and optionally ``detail``, as for :meth:`Client.set_health`; healthy by default."""
    tags: Sequence[str] = ()
    """Labels without a value: at most 256 tags and 16 KiB in total. Their order is preserved."""

    def body(self) -> Dict[str, Any]:
        body: Dict[str, Any] = {
            "ip": self.ip,
            "port": self.port,
            "hostname": self.hostname,
            "version": self.version,
            "zone": self.zone,
            "weight": self.weight,
            "metadata": dict(self.metadata),
            "payload": base64.b64encode(self.payload).decode("ascii"),
        }
        if self.tags:
            # Send a single string unchanged, so that the node rejects it, instead of splitting it
            # into a list of characters.
            body["tags"] = self.tags if isinstance(self.tags, str) else list(self.tags)
        if self.ttl is not None:
            body["ttl"] = format_duration(self.ttl)
        if self.session is not None:
            body["session"] = self.session
        if self.persistent:
            body["persistent"] = True
        if self.health is not None:
            body["health"] = dict(self.health)
        return body

    def updated(self, instance: Mapping[str, Any]) -> Registration:
        """Returns a copy of this registration, updated with the fields of ``instance``, a JSON
        object from the API. ``ttl`` and ``session`` are unchanged."""
        names = ("ip", "port", "hostname", "version", "zone", "weight", "metadata")
        payload = base64.b64decode(instance["payload"])
        fields = {name: instance[name] for name in names}
        tags = tuple(instance.get("tags", ()))
        return replace(self, payload=payload, health=instance.get("health"), tags=tags, **fields)


@dataclass(frozen=True)
class Registered:
    """The response to a registration. Times are in seconds."""

    app: str
    id: str
    incarnation: int
    """The revision at which the instance was created. Distinguishes it from earlier instances with
    the same id. Updates of the instance do not change this number."""
    session: str = field(repr=False)
    """The full, secret id of the session that keeps the instance alive."""
    ttl: float
    heartbeat_interval: float
    revision: int


@dataclass(frozen=True)
class Renewed:
    """The response to a heartbeat. Times are in seconds."""

    ttl: float
    heartbeat_interval: float
    revision: int
    record_revision: int = 0
    """The revision at which the instance's record last changed. 0 if the node did not know that
    revision, or if the heartbeat was for a whole session."""


@dataclass(frozen=True)
class Drain:
    """The result of a drain: whether the app's subscribers saw the instance go out of service, and
    whether it has handed over its shards."""

    complete: bool
    """True if every subscriber on every node has seen the change and the instance has no shards
    left; false if the wait timed out."""
    lagging: Tuple[Mapping[str, Any], ...]
    """Up to 100 subscribers that have not seen the change, as the API's JSON objects."""
    unresponsive_nodes: Tuple[str, ...]
    workers: Tuple[Mapping[str, Any], ...] = ()
    """The shard sets in which the instance still has shards, as the API's JSON objects."""


@dataclass(frozen=True)
class OpenedSession:
    """The response to opening a session. Times are in seconds."""

    session: str = field(repr=False)
    """The full id of the session: a public number and a secret code. See :func:`session_number`."""
    ttl: float
    heartbeat_interval: float


@dataclass(frozen=True)
class Owner:
    """A worker that owns a key, with its address."""

    id: str
    ip: str
    port: int
    incarnation: int


@dataclass(frozen=True)
class KeyOwners:
    """The owners of one key in one version (epoch) of a ring. The first one is the primary."""

    epoch: int
    owners: Tuple[Owner, ...]


@dataclass(frozen=True)
class OwnersList:
    """The ids of the owners of several keys, in the order of the keys. All come from the same
    version (epoch) of the ring."""

    epoch: int
    owners: Tuple[Tuple[str, ...], ...]


@dataclass(frozen=True)
class WorkerShard:
    """A shard that is assigned to a worker."""

    shard: str
    fencing_token: int
    """The fencing token: the revision of the assignment. Later holders have a larger token. Send it
    with every write to an external system."""
    revoking: bool
    """True if the shard is being revoked: the worker must stop work on it and release it."""
    app: str = ""
    instance: str = ""
    """The id of the instance in ``app`` that the shard belongs to."""
    ip: Optional[str] = None
    """The address of the instance; ``None`` if the shard is deleted."""
    port: Optional[int] = None
    handover: Optional[str] = None
    """``prepare`` or ``overlap`` while another worker still holds the shard. With ``prepare``, this
    worker must not start it yet."""
    key_shards: Optional[int] = None
    """The number of shards in the set, if it routes keys. An incoming shard may not have it."""


@dataclass(frozen=True)
class WorkerView:
    """The shards that are assigned to a worker."""

    epoch: int
    worker: str
    shards: Tuple[WorkerShard, ...]
    revision: int
    """The revision of the response, which is the ``index`` for the next long poll."""
    incoming: Tuple[WorkerShard, ...] = ()
    """The shards that are being handed over to this worker, and that others still hold."""
    prepare_timeout: Optional[float] = None
    """How many seconds the worker may take to prepare a shard."""


@dataclass(frozen=True)
class Released:
    """The result of releasing one shard, or of reporting it ready. ``code`` is the error code, or
    empty after a success."""

    shard: str
    code: str = ""
    detail: str = ""


@dataclass(frozen=True)
class AcquiredLock:
    """A lock that was acquired."""

    name: str
    fencing_token: int
    """The fencing token: the revision in which the lock was acquired. Later holders have a larger
    token. Send it with every write to an external system."""
    mode: str
    """``exclusive`` or ``shared``."""
    revision: int


@dataclass(frozen=True)
class LockHolder:
    """A holder of a lock. ``owner`` distinguishes several holders within one session, such as
    threads."""

    owner: str
    session: str
    """The holder's session: the public part of its id, see :func:`session_number`."""
    fencing_token: int
    mode: str
    """``exclusive`` or ``shared``."""


@dataclass(frozen=True)
class LockView:
    """A lock with its holders and the number of waiters."""

    name: str
    holders: Tuple[LockHolder, ...]
    waiting: int
    revision: int


@dataclass(frozen=True)
class Campaigned:
    """The response to campaigning in an election. If the candidate has not become the leader, it
    keeps its place in the queue."""

    name: str
    leader: bool
    fencing_token: Optional[int]
    """The revision in which the candidate became the leader; ``None`` if it does not lead."""
    revision: int


@dataclass(frozen=True)
class Candidate:
    """A candidate in an election that is waiting to become the leader."""

    session: str
    """The candidate's session: the public part of its id, see :func:`session_number`."""
    value: str


@dataclass(frozen=True)
class ElectionView:
    """An election, with its leader and the candidates at the front of its queue."""

    name: str
    leader: Optional[str]
    """The leader's session: the public part of its id, see :func:`session_number`."""
    value: str
    """The value that the leader publishes."""
    fencing_token: Optional[int]
    candidates: Tuple[Candidate, ...]
    """The first candidates in the queue, without the leader; at most 100."""
    waiting: int
    revision: int


def session_number(session: str) -> str:
    """Returns the public part of a session id, which is a number. API listings, events, and
    responses about instances, locks and elections show only this number. The full id is secret,
    because anybody who knows it can use the session."""
    return session.partition(".")[0]


def parse(response: ApiResponse, parser: Callable[[Dict[str, Any]], T]) -> T:
    """Parses the body of a response.

    Raises :class:`UnexpectedResponse` if fields are missing or have the wrong type."""
    body = response.json()
    try:
        return parser(body)
    except (AttributeError, KeyError, TypeError, ValueError) as error:
        raise response.invalid_response(
            f"{type(error).__name__} {error} in {body!r:.200}"
        ) from error


def parse_drain(body: Dict[str, Any]) -> Drain:
    drain = body["drain"]
    return Drain(
        complete=drain["complete"],
        lagging=tuple(drain["lagging"]),
        unresponsive_nodes=tuple(drain["unresponsive_nodes"]),
        workers=tuple(drain.get("workers", ())),
    )


def parse_registered(body: Dict[str, Any]) -> Registered:
    return Registered(
        app=_string(body["app"]),
        id=_string(body["id"]),
        incarnation=_integer(body["incarnation"]),
        session=_string(body["session"]),
        ttl=parse_duration(body["ttl"]),
        heartbeat_interval=parse_duration(body["heartbeat_interval"]),
        revision=_integer(body["revision"]),
    )


def parse_renewed(body: Dict[str, Any]) -> Renewed:
    return Renewed(
        ttl=parse_duration(body["ttl"]),
        heartbeat_interval=parse_duration(body["heartbeat_interval"]),
        revision=_integer(body["revision"]),
        record_revision=_integer(body.get("record_revision", 0)),
    )


def parse_session(body: Dict[str, Any]) -> OpenedSession:
    return OpenedSession(
        session=_string(body["session"]),
        ttl=parse_duration(body["ttl"]),
        heartbeat_interval=parse_duration(body["heartbeat_interval"]),
    )


def parse_key_owners(body: Dict[str, Any]) -> KeyOwners:
    def owner(entry: Dict[str, Any]) -> Owner:
        return Owner(
            id=_string(entry["id"]),
            ip=_string(entry["ip"]),
            port=_integer(entry["port"]),
            incarnation=_integer(entry["incarnation"]),
        )

    return KeyOwners(_integer(body["epoch"]), tuple(owner(entry) for entry in body["owners"]))


def parse_owners_list(body: Dict[str, Any]) -> OwnersList:
    owners = (tuple(_string(owner) for owner in result["owners"]) for result in body["results"])
    return OwnersList(_integer(body["epoch"]), tuple(owners))


def parse_worker_shard(entry: Dict[str, Any]) -> WorkerShard:
    return WorkerShard(
        _string(entry["shard"]),
        _integer(entry["fencing_token"]),
        entry["revoking"] is True,
        app=entry.get("app") or "",
        instance=entry.get("instance") or "",
        ip=entry.get("ip"),
        port=entry.get("port"),
        handover=entry.get("handover"),
        key_shards=entry.get("key_shards"),
    )


def parse_worker_view(body: Dict[str, Any], revision: Optional[int]) -> WorkerView:
    epoch = _integer(body["epoch"])
    prepare_timeout = body.get("prepare_timeout")
    return WorkerView(
        epoch=epoch,
        worker=_string(body["worker"]),
        shards=tuple(parse_worker_shard(entry) for entry in body["shards"]),
        revision=epoch if revision is None else revision,
        incoming=tuple(parse_worker_shard(entry) for entry in body.get("incoming", ())),
        prepare_timeout=None if prepare_timeout is None else parse_duration(prepare_timeout),
    )


def parse_released(body: Dict[str, Any]) -> Tuple[Released, ...]:
    return tuple(
        Released(_string(result["shard"]), result.get("code") or "", result.get("detail") or "")
        for result in body["results"]
    )


def parse_acquired(body: Dict[str, Any]) -> AcquiredLock:
    return AcquiredLock(
        name=_string(body["name"]),
        fencing_token=_integer(body["fencing_token"]),
        mode=_string(body["mode"]),
        revision=_integer(body["revision"]),
    )


def parse_lock(body: Dict[str, Any]) -> LockView:
    holders = (
        LockHolder(
            owner=_string(holder["owner"]),
            session=_string(holder["session"]),
            fencing_token=_integer(holder["fencing_token"]),
            mode=_string(holder["mode"]),
        )
        for holder in body["holders"]
    )
    return LockView(
        name=_string(body["name"]),
        holders=tuple(holders),
        waiting=_integer(body["waiting"]),
        revision=_integer(body["revision"]),
    )


def parse_campaigned(body: Dict[str, Any]) -> Campaigned:
    leads = body["leader"] is True
    return Campaigned(
        name=_string(body["name"]),
        leader=leads,
        fencing_token=_integer(body["fencing_token"]) if leads else None,
        revision=_integer(body["revision"]),
    )


def parse_election(body: Dict[str, Any]) -> ElectionView:
    leader, fencing_token = body.get("leader"), body.get("fencing_token")
    candidates = (
        Candidate(_string(candidate["session"]), candidate.get("value") or "")
        for candidate in body["candidates"]
    )
    return ElectionView(
        name=_string(body["name"]),
        leader=None if leader is None else _string(leader),
        value=body.get("value") or "",
        fencing_token=None if fencing_token is None else _integer(fencing_token),
        candidates=tuple(candidates),
        waiting=_integer(body["waiting"]),
        revision=_integer(body["revision"]),
    )


def _integer(value: object) -> int:
    if not isinstance(value, int) or isinstance(value, bool):
        raise ValueError(f"{value!r} is not an integer")
    return value


def _string(value: object) -> str:
    if not isinstance(value, str):
        raise ValueError(f"{value!r} is not a string")
    return value
