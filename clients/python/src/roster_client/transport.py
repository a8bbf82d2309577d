"""Requests, and their failover from node to node.

After an unknown outcome, only idempotent requests are retried. An address may be that of a node, or
of a load balancer that connects each new connection to any node. The client also learns the
addresses of other nodes from the cluster, and falls back to them while no configured address
responds. After a failover, it returns to an earlier address of its list once that is ready again.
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
from typing import (
    Any,
    Callable,
    Dict,
    Iterable,
    List,
    Mapping,
    Optional,
    Sequence,
    Tuple,
    Type,
    Union,
)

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
    Forbidden,
    InvalidRequest,
    LockHeld,
    Outcome,
    RosterError,
    Unavailable,
    UnexpectedResponse,
    Untrusted,
    rejection,
)
from .forks import PerProcess, Process
from .heartbeat_schedule import RETRY_AFTER_SECONDS_MAX

# Maximum number of endpoints. A longer list is assumed to be a configuration error.
ENDPOINTS_MAX = 64

# Limit for establishing a connection. Nodes are expected to be on the same network.
_CONNECT_SECONDS = 1.5

# Default minimum time that one node gets to respond before the call moves on to the next node. It
# is longer than `_CONNECT_SECONDS`, so that a failure to connect is reported as a connection error.
# A shorter timeout would report it as a call with an unknown outcome.
_NODE_TIMEOUT_SECONDS_MIN = 2.0

# Minimum time for an attempt that starts shortly before the call's timeout.
_LATE_ATTEMPT_SECONDS_MIN = 0.25

# If only one address is configured, the first attempt gets this fraction of the call's timeout.
# That leaves time for two retries, each with twice the time of the attempt before.
_FIRST_PART = 1 / (1 + 2 + 4)

# Maximum time without a response for a request that waits for a change or a lock. The request is
# then sent again, since its connection or node may have died silently.
_SILENCE_SECONDS_MAX = 10.0

# If a long poll, lock wait or watch lasts longer than this before it breaks, the node was working.
# The backoff and the retry timeout then start over.
SERVED_SECONDS = 1.0

# Timeout of the `/livez` probe that decides whether an interrupted lock wait is resumed at the same
# node.
_LIVENESS_SECONDS = 1.0

# How often in a row a call is sent again because a node has overruled the rejection of its token.
# More than once is needed only if a load balancer sends the call back to the node that rejects it.
_OVERRULES_MAX = 3

# Idle connections are probed after this time, so that firewalls do not drop them.
_TCP_KEEP_ALIVE_SECONDS = 15

# Limits of the backoff between attempts.
_BACKOFF_SECONDS_MIN = 0.1
_BACKOFF_SECONDS_MAX = 5.0

# Long polls reuse an idle connection only if it got a response within this time. No firewall drops a
# connection that soon, so it is almost certainly alive.
_RECENT_SECONDS = 1.0

# Maximum number of idle connections per node. Concurrent calls may open more, which are closed
# after use.
_IDLE_CONNECTIONS_MAX = 16

# Minimum time between two refreshes of the cluster's member list. Up to 20% of jitter is added, so
# that clients that started together do not refresh together.
_MEMBERS_SECONDS = 300.0

# Timeout of each request during a refresh of the cluster's member list.
_MEMBERS_TIMEOUT_SECONDS = 5.0

# Minimum time between two checks for an earlier endpoint to return to. Up to 100% of jitter is
# added, so that the clients of a restarted node do not return together.
_RETURN_CHECK_SECONDS = 30.0

# Maximum size of a response, which is larger than any page that nodes return.
_RESPONSE_BYTES_MAX = 256 * 1024 * 1024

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
    """Lets another thread cancel a call that is waiting for its response. Cancelling closes the
    call's connection, and the call raises :class:`Unavailable`. The request may or may not have
    taken effect. If the call is cancelled before it starts, nothing is sent. Use a new object for
    each call."""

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
    idempotent: bool = True
    """True if the request is idempotent, so that it may be retried after an unknown outcome."""
    timeout: Optional[float] = None
    """Timeout in seconds for all attempts together; ``None`` for the client's default."""
    node_timeout_min: Optional[float] = None
    """Minimum time in seconds that each node gets to respond; ``None`` for the client's default."""
    wait: float = 0.0
    """Time in seconds for which a node may delay its response, as in a long poll. Must equal the
    ``wait`` in the query or JSON body. Such a call must be idempotent, because it is resent after
    an interruption."""
    cancellation: Optional[Cancellation] = None
    """Lets another thread cancel the call. A cancellable call does not share its connections with
    other calls."""

    @property
    def target(self) -> str:
        """The path with the query string."""
        try:
            query = urllib.parse.urlencode(list(self.query), quote_via=urllib.parse.quote)
        except UnicodeEncodeError as error:
            raise InvalidRequest(f"a parameter has no UTF-8 encoding: {error}") from error
        return f"{self.path}?{query}" if query else self.path

    def with_wait(self, seconds: float) -> Call:
        """Returns a copy of this call with ``wait`` set to ``seconds``."""
        wait = format_duration(seconds)
        query = [(name, wait if name == "wait" else value) for name, value in self.query]
        fields = json.loads(self.body or b"{}")
        body = json_body({**fields, "wait": wait}) if "wait" in fields else self.body
        return replace(self, query=query, body=body, wait=seconds)


def json_body(value: object) -> bytes:
    """Encodes a value as JSON.

    Raises :class:`InvalidRequest` if that is impossible."""
    try:
        return json.dumps(value, ensure_ascii=False, allow_nan=False).encode("utf-8")
    except (TypeError, ValueError, RecursionError) as error:
        raise InvalidRequest(f"cannot serialize the body as JSON: {error}") from error


@dataclass(frozen=True)
class ApiResponse:
    """A successful response. ``revision`` is the value of the ``Roster-Revision`` header, if
    any."""

    status: int
    revision: Optional[int]
    body: bytes = field(repr=False)
    endpoint: str

    def json(self) -> Dict[str, Any]:
        """Parses the body, which must be a JSON object.

        Raises :class:`UnexpectedResponse` if it is not. If the request was a write, the write may
        have taken effect despite this error."""
        try:
            value = json.loads(self.body)
        except (ValueError, RecursionError) as error:
            raise self.invalid_response(f"invalid JSON: {error}") from error
        if not isinstance(value, dict):
            raise self.invalid_response(f"expected an object, got a {type(value).__name__}")
        return value

    def invalid_response(self, why: str) -> UnexpectedResponse:
        detail = f"{self.endpoint} does not respond like a Roster node: {why}"
        return UnexpectedResponse(detail, status=self.status, outcome=Outcome.UNKNOWN)


class Node:
    """The address of a node or load balancer, with its connection pools. Each process has its own
    pools, because two processes that shared a connection would read each other's responses."""

    def __init__(
        self, address: str, tls: Optional[ssl.SSLContext], ca_file: Optional[str], token: Token
    ) -> None:
        host, port = _address(address)
        self.name = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
        self._tls = tls
        self._ca_file = ca_file
        self._token = token
        self._new_pool = functools.partial(_pool, host, port, tls)
        self.drop_idle_connections()
        try:
            self._pool.get()
        except LocationValueError as error:
            raise InvalidRequest(f"endpoint {address!r} is not HOST:PORT ({error})") from error

    def open(self, call: Call, timeout: float) -> urllib3.BaseHTTPResponse:
        """Sends a call and returns a successful response once its headers have arrived. ``timeout``
        is the number of seconds that the node may stay silent, including while the body is read. If
        the node rejects the token and the token file now has a different one, the call is retried
        once.

        While a rejection of the token stands, the node must first overrule it. Otherwise a node
        that is cut off, and has not heard of a revocation, would still serve the call."""
        if self._token.is_rejected:
            self.confirm_token(timeout, call.cancellation)
        return self._open(call, timeout)

    def confirm_token(self, timeout: float, cancellation: Optional[Cancellation]) -> None:
        """Checks the token with a linearizable read, which succeeds only on a node that is current
        with the leader. Raises an error unless the node accepts the token."""
        # A call that is not idempotent opens a new connection, so a load balancer picks a node anew.
        call = Call("GET", "/v1/whoami", idempotent=False, cancellation=cancellation)
        self._read(call, self._open(call, min(timeout, _NODE_TIMEOUT_SECONDS_MIN)))
        self._token.is_rejected = False

    def _open(self, call: Call, timeout: float) -> urllib3.BaseHTTPResponse:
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
        """Sends a call and returns the response, whatever its status. Retries the call if the
        node's certificate is not trusted and new CAs have been added to the CA file. The retry is
        safe, because no request is sent when the handshake fails."""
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

    def send(self, call: Call, timeout: float) -> ApiResponse:
        """Sends a call and returns a successful response with its body. See :meth:`open`."""
        response = self.open(call, timeout)
        body = self._read(call, response)
        revision = response.headers.get("roster-revision", "")
        number = int(revision) if revision.isascii() and revision.isdigit() else None
        return ApiResponse(response.status, number, body, self.name)

    def no_response(self, call: Call, error: Exception) -> Unavailable:
        not_sent = isinstance(error, (NewConnectionError, ConnectTimeoutError))
        nothing = not_sent or call.method == "GET"
        outcome = Outcome.NONE if nothing else Outcome.UNKNOWN
        if call.cancellation is not None and call.cancellation.is_cancelled:
            return Unavailable(f"{self.name}: the call was cancelled", outcome=outcome)
        why = str(error)
        if isinstance(error, NewConnectionError):
            # The message begins with a description of the connection object.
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
        """Returns the connection pool for a call.

        An idle connection may have died silently, and a call notices that only when it times out.
        So the pool depends on the kind of call:

        - An idempotent call other than a long poll can reuse any idle connection.
        - A long poll has a long timeout, so it only reuses a connection that has just received a
          response.
        - A call that cannot be retried opens a new connection.
        """
        if call.cancellation is not None:
            # The connections of other calls must not be closed by the cancellation.
            return self._new_pool(_cancellable(call.cancellation))
        if not call.idempotent:
            return self._new_pool()
        return (self._wait_pool if call.wait > 0 else self._pool).get()

    def _rejection(self, call: Call, response: urllib3.BaseHTTPResponse) -> RosterError:
        if response.status < 400:
            response.close()
            detail = f"{self.name} does not respond like a Roster node: status {response.status}"
            outcome = Outcome.NONE if call.method == "GET" else Outcome.UNKNOWN
            return UnexpectedResponse(
                detail, status=response.status, outcome=outcome, retryable=True
            )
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
                if len(body) > _RESPONSE_BYTES_MAX:
                    break
        except (HTTPError, OSError) as error:
            response.close()
            raise self.no_response(call, error) from error
        if len(body) > _RESPONSE_BYTES_MAX:
            response.close()
            detail = f"{self.name}: the response exceeds the limit of {_RESPONSE_BYTES_MAX} bytes"
            raise UnexpectedResponse(detail, outcome=Outcome.UNKNOWN)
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

    _last_response_at = -math.inf

    def getresponse(self) -> urllib3.HTTPResponse:  # type: ignore[override]
        response = super().getresponse()
        self._last_response_at = time.monotonic()
        return response

    def request(self, *arguments: Any, **named: Any) -> None:
        if time.monotonic() >= self._last_response_at + _RECENT_SECONDS:
            # The request will reopen the closed connection.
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
        # Some platforms do not have these per-socket options and use a system-wide setting.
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
        maxsize=_IDLE_CONNECTIONS_MAX,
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
        # Do not include the input in the error: it may contain a token.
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
    secure = [endpoint.startswith("https://") for endpoint in endpoints]
    if any(secure) and not all(secure):
        raise InvalidRequest("if one endpoint uses TLS, all endpoints must begin with https://")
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
        shuffle_endpoints: bool = True,
    ) -> None:
        given = endpoints.split(",") if isinstance(endpoints, str) else endpoints
        addresses = [address.strip() for address in given if address.strip()]
        if shuffle_endpoints:
            # The default generator would give the same order to all processes that seed it.
            random.SystemRandom().shuffle(addresses)
        self.token = Token() if token is None else token
        if ca_file or self.token.headers:
            # With a token or CA file, addresses without a scheme use TLS, so that no token is sent
            # in the clear by mistake.
            addresses = [
                address if "://" in address else f"https://{address}" for address in addresses
            ]
        tls = tls_context(ca_file) if _use_tls(addresses, ca_file) else None
        self._new_node = functools.partial(Node, tls=tls, ca_file=ca_file, token=self.token)
        self._configured = [self._new_node(address) for address in addresses]
        if not 1 <= len(self._configured) <= ENDPOINTS_MAX:
            raise InvalidRequest(
                f"{len(self._configured)} endpoints; the number must be 1 to {ENDPOINTS_MAX}"
            )
        if not timeout > 0:
            raise InvalidRequest(f"the timeout must be positive, not {timeout!r} seconds")
        self.timeout = timeout
        self.nodes = self._configured
        """The nodes that calls rotate through, normally only the configured nodes. While no
        configured node responds, the list also contains the cluster's other members. The list is
        never modified in place; a change replaces it with a new list."""
        self._learned: List[Node] = []
        self._node_timeout_min = node_timeout_min
        self._current = self.nodes[0]
        self._lock = PerProcess(threading.Lock)
        # The time of the next refresh of the cluster's member list. A client with a token but no
        # TLS never reads that list, so the token goes unencrypted only to configured addresses.
        self._next_reading = math.inf if tls is None and self.token.headers else 0.0
        self._next_return_check = _next_return_check()
        self.returns = 0
        """How often the client has returned to an earlier endpoint. Watches follow each return."""

    def current(self) -> Node:
        """Returns the preferred node, to which new calls are sent first."""
        return self._current

    def leave(self, failed: Node) -> Node:
        """Fails over from the node ``failed`` and returns the next node. That node becomes the
        preferred node, unless another call has already failed over."""
        with self._lock.get():
            index = self.nodes.index(failed) + 1 if failed in self.nodes else 0
            following = self.nodes[index % len(self.nodes)]
            if self._current is failed:
                self._current = following
        return following

    def add_learned(self, following: Node) -> Node:
        """Adds the nodes learned from the cluster's member list to ``nodes``. Called when no
        configured address has responded. Returns one of the added nodes, which should be tried
        next. If no node was added, returns the ``following`` argument."""
        with self._lock.get():
            if not self._learned or self.nodes is not self._configured:
                return following
            self.nodes = [*self._configured, *self._learned]
            # A random node, so that the clients of a dead load balancer do not all choose the same
            # one.
            self._current = random.choice(self._learned)
            self._next_reading = self._next_return_check = 0.0
            return self._current

    def overrule(
        self,
        rejecting: Node,
        error: RosterError,
        timeout: float,
        cancellation: Optional[Cancellation],
    ) -> Optional[Node]:
        """If ``error`` is a rejection of the token, asks each other node once whether it accepts the
        token. Returns the first node that does, which becomes the preferred node. Returns ``None``
        if the error stands."""
        if error.code != "unauthenticated":
            return None
        self.token.is_rejected = True
        for node in self._others(rejecting):
            try:
                node.confirm_token(timeout, cancellation)
            except RosterError:
                continue
            with self._lock.get():
                if node not in self.nodes:
                    self.nodes = [*self._configured, *self._learned]
                self._current = node
            return node
        return None

    def _others(self, node: Node) -> List[Node]:
        """Returns the other configured and learned nodes. A single address may be a load balancer,
        so it is returned once for each other node that is assumed behind it."""
        others = [other for other in [*self._configured, *self._learned] if other is not node]
        return others or [node] * (node_count(1) - 1)

    def record_response(self, node: Node) -> None:
        """Records that a node responded, and starts the background work that is due: a refresh of
        the cluster's member list from this node, and a check for an endpoint to return to."""
        now = time.monotonic()
        if now >= self._next_reading:
            self._next_reading = now + _MEMBERS_SECONDS * random.uniform(1.0, 1.2)
            _in_background(lambda: self._read_members(node))
        if now >= self._next_return_check:
            self._next_return_check = _next_return_check()
            if earlier := self._earlier_nodes():
                _in_background(lambda: self._return_to_first_ready(earlier))

    def _earlier_nodes(self) -> List[Node]:
        """Returns the configured nodes that come before the current one, or all of them while the
        client falls back to learned nodes."""
        with self._lock.get():
            if self.nodes is not self._configured:
                return self._configured
            return self._configured[: self._configured.index(self._current)]

    def _return_to_first_ready(self, nodes: List[Node]) -> None:
        ready = next(filter(_is_ready, nodes), None)
        if ready is not None:
            with self._lock.get():
                self.nodes = self._configured
                self._current = ready
                self.returns += 1

    def _read_members(self, source: Node) -> None:
        """Reads the cluster's member list from ``source``, and stores the reachable members as
        fallback nodes."""
        try:
            learned = self._reachable_members(_read(source, "/v1/cluster"))
        except (RosterError, LookupError, TypeError):
            learned = []
        with self._lock.get():
            # If no member responded this time, keep the ones that responded earlier.
            self._learned = learned or self._learned
            if self.nodes is not self._configured:
                self.nodes = [*self._configured, *self._learned]
                if self._current not in self.nodes:
                    self._current = self._learned[0]

    def _reachable_members(self, cluster: Mapping[str, Any]) -> List[Node]:
        """Returns the cluster members that respond at their advertised addresses. The check is
        needed if the client connects through a proxy, because an advertised address may then be
        unreachable or belong to another cluster."""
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

    def send(self, call: Call) -> ApiResponse:
        """Sends a call, trying one node after another. Stops at the first successful response, at
        an error that cannot be retried, or at the timeout. If a long poll or a wait for a lock is
        interrupted, the call is sent again with the remaining ``wait`` time, and the timeout
        restarts. It also restarts if a node rejects the token and another one overrules it.

        On failure, raises the last error. Its ``outcome`` is unknown if any attempt may have taken
        effect."""
        timeout = self.timeout if call.timeout is None else call.timeout
        first_timeout = (
            self.node_timeout(timeout, call.node_timeout_min) if call.idempotent else timeout
        )
        sent_at = time.monotonic()
        until, wait_until = sent_at + timeout, sent_at + call.wait
        seconds = node_timeout = first_timeout
        backoff = Backoff(node_count(len(self.nodes)))
        node, unknown, untrusted = self.current(), False, True
        overrules = 0
        while True:
            try:
                response = node.send(call, seconds + min(call.wait, _SILENCE_SECONDS_MAX))
                self.record_response(node)
                return response
            except LockHeld:
                # `lock-held` normally means that the wait is over. But if an earlier attempt was
                # interrupted, the cluster may notice its closed connection late and remove the
                # waiter from the queue. That ends this attempt too early, so ask again while there
                # is time left to wait.
                if not unknown or time.monotonic() >= wait_until:
                    raise
                unknown, pause = False, 0.0
            except Forbidden as error:
                other = self.overrule(node, error, first_timeout, call.cancellation)
                if other is None or overrules == _OVERRULES_MAX:
                    if unknown:
                        error.outcome = Outcome.UNKNOWN
                    raise
                overrules += 1
                node = other
                until = time.monotonic() + timeout
                pause = 0.0
            except RosterError as error:
                unknown = unknown or error.outcome is Outcome.UNKNOWN
                untrusted = untrusted and isinstance(error, Untrusted)
                served = call.wait > 0 and time.monotonic() > sent_at + SERVED_SECONDS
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
                    overrules = 0
                    backoff.reset()
                may_retry = error.outcome is Outcome.NONE or call.idempotent
                if unknown:
                    error.outcome = Outcome.UNKNOWN
                if not (error.retryable and may_retry):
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
            sent_at = time.monotonic()
            # A late attempt must not extend the call much beyond its timeout.
            seconds = min(node_timeout, max(until - sent_at, _LATE_ATTEMPT_SECONDS_MIN))
            if call.wait > 0:
                call = call.with_wait(max(wait_until - sent_at, 0.0))

    def _keeps_waiter(self, node: Node, call: Call, error: RosterError) -> bool:
        """Returns whether an interrupted lock request should be retried on the same node. Returns
        true if that node is still up.

        After a connection closes, the node keeps the request's place in the lock queue for only
        2 s. Trying another node first could lose that place, because the other node may hang."""
        if call.method != "POST" or error.status is not None or len(self.nodes) == 1:
            return False
        try:
            node.send(Call("GET", "/livez"), _LIVENESS_SECONDS)
        except RosterError:
            return False
        return True

    def _drop_idle_connections(self) -> None:
        """Drops all idle connections. Called after one connection broke or timed out, because the
        other connections may be dead, too."""
        for node in self.nodes:
            node.drop_idle_connections()

    def node_timeout(self, timeout: float, node_timeout_min: Optional[float] = None) -> float:
        """Returns how many seconds of the call's ``timeout`` the first attempt gets. The rest is
        left for other nodes, in case this one does not respond."""
        least = self._node_timeout_min if node_timeout_min is None else node_timeout_min
        part = 1 / len(self.nodes) if len(self.nodes) > 1 else _FIRST_PART
        return min(max(timeout * part, least), timeout)

    def close(self) -> None:
        for node in self.nodes:
            node.close()


def _read(node: Node, target: str) -> Dict[str, Any]:
    return node.send(Call("GET", target), _MEMBERS_TIMEOUT_SECONDS).json()


def _is_ready(node: Node) -> bool:
    try:
        return node.send(Call("GET", "/readyz"), _NODE_TIMEOUT_SECONDS_MIN).status == 200
    except RosterError:
        return False


def _next_return_check() -> float:
    return time.monotonic() + _RETURN_CHECK_SECONDS * random.uniform(1.0, 2.0)


def _in_background(work: Callable[[], None]) -> None:
    # Ignore the error that Python raises if a thread is started while the process exits.
    with contextlib.suppress(RuntimeError):
        threading.Thread(target=work, daemon=True).start()


def is_lost(error: RosterError) -> bool:
    """Returns whether an error means that the node is unresponsive or has no leader. A node without
    a leader may be partitioned from the cluster."""
    return error.status is None or error.code in ("no-leader", "not-ready", "timeout")


class Backoff:
    """Computes retry delays using exponential backoff with jitter. The maximum delay doubles after
    each round of failed attempts on all nodes. When a node dies, the jitter prevents its clients
    from all connecting to the next node at the same time."""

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
        """Records a failure and returns the pause before the next attempt, in seconds. The
        ``retry_after`` delay is ignored until every node has been tried, because the next node may
        be able to serve the call."""
        self._failures += 1
        rounds = min(self._failures // self._nodes, 16)
        limit = min(_BACKOFF_SECONDS_MIN * (1 << rounds), _BACKOFF_SECONDS_MAX)
        pause = limit * random.uniform(0.5, 1.0)
        if retry_after is not None and rounds:
            pause = max(pause, min(retry_after, RETRY_AFTER_SECONDS_MAX))
        return pause
