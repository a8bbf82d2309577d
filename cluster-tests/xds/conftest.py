"""A host with an agent, its servers and its callers. Shows their logs if a test fails."""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterable, Iterator
from pathlib import Path

import pytest

from cluster import TIMEOUT, ApiError, Cluster, end_with_parent, free_ports, running_cluster, wait_until

HERE = Path(__file__).parent
ROSTER, BUILT = os.environ["ROSTER"], os.environ["CALLERS"]

# The tests choose the node of each agent; see `endpoints`.
IN_ORDER = {"ROSTER_SHUFFLE_ENDPOINTS": "false"}

CALLERS = {
    "python": [sys.executable, HERE / "caller.py"],
    "node": ["node", f"{BUILT}/node/caller.js"],
    "go": [f"{BUILT}/go/caller"],
    "java": ["java", "-Xmx128m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-cp", f"{BUILT}/java:{BUILT}/java/target/dependency/*", "XdsClient"],
}


def pytest_configure() -> None:
    # SIGTERM raises KeyboardInterrupt, so that the fixtures stop the processes that they started.
    signal.signal(signal.SIGTERM, signal.default_int_handler)


def example(language: str) -> str:
    """Returns the code block of docs/guides/xds.md that is in this language."""
    return re.search(rf"```{language}\n(.*?)```", (HERE / "../../docs/guides/xds.md").read_text(), re.DOTALL)[1]


def endpoints(cluster: Cluster, first: str = "1") -> str:
    return ",".join(cluster.base(node) for node in sorted(cluster.api, key=lambda node: node != first))


def is_open(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def dials(port: int, seconds: float) -> int:
    """Counts the attempts to connect to the port of a stopped server. Each one fails."""
    count, end = 0, time.monotonic() + seconds
    with socket.create_server(("127.0.0.1", port)) as listener:
        listener.settimeout(0.1)
        while time.monotonic() < end:
            with contextlib.suppress(TimeoutError):
                listener.accept()[0].close()
                count += 1
    return count


def state(cluster: Cluster, instance: str) -> str | None:
    with contextlib.suppress(ApiError):
        return cluster.get(f"/v1/apps/pay/instances/{instance}")["state"]
    return None


def drain(cluster: Cluster, instance: str, wait: str = "40s", app: str = "pay") -> dict:
    return cluster.call("PUT", f"/v1/apps/{app}/instances/{instance}/health?wait={wait}", {"status": "draining"})["drain"]


class Host:
    def __init__(self, directory: Path, cluster: Cluster) -> None:
        self.directory, self.cluster = directory, cluster
        self.xds, self.dns = free_ports(2)
        self.started: list[subprocess.Popen[bytes]] = []
        self.servers: dict[str, subprocess.Popen[bytes]] = {}
        # Each caller's process, with the file that records the outcomes of its calls.
        self.callers: dict[str, tuple[subprocess.Popen[bytes], Path]] = {}

    def start(self, *command: object, output: Path | None = None, **settings: str) -> subprocess.Popen[bytes]:
        with open(self.directory / f"{len(self.started)}.log", "a") as log, open(output or log.name, "a") as written:
            print(command[0], *command[-3:], file=log, flush=True)
            process = subprocess.Popen(
                list(map(str, command)), stdin=subprocess.DEVNULL, stdout=written, stderr=log, env={**os.environ, **IN_ORDER, **settings},
                preexec_fn=end_with_parent, start_new_session=True,
            )  # fmt: skip
        self.started.append(process)
        return process

    def start_agent(self, *options: str, first: str = "1", ip: str = "127.0.0.1") -> subprocess.Popen[bytes]:
        agent = self.start(
            ROSTER, "agent", f"--endpoint={endpoints(self.cluster, first)}", "--hostname=h1", f"--data-dir={self.directory}/agent", "--no-listen",
            f"--xds={ip}:{self.xds}", "--xds-app=pay", f"--dns=127.0.0.1:{self.dns}", "--dns-app=*", "--dns-zone=consul", *options,
        )  # fmt: skip
        wait_until("the agent serves xDS", lambda: is_open(self.xds))
        return agent

    def bootstrap(self, *options: str) -> str:
        return subprocess.check_output([ROSTER, "agent", f"--xds=127.0.0.1:{self.xds}", *options, "--print-xds-bootstrap", "shop"], text=True)

    def server(self, name: str, port: int = 0, more_ips: Iterable[str] = ()) -> int:
        """Starts a server that is not registered, and returns its port."""
        port = port or free_ports(1)[0]
        self.servers[name] = self.start(sys.executable, HERE / "server.py", name, *(f"{ip}:{port}" for ip in [*more_ips, "127.0.0.1"]))
        wait_until(f"{name} listens", lambda: is_open(port))
        return port

    def kill_server(self, name: str) -> None:
        self.servers[name].kill()
        self.servers[name].wait(TIMEOUT)

    def run_server(self, name: str, *options: str, first: str = "1") -> subprocess.Popen[bytes]:
        """Starts a server of `pay` under `roster run`."""
        [port] = free_ports(1)
        server = self.start(
            ROSTER, "run", f"--endpoint={endpoints(self.cluster, first)}", "--hostname=h2", "--ip=127.0.0.1", "pay", f"--id={name}",
            f"--port={port}", f"--check=tcp://127.0.0.1:{port}", *options, "--", sys.executable, HERE / "server.py", name, f"127.0.0.1:{port}",
        )  # fmt: skip
        wait_until(f"{name} is up", lambda: state(self.cluster, f"{name}@h2") == "up")
        return server

    def start_callers(self, kind: str, target: str = "pay", held: int = 0) -> None:
        """Starts a caller in each language, in one of them, or behind Envoy, and waits for their first calls."""
        commands = {language: [*command, f"xds:///{target}", held] for language, command in CALLERS.items() if kind in ("grpc", language)}
        if kind == "envoy":
            [port], file = free_ports(1), self.directory / "envoy.yaml"
            file.write_text(example("yaml").replace("8502", str(self.xds)).replace("8080", str(port)))
            envoy = self.start("envoy", "--disable-hot-restart", "--concurrency", 1, "--log-level", "warn", "-c", file)
            wait_until("Envoy listens", lambda: is_open(port))
            commands = {"envoy": [*CALLERS["python"], f"127.0.0.1:{port}", held]}
        for name, command in commands.items():
            caller = self.start(*command, output=self.directory / name, GRPC_XDS_BOOTSTRAP_CONFIG=self.bootstrap())
            self.callers[name] = (envoy if kind == "envoy" else caller, self.directory / name)
        self.next_calls(5)

    def start_counters(self, keys: dict[str, list[str]], target: str = "counter.shards.consul", **settings: str) -> None:
        """Starts the named callers, each with its own arguments SHARD:KEY, and waits for their first calls."""
        for name, own in keys.items():
            output = self.directory / name
            caller = self.start(*CALLERS[name], f"xds:///{target}", 0, *own, output=output, GRPC_XDS_BOOTSTRAP_CONFIG=self.bootstrap(), **settings)
            self.callers[name] = (caller, output)
        self.next_calls(5)

    def outcomes(self) -> dict[str, list[str]]:
        return {name: file.read_text().split("\n")[:-1] for name, (_, file) in self.callers.items()}

    def next_calls(self, count: int) -> dict[str, Counter[str]]:
        """Waits for calls that start from now on, and returns their outcomes by caller."""
        begin = {name: len(lines) + 1 for name, lines in self.outcomes().items()}
        wait_until("the calls go on", lambda: all(len(lines) >= begin[name] + count for name, lines in self.outcomes().items()))
        return {name: Counter(lines[begin[name] :][:count]) for name, lines in self.outcomes().items()}

    def until_all_call(self, *servers: str) -> None:
        expected = {f"ok {name}" for name in servers}
        wait_until(f"all call {servers} and no other", lambda: all(set(it) == expected for it in self.next_calls(30).values()))

    def failures(self, since: dict[str, list[str]] | None = None) -> dict[str, list[str]]:
        """Returns the first failures of each caller. `since` is an earlier result of `outcomes`."""
        later = {name: lines[len(since[name]) if since else 0 :] for name, lines in self.outcomes().items()}
        failed = {name: [line for line in lines if not line.startswith("ok")][:3] for name, lines in later.items()}
        return {name: lines for name, lines in failed.items() if lines}

    @contextlib.contextmanager
    def frozen_callers(self) -> Iterator[None]:
        for process, _ in self.callers.values():
            os.killpg(process.pid, signal.SIGSTOP)
        yield
        for process, _ in self.callers.values():
            os.killpg(process.pid, signal.SIGCONT)


@pytest.fixture(params=["grpc", "envoy"])
def kind(request: pytest.FixtureRequest) -> str:
    if request.param == "envoy" and not shutil.which("envoy"):
        pytest.skip("envoy is not on the PATH")
    return request.param


@pytest.fixture
def host(tmp_path: Path) -> Iterator[Host]:
    with running_cluster() as cluster:
        host = Host(tmp_path, cluster)
        cluster.call("PUT", "/v1/apps/pay", {"settle": os.environ.get("XDS_SETTLE", "1s") or None})
        yield host
        for number, process in enumerate(host.started):
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
            first, *lines = (tmp_path / f"{number}.log").read_text().splitlines()
            print(first, *lines[-15:], sep="\n    ")
        print({name: (len(lines), lines[-1:]) for name, lines in host.outcomes().items()})
