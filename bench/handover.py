#!/usr/bin/env python3
"""Measures how long a shard is unserved when its worker drains, and when it closes. Several binaries are measured in turn.

    PYTHONPATH=clients/python/src:cluster-tests/common bench/handover.py target/release/roster OLD

Four workers of the Python client share 64 shards, whose callbacks take no time. Needs Linux and urllib3.
"""

import contextlib
import itertools
import statistics
import sys
import tempfile
import time
from pathlib import Path

from cluster import Cluster, wait_until
from roster_client import Client, Registration, ShardWorker

SHARDS, WORKERS, ROUNDS = 64, 4, 10


class Fleet:
    """Workers that record the time between each stop of a shard and its next start."""

    def __init__(self, cluster: Cluster) -> None:
        self.client = Client(",".join(map(cluster.base, cluster.api)))
        self.names = (f"w{number}" for number in itertools.count())
        self.workers: list = []
        self.stopped_at: dict[str, float] = {}
        self.running: set[str] = set()
        self.gaps: list[float] = []

    def start_shard(self, shard: str, _fencing_token: int) -> None:
        if shard in self.stopped_at:
            self.gaps.append(time.monotonic() - self.stopped_at.pop(shard))
        self.running.add(shard)

    def stop_shard(self, shard: str) -> None:
        self.running.remove(shard)
        self.stopped_at[shard] = time.monotonic()

    def add_worker(self) -> None:
        name = next(self.names)
        keep = self.client.keep_alive("workers", name, Registration(ip="127.0.0.1", port=0))
        self.workers.append((keep, ShardWorker(self.client, "jobs", name, start=self.start_shard, stop=self.stop_shard, lease=keep)))

    def remove_worker(self, drains: bool) -> None:
        keep, worker = self.workers.pop(0)
        if drains:
            keep.drain(30)
        worker.stop()
        keep.leave()


def measure(roster: str) -> None:
    with tempfile.TemporaryDirectory() as directory, contextlib.closing(Cluster(roster, Path(directory))) as cluster:
        cluster.call("PUT", "/v1/apps/workers", {})
        cluster.call("PUT", "/v1/shard-sets/jobs", {"workers": "workers", "shards": SHARDS})
        fleet = Fleet(cluster)

        def is_even() -> bool:
            view = cluster.get("/v1/shard-sets/jobs")
            return view["imbalance"] == view["counts"]["pending"] == 0 and len(fleet.running) == SHARDS

        gaps: dict[str, list[float]] = {"drain": [], "close": []}
        for how in list(gaps) * ROUNDS:
            while len(fleet.workers) < WORKERS:
                fleet.add_worker()
            wait_until("the shards are even", is_even)
            time.sleep(0.5)
            fleet.gaps.clear()
            fleet.remove_worker(drains=how == "drain")
            wait_until("all shards run", lambda: len(fleet.running) == SHARDS)
            gaps[how] += fleet.gaps
        while fleet.workers:
            fleet.remove_worker(drains=False)
    for how, seconds in gaps.items():
        print(f"{roster}: {how}: median {1000 * statistics.median(seconds):.0f} ms, longest {1000 * max(seconds):.0f} ms")


if __name__ == "__main__":
    for binary in sys.argv[1:]:
        measure(binary)
