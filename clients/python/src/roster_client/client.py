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
from .leader_watch import LeaderWatch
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
from .transport import ApiResponse, Call, Cancellation, Transport, json_body, path
from .watch import Watch

_JSON = {"Content-Type": "application/json"}

# The maximum page size of list requests.
_PAGE = 10_000


class Client:
    """A client of one cluster. Threads may share it. A forked child may use it, and gets
    connections of its own.

    - ``endpoints``: the API addresses of the nodes, as a list or separated by commas:
      ``"host1:7401,host2:7402"``, or ``"https://host1:7401,https://host2:7402"`` for TLS. If a node
      does not respond or cannot serve, the next one is tried. With a single address, which may be
      that of a load balancer, that address is retried. If no configured address responds, calls
      go to other nodes, whose addresses the client has learned from the cluster. With a token or
      ``ca_file``, an address without a scheme uses TLS; only ``http://`` sends a token in the
      clear.
    - ``shuffle_endpoints``: whether the client puts the endpoints in a random order, so that clients
      spread over the nodes. It uses the first one that works, and returns to an earlier one when
      that is ready again. Pass ``False`` to prefer a nearby node.
    - ``timeout``: how long a call is retried across the nodes
    - ``node_timeout_min``: minimum time that one node gets to respond
    - ``ca_file``: PEM file with the CA certificates that the client trusts; default: the system's.
      It is read again when a node has a certificate of another CA, so a CA can be replaced while
      the client runs. A CA that is removed from the file stays trusted until the client is
      recreated.
    - ``token_file``: file with the client's token. It is read again when a node rejects the token,
      so a token can be replaced while the client runs.
    - ``token``: the token itself, instead of a file
    - ``app``: the name of the app that this process belongs to. When this process watches another
      app, it is listed under this name among that app's subscribers.
    - ``zone``: the zone of this process, which an :class:`InstanceCache` prefers if an app's policy
      says so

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
        shuffle_endpoints: bool = True,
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
            endpoints, timeout, node_timeout_min, ca_file, Token(token, token_file), shuffle_endpoints
        )

    def close(self) -> None:
        """Closes the idle connections. Before you call this, stop all watches and registrations
        that use this client."""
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
        """Registers an instance, or updates it if it is live.

        With ``takeover``, a live instance with the same id is replaced immediately. With
        ``if_absent``, the call fails with ``instance-exists`` (:class:`PreconditionFailed`) if
        there is such an instance. With either option, the call is not retried after an unknown
        outcome. With ``create_app=False``, the call fails with ``unknown-app`` (:class:`NotFound`)
        instead of creating a missing app."""
        flags = [("takeover", takeover, False), ("create_app", create_app, True)]
        query = [(name, str(value).lower()) for name, value, usual in flags if value is not usual]
        headers = {**_JSON, "If-None-Match": "*"} if if_absent else _JSON
        call = Call(
            "PUT",
            _instance_path(app, instance),
            query=query,
            body=json_body(registration.body()),
            headers=headers,
            idempotent=not (takeover or if_absent),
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
        """Renews an instance's session. ``incarnation`` is the number that :meth:`register`
        returned. ``timeout`` limits the whole call; each node gets at least ``node_timeout_min``.

        Fails with ``unknown-instance`` (:class:`NotFound`) if the instance must be registered
        again. Fails with ``stale-incarnation`` (:class:`Conflict`) if a newer registration has
        replaced this one."""
        call = Call(
            "PUT",
            _instance_path(app, instance) + "/heartbeat",
            query=_query_of(incarnation=incarnation),
            timeout=timeout,
            node_timeout_min=node_timeout_min,
        )
        return models.parse(self.send(call), models.parse_renewed)

    def set_health(self, app: str, instance: str, status: str, detail: str = "") -> None:
        """Sets an instance's health: ``healthy``, ``starting``, ``unhealthy``, ``draining`` or
        ``maintenance``, with a ``detail`` of at most 256 bytes. The cluster writes nothing if the
        health is unchanged. This does not count as a heartbeat. Fails with ``unknown-instance``
        (:class:`NotFound`) if the instance does not exist."""
        body = json_body({"status": status, "detail": detail})
        self.send(Call("PUT", _instance_path(app, instance) + "/health", body=body, headers=_JSON))

    def drain(
        self, app: str, instance: str, wait: float = 10.0, *, incarnation: Optional[int] = None
    ) -> Drain:
        """Sets an instance's health to ``draining``, and waits up to ``wait`` seconds until every
        subscriber (a client that watches the app) has seen the change, and until the instance has
        handed over its shards, if it is a worker. Stop the instance afterwards, regardless of the
        result.

        If no node responds, the call is retried for ``wait`` seconds. The last retry can exceed
        that time by up to the client's timeout."""
        until = time.monotonic() + wait
        query = _query_of(incarnation=incarnation)
        target = _instance_path(app, instance) + "/health"
        call = Call("PUT", target, query=query, body=json_body(models.DRAINING), headers=_JSON)
        # The first request does not wait, because a node that hangs would look just like one that
        # is waiting.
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

    def watch_instances(self, app: str) -> InstanceCache:
        """Returns a cache that watches the instances of an app, see :class:`InstanceCache`."""
        return InstanceCache(self, app)

    def deregister(self, app: str, instance: str, *, incarnation: Optional[int] = None) -> None:
        """Deregisters an instance. If a shard set has a shard that represents this instance, the
        shard is deleted too.

        If ``incarnation`` (the number that :meth:`register` returned) is given, only that
        registration is removed, and a newer registration of the same id is not affected."""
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
        """Returns all instances of an app at one revision, as the API's JSON objects. ``states``
        selects instances by state; pass ``("up", "suspect")`` to get those that should receive
        traffic. ``filter`` is a label selector such as ``zone=a``. If ``heartbeats`` is true, each
        instance includes ``last_heartbeat``, the time at which the leader received its last
        heartbeat."""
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
        """Opens a session, which can own instances, locks and election campaigns. The session
        expires unless it receives heartbeats. The request includes an idempotency key, so a retry
        cannot open a second session."""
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
        """Returns the API's JSON object for a session, including the session's instances, locks and
        candidacies. ``timeout`` applies to the whole call, including retries. ``node_timeout_min``
        is the minimum time that each node is given to respond."""
        target = path("v1", "sessions", session)
        return self.send(
            Call("GET", target, timeout=timeout, node_timeout_min=node_timeout_min)
        ).json()

    def close_session(self, session: str) -> None:
        """Closes a session. Its instances, locks and candidacies have ended when this returns."""
        self.send(Call("DELETE", path("v1", "sessions", session)))

    # Rings

    def put_ring(self, app: str, *, seed: int = 0, replicas: int = 1) -> None:
        """Creates a hash ring that maps keys to the app's live instances. If the ring already
        exists, updates the ring's settings."""
        body = json_body({"seed": seed, "replicas": checked_replicas(replicas)})
        self.send(Call("PUT", _ring_path(app), body=body, headers=_JSON))

    def delete_ring(self, app: str) -> None:
        """Deletes the ring of an app."""
        self.send(Call("DELETE", _ring_path(app)))

    def ring(
        self, app: str, *, index: Optional[int] = None, wait: Optional[float] = None
    ) -> RingView:
        """Reads the ring of an app. With ``index``, the call is a long poll: it returns once the
        ring has changed after that revision, or returns the unchanged ring after ``wait`` seconds.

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
        cost: Optional[str] = None,
        weights: Optional[Mapping[str, float]] = None,
        max_per_worker: Optional[int] = None,
        zone_affinity: Optional[bool] = None,
        handover: Optional[str] = None,
        prepare_timeout: Optional[float] = None,
        release_timeout: Optional[float] = None,
        rebalance_delay: Optional[float] = None,
        route_keys: Optional[bool] = None,
    ) -> None:
        """Creates or changes a shard set.

        - ``workers``: the app whose instances are the set's workers
        - ``apps``: the apps whose instances are the set's shards; ``["*"]`` means all apps except
          the worker app
        - ``metadata``: limits the shards to instances that have all of these metadata entries; a
          value of ``None`` matches any value
        - ``shards``: defines static shards instead, either as a count or as a list of names
        - ``cost``: what a shard costs: ``equal`` (default), ``weight`` or ``reported``
        - ``weights``: the costs of static shards, with ``cost="weight"``; the others cost 1
        - ``max_per_worker``: the most shards that a worker gets; the rest stays unassigned
        - ``zone_affinity``: prefers workers in the zone of the shard's instance
        - ``handover``: how a shard passes to the next worker: ``stop-first`` (default), ``prepare``
          or ``overlap``
        - ``prepare_timeout``: how long a worker may take to become ready for a shard
        - ``release_timeout``: when a revoked shard is taken from a worker that has not released it.
          Only the fencing token then protects its data
        - ``rebalance_delay``: how long the shards of a worker that has left wait for its return
        - ``route_keys``: divides all keys among the shards, for a :class:`Router`. ``shards`` must
          be a count. It, ``workers`` and this setting cannot be changed afterwards
        """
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
        if weights is not None:
            body["weights"] = dict(weights)
        body |= _fields(
            cost=cost,
            max_per_worker=max_per_worker,
            zone_affinity=zone_affinity,
            handover=handover,
            prepare_timeout=_duration(prepare_timeout),
            release_timeout=_duration(release_timeout),
            rebalance_delay=_duration(rebalance_delay),
            route_keys=route_keys,
        )
        self.send(Call("PUT", _set_path(name), body=json_body(body), headers=_JSON))

    def shard_set(self, name: str) -> Dict[str, Any]:
        """Returns a shard set as the API's JSON object, including the shard count and the worker
        count."""
        return self.send(Call("GET", _set_path(name))).json()

    def delete_shard_set(self, name: str) -> None:
        """Deletes a shard set. This does not deregister the set's workers, or any instances that
        its shards represent."""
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
        """Reads the shards that are assigned to a worker.

        To long-poll, pass the ``revision`` of an earlier result as ``index``. The call then returns
        when the assignments have changed, or after ``wait`` seconds.

        ``incarnation`` identifies the worker's registration. The call fails with
        ``stale-incarnation`` (:class:`Conflict`) if another process has since taken over the
        worker's id."""
        response = self._long_poll(_worker_path(name, worker), index, wait, incarnation=incarnation)
        return models.parse(
            response, lambda body: models.parse_worker_view(body, response.revision)
        )

    def release_shards(
        self,
        name: str,
        worker: str,
        shards: Iterable[Tuple[str, int]],
        *,
        errors: Optional[Mapping[str, str]] = None,
    ) -> Tuple[Released, ...]:
        """Releases shards on which work has stopped. Each shard is given with its fencing token. If
        the worker does not hold a shard under that token, the shard's result has the code
        ``stale-fencing-token``. A call with more than 10,000 shards fails with :class:`TooLarge`.

        ``errors`` says, by shard, why the worker cannot run it. Such a shard goes to another worker,
        and this worker gets no shards for a while.

        The call is idempotent: a shard that is assigned again gets a new fencing token, so a retry
        does not affect it."""
        errors = errors or {}
        listed = [
            _fields(shard=shard, fencing_token=fencing_token, error=errors.get(shard))
            for shard, fencing_token in shards
        ]
        response = self._post(_worker_path(name, worker) + "/release", {"shards": listed})
        return models.parse(response, models.parse_released)

    def report_ready(
        self,
        name: str,
        worker: str,
        shards: Iterable[Tuple[str, int]],
        *,
        delay: Optional[float] = None,
    ) -> Tuple[Released, ...]:
        """Reports that a worker is ready for up to 10,000 incoming shards, each given with its
        fencing token. Their holders are then told to stop, after ``delay`` seconds if that is given.
        The results are like those of :meth:`release_shards`."""
        listed = [
            {"shard": shard, "fencing_token": fencing_token} for shard, fencing_token in shards
        ]
        body = {"shards": listed, **_fields(delay=_duration(delay))}
        response = self._post(_worker_path(name, worker) + "/ready", body)
        return models.parse(response, models.parse_released)

    def report_costs(self, name: str, worker: str, costs: Mapping[str, float]) -> None:
        """Reports the current costs of up to 10,000 shards, in a set with ``cost="reported"``. Fails
        with ``not-holder`` (:class:`Conflict`) and changes nothing unless the worker holds all of
        them."""
        self._post(_worker_path(name, worker) + "/costs", {"costs": dict(costs)})

    # Locks

    def lock(
        self,
        name: str,
        *,
        wait: Optional[float] = None,
        shared: bool = False,
        ttl: Optional[float] = None,
    ) -> HeldLock:
        """Acquires a lock, waiting if necessary, and returns a :class:`HeldLock`::

            with client.lock("migration") as lock:
                ...

        The lock has its own session, which a background thread keeps alive. If this process
        crashes, the next waiter gets the lock after ``ttl`` expires.

        By default, the call waits indefinitely. Every 10 minutes, a waiting caller loses its place
        and moves to the back of the queue.

        Raises :class:`LockHeld` if the lock does not become free within ``wait`` seconds. Raises
        :class:`Unavailable` if the cluster becomes unreachable during the wait."""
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

        Calling this again with the same session and owner returns the same fencing token. So if a
        connection breaks or a node fails, the call is retried with the remaining wait.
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
        """Releases the lock that is held under this fencing token. If nobody holds the lock under
        that token, the call changes nothing and fails with :class:`StaleFencingToken`. ``session``
        and ``owner`` are required only if several holders of a shared lock have the same token.
        Retrying the call never releases the lock of a later holder."""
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
        response = self.send(Call("GET", _lock_path(name) + "/check", query=query))
        return response.json().get("holds") is True

    def break_lock(self, name: str, *, fencing_token: Optional[int] = None) -> None:
        """Forcibly releases a lock, so that the next waiter gets it. If ``fencing_token`` is given,
        only holders with that token lose the lock. Fails with ``unknown-lock`` (:class:`NotFound`)
        if the lock has no holder. Without ``fencing_token``, the call is not retried after an
        unknown outcome, because a retry could take the lock from the next holder too."""
        query = _query_of(fencing_token=fencing_token)
        self.send(
            Call("DELETE", _lock_path(name), query=query, idempotent=fencing_token is not None)
        )

    def get_lock(
        self, name: str, *, index: Optional[int] = None, wait: Optional[float] = None
    ) -> LockView:
        """Reads a lock with its holders. With ``index``, first waits up to ``wait`` seconds for a
        change after that revision. Fails with ``unknown-lock`` (:class:`NotFound`) if the lock has
        neither holders nor waiters."""
        return models.parse(self._long_poll(_lock_path(name), index, wait), models.parse_lock)

    def list_locks(self) -> List[LockView]:
        """Lists all locks that have holders or waiters. The list is a consistent snapshot."""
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
        """Waits until this process wins an election. The process remains the leader until the
        returned :class:`HeldLock` is released. Works like :meth:`lock`. The election publishes
        ``value``, such as the leader's address."""
        return held_lock.lead(self, name, value=value, wait=wait, ttl=ttl)

    def campaign(
        self, name: str, session: str, *, value: str = "", wait: float = 0.0
    ) -> Campaigned:
        """Makes a session a candidate in an election, and waits up to ``wait`` seconds for it to
        become the leader. If the wait times out, the candidate stays in the queue until it resigns
        or its session ends. The election publishes the ``value`` of its leader. Calling this again
        is harmless. Calling it with a different ``value`` updates the value, even if the candidate
        is already the leader."""
        body = {"session": session, "value": value, "wait": format_duration(wait)}
        target = _election_path(name) + "/campaign"
        call = Call("POST", target, body=json_body(body), headers=_JSON, wait=wait)
        return models.parse(self.send(call), models.parse_campaigned)

    def resign(
        self, name: str, *, fencing_token: Optional[int] = None, session: Optional[str] = None
    ) -> None:
        """Leaves an election. To identify the leader, pass its ``fencing_token`` or its
        ``session``. To identify a waiting candidate, pass its ``session``. Fails with
        :class:`StaleFencingToken` if there is no such leader or candidate."""
        self._send_once(
            _election_path(name) + "/resign", _fields(fencing_token=fencing_token, session=session)
        )

    def check_election(self, name: str, fencing_token: int) -> bool:
        """Returns whether the election's current leader has this fencing token."""
        response = self.send(
            Call(
                "GET", _election_path(name) + "/check", query=_query_of(fencing_token=fencing_token)
            )
        )
        return response.json().get("holds") is True

    def step_down(self, name: str, *, fencing_token: Optional[int] = None) -> None:
        """Forces the leader of an election to step down, so that the next candidate becomes the
        leader. Meant for operators. Without ``fencing_token``, the call is not retried after an
        unknown outcome, because a retry could remove the next leader too."""
        query = _query_of(fencing_token=fencing_token)
        self.send(
            Call("DELETE", _election_path(name), query=query, idempotent=fencing_token is not None)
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

    def watch_leader(self, name: str) -> LeaderWatch:
        """Follows the value that the leader of an election publishes, see :class:`LeaderWatch`."""
        return LeaderWatch(self, name)

    def list_elections(self) -> List[ElectionView]:
        """Lists all elections that have a leader or candidates. The list is a consistent
        snapshot."""
        return [models.parse_election(one) for one in self._list_all("/v1/elections", "elections")]

    # Watches

    def watch(
        self,
        *,
        apps: Iterable[str] = (),
        kinds: Iterable[str] = (),
        id: Optional[str] = None,
        election: Optional[str] = None,
        filter: Optional[str] = None,
        from_revision: Optional[int] = None,
        restart: bool = True,
        subscriber: Optional[str] = None,
    ) -> Watch:
        """Watches changes, see :class:`Watch`. Sends nothing before the first event is requested.

        - ``apps``, ``kinds``: only events for these apps and kinds of objects; all if empty
        - ``id``: only events for the instance, document or worker with this id
        - ``election``: only events for this election
        - ``filter``: only instances that match this label selector
        - ``from_revision``: changes after this revision; without it, the initial state comes first
        - ``restart``: starts over with the initial state if the next changes have been compacted or
          are too large to buffer; otherwise the watch ends with :class:`Compacted` or
          :class:`TooLarge`
        - ``subscriber``: a unique id for this watch. Drains then wait until the caller acknowledges
          each ``ack-request``, as :class:`InstanceCache` does.
        """
        query: List[Tuple[str, Union[str, bytes, int]]] = [
            ("app", app) for app in _strings("apps", apps)
        ]
        query += _query_of(kind=",".join(_strings("kinds", kinds)) or None, filter=filter)
        query += _query_of(id=id, election=election)
        query += _query_of(subscriber=subscriber, subscriber_app=self._app)
        return Watch(self._transport, query, from_revision, restart)

    # Other calls

    def send(self, call: Call) -> ApiResponse:
        """Sends an arbitrary API call. Use it for calls that have no dedicated method. Like the
        other methods, it fails over between nodes."""
        return self._transport.send(call)

    def _post(self, target: str, body: Mapping[str, Any]) -> ApiResponse:
        return self.send(Call("POST", target, body=json_body(body), headers=_JSON))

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
        self, target: str, name: str, params: Mapping[str, Optional[str]]
    ) -> Iterator[Dict[str, Any]]:
        cursor: Optional[str] = None
        while True:
            query = _query_of(limit=_PAGE, cursor=cursor, **params)
            page = self.send(Call("GET", target, query=query)).json()
            yield from page.get(name, ())
            cursor = page.get("next_cursor")
            if not cursor:
                return

    def _long_poll(
        self, target: str, index: Optional[int], wait: Optional[float], **more: Optional[int]
    ) -> ApiResponse:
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


def _duration(seconds: Optional[float]) -> Optional[str]:
    return None if seconds is None else format_duration(seconds)


def _strings(name: str, values: Iterable[str]) -> List[str]:
    if isinstance(values, (str, bytes)):
        raise InvalidRequest(f"{name} must be a list of strings, not the string {values!r}")
    return list(values)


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
