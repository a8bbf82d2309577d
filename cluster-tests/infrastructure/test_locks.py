"""`consul lock`, which uses the `Lock` and `Semaphore` of HashiCorp's client for Go."""

from __future__ import annotations

import subprocess

from cluster import wait_until
from conftest import Agent, Site


def contend(site: Site, agent: Agent, name: str, *options: str) -> subprocess.Popen[bytes]:
    """Starts a command that has the file NAME.runs while it holds the lock. Like the library, it gives up at the first error."""
    script = f"trap 'rm {name}.runs; exit' TERM; touch {name}.runs; while sleep 0.1; do :; done"
    return site.start("consul", "lock", f"-http-addr={agent.address}", "-monitor-retry=0", *options, "jobs", script)


def holders(site: Site) -> list[str]:
    return sorted(file.stem for file in site.directory.glob("*.runs"))


def test_a_lock_survives_the_failure_of_the_leader_and_then_passes_on(site: Site, agent: Agent) -> None:
    first = contend(site, agent, "first")
    wait_until("the first holds the lock", lambda: holders(site) == ["first"])
    second = contend(site, Agent(site, "host-2"), "second")
    site.disturb_leader(20)
    assert (holders(site), first.poll(), second.poll()) == (["first"], None, None)
    first.terminate()
    wait_until("the second holds the lock", lambda: holders(site) == ["second"])


def test_a_semaphore_admits_two_of_three(site: Site, agent: Agent) -> None:
    contenders = {name: contend(site, agent, name, "-n=2") for name in "abc"}
    wait_until("all have a key, besides the semaphore's own", lambda: len(agent.get("kv/jobs/?keys") or []) == 4)
    wait_until("two run", lambda: len(holders(site)) == 2)
    leaving = holders(site)[0]
    contenders.pop(leaving).terminate()
    wait_until("the third runs", lambda: holders(site) == sorted(contenders))
