"""Fixtures for a secured cluster and its agents."""

from __future__ import annotations

import hashlib
import json
import os
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from cluster import NODES, Cluster, SecuredCluster, free_ports, running_cluster, wait_until
from processes import ProcessGroup, fetch, prepare_signals, running

TOKEN = "rst_hosts_" + "A" * 43


def pytest_configure() -> None:
    prepare_signals()


class Site(ProcessGroup):
    """A cluster, and the programs that use it."""

    def __init__(self, directory: Path, cluster: SecuredCluster) -> None:
        super().__init__(directory)
        self.cluster = cluster
        grants = ["join *", "write-keys *"]
        cluster.call("PUT", "/v1/tokens/hosts", {"grants": grants, "sha256": hashlib.sha256(TOKEN.encode()).hexdigest()})
        self.file("token", TOKEN).chmod(0o600)

    def run(self, *command: object, succeeds: bool = True) -> str:
        """Runs a command to its end, and returns its output."""
        result = subprocess.run(list(map(str, command)), cwd=self.directory, capture_output=True, text=True, timeout=180)
        assert (result.returncode == 0) == succeeds, f"{command} exited with {result.returncode}:\n{result.stdout}{result.stderr}"
        return result.stdout if succeeds else result.stdout + result.stderr

    def disturb_leader(self, seconds: float) -> None:
        """Kills Roster's leader, and then freezes the next one. Each stays away for this long."""
        killed = self.cluster.leader()
        self.cluster.kill(killed)
        time.sleep(seconds)
        self.cluster.start_node(killed)
        self.cluster.wait_until_ready(killed)
        with self.cluster.frozen(frozen := self.cluster.leader()):
            time.sleep(seconds)
        self.cluster.wait_until_ready(frozen)


class Agent:
    """An agent that starts at Roster's leader, so that the leader's failure hits it hardest."""

    def __init__(self, site: Site, name: str) -> None:
        self._site, self._name = site, name
        [self.port] = free_ports(1)
        self.address = f"127.0.0.1:{self.port}"
        self.start()

    def start(self) -> None:
        cluster = self._site.cluster
        leader = cluster.leader()
        nodes = ",".join(map(cluster.base, sorted(NODES, key=lambda node: node != leader)))
        self.process = self._site.start(
            "env", "ROSTER_TOKEN_FILE=token", os.environ["ROSTER"], "agent", f"--endpoint={nodes}", f"--ca-file={cluster.ca_file}",
            f"--hostname={self._name}", "--ip=127.0.0.1", f"--listen={self.address}", f"--data-dir={self._name}-agent",
        )  # fmt: skip
        wait_until("the agent is ready", lambda: fetch(f"http://{self.address}/readyz"))

    def restart(self) -> None:
        self.process.terminate()
        self.process.wait()
        self.start()

    def get(self, path: str) -> Any:
        """Returns the JSON of a successful response, or else None."""
        return json.loads(fetch(f"http://{self.address}/v1/{path}") or "null")


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with running_cluster(SecuredCluster) as started:
        yield started


@pytest.fixture
def site(cluster: SecuredCluster, tmp_path: Path) -> Iterator[Site]:
    yield from running(Site(tmp_path, cluster))


@pytest.fixture
def agent(site: Site) -> Agent:
    return Agent(site, "host-1")
