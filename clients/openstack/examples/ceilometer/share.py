"""Starts three of ceilometer's polling agents and shows which resources each one polls, while
agents are killed, stopped and started.

    python share.py roster://127.0.0.1:7401,127.0.0.1:7402,127.0.0.1:7403/?timeout=5
"""

from __future__ import annotations

import sys
import tempfile
import time
from pathlib import Path
from typing import Dict, List, Optional

from agents import Agent, Agents, shares

RESOURCES = [f"volume-{number}" for number in range(1, 13)]
TIMEOUT_SECONDS = 60.0


def main() -> None:
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    with tempfile.TemporaryDirectory() as directory:
        agents = Agents(Path(directory), sys.argv[1], RESOURCES)
        try:
            run(agents)
        finally:
            agents.stop_all()


def run(agents: Agents) -> None:
    running = [agents.start(name) for name in ("agent-a", "agent-b", "agent-c")]
    show_shares("three agents", running)
    running[0].kill()
    show_shares("agent-a was killed with SIGKILL", running[1:])
    running[1].stop()
    show_shares("agent-b was stopped", running[2:])
    show_shares("another one was started", [*running[2:], agents.start("agent-d")])


def show_shares(what: str, running: List[Agent]) -> None:
    """Waits until exactly one agent polls each resource, and prints the resources of each agent."""
    began = time.time()
    while not is_complete(shared := shares(running, began)):
        if time.time() > began + TIMEOUT_SECONDS:
            sys.exit(
                f"{what}: not all resources are polled after {TIMEOUT_SECONDS:.0f} s: {shared}"
            )
        time.sleep(0.1)
    print(f"{what}, {time.time() - began:.1f} s later:")
    for name, polled in sorted((shared or {}).items()):
        print(f"  {name}  {' '.join(sorted(polled, key=by_number))}")
    print(flush=True)


def is_complete(shared: Optional[Dict[str, List[str]]]) -> bool:
    """Returns whether exactly one agent polls each resource."""
    polled = [resource for resources in (shared or {}).values() for resource in resources]
    return sorted(polled) == sorted(RESOURCES)


def by_number(resource: str) -> int:
    return int(resource.rpartition("-")[2])


if __name__ == "__main__":
    main()
