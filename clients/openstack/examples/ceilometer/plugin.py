"""A pollster and a discovery for ceilometer's polling agents, which record what each agent polls.

Environment variables:

- ``POLLED_FILE``: the file to write, with one JSON object per line: ``{"cycle": <Unix time>}`` at
  the start of a cycle, ``{"polled": [...]}`` for the resources that were polled in it
- ``RESOURCES_FILE``: the file with the resources, one per line, which is read in each cycle
"""

from __future__ import annotations

import json
import os
import time
from typing import Any, Dict, Iterable, List, Optional

from ceilometer.polling import plugin_base


class Discovery(plugin_base.DiscoveryBase):  # type: ignore[misc]
    """Lists all resources to poll. ceilometer then picks this agent's share of them."""

    def discover(self, manager: Any, param: Optional[str] = None) -> List[str]:
        # ceilometer calls this once per cycle, before it polls.
        record({"cycle": time.time()})
        with open(os.environ["RESOURCES_FILE"], encoding="utf-8") as lines:
            return lines.read().split()


class Pollster(plugin_base.PollsterBase):  # type: ignore[misc]
    """Records the polled resources. Returns no samples."""

    @property
    def default_discovery(self) -> str:
        return "roster_example"

    def get_samples(self, manager: Any, cache: Any, resources: Iterable[Any]) -> Iterable[Any]:
        record({"polled": sorted(map(str, resources))})
        return []


def record(entry: Dict[str, Any]) -> None:
    with open(os.environ["POLLED_FILE"], "a", encoding="utf-8") as lines:
        lines.write(json.dumps(entry) + "\n")
