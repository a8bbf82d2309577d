"""Shards for programs without a client library: shell scripts under `roster run`, and Prometheus."""

from __future__ import annotations

import json
import os
import shlex
import signal
import subprocess
import threading
import time
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from cluster import Cluster, free_ports, wait_until
from conftest import Processes

SET = "/v1/shard-sets/jobs"

# Takes a lock on its shard's file, which the system releases when the last process of the script has ended.
EXCLUSIVE = """
exec 9>"lock-$ROSTER_SHARD"
flock --nonblock 9 || touch overlap
echo "$1 $$ $ROSTER_FENCING_TOKEN" >"holder-$ROSTER_SHARD"
trap '' "$2"
while true; do sleep 0.1; done
"""


def create_set(cluster: Cluster, **settings: object) -> None:
    cluster.call("PUT", "/v1/apps/workers", {})
    cluster.call("PUT", SET, {"workers": "workers", **settings})


# The same outside the script's process group, because `timeout` creates its own.
ESCAPING = f"timeout 1h sh -c {shlex.quote(EXCLUSIVE)} sh $@; true"


def start_worker(processes: Processes, host: str, script: str, *arguments: str) -> subprocess.Popen[bytes]:
    options = [f"--hostname={host}", "--id=w", "--ttl=5s", "--shard-set=jobs"]
    return processes.roster("run", "workers", *options, "--", "sh", "-c", script, "sh", host, *arguments)


def holders(directory: Path) -> list[list[str]]:
    """Returns the host, the process id and the fencing token of the last script that ran each shard."""
    return [words for file in sorted(directory.glob("holder-*")) if (words := file.read_text().split())]


def hosts(directory: Path) -> list[str]:
    return sorted(host for host, _, _ in holders(directory))


def test_a_script_runs_once_per_shard_and_is_restarted_and_handed_over(cluster: Cluster, processes: Processes, tmp_path: Path) -> None:
    create_set(cluster, shards=6)
    workers = [start_worker(processes, host, ESCAPING, "USR1") for host in "abc"]
    wait_until("each host has two shards", lambda: hosts(tmp_path) == list("aabbcc"))
    tokens = [str(shard["fencing_token"]) for shard in cluster.get(f"{SET}/shards")["shards"]]
    assert [token for _, _, token in holders(tmp_path)] == tokens

    killed = holders(tmp_path)[0]
    os.kill(int(killed[1]), signal.SIGKILL)
    wait_until("it is restarted", lambda: killed not in holders(tmp_path) and hosts(tmp_path) == list("aabbcc"))

    workers[0].terminate()
    assert workers[0].wait() == 0
    wait_until("the others have its shards", lambda: hosts(tmp_path) == list("bbbccc"))
    assert not (tmp_path / "overlap").exists()


@pytest.mark.parametrize("fate", [signal.SIGSTOP, signal.SIGKILL])
def test_a_script_that_ignores_sigterm_is_dead_before_the_shard_of_a_lost_worker_moves(
    cluster: Cluster, processes: Processes, tmp_path: Path, fate: int
) -> None:
    create_set(cluster, shards=2)
    lost = start_worker(processes, "a", ESCAPING, "TERM")
    wait_until("it has both shards", lambda: hosts(tmp_path) == ["a", "a"])
    lost.send_signal(fate)
    start_worker(processes, "b", EXCLUSIVE, "USR1")
    wait_until("the other host has them", lambda: hosts(tmp_path) == ["b", "b"])
    assert not (tmp_path / "overlap").exists()


def test_a_shard_whose_script_keeps_failing_goes_to_another_host(cluster: Cluster, processes: Processes, tmp_path: Path) -> None:
    create_set(cluster, shards=2)
    start_worker(processes, "a", "exit 7")
    errors = wait_until("it is reported", lambda: [it["error"] for it in cluster.get(f"{SET}/workers")["workers"] if "error" in it])
    assert "7" in errors[0]
    start_worker(processes, "b", EXCLUSIVE, "USR1")
    wait_until("the other host has both shards", lambda: hosts(tmp_path) == ["b", "b"])


def test_with_overlap_a_holder_is_not_stopped_for_a_script_that_has_failed(cluster: Cluster, processes: Processes, tmp_path: Path) -> None:
    create_set(cluster, shards=2, handover="overlap")
    start_worker(processes, "a", EXCLUSIVE, "USR1")
    first = wait_until("it has both shards", lambda: hosts(tmp_path) == ["a", "a"] and holders(tmp_path))
    fails_once = "mkdir failed && exit 7; sleep 600"
    processes.roster("run", "workers", "--hostname=b", "--shard-set=jobs", "--overlap=1h", "--", "sh", "-c", fails_once)
    wait_until("it is reported", lambda: any("error" in it for it in cluster.get(f"{SET}/workers")["workers"]))
    assert holders(tmp_path) == first


def test_a_worker_may_start_before_its_set_and_passes_other_signals_on(cluster: Cluster, processes: Processes, tmp_path: Path) -> None:
    worker = start_worker(processes, "a", 'trap "touch reloaded" HUP; touch started; while true; do sleep 0.1; done')
    create_set(cluster, shards=1)
    wait_until("the script runs", (tmp_path / "started").exists)
    worker.send_signal(signal.SIGHUP)
    wait_until("it has the signal", (tmp_path / "reloaded").exists)
    assert [it["state"] for it in cluster.get(f"{SET}/workers")["workers"]] == ["up"]


# In seconds.
SCRAPE_INTERVAL = 2
TARGETS = 6


class Exporter(BaseHTTPRequestHandler):
    """Serves all targets, and records each scrape as a pair of its time and its server."""

    scrapes: dict[str, list[tuple[float, str]]] = {}

    def do_GET(self) -> None:
        _, server, target = self.path.split("/")
        self.scrapes.setdefault(target, []).append((time.monotonic(), server))
        self.send_response(200)
        self.send_header("Content-Type", "text/plain; version=0.0.4")
        self.end_headers()

    def log_message(self, *_: object) -> None:
        pass


@pytest.fixture
def exporter() -> Iterator[int]:
    with ThreadingHTTPServer(("127.0.0.1", 0), Exporter) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server.server_port
        server.shutdown()


def test_no_target_is_ever_without_a_prometheus_server_while_one_joins_and_another_stops(
    cluster: Cluster, processes: Processes, exporter: int
) -> None:
    for number in range(TARGETS):
        cluster.register("pay", f"t{number}", ip="127.0.0.1", port=exporter)
    create_set(cluster, apps=["pay"], handover="overlap")

    def start_prometheus(host: str) -> subprocess.Popen[bytes]:
        url = f"{cluster.base('1')}/v1/prometheus/targets?set=jobs&worker=p@{host}&scrape_interval={SCRAPE_INTERVAL}s"
        job = {
            "job_name": "apps",
            "scrape_interval": f"{SCRAPE_INTERVAL}s",
            "http_sd_configs": [{"url": url, "refresh_interval": "1s"}],
            "relabel_configs": [{"source_labels": ["__meta_roster_id"], "target_label": "__metrics_path__", "replacement": f"/{host}/$1"}],
        }
        (port,) = free_ports(1)
        return processes.roster(
            "run", "workers", "--id=p", f"--hostname={host}", f"--check=http://127.0.0.1:{port}/-/ready", "--drain-wait=2m", "--",
            "prometheus", f"--web.listen-address=127.0.0.1:{port}", f"--storage.tsdb.path={host}",
            "--config.file", processes.file(f"{host}.yml", json.dumps({"scrape_configs": [job]})),
        )  # fmt: skip

    def last_servers() -> list[str]:
        return sorted(scrapes[-1][1] for scrapes in list(Exporter.scrapes.values()))

    def is_settled(servers: str) -> bool:
        return cluster.get(SET)["counts"]["pending"] == 0 and last_servers() == list(servers)

    first = start_prometheus("a")
    wait_until("one server scrapes all targets", lambda: is_settled("aaaaaa"))
    start_prometheus("b")
    wait_until("two servers share them", lambda: is_settled("aaabbb"), timeout=120)
    first.terminate()
    first.wait(timeout=120)
    wait_until("the second server scrapes all targets", lambda: is_settled("bbbbbb"))

    for target, scrapes in Exporter.scrapes.items():
        began = min(at for at, server in scrapes if server == "b")
        ended = max(at for at, server in scrapes if server == "a")
        assert began <= ended + SCRAPE_INTERVAL, f"{target} missed a scrape"
