"""Patroni with two PostgreSQL servers, each with an agent of its own."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import threading
import time
from collections.abc import Iterator

import psycopg
import pytest

from cluster import free_ports, wait_until
from conftest import Agent, Site
from processes import fetch

# Patroni's default. A lost leader key, or a Patroni that cannot renew it, shows within this time.
TTL = 30

# PostgreSQL refuses to run as root. In a user namespace it has another id, but can still read root's files.
UNPRIVILEGED = ["unshare", "--user", "--map-user=65534", "--map-group=65534"] if os.geteuid() == 0 else []


class Server:
    def __init__(self, site: Site, name: str) -> None:
        self.name, self._site = name, site
        self.agent = Agent(site, name)
        self._port, self._api = free_ports(2)
        account = {"username": "postgres", "password": "unused"}
        self.settings = site.file(f"{name}.yml", json.dumps({
            "scope": "db",
            "name": name,
            "consul": {"host": self.agent.address, "register_service": True},
            "restapi": {"listen": f"127.0.0.1:{self._api}", "connect_address": f"127.0.0.1:{self._api}"},
            "bootstrap": {"dcs": {"ttl": TTL, "loop_wait": 2, "postgresql": {"use_pg_rewind": True}}, "initdb": ["data-checksums", "no-sync"]},
            "postgresql": {
                "listen": f"127.0.0.1:{self._port}",
                "connect_address": f"127.0.0.1:{self._port}",
                "data_dir": str(site.directory / name),
                "pgpass": str(site.directory / f"{name}.pgpass"),
                "authentication": {"superuser": account, "replication": {**account, "username": "replicator"}},
                "pg_hba": ["host all all 127.0.0.1/32 trust", "host replication all 127.0.0.1/32 trust"],
                "parameters": {"unix_socket_directories": ""},
            },
        }))  # fmt: skip
        self.start()

    def start(self) -> None:
        self._patroni = self._site.start(*UNPRIVILEGED, "patroni", self.settings)

    def kill(self) -> None:
        """Kills Patroni, and stops PostgreSQL as in a crash."""
        self._patroni.kill()
        with contextlib.suppress(OSError):
            os.kill(int((self._site.directory / self.name / "postmaster.pid").read_text().split()[0]), signal.SIGQUIT)

    def query(self, statement: str) -> object:
        """Returns the first value of the result, or None if the server does not run the statement."""
        with contextlib.suppress(psycopg.Error):
            with psycopg.connect(host="127.0.0.1", port=self._port, user="postgres", connect_timeout=5) as connection:
                return connection.execute(statement).fetchone()[0]
        return None

    def is_writable(self) -> bool:
        return self.query("select pg_is_in_recovery()") is False

    def is_streaming(self) -> bool:
        return '"replication_state": "streaming"' in fetch(f"http://127.0.0.1:{self._api}/replica")


@pytest.fixture
def servers(site: Site) -> Iterator[tuple[Server, Server]]:
    """Yields the primary and the replica. Fails the test if both are ever writable."""
    with contextlib.ExitStack() as stack:
        one = Server(site, "one")
        stack.callback(one.kill)
        wait_until("the first server is the primary", one.is_writable)
        two = Server(site, "two")
        stack.callback(two.kill)
        wait_until("the second server replicates", two.is_streaming)
        done, overlaps = threading.Event(), []

        def watch() -> None:
            while not done.wait(0.1):
                # The third query rules out a switchover between the first two.
                if one.is_writable() and two.is_writable() and one.is_writable():
                    overlaps.append(time.ctime())

        threading.Thread(target=watch, daemon=True).start()
        yield one, two
        done.set()
        assert overlaps == [], "there were two writable primaries"


def primary_in_catalogue(agent: Agent) -> list[str]:
    return [entry["Node"]["Node"] for entry in agent.get("health/service/db?tag=primary&passing") or []]


def test_failures_of_roster_demote_nobody(site: Site, servers: tuple[Server, Server]) -> None:
    primary, replica = servers
    # A demotion restarts the server.
    since = primary.query("select pg_postmaster_start_time()")
    session = primary.agent.get("kv/service/db/leader")[0]["Session"]
    site.disturb_leader(TTL + 5)
    for server in servers:
        server.agent.restart()
    time.sleep(TTL + 5)
    assert primary.is_writable() and replica.is_streaming()
    assert primary.query("select pg_postmaster_start_time()") == since
    assert primary.agent.get("kv/service/db/leader")[0]["Session"] == session


def test_switchover_and_failover(site: Site, servers: tuple[Server, Server]) -> None:
    one, two = servers
    site.run("patronictl", "-c", one.settings, "switchover", "--leader=one", "--candidate=two", "--force")
    wait_until("the roles have changed", lambda: two.is_writable() and one.is_streaming())
    wait_until("the catalogue has the new primary", lambda: primary_in_catalogue(one.agent) == ["two"])

    two.kill()
    wait_until("the replica takes over", one.is_writable)
    wait_until("the catalogue has the new primary", lambda: primary_in_catalogue(one.agent) == ["one"])
    two.start()
    wait_until("the old primary replicates", two.is_streaming)

    # A primary that is cut off from Roster has to step down before its session ends.
    one.agent.process.send_signal(signal.SIGSTOP)
    wait_until("the replica takes over", two.is_writable)
    one.agent.process.send_signal(signal.SIGCONT)
    wait_until("the old primary replicates", one.is_streaming)
