"""Clusters of three real nodes, which tests may freeze and kill."""

from __future__ import annotations

import signal
import time
from pathlib import Path
from typing import Any, Callable, Optional, Set

from .. import cluster as dev

BINARY = dev.ROSTER


def wait_until(condition: Callable[[], Any], what: str) -> None:
    """Waits until the condition is true. Fails after a timeout."""
    begun = time.monotonic()
    while not condition():
        waited = time.monotonic() - begun
        assert waited < dev.TIMEOUT_SECONDS, f"timed out waiting for {what}"
        # Poll less often as the wait gets longer, since polling keeps the nodes busy.
        time.sleep(min(0.005 + waited / 10, 0.1))


class Cluster:
    """The nodes of ``roster dev`` by their positions in ``endpoints``: 0, 1 and 2."""

    def __init__(self, directory: Path) -> None:
        self._running = dev.cluster(directory)
        self._silent: Set[int] = set()

    def __enter__(self) -> Cluster:
        self._dev = self._running.__enter__()
        self.endpoints = self._dev.endpoint.split(",")
        return self

    def __exit__(self, *error: Any) -> None:
        self._running.__exit__(*error)

    def kill(self, node: int) -> None:
        self._dev.kill(str(node + 1))
        self._silent.add(node)

    def freeze(self, node: int) -> None:
        self._dev.signal(str(node + 1), signal.SIGSTOP)
        self._silent.add(node)

    def thaw(self, node: int) -> None:
        self._dev.signal(str(node + 1), signal.SIGCONT)
        self._silent.discard(node)

    def leader(self) -> Optional[int]:
        """Returns the node that reports itself as leader, or ``None``."""
        for node in {0, 1, 2} - self._silent:
            if dev.call(self.endpoints[node], "GET", "/v1/node")["role"] == "leader":
                return node
        return None
