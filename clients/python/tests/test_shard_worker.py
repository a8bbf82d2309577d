"""Starting, stopping and releasing the shards of a worker."""

from __future__ import annotations

import logging
import threading
import time
from typing import Any, Callable, Dict, Iterator, List, Optional, Set, Tuple

import pytest

from roster_client import Client, ShardWorker

from .scripted_server import Reply, Request, ScriptedServer, problem, wait_until


class FakeLease:
    """A lease that a test can end."""

    def __init__(self) -> None:
        self.incarnation: Optional[int] = 7
        self.left = 0.0

    def safe_incarnation(self) -> Optional[int]:
        return self.incarnation

    def safe_for(self) -> float:
        return self.left


class Shards:
    """A fake node's script that serves the shards assigned to one worker. Tests change the
    shards."""

    def __init__(self) -> None:
        self.revision = 10
        self.held: Dict[str, Tuple[int, bool]] = {}
        self.changed = threading.Condition()
        self.reject_releases = False
        self.deleted = False
        # Shards whose release times out.
        self.timing_out: Set[str] = set()

    def set(self, **held: Tuple[int, bool]) -> None:
        """Sets the shards, each with its fencing token and whether it is being revoked."""
        with self.changed:
            self.held = dict(held)
            self.revision += 1
            self.changed.notify_all()

    def __call__(self, request: Request) -> Reply:
        with self.changed:
            if self.deleted:
                return problem(404, "unknown-shard-set")
            if request.path.endswith("/release"):
                return self._release(request)
            if request.one("index") == str(self.revision):
                self.changed.wait_for(lambda: request.one("index") != str(self.revision), 20)
            shards = [
                {"shard": shard, "fencing_token": fencing_token, "revoking": revoking}
                for shard, (fencing_token, revoking) in self.held.items()
            ]
            view = {"epoch": self.revision, "worker": "w1", "shards": shards}
            return Reply(view, headers={"roster-revision": str(self.revision)})

    def _release(self, request: Request) -> Reply:
        if self.reject_releases:
            return problem(503, "no-leader")
        results: List[Dict[str, Any]] = []
        if len(request.body["shards"]) > 10_000:
            return problem(413, "too-large")
        for item in request.body["shards"]:
            if item["shard"] in self.timing_out:
                results.append({"shard": item["shard"], "code": "timeout", "detail": "no response"})
            elif self.held.get(item["shard"], (None, False))[0] == item["fencing_token"]:
                del self.held[item["shard"]]
                results.append({"shard": item["shard"]})
            else:
                results.append(
                    {"shard": item["shard"], "code": "stale-fencing-token", "detail": "gone"}
                )
        self.revision += 1
        return Reply({"results": results, "revision": self.revision})


class Work:
    """Records the calls of ``start`` and ``stop``, which can be made to fail."""

    def __init__(self) -> None:
        self.calls: List[str] = []
        self.called_at: List[float] = []
        self.broken: Set[str] = set()
        self.on_start: Callable[[], None] = lambda: None

    def start(self, shard: str, fencing_token: int) -> None:
        self._record(f"start {shard} {fencing_token}")
        self.on_start()

    def stop(self, shard: str) -> None:
        self._record(f"stop {shard}")

    def _record(self, call: str) -> None:
        self.called_at.append(time.monotonic())
        self.calls.append(call)
        if call in self.broken:
            raise RuntimeError(f"cannot {call}")


class Harness:
    def __init__(
        self, node: ScriptedServer, shards: Shards, lease: FakeLease, timeout: float = 0.2
    ) -> None:
        self.node, self.shards, self.lease = node, shards, lease
        self.work = Work()
        self.worker = ShardWorker(
            Client(node.endpoint, timeout=timeout),
            "transports",
            "w1",
            start=self.work.start,
            stop=self.work.stop,
            lease=self.lease,
        )

    def wait_for_running(self, **shards: int) -> None:
        wait_until(
            lambda: self.worker.running == shards, f"{shards} instead of {self.worker.running}"
        )

    def releases(self) -> List[Any]:
        return [request.body["shards"] for request in self.node.received("POST", "/release")]


@pytest.fixture
def harness() -> Iterator[Harness]:
    shards = Shards()
    shards.set(s1=(5, False), s2=(5, False), s3=(6, False))
    with ScriptedServer(shards) as node:
        harness = Harness(node, shards, FakeLease())
        harness.wait_for_running(s1=5, s2=5, s3=6)
        yield harness
        harness.work.broken.clear()
        harness.worker.stop()


def test_revoked_shards_are_stopped_and_then_released_in_one_call(harness: Harness) -> None:
    harness.shards.set(s1=(5, True), s2=(5, True), s3=(6, False), s4=(12, False))
    harness.wait_for_running(s3=6, s4=12)
    wait_until(lambda: harness.shards.held.keys() == {"s3", "s4"}, "the release")
    assert harness.releases() == [
        [{"shard": "s1", "fencing_token": 5}, {"shard": "s2", "fencing_token": 5}]
    ]
    assert sorted(harness.work.calls[3:]) == ["start s4 12", "stop s1", "stop s2"]


def test_a_new_fencing_token_restarts_a_shard_and_unchanged_shards_are_left_alone(
    harness: Harness,
) -> None:
    harness.shards.set(s1=(13, False), s2=(5, False))
    harness.wait_for_running(s1=13, s2=5)
    assert sorted(harness.work.calls[3:]) == ["start s1 13", "stop s1", "stop s3"]
    assert harness.work.calls.index("stop s1") < harness.work.calls.index("start s1 13")


def test_all_work_stops_when_the_lease_ends_and_starts_again_with_the_next_one(
    harness: Harness,
) -> None:
    harness.lease.incarnation = None
    harness.wait_for_running()
    harness.lease.incarnation = 7
    harness.shards.set(s1=(5, False))
    harness.wait_for_running(s1=5)


def test_a_worker_whose_id_was_taken_over_stops_and_never_sees_the_shards_of_its_successor(
    harness: Harness,
) -> None:
    def taken_over(request: Request) -> Reply:
        # Another process has registered with the worker's id, as incarnation 9.
        if request.one("incarnation") not in (None, "9"):
            return problem(409, "stale-incarnation", incarnation=9)
        return harness.shards(request)

    harness.node.script = taken_over
    # The worker's current long poll still uses the old script. End it without changing the shards.
    harness.shards.set(**harness.shards.held)
    harness.wait_for_running()
    harness.shards.set(s1=(13, False))
    seen = len(harness.node.requests)
    wait_until(lambda: len(harness.node.requests) > seen + 1, "more polls")
    assert "start s1 13" not in harness.work.calls


def test_all_work_stops_before_that_of_the_next_incarnation_starts(harness: Harness) -> None:
    with harness.shards.changed:
        harness.lease.incarnation = 20
        harness.wait_for_running()
    harness.shards.set(s1=(21, False))
    harness.wait_for_running(s1=21)
    assert set(harness.work.calls[3:6]) == {"stop s1", "stop s2", "stop s3"}


def test_all_work_restarts_with_another_incarnation_even_if_the_lease_never_looked_unsafe() -> None:
    shards, lease = Shards(), FakeLease()
    # The lease has so much time left that the worker checks it as rarely as possible.
    lease.left = 1_000.0
    held = {"s1": (5, False), "s2": (5, False)}
    shards.set(**held)
    with ScriptedServer(shards) as node:
        harness = Harness(node, shards, lease)
        harness.wait_for_running(s1=5, s2=5)
        lease.incarnation = 8

        def restarted() -> bool:
            shards.set(**held)
            return "stop s1" in harness.work.calls and harness.work.calls.count("start s1 5") == 2

        wait_until(restarted, "the work of the next incarnation")
        harness.worker.stop()


def test_a_view_read_by_an_earlier_incarnation_starts_nothing() -> None:
    shards, lease = Shards(), FakeLease()
    shards.set(s1=(5, False))

    def slow(request: Request) -> Reply:
        reply = shards(request)
        if lease.incarnation == 7:
            # The worker expires and registers again while the response is in flight.
            lease.incarnation = 8
            shards.set(s2=(9, False))
        return reply

    with ScriptedServer(slow) as node:
        harness = Harness(node, shards, lease)
        harness.wait_for_running(s2=9)
        harness.worker.stop()
    assert harness.work.calls == ["start s2 9", "stop s2"]


def test_a_shard_that_fails_to_stop_is_not_released_before_it_stops(harness: Harness) -> None:
    harness.work.broken.add("stop s1")
    harness.shards.set(s1=(5, True), s2=(5, True), s3=(6, False))
    wait_until(lambda: harness.work.calls.count("stop s1") >= 2, "another attempt")
    wait_until(harness.releases, "the release of the other shard")
    assert harness.releases() == [[{"shard": "s2", "fencing_token": 5}]]
    harness.work.broken.clear()
    harness.wait_for_running(s3=6)
    wait_until(
        lambda: harness.releases()[1:] == [[{"shard": "s1", "fencing_token": 5}]], "its release"
    )


def test_a_shard_that_fails_to_stop_at_the_end_is_reported(harness: Harness) -> None:
    harness.work.broken.add("stop s1")
    with pytest.raises(RuntimeError, match="s1"):
        harness.worker.stop()
    assert harness.worker.running == {"s1": 5}
    harness.work.broken.clear()
    harness.worker.stop()
    assert harness.worker.running == {}


def test_a_failed_start_is_retried(harness: Harness) -> None:
    harness.work.broken.add("start s4 12")
    harness.shards.set(s4=(12, False))
    wait_until(lambda: harness.work.calls.count("start s4 12") >= 2, "another attempt")
    harness.wait_for_running()
    harness.work.broken.clear()
    harness.wait_for_running(s4=12)


def test_a_failed_release_is_retried(harness: Harness) -> None:
    harness.shards.reject_releases = True
    harness.shards.set(s1=(5, True), s2=(5, False))
    wait_until(lambda: harness.worker.error is not None, "a rejected release")
    harness.shards.reject_releases = False
    wait_until(lambda: "s1" not in harness.shards.held, "the release")
    harness.wait_for_running(s2=5)


def test_a_callback_may_stop_the_worker() -> None:
    shards = Shards()
    shards.set(s1=(5, False), s2=(5, False))
    both_start = threading.Barrier(2)
    with ScriptedServer(shards) as node:
        lease = FakeLease()
        lease.incarnation = None
        harness = Harness(node, shards, lease)

        def stop_once() -> None:
            if both_start.wait(20) == 0:
                harness.worker.stop()

        harness.work.on_start = stop_once
        lease.incarnation = 7
        wait_until(lambda: len(harness.work.calls) == 4, "the stop of both shards")
        harness.wait_for_running()
    assert sorted(harness.work.calls) == ["start s1 5", "start s2 5", "stop s1", "stop s2"]


def test_no_shard_runs_after_the_stop(harness: Harness) -> None:
    harness.worker.stop()
    assert sorted(harness.work.calls[3:]) == ["stop s1", "stop s2", "stop s3"]
    harness.shards.set(s9=(30, False))
    for thread in harness.worker._threads:
        thread.join(20)
        assert not thread.is_alive()
    assert harness.worker.running == {}
    assert len(harness.work.calls) == 6
    assert harness.releases() == []


def test_a_released_shard_is_not_started_again_under_the_same_fencing_token(
    harness: Harness,
) -> None:
    """The cluster cancels the revocation of shard s1 while the worker is releasing it. The release
    may still take effect, so s1 must not restart."""
    harness.shards.reject_releases = True
    harness.shards.set(s1=(5, True), s2=(5, False), s3=(6, False))
    wait_until(lambda: bool(harness.releases()), "a release")
    harness.shards.set(s1=(5, False), s2=(5, False), s3=(6, False))
    before = len(harness.releases())
    wait_until(lambda: len(harness.releases()) > before + 1, "further releases")
    harness.wait_for_running(s2=5, s3=6)
    assert harness.work.calls[3:] == ["stop s1"]
    harness.shards.reject_releases = False
    wait_until(lambda: "s1" not in harness.shards.held, "the release")
    harness.shards.set(s1=(15, False), s2=(5, False), s3=(6, False))
    harness.wait_for_running(s1=15, s2=5, s3=6)


def test_a_large_release_is_split_into_several_calls() -> None:
    shards = Shards()
    shards.set(**{f"s{number}": (5, True) for number in range(10_001)})
    with ScriptedServer(shards) as node:
        # The timeout is long so that the worker does not time out and retry the large release.
        harness = Harness(node, shards, FakeLease(), timeout=20.0)
        wait_until(lambda: not shards.held, "the releases")
        harness.worker.stop()
        assert [len(release) for release in harness.releases()] == [10_000, 1]
        assert harness.worker.error is None


def test_a_failing_release_does_not_delay_starts(harness: Harness) -> None:
    harness.shards.reject_releases = True
    harness.shards.set(s1=(5, True), s2=(5, False), s3=(6, False), s4=(12, False))
    harness.wait_for_running(s2=5, s3=6, s4=12)
    wait_until(lambda: harness.worker.error is not None, "a rejected release")
    harness.shards.reject_releases = False
    wait_until(lambda: "s1" not in harness.shards.held, "the release")


def test_a_release_that_times_out_for_one_shard_is_retried_for_it(harness: Harness) -> None:
    harness.shards.timing_out.add("s1")
    harness.shards.set(s1=(5, True), s2=(5, True), s3=(6, False), s4=(12, False))
    harness.wait_for_running(s3=6, s4=12)
    again = [{"shard": "s1", "fencing_token": 5}]
    wait_until(lambda: again in harness.releases(), "the second release, of the remaining shard")
    wait_until(lambda: harness.worker.error is not None, "the reason")
    error = harness.worker.error
    assert error is not None and (error.code, "s1" in error.detail) == ("timeout", True)
    harness.shards.timing_out.clear()
    wait_until(lambda: "s1" not in harness.shards.held, "the release")
    wait_until(lambda: harness.worker.error is None, "a successful round")


def test_a_failed_stop_after_the_end_of_the_lease_is_retried_with_backoff(
    harness: Harness, caplog: pytest.LogCaptureFixture
) -> None:
    harness.work.broken.add("stop s1")
    harness.lease.incarnation = None
    harness.wait_for_running(s1=5)
    wait_until(lambda: harness.work.calls.count("stop s1") >= 4, "the fourth attempt")
    at = [at for call, at in zip(harness.work.calls, harness.work.called_at) if call == "stop s1"]
    # The three pauses between the four attempts are at least 0.2 s, 0.4 s and 0.8 s.
    assert at[3] - at[0] >= 1.4
    [raised] = [record for record in caplog.records if record.exc_info]
    assert "stop of shard s1 failed" in raised.getMessage()
    warned = [record for record in caplog.records if record.levelno == logging.WARNING]
    assert len(warned) == 1, "the end of the lease is logged once"
    harness.work.broken.clear()
    harness.wait_for_running()


def test_a_start_that_hangs_does_not_delay_the_stop_of_other_shards(harness: Harness) -> None:
    goes_on = threading.Event()

    def hang() -> None:
        goes_on.wait(30)

    harness.work.on_start = hang
    harness.shards.set(**harness.shards.held, s4=(12, False))
    wait_until(lambda: "start s4 12" in harness.work.calls, "the start")
    harness.lease.incarnation = None
    wait_until(lambda: len(harness.work.calls) >= 7, "three stops")
    assert sorted(harness.work.calls[4:]) == ["stop s1", "stop s2", "stop s3"]
    goes_on.set()
    wait_until(lambda: harness.work.calls[7:] == ["stop s4"], "its own stop")


def test_each_type_of_exception_is_logged_once(
    harness: Harness, caplog: pytest.LogCaptureFixture
) -> None:
    harness.work.broken.add("start s4 12")
    harness.shards.set(s4=(12, False))
    wait_until(lambda: harness.work.calls.count("start s4 12") >= 2, "another attempt")

    def fail() -> None:
        raise KeyError("another type")

    def logged_types() -> List[Any]:
        return [record.exc_info[0] for record in caplog.records if record.exc_info]

    harness.work.on_start = fail
    harness.work.broken.clear()
    wait_until(lambda: KeyError in logged_types(), "the other type")
    assert logged_types() == [RuntimeError, KeyError]
    harness.work.on_start = lambda: None
    harness.wait_for_running(s4=12)


def test_an_outdated_view_of_the_same_incarnation_is_ignored(harness: Harness) -> None:
    harness.shards.set(s2=(5, False))
    harness.wait_for_running(s2=5)
    calls = len(harness.work.calls)
    polls = len(harness.node.requests)
    with harness.shards.changed:
        harness.shards.revision = 3
        harness.shards.held = {"s1": (2, False), "s2": (5, True)}
        harness.shards.changed.notify_all()
    wait_until(lambda: len(harness.node.requests) >= polls + 3, "more polls")
    assert (harness.work.calls[calls:], harness.releases()) == ([], [])
    with harness.shards.changed:
        harness.shards.revision = 50
    harness.shards.set(s2=(5, False), s5=(49, False))
    harness.wait_for_running(s2=5, s5=49)
    # After the worker has registered again (a new incarnation), it must accept the first list of
    # shards even if that list's version (epoch) is lower than the last one.
    with harness.shards.changed:
        harness.shards.revision = 4
        harness.shards.held = {"s1": (4, False)}
        harness.lease.incarnation = 60
        harness.shards.changed.notify_all()
    harness.wait_for_running(s1=4)


def test_all_work_stops_when_the_shard_set_is_deleted(harness: Harness) -> None:
    harness.shards.deleted = True
    harness.shards.set(s1=(5, False))
    harness.wait_for_running()
    # The set is created again with new assignments.
    harness.shards.deleted = False
    harness.shards.set(s1=(40, False))
    harness.wait_for_running(s1=40)
