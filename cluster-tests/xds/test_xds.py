"""Tests xDS with callers and servers that contain no Roster code."""

from __future__ import annotations

import contextlib
import hashlib
import os
import signal
import socket
import subprocess
import sys

import dns.message
import dns.query
import pytest

from cluster import NODES, TIMEOUT, SecuredCluster, free_ports, running_cluster, wait_until
from conftest import ROSTER, Host, dials, drain, endpoints, example, state

AWAY = float(os.environ.get("XDS_AWAY", 6))


def register_at(host: Host, ips: list[str], port: int) -> None:
    host.cluster.register_all([{"app": "pay", "id": ip, "ip": ip, "port": port} for ip in ips])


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


def test_servers_restart_in_turn_at_their_addresses_and_are_not_dialed_meanwhile(host: Host) -> None:
    cluster, ports = host.cluster, {name: host.server(name) for name in "ab"}
    agent = host.start_agent()
    for name, port in ports.items():
        cluster.register("pay", name, ip="127.0.0.1", port=port)
    host.start_callers("grpc")
    host.until_all_call("a", "b")

    def restart(name: str) -> int:
        host.kill_server(name)
        dialed = dials(ports[name], AWAY)
        host.server(name, ports[name])
        cluster.call("PUT", f"/v1/apps/pay/instances/{name}/health", {"status": "healthy"})
        return dialed

    assert drain(cluster, "a")["complete"]
    dialed = {"a": restart("a")}
    assert drain(cluster, "b")["complete"]
    dialed["b"] = restart("b")
    host.until_all_call("a", "b")

    agent.kill()
    agent.wait(TIMEOUT)
    drain(cluster, "a", "0s")
    host.start_agent()
    host.until_all_call("b")
    dialed["a, drained without an agent"] = restart("a")
    assert drain(cluster, "b")["complete"]
    host.until_all_call("a")
    assert (host.failures(), dialed) == ({}, dict.fromkeys(dialed, 0))


def test_a_server_that_restarts_without_leaving_the_list_is_called_at_once(host: Host) -> None:
    port = host.server("a")
    host.start_agent()
    host.cluster.register("pay", "a", ip="127.0.0.1", port=port)
    host.start_callers("grpc")
    host.kill_server("a")
    # The callers keep dialing, and their backoff grows.
    assert dials(port, 2 * AWAY) > 0
    host.server("a", port)
    host.cluster.call("PUT", "/v1/apps/pay/instances/a?takeover=true", {"ip": "127.0.0.1", "port": port, "ttl": "1h"})
    assert host.cluster.get("/v1/apps/pay/subscribers?wait=40s")["drain"]["complete"]
    assert host.next_calls(20) == dict.fromkeys(host.callers, {"ok a": 20})


def test_python_does_not_call_one_of_500_instances_after_its_drain(host: Host) -> None:
    ips = [f"127.1.{number // 250}.{1 + number % 250}" for number in range(499)]
    register_at(host, ips, host.server("many", more_ips=ips))
    host.cluster.register("pay", "heavy", ip="127.0.0.1", port=host.server("heavy"), weight=500)
    host.cluster.call("PUT", "/v1/apps/pay", {})
    host.start_agent()
    host.start_callers("python")
    host.until_all_call("many", "heavy")
    assert drain(host.cluster, "heavy")["complete"]
    assert host.next_calls(30) == {"python": {"ok many": 30}}


def test_a_drained_instance_is_not_called_while_others_are_connecting(host: Host) -> None:
    ips, [port] = [f"127.1.0.{number}" for number in range(1, 101)], free_ports(1)
    with contextlib.ExitStack() as silent:
        for ip in ips:
            silent.enter_context(socket.create_server((ip, port)))
        register_at(host, ips, port)
        for name in "old", "other":
            host.cluster.register("pay", name, ip="127.0.0.1", port=host.server(name))
        host.start_agent()
        host.start_callers("grpc")
        wait_until("all call old", lambda: all("ok old" in lines for lines in host.outcomes().values()))
        assert drain(host.cluster, "old")["complete"]
        assert host.next_calls(50) == dict.fromkeys(host.callers, {"ok other": 50})


def test_more_than_1024_calls_can_be_open(host: Host) -> None:
    host.start_agent()
    host.cluster.register("pay", "a", ip="127.0.0.1", port=host.server("a"))
    host.start_callers("grpc", held=20)
    # Each caller is frozen when it is done, so that the fast ones do not open ever more calls.
    running = dict(host.callers)

    def all_are_done() -> bool:
        for name, lines in host.outcomes().items():
            if len(lines) > 60 and name in running:
                running.pop(name)[0].send_signal(signal.SIGSTOP)
        return not running

    wait_until("each caller has 1,200 calls open", all_are_done)
    assert host.failures() == {}


def test_a_target_can_be_a_dns_name_with_a_tag_and_a_port(host: Host) -> None:
    host.start_agent()
    host.cluster.register("pay", "untagged", ip="127.0.0.1", port=host.server("untagged"))
    host.cluster.register("pay", "plain", ip="127.0.0.1", port=host.server("plain"), tags=["v2"])
    metadata = {"gRPC_port": str(host.server("spring"))}
    host.cluster.register("pay", "spring", ip="127.0.0.1", port=free_ports(1)[0], tags=["v2"], metadata=metadata)
    host.start_callers("grpc", "v2.pay.service.consul:8080")
    host.until_all_call("plain", "spring")
    assert host.failures() == {}


def test_a_caller_of_an_app_that_is_not_exposed_is_told_why_and_recovers(host: Host) -> None:
    agent = host.start_agent(ip="0.0.0.0")
    host.cluster.register("cart", "a", ip="127.0.0.1", port=host.server("a"))
    host.start_callers("grpc", "cart")
    advice = "give the agent --xds-app cart"
    assert advice in (host.directory / f"{host.started.index(agent)}.log").read_text()
    # Go does not show the reason.
    assert {name for name, lines in host.outcomes().items() if advice in lines[-1]} == {"python", "java", "node"}
    agent.terminate()
    agent.wait(TIMEOUT)
    host.start_agent("--xds-app=ca*", ip="0.0.0.0")
    host.until_all_call("a")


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


def test_a_canary_goes_from_0_to_10_to_100_percent_and_back_without_a_failed_call(kind: str, host: Host) -> None:
    def split(percent: int) -> None:
        subprocess.run([ROSTER, "app", "split", f"--endpoint={endpoints(host.cluster)}", "pay", f"v1={100 - percent}", f"v2={percent}"], check=True)

    def all_have_called(server: str) -> bool:
        return all(f"ok {server}" in lines for lines in host.outcomes().values())

    split(0)
    host.start_agent()
    for name, version in ("old-1", "v1"), ("old-2", "v1"), ("canary", "v2"):
        host.cluster.register("pay", name, ip="127.0.0.1", port=host.server(name), version=version)
    host.start_callers(kind)
    host.until_all_call("old-1", "old-2")
    assert not any("ok canary" in lines for lines in host.outcomes().values())
    split(10)
    wait_until("all call the canary", lambda: all_have_called("canary"))
    for caller, outcomes in host.next_calls(400).items():
        assert outcomes["ok canary"] == pytest.approx(40, abs=32), caller
    split(100)
    host.until_all_call("canary")
    split(0)
    host.until_all_call("old-1", "old-2")
    # A version at 0 is the last resort.
    assert drain(host.cluster, "old-1")["complete"] and drain(host.cluster, "old-2")["complete"]
    host.until_all_call("canary")
    assert host.failures() == {}


def test_retries_and_the_timeout_reach_callers_that_are_running(host: Host) -> None:
    def until_all_fail_with(text: str) -> None:
        wait_until(text, lambda: all(text in lines[-1].upper().replace("_", "") for lines in host.outcomes().values()))

    host.cluster.call("PUT", "/v1/apps/pay", {"retries": 2})
    host.cluster.register("pay", "a", ip="127.0.0.1", port=host.server("flaky"))
    agent = host.start_agent()
    host.start_callers("grpc")
    agent.kill()
    agent.wait(TIMEOUT)
    host.start_agent()
    host.next_calls(5)
    assert host.failures() == {}

    host.cluster.call("PUT", "/v1/apps/pay", {"retries": 1, "call_timeout": "1s"})
    until_all_fail_with("TRY AGAIN")
    host.cluster.register("pay", "a", ip="127.0.0.1", port=host.server("stuck"))
    until_all_fail_with("DEADLINE")
    # Python would fail each call at once if it got so short a timeout.
    host.cluster.register("pay", "a", ip="127.0.0.1", port=host.server("sound"))
    host.until_all_call("sound")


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
        near = {name: host.server(name) for name in ("near-1", "near-2")}
        for name, port in near.items():
            host.cluster.register("pay", name, ip="127.0.0.1", port=port)
        host.start_callers(kind)
        host.until_all_call("near-1", "near-2")
        assert ports_in_dns("pay.service.dc2") == set(ports.values())
        assert ports_in_dns("pay.service").isdisjoint(ports.values())

        for name in near:
            host.kill_server(name)
        # gRPC turns to the other datacenter before the registry has noticed. Envoy would need health checks.
        if kind == "grpc":
            host.until_all_call("far-1", "far-2")
        before = host.outcomes()
        for name in near:
            host.cluster.call("DELETE", f"/v1/apps/pay/instances/{name}")
        host.until_all_call("far-1", "far-2")
        wait_until("DNS fails over", lambda: ports_in_dns("pay.service") == ports_in_dns("pay.query") == set(ports.values()))
        before = before if kind == "grpc" else host.outcomes()

        with host.frozen_callers():
            held = drain(far, "far-1", "3s")
        assert not held["complete"] and [it["app"] for it in held["lagging"]].count("shop") == len(host.callers)
        assert drain(far, "far-1")["complete"]
        host.until_all_call("far-2")

        host.cluster.register("pay", "near-1", ip="127.0.0.1", port=host.server("near-1", near["near-1"]))
        host.until_all_call("near-1")
        assert ports_in_dns("pay.service") == {near["near-1"]}
        assert host.failures(since=before) == {}


def test_the_example_in_python_works(host: Host) -> None:
    host.start_agent()
    host.cluster.register("pay", "a", ip="127.0.0.1", port=host.server("the-one"))
    settings = {**os.environ, "GRPC_XDS_BOOTSTRAP_CONFIG": host.bootstrap()}
    assert "the-one" in subprocess.check_output([sys.executable, "-c", example("python")], env=settings, text=True, timeout=TIMEOUT)
