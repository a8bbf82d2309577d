#!/usr/bin/env python3
"""Measures the load that agents put on the nodes, and the cost of their DNS server. Several binaries are measured one
after another.

    bench/agents.py --agents 30 target/release/roster OLD

Each binary gets its own three nodes with TLS, tokens and 500 apps of 100 instances. Every agent has one service, and
receives DNS queries for five apps, one at a time. Needs Linux.
"""

import argparse
import json
import os
import re
import socket
import ssl
import struct
import subprocess
import tempfile
import time
import urllib.request
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path

APPS, INSTANCES, QUERIED_APPS = 500, 100, 5
API_PORT, PEER_PORT, FIRST_DNS_PORT = 17401, 17501, 20000
NODES = [f"127.0.0.1:{API_PORT + number}" for number in range(3)]
QUERIES = 20_000
CHANGES = 200
FOLLOWED_APPS, ADDED_APPS, ADDING_AGENTS = 200, 20, 20


def cpu_ms(pids: list[int]) -> float:
    """Returns the CPU time in milliseconds that the current threads of these processes have used."""
    stats = (stat for pid in pids for stat in Path(f"/proc/{pid}/task").glob("*/schedstat"))
    return sum(int(stat.read_text().split()[0]) for stat in stats) / 1e6


def resident_mib(pids: list[int]) -> float:
    """Returns the anonymous resident memory of these processes in MiB."""
    return sum(int(re.findall(r"RssAnon:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())[0]) for pid in pids) / 1024


def cost(pids: list[int], work: Callable[[], object], idle_ms_per_s: float = 0) -> tuple[float, float]:
    """Runs `work`. Returns the CPU time that the processes `pids` used beyond their idle usage, in milliseconds, and
    the duration of `work` in seconds."""
    before, began = cpu_ms(pids), time.monotonic()
    work()
    seconds = time.monotonic() - began
    return cpu_ms(pids) - before - idle_ms_per_s * seconds, seconds


def idle(pids: list[int], seconds: float) -> float:
    """Returns the milliseconds of CPU time that these processes use per second while idle."""
    used, took = cost(pids, lambda: time.sleep(seconds))
    return used / took


def connect(data: Path) -> Callable[[str, str, object], None]:
    """Returns a function that sends a request to the first node of `roster dev --secure`, as its administrator."""
    tls = ssl.create_default_context(cafile=data / "certs/ca.crt")
    tls.verify_flags &= ~ssl.VERIFY_X509_STRICT
    headers = {"content-type": "application/json", "authorization": f"Bearer {(data / 'token').read_text().strip()}"}

    def call(method: str, path: str, body: object) -> None:
        request = urllib.request.Request(f"https://{NODES[0]}{path}", json.dumps(body).encode(), headers, method=method)
        urllib.request.urlopen(request, context=tls).read()

    return call


def resolve(port: int, app: str, times: int = 1) -> float:
    """Queries DNS for an app until `times` responses have contained addresses. Returns the last query's duration in
    seconds."""
    name = b"".join(bytes([len(label)]) + label.encode() for label in [app, "service", "roster", ""])
    query = struct.pack(">6H", 1, 0, 1, 0, 0, 0) + name + struct.pack(">2H", 1, 1)
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as udp:
        udp.connect(("127.0.0.1", port))
        udp.settimeout(5)
        while True:
            began = time.monotonic()
            try:
                udp.send(query)
                times -= udp.recv(2048)[6:8] != b"\0\0"
            except OSError:
                time.sleep(0.005)
            if times == 0:
                return time.monotonic() - began


def until_ports_are_free() -> None:
    """Waits until the nodes have released their ports. They keep running briefly after `roster dev` has exited."""
    for port in [first + number for first in (API_PORT, PEER_PORT) for number in range(3)]:
        with suppress(OSError):
            while True:
                socket.create_connection(("127.0.0.1", port)).close()
                time.sleep(0.1)


def measure(roster: str, options: argparse.Namespace, directory: Path, stack: ExitStack) -> dict[str, str]:
    count, data = options.agents, directory / "data"
    of_agent = {"ROSTER_CA_FILE": f"{data}/certs/ca.crt", "ROSTER_TOKEN_FILE": f"{directory}/agents.token"}

    def start(*arguments: str, log: Path = Path(os.devnull), env: dict[str, str] | None = None) -> int:
        with log.open("w") as output:
            process = stack.enter_context(subprocess.Popen([roster, *arguments], stdout=output, stderr=output, env=env))
        stack.callback(process.kill)
        return process.pid

    log = directory / "log"
    stack.callback(until_ports_are_free)
    # Older builds do not have this option.
    no_agent = ["--no-agent"] * (b"--no-agent" in subprocess.check_output([roster, "dev", "--help"]))
    dev = start("dev", "--secure", *no_agent, f"--api-port={API_PORT}", f"--peer-port={PEER_PORT}", f"--data-dir={data}", log=log)
    while "Stop with Ctrl-C" not in log.read_text():
        if os.waitid(os.P_PID, dev, os.WEXITED | os.WNOHANG | os.WNOWAIT):
            raise SystemExit(log.read_text())
        time.sleep(0.1)
    nodes = [int(pid) for pid in re.findall(r"\(pid (\d+)\)", log.read_text())]
    call = connect(data)
    create = [roster, "token", "create", "agents", "--grant=join *", f"--out={directory}/agents.token", f"--endpoint={NODES[0]}"]
    subprocess.run(create, env=of_agent | {"ROSTER_TOKEN_FILE": f"{data}/token"}, check=True, capture_output=True)
    for app in range(APPS):
        record = {"op": "register", "app": f"app-{app}", "port": 8080, "ttl": "1h", "version": "1.2.3"}
        items = [{**record, "id": str(it), "ip": f"10.{app // 256}.{app % 256}.{it}"} for it in range(INSTANCES)]
        call("POST", "/v1/instances:batch", {"items": items})
    (directory / "agent.toml").write_text('[[service]]\nname = "own"\nport = 80\n')
    time.sleep(10)
    at_rest, memory_at_rest = idle(nodes, 30), resident_mib(nodes)

    agents: list[int] = []
    firsts: list[float] = []

    def start_agents() -> None:
        for number in range(count):
            port, endpoints = FIRST_DNS_PORT + number, ",".join(NODES[number % 3 :] + NODES[: number % 3])
            flags = [f"--endpoint={endpoints}", f"--hostname=host-{number}", f"--file={directory}/agent.toml"]
            agents.append(start("agent", *flags, "--no-listen", f"--dns=127.0.0.1:{port}", "--dns-app=*", env=of_agent))
            # No agent is queried for the last app.
            firsts.extend(resolve(port, f"app-{(number * QUERIED_APPS + it) % (APPS - 1)}") for it in range(QUERIED_APPS))
        time.sleep(1)

    starts, took = cost(nodes, start_agents, at_rest)
    own_start = cpu_ms(agents)
    # The nodes close the connections that were needed only for the start after 30 s.
    time.sleep(40)
    with_agents = idle(nodes, options.idle_seconds)
    of_idle = {
        "Idle nodes without agents": f"{at_rest / 1e3:.4f} cores",
        "Idle agents: CPU time of the nodes": f"{(with_agents - at_rest) / 1e3:.4f} cores",
        "Idle agents: memory of the nodes": f"{resident_mib(nodes) - memory_at_rest:.1f} MiB",
    }
    if options.idle_only:
        return of_idle
    of_agents = idle(agents, 30)

    def change_other_app() -> None:
        for number in range(CHANGES):
            call("PATCH", f"/v1/apps/app-{APPS - 1}/instances/0", {"metadata": {"change": str(number)}})
            time.sleep(0.02)

    changes, _ = cost(agents, change_other_app, of_agents)
    drain = f"/v1/apps/app-{APPS - 1}/instances/1/override?wait=1m"
    _, drained = cost([], lambda: call("PUT", drain, {"state": "draining"}))
    cached = min(cost(agents[:1], lambda: resolve(FIRST_DNS_PORT, "app-0", QUERIES))[0] for _ in range(5))
    firsts.sort()
    results = {
        "An agent's start: CPU time of the nodes": f"{starts / count:.1f} ms",
        "An agent's start: its own CPU time": f"{own_start / count:.0f} ms",
        "All agents have started and responded after": f"{took - 1:.1f} s",
        "First response, median and 99th percentile": f"{firsts[len(firsts) // 2] * 1e3:.1f} ms, {firsts[len(firsts) * 99 // 100] * 1e3:.1f} ms",
        "Cached response: CPU time": f"{cached / QUERIES * 1e3:.1f} µs",
        "A change in another app: CPU time of an agent": f"{changes / CHANGES / count * 1e3:.1f} µs",
        "A drain in another app": f"{drained * 1e3:.0f} ms",
        **of_idle,
        "An idle agent: CPU time, memory": f"{of_agents / count:.2f} ms/s, {resident_mib(agents) / count:.1f} MiB",
        "Memory of a node": f"{resident_mib(nodes) / 3:.0f} MiB",
    }

    # Several agents take turns, so that the result is large compared to the nodes' idle time.
    ports = [FIRST_DNS_PORT + number for number in range(min(count, ADDING_AGENTS))]

    def add_apps(numbers: range, pause: float) -> None:
        for number in numbers:
            for port in ports:
                resolve(port, f"app-{number}")
                time.sleep(pause / len(ports))
        time.sleep(1)

    add_apps(range(FOLLOWED_APPS), 0)
    time.sleep(10)
    further = range(FOLLOWED_APPS, FOLLOWED_APPS + ADDED_APPS)
    added, _ = cost(nodes, lambda: add_apps(further, 0.25), idle(nodes, 30))
    per_app = added / ADDED_APPS / len(ports)
    return results | {f"Adding an app to {FOLLOWED_APPS}: CPU time of the nodes": f"{per_app:.2f} ms"}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--agents", type=int, default=30)
    parser.add_argument("--idle-seconds", type=int, default=60, help="how long the idle agents are measured")
    parser.add_argument("--idle-only", action="store_true", help="stop after that measurement")
    parser.add_argument("binaries", nargs="+")
    options = parser.parse_args()
    for roster in options.binaries:
        with ExitStack() as stack:
            directory = Path(stack.enter_context(tempfile.TemporaryDirectory(ignore_cleanup_errors=True)))
            results = measure(roster, options, directory, stack)
        print(roster, *(f"  {name}: {value}" for name, value in results.items()), sep="\n", flush=True)


if __name__ == "__main__":
    main()
