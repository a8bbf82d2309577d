"""HTTP servers that stand in for nodes. Tests script their responses."""

from __future__ import annotations

import json
import socket
import ssl
import threading
import time
import urllib.parse
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from types import TracebackType
from typing import Any, Callable, Dict, Iterable, List, Optional, Type, Union

TIMEOUT_SECONDS = 20.0


def wait_until(condition: Callable[[], Any], what: str = "the condition") -> None:
    """Waits until the condition is true. Fails after a timeout."""
    begun = time.monotonic()
    while not condition():
        waited = time.monotonic() - begun
        assert waited < TIMEOUT_SECONDS, f"timed out waiting for {what}"
        # Long waits check less often, since checks keep the nodes busy.
        time.sleep(min(0.005 + waited / 10, 0.1))


@dataclass
class Request:
    method: str
    path: str
    query: Dict[str, List[str]]
    headers: Dict[str, str]
    raw_body: bytes
    target: str
    connection: int
    """The client's TCP port, which identifies the connection that carried the request."""

    @property
    def body(self) -> Any:
        return json.loads(self.raw_body)

    def one(self, name: str) -> Optional[str]:
        return self.query.get(name, [None])[0]


@dataclass
class Reply:
    body: Any = None
    status: int = 200
    headers: Dict[str, str] = field(default_factory=dict)


def problem(status: int, code: str, **more: Any) -> Reply:
    retryable = status in (429, 503, 504)
    document = {
        "code": code,
        "detail": f"detail of {code}",
        "outcome": "none",
        "retryable": retryable,
    }
    headers = {"content-type": "application/problem+json"}
    return Reply({**document, "status": status, **more}, status, headers)


@dataclass
class Drop:
    """Breaks the connection without a response."""


@dataclass
class Stream:
    """The lines of a watch. A callable among them is called when the stream reaches it, for example
    to wait. With ``breaks`` the connection breaks after the last line; otherwise the stream ends
    cleanly."""

    lines: Iterable[Union[Dict[str, Any], str, Callable[[], None]]]
    breaks: bool = False


Script = Callable[[Request], Union[Reply, Drop, Stream]]


class ScriptedServer:
    """A server that stands in for one node. ``script`` returns the response to each request, in a
    thread per connection. ``requests`` contains all requests so far, except those for the members of
    the cluster, which clients send in the background."""

    def __init__(
        self,
        script: Script,
        members: Reply = Reply({"nodes": []}),
        tls: Optional[ssl.SSLContext] = None,
    ) -> None:
        self.script = script
        self.members = members
        self.requests: List[Request] = []
        self.closed = threading.Event()
        owner = self

        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"

            def handle_one_request(self) -> None:
                try:
                    super().handle_one_request()
                except (ConnectionError, ValueError):
                    self.close_connection = True

            def respond(self) -> None:
                owner.respond(self)

            do_GET = do_PUT = do_POST = do_DELETE = respond

            def log_message(self, format: str, *args: Any) -> None:
                pass

        self._server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self._server.daemon_threads = True
        self._server.block_on_close = False
        if tls is not None:
            self._server.socket = tls.wrap_socket(self._server.socket, server_side=True)
        self.endpoint = f"127.0.0.1:{self._server.server_address[1]}"
        threading.Thread(
            target=self._server.serve_forever, kwargs={"poll_interval": 0.02}, daemon=True
        ).start()

    def __enter__(self) -> ScriptedServer:
        return self

    def __exit__(
        self,
        kind: Optional[Type[BaseException]],
        error: Optional[BaseException],
        trace: Optional[TracebackType],
    ) -> None:
        self.closed.set()
        self._server.shutdown()
        self._server.server_close()

    def wait_until_closed(self) -> None:
        self.closed.wait()

    def received(self, method: str, suffix: str = "") -> List[Request]:
        return [r for r in self.requests if r.method == method and r.path.endswith(suffix)]

    def respond(self, handler: BaseHTTPRequestHandler) -> None:
        parts = urllib.parse.urlsplit(handler.path)
        request = Request(
            method=handler.command,
            path=parts.path,
            query=urllib.parse.parse_qs(parts.query, encoding="latin-1"),
            headers={name.lower(): value for name, value in handler.headers.items()},
            raw_body=handler.rfile.read(int(handler.headers.get("content-length") or 0)),
            target=handler.path,
            connection=handler.client_address[1],
        )
        if request.path == "/v1/cluster":
            return self._reply(handler, self.members)
        self.requests.append(request)
        reply = self.script(request)
        if isinstance(reply, Drop):
            self._break(handler)
        elif isinstance(reply, Stream):
            self._stream(handler, reply)
        else:
            self._reply(handler, reply)

    def _reply(self, handler: BaseHTTPRequestHandler, reply: Reply) -> None:
        raw = reply.body if isinstance(reply.body, bytes) else json.dumps(reply.body).encode()
        handler.send_response(reply.status)
        for name, value in reply.headers.items():
            handler.send_header(name, value)
        handler.send_header("content-length", str(len(raw)))
        handler.end_headers()
        handler.wfile.write(raw)

    def _stream(self, handler: BaseHTTPRequestHandler, stream: Stream) -> None:
        handler.send_response(200)
        handler.send_header("content-type", "application/x-ndjson")
        handler.send_header("transfer-encoding", "chunked")
        handler.end_headers()
        for line in stream.lines:
            if callable(line):
                line()
                continue
            raw = (line if isinstance(line, str) else json.dumps(line)).encode() + b"\n"
            handler.wfile.write(b"%x\r\n%s\r\n" % (len(raw), raw))
            handler.wfile.flush()
        if stream.breaks:
            self._break(handler)
        else:
            handler.wfile.write(b"0\r\n\r\n")

    def _break(self, handler: BaseHTTPRequestHandler) -> None:
        handler.close_connection = True
        handler.connection.shutdown(socket.SHUT_RDWR)


_bound: List[socket.socket] = []


def closed_endpoint() -> str:
    """Returns an address on which nothing listens, and which no other process can take: the port
    stays bound until this process ends."""
    _bound.append(socket.socket())
    _bound[-1].bind(("127.0.0.1", 0))
    return f"127.0.0.1:{_bound[-1].getsockname()[1]}"


def unexpected(request: Request) -> Reply:
    raise AssertionError(f"unexpected request: {request.method} {request.target}")


REGISTERED: Dict[str, Any] = {
    "app": "pay",
    "id": "a",
    "incarnation": 7,
    "session": "3",
    "ttl": "15s",
    "heartbeat_interval": "5s",
    "revision": 7,
}
