"""The API calls of a cluster. Each one fails over from node to node."""

from __future__ import annotations

import time
import uuid
from dataclasses import replace
from types import TracebackType
from typing import Any, Dict, Iterable, Iterator, List, Mapping, Optional, Tuple, Type, Union

from . import held_lock, models
from .credentials import Token
from .durations import format_duration
from .errors import Compacted, InvalidRequest, RosterError
from .held_lock import HeldLock, SessionHandle
from .instance_cache import InstanceCache
from .keep_alive import KeepAlive
from .models import (
    AcquiredLock,
    Campaigned,
    Drain,
    ElectionView,
    KeyOwners,
    LockView,
    OpenedSession,
    OwnersList,
    Registered,
    Registration,
    Released,
    Renewed,
    WorkerView,
)
from .ring import Key, RingView, checked_replicas, key_bytes
from .transport import Answer, Call, Cancellation, Transport, json_body, path
from .watch import Watch

_JSON = {"Content-Type": "application/json"}

# The maximum page size of lists.
_PAGE = 10_000


class Client:
    """A client of one cluster. Threads may share it. A forked child may use it, and gets
    connections of its own.

    - ``endpoints``: the API addresses of the nodes, as a list or separated by commas:
      ``"host1:7401,host2:7402"``, or ``"https://host1:7401,https://host2:7402"`` for TLS. If a node
      does not answer or cannot serve, the next one is asked. With a single address, which may be
      that of a load balancer, that address is asked again. If no configured address answers, calls
      go to other nodes, whose addresses the client has learned from the cluster. With a token or
      ``ca_file``, an address without a scheme uses TLS; only ``http://`` sends a token in the
      clear.
    - ``timeout``: time for which a call is retried on one node after the other
    - ``node_timeout_min``: minimum time that one node gets to answer
    - ``ca_file``: PEM file with the CA certificates that the client trusts; default: the system's.
      It is read again when a node has a certificate of another CA, so a CA can be replaced while
      the client runs. A CA that is removed from the file stays trusted until the client is
      recreated.
    - ``token_file``: file with the client's token. It is read again when a node rejects the token,
      so a token can be replaced while the client runs.
    - ``token``: the token itself, instead of a file
    - ``app``: the app that this process belongs to. The apps that it watches show it as a subscriber
    - ``zone``: that of this process, to which an :class:`InstanceCache` keeps if an app's policy says so

    The constructor raises :class:`InvalidRequest` for an invalid setting, such as a missing file.
    Every method that sends a call raises a :class:`RosterError`, whose ``outcome`` says whether the
    call may have taken effect. A call of unknown outcome is retried only if it is idempotent. Times
    are in seconds.
    """

    def __init__(
        self,
        endpoints: Union[str, Iterable[str]],
        timeout: float = 10.0,
        *,
        node_timeout_min: float = 2.0,
        ca_file: Optional[str] = None,
        token_file: Optional[str] = None,
        token: Optional[str] = None,
        app: Optional[str] = None,
        zone: str = "",
    ) -> None:
        self._app = app
        self.zone = zone
        self._transport = Transport(
            endpoints, timeout, node_timeout_min, ca_file, Token(token, token_file)
        )

    def close(self) -> None:
        """Closes the idle connections. Stop watches and registrations of this client first."""
        self._transport.close()

    def __enter__(self) -> Client:
        return self

    def __exit__(
        self,
        kind: Optional[Type[BaseException]],
        error: Optional[BaseException],
        trace: Optional[TracebackType],
    ) -> None:
        self.close()

    # Instances

    def register(
        self,
        app: str,
        instance: str,
        registration: Registration,
        *,
        takeover: bool = False,
        if_absent: bool = False,
        create_app: bool = True,
    ) -> Registered:
        """Registers an instance, or updates it if it is live. ``takeover`` replaces a live instance
        of the same id immediately; ``if_absent`` fails with ``instance-exists``
        (:class:`PreconditionFailed`) instead. With either, the call is not retried after an unknown
        outcome. ``create_app=False`` fails with ``unknown-app`` (:class:`NotFound`) instead of
        creating the app."""
        flags = [("takeover", takeover, False), ("create_app", create_app, True)]
        query = [(name, str(value).lower()) for name, value, usual in flags if value is not usual]
        headers = {**_JSON, "If-None-Match": "*"} if if_absent else _JSON
        call = Call(
            "PUT",
            _instance_path(app, instance),
            query=query,
            body=json_body(registration.body()),
            headers=headers,
            repeatable=not (takeover or if_absent),
        )
        return models.parse(self.send(call), models.parse_registered)

    def heartbeat(
        self,
        app: str,
        instance: str,
        *,
        incarnation: Optional[int] = None,
        timeout: Optional[float] = None,
        node_timeout_min: float = 0.25,
    ) -> Renewed:
        """Renews the session of an instance. Fails with ``unknown-instance`` (:class:`NotFound`) if
        it must be registered again, and with ``stale-incarnation`` (:class:`Conflict`) if the id
        was registered anew since ``incarnation``, the number that :meth:`register` returned.
        ``timeout`` limits the whole call; each node gets at least ``node_timeout_min``."""
        call = Call(
            "PUT",
            _instance_path(app, instance) + "/heartbeat",
            query=_query_of(incarnation=incarnation),
            timeout=timeout,
            node_timeout_min=node_timeout_min,
        )
        return models.parse(self.send(call), models.parse_renewed)

    def set_health(self, app: str, instance: str, status: str, detail: str = "") -> None:
        """Says whether an instance can serve: ``healthy``, ``starting``, ``unhealthy``,
        ``draining`` or ``maintenance``, with a text of at most 256 bytes. Only a change is written.
        This is no heartbeat. Fails with ``unknown-instance`` (:class:`NotFound`)."""
        body = json_body({"status": status, "detail": detail})
        self.send(Call("PUT", _instance_path(app, instance) + "/health", body=body, headers=_JSON))

    def drain(
        self, app: str, instance: str, wait: float = 10.0, *, incarnation: Optional[int] = None
    ) -> Drain:
        """Gives an instance the health ``draining``, and waits until every subscriber of its app has
        that change, but at most for ``wait``. Stop the instance afterwards, whatever the result is.
        While no node answers, it tries for ``wait``, and at most for the client's timeout longer."""
        until = time.monotonic() + wait
        query = _query_of(incarnation=incarnation)
        target = _instance_path(app, instance) + "/health"
        call = Call("PUT", target, query=query, body=json_body(models.DRAINING), headers=_JSON)
        # A node that hangs cannot be told from one that waits, so the first request does not wait.
        while True:
            try:
                self.send(call)
                break
            except RosterError as error:
                if not error.retryable or time.monotonic() >= until:
                    raise
        left = max(until - time.monotonic(), 0.0)
        query = _query_of(incarnation=incarnation, wait=format_duration(left))
        call = replace(call, query=query, timeout=max(left, self._transport.timeout), wait=left)
        return models.parse(self.send(call), models.parse_drain)

    def follow_instances(self, app: str) -> InstanceCache:
        """Keeps the instances of an app in memory, see :class:`InstanceCache`."""
        return InstanceCache(self, app)

    def deregister(self, app: str, instance: str, *, incarnation: Optional[int] = None) -> None:
        """Deregisters an instance, which also deletes its shard. With ``incarnation``, the number
        that :meth:`register` returned, ends only that registration and never a newer one of the
        same id."""
        query = _query_of(incarnation=incarnation)
        self.send(Call("DELETE", _instance_path(app, instance), query=query))

    def instance(self, app: str, instance: str) -> Dict[str, Any]:
        """Returns an instance, as the JSON object of the API."""
        return self.send(Call("GET", _instance_path(app, instance))).json()

    def instances(
        self,
        app: str,
        *,
        states: Iterable[str] = (),
        filter: Optional[str] = None,
        heartbeats: bool = False,
    ) -> List[Dict[str, Any]]:
        """Returns all instances of an app at one revision, as JSON objects of the API. ``states``
        selects instances by state; pass ``("up", "suspect")`` to get those that should receive
        traffic. ``filter`` is a label selector such as ``zone=a``; ``heartbeats`` adds
        ``last_heartbeat``, the time at which the leader received the last heartbeat of each."""
        target = path("v1", "apps", app, "instances")
        flag = "true" if heartbeats else None
        state = ",".join(_strings("states", states)) or None
        return self._list_all(
            target, "instances", state=state, filter=filter, heartbeats=flag
        )

    def keep_alive(
        self,
        app: str,
        instance: str,
        registration: Registration,
        *,
        if_absent: bool = False,
        margin: Optional[float] = None,
    ) -> KeepAlive:
        """Registers an instance and keeps it alive with heartbeats, see :class:`KeepAlive`."""
        return KeepAlive(self, app, instance, registration, if_absent=if_absent, margin=margin)

    # Sessions

    def open_session(self, *, ttl: Optional[float] = None, name: str = "") -> OpenedSession:
        """Opens a session, to which instances, locks and candidacies can belong. It expires without
        heartbeats. An idempotency key keeps retries from opening a second session."""
        body: Dict[str, Any] = {"name": name}
        if ttl is not None:
            body["ttl"] = format_duration(ttl)
        headers = {**_JSON, "Idempotency-Key": uuid.uuid4().hex}
        call = Call("POST", "/v1/sessions", body=json_body(body), headers=headers)
        return models.parse(self.send(call), models.parse_session)

    def keep_session(self, *, ttl: Optional[float] = None, name: str = "") -> SessionHandle:
        """Opens a session and keeps it alive with heartbeats, see :class:`SessionHandle`."""
        return SessionHandle(self, ttl=ttl, name=name)

    def session_heartbeat(
        self,
        session: str,
        *,
        timeout: Optional[float] = None,
        node_timeout_min: float = 0.25,
    ) -> Renewed:
        """Renews a session."""
        call = Call(
            "PUT",
            path("v1", "sessions", session) + "/heartbeat",
            timeout=timeout,
            node_timeout_min=node_timeout_min,
        )
        return models.parse(self.send(call), models.parse_renewed)

    def session(
        self,
        session: str,
        *,
        timeout: Optional[float] = None,
        node_timeout_min: Optional[float] = None,
    ) -> Dict[str, Any]:
        """Returns a session with its instances, locks and candidacies, as the JSON object of the
        API. ``timeout`` limits the whole call; each node gets at least ``node_timeout_min``."""
        target = path("v1", "sessions", session)
        return self.send(
            Call("GET", target, timeout=timeout, node_timeout_min=node_timeout_min)
        ).json()

    def close_session(self, session: str) -> None:
        """Closes a session. Its instances, locks and candidacies have ended when this returns."""
        self.send(Call("DELETE", path("v1", "sessions", session)))

    # Rings

    def put_ring(self, app: str, *, seed: int = 0, replicas: int = 1) -> None:
        """Creates the ring of an app's live instances, or changes its settings."""
        body = json_body({"seed": seed, "replicas": checked_replicas(replicas)})
        self.send(Call("PUT", _ring_path(app), body=body, headers=_JSON))

    def delete_ring(self, app: str) -> None:
        """Deletes the ring of an app."""
        self.send(Call("DELETE", _ring_path(app)))

    def ring(
        self, app: str, *, index: Optional[int] = None, wait: Optional[float] = None
    ) -> RingView:
        """Reads the ring of an app. With ``index`` it is a long poll: it returns when the ring has
        changed after that revision, or unchanged after ``wait``.

        Raises :class:`RingError` if the node's description of the ring is malformed."""
        return RingView.from_description(self._long_poll(_ring_path(app), index, wait).json())

    def ring_owners(
        self,
        app: str,
        key: Key,
        *,
        replicas: Optional[int] = None,
        epoch: Optional[int] = None,
    ) -> KeyOwners:
        """Asks a node for the owners of a key, with their addresses. Fails with ``stale-epoch``
        (:class:`Conflict`) if ``epoch`` is given and is not the ring's current epoch (the revision
        of its last change)."""
        query = _query_of(key=key_bytes(key), replicas=replicas, epoch=epoch)
        return models.parse(
            self.send(Call("GET", _ring_path(app) + "/owners", query)), models.parse_key_owners
        )

    def ring_owners_of(
        self, app: str, keys: Iterable[str], *, replicas: Optional[int] = None
    ) -> OwnersList:
        """Asks a node for the owners of up to 10,000 keys, all from one version of the ring."""
        body = {
            "keys": _strings("keys", keys),
            **({} if replicas is None else {"replicas": replicas}),
        }
        # The request only reads, so it may be retried.
        call = Call("POST", _ring_path(app) + "/owners", body=json_body(body), headers=_JSON)
        return models.parse(self.send(call), models.parse_owners_list)

    # Shard sets

    def put_shard_set(
        self,
        name: str,
        *,
        workers: str,
        apps: Iterable[str] = (),
        shards: Union[None, int, Iterable[str]] = None,
        copies: int = 1,
        scaling: Optional[Mapping[str, Any]] = None,
        metadata: Optional[Mapping[str, Optional[str]]] = None,
    ) -> None:
        """Creates or changes a shard set. Its workers are the instances of the app ``workers``. Its
        shards are the instances of ``apps``; ``["*"]`` means all other apps. With ``metadata``,
        only instances that have all these entries are shards; ``None`` matches any value.
        ``shards`` gives it static shards instead: their number, or their names."""
        body: Dict[str, Any] = {
            "workers": workers,
            "apps": _strings("apps", apps),
            "copies": copies,
        }
        if shards is not None:
            body["shards"] = shards if isinstance(shards, int) else _strings("shards", shards)
        if scaling is not None:
            body["scaling"] = dict(scaling)
        if metadata is not None:
            body["metadata"] = dict(metadata)
        self.send(Call("PUT", _set_path(name), body=json_body(body), headers=_JSON))

    def shard_set(self, name: str) -> Dict[str, Any]:
        """Returns a shard set with its numbers of shards and workers, as the API's JSON object."""
        return self.send(Call("GET", _set_path(name))).json()

    def delete_shard_set(self, name: str) -> None:
        """Deletes a shard set. The instances that are its shards or workers stay registered."""
        self.send(Call("DELETE", _set_path(name)))

    def worker_view(
        self,
        name: str,
        worker: str,
        *,
        incarnation: Optional[int] = None,
        index: Optional[int] = None,
        wait: Optional[float] = None,
    ) -> WorkerView:
        """Reads the shards that are assigned to a worker. With ``index``, the ``revision`` of an
        earlier view, it is a long poll: it returns when the view has changed, or unchanged after
        ``wait``. Fails with ``stale-incarnation`` (:class:`Conflict`) if another process has taken
        over the worker's id since the registration that returned ``incarnation``."""
        answer = self._long_poll(_worker_path(name, worker), index, wait, incarnation=incarnation)
        return models.parse(answer, lambda body: models.parse_worker_view(body, answer.revision))

    def release_shards(
        self, name: str, worker: str, shards: Iterable[Tuple[str, int]]
    ) -> Tuple[Released, ...]:
        """Releases shards on which work has stopped, each with its fencing token. More than 10,000
        in one call are rejected (:class:`TooLarge`). The call is idempotent, because a shard that is
        assigned again has another fencing token. A shard that is not held under its token gets the
        code ``stale-fencing-token``."""
        listed = [
            {"shard": shard, "fencing_token": fencing_token} for shard, fencing_token in shards
        ]
        call = Call(
            "POST",
            _worker_path(name, worker) + "/release",
            body=json_body({"shards": listed}),
            headers=_JSON,
        )
        return models.parse(self.send(call), models.parse_released)

    # Locks

    def lock(
        self,
        name: str,
        *,
        wait: Optional[float] = None,
        shared: bool = False,
        ttl: Optional[float] = None,
    ) -> HeldLock:
        """Waits for a lock and holds it until it is released, see :class:`HeldLock`::

            with client.lock("migration") as lock:
                ...

        The lock has its own session, which a thread keeps alive. Raises :class:`LockHeld` if the
        lock was not free within ``wait`` seconds; by default there is no limit. Raises
        :class:`Unavailable` if the cluster became unreachable during the wait. After a crash of
        this process, the next waiter gets the lock when ``ttl`` is over. After every 10 minutes of
        waiting, the caller loses its place and moves to the back of the queue."""
        return held_lock.lock(self, name, wait=wait, shared=shared, ttl=ttl)

    def acquire_lock(
        self,
        name: str,
        session: str,
        *,
        owner: str = "",
        shared: bool = False,
        wait: float = 0.0,
        cancellation: Optional[Cancellation] = None,
    ) -> AcquiredLock:
        """Acquires a lock for a session, and waits up to ``wait`` seconds for it, at most 10
        minutes. Fails with :class:`LockHeld` if the lock was not free in time. The lock ends with
        its session. ``owner`` distinguishes several holders within one session.

        Repeating the call with the same session and owner returns the same fencing token. So if a
        connection breaks or a node fails, the call is repeated with the remaining wait.
        ``cancellation`` lets another thread end the wait. After a cancellation or an error of
        unknown outcome, the owner may hold the lock without knowing it: :meth:`leave_lock_queue`
        releases it."""
        body = {
            "session": session,
            "owner": owner,
            "mode": "shared" if shared else "exclusive",
            "wait": format_duration(wait),
        }
        call = Call(
            "POST",
            _lock_path(name) + "/acquire",
            body=json_body(body),
            headers=_JSON,
            wait=wait,
            cancellation=cancellation,
        )
        return models.parse(self.send(call), models.parse_acquired)

    def release_lock(
        self,
        name: str,
        fencing_token: int,
        *,
        session: Optional[str] = None,
        owner: Optional[str] = None,
    ) -> None:
        """Releases the lock that is held under this fencing token. Fails with
        :class:`StaleFencingToken` if nobody holds it under that token; nothing has changed then.
        ``session`` and ``owner`` are required only if several holders of a shared lock have the
        same token. Retrying the call never releases the lock of a later holder."""
        self._send_once(
            _lock_path(name) + "/release",
            _fields(fencing_token=fencing_token, session=session, owner=owner),
        )

    def leave_lock_queue(self, name: str, session: str, owner: str = "") -> None:
        """Removes an owner from the queue of a lock, and releases the lock if the owner holds it.
        Fails with :class:`StaleFencingToken` if the owner neither waits for the lock nor holds
        it."""
        self._send_once(_lock_path(name) + "/release", {"session": session, "owner": owner})

    def check_lock(
        self,
        name: str,
        fencing_token: int,
        *,
        session: Optional[str] = None,
        owner: Optional[str] = None,
    ) -> bool:
        """Returns whether the lock is held under this fencing token."""
        query = _query_of(fencing_token=fencing_token, session=session, owner=owner)
        answer = self.send(Call("GET", _lock_path(name) + "/check", query=query))
        return answer.json().get("holds") is True

    def break_lock(self, name: str, *, fencing_token: Optional[int] = None) -> None:
        """Takes a lock from its holders, or only from those with this fencing token. The next
        waiter gets it. Fails with ``unknown-lock`` (:class:`NotFound`) if the lock has no holder.
        Without ``fencing_token`` the call is not retried after an unknown outcome, since it would
        take the lock from the next holder too."""
        query = _query_of(fencing_token=fencing_token)
        self.send(
            Call("DELETE", _lock_path(name), query=query, repeatable=fencing_token is not None)
        )

    def get_lock(
        self, name: str, *, index: Optional[int] = None, wait: Optional[float] = None
    ) -> LockView:
        """Reads a lock with its holders. With ``index``, first waits up to ``wait`` seconds for a
        change after that revision. Fails with ``unknown-lock`` (:class:`NotFound`) if the lock has
        neither holders nor waiters."""
        return models.parse(self._long_poll(_lock_path(name), index, wait), models.parse_lock)

    def list_locks(self) -> List[LockView]:
        """Lists all locks that have holders or waiters, at one revision."""
        return [models.parse_lock(lock) for lock in self._list_all("/v1/locks", "locks")]

    # Elections

    def lead(
        self,
        name: str,
        *,
        value: str = "",
        wait: Optional[float] = None,
        ttl: Optional[float] = None,
    ) -> HeldLock:
        """Waits until this process wins an election, and keeps the leadership until it is released.
        Works like :meth:`lock`. The election publishes ``value``, such as the leader's address."""
        return held_lock.lead(self, name, value=value, wait=wait, ttl=ttl)

    def campaign(
        self, name: str, session: str, *, value: str = "", wait: float = 0.0
    ) -> Campaigned:
        """Makes a session a candidate in an election and waits up to ``wait`` seconds until it
        leads. A candidate that does not lead by then stays in the queue until it resigns or its
        session ends. The election publishes the ``value`` of its leader. Repeating the call is
        harmless; with another ``value`` it changes the published value, even that of a leader."""
        body = {"session": session, "value": value, "wait": format_duration(wait)}
        target = _election_path(name) + "/campaign"
        call = Call("POST", target, body=json_body(body), headers=_JSON, wait=wait)
        return models.parse(self.send(call), models.parse_campaigned)

    def resign(
        self, name: str, *, fencing_token: Optional[int] = None, session: Optional[str] = None
    ) -> None:
        """Leaves an election. Pass the leader's ``fencing_token``, or the ``session`` of any
        candidate or of the leader. Fails with :class:`StaleFencingToken` if there is no such leader
        or candidate."""
        self._send_once(
            _election_path(name) + "/resign", _fields(fencing_token=fencing_token, session=session)
        )

    def check_election(self, name: str, fencing_token: int) -> bool:
        """Returns whether the election's current leader has this fencing token."""
        answer = self.send(
            Call(
                "GET", _election_path(name) + "/check", query=_query_of(fencing_token=fencing_token)
            )
        )
        return answer.json().get("holds") is True

    def step_down(self, name: str, *, fencing_token: Optional[int] = None) -> None:
        """Forces the leader of an election to step down. Meant for operators. The next candidate
        leads. Without ``fencing_token`` the call is not retried after an unknown outcome, since the
        next leader would have to step down too."""
        query = _query_of(fencing_token=fencing_token)
        self.send(
            Call("DELETE", _election_path(name), query=query, repeatable=fencing_token is not None)
        )

    def get_election(
        self, name: str, *, index: Optional[int] = None, wait: Optional[float] = None
    ) -> ElectionView:
        """Reads an election with its leader and candidates. With ``index``, first waits up to
        ``wait`` seconds for a change after that revision. Fails with ``unknown-election``
        (:class:`NotFound`) if the election has neither a leader nor candidates."""
        return models.parse(
            self._long_poll(_election_path(name), index, wait), models.parse_election
        )

    def list_elections(self) -> List[ElectionView]:
        """Lists all elections that have a leader or candidates, at one revision."""
        return [models.parse_election(one) for one in self._list_all("/v1/elections", "elections")]

    # Watches

    def watch(
        self,
        *,
        apps: Iterable[str] = (),
        kinds: Iterable[str] = (),
        filter: Optional[str] = None,
        from_revision: Optional[int] = None,
        restart: bool = True,
        subscriber: Optional[str] = None,
    ) -> Watch:
        """Watches changes, see :class:`Watch`. Sends nothing before the first event is requested.

        - ``apps``, ``kinds``: only events of these; all if empty
        - ``filter``: only instances that match this label selector
        - ``from_revision``: changes after this revision; without it, the initial state comes first
        - ``restart``: starts over with the initial state if the next changes have been compacted or
          are too large to buffer; otherwise the watch ends with :class:`Compacted` or
          :class:`TooLarge`
        - ``subscriber``: a name that no other watch has. Drains then wait until each ``ack-request``
          is answered, as :class:`InstanceCache` does
        """
        query: List[Tuple[str, Union[str, bytes, int]]] = [
            ("app", app) for app in _strings("apps", apps)
        ]
        query += _query_of(kind=",".join(_strings("kinds", kinds)) or None, filter=filter)
        query += _query_of(subscriber=subscriber, subscriber_app=self._app)
        return Watch(self._transport, query, from_revision, restart)

    # Other calls

    def send(self, call: Call) -> Answer:
        """Sends a call for which this class has no method, with the same failover."""
        return self._transport.send(call)

    def _send_once(self, target: str, body: Mapping[str, Any]) -> None:
        headers = {**_JSON, "Idempotency-Key": uuid.uuid4().hex}
        self.send(Call("POST", target, body=json_body(dict(body)), headers=headers))

    def _list_all(self, target: str, name: str, **query: Optional[str]) -> List[Dict[str, Any]]:
        for _ in range(3):
            try:
                return list(self._pages(target, name, query))
            except Compacted:
                # The cursor has become invalid, for example because the client failed over to
                # another node. Start the list over.
                continue
        return list(self._pages(target, name, query))

    def _pages(
        self, target: str, name: str, asked: Mapping[str, Optional[str]]
    ) -> Iterator[Dict[str, Any]]:
        cursor: Optional[str] = None
        while True:
            query = _query_of(limit=_PAGE, cursor=cursor, **asked)
            page = self.send(Call("GET", target, query=query)).json()
            yield from page.get(name, ())
            cursor = page.get("next_cursor")
            if not cursor:
                return

    def _long_poll(
        self, target: str, index: Optional[int], wait: Optional[float], **more: Optional[int]
    ) -> Answer:
        if index is None:
            return self.send(Call("GET", target, query=_query_of(**more)))
        seconds = 30.0 if wait is None else wait
        query = _query_of(index=index, wait=format_duration(seconds), **more)
        return self.send(Call("GET", target, query=query, wait=seconds))


def _query_of(
    **parameters: Union[None, str, bytes, int],
) -> List[Tuple[str, Union[str, bytes, int]]]:
    return [(name, value) for name, value in parameters.items() if value is not None]


def _fields(**fields: Union[None, str, int]) -> Dict[str, Union[str, int]]:
    return {name: value for name, value in fields.items() if value is not None}


def _strings(name: str, texts: Iterable[str]) -> List[str]:
    if isinstance(texts, (str, bytes)):
        raise InvalidRequest(f"{name} must be a list of strings, not the string {texts!r}")
    return list(texts)


def _instance_path(app: str, instance: str) -> str:
    return path("v1", "apps", app, "instances", instance)


def _ring_path(app: str) -> str:
    return path("v1", "apps", app, "ring")


def _set_path(name: str) -> str:
    return path("v1", "shard-sets", name)


def _worker_path(name: str, worker: str) -> str:
    return path("v1", "shard-sets", name, "workers", worker)


def _lock_path(name: str) -> str:
    return path("v1", "locks", name)


def _election_path(name: str) -> str:
    return path("v1", "elections", name)
