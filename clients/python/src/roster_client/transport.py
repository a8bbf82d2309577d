"""Requests, and their failover from node to node.

After an unknown outcome, only idempotent requests are retried. An address may be that of a node, or
of a load balancer that connects each new connection to any node. The client also learns the
addresses of other nodes from the cluster, and asks these nodes while no configured address answers.
"""

from __future__ import annotations

import contextlib
import functools
import json
import math
import random
import re
import socket
import ssl
import threading
import time
import urllib.parse
from dataclasses import dataclass, field, replace
from typing import Any, Dict, Iterable, List, Mapping, Optional, Sequence, Tuple, Type, Union

import urllib3
from urllib3.connection import HTTPConnection
from urllib3.exceptions import (
    ConnectTimeoutError,
    HTTPError,
    LocationValueError,
    NewConnectionError,
)

from .credentials import Token, handshake_failure, is_untrusted, tls_context, trust_new_cas
from .durations import format_duration
from .errors import (
    InvalidRequest,
    LockHeld,
    Outcome,
    RosterError,
    Unavailable,
    UnexpectedAnswer,
    Untrusted,
    rejection,
)
from .forks import PerProcess, Process
from .heartbeat_schedule import RETRY_AFTER_SECONDS_MAX

# Maximum number of endpoints. A longer list is a mistake.
ENDPOINTS_MAX = 64

# Limit for establishing a connection. Nodes are expected to be on the same network.
_CONNECT_SECONDS = 1.5

# Default minimum time that one node gets to answer before the call moves on to the next node. This
# is longer than `_CONNECT_SECONDS`, so that a connection that cannot be opened is reported as such,
# and not as a call with an unknown outcome.
_NODE_TIMEOUT_SECONDS_MIN = 2.0

# Minimum time for an attempt that starts shortly before the call's timeout.
_LATE_ATTEMPT_SECONDS_MIN = 0.25

# If only one address is configured, the first attempt gets this fraction of the call's timeout.
# That leaves room for two retries, each with twice the time of the attempt before.
_FIRST_PART = 1 / (1 + 2 + 4)

# Maximum time without a response for a request that waits for a change or a lock. The request is
# then repeated, since its connection or node may have died silently.
_SILENCE_SECONDS_MAX = 10.0

# If a long poll, lock wait or watch lasts longer than this before it breaks, the node was working.
# The backoff and the time limit for retries then start over.
SERVED_SECONDS = 1.0

# Timeout of the `/livez` probe that decides whether an interrupted lock wait is resumed at the same
# node.
_LIVENESS_SECONDS = 1.0

# Idle connections are probed after this time, so that firewalls do not drop them.
_TCP_KEEP_ALIVE_SECONDS = 15

# Limits of the backoff between attempts.
_BACKOFF_SECONDS_MIN = 0.1
_BACKOFF_SECONDS_MAX = 5.0

# Long polls reuse an idle connection only if it got a response within this time. No firewall drops a
# connection that soon, so it is almost certainly alive.
_RECENT_SECONDS = 1.0

# Idle connections kept per node. Concurrent calls may open more, which are closed after use.
_CONNECTIONS_KEPT = 16

# Minimum time between two refreshes of the cluster's member list. Up to 20% of jitter is added, so
# that clients that started together do not refresh together.
_MEMBERS_SECONDS = 300.0

# Timeout of each request during a refresh of the cluster's member list.
_MEMBERS_TIMEOUT_SECONDS = 5.0

# Maximum size of a response, which is larger than any page that nodes return.
_ANSWER_BYTES_MAX = 256 * 1024 * 1024

# Responses are read in parts of this size.
_PART_BYTES = 64 * 1024

# A host name, an IPv4 address, or an IPv6 address with an optional zone.
_HOST = re.compile(r"[\w.-]+|[0-9a-f.]*:[0-9a-f:.]+(%[\w.-]+)?")

Query = Sequence[Tuple[str, Union[str, bytes, int]]]


def node_count(addresses: int) -> int:
    """Returns how many nodes to assume behind the given number of addresses. A single address may
    be a load balancer, so it counts as three nodes."""
    return addresses if addresses > 1 else 3


def path(*segments: str) -> str:
    """Returns a path of percent-encoded segments: ``path("v1", "a/b")`` is ``/v1/a%2Fb``.

    Raises :class:`InvalidRequest` if a segment is empty, ``.`` or ``..``, which URLs do not
    allow."""
    for segment in segments:
        if not isinstance(segment, str) or segment in ("", ".", ".."):
            raise InvalidRequest(f"{segment!r} is not allowed as a segment of a path")
    try:
        return "".join("/" + urllib.parse.quote(segment, safe="") for segment in segments)
    except UnicodeEncodeError as error:
        raise InvalidRequest(f"an id has no UTF-8 encoding: {error}") from error


class Cancellation:
    """Lets another thread end a call that waits for its response. The call's connection is closed,
    and the call fails with :class:`Unavailable` and an unknown outcome. Use each object for one
    call only. If :meth:`cancel` comes before the call starts, nothing is sent."""

    def __init__(self) -> None:
        # No lock is needed: `cancel` and `connected` each set their field before they read the
        # other one, so at least one of them sees both.
        self._cancelled = False
        self._connection: Optional[Tuple[Process, socket.socket]] = None

    @property
    def is_cancelled(self) -> bool:
        return self._cancelled

    def cancel(self) -> None:
        """Ends the call if it has not ended yet."""
        self._cancelled = True
        if self._connection is not None:
            process, connection = self._connection
            # A shutdown in a forked child would end the parent's call.
            if process.is_current:
                _shut_down(connection)

    def connected(self, connection: socket.socket) -> None:
        """Records the connection of the call."""
        self._connection = (Process(), connection)
        if self._cancelled:
            _shut_down(connection)


def _shut_down(connection: socket.socket) -> None:
    try:
        # A shutdown wakes the thread that waits for the response, and a close does not. Shutting
        # down a duplicate of the file descriptor bypasses the TLS wrapper, so that thread sees a
        # broken connection instead of a protocol error.
        with socket.fromfd(connection.fileno(), connection.family, connection.type) as handle:
            handle.shutdown(socket.SHUT_RDWR)
    except OSError:
        # The connection was closed already.
        pass


@dataclass(frozen=True)
class Call:
    """A request. Its ``repr`` omits the parts that may contain the secret id of a session."""

    method: str
    path: str = field(repr=False)
    query: Query = field(default=(), repr=False)
    body: Optional[bytes] = field(default=None, repr=False)
    headers: Mapping[str, str] = field(default_factory=dict)
    repeatable: bool = True
    """True if the request is idempotent, so that it may be retried after an unknown outcome."""
    timeout: Optional[float] = None
    """Timeout in seconds for all attempts together; ``None`` for the client's default."""
    node_timeout_min: Optional[float] = None
    """Minimum time in seconds that each node gets to answer; ``None`` for the client's default."""
    wait: float = 0.0
    """Time in seconds for which a node may delay its response, as in a long poll. Must equal the
    ``wait`` in the query or JSON body. Such a call must be idempotent, because it is resent after
    an interruption."""
    cancellation: Optional[Cancellation] = None
    """Lets another thread end the call. Such a call uses connections of its own."""

    @property
    def target(self) -> str:
        """The path with the query string."""
        try:
            query = urllib.parse.urlencode(list(self.query), quote_via=urllib.parse.quote)
        except UnicodeEncodeError as error:
            raise InvalidRequest(f"a parameter has no UTF-8 encoding: {error}") from error
        return f"{self.path}?{query}" if query else self.path

    def with_wait(self, seconds: float) -> Call:
        """Returns the same call with another ``wait``."""
        text = format_duration(seconds)
        query = [(name, text if name == "wait" else value) for name, value in self.query]
        fields = json.loads(self.body or b"{}")
        body = json_body({**fields, "wait": text}) if "wait" in fields else self.body
        return replace(self, query=query, body=body, wait=seconds)


def json_body(value: object) -> bytes:
    """Encodes a value as JSON.

    Raises :class:`InvalidRequest` if that is impossible."""
    try:
        return json.dumps(value, ensure_ascii=False, allow_nan=False).encode("utf-8")
    except (TypeError, ValueError, RecursionError) as error:
        raise InvalidRequest(f"cannot serialize the body as JSON: {error}") from error


@dataclass(frozen=True)
class Answer:
    """A successful response. ``revision`` is that of the ``Roster-Revision`` header, if any."""

    status: int
    revision: Optional[int]
    body: bytes = field(repr=False)
    endpoint: str

    def json(self) -> Dict[str, Any]:
        """Parses the body, which must be a JSON object.

        Raises :class:`UnexpectedAnswer` otherwise. A write may have taken effect even then."""
        try:
            value = json.loads(self.body)
        except (ValueError, RecursionError) as error:
            raise self.invalid_response(f"invalid JSON: {error}") from error
        if not isinstance(value, dict):
            raise self.invalid_response(f"expected an object, got a {type(value).__name__}")
        return value

    def invalid_response(self, why: str) -> UnexpectedAnswer:
        detail = f"{self.endpoint} does not answer like a Roster node: {why}"
        return UnexpectedAnswer(detail, status=self.status, outcome=Outcome.UNKNOWN)


class Node:
    """The address of a node or load balancer, with its connection pools. Each process has its own
    pools: two that shared a connection would read each other's answers."""

    def __init__(
        self, text: str, tls: Optional[ssl.SSLContext], ca_file: Optional[str], token: Token
    ) -> None:
        host, port = _address(text)
        self.name = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
        self._tls = tls
        self._ca_file = ca_file
        self._token = token
        self._new_pool = functools.partial(_pool, host, port, tls)
        self.drop_idle_connections()
        try:
            self._pool.get()
        except LocationValueError as error:
            raise InvalidRequest(f"endpoint {text!r} is not HOST:PORT ({error})") from error

    def open(self, call: Call, timeout: float) -> urllib3.BaseHTTPResponse:
        """Sends a call and returns a successful response once its headers have arrived. ``timeout``
        is the number of seconds that the node may stay silent, including while the body is read. If
        the node rejects the token and the token file now has a different one, the call is repeated
        once."""
        token = self._token.headers
        response = self._request(call, timeout, token)
        if response.status == 401 and self._token.read_again() != token:
            response.drain_conn()
            response.release_conn()
            response = self._request(call, timeout, self._token.headers)
        if 200 <= response.status < 300:
            return response
        raise self._rejection(call, response)

    def _request(
        self, call: Call, timeout: float, token: Mapping[str, str]
    ) -> urllib3.BaseHTTPResponse:
        """Sends a call and returns any response. If the node's certificate is not trusted and the
        CA file now has new CAs, retries the call. That is safe, because the failed handshake sent
        no request."""
        limits = urllib3.Timeout(connect=min(_CONNECT_SECONDS, timeout), read=timeout)
        if call.cancellation is not None and call.cancellation.is_cancelled:
            raise Unavailable("the call was cancelled before it was sent")
        tls, ca_file = self._tls, self._ca_file
        trusted = tls.cert_store_stats() if tls else {}
        try:
            return self._pool_of(call).urlopen(
                call.method,
                call.target,
                body=call.body,
                headers={**token, **call.headers},
                retries=False,
                redirect=False,
                timeout=limits,
                preload_content=False,
                enforce_content_length=True,
            )
        except (HTTPError, OSError) as error:
            failure = self.no_response(call, error)
            if not (tls and ca_file and isinstance(failure, Untrusted)):
                raise failure from error
            if not trust_new_cas(tls, ca_file, trusted):
                raise failure from error
        return self._request(call, timeout, token)

    def send(self, call: Call, timeout: float) -> Answer:
        """Sends a call and returns a successful response with its body. See :meth:`open`."""
        response = self.open(call, timeout)
        body = self._read(call, response)
        revision = response.headers.get("roster-revision", "")
        number = int(revision) if revision.isascii() and revision.isdigit() else None
        return Answer(response.status, number, body, self.name)

    def no_response(self, call: Call, error: Exception) -> Unavailable:
        not_sent = isinstance(error, (NewConnectionError, ConnectTimeoutError))
        nothing = not_sent or call.method == "GET"
        outcome = Outcome.NONE if nothing else Outcome.UNKNOWN
        if call.cancellation is not None and call.cancellation.is_cancelled:
            return Unavailable(f"{self.name}: the call was cancelled", outcome=outcome)
        why = str(error)
        if isinstance(error, NewConnectionError):
            # The text begins with a description of the connection object.
            why = why.partition(": ")[2]
        kind = Untrusted if is_untrusted(error.__cause__) else Unavailable
        return kind(f"{self.name}: no response: {why}", outcome=outcome, retryable=True)

    def close(self) -> None:
        self._pool.get().close()
        self._wait_pool.get().close()

    def drop_idle_connections(self) -> None:
        """Makes the next calls open new connections. Calls in flight keep theirs."""
        self._pool = PerProcess(self._new_pool)
        self._wait_pool = PerProcess(functools.partial(self._new_pool, _RecentConnection))

    def _pool_of(self, call: Call) -> urllib3.HTTPConnectionPool:
        """Returns the connection pool for a call. An idle connection may have died silently, which
        a call only notices by timing out. So only idempotent calls that do not wait may reuse any
        idle connection. Long polls, which would notice late, only reuse a connection that has just
        got a response. Calls that cannot be retried open a new connection."""
        if call.cancellation is not None:
            # The connections of other calls must not be closed by the cancellation.
            return self._new_pool(_cancellable(call.cancellation))
        if not call.repeatable:
            return self._new_pool()
        return (self._wait_pool if call.wait > 0 else self._pool).get()

    def _rejection(self, call: Call, response: urllib3.BaseHTTPResponse) -> RosterError:
        if response.status < 400:
            response.close()
            detail = f"{self.name} does not answer like a Roster node: status {response.status}"
            outcome = Outcome.NONE if call.method == "GET" else Outcome.UNKNOWN
            return UnexpectedAnswer(detail, status=response.status, outcome=outcome, retryable=True)
        seconds = response.headers.get("retry-after", "")
        retry_after = float(seconds) if seconds.isascii() and seconds.isdigit() else None
        error = rejection(self.name, response.status, self._read(call, response), retry_after)
        if call.method == "GET":
            error.outcome = Outcome.NONE
        return error

    def _read(self, call: Call, response: urllib3.BaseHTTPResponse) -> bytes:
        body = bytearray()
        try:
            for part in response.stream(_PART_BYTES):
                body += part
                if len(body) > _ANSWER_BYTES_MAX:
                    break
        except (HTTPError, OSError) as error:
            response.close()
            raise self.no_response(call, error) from error
        if len(body) > _ANSWER_BYTES_MAX:
            response.close()
            detail = f"{self.name}: the response exceeds the limit of {_ANSWER_BYTES_MAX} bytes"
            raise UnexpectedAnswer(detail, outcome=Outcome.UNKNOWN)
        response.release_conn()
        return bytes(body)


class _Connection(HTTPConnection):
    """A connection, with or without TLS. A failed handshake is reported like a refused connection,
    since no request was sent."""

    tls: Optional[ssl.SSLContext] = None

    def connect(self) -> None:
        try:
            super().connect()
            if self.tls is not None:
                # urllib3's own handshake differs between its versions: 1.26 cannot have the context
                # check an IP address.
                self.sock = self.tls.wrap_socket(self.sock, server_hostname=self.host)
        except OSError as error:
            raise NewConnectionError(self, handshake_failure(error)) from error


class _RecentConnection(_Connection):
    """A connection that is reused only within ``_RECENT_SECONDS`` of its last response."""

    _answered_at = -math.inf

    def getresponse(self) -> urllib3.HTTPResponse:  # type: ignore[override]
        response = super().getresponse()
        self._answered_at = time.monotonic()
        return response

    def request(self, *arguments: Any, **named: Any) -> None:
        if time.monotonic() >= self._answered_at + _RECENT_SECONDS:
            # The request opens a closed connection anew.
            self.close()
        super().request(*arguments, **named)


def _cancellable(cancellation: Cancellation) -> Type[_Connection]:
    """Returns a connection class whose sockets ``cancellation`` can shut down."""

    class Cancellable(_Connection):
        def connect(self) -> None:
            super().connect()
            cancellation.connected(self.sock)

    return Cancellable


def _socket_options() -> List[Tuple[int, int, int]]:
    options = [*HTTPConnection.default_socket_options, (socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)]
    for name in ("TCP_KEEPIDLE", "TCP_KEEPINTVL"):
        # Some platforms lack these per-socket options and use a system-wide setting.
        if hasattr(socket, name):
            options.append((socket.IPPROTO_TCP, getattr(socket, name), _TCP_KEEP_ALIVE_SECONDS))
    return options


def _pool(
    host: str,
    port: int,
    tls: Optional[ssl.SSLContext],
    connections: Type[_Connection] = _Connection,
) -> urllib3.HTTPConnectionPool:
    pool = urllib3.HTTPConnectionPool(
        host,
        port,
        maxsize=_CONNECTIONS_KEPT,
        block=False,
        retries=False,
        socket_options=_socket_options(),
    )
    pool.ConnectionCls = type(connections.__name__, (connections,), {"tls": tls})
    return pool


def _address(text: str) -> Tuple[str, int]:
    def wrong(why: str) -> InvalidRequest:
        return InvalidRequest(
            f"endpoint {text!r} {why}, such as 127.0.0.1:7400 or https://127.0.0.1:7400"
        )

    if "@" in text or "?" in text:
        # The error does not show the text, which may contain a token.
        raise InvalidRequest(
            "an endpoint has a user name or a query; pass only HOST:PORT, and the token with "
            "token_file"
        )
    scheme, _, address = text.rpartition("://")
    try:
        parts = urllib.parse.urlsplit(f"//{address}")
        host, port = parts.hostname, parts.port
    except ValueError as error:
        raise wrong(f"is not HOST:PORT ({error})") from error
    if scheme not in ("", "http", "https") or not host or not port or parts.path not in ("", "/"):
        raise wrong("is not HOST:PORT")
    if not _HOST.fullmatch(host):
        raise wrong("is not HOST:PORT (the host has an invalid character)")
    return host, port


def _use_tls(endpoints: Sequence[str], ca_file: Optional[str]) -> bool:
    """Returns whether the endpoints use TLS. Raises :class:`InvalidRequest` if only some do."""
    secure = [text.startswith("https://") for text in endpoints]
    if any(secure) and not all(secure):
        raise InvalidRequest("all endpoints must begin with https://, or none")
    if ca_file and not any(secure):
        raise InvalidRequest("ca_file requires TLS; use endpoints that begin with https://")
    return any(secure)


class Transport:
    """Sends calls to the nodes of one cluster, with failover. Remembers which node to ask first.
    Threads may share a transport."""

    def __init__(
        self,
        endpoints: Union[str, Iterable[str]],
        timeout: float,
        node_timeout_min: float = _NODE_TIMEOUT_SECONDS_MIN,
        ca_file: Optional[str] = None,
        token: Optional[Token] = None,
    ) -> None:
        given = endpoints.split(",") if isinstance(endpoints, str) else endpoints
        texts = [text.strip() for text in given if text.strip()]
        self.token = Token() if token is None else token
        if ca_file or self.token.headers:
            # With a token or CA file, addresses without a scheme use TLS, so that no token is sent
            # in the clear by mistake.
            texts = [text if "://" in text else f"https://{text}" for text in texts]
        tls = tls_context(ca_file) if _use_tls(texts, ca_file) else None
        self._new_node = functools.partial(Node, tls=tls, ca_file=ca_file, token=self.token)
        self._configured = [self._new_node(text) for text in texts]
        if not 1 <= len(self._configured) <= ENDPOINTS_MAX:
            raise InvalidRequest(
                f"{len(self._configured)} endpoints; the number must be 1 to {ENDPOINTS_MAX}"
            )
        if not timeout > 0:
            raise InvalidRequest(f"the timeout must be positive, not {timeout!r} seconds")
        self.timeout = timeout
        self.nodes = self._configured
        """The nodes that are asked in turn, normally only the configured ones. While none of those
        answers, the list also has the cluster's other members. This list is replaced, never changed
        in place."""
        self._learned: List[Node] = []
        self._node_timeout_min = node_timeout_min
        self._current = self.nodes[0]
        self._lock = PerProcess(threading.Lock)
        # The time of the next refresh of the cluster's member list. A client with a token but no
        # TLS never reads that list, so the token goes unencrypted only to configured addresses.
        self._next_reading = math.inf if tls is None and self.token.headers else 0.0

    def current(self) -> Node:
        """Returns the preferred node, to which new calls are sent first."""
        return self._current

    def leave(self, failed: Node) -> Node:
        """Returns the node after ``failed`` and makes it the preferred node, unless another call
        has already moved the preference away from ``failed``."""
        with self._lock.get():
            index = self.nodes.index(failed) + 1 if failed in self.nodes else 0
            following = self.nodes[index % len(self.nodes)]
            if self._current is failed:
                self._current = following
        return following

    def add_learned(self, following: Node) -> Node:
        """Adds the nodes learned from the cluster's member list to ``nodes``. Called when no
        configured address has answered. Returns the node to ask next: one that was added, or else
        ``following``."""
        with self._lock.get():
            if not self._learned or self.nodes is not self._configured:
                return following
            self.nodes = [*self._configured, *self._learned]
            # A random node, so that the clients of a dead load balancer do not all choose the same
            # one.
            self._current = random.choice(self._learned)
            self._next_reading = 0.0
            return self._current

    def answered(self, node: Node) -> None:
        """Records that a node has answered. If a refresh of the cluster's member list is due,
        starts a thread that reads the list from this node."""
        now = time.monotonic()
        if now < self._next_reading:
            return
        self._next_reading = now + _MEMBERS_SECONDS * random.uniform(1.0, 1.2)
        # Ignore the error that Python raises if a thread is started while the program exits.
        with contextlib.suppress(RuntimeError):
            threading.Thread(target=self._read_members, args=(node,), daemon=True).start()

    def _read_members(self, source: Node) -> None:
        """Reads the cluster's member list from ``source``, and stores the reachable members as
        fallback nodes. Switches back to the configured addresses if one of them answers again."""
        try:
            learned = self._reachable_members(_read(source, "/v1/cluster"))
        except (RosterError, LookupError, TypeError):
            learned = []
        returns_to = None
        if self.nodes is not self._configured:
            returns_to = next((node for node in self._configured if _is_back(node)), None)
        with self._lock.get():
            # If no member has answered now, keep those that answered earlier.
            self._learned = learned or self._learned
            if returns_to:
                self.nodes, self._current = self._configured, returns_to
            elif self.nodes is not self._configured:
                self.nodes = [*self._configured, *self._learned]
                if self._current not in self.nodes:
                    self._current = self._learned[0]

    def _reachable_members(self, cluster: Mapping[str, Any]) -> List[Node]:
        """Returns the members that answer at their advertised addresses. If the client uses a
        proxy, such an address may be unreachable or lead to another cluster."""
        known = {node.name: node for node in [*self._learned, *self._configured]}
        reachable = []
        for member in cluster["nodes"]:
            node = known.get(member["api"]) or self._new_node(member["api"])
            if node in self._configured:
                continue
            identity = (cluster["cluster_id"], member["id"])
            with contextlib.suppress(RosterError):
                state = _read(node, "/v1/node")
                if (state.get("cluster_id"), state.get("id")) == identity:
                    reachable.append(node)
            node.drop_idle_connections()
        return reachable

    def send(self, call: Call) -> Answer:
        """Sends a call to the nodes in turn, until one answers, an error cannot be retried, or the
        timeout has passed. If a long poll or lock wait is interrupted, it is sent again with the
        rest of its ``wait``, and the timeout starts anew.

        Raises the last error. Its ``outcome`` is unknown if any attempt may have taken effect."""
        timeout = self.timeout if call.timeout is None else call.timeout
        first_timeout = (
            self.node_timeout(timeout, call.node_timeout_min) if call.repeatable else timeout
        )
        asked_at = time.monotonic()
        until, wait_until = asked_at + timeout, asked_at + call.wait
        seconds = node_timeout = first_timeout
        backoff = Backoff(node_count(len(self.nodes)))
        node, unknown, untrusted = self.current(), False, True
        while True:
            try:
                answer = node.send(call, seconds + min(call.wait, _SILENCE_SECONDS_MAX))
                self.answered(node)
                return answer
            except LockHeld:
                # `lock-held` normally means that the wait is over. But if an earlier attempt was
                # interrupted, the cluster may notice its closed connection late and remove the
                # waiter from the queue. That ends this attempt too early, so ask again while there
                # is time left to wait.
                if not unknown or time.monotonic() >= wait_until:
                    raise
                unknown, pause = False, 0.0
            except RosterError as error:
                unknown = unknown or error.outcome is Outcome.UNKNOWN
                untrusted = untrusted and isinstance(error, Untrusted)
                served = call.wait > 0 and time.monotonic() > asked_at + SERVED_SECONDS
                if error.retryable:
                    if error.status is None:
                        self._drop_idle_connections()
                        node_timeout *= 2 if len(self.nodes) == 1 else 1
                    # Prefer another node from now on, even if this call gives up: the next call may
                    # succeed there.
                    if not (served and self._keeps_waiter(node, call, error)):
                        node = self.leave(node)
                if served:
                    until, node_timeout = time.monotonic() + timeout, first_timeout
                    backoff.reset()
                may_repeat = error.outcome is Outcome.NONE or call.repeatable
                if unknown:
                    error.outcome = Outcome.UNKNOWN
                if not (error.retryable and may_repeat):
                    raise
                pause = backoff.next(error.retry_after)
                if untrusted and not backoff.in_first_round:
                    # All nodes have been tried, and the client trusts none of them. Further
                    # attempts would not help.
                    raise
                if is_lost(error) and not backoff.in_first_round:
                    node = self.add_learned(node)
                if time.monotonic() + pause >= until:
                    raise
            time.sleep(pause)
            asked_at = time.monotonic()
            # A late attempt must not extend the call much beyond its timeout.
            seconds = min(node_timeout, max(until - asked_at, _LATE_ATTEMPT_SECONDS_MIN))
            if call.wait > 0:
                call = call.with_wait(max(wait_until - asked_at, 0.0))

    def _keeps_waiter(self, node: Node, call: Call, error: RosterError) -> bool:
        """Returns whether an interrupted wait for a lock should be resumed at the same node, which
        is the case if that node is still up. A live node keeps the waiter's place in the queue for
        only 2 s after the connection closed. Trying another node, which may hang, could take longer
        and lose that place."""
        if call.method != "POST" or error.status is not None or len(self.nodes) == 1:
            return False
        try:
            node.send(Call("GET", "/livez"), _LIVENESS_SECONDS)
        except RosterError:
            return False
        return True

    def _drop_idle_connections(self) -> None:
        """Drops all idle connections after one broke or gave no response, since the others may be
        dead, too."""
        for node in self.nodes:
            node.drop_idle_connections()

    def node_timeout(self, timeout: float, node_timeout_min: Optional[float] = None) -> float:
        """Returns how many seconds of the call's ``timeout`` the first attempt gets. The rest is
        left for other nodes, in case this one does not answer."""
        least = self._node_timeout_min if node_timeout_min is None else node_timeout_min
        part = 1 / len(self.nodes) if len(self.nodes) > 1 else _FIRST_PART
        return min(max(timeout * part, least), timeout)

    def close(self) -> None:
        for node in self.nodes:
            node.close()


def _read(node: Node, target: str) -> Dict[str, Any]:
    return node.send(Call("GET", target), _MEMBERS_TIMEOUT_SECONDS).json()


def _is_back(node: Node) -> bool:
    try:
        return _read(node, "/v1/node").get("leader") is not None
    except RosterError:
        return False


def is_lost(error: RosterError) -> bool:
    """Returns whether the node is silent, or has no leader and so may be cut off."""
    return error.status is None or error.code in ("no-leader", "not-ready", "timeout")


class Backoff:
    """Exponential backoff with jitter over consecutive failures. Because of the jitter, the clients
    of a dead node do not all reach the next node at once. The limit of the pause doubles each time
    all nodes were tried."""

    def __init__(self, nodes: int) -> None:
        self._nodes = nodes
        self._failures = 0

    def reset(self) -> None:
        """Resets the pause to its minimum. Called after a success."""
        self._failures = 0

    @property
    def in_first_round(self) -> bool:
        """True if some nodes have not been tried since the last success."""
        return self._failures < self._nodes

    def next(self, retry_after: Optional[float] = None) -> float:
        """Records a failure and returns the pause before the next attempt, in seconds.
        ``retry_after`` is obeyed only once every node has been tried, since until then the next
        node may be able to serve."""
        self._failures += 1
        rounds = min(self._failures // self._nodes, 16)
        limit = min(_BACKOFF_SECONDS_MIN * (1 << rounds), _BACKOFF_SECONDS_MAX)
        pause = limit * random.uniform(0.5, 1.0)
        if retry_after is not None and rounds:
            pause = max(pause, min(retry_after, RETRY_AFTER_SECONDS_MAX))
        return pause
