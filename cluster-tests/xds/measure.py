"""Measures what xDS costs its callers. CI does not run this file.

    cluster-tests/xds/run-tests target/release/roster -s measure.py
"""

from __future__ import annotations

import os
import subprocess
import time
from pathlib import Path

import pytest

from cluster import wait_until
from conftest import CALLERS, Host, drain
from test_owners import SET, create_set, keys_of_callers, start_worker, start_workers, stop

CHANGES = 10
# The time in which a caller has finished all work on a change.
SECONDS_PER_CHANGE = 3


def cpu_seconds(process: subprocess.Popen[bytes]) -> float:
    fields = Path(f"/proc/{process.pid}/stat").read_text().rsplit(")", 1)[1].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def test_a_change_among_500_instances_in_python(host: Host) -> None:
    """Each change drains an instance or brings it back. The caller goes on calling meanwhile."""
    ips = [f"127.1.{number // 250}.{1 + number % 250}" for number in range(500)]
    port = host.server("many", more_ips=ips)
    host.cluster.register_all([{"app": "pay", "id": ip, "ip": ip, "port": port} for ip in ips])
    host.start_agent()
    host.start_callers("python")
    caller, _ = host.callers["python"]
    time.sleep(3 * SECONDS_PER_CHANGE)

    before = cpu_seconds(caller)
    time.sleep(SECONDS_PER_CHANGE)
    idle = cpu_seconds(caller) - before
    for number in range(CHANGES):
        status = "healthy" if number % 2 else "draining"
        host.cluster.call("PUT", f"/v1/apps/pay/instances/{ips[number // 2]}/health", {"status": status})
        time.sleep(SECONDS_PER_CHANGE)
    per_change = (cpu_seconds(caller) - before - idle) / CHANGES
    assert host.failures() == {}
    print(f"\nmeasured: {per_change:.2f} s of CPU time with a change, {idle:.2f} s without")


@pytest.mark.parametrize("language", CALLERS)
@pytest.mark.parametrize("shards", [16, 64])
def test_a_channel_to_a_shard_set(host: Host, shards: int, language: str) -> None:
    """Measures the start of a caller, and the replacement of one of four workers."""
    create_set(host, shards)
    workers = start_workers(host, *"abcd")
    wait_until("the shards are even", lambda: host.cluster.get(SET)["imbalance"] == 0)
    host.start_agent()
    keys = keys_of_callers(host, 30)[language]
    began = time.monotonic()
    host.start_counters({language: keys})
    started = time.monotonic() - began
    host.next_calls(200)

    caller, _ = host.callers[language]
    start_worker(host, "e")
    began, before = time.monotonic(), cpu_seconds(caller)
    assert drain(host.cluster, "a", app="counter")["complete"]
    drained, cpu = time.monotonic() - began, cpu_seconds(caller) - before
    stop(workers["a"])
    assert host.failures() == {}
    print(f"\nmeasured: {shards} shards, {language}: start {started:.1f} s; drain {drained:.1f} s, with {cpu:.1f} s of CPU time")
