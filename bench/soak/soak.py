#!/usr/bin/env python3
"""Compresses a year of changes at a constant live size, and checks that the use of resources levels off.

    bench/soak/soak.py target/release/roster --plot docs/operating/pictures/soak.svg

After each day's changes, the clocks of all nodes and agents jump ahead by a day. A quantity has levelled off if its
peak in the last third of the run is at most its tolerance above its peak in the middle third. The exit code is 1 if a
quantity has not, or if a request fails. A much shorter run fails: the Raft log needs 100 days to fill.

docs/operating/sizing.md describes the run. Needs Linux, a C compiler, and the ports 19400 to 19799.
"""

import argparse
import json
import signal
import sys
import tempfile
import time
from collections import defaultdict
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

import plot
from cluster import Cluster, Process, until
from workload import Workload

RESTART_EVERY_DAYS = 7
# The least real time for a day. The processes write their history and their caches within two seconds of a change.
DAY_SECONDS_MIN = 2.1

# The values by quantity, process and day.
type Samples = dict[str, dict[str, dict[int, float]]]


@dataclass
class Quantity:
    title: str
    # The tolerance is the larger of a share of the earlier peak and an absolute amount.
    share: float
    amount: float = 0


QUANTITIES = {
    "memory": Quantity("Memory, MiB", 0.05),
    "disk": Quantity("Disk, MiB", 0.05),
    "descriptors": Quantity("File descriptors", 0.05, 2),
    # The first request for a route adds about 20 series. One new series a day would exceed the tolerance.
    "series": Quantity("Metric series", 0.05),
    # A node may measure its state just before the apps of one day expire, which adds 2 %.
    "state": Quantity("Replicated state, MiB", 0.03),
    # Restarts are sampled once a week, at different distances from the last snapshot.
    "restart": Quantity("Restart, ms", 0.25, 100),
    "restart_cpu": Quantity("CPU time of a restart, ms", 0.25, 50),
}


def skip_a_day(cluster: Cluster, agents: list[Process], day: int) -> None:
    """Sets all clocks ahead by a day.

    If the followers jumped together, they would miss the leader and elect another one, and cluster time would not
    advance. So the nodes jump one after another, the leader last, and each must get a write before the next one jumps.
    """
    document = "/v1/apps/calendar/documents/day"
    for node, clock in reversed(list(zip(cluster.nodes, cluster.node_clocks))):
        node.client.close()
        clock.skip_a_day()
        until("a write succeeds", lambda: cluster.admin.call("PUT", document, day))
        until(f"{node.name} has the write", lambda: node.client.get(document))
    cluster.agent_clock.skip_a_day()
    for agent in agents:
        agent.client.close()
        agent.wait_until_ready()


def run(cluster: Cluster, workload: Workload, days: int) -> Samples:
    samples: Samples = defaultdict(lambda: defaultdict(dict))
    for day in range(1, days + 1):
        evening = time.monotonic() + DAY_SECONDS_MIN
        workload.run_day(day)
        time.sleep(max(0, evening - time.monotonic()))
        for *long_lived, restarted in (cluster.nodes, workload.agents):
            measured = {process.name: process.sample() for process in long_lived}
            if day % RESTART_EVERY_DAYS == 0:
                measured[restarted.name] = restarted.restart()
            for name, sample in measured.items():
                for quantity, value in sample.items():
                    samples[quantity][name][day] = value
        cluster.make_first_node_lead()
        skip_a_day(cluster, workload.agents, day)
        if day % 30 == 0:
            print(f"day {day} of {days}", file=sys.stderr)
    return samples


def report(samples: Samples, days: int) -> bool:
    """Prints the peak of each quantity in each third of the run. Returns whether all have levelled off."""
    all_level = True
    print(f"{'Peak in each third':36}{'first':>10}{'middle':>10}{'last':>10}")
    for key, quantity in QUANTITIES.items():
        for name, values in samples[key].items():
            first, middle, last = (max(values[day] for day in values if (day - 1) * 3 // days == third) for third in range(3))
            is_level = last <= middle + max(middle * quantity.share, quantity.amount)
            all_level &= is_level
            print(f"{quantity.title:27}{name:9}{first:10.2f}{middle:10.2f}{last:10.2f}  {'level' if is_level else 'GROWS'}")
    return all_level


def charts(samples: Samples, kind: str) -> list[plot.Chart]:
    """Returns the charts of the processes whose names begin with `kind`."""
    result = []
    for key, quantity in QUANTITIES.items():
        if lines := {name: values for name, values in samples[key].items() if name.startswith(kind)}:
            result.append(plot.Chart(quantity.title, lines))
    return result


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("roster", type=Path)
    parser.add_argument("--days", type=int, default=365)
    parser.add_argument("--plot", type=Path, default="soak.svg", help="default: %(default)s")
    parser.add_argument("--directory", type=Path, help="a new directory in which data, logs and samples are kept")
    options = parser.parse_args()
    if options.days < 3 * RESTART_EVERY_DAYS:
        parser.error(f"--days must be at least {3 * RESTART_EVERY_DAYS}")

    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with ExitStack() as stack:
        if directory := options.directory:
            directory.mkdir()
        else:
            directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        cluster = Cluster(options.roster.resolve(), directory, stack)
        workload = Workload(cluster)
        samples = run(cluster, workload, options.days)
        (directory / "samples.json").write_text(json.dumps(samples))
    options.plot.write_text(plot.draw([charts(samples, "node"), charts(samples, "agent")], options.days))
    sys.exit(0 if report(samples, options.days) else 1)


if __name__ == "__main__":
    main()
