"""Features that only the Java client has: interrupts, watches, listeners, and the JDK's log."""

from __future__ import annotations

import contextlib
import hashlib
import re
import secrets
from pathlib import Path

from cluster import NODES, Cluster, SecuredCluster, running_cluster, wait_until
from conftest import Processes, drain, endpoints


def issue_token(cluster: Cluster, file: Path) -> str:
    token = f"rst_pay_{secrets.token_hex(32)}"
    cluster.call("PUT", "/v1/tokens/pay", {"grants": ["join pay"], "sha256": hashlib.sha256(token.encode()).hexdigest()})
    file.write_text(token)
    return token


def test_an_interrupt_ends_a_wait_and_the_thread_can_still_clean_up(cluster: Cluster, processes: Processes) -> None:
    client = processes.driver("java", endpoints(cluster))
    assert client.ask("lock job 0").isdigit()
    client.begin("aside lock job 600")
    wait_until("it waits", lambda: cluster.get("/v1/locks/job")["waiting"] == 1)
    assert "interrupted" in client.ask("interrupt")
    assert cluster.get("/v1/locks/job")["waiting"] == 0
    client.do("register pay a 80", "leave-interrupted")
    assert cluster.get("/v1/instances")["instances"] == []

    with contextlib.ExitStack() as frozen:
        for node in NODES:
            frozen.enter_context(cluster.frozen(node))
        client.begin("aside subscribe pay")
        assert "interrupted" in client.ask("interrupt")


def test_the_log_of_the_jdk_has_neither_the_token_nor_the_secret_of_a_session(processes: Processes, tmp_path: Path) -> None:
    with running_cluster(SecuredCluster) as cluster:
        token = issue_token(cluster, tmp_path / "token")
        (tmp_path / "logging").write_text("handlers=java.util.logging.ConsoleHandler\n.level=ALL\njava.util.logging.ConsoleHandler.level=ALL\n")
        client = processes.driver(
            "java", endpoints(cluster), ROSTER_TOKEN_FILE=str(tmp_path / "token"), ROSTER_CA_FILE=str(cluster.ca_file),
            JAVA_TOOL_OPTIONS=f"-Djava.util.logging.config.file={tmp_path}/logging",
        ).do("subscribe pay")  # fmt: skip
        assert client.ask("lock pay 0").isdigit()
        client.do("release")
    log = (tmp_path / "0.log").read_text()
    assert "Authorization" in log and token not in log
    assert "DELETE /v1/sessions/" in log and not re.search(r"/v1/sessions/\d+\.\w", log)


def test_a_rejection_ends_the_wait_for_a_cache_and_has_its_code(processes: Processes, tmp_path: Path) -> None:
    with running_cluster(SecuredCluster) as cluster:
        issue_token(cluster, tmp_path / "token")
        client = processes.driver("java", endpoints(cluster), ROSTER_TOKEN_FILE=str(tmp_path / "token"), ROSTER_CA_FILE=str(cluster.ca_file))
        assert client.ask("subscribe other").startswith("error forbidden")
        issue_token(cluster, tmp_path / "token")
        client.do("subscribe pay")


def test_a_watch_begins_past_a_frozen_node(cluster: Cluster, processes: Processes) -> None:
    frozen = min(set(NODES) - {cluster.leader()})
    client = processes.driver("java", endpoints(cluster, frozen))
    with cluster.frozen(frozen):
        # The instance expires sooner than an established watch would give up on a silent node.
        cluster.register("pay", "a", ttl="12s")
        client.do("watch pay 0")
        assert wait_until("it has a state", lambda: client.ask("heard")) == "1"


def test_the_listener_of_a_watch_that_fails_is_called_again(cluster: Cluster, processes: Processes) -> None:
    cluster.register("pay", "a")
    client = processes.driver("java", endpoints(cluster))
    client.do("watch pay 2").until("heard", "1")


def test_a_listener_that_fails_or_hangs_holds_up_only_drains(cluster: Cluster, processes: Processes, tmp_path: Path) -> None:
    obstacle = tmp_path / "obstacle"
    caller = processes.driver("java", endpoints(cluster)).do("subscribe pay", f"listen {obstacle}")
    cluster.register("pay", "a")
    caller.until("heard", "a")

    wait_until("all nodes know their subscribers", lambda: not cluster.get("/v1/apps/pay/subscribers")["unresponsive_nodes"])
    obstacle.touch()
    cluster.register("pay", "b")
    caller.until("heard", "a b")
    assert not drain(cluster, "a", "1s")
    caller.until("heard", "b")
    assert caller.ask("choose") == "b"
    obstacle.unlink()
    assert drain(cluster, "a", "30s")


def test_listeners_of_an_election_and_of_a_registration_may_hang(cluster: Cluster, processes: Processes, tmp_path: Path) -> None:
    obstacle = tmp_path / "obstacle"
    obstacle.touch()
    client = processes.driver("java", endpoints(cluster)).do(f"watch-leader boss {obstacle}")
    client.until("heard", "nobody")
    assert client.ask("lead boss one").isdigit()
    client.until("leader", "one")

    client.do("register pay a 80", f"on-ended {obstacle}")
    processes.driver("java", endpoints(cluster)).do("register pay a 81")
    client.until("heard", "stale-incarnation")
    client.until("registration", "replaced")
    client.do("leave")
    obstacle.unlink()
    client.until("heard", "one")
