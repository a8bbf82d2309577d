"""A cluster of three real nodes, and requests to fill and to read it."""

from __future__ import annotations

import contextlib
import ctypes
import http.client
import itertools
import json
import os
import random
import shutil
import signal
import socket
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, TypeVar
from urllib.parse import quote

Json = dict[str, Any]
T = TypeVar("T")

NODES = ("1", "2", "3")

# Default time limit for a condition, in seconds.
TIMEOUT = 60.0

# An election timeout long enough that a busy machine causes no elections.
ELECTION_TIMEOUT = "1s"

# TTL of instances that have to outlive the tests without heartbeats.
LONG = "24h"

# Number of instances in one batch request.
BATCH = 5_000

# Each pytest worker has ports of its own, below those that the kernel hands out.
FIRST_PORT = 10_000 + int(os.environ.get("PYTEST_XDIST_WORKER", "gw0")[2:]) % 8 * 2_500
PORTS = itertools.cycle(random.sample(range(FIRST_PORT, FIRST_PORT + 2_500), 2_500))

PR_SET_PDEATHSIG = 1


class ApiError(Exception):
    """An error answer of the API."""

    def __init__(self, status: int, problem: Json) -> None:
        super().__init__(f"{status} {problem}")
        self.status = status
        self.code = problem.get("code")


def wait_until(what: str, condition: Callable[[], T | None], timeout: float = TIMEOUT) -> T:
    """Waits for a true value of the condition, and returns this value. `what` names the condition in errors."""
    until = time.monotonic() + timeout
    while time.monotonic() < until:
        answer = condition()
        if answer:
            return answer
        time.sleep(0.1)
    raise AssertionError(f"timed out after {timeout:.0f} seconds waiting until {what}")


def to(*parts: str) -> str:
    """Returns a path below /v1/ with each part as one encoded segment."""
    return "/v1/" + "/".join(quote(part, safe="") for part in parts)


class Cluster:
    """Three node processes, each with its own data directory."""

    def __init__(self, roster: str, folder: Path) -> None:
        self._roster = roster
        self._folder = folder
        ports = free_ports(2 * len(NODES))
        self.api = dict(zip(NODES, ports[: len(NODES)]))
        self._peers = dict(zip(NODES, ports[len(NODES) :]))
        self._running: dict[str, subprocess.Popen[bytes]] = {}

    def start(self) -> None:
        for node in NODES:
            self.start_node(node)
        for node in NODES:
            self.wait_until_ready(node)

    def start_node(self, node: str, *settings: str) -> None:
        members = ",".join(f"{each}=127.0.0.1:{self._peers[each]}" for each in NODES)
        origin = ["--cluster", members] if node in NODES else ["--join", f"127.0.0.1:{self._peers[NODES[0]]}"]
        environment = {name: value for name, value in os.environ.items() if not name.startswith("ROSTER")}
        with open(self.log(node), "ab") as log:
            self._running[node] = subprocess.Popen(
                [
                    self._roster, "serve", "--node-id", node, *origin, "--log", "warn",
                    "--election-timeout", ELECTION_TIMEOUT,
                    "--data-dir", str(self._folder / f"node-{node}"),
                    "--listen", f"127.0.0.1:{self.api[node]}",
                    "--peer-listen", f"127.0.0.1:{self._peers[node]}", *settings,
                ],
                stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=environment, preexec_fn=end_with_parent,
            )  # fmt: skip

    def join(self, node: str) -> None:
        """Adds a node to the running cluster, as a non-voting member (a standby)."""
        self.api[node], self._peers[node] = free_ports(2)
        self.start_node(node)
        self.wait_until_ready(node)

    def wait_until_ready(self, node: str) -> None:
        def ready() -> bool:
            if self._running[node].poll() is not None:
                raise AssertionError(f"node {node} exited:\n{self.log(node).read_text()}")
            with contextlib.suppress(OSError):
                return self._send(node, "GET", "/readyz")[0] == 200
            return False

        wait_until(f"node {node} is ready", ready)

    def kill(self, node: str) -> None:
        """Kills a node without notice, like the loss of a machine."""
        process = self._running.pop(node)
        process.send_signal(signal.SIGKILL)
        process.wait()

    @contextlib.contextmanager
    def frozen(self, node: str) -> Iterator[None]:
        """Stops a node like a machine that hangs: its connections stay open, but it does not answer."""
        process = self._running.pop(node)
        process.send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            process.send_signal(signal.SIGCONT)
            self._running[node] = process

    def stop(self) -> None:
        for node in list(self._running):
            self.kill(node)

    def recreate(self) -> None:
        """Empties all disks, and starts a new cluster at the same addresses."""
        self.stop()
        for node in NODES:
            shutil.rmtree(self._folder / f"node-{node}")
        self.start()

    def log(self, node: str) -> Path:
        return self._folder / f"node-{node}.log"

    def base(self, node: str) -> str:
        return f"http://127.0.0.1:{self.api[node]}"

    def leader(self) -> str:
        """Waits for a running leader and returns its node."""
        return wait_until("the cluster has a running leader", self._leader)

    def _leader(self) -> str | None:
        leader = self.get("/v1/cluster")["leader"]
        return leader if leader in self._running else None

    def call(self, method: str, path: str, body: Json | None = None, node: str | None = None) -> Any:
        """Sends a request to a running node and returns the answer. Retries while the cluster has no leader, which
        can happen on a busy machine; all requests of the tests are safe to repeat."""
        until = time.monotonic() + TIMEOUT
        while True:
            status, text = self._send(node or next(iter(self._running)), method, path, body)
            if status < 300:
                return json.loads(text) if text else None
            if status not in (429, 503, 504) or time.monotonic() > until:
                raise ApiError(status, json.loads(text or b"{}"))
            time.sleep(0.1)

    def _send(self, node: str, method: str, path: str, body: Json | None = None) -> tuple[int, bytes]:
        """Returns the status and the text of a node's answer."""
        connection = self._connect(node)
        with contextlib.closing(connection):
            connection.request(method, path, None if body is None else json.dumps(body), {"Content-Type": "application/json"})
            answer = connection.getresponse()
            return answer.status, answer.read()

    def _connect(self, node: str) -> http.client.HTTPConnection:
        return http.client.HTTPConnection("127.0.0.1", self.api[node], timeout=30)

    def get(self, path: str, node: str | None = None) -> Any:
        return self.call("GET", path, node=node)

    def metrics(self, node: str) -> str:
        return self._send(node, "GET", "/metrics")[1].decode()

    def register(self, app: str, instance: str, **fields: Any) -> Json:
        body = {"ip": "10.0.0.1", "port": 8080, "ttl": LONG, **fields}
        return self.call("PUT", to("apps", app, "instances", instance), body)

    def register_all(self, items: list[Json]) -> None:
        """Registers instances in batches; each item has its app and id."""
        for begin in range(0, len(items), BATCH):
            batch = [{"op": "register", "ttl": LONG, **item} for item in items[begin : begin + BATCH]]
            results = self.call("POST", "/v1/instances:batch", {"items": batch})["results"]
            refused = [result for result in results if "code" in result]
            assert not refused, f"{len(refused)} registrations refused, such as {refused[0]}"


class SecuredCluster(Cluster):
    """Nodes that require TLS and tokens. The tests' own requests use each node's Unix socket, which needs neither."""

    def start(self) -> None:
        nodes = [f"{node}=127.0.0.1" for node in NODES]
        subprocess.run([self._roster, "cert", "create", self._folder / "certs", *nodes], check=True, stdout=subprocess.DEVNULL)
        super().start()

    def start_node(self, node: str, *settings: str) -> None:
        super().start_node(node, "--certs", str(self._folder / "certs" / node), *settings)

    @property
    def ca_file(self) -> Path:
        return self._folder / "certs" / "ca.crt"

    def base(self, node: str) -> str:
        return f"https://127.0.0.1:{self.api[node]}"

    def _connect(self, node: str) -> http.client.HTTPConnection:
        connection = http.client.HTTPConnection("localhost", timeout=30)
        connection.sock = socket.socket(socket.AF_UNIX)
        connection.sock.connect(str(self._folder / f"node-{node}" / "admin.sock"))
        return connection


def free_ports(count: int) -> list[int]:
    """Returns ports that are free at the moment, and that neither an outgoing connection nor a test of another pytest
    worker takes while a node is stopped."""

    def is_free(port: int) -> bool:
        with socket.socket() as probe, contextlib.suppress(OSError):
            probe.bind(("127.0.0.1", port))
            return True
        return False

    return list(itertools.islice(filter(is_free, PORTS), count))


def end_with_parent() -> None:
    """Makes the kernel kill this process when its parent ends, even if the parent is killed."""
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)


@contextlib.contextmanager
def running_cluster(kind: type[Cluster] = Cluster) -> Iterator[Cluster]:
    """Runs a cluster. The environment variable ROSTER is the path of the program `roster`."""
    folder = Path(tempfile.mkdtemp(prefix="cluster-"))
    cluster = kind(os.environ["ROSTER"], folder)
    try:
        cluster.start()
        yield cluster
    finally:
        cluster.stop()
        shutil.rmtree(folder, ignore_errors=True)
