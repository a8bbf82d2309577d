"""Consul client libraries register services with an agent."""

from __future__ import annotations

import json
import os
import subprocess

import consul
import pytest

from cluster import Cluster, free_ports, wait_until
from conftest import Agent, Processes
from processes import fetch


def test_spring_registers_on_two_agents_under_one_id_and_finds_the_other(cluster: Cluster, processes: Processes) -> None:
    [port] = free_ports(1)
    hosts = {"one": "127.0.0.11", "two": "127.0.0.12"}
    services = {}
    for name, ip in hosts.items():
        # The only non-default settings are those needed to run two hosts on one machine.
        services[name] = processes.start(
            "java", "-XX:TieredStopAtLevel=1", "-jar", os.environ["SPRING_JAR"], "--spring.application.name=shop",
            f"--server.port={port}", f"--server.address={ip}", f"--spring.cloud.consul.discovery.hostname={ip}",
            f"--spring.cloud.consul.port={processes.agent(name).port}",
        )  # fmt: skip

    def states() -> dict[str, str]:
        return {one["id"]: one["state"] for one in cluster.get("/v1/instances")["instances"]}

    wait_until("both pass their checks", lambda: states() == {f"shop-{port}@{name}": "up" for name in hosts}, 300)
    both = [f"http://{ip}:{port}" for ip in hosts.values()]
    for url in both:
        assert sorted(json.loads(wait_until("it responds", lambda url=url: fetch(f"{url}/find/shop")))) == both
    services["two"].terminate()
    wait_until("it has deregistered", lambda: states() == {f"shop-{port}@one": "up"})


def test_py_consul_registers_with_a_ttl_check(processes: Processes) -> None:
    client = consul.Consul(port=processes.agent("one").port)

    def until_status(expected: list[str]) -> None:
        def statuses() -> list[str]:
            return [check["Status"] for one in client.health.service("py")[1] for check in one["Checks"] if check["ServiceID"]]

        wait_until(f"it is {expected}", lambda: statuses() == expected)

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


def test_gos_client_registers_with_a_ttl_check(processes: Processes) -> None:
    address = f"127.0.0.1:{processes.agent('one').port}"
    seen = subprocess.check_output(["go-client", "register", address], text=True, timeout=120)
    assert seen.splitlines() == ["go/1 critical", "go/1 passing", "go/1 maintenance", "go/1 passing", "none"]


@pytest.mark.parametrize(("client", "hosts", "checks"), [("Kiwi", "1 1", "2 2"), ("VertX", "1", "2")])
def test_typed_clients_for_java_parse_every_response(client: str, hosts: str, checks: str, processes: Processes) -> None:
    directory = os.environ["TYPED_CLIENTS"]
    java = ["java", "-XX:TieredStopAtLevel=1", f"--class-path={directory}/target/dependency/*", f"{directory}/{client}.java"]
    seen = subprocess.check_output([*java, str(processes.agent("one").port)], text=True, timeout=120)
    assert seen.splitlines() == [
        "own [b, metrics] [pay-1] [service:pay-1]",
        "found one [b, metrics] {metrics=/m}",
        "catalogue 80",
        "node [pay-1]",
        f"hosts {hosts}",
        f"checks {checks}",
    ]


def set_roles(agents: list[Agent], *roles: str) -> None:
    """Registers a database on each host as Patroni does, by re-registering the same id with another tag."""
    for agent, role in zip(agents, roles):
        assert consul.Consul(port=agent.port).agent.service.register("db", service_id="db/1", port=5432, tags=[role])


def test_consul_template_watches_services_tags_and_nodes(processes: Processes) -> None:
    agents = [processes.agent("one", "--ip=127.0.0.11"), processes.agent("two", "--ip=127.0.0.12")]
    template = """
        {{ range services }}{{ .Name }} {{ .Tags }}{{ end }}
        {{ range service "primary.db" }}{{ .Node }} {{ .Address }}:{{ .Port }}{{ end }}
        {{ with node }}{{ .Node.Address }} {{ range .Services }}{{ .ID }} {{ .Tags }}{{ end }}{{ end }}
    """
    file = processes.directory / "rendered"
    processes.start("template", f"127.0.0.1:{agents[0].port}", template, file)

    def until_rendered(expected: str) -> None:
        wait_until(f"it is {expected}", lambda: file.exists() and file.read_text().split() == expected.split())

    until_rendered("127.0.0.11")
    set_roles(agents, "primary", "replica")
    until_rendered("db [primary replica]  one 127.0.0.11:5432  127.0.0.11 db/1 [primary]")
    set_roles(agents, "replica", "primary")
    until_rendered("db [primary replica]  two 127.0.0.12:5432  127.0.0.11 db/1 [replica]")


def test_dig_finds_tags_hosts_and_host_names_through_dnsmasq(cluster: Cluster, processes: Processes) -> None:
    agents = [processes.agent(name, f"--ip={ip}", "--dns-zone=consul") for name, ip in [("one", "127.0.0.11"), ("two", "127.0.0.12")]]
    [port] = free_ports(1)
    dnsmasq = processes.start(
        "dnsmasq", "--no-daemon", "--conf-file=/dev/null", "--no-resolv", "--no-hosts", "--bind-interfaces",
        "--listen-address=127.0.0.1", f"--port={port}", f"--server=/consul/{agents[0].dns.replace(':', '#')}",
    )  # fmt: skip
    dig = Agent(dnsmasq, 0, f"127.0.0.1:{port}").dig

    for roles, primary in [(["primary", "replica"], "127.0.0.11"), (["replica", "primary"], "127.0.0.12")]:
        set_roles(agents, *roles)
        wait_until(f"{primary} is the primary", lambda primary=primary: dig("primary.db.service.consul") == {primary})
    assert dig("_db._primary.service.consul", "SRV") == {"1 65535 5432 7f00000c.addr.consul."}
    assert dig("two.node.consul") == {"127.0.0.12"}

    cluster.register("managed", "a", ip="localhost", port=5432)
    wait_until("the alias has its address", lambda: dig("managed.service.consul") == {"localhost.", "127.0.0.1"})
