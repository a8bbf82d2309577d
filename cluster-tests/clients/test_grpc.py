"""The gRPC resolvers respect the caller's service config, and keep watching an app that temporarily has no instance."""

from __future__ import annotations

import json
import os
from collections.abc import Callable
from pathlib import Path

import pytest

from cluster import Cluster, wait_until
from conftest import Processes, drain, endpoints, go, java

JAVAS = ["java", "java-grpc-1.63"]


def caller(language: str) -> list[str]:
    if language == "go":
        return go("grpc-caller")
    # The application on Spring Boot 3 uses the gRPC version of net.devh's starter.
    older = f"{os.environ['SPRING_BUILDS']}/boot-3/target/dependency/*:" if language == "java-grpc-1.63" else ""
    return java("GrpcCaller", older + os.environ["JAVA_CLASSES"])


def serve(cluster: Cluster, processes: Processes, name: str, *flags: str) -> None:
    processes.start([*go("grpc-server"), "-id", name, *flags], endpoints(cluster))
    wait_until(f"{name} is up", lambda: name in (it["id"] for it in cluster.get("/v1/instances")["instances"]))


def call(language: str, cluster: Cluster, processes: Processes, config: dict, **settings: str) -> Callable[[], list[str]]:
    """Starts a caller with this service config. Returns a function that lists the outcomes of its calls."""
    calls = processes.directory / f"calls-{len(processes.started)}"
    with open(calls, "a") as output:
        processes.start([*caller(language), json.dumps(config)], endpoints(cluster), output, **settings)
    return lambda: calls.read_text().split("\n")[:-1]


@pytest.mark.parametrize("language", ["go", "java"])
def test_deadlines_retries_and_health_checks_of_the_caller_apply(language: str, cluster: Cluster, processes: Processes) -> None:
    serve(cluster, processes, "flaky", "-flaky")
    serve(cluster, processes, "sick", "-sick")
    retries = {"maxAttempts": 2, "initialBackoff": "0.01s", "maxBackoff": "0.01s", "backoffMultiplier": 1, "retryableStatusCodes": ["ABORTED"]}
    careful = call(language, cluster, processes, {
        "loadBalancingPolicy": "roster" if language == "go" else "round_robin",
        "healthCheckConfig": {"serviceName": ""},
        "methodConfig": [{"name": [{}], "retryPolicy": retries}],
    })  # fmt: skip
    hasty = call(language, cluster, processes, {"methodConfig": [{"name": [{}], "timeout": "0.005s"}]})
    wait_until("calls are made", lambda: len(careful()) > 100 and len(hasty()) > 100)
    assert set(careful()) == {"ok"}
    assert "deadline" in hasty()[-1].lower()


@pytest.mark.parametrize("language", ["go", *JAVAS])
@pytest.mark.parametrize("policy", ["roster", "round_robin", "pick_first"])
def test_the_last_instance_gets_no_call_after_its_drain(language: str, policy: str, cluster: Cluster, processes: Processes) -> None:
    serve(cluster, processes, "last")
    outcomes = call(language, cluster, processes, {"loadBalancingPolicy": policy})
    wait_until("it is called", lambda: "ok" in outcomes())
    assert drain(cluster, "last", "30s")
    wait_until("calls fail, although its server runs", lambda: all("unavailable" in it.lower() for it in outcomes()[-50:]))
    serve(cluster, processes, "next")
    wait_until("the next one is called", lambda: outcomes()[-1] == "ok")


@pytest.mark.parametrize("language", ["go", *JAVAS])
def test_the_balancer_follows_a_split(language: str, cluster: Cluster, processes: Processes) -> None:
    def shares_after(percent: int, has_arrived: Callable[[list[str]], bool]) -> None:
        cluster.call("PUT", "/v1/apps/pay", {"split": {"v1": 100 - percent, "v2": percent}})
        begin = len(outcomes())
        wait_until(f"v2 gets {percent} %", lambda: len(outcomes()) > begin + 200 and has_arrived(outcomes()[-200:]))

    cluster.call("PUT", "/v1/apps/pay", {"split": {"v1": 100}})
    serve(cluster, processes, "old", "-version", "v1")
    # The calls to the canary can be told by their error.
    serve(cluster, processes, "canary", "-version", "v2", "-flaky")
    outcomes = call(language, cluster, processes, {"loadBalancingPolicy": "roster"})
    shares_after(0, lambda _: True)
    assert set(outcomes()) == {"ok"}
    shares_after(10, lambda last: 170 <= last.count("ok") <= 190)
    shares_after(100, lambda last: "ok" not in last)
    assert all(it == "ok" or "flaky" in it for it in outcomes())


@pytest.mark.parametrize("language", JAVAS)
def test_a_host_name_that_was_unknown_is_looked_up_again(language: str, cluster: Cluster, processes: Processes, tmp_path: Path) -> None:
    serve(cluster, processes, "a")
    cluster.register("pay", "by-name", ip="pay.test", port=cluster.get("/v1/apps/pay/instances/a")["port"])
    assert drain(cluster, "a", "30s")
    hosts, no_cache = tmp_path / "hosts", tmp_path / "no-cache"
    hosts.touch()
    no_cache.write_text("networkaddress.cache.negative.ttl=0")
    outcomes = call(language, cluster, processes, {}, JAVA_TOOL_OPTIONS=f"-Djdk.net.hosts.file={hosts} -Djava.security.properties={no_cache}")
    wait_until("calls fail", lambda: "unavailable" in "".join(outcomes()).lower())
    hosts.write_text("127.0.0.1 pay.test\n")
    wait_until("it is called", lambda: "ok" in outcomes())
