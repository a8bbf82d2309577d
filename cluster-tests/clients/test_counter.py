"""Runs examples/counter: four workers keep a count for each key in memory, and callers in four languages increment them."""

from __future__ import annotations

import functools
import json
import os
import signal
import subprocess
import sys
from collections import Counter, defaultdict
from pathlib import Path
from typing import NamedTuple

import pytest
from roster_client import shard_of

from cluster import TIMEOUT, Cluster, Json, free_ports, wait_until
from conftest import Processes, endpoints

SET = "/v1/shard-sets/counter"
SHARDS = 16


class Call(NamedTuple):
    """A line of a caller's output."""

    outcome: str
    key: str
    result: str

    @property
    def shard(self) -> str:
        return shard_of_key(self.key)


@functools.cache
def shard_of_key(key: str) -> str:
    return shard_of(key, SHARDS)


class Example:
    def __init__(self, cluster: Cluster, processes: Processes) -> None:
        self.cluster = cluster
        self.processes = processes
        self.built = Path(os.environ["COUNTER"])
        self.saved = processes.directory / "counts"
        self.workers: dict[str, subprocess.Popen[bytes]] = {}
        self.callers: dict[str, subprocess.Popen[bytes]] = {}
        cluster.call("PUT", "/v1/apps/counter", {})
        cluster.call("PUT", SET, {"workers": "counter", "shards": SHARDS, "route_keys": True})

    def start_worker(self, name: str, ttl: str = "60s") -> None:
        [port] = free_ports(1)
        command = [f"{self.built}/bin/worker", f"-dir={self.saved}", f"-ttl={ttl}", f"-listen=127.0.0.1:{port}", f"-id={name}"]
        self.workers[name] = self.processes.start(command, endpoints(self.cluster))
        wait_until(f"{name} has registered", lambda: name in (it["id"] for it in self.cluster.get("/v1/apps/counter/instances")["instances"]))

    def stop_worker(self, name: str) -> None:
        worker = self.workers.pop(name)
        worker.terminate()
        assert worker.wait(TIMEOUT) == 0
        log = self.processes.directory / f"{self.processes.started.index(worker)}.log"
        assert "the drain timed out" not in log.read_text()

    def start_callers(self) -> None:
        [port] = free_ports(1)
        agent = [os.environ["ROSTER"], "agent", f"--xds=127.0.0.1:{port}"]
        self.processes.start([*agent, f"--data-dir={self.processes.directory}/agent", "--no-listen"], endpoints(self.cluster))
        bootstrap = subprocess.check_output([*agent, "--print-xds-bootstrap", "node-caller"], text=True)
        classes = f"{self.built}/java/target/classes:{self.built}/java/target/dependency/*"
        commands = {
            "go": [f"{self.built}/bin/caller"],
            "java": ["java", "-Xmx128m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-cp", classes, "Caller"],
            "python": [sys.executable, f"{self.built}/python/caller.py"],
            "node": ["node", f"{self.built}/node/caller.js"],
        }
        for language, command in commands.items():
            with open(self.processes.directory / language, "a") as output:
                self.callers[language] = self.processes.start(command, endpoints(self.cluster), output, GRPC_XDS_BOOTSTRAP_CONFIG=bootstrap)

    def stop_callers(self) -> None:
        for caller in self.callers.values():
            caller.terminate()
        for language, caller in self.callers.items():
            # A JVM reports the signal although its shutdown hook has finished.
            assert caller.wait(TIMEOUT) in (0, 128 + signal.SIGTERM), language

    def shards(self) -> dict[str, Json]:
        return {shard["shard"]: shard for shard in self.cluster.get(f"{SET}/shards")["shards"]}

    def shards_of(self, worker: str) -> set[str]:
        return {name for name, shard in self.shards().items() if shard["holder"] == worker}

    def until_all_workers_have_shards(self) -> None:
        def is_settled() -> bool:
            shards = self.shards().values()
            return {(shard["holder"], shard["state"]) for shard in shards} == {(worker, "held") for worker in self.workers}

        wait_until(f"{list(self.workers)} hold all shards", is_settled)

    def calls(self, language: str) -> list[Call]:
        lines = (self.processes.directory / language).read_text().split("\n")[:-1]
        return [Call(*line.split(" ", 2)) for line in lines]

    def failures(self) -> list[tuple[str, Call]]:
        return [(language, call) for language in self.callers for call in self.calls(language) if call.outcome != "ok"]

    def until_calls_succeed(self, count: int, shards: set[str] | None = None) -> None:
        """Waits until each caller has had that many further successes, for keys of these shards or of any."""
        begin = {language: len(self.calls(language)) for language in self.callers}
        for language, caller in self.callers.items():

            def has_succeeded() -> bool:
                assert caller.poll() is None, f"the caller in {language} has exited"
                later = self.calls(language)[begin[language] :]
                return sum(call.outcome == "ok" and (shards is None or call.shard in shards) for call in later) >= count

            wait_until(f"{count} calls in {language} succeed", has_succeeded)

    def returned_counts(self) -> dict[str, list[int]]:
        """Returns the sorted counts that all callers have got for each key."""
        counts = defaultdict(list)
        for language in self.callers:
            for call in self.calls(language):
                if call.outcome == "ok":
                    counts[call.key].append(int(call.result))
        return {key: sorted(returned) for key, returned in counts.items()}

    def assert_exact(self, lost_shards: set[str] = frozenset()) -> None:
        """Stops the workers. Checks that n increments of a key have returned 1 to n, and that n was saved."""
        returned = {key: counts for key, counts in self.returned_counts().items() if shard_of_key(key) not in lost_shards}
        wrong = {key: counts for key, counts in returned.items() if counts != list(range(1, len(counts) + 1))}
        assert not wrong, f"{len(wrong)} of {len(returned)} keys have wrong counts"

        # A drain would wait in vain for a successor. Without the set, the workers stop and save their shards at once.
        self.cluster.call("DELETE", SET)
        for name in list(self.workers):
            self.stop_worker(name)
        files = [file for file in self.saved.glob("*.json") if file.stem not in lost_shards]
        saved = {key: count for file in files for key, count in json.loads(file.read_text()).items()}
        assert saved == {key: len(counts) for key, counts in returned.items()}


@pytest.fixture
def example(cluster: Cluster, processes: Processes) -> Example:
    return Example(cluster, processes)


def test_no_call_fails_and_every_count_is_exact_while_everything_moves(example: Example, cluster: Cluster) -> None:
    for number in range(4):
        example.start_worker(f"old-{number}")
    example.start_callers()
    example.until_all_workers_have_shards()
    example.until_calls_succeed(50)

    # All workers are replaced, and one is added.
    for number in range(4):
        example.start_worker(f"new-{number}")
        example.stop_worker(f"old-{number}")
        example.until_calls_succeed(20)
    example.start_worker("added")
    example.until_all_workers_have_shards()
    example.until_calls_succeed(10, example.shards_of("added"))

    # The hottest shard moves, and the leader is killed before its holder can release it.
    [(hot, _)] = Counter(call.shard for call in example.calls("go")).most_common(1)
    holder = example.shards()[hot]["holder"]
    successor = next(name for name in example.workers if name != holder)
    example.workers[holder].send_signal(signal.SIGSTOP)
    cluster.call("POST", f"{SET}/move", {"shards": [hot], "to": successor})
    wait_until("the hot shard is being revoked", lambda: example.shards()[hot]["state"] == "moving")
    cluster.kill(cluster.leader())
    example.workers[holder].send_signal(signal.SIGCONT)
    wait_until("the hot shard has moved", lambda: hot in example.shards_of(successor))
    example.until_calls_succeed(3, {hot})

    example.stop_callers()
    assert example.failures() == []
    example.assert_exact()


def test_a_killed_worker_delays_only_the_calls_for_its_keys(example: Example, cluster: Cluster) -> None:
    # The worker is evicted after its TTL, but not before the test has seen the other keys being served without it.
    cluster.call("PUT", "/v1/cluster/evictions", {"scope": "all", "mode": "suspend", "reason": "a test", "expires": "1h"})
    example.start_worker("victim", ttl="5s")
    for number in range(3):
        example.start_worker(f"survivor-{number}")
    example.start_callers()
    example.until_all_workers_have_shards()
    lost = example.shards_of("victim")
    example.until_calls_succeed(20, lost)

    victim = example.workers.pop("victim")
    victim.kill()
    victim.wait()
    example.until_calls_succeed(50, set(example.shards()) - lost)
    assert example.shards_of("victim") == lost
    # The calls that were on their way to the worker have failed. They may have run, so nobody retries them.
    interrupted = example.failures()
    assert {call.shard for _, call in interrupted} <= lost

    # All later calls for its keys wait for the next owners.
    cluster.call("DELETE", "/v1/cluster/evictions?scope=all")
    example.until_all_workers_have_shards()
    example.until_calls_succeed(20, lost)
    example.stop_callers()
    assert example.failures() == interrupted
    # The worker has taken its unsaved counts with it.
    example.assert_exact(lost_shards=lost)
