"""Starts processes for a test, and shows their logs if it fails."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import urllib.request
from collections.abc import Iterator
from pathlib import Path

from cluster import end_with_parent

HTTP = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def prepare_signals() -> None:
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


class ProcessGroup:
    """Processes that run in one directory, each with a log file."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.started: list[subprocess.Popen[bytes]] = []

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

    def log(self, process: subprocess.Popen[bytes]) -> str:
        return (self.directory / f"{self.started.index(process)}.log").read_text()


def running[Group: ProcessGroup](processes: Group) -> Iterator[Group]:
    """The body of a fixture: yields the processes, and kills them after the test."""
    yield processes
    for process in processes.started:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()
        first, *lines = processes.log(process).splitlines()
        print(first, *lines[-15:], sep="\n    ")
