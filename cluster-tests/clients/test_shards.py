"""The scenarios for the settings of shard sets, which the clients of all languages must pass."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from cluster import NODES, Cluster, wait_until
from conftest import LANGUAGES, Processes, endpoints
from journal import Journal

pytestmark = pytest.mark.parametrize("language", LANGUAGES)

SET = "/v1/shard-sets/jobs"


def create_set(cluster: Cluster, **settings: object) -> None:
    cluster.call("PUT", "/v1/apps/workers", {})
    cluster.call("PUT", SET, {"workers": "workers", **settings})


def states(cluster: Cluster) -> list[str]:
    return sorted(f"{shard['state']} {shard['holder']}" for shard in cluster.get(f"{SET}/shards")["shards"])


def errors(cluster: Cluster) -> list[str]:
    return [worker["error"] for worker in cluster.get(f"{SET}/workers")["workers"] if "error" in worker]


def test_a_holder_goes_on_until_the_next_worker_has_prepared(language: str, cluster: Cluster, processes: Processes, tmp_path: Path) -> None:
    journal = Journal(tmp_path)
    create_set(cluster, shards=2, handover="prepare")
    processes.driver(language, endpoints(cluster)).do(f"work jobs workers first {journal.path}")
    journal.until_shared(2, ["first"])
    journal.loading().touch()
    processes.driver(language, endpoints(cluster)).do(f"work jobs workers second {journal.path}")
    wait_until("the second worker loads a shard", lambda: states(cluster) == ["held first", "preparing first"])

    drain = cluster.call("PUT", "/v1/apps/workers/instances/first/override?wait=3s", {"state": "draining"})["drain"]
    assert not drain["complete"] and set(journal.holders().values()) == {"first"}
    journal.loading().unlink()
    journal.until_shared(2, ["second"])


def test_with_overlap_the_next_worker_starts_before_the_holder_stops(language: str, cluster: Cluster, processes: Processes, tmp_path: Path) -> None:
    journal = Journal(tmp_path)
    create_set(cluster, shards=2, handover="overlap")
    processes.driver(language, endpoints(cluster)).do(f"work jobs workers first {journal.path}")
    journal.until_shared(2, ["first"])
    processes.driver(language, endpoints(cluster)).do(f"work jobs workers second {journal.path}")
    wait_until("a shard has moved", lambda: states(cluster) == ["held first", "held second"])
    calls = [line.split()[:2] for line in journal.path.read_text().splitlines()]
    assert calls[2:] == [["start", "second"], ["stop", "first"]]


def test_shards_that_a_worker_cannot_prepare_go_elsewhere_with_its_error(language: str, cluster: Cluster, processes: Processes, tmp_path: Path) -> None:
    journal = Journal(tmp_path)
    create_set(cluster, shards=4)
    processes.driver(language, endpoints(cluster)).do(f"work jobs workers broken {journal.path}")
    assert "no space left" in wait_until("the error is reported", lambda: errors(cluster))[0]
    processes.driver(language, endpoints(cluster)).do(f"work jobs workers sound {journal.path}")
    journal.until_shared(4, ["sound"])


def test_a_shard_that_returns_to_a_worker_whose_stop_still_hangs_is_given_up(language: str, cluster: Cluster, processes: Processes, tmp_path: Path) -> None:
    journal = Journal(tmp_path)
    create_set(cluster, shards=1, prepare_timeout="2s")
    processes.driver(language, endpoints(cluster)).do(f"work jobs workers first {journal.path}")
    journal.until_shared(1, ["first"])
    journal.obstacle("0").touch()
    token = cluster.get(f"{SET}/shards")["shards"][0]["fencing_token"]
    cluster.call("POST", f"{SET}/release", {"shards": [{"shard": "0", "fencing_token": token}]})
    wait_until("the error is reported", lambda: errors(cluster))
    journal.obstacle("0").unlink()


def test_a_worker_whose_preparation_timed_out_learns_a_new_timeout(language: str, cluster: Cluster, processes: Processes, tmp_path: Path) -> None:
    journal = Journal(tmp_path)
    create_set(cluster, shards=1, prepare_timeout="1s")
    journal.loading().touch()
    processes.driver(language, endpoints(cluster)).do(f"work jobs workers first {journal.path}")
    wait_until("the error is reported", lambda: errors(cluster))
    create_set(cluster, shards=1, prepare_timeout="3s")

    def has_failed_after_three_seconds() -> bool:
        cluster.call("POST", f"{SET}/retry", {})
        return re.search(r"within (3s|3000 ms)", cluster.get(f"{SET}/shards")["shards"][0].get("detail") or "") is not None

    wait_until("the error has the new timeout", has_failed_after_three_seconds)
    journal.loading().unlink()


def test_the_costs_that_a_worker_sets_reach_the_plan(language: str, cluster: Cluster, processes: Processes, tmp_path: Path) -> None:
    journal = Journal(tmp_path)
    create_set(cluster, shards=1, cost="reported")
    processes.driver(language, endpoints(cluster)).do(f"work jobs workers costly {journal.path}")
    # Workers report every 10 s, and the leader collects their reports for 20 s.
    wait_until("the cost is logged", lambda: cluster.get(SET)["total_cost"] == 3, timeout=120)


def test_a_worker_leaves_a_frozen_node(language: str, cluster: Cluster, processes: Processes, tmp_path: Path) -> None:
    journal, leader = Journal(tmp_path), cluster.leader()
    frozen = next(node for node in NODES if node != leader)
    create_set(cluster, shards=2)
    processes.driver(language, endpoints(cluster, frozen)).do(f"work jobs workers first {journal.path}")
    journal.until_shared(2, ["first"])
    with cluster.frozen(frozen):
        cluster.call("PUT", SET, {"workers": "workers", "shards": 3}, node=leader)
        journal.until_shared(3, ["first"])
