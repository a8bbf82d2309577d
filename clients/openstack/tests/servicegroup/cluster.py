"""Clusters of three real nodes, which tests may freeze and kill. The environment variable
ROSTER_BINARY is the path of the ``roster`` executable."""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import time
import urllib.request
from pathlib import Path
from types import TracebackType
from typing import Any, Callable, Dict, List, Optional, Type

PROGRAM = os.environ.get("ROSTER_BINARY", "")

TIMEOUT_SECONDS = 60.0


def wait_until(condition: Callable[[], Any], what: str) -> None:
    """Waits until the condition is true. Fails after a timeout."""
    begun = time.monotonic()
    while not condition():
        waited = time.monotonic() - begun
        assert waited < TIMEOUT_SECONDS, f"timed out waiting for {what}"
        # Poll less often as the wait gets longer, since polling keeps the nodes busy.
        time.sleep(min(0.005 + waited / 10, 0.1))


class Cluster:
    """A cluster of the nodes 0, 1 and 2."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._ports = _free_ports(6)
        self._nodes: Dict[int, subprocess.Popen[bytes]] = {}
        self._frozen: List[int] = []
        self.endpoints = [f"127.0.0.1:{port}" for port in self._ports[:3]]

    def __enter__(self) -> Cluster:
        try:
            for node in range(3):
                self.start(node)
            wait_until(
                lambda: self.leader() is not None and all(map(self._ready, range(3))), "nodes"
            )
        except BaseException:
            self.stop()
            raise
        return self

    def __exit__(
        self,
        kind: Optional[Type[BaseException]],
        error: Optional[BaseException],
        trace: Optional[TracebackType],
    ) -> None:
        self.stop()

    def stop(self) -> None:
        """Stops all nodes."""
        for node in list(self._nodes):
            self.thaw(node)
            self._nodes[node].terminate()
        for process in self._nodes.values():
            try:
                process.wait(20)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()

    def start(self, node: int) -> None:
        listed = ",".join(f"{n + 1}=127.0.0.1:{self._ports[3 + n]}" for n in range(3))
        with open(self._folder / f"node-{node}.log", "ab") as log:
            self._nodes[node] = subprocess.Popen(
                [
                    *(PROGRAM, "serve", "--node-id", str(node + 1), "--cluster", listed),
                    *("--data-dir", str(self._folder / f"node-{node}"), "--log", "warn"),
                    *("--listen", f"127.0.0.1:{self._ports[node]}"),
                    *("--peer-listen", f"127.0.0.1:{self._ports[3 + node]}"),
                ],
                stdout=log,
                stderr=log,
            )

    def kill(self, node: int) -> None:
        process = self._nodes.pop(node)
        process.kill()
        process.wait()

    def freeze(self, node: int) -> None:
        self._nodes[node].send_signal(signal.SIGSTOP)
        self._frozen.append(node)

    def thaw(self, node: int) -> None:
        if node in self._frozen:
            self._frozen.remove(node)
            self._nodes[node].send_signal(signal.SIGCONT)

    def leader(self) -> Optional[int]:
        """Returns the node that reports itself as leader, or ``None``."""
        for node in self._nodes:
            status = self._get(node, "/v1/node") if node not in self._frozen else None
            if status is not None and status.get("role") == "leader":
                return node
        return None

    def _ready(self, node: int) -> bool:
        return self._get(node, "/readyz?verbose") is not None

    def _get(self, node: int, path: str) -> Optional[Dict[str, Any]]:
        try:
            with urllib.request.urlopen(
                f"http://{self.endpoints[node]}{path}", timeout=2
            ) as answer:
                body = answer.read()
        except OSError:
            return None
        try:
            value = json.loads(body)
        except ValueError:
            return {}
        return value if isinstance(value, dict) else {}


def _free_ports(count: int) -> List[int]:
    """Returns free ports."""
    sockets = [socket.socket() for _ in range(count)]
    try:
        for each in sockets:
            each.bind(("127.0.0.1", 0))
        return [each.getsockname()[1] for each in sockets]
    finally:
        for each in sockets:
            each.close()
