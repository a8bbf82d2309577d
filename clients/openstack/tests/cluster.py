"""Clusters of three real nodes, for tests that stop nodes."""

from __future__ import annotations

import contextlib
import os
import random
import re
import shutil
import signal
import socket
import subprocess
import time
import urllib.request
from pathlib import Path
from typing import Any, Callable, Dict, Iterator, List, Set, TypeVar

import json

import pytest

T = TypeVar("T")

TIMEOUT_SECONDS = 60.0

ROSTER = os.environ.get("ROSTER_BINARY", "")
"""Path of the ``roster`` executable."""

ENDPOINT = os.environ.get("ROSTER_ENDPOINT", "")
"""Addresses of a running cluster, ``host:port,host:port``."""

needs_binary = pytest.mark.skipif(not ROSTER, reason="ROSTER_BINARY is not set")
needs_cluster = pytest.mark.skipif(not ENDPOINT, reason="ROSTER_ENDPOINT is not set")


def wait_for(condition: Callable[[], T], what: str, timeout: float = TIMEOUT_SECONDS) -> T:
    """Waits until the condition returns a true value and returns it. Fails after ``timeout``
    seconds."""
    until = time.monotonic() + timeout
    while not (value := condition()):
        assert time.monotonic() < until, f"timed out waiting for {what}"
        time.sleep(0.05)
    return value


class Cluster:
    """A cluster of three nodes, started by ``roster dev``."""

    def __init__(self, directory: Path) -> None:
        api, peer = free_rows()
        self._addresses = [f"127.0.0.1:{api + node}" for node in range(3)]
        self.endpoint = ",".join(self._addresses)
        self._log = directory / "roster.log"
        self._data = directory / "data"
        self._command = [ROSTER, "dev", "--api-port", str(api), "--peer-port", str(peer)]
        self._command += ["--data-dir", str(self._data), "--log", "warn"]
        self._process = self._start()

    def _start(self) -> subprocess.Popen[bytes]:
        with open(self._log, "w", encoding="utf-8") as log:
            return subprocess.Popen(
                self._command, stdout=log, stderr=subprocess.STDOUT, stdin=subprocess.DEVNULL
            )

    def recreate(self) -> None:
        """Stops all nodes, empties their disks and restarts them, which creates a new cluster at
        the same addresses."""
        self.stop()
        shutil.rmtree(self._data)
        self._process = self._start()
        self.wait_until_ready()

    def wait_until_ready(self) -> None:
        wait_for(self._ready, "a ready cluster")

    def _ready(self) -> bool:
        assert self._process.poll() is None, f"roster dev exited: {self._log.read_text()}"
        with contextlib.suppress(OSError):
            for address in self._addresses:
                urllib.request.urlopen(f"http://{address}/readyz", timeout=2).close()
            return len(self._pids()) == 3
        return False

    def _pids(self) -> Dict[str, int]:
        matches = re.findall(r"node (\d+)\s+\S+\s+\(pid (\d+)\)", self._log.read_text())
        return {node: int(pid) for node, pid in matches}

    def leader(self) -> str:
        """Returns the id of the leader."""
        return wait_for(self._leader, "a leader")

    def _leader(self) -> str:
        for address in self._addresses:
            with contextlib.suppress(OSError, ValueError):
                with urllib.request.urlopen(f"http://{address}/v1/node", timeout=2) as response:
                    leader = json.load(response).get("leader")
                    if leader:
                        return str(leader)
        return ""

    def signal(self, node: str, number: signal.Signals) -> None:
        os.kill(self._pids()[node], number)

    def kill(self, node: str) -> None:
        """Kills a node, like a crash."""
        self.signal(node, signal.SIGKILL)

    def nodes(self) -> List[str]:
        return sorted(self._pids())

    def stop(self) -> None:
        if self._process.poll() is None:
            for node in self.nodes():
                with contextlib.suppress(ProcessLookupError):
                    self.signal(node, signal.SIGCONT)
            self._process.terminate()
        self._process.wait(TIMEOUT_SECONDS)


@contextlib.contextmanager
def cluster(directory: Path) -> Iterator[Cluster]:
    running = Cluster(directory)
    try:
        running.wait_until_ready()
        yield running
    finally:
        running.stop()


def free_rows() -> tuple[int, int]:
    """Finds two ranges of three consecutive free ports, and returns the first port of each."""
    first = _free_row(set())
    return first, _free_row(set(range(first, first + 3)))


def _free_row(taken: Set[int]) -> int:
    while True:
        # Stay below the ephemeral ports, which the system gives to outgoing connections and to
        # other tests.
        first = random.randrange(20_000, 32_000)
        row = set(range(first, first + 3))
        if not row & taken and all(_is_free(port) for port in row):
            return first


def _is_free(port: int) -> bool:
    with contextlib.suppress(OSError, OverflowError), socket.socket() as probe:
        probe.bind(("127.0.0.1", port))
        return True
    return False


def call(endpoint: str, method: str, path: str) -> Any:
    """Sends a request to the first node of a cluster and returns the JSON response."""
    request = urllib.request.Request(f"http://{endpoint.split(',')[0]}{path}", method=method)
    with urllib.request.urlopen(request, timeout=10) as response:
        return json.load(response)
