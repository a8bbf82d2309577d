"""Services are replaced under load while Roster's leader is killed, and workers share shards while they are killed."""

from __future__ import annotations

import contextlib
import os
import random
import socket
import subprocess
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from cluster import NODES, TIMEOUT, ApiError, Cluster, RelayedCluster, running_cluster, wait_until
from conftest import BOOTS, Processes, endpoints, go, java, spring
from journal import Journal

# Delay between the nodes and the callers, in seconds. It stands for a distant network or a paused
# caller.
DELAY = 0.25


@contextlib.contextmanager
def far_from(cluster: Cluster, first: str) -> Iterator[str]:
    """Yields the addresses of proxies that delay everything the nodes send."""

    def relay(source: socket.socket, target: socket.socket, delay: float) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(65_536):
                time.sleep(delay)
                target.sendall(data)
        for side in (source, target):
            with contextlib.suppress(OSError):
                side.shutdown(socket.SHUT_RDWR)

    def accept(listener: socket.socket, node: str) -> None:
        with contextlib.suppress(OSError):
            while client := listener.accept()[0]:
                try:
                    upstream = socket.create_connection(("127.0.0.1", cluster.api[node]))
                except OSError:
                    client.close()
                    continue
                threading.Thread(target=relay, args=(client, upstream, 0), daemon=True).start()
                threading.Thread(target=relay, args=(upstream, client, DELAY), daemon=True).start()

    with contextlib.ExitStack() as listeners:
        addresses = []
        for node in sorted(cluster.api, key=lambda node: node != first):
            listener = listeners.enter_context(socket.create_server(("127.0.0.1", 0)))
            threading.Thread(target=accept, args=(listener, node), daemon=True).start()
            addresses.append(f"127.0.0.1:{listener.getsockname()[1]}")
        yield ",".join(addresses)


def state(cluster: Cluster, instance: str) -> str | None:
    with contextlib.suppress(ApiError):
        return cluster.get(f"/v1/apps/pay/instances/{instance}")["state"]
    return None


def roll_out(cluster: Cluster, processes: Processes, count: int, service: Callable[[str], list[str]], caller: list[str], *, until_a_failure: bool = False) -> list[str]:  # fmt: skip
    """Replaces each of `count` services three times, and returns the calls that have failed."""
    leader, calls = cluster.leader(), processes.directory / "calls"

    def start(*names: str) -> list[subprocess.Popen[bytes]]:
        started = [processes.start(service(name), endpoints(cluster, leader)) for name in names]
        for name in names:
            wait_until(f"{name} is up", lambda: state(cluster, name) == "up", TIMEOUT * len(names))
        return started

    def lines(word: str) -> list[str]:
        return [line for line in calls.read_text().splitlines() if line.startswith(word)]

    running = start(*(f"v0-{number}" for number in range(count)))
    with far_from(cluster, leader) as nodes, open(calls, "a") as output:
        processes.start(caller, nodes, output)
        wait_until("calls are made", lambda: len(lines("ok")) > 20)
        for step in range(3 * count):
            succeeded, old = len(lines("ok")), running.pop(0)
            running += start(f"v{1 + step // count}-{step % count}")
            if step == count:
                # The service and the caller both lose their node, and the drain begins without a leader.
                cluster.kill(leader)
                old.terminate()
                cluster.leader()
                cluster.start_node(leader)
                cluster.wait_until_ready(leader)
            else:
                old.terminate()
            assert old.wait(TIMEOUT) in (0, 143)
            wait_until("the calls go on", lambda: len(lines("ok")) > succeeded + 10)
            if until_a_failure and lines("failed"):
                break
    print(f"{len(lines('ok'))} calls succeeded, {len(lines('failed'))} failed")
    assert len(cluster.get("/v1/apps/pay/instances")["instances"]) == count
    return lines("failed")


@pytest.mark.parametrize("wait", ["30s", "0s"])
def test_spring_boot_services_lose_calls_only_without_the_wait(wait: str, cluster: Cluster, processes: Processes) -> None:
    count = int(os.environ.get("SPRING_SERVICES", 2))
    caller = spring("boot-4", "shop", "shop", "--calls=true")
    service = lambda name: spring(BOOTS[int(name[-1]) % 2], "pay", name, f"--roster.drain-wait={wait}")  # noqa: E731
    failed = roll_out(cluster, processes, count, service, caller, until_a_failure=True)
    assert bool(failed) == (wait == "0s"), failed[:5]


@pytest.mark.parametrize("wait", ["30s", "0s"])
def test_ten_grpc_servers_lose_calls_only_without_the_wait(wait: str, cluster: Cluster, processes: Processes) -> None:
    failed = roll_out(cluster, processes, 10, lambda name: [*go("grpc-server"), "-id", name, "-wait", wait], go("grpc-caller"))
    assert bool(failed) == (wait == "0s"), failed[:5]


@pytest.mark.parametrize("fault", ["killed", "frozen", "cut off"])
def test_no_call_fails_while_the_node_of_the_caller_is_broken(fault: str, processes: Processes) -> None:
    with running_cluster(RelayedCluster) as cluster, contextlib.ExitStack() as broken:
        leader, calls = cluster.leader(), processes.directory / "calls"
        node = next(node for node in NODES if node != leader)

        def start(name: str) -> subprocess.Popen[bytes]:
            started = processes.start([*go("grpc-server"), "-id", name, "-wait", "30s"], endpoints(cluster, leader))
            wait_until(f"{name} is up", lambda: state(cluster, name) == "up")
            return started

        def wait_for_more_calls() -> None:
            before = calls.read_text().count("ok")
            wait_until("the calls continue", lambda: calls.read_text().count("ok") > before + 20)

        running = [start(f"v0-{number}") for number in range(3)]
        processes.start(go("grpc-caller"), endpoints(cluster, node), broken.enter_context(open(calls, "a")))
        wait_for_more_calls()
        wait_until("all nodes know their subscribers", lambda: not cluster.get("/v1/apps/pay/subscribers")["unresponsive_nodes"])
        if fault == "killed":
            cluster.kill(node)
        else:
            broken.enter_context(cluster.frozen(node) if fault == "frozen" else cluster.cut_off(node))
        for number, old in enumerate(running):
            old.terminate()
            assert old.wait(TIMEOUT) == 0, "its drain is complete"
            start(f"v1-{number}")
            wait_for_more_calls()
        assert cluster.get("/v1/apps/pay/subscribers")["unresponsive_nodes"] == [node]
    assert "failed" not in calls.read_text()


def test_a_java_client_of_grpc_loses_no_call(cluster: Cluster, processes: Processes) -> None:
    service = lambda name: [*go("grpc-server"), "-id", name, "-wait", "30s", "-graceful"]  # noqa: E731
    assert roll_out(cluster, processes, 2, service, java("GrpcCaller")) == []


def test_workers_in_go_and_java_share_64_static_shards_under_kills(cluster: Cluster, processes: Processes, tmp_path: Path) -> None:
    journal, workers, chance = Journal(tmp_path), {}, random.Random(53)
    cluster.call("PUT", "/v1/apps/workers", {})
    cluster.call("PUT", "/v1/shard-sets/jobs", {"workers": "workers", "shards": 64})

    def add(language: str) -> None:
        name = f"{language}-{len(processes.started)}"
        workers[name] = processes.driver(language, endpoints(cluster)).do(f"work jobs workers {name} {journal.path}")

    for language in ["go", "java"] * 2:
        add(language)
    journal.until_shared(64, list(workers))
    for step, language in enumerate(["go", "java"] * 2):
        name = chance.choice([name for name in workers if name.startswith(language)])
        process = workers.pop(name).process
        process.kill()
        process.wait()
        journal.died(name)
        # The new worker gets shards from the surviving workers, while the dead one still holds its
        # shards.
        add(language)
        if step == 1:
            cluster.kill(cluster.leader())
        journal.until_shared(64, list(workers))
    assert Counter(journal.holders().values()) == dict.fromkeys(workers, 16)
