"""Starts client processes for a test, and shows their logs if it fails."""

from __future__ import annotations

import contextlib
import os
import select
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from cluster import TIMEOUT, Cluster, end_with_parent, running_cluster, wait_until

LANGUAGES = ["rust", "python", "go", "java"]
BOOTS = ["boot-3", "boot-4"]


def pytest_configure() -> None:
    # SIGTERM raises KeyboardInterrupt, so that the fixtures stop the processes that they started.
    signal.signal(signal.SIGTERM, signal.default_int_handler)


def go(binary: str) -> list[str]:
    return [f"{os.environ['GO_BINARIES']}/{binary}"]


def java(main: str, classes: str | None = None) -> list[str]:
    options = ["-Xmx128m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-Djdk.httpclient.disableRetryConnect=true"]
    return ["java", *options, "-cp", classes or os.environ["JAVA_CLASSES"], f"drivers.{main}"]


def spring(boot: str, app: str, name: str, *more: str, profile: str = "web") -> list[str]:
    built = f"{os.environ['SPRING_BUILDS']}/{boot}/target"
    service = java("Service", f"{built}/classes:{built}/{'web' if profile == 'web' else 'dependency'}/*")
    return [*service, f"--spring.profiles.active={profile}", f"--spring.application.name={app}", f"--roster.instance.id={name}", *more]


def endpoints(cluster: Cluster, first: str = "1") -> str:
    return ",".join(f"127.0.0.1:{cluster.api[node]}" for node in sorted(cluster.api, key=lambda node: node != first))


def drain(cluster: Cluster, instance: str, wait: str) -> bool:
    """Drains an instance of the app pay. Returns whether all subscribers have acknowledged and none was skipped as stalled."""
    result = cluster.call("PUT", f"/v1/apps/pay/instances/{instance}/health?wait={wait}", {"status": "draining"})["drain"]
    return result["complete"] and not result["lagging"]


class Driver:
    """Controls a driver process, which wraps the client of one language. driver.py describes the commands."""

    def __init__(self, process: subprocess.Popen[bytes]) -> None:
        self.process = process

    def begin(self, command: str) -> None:
        self.process.stdin.write(f"{command}\n".encode())

    def has_replied(self, within: float = 0) -> bool:
        return bool(select.select([self.process.stdout], [], [], within)[0])

    def reply(self) -> str:
        assert self.has_replied(TIMEOUT), "the driver does not reply"
        line = self.process.stdout.readline().decode()
        assert line, "the driver has ended"
        return line.strip()

    def ask(self, command: str) -> str:
        self.begin(command)
        return self.reply()

    def do(self, *commands: str) -> Driver:
        for command in commands:
            assert self.ask(command) == "ok", command
        return self

    def until(self, command: str, expected: str) -> None:
        wait_until(f"`{command}` returns {expected!r}", lambda: self.ask(command) == expected)

    @contextlib.contextmanager
    def frozen(self) -> Iterator[None]:
        self.process.send_signal(signal.SIGSTOP)
        yield
        self.process.send_signal(signal.SIGCONT)


class Processes:
    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.started: list[subprocess.Popen[bytes]] = []

    def start(self, command: list[str], nodes: str, output: object = None, **settings: str) -> subprocess.Popen[bytes]:
        """Starts a process that is a client of these nodes. By default, its output goes to its log."""
        with open(self.directory / f"{len(self.started)}.log", "w") as log:
            print(command[0], *command[-3:], file=log, flush=True)
            process = subprocess.Popen(
                command, bufsize=0, stdin=subprocess.PIPE, stdout=output or log, stderr=log, preexec_fn=end_with_parent,
                env={**os.environ, "ROSTER_ENDPOINT": nodes, **settings},
            )  # fmt: skip
        self.started.append(process)
        return process

    def driver(self, language: str, nodes: str, **settings: str) -> Driver:
        command = {
            "rust": [str(Path(os.environ["ROSTER"]).with_name("conformance-driver"))],
            "python": [sys.executable, str(Path(__file__).with_name("driver.py"))],
            "go": go("driver"),
            "java": java("Driver"),
        }[language]
        return Driver(self.start(command, nodes, subprocess.PIPE, **settings))


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with running_cluster() as started:
        yield started


@pytest.fixture
def processes(tmp_path: Path) -> Iterator[Processes]:
    processes = Processes(tmp_path)
    yield processes
    for number, process in enumerate(processes.started):
        process.kill()
        process.wait()
        first, *lines = (tmp_path / f"{number}.log").read_text().splitlines()
        print(first, *lines[-15:], sep="\n    ")
