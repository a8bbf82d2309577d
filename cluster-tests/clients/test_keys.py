"""The scenarios for the guard and the router, which the clients of all languages must pass. docs/reference/keys.md has the rules."""

from __future__ import annotations

import itertools
import re
from pathlib import Path

import pytest

from cluster import Cluster, Json, wait_until
from conftest import LANGUAGES, Driver, Processes, endpoints
from journal import Journal

pytestmark = pytest.mark.parametrize("language", LANGUAGES)

SET = "/v1/shard-sets/rooms"


def create_set(cluster: Cluster, shards: int, workers: str = "workers", **settings: object) -> None:
    cluster.call("PUT", f"/v1/apps/{workers}", {})
    cluster.call("PUT", SET, {"workers": workers, "shards": shards, "route_keys": True, **settings})


def lookup(cluster: Cluster, key: str) -> Json:
    return cluster.get(f"{SET}/owner?key={key}")


def key_of(cluster: Cluster, shard: str) -> str:
    return next(key for key in map("key-{}".format, itertools.count()) if lookup(cluster, key)["shard"] == shard)


def admission(cluster: Cluster, key: str) -> str:
    """Returns the reply to `admit` that the owner of a key should give."""
    return "{shard} {fencing_token}".format(**lookup(cluster, key))


def location(cluster: Cluster, key: str) -> str:
    """Returns the reply that `locate` should give."""
    return "{shard} {fencing_token} {owner[id]} {owner[port]}".format(**lookup(cluster, key))


def until_all_shards(cluster: Cluster, state: str, holder: str) -> list[Json]:
    def check() -> list[Json] | None:
        shards = cluster.get(f"{SET}/shards")["shards"]
        return shards if all((shard["state"], shard["holder"]) == (state, holder) for shard in shards) else None

    return wait_until(f"all shards are {state} at {holder}", check)


def drain(cluster: Cluster, worker: str, wait: str) -> tuple[bool, int]:
    """Drains a worker. Returns whether the drain is complete, and how many subscribers lag behind."""
    result = cluster.call("PUT", f"/v1/apps/workers/instances/{worker}/override?wait={wait}", {"state": "draining"})["drain"]
    return result["complete"], len(result["lagging"])


def assert_error(reply: str, *patterns: str) -> None:
    assert reply.startswith("error ") and all(re.search(pattern, reply) for pattern in patterns), reply


def assert_waits(driver: Driver, command: str) -> None:
    """Sends a command, and checks that its reply does not come at once."""
    driver.begin(command)
    assert not driver.has_replied(within=0.2), driver.reply()


def test_a_guard_admits_requests_only_while_their_shard_runs(language: str, cluster: Cluster, processes: Processes, tmp_path: Path) -> None:
    journal = Journal(tmp_path)
    create_set(cluster, 3)
    busy, idle = key_of(cluster, "0"), key_of(cluster, "1")

    # A request waits for a shard that is starting.
    journal.loading().touch()
    first = processes.driver(language, endpoints(cluster)).do(f"work rooms workers first {journal.path}")
    wait_until("the shard is being prepared", lambda: "0" in journal.loads())
    assert_waits(first, f"begin-request {busy}")
    journal.loading().unlink()
    assert first.reply() == admission(cluster, busy)
    assert first.ask("request-is-awaited") == "false"
    journal.until_shared(3, ["first"])

    # A running request holds up its own shard, and no other.
    second = processes.driver(language, endpoints(cluster)).do(f"work rooms workers second {journal.path}")
    wait_until("the second worker has registered", lambda: len(cluster.get(f"{SET}/workers")["workers"]) == 2)
    journal.obstacle("0").touch()
    drain(cluster, "first", "1ms")
    wait_until("the other shards have moved", lambda: journal.holders() == {"0": "first", "1": "second", "2": "second"})
    first.until("request-is-awaited", "true")
    assert (first.ask(f"admit {idle}"), second.ask(f"admit {busy}")) == ("rejected", "rejected")
    assert second.ask(f"admit {idle}") == admission(cluster, idle)

    # A new request waits for the release, but only for 5 s.
    assert_waits(first, f"admit {busy}")
    assert first.reply() == "rejected"
    assert not journal.hanging(), "the shard was stopped while a request was running"
    first.do("end-request")
    wait_until("the shard is stopping", journal.hanging)
    assert_waits(first, f"admit {busy}")
    journal.obstacle("0").unlink()
    assert first.reply() == "rejected"
    journal.until_shared(3, ["second"])

    # The end of the lease, too, lets a running request finish.
    assert second.ask(f"begin-request {busy}") == admission(cluster, busy)
    cluster.stop()
    wait_until("the other shards have stopped", lambda: journal.holders() == {"0": "second"})
    second.until("request-is-awaited", "true")
    assert (second.ask(f"admit {busy}"), second.ask(f"admit {idle}")) == ("rejected", "rejected")
    assert journal.holders() == {"0": "second"}
    second.do("end-request")
    wait_until("all shards have stopped", lambda: not journal.holders())


def test_a_router_follows_handovers_and_delays_drains(language: str, cluster: Cluster, processes: Processes, tmp_path: Path) -> None:
    # The workers are only registrations. The test releases their shards, so it decides when each handover ends.
    def revoke(holder: str, successor: str) -> list[Json]:
        cluster.register("workers", successor, port=ord(successor))
        drain(cluster, holder, "1ms")
        return until_all_shards(cluster, "moving", holder)

    def release(shards: list[Json]) -> None:
        cluster.call("POST", f"{SET}/release", {"shards": [{"shard": it["shard"], "fencing_token": it["fencing_token"]} for it in shards]})

    def begin_endless_call() -> None:
        router.begin(f"call {key} 600 {under_way}")
        wait_until("the call is under way", under_way.exists)

    under_way = tmp_path / "call"
    create_set(cluster, 2)
    key, names_shard = key_of(cluster, "1"), r"shard \W?1\b"
    router = processes.driver(language, endpoints(cluster)).do("route rooms")
    assert_error(router.ask(f"locate {key} 1"), "rooms", names_shard, "no owner")

    # It retries only what had no effect.
    cluster.register("workers", "a", port=ord("a"))
    until_all_shards(cluster, "held", "a")
    assert router.ask(f"locate {key} 30") == location(cluster, key)
    assert router.ask(f"call {key} 30 rejected unreachable ok") == "a a a"
    assert_error(router.ask(f"call {key} 30 broken ok"), "broken")
    assert_error(router.ask(f"call {key} 1 rejected"), "rooms", names_shard, r"\Wa\W.*rejected")
    assert_error(router.ask(f"call {key} 1 unreachable"), "rooms", names_shard, r"\Wa\W.*reached")

    # A call waits through a handover.
    revoked = revoke("a", "b")
    wait_until("the shard has no owner", lambda: "no owner" in router.ask(f"locate {key} 0"))
    assert_waits(router, f"call {key} 600 ok")
    release(revoked)
    assert router.reply() == "b"
    assert drain(cluster, "a", "30s") == (True, 0)

    # A drain waits for a call to the former owner, but not forever.
    begin_endless_call()
    release(revoke("b", "c"))
    assert drain(cluster, "b", "1s") == (False, 1)
    assert drain(cluster, "b", "30s") == (True, 0)
    under_way.unlink()
    assert router.reply() == "b"

    # A drain waits for a router that has not learned the next owner.
    revoked = revoke("c", "d")
    with router.frozen():
        release(revoked)
        assert drain(cluster, "c", "1s") == (False, 1)
    assert drain(cluster, "c", "30s") == (True, 0)
    assert router.ask(f"locate {key} 0") == location(cluster, key)


def test_a_guard_and_a_router_follow_a_set_that_is_created_anew(language: str, cluster: Cluster, processes: Processes, tmp_path: Path) -> None:
    journal, keys = Journal(tmp_path), [f"key-{number}" for number in range(20)]
    leader = cluster.leader()
    client = processes.driver(language, endpoints(cluster, leader))

    def until_routed(holder: str) -> None:
        until_all_shards(cluster, "held", holder)
        for key in keys:
            client.until(f"locate {key} 30", location(cluster, key))

    assert_error(client.ask("route rooms"), "rooms")
    create_set(cluster, 1, route_keys=False)
    assert_error(client.ask("route rooms"), "rooms", "route.keys")
    client.do(f"work rooms workers first {journal.path}")
    journal.until_shared(1, ["first"])
    assert_error(client.ask("admit key-0"), "rooms", "route.keys")

    for shards in (7, 3):
        cluster.call("DELETE", SET)
        create_set(cluster, shards)
        if shards == 7:
            client.do("route rooms")
        until_routed("first")
        journal.until_shared(shards, ["first"])
        assert [client.ask(f"admit {key}") for key in keys] == [admission(cluster, key) for key in keys]

    # The next set has other workers, and the router has to learn that from another node.
    cluster.kill(leader)
    cluster.call("DELETE", SET)
    cluster.register("others", "other", port=81)
    create_set(cluster, 64, workers="others")
    until_routed("other")

    locations = [location(cluster, key) for key in keys]
    cluster.stop()
    assert [client.ask(f"locate {key} 0") for key in keys] == locations
