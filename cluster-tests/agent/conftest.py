"""Fixtures that start a cluster, agents and other programs."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from cluster import Cluster, free_ports, running_cluster, wait_until
from processes import ProcessGroup, prepare_signals, running


def pytest_configure() -> None:
    prepare_signals()


class Processes(ProcessGroup):
    def __init__(self, directory: Path, cluster: Cluster | None = None) -> None:
        super().__init__(directory)
        self._endpoints = ",".join(f"127.0.0.1:{port}" for port in (cluster.api.values() if cluster else []))

    def roster(self, command: str, *arguments: object) -> subprocess.Popen[bytes]:
        return self.start(os.environ["ROSTER"], command, "--endpoint", self._endpoints, *arguments)

    def agent(self, name: str, *arguments: object, dns: str | None = None) -> Agent:
        port, free = free_ports(2)
        dns = dns or f"127.0.0.1:{free}"
        options = [f"--hostname={name}", f"--listen=127.0.0.1:{port}", f"--dns={dns}", "--dns-app=*"]
        agent = Agent(self.roster("agent", *options, *arguments), port, dns)
        wait_until("the agent serves DNS", lambda: agent.dig("roster", "SOA") or agent.dig("consul", "SOA"))
        return agent

    def nginx(self, name: str, http: str) -> list[object]:
        """Returns the command that runs nginx with this content of its `http` block."""
        paths = "".join(f"{kind}_temp_path {self.directory};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
        text = f"daemon off; user nobody nogroup; pid {self.directory}/{name}.pid; events {{}} http {{ access_log off; {paths} {http} }}"
        return ["nginx", "-e", "stderr", "-c", self.file(f"{name}.conf", text)]


class Agent:
    def __init__(self, process: subprocess.Popen[bytes], port: int, dns: str) -> None:
        self.process, self.port, self.dns = process, port, dns

    def dig(self, name: str, *more: str) -> set[str]:
        """Queries the agent with dig and returns the records. The set is empty if there is no response."""
        ip, port = self.dns.split(":")
        result = subprocess.run(["dig", f"@{ip}", "-p", port, "+short", name, *more], capture_output=True, text=True)
        return set(result.stdout.splitlines()) if result.returncode == 0 else set()


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with running_cluster() as started:
        yield started


@pytest.fixture
def processes(cluster: Cluster, tmp_path: Path) -> Iterator[Processes]:
    yield from running(Processes(tmp_path, cluster))


@pytest.fixture
def alone(tmp_path: Path) -> Iterator[Processes]:
    """Like `processes`, but without a cluster, for a test that starts its own nodes."""
    yield from running(Processes(tmp_path))
