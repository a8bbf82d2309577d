"""A cluster of three real nodes, started by `roster dev`, with helpers to write and read its data."""

from __future__ import annotations

import contextlib
import ctypes
import http.client
import itertools
import json
import os
import re
import shlex
import shutil
import signal
import socket
import struct
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, TypeVar
from urllib.parse import quote

Json = dict[str, Any]
T = TypeVar("T")

NODES = ("1", "2", "3")

# Default timeout for a condition, in seconds.
TIMEOUT = 60.0

# An election timeout long enough that a busy machine causes no elections.
ELECTION_TIMEOUT = "1s"

# TTL of instances that have to outlive the tests without heartbeats.
LONG = "24h"

# Number of instances in one batch request.
BATCH = 5_000

# Each process takes its ports from a block of this size. The blocks lie below the ports that
# `roster dev` and the kernel pick, and above the ports that browsers block.
BLOCK = 250
BLOCKS = range(11_000, 20_000, BLOCK)

PR_SET_PDEATHSIG = 1
NETLINK_SOCK_DIAG, SOCK_DIAG_BY_FAMILY, NLM_F_REQUEST = 4, 20, 1


class ApiError(Exception):
    """An error response from the API."""

    def __init__(self, status: int, problem: Json) -> None:
        super().__init__(f"{status} {problem}")
        self.status = status
        self.code = problem.get("code")


def wait_until(what: str, condition: Callable[[], T | None], timeout: float = TIMEOUT) -> T:
    """Polls the condition until it is truthy, and returns its value. `what` names the condition in errors."""
    until = time.monotonic() + timeout
    while time.monotonic() < until:
        value = condition()
        if value:
            return value
        time.sleep(0.1)
    raise AssertionError(f"timed out after {timeout:.0f} seconds waiting until {what}")


def to(*parts: str) -> str:
    """Returns a path below /v1/ with each part as one encoded segment."""
    return "/v1/" + "/".join(quote(part, safe="") for part in parts)


def toml(value: Any) -> str:
    """Returns a value as TOML, in one line."""
    if isinstance(value, dict):
        return "{" + ", ".join(f"{json.dumps(key)} = {toml(each)}" for key, each in value.items()) + "}"
    return f"[{', '.join(map(toml, value))}]" if isinstance(value, list) else json.dumps(value)


class Cluster:
    """Three node processes, each with its own data directory."""

    OPTIONS: tuple[str, ...] = ()

    def __init__(self, roster: str, directory: Path) -> None:
        self._roster = roster
        self._directory = directory
        self._log = directory / "log"
        self._processes: list[subprocess.Popen[bytes]] = []
        self._commands: dict[str, list[str]] = {}
        api, self._peer = free_row(len(NODES)), free_row(len(NODES))
        self.api = dict(zip(NODES, itertools.count(api)))
        dev = self._spawn(
            roster, "dev", f"--api-port={api}", f"--peer-port={self._peer}", f"--data-dir={directory}", "--log=warn",
            "--no-agent", *self.OPTIONS,
        )  # fmt: skip
        wait_until("the cluster is ready", lambda: "Stop with Ctrl-C" in self._log.read_text() or dev.poll())
        listed = re.findall(r"node (\d+) +\S+ +\(pid (\d+)\)", self._log.read_text())
        assert listed, f"roster dev exited:\n{self._log.read_text()}"
        self._running = {node: int(pid) for node, pid in listed}

    def _spawn(self, *command: str) -> subprocess.Popen[bytes]:
        environment = {name: value for name, value in os.environ.items() if not name.startswith("ROSTER")}
        environment["ROSTER_ELECTION_TIMEOUT"] = ELECTION_TIMEOUT
        with open(self._log, "ab") as log:
            process = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=environment, preexec_fn=end_with_parent
            )
        self._processes.append(process)
        return process

    def start(self) -> None:
        """Restarts all nodes after they were stopped."""
        for node in NODES:
            self.start_node(node)
        for node in NODES:
            self.wait_until_ready(node)

    def start_node(self, node: str, *settings: str) -> None:
        """Restarts a node that was killed."""
        self._running[node] = self._spawn(*self._commands[node], *settings).pid

    def join(self, node: str) -> None:
        """Adds a node to the running cluster, as a non-voting member (a standby)."""
        self.api[node], peer = free_ports(2)
        self._commands[node] = [
            self._roster, "serve", f"--node-id={node}", f"--join=127.0.0.1:{self._peer}", "--log=warn",
            f"--data-dir={self._directory}/node-{node}", f"--listen=127.0.0.1:{self.api[node]}", f"--peer-listen=127.0.0.1:{peer}",
        ]  # fmt: skip
        self.start_node(node)
        self.wait_until_ready(node)

    def wait_until_ready(self, node: str) -> None:
        def ready() -> bool:
            assert not self._has_ended(self._running[node]), f"node {node} exited:\n{self._log.read_text()}"
            with contextlib.suppress(OSError):
                return self._send(node, "GET", "/readyz")[0] == 200
            return False

        wait_until(f"node {node} is ready", ready)

    def _has_ended(self, pid: int) -> bool:
        return any(process.pid == pid and process.poll() is not None for process in self._processes)

    def kill(self, node: str) -> None:
        """Kills a node without notice, like the loss of a machine."""
        pid = self._running.pop(node)
        os.kill(pid, signal.SIGKILL)
        if node in self._commands:
            wait_until(f"node {node} has ended", lambda: self._has_ended(pid))
        else:
            advice = re.compile(rf"node {node} exited: .* start it again with: (.*)\n")
            found = wait_until(f"node {node} has ended", lambda: advice.search(self._log.read_text()))
            self._commands[node] = shlex.split(found[1])

    @contextlib.contextmanager
    def frozen(self, node: str) -> Iterator[None]:
        """Pauses a node like a machine that hangs: its connections stay open, but it does not respond."""
        pid = self._running.pop(node)
        os.kill(pid, signal.SIGSTOP)
        try:
            yield
        finally:
            os.kill(pid, signal.SIGCONT)
            self._running[node] = pid

    def stop(self) -> None:
        for node in list(self._running):
            self.kill(node)

    def close(self) -> None:
        """Kills all processes. When `roster dev` exits, the kernel kills its nodes."""
        for process in self._processes:
            process.kill()
            process.wait()

    def recreate(self) -> None:
        """Empties all disks, and starts a new cluster at the same addresses."""
        self.stop()
        for node in NODES:
            shutil.rmtree(self._directory / f"node-{node}")
        self.start()

    def base(self, node: str) -> str:
        return f"http://127.0.0.1:{self.api[node]}"

    def leader(self) -> str:
        """Waits for a running leader and returns its id."""
        return wait_until("the cluster has a running leader", self._leader)

    def _leader(self) -> str | None:
        leader = self.get("/v1/cluster")["leader"]
        return leader if leader in self._running else None

    def call(self, method: str, path: str, body: Json | None = None, node: str | None = None) -> Any:
        """Sends a request to a running node and returns the response. Retries while the cluster has no leader, which
        can happen on a busy machine; all requests of the tests are safe to retry."""
        until = time.monotonic() + TIMEOUT
        while True:
            status, text = self._send(node or next(iter(self._running)), method, path, body)
            if status < 300:
                return json.loads(text) if text else None
            if status not in (429, 503, 504) or time.monotonic() > until:
                raise ApiError(status, json.loads(text or b"{}"))
            time.sleep(0.1)

    def _send(self, node: str, method: str, path: str, body: Json | None = None) -> tuple[int, bytes]:
        """Sends one request to a node, and returns the status and the body of the response."""
        connection = self._connect(node)
        with contextlib.closing(connection):
            connection.request(method, path, None if body is None else json.dumps(body), {"Content-Type": "application/json"})
            response = connection.getresponse()
            return response.status, response.read()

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
            rejected = [result for result in results if "code" in result]
            assert not rejected, f"{len(rejected)} registrations rejected, such as {rejected[0]}"

    def add_host(self, host: str, apps: list[str], address: str = "10.0.0.1", ttl: str = LONG) -> None:
        """Opens a session like an agent's, with an instance of each app, but sends no heartbeats for it."""
        session = self.call("POST", "/v1/sessions", {"ttl": ttl, "name": "agent", "host": {"name": host, "address": address}})
        for app in apps:
            body = {"ip": address, "port": 8080, "hostname": host, "session": session["session"]}
            self.call("PUT", to("apps", app, "instances", f"{app}@{host}"), body)

    def start_agent(self, host: str, services: list[Json], *options: str) -> subprocess.Popen[bytes]:
        """Starts an agent, and waits until its host has these services. Each service uses the keys of the agent's config file."""
        file = self._directory / f"{host}.toml"
        file.write_text(f"service = {toml(services)}")
        nodes = ",".join(map(self.base, NODES))
        agent = self._spawn(self._roster, "agent", f"--endpoint={nodes}", f"--hostname={host}", f"--file={file}", "--no-listen", *options)

        def is_registered() -> bool:
            assert agent.poll() is None, f"the agent exited:\n{self._log.read_text()}"
            return any(each["host"] == host and sum(each["counts"].values()) == len(services) for each in self.get("/v1/hosts")["hosts"])

        wait_until(f"{host} has its services", is_registered)
        return agent


class SecuredCluster(Cluster):
    """Nodes that require TLS and tokens. The tests' own requests use each node's Unix socket, which needs neither."""

    OPTIONS = ("--secure",)

    @property
    def ca_file(self) -> Path:
        return self._directory / "certs" / "ca.crt"

    def base(self, node: str) -> str:
        return f"https://127.0.0.1:{self.api[node]}"

    def _connect(self, node: str) -> http.client.HTTPConnection:
        connection = http.client.HTTPConnection("localhost", timeout=30)
        connection.sock = socket.socket(socket.AF_UNIX)
        connection.sock.connect(str(self._directory / f"node-{node}" / "admin.sock"))
        return connection


class RelayedCluster(Cluster):
    """Nodes that connect to each other through relays, so that a node can be cut off while its clients still reach it."""

    def __init__(self, roster: str, directory: Path) -> None:
        super().__init__(roster, directory)
        self._cut_off: str | None = None
        self._listeners: list[socket.socket] = []
        self.stop()
        for node, port, hidden in zip(NODES, itertools.count(self._peer), free_ports(len(NODES))):
            command = self._commands[node]
            command[command.index("--peer-listen") + 1] = f"127.0.0.1:{hidden}"
            self._listeners.append(socket.create_server(("127.0.0.1", port)))
            threading.Thread(target=self._accept, args=(self._listeners[-1], node, hidden), daemon=True).start()
        self.start()

    @contextlib.contextmanager
    def cut_off(self, node: str) -> Iterator[None]:
        """Holds back all traffic between this node and the others."""
        pid, self._cut_off = self._running.pop(node), node
        try:
            yield
        finally:
            self._running[node], self._cut_off = pid, None

    def close(self) -> None:
        super().close()
        for listener in self._listeners:
            listener.shutdown(socket.SHUT_RDWR)
            listener.close()

    def _accept(self, listener: socket.socket, node: str, hidden: int) -> None:
        with contextlib.suppress(OSError):
            while True:
                threading.Thread(target=self._connect_to, args=(listener.accept()[0], node, hidden), daemon=True).start()

    def _connect_to(self, caller: socket.socket, node: str, hidden: int) -> None:
        with contextlib.suppress(OSError), caller, socket.create_connection(("127.0.0.1", hidden)) as called:
            ends = (node, self._node_at(caller))
            threading.Thread(target=self._relay, args=(called, caller, ends), daemon=True).start()
            self._relay(caller, called, ends)

    def _relay(self, source: socket.socket, target: socket.socket, ends: tuple[str, str]) -> None:
        with contextlib.suppress(OSError):
            target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while data := source.recv(65_536):
                while self._cut_off in ends:
                    time.sleep(0.05)
                target.sendall(data)
        with contextlib.suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)

    def _node_at(self, accepted: socket.socket) -> str:
        """Returns the node at the other end of a connection."""
        other_end = f"socket:[{inode_of_peer(accepted)}]"
        for node, pid in list(self._running.items()):
            for file in Path(f"/proc/{pid}/fd").iterdir():
                with contextlib.suppress(OSError):
                    if os.readlink(file) == other_end:
                        return node
        # The node that is cut off does not count as running.
        return self._cut_off or ""


def inode_of_peer(accepted: socket.socket) -> int:
    """Asks the kernel for the other socket of a local connection, as in sock_diag(7). Reading /proc/net/tcp instead takes
    seconds once other tests have left thousands of closed connections."""
    (source, source_port), (target, target_port) = accepted.getpeername(), accepted.getsockname()
    request = struct.pack("=BBxxi", socket.AF_INET, socket.IPPROTO_TCP, -1)
    request += struct.pack("!HH16s16sIii", source_port, target_port, socket.inet_aton(source), socket.inet_aton(target), 0, -1, -1)
    with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, NETLINK_SOCK_DIAG) as kernel:
        kernel.send(struct.pack("=IHH8x", 16 + len(request), SOCK_DIAG_BY_FAMILY, NLM_F_REQUEST) + request)
        return int.from_bytes(kernel.recv(4_096)[84:88], sys.byteorder)


def listen(port: int) -> socket.socket | None:
    with contextlib.suppress(OSError):
        return socket.create_server(("127.0.0.1", port))
    return None


def own_ports() -> Iterator[int]:
    """Yields the free ports of a block in order. The block's first port stays bound, so that no other process takes the block."""
    with next(filter(None, map(listen, BLOCKS))) as claim:
        first = claim.getsockname()[1]
        for port in itertools.cycle(range(first + 1, first + BLOCK)):
            if probe := listen(port):
                probe.close()
                yield port


PORTS = own_ports()


def free_ports(count: int) -> list[int]:
    """Returns ports that are free at the moment, and that neither an outgoing connection nor another test takes while a
    node is stopped."""
    return list(itertools.islice(PORTS, count))


def free_row(count: int) -> int:
    """Returns the first of `count` consecutive free ports."""
    while (ports := free_ports(count))[-1] != ports[0] + count - 1:
        pass
    return ports[0]


def end_with_parent() -> None:
    """Makes the kernel kill this process when its parent exits, even if the parent is killed."""
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)


@contextlib.contextmanager
def running_cluster(kind: type[Cluster] = Cluster) -> Iterator[Cluster]:
    """Runs a cluster. The environment variable ROSTER is the path of the `roster` binary."""
    with tempfile.TemporaryDirectory(prefix="cluster-", ignore_cleanup_errors=True) as directory:
        with contextlib.closing(kind(os.environ["ROSTER"], Path(directory))) as cluster:
            yield cluster
