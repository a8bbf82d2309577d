"""Tests plain gRPC callers of shards and leaders. The shards are on the workers of examples/counter."""

from __future__ import annotations

import subprocess
from collections import Counter

import dns.message
import dns.query

from cluster import TIMEOUT, wait_until
from conftest import BUILT, CALLERS, Host, endpoints

SET = "/v1/shard-sets/counter"


def create_set(host: Host, shards: int) -> None:
    host.cluster.call("PUT", "/v1/apps/counter", {})
    host.cluster.call("PUT", SET, {"workers": "counter", "shards": shards, "route_keys": True})


def start_worker(host: Host, name: str) -> subprocess.Popen[bytes]:
    worker = host.start(f"{BUILT}/go/worker", f"-id={name}", f"-dir={host.directory}/counts", ROSTER_ENDPOINT=endpoints(host.cluster))
    wait_until(f"{name} is a worker", lambda: name in [it["id"] for it in host.cluster.get(f"{SET}/workers")["workers"]])
    return worker


def start_workers(host: Host, *names: str) -> dict[str, subprocess.Popen[bytes]]:
    workers = {name: start_worker(host, name) for name in names}
    wait_until("all shards have a holder", lambda: host.cluster.get(SET)["counts"]["unassigned"] == 0)
    return workers


def lookup(host: Host, key: str) -> dict:
    return host.cluster.get(f"{SET}/owner?key={key}")


def keys_of_callers(host: Host, count: int) -> dict[str, list[str]]:
    """Gives each caller keys of its own, so that it must see each count from 1 on."""
    keys = {name: [f"{name}-{number}" for number in range(count)] for name in CALLERS}
    return {name: [f"{lookup(host, key)['shard']}:{key}" for key in own] for name, own in keys.items()}


def assert_exact_counts(host: Host) -> None:
    assert host.failures() == {}
    expected = Counter[str]()
    for lines in host.outcomes().values():
        for _, key, count in map(str.split, lines):
            expected[key] += 1
            assert int(count) == expected[key], key


def stop(worker: subprocess.Popen[bytes]) -> None:
    worker.terminate()
    assert worker.wait(TIMEOUT) == 0


def kill_and_deregister(host: Host, name: str, worker: subprocess.Popen[bytes]) -> None:
    """Returns when all callers know that the worker is gone."""
    with host.frozen_callers():
        worker.kill()
        worker.wait(TIMEOUT)
        host.cluster.call("DELETE", f"/v1/apps/counter/instances/{name}")
    assert host.cluster.get("/v1/apps/counter/subscribers?wait=40s")["drain"]["complete"]


def until_told(host: Host, advice: str) -> None:
    # Go does not show the reason.
    told = {"python", "java", "node"}
    wait_until(advice, lambda: {name for name, lines in host.outcomes().items() if advice in lines[-1]} == told)


def test_calls_follow_their_shards_through_a_rollout_without_waiting_for_ready(host: Host) -> None:
    create_set(host, 64)
    workers = start_workers(host, "a", "b")
    agent = host.start_agent()
    host.start_counters(keys_of_callers(host, 20), WAIT_FOR_READY="false")

    workers["c"] = start_worker(host, "c")
    stop(workers["a"])
    host.next_calls(20)
    agent.kill()
    agent.wait(TIMEOUT)
    host.start_agent()
    workers["d"] = start_worker(host, "d")
    stop(workers["b"])
    host.next_calls(20)
    hot = lookup(host, "go-0")
    other = "c" if hot["owner"]["id"] == "d" else "d"
    host.cluster.call("POST", f"{SET}/move", {"shards": [hot["shard"]], "to": other})
    wait_until("the shard has moved", lambda: lookup(host, "go-0")["owner"]["id"] == other)
    host.next_calls(20)
    assert_exact_counts(host)
    streams = [it for it in host.cluster.get("/v1/apps/counter/subscribers")["subscribers"] if it["protocol"] == "xds"]
    assert len(streams) == len(CALLERS)


def test_calls_that_wait_for_ready_wait_while_no_shard_has_an_owner(host: Host) -> None:
    create_set(host, 8)
    [only] = start_workers(host, "a").values()
    host.start_agent()
    host.start_counters(keys_of_callers(host, 8))
    kill_and_deregister(host, "a", only)
    before = host.outcomes()
    # Only a call that was under way at the kill may have failed. Java can send the next one on the same connection.
    for name, failures in host.failures().items():
        assert failures[1:] in ([], ["failed UNKNOWN: channel closed"]), name
    start_workers(host, "b")
    host.next_calls(20)
    assert host.failures(since=before) == {}


def test_calls_that_wait_for_a_shard_fail_when_a_new_set_does_not_have_it(host: Host) -> None:
    create_set(host, 8)
    [only] = start_workers(host, "a").values()
    host.start_agent()
    host.start_counters(dict.fromkeys(["python", "java", "node"], ["7:key"]))
    kill_and_deregister(host, "a", only)
    host.cluster.call("DELETE", SET)
    create_set(host, 4)
    start_workers(host, "b")
    until_told(host, "from 0 to 3")


def test_a_call_without_a_valid_shard_or_to_a_set_that_is_too_large_is_told_why(host: Host) -> None:
    agent = host.start_agent()
    host.start_counters(dict.fromkeys(CALLERS, ["8:key"]))
    until_told(host, "no instance of app counter holds a shard of a set counter that routes keys")
    create_set(host, 8)
    start_workers(host, "a")
    until_told(host, "needs the header roster-shard with its key's shard, from 0 to 7")
    host.cluster.call("DELETE", SET)
    create_set(host, 65)
    until_told(host, "has 65 shards, and xDS routes to at most 64")
    assert "xDS routes to at most 64" in (host.directory / f"{host.started.index(agent)}.log").read_text()
    assert all("no matched route" in line for line in host.outcomes()["go"])


def test_calls_and_dns_follow_the_leader_of_an_election(host: Host) -> None:
    def ports_in_dns() -> list[int]:
        response = dns.query.tcp(dns.message.make_query("boss.leader.consul", "SRV"), "127.0.0.1", TIMEOUT, host.dns)
        return [record.port for records in response.answer for record in records]

    cluster, ports = host.cluster, {name: host.server(name) for name in "ab"}
    sessions = {name: cluster.call("POST", "/v1/sessions", {"ttl": "1h"})["session"] for name in ports}
    for name, port in ports.items():
        cluster.call("POST", "/v1/elections/boss/campaign", {"session": sessions[name], "value": f"127.0.0.1:{port}", "wait": "0s"})
    host.start_agent()
    host.start_callers("grpc", "boss.leader.consul")
    host.until_all_call("a")
    assert ports_in_dns() == [ports["a"]]
    cluster.call("POST", "/v1/elections/boss/resign", {"session": sessions["a"]})
    host.until_all_call("b")
    assert (host.failures(), ports_in_dns()) == ({}, [ports["b"]])

    cluster.call("POST", "/v1/elections/boss/resign", {"session": sessions["b"]})
    wait_until("nobody is called", lambda: all(lines[-1].startswith("failed") for lines in host.outcomes().values()))
    assert ports_in_dns() == []
