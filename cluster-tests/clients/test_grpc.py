"""The resolvers for gRPC leave a caller its service config, and follow an app that has no instance for a while."""

from __future__ import annotations

import json
import os
from collections.abc import Callable
from pathlib import Path

import pytest

from cluster import Cluster, wait_until
from conftest import Programs, drain, endpoints, go, java

JAVAS = ["java", "java-grpc-1.63"]


def caller(language: str) -> list[str]:
    if language == "go":
        return go("grpc-caller")
    # The application on Spring Boot 3 has the gRPC of net.devh's starter.
    older = f"{os.environ['SPRING_BUILDS']}/boot-3/target/dependency/*:" if language == "java-grpc-1.63" else ""
    return java("GrpcCaller", older + os.environ["JAVA_CLASSES"])


def serve(cluster: Cluster, programs: Programs, name: str, *flags: str) -> None:
    programs.start([*go("grpc-server"), "-id", name, *flags], endpoints(cluster))
    wait_until(f"{name} is up", lambda: name in (it["id"] for it in cluster.get("/v1/instances")["instances"]))


def call(language: str, cluster: Cluster, programs: Programs, config: dict, **settings: str) -> Callable[[], list[str]]:
    """Starts a caller with this service config. The function returns the outcomes of its calls."""
    calls = programs.directory / f"calls-{len(programs.started)}"
    with open(calls, "a") as output:
        programs.start([*caller(language), json.dumps(config)], endpoints(cluster), output, **settings)
    return lambda: calls.read_text().split("\n")[:-1]


@pytest.mark.parametrize("language", ["go", "java"])
def test_deadlines_retries_and_health_checks_of_the_caller_apply(language: str, cluster: Cluster, programs: Programs) -> None:
    serve(cluster, programs, "flaky", "-flaky")
    serve(cluster, programs, "sick", "-sick")
    retries = {"maxAttempts": 2, "initialBackoff": "0.01s", "maxBackoff": "0.01s", "backoffMultiplier": 1, "retryableStatusCodes": ["ABORTED"]}
    careful = call(language, cluster, programs, {
        "loadBalancingPolicy": "roster" if language == "go" else "round_robin",
        "healthCheckConfig": {"serviceName": ""},
        "methodConfig": [{"name": [{}], "retryPolicy": retries}],
    })  # fmt: skip
    hasty = call(language, cluster, programs, {"methodConfig": [{"name": [{}], "timeout": "0.005s"}]})
    wait_until("calls are made", lambda: len(careful()) > 100 and len(hasty()) > 100)
    assert set(careful()) == {"ok"}
    assert "deadline" in hasty()[-1].lower()


@pytest.mark.parametrize("language", ["go", *JAVAS])
@pytest.mark.parametrize("policy", ["round_robin", "pick_first"])
def test_the_last_instance_gets_no_call_after_its_drain(language: str, policy: str, cluster: Cluster, programs: Programs) -> None:
    serve(cluster, programs, "last")
    outcomes = call(language, cluster, programs, {"loadBalancingPolicy": policy})
    wait_until("it is called", lambda: "ok" in outcomes())
    assert drain(cluster, "last", "30s")
    wait_until("calls fail, although its server runs", lambda: all("unavailable" in it.lower() for it in outcomes()[-50:]))
    serve(cluster, programs, "next")
    wait_until("the next one is called", lambda: outcomes()[-1] == "ok")


@pytest.mark.parametrize("language", JAVAS)
def test_a_host_name_that_was_unknown_is_looked_up_again(language: str, cluster: Cluster, programs: Programs, tmp_path: Path) -> None:
    serve(cluster, programs, "a")
    cluster.register("pay", "by-name", ip="pay.test", port=cluster.get("/v1/apps/pay/instances/a")["port"])
    assert drain(cluster, "a", "30s")
    hosts, no_cache = tmp_path / "hosts", tmp_path / "no-cache"
    hosts.touch()
    no_cache.write_text("networkaddress.cache.negative.ttl=0")
    outcomes = call(language, cluster, programs, {}, JAVA_TOOL_OPTIONS=f"-Djdk.net.hosts.file={hosts} -Djava.security.properties={no_cache}")
    wait_until("calls fail", lambda: "unavailable" in "".join(outcomes()).lower())
    hosts.write_text("127.0.0.1 pay.test\n")
    wait_until("it is called", lambda: "ok" in outcomes())
