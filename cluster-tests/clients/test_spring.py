"""The Spring Boot starter, in applications on the oldest and the newest supported Spring Boot."""

from __future__ import annotations

import contextlib
import signal
import socket
import threading
import urllib.request
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, as_completed
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from cluster import NODES, TIMEOUT, Cluster, free_ports, wait_until
from conftest import BOOTS, Processes, endpoints, go, spring
from test_rollouts import state

Serve = Callable[[str], int]


@pytest.fixture
def serve(tmp_path: Path) -> Iterator[Serve]:
    """Yields a function that starts a web server and returns its port. The server responds to /name with its name."""

    def start(name: str) -> int:
        (tmp_path / name).mkdir()
        (tmp_path / name / "name").write_text(name)
        handler = partial(SimpleHTTPRequestHandler, directory=tmp_path / name)
        server = servers.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), handler))
        threading.Thread(target=server.serve_forever, daemon=True).start()
        servers.callback(server.shutdown)
        return server.server_port

    with contextlib.ExitStack() as servers:
        yield start


def elsewhere(app: str, port: int, number: int = 0) -> str:
    """Returns the setting that adds an instance to another DiscoveryClient, Spring's SimpleDiscoveryClient."""
    return f"--spring.cloud.discovery.client.simple.instances.{app}[{number}].uri=http://127.0.0.1:{port}"


def get(port: int, path: str) -> str:
    """Returns the response body, or the error message if the request fails."""
    http = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    try:
        return http.open(f"http://127.0.0.1:{port}{path}", timeout=TIMEOUT).read().decode()
    except OSError as failure:
        return str(failure)


@pytest.mark.parametrize("boot", BOOTS)
def test_a_service_finds_others_and_reports_its_readiness(boot: str, cluster: Cluster, processes: Processes, serve: Serve, tmp_path: Path) -> None:  # fmt: skip
    [port], disk = free_ports(1), tmp_path / "disk"
    disk.mkdir()
    readiness = ["--management.endpoint.health.group.readiness.include=diskSpace", f"--management.health.diskspace.path={disk}"]
    times = ["--roster.health-interval=100ms", "--roster.health-timeout=2s", "--roster.drain-wait=1s"]
    moving = serve("moving")
    calls = [elsewhere("stock", serve("old")), elsewhere("stock", moving, 1), "--spring.cloud.loadbalancer.retry.enabled=true"]
    cluster.register("stock", "moving", ip="127.0.0.1", port=moving, health={"status": "starting"})
    service = processes.start(spring(boot, "pay", "a", f"--server.port={port}", *calls, *readiness, *times), endpoints(cluster))
    wait_until("it is up", lambda: state(cluster, "a") == "up")
    assert cluster.get("/v1/apps/pay/instances/a")["port"] == port
    assert get(port, "/services") == "[pay, stock]"
    assert get(port, "/instances/pay") == "[a]"

    def called() -> set[str]:
        return {get(port, "/call/stock") for _ in range(6)}

    # One instance is in both registries. While Roster has it out of service, the other registry does not bring it back.
    wait_until("only the other instance is called", lambda: called() == {"old"})
    cluster.call("PUT", "/v1/apps/stock/instances/moving/health", {"status": "healthy"})
    wait_until("the app is called where it has moved", lambda: called() == {"moving"})

    # Nearly all calls go to a dead instance first, and Spring retries each only once.
    cluster.register("stock", "dead", ip="127.0.0.1", port=free_ports(1)[0], weight=1_000)
    wait_until("the dead instance is known", lambda: get(port, "/instances/stock") == "[dead, moving]")
    assert called() == {"moving"}
    cluster.call("DELETE", "/v1/apps/stock/instances/dead")

    assert cluster.call("PUT", "/v1/apps/stock/instances/moving/health?wait=30s", {"status": "draining"})["drain"]["complete"]
    assert called() == {"old"}
    cluster.call("DELETE", "/v1/apps/stock/instances/moving")
    wait_until("the move is undone", lambda: called() == {"old", "moving"})

    def until_unhealthy(detail: str) -> None:
        health = {"status": "unhealthy", "detail": detail}
        wait_until(detail, lambda: cluster.get("/v1/apps/pay/instances/a").get("health") == health)

    get(port, "/indicator/exception")
    until_unhealthy("a health indicator has thrown IllegalStateException")
    get(port, "/indicator/error")
    until_unhealthy("a health indicator has thrown NoClassDefFoundError")
    get(port, "/indicator/hangs")
    until_unhealthy("a health indicator has not responded within 2000 ms")
    get(port, "/readiness/REFUSING_TRAFFIC")
    until_unhealthy("readiness is OUT_OF_SERVICE")
    get(port, "/readiness/ACCEPTING_TRAFFIC")
    get(port, "/indicator/none")
    wait_until("it is up again", lambda: state(cluster, "a") == "up")
    disk.rmdir()
    until_unhealthy("readiness is DOWN")

    with contextlib.ExitStack() as outage:
        for node in NODES:
            outage.enter_context(cluster.frozen(node))
        service.terminate()
        assert service.wait(TIMEOUT) == 143
    log = (processes.directory / "0.log").read_text()
    for step in ["deregistering", "unsubscribing"]:
        assert f"Stopping without {step}: no Roster node responded in time" in log


@pytest.mark.parametrize("boot", BOOTS)
def test_a_gateway_has_a_route_to_each_app(boot: str, cluster: Cluster, processes: Processes, serve: Serve) -> None:
    [port] = free_ports(1)
    cluster.register("early", "a", ip="127.0.0.1", port=serve("early"))
    cluster.call("PUT", "/v1/apps/empty", {})
    settings = [f"--server.port={port}", "--roster.register=false", elsewhere("stock", serve("old"))]
    processes.start(spring(boot, "edge", "a", *settings, profile="gateway"), endpoints(cluster))
    wait_until("an app in Roster has a route", lambda: get(port, "/early/name") == "early")
    assert get(port, "/stock/name") == "old"

    for app in ["late", "empty"]:
        assert "404" in get(port, f"/{app}/name")
        cluster.register(app, "a", ip="127.0.0.1", port=serve(app))
        wait_until(f"{app} has a route", lambda: get(port, f"/{app}/name") == app)


@pytest.mark.parametrize("boot", BOOTS)
def test_a_service_with_only_a_grpc_server_listens_until_it_is_drained(boot: str, cluster: Cluster, processes: Processes) -> None:
    service = processes.start(spring(boot, "pay", "a", "--roster.drain-wait=60s", profile="grpc"), endpoints(cluster))
    wait_until("it is up", lambda: state(cluster, "a") == "up")
    port, calls = cluster.get("/v1/apps/pay/instances/a")["port"], processes.directory / "calls"
    with open(calls, "a") as output:
        caller = processes.start(go("grpc-caller"), endpoints(cluster), output)
    wait_until("it is called", lambda: "ok" in calls.read_text().split("\n"))

    caller.send_signal(signal.SIGSTOP)
    service.terminate()
    wait_until("its drain waits for the caller", lambda: state(cluster, "a") == "draining")
    socket.create_connection(("127.0.0.1", port)).close()

    caller.send_signal(signal.SIGCONT)
    assert service.wait(TIMEOUT) == 143
    assert state(cluster, "a") is None


def test_first_calls_wait_together_while_no_node_responds(cluster: Cluster, processes: Processes, serve: Serve) -> None:
    [port] = free_ports(1)
    cluster.register("stock", "new", ip="127.0.0.1", port=serve("new"))
    processes.start(spring("boot-4", "pay", "a", f"--server.port={port}", elsewhere("stock", serve("old"))), endpoints(cluster))
    wait_until("it is up", lambda: state(cluster, "a") == "up")

    with ThreadPoolExecutor(9) as threads, contextlib.ExitStack() as outage:
        for node in NODES:
            outage.enter_context(cluster.frozen(node))
        found = threads.submit(get, port, "/services")
        calls = [threads.submit(get, port, "/call/stock") for _ in range(8)]
        assert found.result() == "[stock]"
        next(as_completed(calls))
        # If a waiting call now started its own attempt, it would get the instance that is
        # registered in Roster.
        outage.close()
    assert [call.result() for call in calls] == ["old"] * 8
    wait_until("Roster's instance is called", lambda: get(port, "/call/stock") == "new")
    wait_until("Roster's apps are listed", lambda: get(port, "/services") == "[pay, stock]")
