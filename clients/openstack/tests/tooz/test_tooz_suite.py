"""tooz's own functional test suite, from its wheel, on a real cluster."""

from __future__ import annotations

import os
import subprocess
import sys
import xml.etree.ElementTree as ElementTree
from pathlib import Path
from typing import Dict, Sequence

from ..cluster import ENDPOINT, needs_cluster

SUITE = (
    "tooz.tests.test_coordination",
    "tooz.tests.test_partitioner::TestPartitioner",
    "tooz.tests.test_hashring",
)

SKIPPED = {"test_watch_join_group_disappear": "only for three other drivers"}

# tooz's `test_timeout` sleeps for 6 seconds and then expects that a member with a timeout of 5 has
# expired. That does not hold on a busy machine, since Roster extends all deadlines by the time for
# which its leader was stalled. test_failures.py waits for the expiry instead.
LEFT_OUT = "test_timeout"


@needs_cluster
def test_the_test_suite_of_tooz_passes(tmp_path: Path) -> None:
    outcomes, output = run_tests(SUITE, tmp_path)
    assert not failed(outcomes), output
    assert {n.rpartition(".")[2] for n, o in outcomes.items() if o == "skipped"} == set(SKIPPED)
    # Fails if pytest no longer finds some of the tests.
    assert len(outcomes) == 105, sorted(outcomes)


def run_tests(tests: Sequence[str], directory: Path) -> tuple[Dict[str, str], str]:
    """Runs tests of tooz. Returns their outcomes by name, and pytest's output."""
    report = directory / "report.xml"
    run = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", "--pyargs"]
        + [*targets(tests), "-k", f"not {LEFT_OUT}", f"--junit-xml={report}"],
        cwd=directory,
        env={**os.environ, "TOOZ_TEST_URL": f"roster://{ENDPOINT}"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert report.exists(), run.stdout + run.stderr
    return outcomes_of(report), run.stdout


def failed(outcomes: Dict[str, str]) -> list[str]:
    return [name.rpartition(".")[2] for name, outcome in outcomes.items() if outcome == "failed"]


def targets(tests: Sequence[str]) -> list[str]:
    """Returns the tests with file paths instead of module names, because pytest does not accept a
    test class after a module name."""
    import tooz.tests

    directory = Path(tooz.tests.__file__).parent
    targets = []
    for target in tests:
        module, _, rest = target.partition("::")
        file = str(directory / f"{module.rpartition('.')[2]}.py")
        targets.append(f"{file}::{rest}" if rest else file)
    return targets


def outcomes_of(report: Path) -> Dict[str, str]:
    outcomes = {}
    for case in ElementTree.parse(report).iter("testcase"):
        outcome = "passed"
        if case.find("failure") is not None or case.find("error") is not None:
            outcome = "failed"
        elif case.find("skipped") is not None:
            outcome = "skipped"
        outcomes[f"{case.get('classname')}.{case.get('name')}"] = outcome
    return outcomes
