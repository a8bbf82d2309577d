"""The scenarios that the clients of all languages must pass. docs/reference/client-rules.md gives the rule behind each."""

from __future__ import annotations

import contextlib
import hashlib
import json
import secrets
import socket
import subprocess
import time
from collections import Counter
from pathlib import Path

import pytest

from cluster import NODES, ApiError, Cluster, RelayedCluster, SecuredCluster, running_cluster, wait_until
from conftest import LANGUAGES, Driver, Processes, drain, endpoints
from journal import Journal
from load_balancer import LoadBalancer

pytestmark = pytest.mark.parametrize("language", LANGUAGES)

# In seconds.
WARM_UP = 8


def record(cluster: Cluster, app: str, instance: str) -> dict:
    with contextlib.suppress(ApiError):
        return cluster.get(f"/v1/apps/{app}/instances/{instance}")
    return {}


def until_heartbeat(cluster: Cluster) -> None:
    def count() -> float:
        lines = (line for node in NODES for line in cluster.metrics(node).splitlines())
        return sum(float(line.split()[-1]) for line in lines if line.startswith("roster_http_requests_total") and '/heartbeat"' in line)

    before = count()
    wait_until("a heartbeat has arrived", lambda: count() > before)


def until_queued(cluster: Cluster, what: str, count: int) -> None:
    wait_until(f"{count} wait for {what}", lambda: cluster.get(f"/v1/{what}")["waiting"] == count)


def test_a_drain_waits_for_calls_and_names_a_subscriber_that_hangs(language: str, cluster: Cluster, processes: Processes) -> None:
    service = processes.driver(language, endpoints(cluster, "1")).do("register pay a 80")
    caller = processes.driver(language, endpoints(cluster, "2")).do("subscribe pay")
    wait_until("all nodes know their subscribers", lambda: not cluster.get("/v1/apps/pay/subscribers")["unresponsive_nodes"])
    assert cluster.get("/v1/dependencies")["dependencies"] == [{"from": "driver", "to": "pay", "subscribers": 1}]
    assert cluster.get("/v1/apps/pay/subscribers")["subscribers"][0]["id"].startswith(f"{socket.gethostname()}-")

    assert caller.ask("choose") == "a"
    assert service.ask("drain 1") == "false 1"
    caller.until("instances", "")
    caller.do("call-ended")
    assert service.ask("drain 30") == "true 0"

    with caller.frozen():
        cluster.register("pay", "b")
        assert service.ask("drain 1") == "false 1"
    caller.do("unsubscribe")
    assert cluster.get("/v1/apps/pay/subscribers")["subscribers"] == []
    service.do("leave")
    assert not record(cluster, "pay", "a")


def test_a_call_that_never_ends_delays_only_the_drain_of_its_instance(language: str, cluster: Cluster, processes: Processes) -> None:
    cluster.register("pay", "a")
    caller = processes.driver(language, endpoints(cluster)).do("subscribe pay")
    assert caller.ask("choose") == "a"
    assert drain(cluster, "a", "30s")
    cluster.register("pay", "b")
    caller.until("instances", "b")
    # A call delays a drain for 5 s.
    assert drain(cluster, "b", "4900ms")


def test_a_caller_and_a_drain_leave_a_frozen_node(language: str, cluster: Cluster, processes: Processes) -> None:
    leader = cluster.leader()
    frozen = next(node for node in NODES if node != leader)
    service = processes.driver(language, endpoints(cluster, frozen)).do("register pay a 80")
    caller = processes.driver(language, endpoints(cluster, frozen)).do("subscribe pay")
    with cluster.frozen(frozen):
        assert service.ask("drain 10") == "true 0"
        assert caller.ask("instances") == ""
        new_caller = processes.driver(language, endpoints(cluster, frozen)).do("subscribe pay")
        assert new_caller.ask("instances") == ""


def test_instances_are_chosen_by_weight_and_warm_up(language: str, cluster: Cluster, processes: Processes) -> None:
    cluster.register("pay", "light", weight=1)
    cluster.register("pay", "heavy", weight=9)
    cluster.register("pay", "starting", health={"status": "starting"})
    began, caller = time.monotonic(), processes.driver(language, endpoints(cluster)).do("subscribe pay")

    def shares() -> dict[str, float]:
        return {name: count / 1_000 for name, count in Counter(caller.ask("choose") for _ in range(1_000)).items()}

    assert shares() == pytest.approx({"light": 0.1, "heavy": 0.9}, abs=0.06)
    cluster.call("PUT", "/v1/apps/pay", {"warm_up": f"{WARM_UP}s"})
    wait_until("these two are warm", lambda: time.monotonic() > began + WARM_UP)
    began = time.monotonic()
    cluster.register("pay", "new", weight=10)
    caller.until("instances", "heavy light new")
    share, warmth = shares()["new"], max((time.monotonic() - began) / WARM_UP, 0.1)
    assert share < warmth / (1 + warmth) + 0.08
    wait_until("it has its whole weight", lambda: shares()["new"] == pytest.approx(0.5, abs=0.03))


def test_a_caller_divides_its_calls_as_the_vectors_say(language: str, cluster: Cluster, processes: Processes) -> None:
    cases = json.loads((Path(__file__).parents[2] / "crates/registry/tests/vectors/balancing.json").read_text())
    # Each client's own tests have the cases with a warm-up.
    cases = [case for case in cases if all(it["warmth"] == 1 for it in case["instances"])]
    callers = {zone: processes.driver(language, endpoints(cluster), ROSTER_ZONE=zone) for zone in {case["zone"] for case in cases}}
    cluster.call("PUT", "/v1/cluster/evictions", {"scope": "all", "mode": "suspend", "expires": "1h"})
    for number, case in enumerate(cases):
        cluster.call("PUT", f"/v1/apps/{number}", {"own_zone_first": case["own_zone_first"], "split": case["split"]})
        for name, it in enumerate(case["instances"]):
            more = {"up": {}, "suspect": {"ttl": "1s"}}.get(it["state"], {"health": {"status": it["state"]}})
            cluster.register(str(number), str(name), version=it["version"], zone=it["zone"], weight=it["weight"], **more)
    for number, case in enumerate(cases):
        states = [it["state"] for it in case["instances"]]
        wait_until("the states are reached", lambda: [it["state"] for it in cluster.get(f"/v1/apps/{number}/instances")["instances"]] == states)
        caller = callers[case["zone"]].do(f"subscribe {number}")
        shares = {name: count / 400 for name, count in Counter(caller.ask("choose") for _ in range(400)).items()}
        expected = {str(name): it["share"] for name, it in enumerate(case["instances"]) if it["share"]}
        # The tolerance is six standard deviations.
        assert shares == pytest.approx(expected or {"": 1}, abs=0.15), case["name"]


def test_clients_with_one_list_spread_over_the_nodes(language: str, cluster: Cluster, processes: Processes) -> None:
    used = set()
    # This takes six clients on average. The chance that 60 are too few is below one in a billion.
    for _ in range(60):
        client = processes.driver(language, endpoints(cluster), SHUFFLE_ENDPOINTS="true").do("subscribe pay")
        used |= {subscriber["node"] for subscriber in cluster.get("/v1/apps/pay/subscribers")["subscribers"]}
        client.do("unsubscribe").process.kill()
        if used == set(NODES):
            break
    assert used == set(NODES)


def test_the_leader_is_killed(language: str, cluster: Cluster, processes: Processes) -> None:
    leader = cluster.leader()
    one, other = (processes.driver(language, endpoints(cluster, leader)) for _ in range(2))
    one.do("register pay a 80", "subscribe pay")
    incarnation, first = record(cluster, "pay", "a")["incarnation"], int(one.ask("lead boss one"))
    cluster.kill(leader)
    cluster.register("pay", "b")
    one.until("instances", "a b")
    one.until("registration", "safe")
    assert record(cluster, "pay", "a")["incarnation"] == incarnation

    other.begin("lead boss other")
    one.do("release")
    assert int(other.reply()) > first
    assert cluster.get("/v1/elections/boss")["value"] == "other"


def test_all_nodes_are_lost(language: str, cluster: Cluster, processes: Processes) -> None:
    client = processes.driver(language, endpoints(cluster)).do("register pay a 80", "subscribe pay")
    assert client.ask("lock job 0").isdigit()
    cluster.stop()
    client.until("registration", "unsafe")
    client.until("held", "false")
    client.until("stale", "true")
    assert client.ask("choose") == "a"
    cluster.start()
    client.until("stale", "false")
    client.until("registration", "safe")
    cluster.register("pay", "b")
    client.until("instances", "a b")


def client_of_one_node(language: str, cluster: Cluster, processes: Processes, node: str, *commands: str, **settings: str) -> Driver:
    def request_counts(other: str) -> list[str]:
        return [line for line in cluster.metrics(other).splitlines() if 'route="/v1/node"' in line]

    before = {other: request_counts(other) for other in NODES if other != node}
    client = processes.driver(language, f"127.0.0.1:{cluster.api[node]}", **settings).do(*commands)
    wait_until("the client has contacted the others", lambda: all(request_counts(other) != counts for other, counts in before.items()))
    return client


def test_the_only_node_that_is_configured_is_cut_off(language: str, processes: Processes) -> None:
    with running_cluster(RelayedCluster) as cluster:
        cluster.register("pay", "a")
        node = next(node for node in NODES if node != cluster.leader())
        caller = client_of_one_node(language, cluster, processes, node, "subscribe pay")
        with cluster.cut_off(node):
            assert drain(cluster, "a", "30s")
            assert (caller.ask("instances"), caller.ask("stale")) == ("", "false")


def test_the_only_node_that_is_configured_is_lost(language: str, cluster: Cluster, processes: Processes) -> None:
    client = client_of_one_node(language, cluster, processes, "1", "register pay a 80", "subscribe pay")
    until_heartbeat(cluster)
    cluster.kill("1")
    cluster.register("pay", "b")
    client.until("instances", "a b")
    assert client.ask("lock job 30").isdigit()


def test_one_address_behind_a_proxy_that_ends_silent_connections(language: str, cluster: Cluster, processes: Processes) -> None:
    with LoadBalancer(endpoints(cluster), silence=2) as proxy:
        holder = processes.driver(language, endpoints(cluster)).do("register pay a 80")
        first = int(holder.ask("lock job 0"))
        waiter = processes.driver(language, proxy.endpoint).do("subscribe pay")
        assert waiter.ask("lock job 0").startswith("error lock-held")
        waiter.begin("lock job 600")
        until_queued(cluster, "locks/job", 1)
        processes.driver(language, endpoints(cluster)).begin("lock job 600")
        until_queued(cluster, "locks/job", 2)
        # The proxy closes the waiting connection every 2 s. This goes on for longer than any client
        # retries a call.
        silenced = proxy.silenced
        wait_until("the proxy has closed 8 connections", lambda: proxy.silenced >= silenced + 8)
        assert not waiter.has_replied()
        holder.do("release")
        assert int(waiter.reply()) > first, "it has kept its place"
        # The acknowledgement goes to whichever node the proxy chooses.
        assert holder.ask("drain 30") == "true 0"
        assert waiter.ask("instances") == ""


def test_a_duplicate_takes_over(language: str, cluster: Cluster, processes: Processes) -> None:
    older = processes.driver(language, endpoints(cluster)).do("register pay a 80")
    newer = processes.driver(language, endpoints(cluster)).do("register pay a 81")
    older.until("registration", "replaced")
    older.do("leave")
    assert (newer.ask("registration"), record(cluster, "pay", "a")["port"]) == ("safe", 81)


def test_a_duplicate_that_registers_only_if_absent_is_rejected(language: str, cluster: Cluster, processes: Processes) -> None:
    older = processes.driver(language, endpoints(cluster)).do("register-if-absent pay a 80")
    newer = processes.driver(language, endpoints(cluster))
    assert newer.ask("register-if-absent pay a 81").startswith("error instance-exists")
    assert record(cluster, "pay", "a")["port"] == 80
    older.do("leave")
    newer.do("register-if-absent pay a 81")


def test_an_instance_that_was_removed_returns_with_the_changes_of_others(language: str, cluster: Cluster, processes: Processes) -> None:
    service = processes.driver(language, endpoints(cluster)).do("register pay a 80")
    cluster.call("PATCH", "/v1/apps/pay/instances/a", {"weight": 7, "tags": ["b", "a"]})
    # One heartbeat may be in flight. The second one's response reports the change, and the client
    # has read that before it sends the third.
    for _ in range(3):
        until_heartbeat(cluster)
    cluster.call("DELETE", "/v1/apps/pay/instances/a")
    back = wait_until("it is back", lambda: record(cluster, "pay", "a"))
    assert (back["weight"], back["tags"]) == (7, ["b", "a"])

    wait_until("it knows its new incarnation", lambda: service.ask("drain 0") in ("true 0", "false 0"))
    cluster.call("DELETE", "/v1/apps/pay/instances/a")
    assert wait_until("it is back", lambda: record(cluster, "pay", "a"))["state"] == "draining"


def test_a_new_cluster_begins_at_the_same_addresses(language: str, cluster: Cluster, processes: Processes) -> None:
    cluster.register("pay", "gone", persistent=True, ttl=None)
    cluster.register("pay", "lost")
    client = processes.driver(language, endpoints(cluster)).do("register pay a 80", "subscribe pay")
    first = int(client.ask("lock job 0"))
    cluster.recreate()
    wait_until("it has registered again", lambda: record(cluster, "pay", "a"))
    cluster.register("pay", "new")
    client.until("instances", "a lost new")
    cluster.register("pay", "lost", health={"status": "draining"})
    client.until("instances", "a new")
    client.until("held", "false")
    assert int(client.ask("lock job 0")) > first


def test_the_changes_that_a_watch_needs_are_compacted(language: str, cluster: Cluster, processes: Processes) -> None:
    # A persistent instance gets no grace period, however long the gap is.
    cluster.register("pay", "gone", persistent=True, ttl=None)
    client = processes.driver(language, endpoints(cluster)).do("subscribe pay")
    position = cluster.get("/v1/apps/pay/instances")["revision"]
    with client.frozen():
        cluster.stop()
        for node in NODES:
            cluster.start_node(node, "--watch-cache-size", "100", "--history-mib", "0")
        for node in NODES:
            cluster.wait_until_ready(node)
        cluster.call("DELETE", "/v1/apps/pay/instances/gone")
        for weight in range(1, 300):
            cluster.register("pay", "new", weight=weight)
        with pytest.raises(ApiError, match="compacted"):
            cluster.get(f"/v1/changes?app=pay&index={position}")
    client.until("instances", "new")


def test_a_token_is_rotated_and_revoked(language: str, processes: Processes, tmp_path: Path) -> None:
    with running_cluster(SecuredCluster) as cluster:
        file = tmp_path / "token"

        def issue() -> None:
            token = f"rst_pay_{secrets.token_hex(32)}"
            file.with_suffix(".new").write_text(token)
            file.with_suffix(".new").rename(file)
            cluster.call("PUT", "/v1/tokens/pay", {"grants": ["join pay"], "sha256": hashlib.sha256(token.encode()).hexdigest()})

        issue()
        settings = {"ROSTER_TOKEN_FILE": str(file), "ROSTER_CA_FILE": str(cluster.ca_file)}
        client = processes.driver(language, endpoints(cluster), **settings).do("register pay a 80", "subscribe pay")
        assert client.ask("lock other 0").startswith("error forbidden")
        issue()
        cluster.register("pay", "b")
        client.until("instances", "a b")

        cluster.call("DELETE", "/v1/tokens/pay")
        client.until("rejected", "true")
        client.until("registration", "unsafe")
        wait_until("its instance is evicted", lambda: not record(cluster, "pay", "a"))
        assert client.ask("instances") == "a b"

        cluster.call("DELETE", "/v1/apps/pay/instances/b")
        issue()
        client.until("instances", "a")
        # The list and the registration recover independently of each other.
        client.until("registration", "safe")
        assert client.ask("rejected") == "false"


def test_after_a_gap_an_evicted_instance_stays_listed_for_one_ttl(language: str, processes: Processes, tmp_path: Path) -> None:
    with running_cluster(SecuredCluster) as cluster:
        file = tmp_path / "token"
        file.write_text(f"rst_pay_{secrets.token_hex(32)}")
        token = {"grants": ["join pay"], "sha256": hashlib.sha256(file.read_bytes()).hexdigest()}
        cluster.call("PUT", "/v1/tokens/pay", token)
        cluster.call("PUT", "/v1/cluster/evictions", {"scope": "all", "mode": "suspend", "expires": "1h"})
        for name in ("drained", "evicted", "left"):
            cluster.register("pay", name, ttl="3s")
        settings = {"ROSTER_TOKEN_FILE": str(file), "ROSTER_CA_FILE": str(cluster.ca_file)}
        caller = processes.driver(language, endpoints(cluster), **settings).do("subscribe pay")

        cluster.call("DELETE", "/v1/tokens/pay")
        caller.until("rejected", "true")
        cluster.call("DELETE", "/v1/apps/pay/instances/left")
        cluster.call("PUT", "/v1/apps/pay/instances/drained/health", {"status": "draining"})
        # This renews the instance, so the gap lasts for at least its TTL.
        cluster.register("pay", "evicted", ttl="3s")
        cluster.call("PUT", "/v1/cluster/evictions", {"scope": "all", "mode": "allow"})
        wait_until("it is evicted", lambda: not record(cluster, "pay", "evicted"))
        cluster.register("pay", "new")

        cluster.call("PUT", "/v1/tokens/pay", token)
        caller.until("instances", "evicted new")
        caller.until("instances", "new")


def test_a_node_whose_clock_is_ahead_rejects_a_valid_token(
    language: str, processes: Processes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    library, clock_ahead, file = tmp_path / "clock_ahead.so", tmp_path / "clock-ahead", tmp_path / "token"
    subprocess.run(["cc", "-shared", "-fPIC", "-o", library, Path(__file__).with_name("clock_ahead.c")], check=True)
    with running_cluster(SecuredCluster) as cluster:
        node = next(node for node in NODES if node != cluster.leader())
        cluster.kill(node)
        with monkeypatch.context() as environment:
            environment.setenv("LD_PRELOAD", str(library))
            environment.setenv("CLOCK_AHEAD_FILE", str(clock_ahead))
            cluster.start_node(node)
        cluster.wait_until_ready(node)
        file.write_text(f"rst_pay_{secrets.token_hex(32)}")
        token = {"grants": ["join pay*"], "expires": "1h", "sha256": hashlib.sha256(file.read_bytes()).hexdigest()}
        cluster.call("PUT", "/v1/tokens/pay", token)
        cluster.get("/v1/tokens/pay", node)
        settings = {"ROSTER_TOKEN_FILE": str(file), "ROSTER_CA_FILE": str(cluster.ca_file)}
        running = client_of_one_node(language, cluster, processes, node, "register pay a 80", "subscribe pay", **settings)

        clock_ahead.touch()
        new = processes.driver(language, endpoints(cluster, node), **settings).do("register pay-new a 80")
        assert new.ask("lock pay-job 0").isdigit()
        cluster.register("pay", "b")
        running.until("instances", "a b")
        running.until("registration", "safe")
        assert running.ask("rejected") == "false"

        # A rejection stands if the other nodes agree or do not respond.
        cluster.call("DELETE", "/v1/tokens/pay")
        cluster.kill(node)
        assert new.ask("lock pay-other 0").startswith("error unauthenticated")


def test_an_operator_takes_a_lock_away(language: str, cluster: Cluster, processes: Processes) -> None:
    holder = processes.driver(language, endpoints(cluster))
    assert holder.ask("lock job 0").isdigit() and holder.ask("held") == "true"
    cluster.call("DELETE", "/v1/locks/job")
    holder.until("held", "false")


def test_a_grant_that_is_read_after_the_lease_is_an_error(language: str, cluster: Cluster, processes: Processes) -> None:
    holder, waiter = (processes.driver(language, endpoints(cluster)) for _ in range(2))
    assert holder.ask("lock job 0").isdigit()
    waiter.begin("lock job 600")
    until_queued(cluster, "locks/job", 1)
    with waiter.frozen():
        holder.do("release")
        assert holder.ask("lock job 600").isdigit(), "the waiter's session has expired"
    assert waiter.reply().startswith("error")


def test_a_ring_has_the_owners_that_the_nodes_compute(language: str, cluster: Cluster, processes: Processes) -> None:
    for weight, worker in enumerate("abc", 1):
        cluster.register("cache", worker, weight=weight)
    cluster.call("PUT", "/v1/apps/cache/ring", {"seed": 7})
    client, keys = processes.driver(language, endpoints(cluster)).do("ring cache"), [f"key-{n}" for n in range(50)]
    for leaves in "cb":
        cluster.call("DELETE", f"/v1/apps/cache/instances/{leaves}")
        owners = [it["owners"][0] for it in cluster.call("POST", "/v1/apps/cache/ring/owners", {"keys": keys})["results"]]
        wait_until("the client has the new ring", lambda: [client.ask(f"owner {key}") for key in keys] == owners)


def test_workers_hand_shards_over_and_stop_when_they_are_cut_off(language: str, cluster: Cluster, processes: Processes, tmp_path: Path) -> None:
    journal = Journal(tmp_path)
    cluster.call("PUT", "/v1/apps/workers", {})
    cluster.call("PUT", "/v1/shard-sets/jobs", {"workers": "workers", "shards": 8})

    def worker(name: str, nodes: str) -> Driver:
        return processes.driver(language, nodes).do(f"work jobs workers {name} {journal.path}")

    first = worker("first", endpoints(cluster))
    journal.until_shared(8, ["first"])
    worker("second", endpoints(cluster))
    journal.until_shared(8, ["first", "second"])
    cluster.call("PUT", "/v1/shard-sets/jobs", {"workers": "workers", "shards": ["0", "tenant-a"]})
    journal.until_shared(2, ["first", "second"])
    first.do("stop-working")
    journal.until_shared(2, ["second"])
    cluster.stop()
    wait_until("all work has stopped", lambda: not journal.holders())
    cluster.start()
    journal.until_shared(2, ["second"])


def test_a_start_or_stop_that_fails_is_retried_and_no_shard_passes_on_before(language: str, cluster: Cluster, processes: Processes, tmp_path: Path) -> None:
    journal = Journal(tmp_path)
    cluster.call("PUT", "/v1/apps/workers", {})
    cluster.call("PUT", "/v1/shard-sets/jobs", {"workers": "workers", "shards": 8})
    processes.driver(language, endpoints(cluster)).do(f"work jobs workers clumsy {journal.path}")
    journal.until_shared(8, ["clumsy"])
    processes.driver(language, endpoints(cluster)).do(f"work jobs workers other {journal.path}")
    journal.until_shared(8, ["clumsy", "other"])


def test_shards_stop_at_the_same_time_and_a_stop_that_hangs_holds_up_only_its_shard(language: str, cluster: Cluster, processes: Processes, tmp_path: Path) -> None:
    journal, shards = Journal(tmp_path), list("abcdefgh")
    cluster.call("PUT", "/v1/apps/workers", {})
    cluster.call("PUT", "/v1/shard-sets/jobs", {"workers": "workers", "shards": shards})
    processes.driver(language, endpoints(cluster)).do(f"work jobs workers first {journal.path}")
    journal.until_shared(8, ["first"])
    for shard in shards:
        journal.obstacle(shard).touch()
    second = processes.driver(language, endpoints(cluster)).do(f"work jobs workers second {journal.path}")
    wait_until("four shards are stopping", lambda: len(journal.hanging()) == 4)

    stuck, *moving = journal.hanging()
    for shard in set(shards) - {stuck}:
        journal.obstacle(shard).unlink()
    wait_until("the other three have passed on", lambda: all(journal.holders().get(shard) == "second" for shard in moving))
    second.do("stop-working")
    journal.until_shared(8, ["first"])

    cluster.stop()
    wait_until("all other work has stopped", lambda: list(journal.holders()) == [stuck])
    cluster.start()
    journal.until_shared(8, ["first"])
    journal.obstacle(stuck).unlink()
    wait_until("it has stopped", lambda: f"stop first {stuck} " in journal.path.read_text())
    journal.until_shared(8, ["first"])
