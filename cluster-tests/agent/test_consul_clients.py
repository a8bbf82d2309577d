"""Clients of Consul register with an agent."""

from __future__ import annotations

import json
import os
import subprocess

import consul

from cluster import Cluster, free_ports, wait_until
from conftest import Programs, fetch


def test_spring_registers_on_two_agents_under_one_id_and_finds_the_other(cluster: Cluster, programs: Programs) -> None:
    [port] = free_ports(1)
    hosts = {"one": "127.0.0.11", "two": "127.0.0.12"}
    services = {}
    for name, ip in hosts.items():
        # All that differs from the defaults puts two hosts on one machine.
        services[name] = programs.start(
            "java", "-XX:TieredStopAtLevel=1", "-jar", os.environ["SPRING_JAR"], "--spring.application.name=shop",
            f"--server.port={port}", f"--server.address={ip}", f"--spring.cloud.consul.discovery.hostname={ip}",
            f"--spring.cloud.consul.port={programs.agent(name).port}",
        )  # fmt: skip

    def states() -> dict[str, str]:
        return {one["id"]: one["state"] for one in cluster.get("/v1/instances")["instances"]}

    wait_until("both pass their checks", lambda: states() == {f"shop-{port}@{name}": "up" for name in hosts}, 300)
    both = [f"http://{ip}:{port}" for ip in hosts.values()]
    for own in both:
        assert sorted(json.loads(wait_until("it answers", lambda own=own: fetch(f"{own}/find/shop")))) == both
    services["two"].terminate()
    wait_until("it has deregistered", lambda: states() == {f"shop-{port}@one": "up"})


def test_py_consul_registers_with_a_ttl_check(programs: Programs) -> None:
    client = consul.Consul(port=programs.agent("one").port)

    def until_status(expected: list[str]) -> None:
        wait_until(f"it is {expected}", lambda: [one["Checks"][0]["Status"] for one in client.health.service("py")[1]] == expected)

    assert client.agent.service.register("py", service_id="py-1", port=80, tags=["blue"], check=consul.Check.ttl("1h"))
    until_status(["critical"])
    assert client.agent.check.ttl_pass("service:py-1")
    until_status(["passing"])
    assert client.agent.check.ttl_fail("service:py-1", notes="disk full")
    until_status(["critical"])
    assert client.health.checks("py")[1][0]["Output"] == "disk full"
    assert client.agent.services()["py-1"]["Tags"] == ["blue"]
    assert client.agent.service.deregister("py-1")
    until_status([])


def test_gos_client_registers_with_a_ttl_check(programs: Programs) -> None:
    address = f"127.0.0.1:{programs.agent('one').port}"
    seen = subprocess.check_output(["go-client", "register", address], text=True, timeout=120)
    assert seen.splitlines() == ["go/1 critical", "go/1 passing", "go/1 maintenance", "go/1 passing", "none"]
