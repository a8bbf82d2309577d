"""Tests xDS with callers and servers that contain no Roster code."""

from __future__ import annotations

import contextlib
import hashlib
import os
import signal
import subprocess
import sys

import dns.message
import dns.query
import pytest

from cluster import NODES, TIMEOUT, SecuredCluster, running_cluster, wait_until
from conftest import Host, drain, endpoints, example, state


def test_servers_are_replaced_three_times_without_a_failed_call(kind: str, host: Host) -> None:
    cluster, leader = host.cluster, host.cluster.leader()
    node = next(node for node in NODES if node != leader)
    agent = host.start_agent(first=node)
    running = {name: host.run_server(name, "--drain-wait=50s", first=leader) for name in ("a0", "b0")}
    host.start_callers(kind)

    def replace(old: str, new: str, during: contextlib.AbstractContextManager = contextlib.nullcontext()) -> None:
        running[new] = host.run_server(new, "--drain-wait=50s", first=leader)
        with during:
            running[old].terminate()
            wait_until(f"{old} drains", lambda: state(cluster, f"{old}@h2") != "up")
        assert running.pop(old).wait(TIMEOUT) == 0
        host.until_all_call(*running)

    @contextlib.contextmanager
    def without_agent(how: signal.Signals):
        """Takes the agent down for longer than a drain waits for a subscriber without callers."""
        nonlocal agent
        agent.send_signal(how)
        agent.wait(TIMEOUT)
        yield
        assert not cluster.get("/v1/apps/pay/subscribers?wait=7s")["drain"]["complete"]
        agent = host.start_agent()

    replace("a0", "a1")
    replace("b0", "b1")
    with cluster.frozen(node):
        replace("a1", "a2")
        replace("b1", "b2")
    agent.terminate()
    agent.wait(TIMEOUT)
    agent = host.start_agent()
    replace("a2", "a3")
    replace("b2", "b3", without_agent(signal.SIGKILL))
    assert host.failures() == {}


def test_the_drain_of_the_last_instance_stops_all_callers(kind: str, host: Host) -> None:
    host.start_agent()
    host.cluster.register("pay", "last", ip="127.0.0.1", port=host.server("last"))
    host.start_callers(kind)
    assert drain(host.cluster, "last")["complete"]
    for caller, outcomes in host.next_calls(20).items():
        assert all("UNAVAILABLE" in it.upper() for it in outcomes), caller
    host.cluster.register("pay", "next", ip="127.0.0.1", port=host.server("next"))
    host.until_all_call("next")


def test_weights_and_zones_count_and_odd_instances_spoil_no_list(kind: str, host: Host) -> None:
    cluster, ports = host.cluster, {name: host.server(name) for name in ("light", "heavy", "far")}
    host.start_agent("--zone=a")
    cluster.call("PUT", "/v1/apps/pay", {"own_zone_first": 3})
    for instance, server, weight in [("light", "light", 1), ("heavy", "heavy", 2), ("same-address", "heavy", 2), ("far", "far", 5)]:
        cluster.register("pay", instance, ip="127.0.0.1", port=ports[server], weight=weight, zone="b" if server == "far" else "a")
    cluster.register("pay", "by-name", ip="pay.test", zone="a")
    cluster.register("pay", "no-port", ip="127.0.0.1", port=0, zone="a")
    host.start_callers(kind)
    host.until_all_call("light", "heavy")
    for caller, outcomes in host.next_calls(400).items():
        assert outcomes["ok light"] == pytest.approx(80, abs=45) and not outcomes["ok far"], caller
    assert drain(cluster, "light")["complete"]
    host.until_all_call("heavy", "far")
    cluster.call("PUT", "/v1/apps/pay/instances/light/health", {"status": "healthy"})
    host.until_all_call("light", "heavy")
    assert host.failures() == {}
    streams = [it for it in cluster.get("/v1/apps/pay/subscribers")["subscribers"] if it["protocol"] == "xds"]
    assert [it["app"] for it in streams] == ["shop"] * len(host.callers)
    assert {it["detail"] for it in streams} == {
        "xDS omits 2 instance(s) that lack an IP address or a port: by-name, no-port"
    }


def test_callers_move_to_another_datacenter_and_back(kind: str, host: Host) -> None:
    def ports_in_dns(name: str) -> set[int]:
        response = dns.query.tcp(dns.message.make_query(f"{name}.consul", "SRV"), "127.0.0.1", TIMEOUT, host.dns)
        return {record.port for records in response.answer for record in records}

    with running_cluster(SecuredCluster) as far:
        token, ports = f"rst_dc1_{'A' * 43}", {name: host.server(name) for name in ("far-1", "far-2")}
        far.call("PUT", "/v1/tokens/dc1", {"grants": ["read pay"], "sha256": hashlib.sha256(token.encode()).hexdigest()})
        for name, port in ports.items():
            far.register("pay", name, ip="127.0.0.1", port=port)
        (host.directory / "token").write_text(token)
        host.start_agent(f"--remote=dc2={endpoints(far)}", f"--remote-ca-file=dc2={far.ca_file}", f"--remote-token-file=dc2={host.directory}/token")
        host.cluster.call("PUT", "/v1/apps/pay", {"failover": True})
        near = [host.run_server(name, "--ttl=5s") for name in ("near-1", "near-2")]
        host.start_callers(kind)
        host.until_all_call("near-1", "near-2")
        assert ports_in_dns("pay.service.dc2") == set(ports.values())
        assert ports_in_dns("pay.service").isdisjoint(ports.values())

        for server in near:
            os.killpg(server.pid, signal.SIGKILL)
        host.until_all_call("far-1", "far-2")
        assert ports_in_dns("pay.service") == ports_in_dns("pay.query") == set(ports.values())

        with host.frozen_callers():
            held = drain(far, "far-1", "3s")
        assert not held["complete"] and [it["app"] for it in held["lagging"]].count("shop") == len(host.callers)
        assert drain(far, "far-1")["complete"]
        host.until_all_call("far-2")

        host.run_server("near-3")
        host.until_all_call("near-3")
        assert ports_in_dns("pay.service") == {host.cluster.get("/v1/apps/pay/instances/near-3@h2")["port"]}


def test_the_example_in_python_works(host: Host) -> None:
    host.start_agent()
    host.cluster.register("pay", "a", ip="127.0.0.1", port=host.server("the-one"))
    settings = {**os.environ, "GRPC_XDS_BOOTSTRAP_CONFIG": host.bootstrap()}
    assert "the-one" in subprocess.check_output([sys.executable, "-c", example("python")], env=settings, text=True, timeout=TIMEOUT)
