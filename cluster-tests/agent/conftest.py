"""Starts processes for a test, and shows their logs if it fails."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest

from cluster import Cluster, end_with_parent, free_ports, running_cluster, wait_until

HTTP = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def pytest_configure() -> None:
    # SIGTERM raises KeyboardInterrupt, so that the fixtures stop the processes that they started.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    # Under nohup, children would ignore SIGHUP too. They do not inherit a handler.
    if signal.getsignal(signal.SIGHUP) == signal.SIG_IGN:
        signal.signal(signal.SIGHUP, lambda *_: None)


def fetch(url: str) -> str:
    """Returns the body of a successful response, or an empty string if the request fails."""
    try:
        with HTTP.open(url, timeout=2) as response:
            return response.read().decode()
    except OSError:
        return ""


class Processes:
    def __init__(self, directory: Path, cluster: Cluster | None = None) -> None:
        self.directory = directory
        self.started: list[subprocess.Popen[bytes]] = []
        self._endpoints = ",".join(f"127.0.0.1:{port}" for port in (cluster.api.values() if cluster else []))

    def file(self, name: str, text: str) -> Path:
        (self.directory / name).write_text(text)
        return self.directory / name

    def start(self, *command: object) -> subprocess.Popen[bytes]:
        with open(self.directory / f"{len(self.started)}.log", "w") as log:
            print(*command, file=log, flush=True)
            process = subprocess.Popen(
                list(map(str, command)), stdin=subprocess.DEVNULL, stdout=log, stderr=log, cwd=self.directory,
                env={**os.environ, "ROSTER_SHUFFLE_ENDPOINTS": "false"}, preexec_fn=end_with_parent, start_new_session=True,
            )  # fmt: skip
        self.started.append(process)
        return process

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


def running(processes: Processes) -> Iterator[Processes]:
    yield processes
    for number, process in enumerate(processes.started):
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()
        first, *lines = (processes.directory / f"{number}.log").read_text().splitlines()
        print(first, *lines[-15:], sep="\n    ")
