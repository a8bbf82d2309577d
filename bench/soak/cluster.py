"""Three secured nodes and their agents, as real processes whose clocks can be set ahead."""

import hashlib
import json
import mmap
import os
import re
import secrets
import signal
import ssl
import subprocess
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from pathlib import Path

API_PORT, PEER_PORT, CONSUL_PORT, DNS_PORT = 19400, 19500, 19600, 19700
NODE_IDS = [1, 2, 3]
TIMEOUT = 30


class Failure(Exception):
    """Roster did not respond as it should."""


def until(what: str, condition: Callable[[], object], pause: float = 0.01) -> None:
    """Waits until `condition` returns a true value. An exception from a request counts as false."""
    deadline = time.monotonic() + TIMEOUT
    error = None
    while time.monotonic() < deadline:
        try:
            if condition():
                return
        except (OSError, HTTPException, Failure) as caught:
            error = caught
        time.sleep(pause)
    raise Failure(f"waited {TIMEOUT} s in vain until {what}; last error: {error}")


class Clock:
    """The clock of the processes that are started with `environment`. See clock.c."""

    def __init__(self, library: Path, path: Path):
        path.write_bytes(bytes(8))
        with path.open("r+b") as file:
            self.offset = memoryview(mmap.mmap(file.fileno(), 8)).cast("q")
        self.environment = {"LD_PRELOAD": str(library), "SOAK_CLOCK": str(path)}

    def skip_a_day(self) -> None:
        self.offset[0] += 24 * 60 * 60


class Client:
    """An HTTP connection to a node or to an agent."""

    def __init__(self, port: int, tls: ssl.SSLContext | None = None, token: str | None = None):
        self.token = token
        if tls:
            self.connection = HTTPSConnection("127.0.0.1", port, timeout=TIMEOUT, context=tls)
        else:
            self.connection = HTTPConnection("127.0.0.1", port, timeout=TIMEOUT)

    def send(self, method: str, path: str, body: object = None, token: str | None = None) -> None:
        self.request = f"{method} {path} at port {self.connection.port}"
        token = token or self.token
        headers = {"authorization": f"Bearer {token}"} if token else {}
        self.connection.request(method, path, None if body is None else json.dumps(body).encode(), headers)

    def receive(self, statuses: tuple[int, ...] = (200, 201, 204)) -> bytes:
        self.response = self.connection.getresponse()
        body = self.response.read()
        if self.response.status not in statuses:
            raise Failure(f"{self.request}: {self.response.status} {body[:500].decode()}")
        return body

    def call(self, method: str, path: str, body: object = None, token: str | None = None) -> bytes:
        try:
            self.send(method, path, body, token)
            return self.receive()
        except OSError, HTTPException:
            self.close()
            raise

    def get(self, path: str):
        return json.loads(self.call("GET", path))

    def status(self, path: str) -> int:
        self.send("GET", path)
        self.receive((200, 404))
        return self.response.status

    def close(self) -> None:
        """Closes the connection. The next request opens a new one."""
        self.connection.close()


class Process:
    """A node or an agent."""

    def __init__(self, name: str, command: list[str], environment: dict[str, str], directory: Path, client: Client):
        self.name = name
        self.data = directory / name
        self.log = directory / f"{name}.log"
        self.command = [*command, f"--data-dir={self.data}"]
        self.environment = environment
        self.client = client
        self.start()

    def start(self) -> None:
        with self.log.open("a") as log:
            self.child = subprocess.Popen(self.command, env=self.environment, stdout=log, stderr=log)

    def stop(self, how: signal.Signals = signal.SIGKILL) -> None:
        self.client.close()
        self.child.send_signal(how)
        self.child.wait(TIMEOUT)

    def wait_until_ready(self) -> None:
        until(f"{self.name} is ready", lambda: self.client.call("GET", "/readyz") is not None)

    def restart(self) -> dict[str, float]:
        """Restarts the process, and measures the time from its start until it is ready."""
        self.stop(signal.SIGTERM)
        began = time.monotonic()
        self.start()
        self.wait_until_ready()
        return {"restart": (time.monotonic() - began) * 1e3, "restart_cpu": self.cpu_ms()}

    def cpu_ms(self) -> float:
        """Returns the CPU time that the current threads of the process have used."""
        nanoseconds = 0
        for stat in Path(f"/proc/{self.child.pid}/task").glob("*/schedstat"):
            with suppress(OSError):
                nanoseconds += int(stat.read_text().split()[0])
        return nanoseconds / 1e6

    def sample(self) -> dict[str, float]:
        metrics = self.client.call("GET", "/metrics").decode()
        status = Path(f"/proc/{self.child.pid}/status").read_text()
        disk_bytes = 0
        for file in self.data.rglob("*"):
            with suppress(FileNotFoundError):
                disk_bytes += file.stat().st_size if file.is_file() else 0
        sample = {
            "memory": int(re.findall(r"RssAnon:\s+(\d+)", status)[0]) / 2**10,
            "disk": disk_bytes / 2**20,
            "descriptors": len(os.listdir(f"/proc/{self.child.pid}/fd")),
            "series": len(re.findall(r"^\w", metrics, re.MULTILINE)),
        }
        if state := re.search(r'^roster_limit_used\{limit="state_bytes"\} (\S+)', metrics, re.MULTILINE):
            sample["state"] = float(state[1]) / 2**20
        return sample


class Cluster:
    """Starts the nodes as docs/operating/security.md describes. `stack` kills all processes when it is closed."""

    def __init__(self, roster: Path, directory: Path, stack: ExitStack):
        self.roster = str(roster)
        self.directory = directory
        self.stack = stack

        library = directory / "clock.so"
        source = Path(__file__).with_name("clock.c")
        subprocess.run(["cc", "-std=c23", "-O2", "-shared", "-fPIC", "-o", library, source, "-ldl"], check=True)
        self.node_clocks = [Clock(library, directory / f"clock-{node}") for node in NODE_IDS]
        self.agent_clock = Clock(library, directory / "clock-agents")

        certs = directory / "certs"
        subprocess.check_output([roster, "cert", "create", certs, *(f"{node}=127.0.0.1" for node in NODE_IDS)])
        self.ca_file = certs / "ca.crt"
        self.tls = ssl.create_default_context(cafile=self.ca_file)

        peers = ",".join(f"{node}=127.0.0.1:{PEER_PORT + node}" for node in NODE_IDS)
        self.nodes: list[Process] = []
        for node, clock in zip(NODE_IDS, self.node_clocks):
            addresses = [f"--listen=127.0.0.1:{API_PORT + node}", f"--peer-listen=127.0.0.1:{PEER_PORT + node}"]
            command = [self.roster, "serve", f"--node-id={node}", f"--cluster={peers}", f"--certs={certs}/{node}"]
            client = Client(API_PORT + node, self.tls)
            self.nodes.append(Process(f"node-{node}", command + addresses, clock.environment, directory, client))
            stack.callback(self.nodes[-1].stop)
        for node in self.nodes:
            node.wait_until_ready()

        command = [roster, "token", "create", "ops", "--grant=admin *", f"--out={directory}/ops.token"]
        subprocess.check_output(command, env={"ROSTER_DATA_DIR": str(self.nodes[0].data)})
        for node in self.nodes:
            node.client.token = (directory / "ops.token").read_text().strip()
        self.admin = self.nodes[0].client
        self.make_first_node_lead()

    def make_first_node_lead(self) -> None:
        """The first node gets all writes. As the leader, it knows a new token as soon as it has created it."""
        if self.admin.get("/v1/node")["role"] != "leader":
            self.admin.call("POST", "/v1/cluster/nodes/1/lead")

    def create_token(self, name: str, **fields: str) -> str:
        token = f"rst_{name}_{secrets.token_urlsafe(32)}"
        body = {"grants": ["join *"], "sha256": hashlib.sha256(token.encode()).hexdigest(), **fields}
        self.admin.call("PUT", f"/v1/tokens/{name}", body)
        return token

    def start_agent(self, host: str, number: int) -> Process:
        """Starts an agent with a new token of the same name. `number` selects its ports."""
        token_file = self.directory / f"{host}.token"
        token_file.write_text(self.create_token(host))
        environment = self.agent_clock.environment | {
            "ROSTER_ENDPOINT": ",".join(f"127.0.0.1:{API_PORT + node}" for node in NODE_IDS),
            "ROSTER_CA_FILE": str(self.ca_file),
            "ROSTER_TOKEN_FILE": str(token_file),
        }
        addresses = [f"--listen=127.0.0.1:{CONSUL_PORT + number}", f"--dns=127.0.0.1:{DNS_PORT + number}"]
        command = [self.roster, "agent", f"--hostname={host}", "--dns-app=*", *addresses]
        return Process(host, command, environment, self.directory, Client(CONSUL_PORT + number))
