"""`roster run` with applications that are unaware of Roster."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import grpc
from grpc_health.v1 import health, health_pb2, health_pb2_grpc

from browser import running_browser
from cluster import Cluster, free_ports, wait_until
from conftest import Processes
from processes import fetch


def test_no_call_through_traefik_fails_in_a_rollout_with_default_settings(cluster: Cluster, processes: Processes) -> None:
    front, *ports = free_ports(5)
    processes.start(
        "traefik", f"--entrypoints.web.address=127.0.0.1:{front}", "--global.checknewversion=false",
        f"--providers.consulcatalog.endpoint.address=127.0.0.1:{cluster.api['1']}", "--providers.consulcatalog.watch",
    )  # fmt: skip
    page, responses, is_done = f"http://127.0.0.1:{front}/page", [], threading.Event()

    def start(port: int) -> subprocess.Popen[bytes]:
        (processes.directory / str(port)).mkdir()
        processes.file(f"{port}/page", str(port))
        server = [sys.executable, "-m", "http.server", "--bind=127.0.0.1", f"--directory={port}", port]
        rule = "--tag=traefik.http.routers.web.rule=PathPrefix(`/`)"
        started = processes.roster("run", "web", f"--port={port}", f"--check=http://127.0.0.1:{port}/page", rule, "--", *server)
        wait_until(f"Traefik calls {port}", lambda: fetch(page) == str(port))
        return started

    def call() -> None:
        while not is_done.wait(0.02):
            responses.append(fetch(page))

    old = start(ports[0])
    threading.Thread(target=call, daemon=True).start()
    # Traefik has just applied the addition of the new instance, so it throttles the next change.
    for port in ports[1:]:
        new = start(port)
        old.terminate()
        old.wait()
        old, count = new, len(responses)
        wait_until("the calls continue", lambda: len(responses) > count + 20)
    is_done.set()
    assert responses.count("") == 0, f"of {len(responses)} calls"


def test_nginx_leaves_and_returns_everywhere_when_it_is_frozen_killed_and_restarted(cluster: Cluster, processes: Processes) -> None:
    agent = processes.agent("edge")
    port, front, api = free_ports(3)
    processes.start(
        "traefik", f"--entrypoints.web.address=127.0.0.1:{front}", f"--entrypoints.traefik.address=127.0.0.1:{api}",
        "--api.insecure", "--global.checknewversion=false", "--providers.providersthrottleduration=100ms",
        f"--providers.consulcatalog.endpoint.address=127.0.0.1:{agent.port}", "--providers.consulcatalog.watch",
    )  # fmt: skip
    nginx = processes.nginx("web", f"server {{ listen 127.0.0.1:{port}; return 200 hello; }}")
    run = [
        "run", "web", "--hostname=one", f"--port={port}", f"--check=http://127.0.0.1:{port}/health", "--check-interval=500ms",
        "--tag=traefik.http.routers.web.rule=PathPrefix(`/`)", "--", *nginx,
    ]  # fmt: skip
    instance = f"web-{port}@one"

    def group() -> int:
        return os.getpgid(int((processes.directory / "web.pid").read_text()))

    with running_browser() as browser:
        cluster.call("PUT", "/v1/apps/web", {})
        browser.open(cluster.base("1"), "apps", "web")

        def is_everywhere(state: str | None) -> None:
            def shown() -> bool:
                row = browser.row("Instances of web", instance)
                return row is None if state is None else row is not None and state in row[1]

            is_up = state == "up"
            browser.until(f"the dashboard shows {state}", shown)
            wait_until("DNS is updated", lambda: agent.dig("web.service.roster") == ({"127.0.0.1"} if is_up else set()))
            wait_until("Traefik is updated", lambda: (f":{port}" in fetch(f"http://127.0.0.1:{api}/api/http/services")) == is_up)
            if is_up:
                wait_until("Traefik passes calls on", lambda: fetch(f"http://127.0.0.1:{front}/") == "hello")

        running = processes.roster(*run)
        is_everywhere("up")
        os.killpg(group(), signal.SIGSTOP)
        is_everywhere("no response within 2s")
        os.killpg(group(), signal.SIGCONT)
        is_everywhere("up")
        os.kill(int((processes.directory / "web.pid").read_text()), signal.SIGKILL)
        assert running.wait() == 128 + signal.SIGKILL
        is_everywhere(None)
        # The master's worker must be gone too, or it would still hold the port.
        running = processes.roster(*run)
        is_everywhere("up")
        running.terminate()
        assert running.wait() == 0
        is_everywhere(None)

        browser.open(cluster.base("1"), "apps", "web", instance)
        for text in (
            f"unhealthy, was up: GET 127.0.0.1:{port}/health: no response within 2s",
            f"up, was unhealthy: GET 127.0.0.1:{port}/health: 200 OK",
            "the process exited, signal: 9",
            "draining, was up: asked to stop",
        ):
            browser.until(f"the history has {text}", lambda text=text: text in str(browser.rows(f"History of {instance}")))


def test_an_already_running_grpc_server_is_checked_for_one_of_its_services(cluster: Cluster, processes: Processes) -> None:
    server, states = grpc.server(ThreadPoolExecutor(2)), health.HealthServicer()
    health_pb2_grpc.add_HealthServicer_to_server(states, server)
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    running = processes.roster("run", "pay", f"--check=grpc://127.0.0.1:{port}/pay.Payments", "--check-interval=200ms")

    def until_listed(state: str, text: str) -> None:
        def listed() -> bool:
            found = cluster.get("/v1/instances")["instances"]
            return any(one["state"] == state and one["health"]["detail"].endswith(text) for one in found)

        wait_until(f"it is {state}: {text}", listed)

    until_listed("starting", ": the server does not know this service")
    states.set("pay.Payments", health_pb2.HealthCheckResponse.SERVING)
    until_listed("up", ": SERVING")
    states.set("pay.Payments", health_pb2.HealthCheckResponse.NOT_SERVING)
    until_listed("unhealthy", ": NOT_SERVING")
    running.terminate()
    assert running.wait() == 0
    wait_until("it is deregistered", lambda: not cluster.get("/v1/instances")["instances"])
    server.stop(None)


def test_a_grpc_server_that_wants_a_client_certificate_passes_only_with_one(cluster: Cluster, processes: Processes) -> None:
    create = "openssl req -x509 -newkey rsa:2048 -nodes -keyout own.key -out own.pem -subj /CN=pay"
    extensions = ["-addext", "subjectAltName=IP:127.0.0.1", "-addext", "basicConstraints=CA:FALSE"]
    subprocess.run([*create.split(), *extensions], cwd=processes.directory, check=True, capture_output=True)
    key, certificate = ((processes.directory / name).read_bytes() for name in ("own.key", "own.pem"))
    server = grpc.server(ThreadPoolExecutor(2))
    health_pb2_grpc.add_HealthServicer_to_server(health.HealthServicer(), server)
    port = server.add_secure_port("127.0.0.1:0", grpc.ssl_server_credentials([(key, certificate)], certificate, True))
    server.start()
    check = [f"--check=grpcs://127.0.0.1:{port}", "--check-ca-file=own.pem"]
    processes.roster("run", "with", *check, "--check-cert-file=own.pem", "--check-key-file=own.key")
    processes.roster("run", "without", *check)

    def details(app: str) -> str:
        return "".join(one["health"]["detail"] for one in cluster.get("/v1/instances")["instances"] if one["app"] == app)

    wait_until("one passes", lambda: "SERVING" in details("with"))
    wait_until("the other reports why it fails", lambda: "asks for a client certificate" in details("without"))
