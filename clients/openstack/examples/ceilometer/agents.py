"""Starts ceilometer's own polling agents as processes, with the pollster of this example."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import Dict, List, NamedTuple, Optional, Sequence

HERE = Path(__file__).resolve().parent

_ENTRY_POINTS = """\
[ceilometer.discover.central]
roster_example = roster_ceilometer_example:Discovery

[ceilometer.poll.central]
roster.example = roster_ceilometer_example:Pollster
"""

_METADATA = "Metadata-Version: 2.1\nName: roster-ceilometer-example\nVersion: 1.0\n"


class Agents:
    """Manages a group of ceilometer agents and the directory that holds their configuration."""

    def __init__(
        self,
        directory: Path,
        url: str,
        resources: Sequence[str],
        *,
        interval: int = 1,
        static: Sequence[str] = (),
    ) -> None:
        self.directory = directory
        self._url = url
        self._started: Dict[str, Agent] = {}
        self.set_resources(resources)
        self._write_plugin()
        self._write_configuration(interval, static)

    def set_resources(self, resources: Sequence[str]) -> None:
        """Sets the resources that the agents discover. Each agent polls its share of them."""
        new = self.directory / "resources.new"
        new.write_text("".join(f"{resource}\n" for resource in resources))
        new.replace(self.directory / "resources")

    def _write_plugin(self) -> None:
        site = self.directory / "site"
        about = site / "roster_ceilometer_example-1.0.dist-info"
        about.mkdir(parents=True)
        (site / "roster_ceilometer_example.py").write_text((HERE / "plugin.py").read_text())
        (about / "METADATA").write_text(_METADATA)
        (about / "entry_points.txt").write_text(_ENTRY_POINTS)

    def _write_configuration(self, interval: int, static: Sequence[str]) -> None:
        source = {
            "name": "example",
            "interval": interval,
            "meters": ["roster.example"],
            "discovery": ["roster_example"],
            "resources": list(static),
        }
        (self.directory / "polling.yaml").write_text(json.dumps({"sources": [source]}))
        (self.directory / "ceilometer.conf").write_text(
            f"""\
[DEFAULT]
pollsters_definitions_dirs = {self.directory}/none
[coordination]
backend_url = {self._url}
[polling]
cfg_file = {self.directory}/polling.yaml
enable_notifications = false
[service_credentials]
auth_type = none
"""
        )

    def start(self, name: str) -> Agent:
        """Starts an agent. It writes its output to ``<name>.log`` and its polls to
        ``<name>.polled``."""
        agent = Agent(self.directory, name)
        self._started[name] = agent
        return agent

    def stop_all(self) -> None:
        """Kills all agents."""
        for agent in self._started.values():
            agent.kill()


class Cycle(NamedTuple):
    """One polling cycle of an agent."""

    began: float
    """Unix time in seconds."""
    polled: List[str]


def shares(running: Sequence[Agent], began: float) -> Optional[Dict[str, List[str]]]:
    """Returns the resources that each agent polled in its last cycle. Returns ``None`` if any of
    these cycles began before ``began``."""
    last: Dict[str, List[str]] = {}
    for agent in running:
        cycles = agent.cycles()
        if not cycles or cycles[-1].began < began:
            return None
        last[agent.name] = cycles[-1].polled
    return last


class Agent:
    """A process that runs ceilometer's polling manager."""

    def __init__(self, directory: Path, name: str) -> None:
        self.name = name
        self._polled = directory / f"{name}.polled"
        self._polled.touch()
        environment = {
            **os.environ,
            "PYTHONPATH": os.pathsep.join(
                [str(directory / "site"), *filter(None, [os.environ.get("PYTHONPATH")])]
            ),
            # ceilometer names the coordination group for statically configured resources after
            # their Python hash(). A fixed seed gives all agents the same name.
            "PYTHONHASHSEED": "0",
            # stevedore caches entry points in this directory.
            "XDG_CACHE_HOME": str(directory / "cache"),
            "POLLED_FILE": str(self._polled),
            "RESOURCES_FILE": str(directory / "resources"),
        }
        with open(directory / f"{name}.log", "w", encoding="utf-8") as log:
            self.process = subprocess.Popen(
                [sys.executable, str(HERE / "agent.py"), str(directory / "ceilometer.conf")],
                env=environment,
                stdout=log,
                stderr=subprocess.STDOUT,
                stdin=subprocess.DEVNULL,
            )

    def cycles(self) -> List[Cycle]:
        """Returns the completed cycles, in order."""
        cycles: List[Cycle] = []
        for line in self._polled.read_text().rpartition("\n")[0].splitlines():
            entry = json.loads(line)
            if "cycle" in entry:
                cycles.append(Cycle(entry["cycle"], []))
            else:
                cycles[-1].polled.extend(entry["polled"])
        # The last cycle may be incomplete.
        return cycles[:-1]

    def signal(self, number: signal.Signals) -> None:
        self.process.send_signal(number)

    def stop(self, timeout: Optional[float] = 30.0) -> int:
        """Stops the agent with SIGTERM and returns its exit code."""
        self.process.terminate()
        return self.process.wait(timeout)

    def kill(self) -> None:
        """Kills the agent, to simulate a crash."""
        if self.process.poll() is None:
            self.process.kill()
        self.process.wait()
