"""Starting, stopping and releasing the shards of a worker."""

from __future__ import annotations

import logging
import math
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
        self.refuse_releases = False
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
        if self.refuse_releases:
            return problem(503, "no-leader")
        results: List[Dict[str, Any]] = []
        if len(request.body["shards"]) > 10_000:
            return problem(413, "too-large")
        for item in request.body["shards"]:
            if item["shard"] in self.timing_out:
                results.append({"shard": item["shard"], "code": "timeout", "detail": "no answer"})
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


class Scene:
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
def scene() -> Iterator[Scene]:
    shards = Shards()
    shards.set(s1=(5, False), s2=(5, False), s3=(6, False))
    with ScriptedServer(shards) as node:
        scene = Scene(node, shards, FakeLease())
        scene.wait_for_running(s1=5, s2=5, s3=6)
        yield scene
        scene.work.broken.clear()
        scene.worker.stop()


def test_revoked_shards_are_stopped_and_then_released_in_one_call(scene: Scene) -> None:
    scene.shards.set(s1=(5, True), s2=(5, True), s3=(6, False), s4=(12, False))
    scene.wait_for_running(s3=6, s4=12)
    wait_until(lambda: scene.shards.held.keys() == {"s3", "s4"}, "the release")
    assert scene.releases() == [
        [{"shard": "s1", "fencing_token": 5}, {"shard": "s2", "fencing_token": 5}]
    ]
    assert scene.work.calls[3:] == ["stop s1", "stop s2", "start s4 12"]


def test_a_new_fencing_token_restarts_a_shard_and_kept_shards_are_left_alone(scene: Scene) -> None:
    scene.shards.set(s1=(13, False), s2=(5, False))
    scene.wait_for_running(s1=13, s2=5)
    assert sorted(scene.work.calls[3:]) == ["start s1 13", "stop s1", "stop s3"]
    assert scene.work.calls.index("stop s1") < scene.work.calls.index("start s1 13")


def test_all_work_stops_when_the_lease_ends_and_starts_again_with_the_next_one(
    scene: Scene,
) -> None:
    scene.lease.incarnation = None
    scene.wait_for_running()
    scene.lease.incarnation = 7
    scene.shards.set(s1=(5, False))
    scene.wait_for_running(s1=5)


def test_a_worker_whose_id_was_taken_over_stops_and_never_sees_the_shards_of_its_successor(
    scene: Scene,
) -> None:
    def taken_over(request: Request) -> Reply:
        # The next process with this id has incarnation 9.
        if request.one("incarnation") not in (None, "9"):
            return problem(409, "stale-incarnation", incarnation=9)
        return scene.shards(request)

    scene.node.script = taken_over
    # End the poll in progress, which the earlier script still answers, with unchanged shards.
    scene.shards.set(**scene.shards.held)
    scene.wait_for_running()
    scene.shards.set(s1=(13, False))
    seen = len(scene.node.requests)
    wait_until(lambda: len(scene.node.requests) > seen + 1, "more polls")
    assert "start s1 13" not in scene.work.calls


def test_all_work_stops_before_that_of_the_next_incarnation_starts(scene: Scene) -> None:
    with scene.shards.changed:
        scene.lease.incarnation = 20
        scene.wait_for_running()
    scene.shards.set(s1=(21, False))
    scene.wait_for_running(s1=21)
    assert set(scene.work.calls[3:6]) == {"stop s1", "stop s2", "stop s3"}


def test_all_work_restarts_with_another_incarnation_even_if_the_lease_never_looked_unsafe() -> None:
    shards, lease = Shards(), FakeLease()
    # With this much time left, the worker checks its lease as rarely as possible.
    lease.left = 1_000.0
    held = {"s1": (5, False), "s2": (5, False)}
    shards.set(**held)
    with ScriptedServer(shards) as node:
        scene = Scene(node, shards, lease)
        scene.wait_for_running(s1=5, s2=5)
        lease.incarnation = 8

        def restarted() -> bool:
            shards.set(**held)
            return "stop s1" in scene.work.calls and scene.work.calls.count("start s1 5") == 2

        wait_until(restarted, "the work of the next incarnation")
        scene.worker.stop()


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
        scene = Scene(node, shards, lease)
        scene.wait_for_running(s2=9)
        scene.worker.stop()
    assert scene.work.calls == ["start s2 9", "stop s2"]


def test_a_shard_that_fails_to_stop_is_not_released_before_it_stops(scene: Scene) -> None:
    scene.work.broken.add("stop s1")
    scene.shards.set(s1=(5, True), s2=(5, True), s3=(6, False))
    wait_until(lambda: scene.work.calls.count("stop s1") >= 2, "another attempt")
    assert scene.releases() == [[{"shard": "s2", "fencing_token": 5}]]
    scene.work.broken.clear()
    scene.wait_for_running(s3=6)
    wait_until(
        lambda: scene.releases()[1:] == [[{"shard": "s1", "fencing_token": 5}]], "its release"
    )


def test_a_shard_that_fails_to_stop_at_the_end_is_reported(scene: Scene) -> None:
    scene.work.broken.add("stop s1")
    with pytest.raises(RuntimeError, match="s1"):
        scene.worker.stop()
    assert scene.worker.running == {"s1": 5}
    scene.work.broken.clear()
    scene.worker.stop()
    assert scene.worker.running == {}


def test_a_failed_start_is_retried(scene: Scene) -> None:
    scene.work.broken.add("start s4 12")
    scene.shards.set(s4=(12, False))
    wait_until(lambda: scene.work.calls.count("start s4 12") >= 2, "another attempt")
    assert scene.worker.running == {}
    scene.work.broken.clear()
    scene.wait_for_running(s4=12)


def test_a_failed_release_is_retried(scene: Scene) -> None:
    scene.shards.refuse_releases = True
    scene.shards.set(s1=(5, True), s2=(5, False))
    wait_until(lambda: scene.worker.error is not None, "a refused release")
    scene.shards.refuse_releases = False
    wait_until(lambda: "s1" not in scene.shards.held, "the release")
    scene.wait_for_running(s2=5)


def test_a_callback_may_stop_the_worker() -> None:
    shards = Shards()
    shards.set(s1=(5, False), s2=(5, False))
    with ScriptedServer(shards) as node:
        lease = FakeLease()
        lease.incarnation = None
        scene = Scene(node, shards, lease)
        scene.work.on_start = lambda: scene.worker.stop()
        lease.incarnation = 7
        wait_until(lambda: scene.work.calls[-1:] == ["stop s1"], "the stop")
        scene.worker._threads[0].join(20)
        assert scene.worker.running == {}
    assert scene.work.calls == ["start s1 5", "stop s1"]


def test_no_shard_runs_after_the_stop(scene: Scene) -> None:
    scene.worker.stop()
    assert sorted(scene.work.calls[3:]) == ["stop s1", "stop s2", "stop s3"]
    scene.shards.set(s9=(30, False))
    for thread in scene.worker._threads:
        thread.join(20)
        assert not thread.is_alive()
    assert scene.worker.running == {}
    assert len(scene.work.calls) == 6
    assert scene.releases() == []


def test_a_released_shard_is_not_started_again_under_the_same_fencing_token(scene: Scene) -> None:
    """The revocation is cancelled while the release is on its way. The release may still take
    effect."""
    scene.shards.refuse_releases = True
    scene.shards.set(s1=(5, True), s2=(5, False), s3=(6, False))
    wait_until(lambda: bool(scene.releases()), "a release")
    scene.shards.set(s1=(5, False), s2=(5, False), s3=(6, False))
    before = len(scene.releases())
    wait_until(lambda: len(scene.releases()) > before + 1, "further releases")
    scene.wait_for_running(s2=5, s3=6)
    assert scene.work.calls[3:] == ["stop s1"]
    scene.shards.refuse_releases = False
    wait_until(lambda: "s1" not in scene.shards.held, "the release")
    scene.shards.set(s1=(15, False), s2=(5, False), s3=(6, False))
    scene.wait_for_running(s1=15, s2=5, s3=6)


def test_a_large_release_is_split_into_several_calls() -> None:
    shards = Shards()
    shards.set(**{f"s{number}": (5, True) for number in range(10_001)})
    with ScriptedServer(shards) as node:
        # A large release takes time, and one that times out would be repeated.
        scene = Scene(node, shards, FakeLease(), timeout=20.0)
        wait_until(lambda: not shards.held, "the releases")
        scene.worker.stop()
        assert [len(release) for release in scene.releases()] == [10_000, 1]
        assert scene.worker.error is None


def test_a_failing_release_does_not_delay_starts(scene: Scene) -> None:
    scene.shards.refuse_releases = True
    scene.shards.set(s1=(5, True), s2=(5, False), s3=(6, False), s4=(12, False))
    scene.wait_for_running(s2=5, s3=6, s4=12)
    wait_until(lambda: scene.worker.error is not None, "a refused release")
    scene.shards.refuse_releases = False
    wait_until(lambda: "s1" not in scene.shards.held, "the release")


def test_a_release_that_times_out_for_one_shard_is_repeated_for_it(scene: Scene) -> None:
    scene.shards.timing_out.add("s1")
    scene.shards.set(s1=(5, True), s2=(5, True), s3=(6, False), s4=(12, False))
    scene.wait_for_running(s3=6, s4=12)
    again = [{"shard": "s1", "fencing_token": 5}]
    wait_until(lambda: again in scene.releases(), "the second release, of the remaining shard")
    wait_until(lambda: scene.worker.error is not None, "the reason")
    error = scene.worker.error
    assert error is not None and (error.code, "s1" in error.detail) == ("timeout", True)
    scene.shards.timing_out.clear()
    wait_until(lambda: "s1" not in scene.shards.held, "the release")
    wait_until(lambda: scene.worker.error is None, "a successful round")


def test_a_failed_stop_after_the_end_of_the_lease_is_retried_with_backoff(
    scene: Scene, caplog: pytest.LogCaptureFixture
) -> None:
    scene.work.broken.add("stop s1")
    scene.lease.incarnation = None
    scene.wait_for_running(s1=5)
    wait_until(lambda: scene.work.calls.count("stop s1") >= 4, "the fourth attempt")
    at = [at for call, at in zip(scene.work.calls, scene.work.called_at) if call == "stop s1"]
    # The three pauses between the four attempts are at least 0.2 s, 0.4 s and 0.8 s.
    assert at[3] - at[0] >= 1.4
    [raised] = [record for record in caplog.records if record.exc_info]
    assert "stop of shard s1 failed" in raised.getMessage()
    warned = [record for record in caplog.records if record.levelno == logging.WARNING]
    assert len(warned) == 1, "the end of the lease is logged once"
    scene.work.broken.clear()
    scene.wait_for_running()


def test_a_delayed_retry_does_not_delay_the_stop_of_other_shards(scene: Scene) -> None:
    """The failed ``stop`` of s1 waits for its retry. Meanwhile s9 appears, as if the worker had got
    a new lease and lost it again. s9 must be stopped without that wait."""
    scene.work.broken.add("stop s1")
    scene.lease.incarnation = None
    scene.wait_for_running(s1=5)
    with scene.worker._lock:
        failures = scene.worker._failures["s1"]
        failures.retry_stop_at = math.inf
        scene.worker._running["s9"] = 30
    wait_until(lambda: "stop s9" in scene.work.calls, "the stop of the newer shard")
    scene.work.broken.clear()
    scene.lease.incarnation = 7
    wait_until(lambda: failures.retry_stop_at == 0.0, "the end of the delay")
    scene.lease.incarnation = None
    scene.wait_for_running()


def test_each_type_of_exception_is_logged_once(
    scene: Scene, caplog: pytest.LogCaptureFixture
) -> None:
    scene.work.broken.add("start s4 12")
    scene.shards.set(s4=(12, False))
    wait_until(lambda: scene.work.calls.count("start s4 12") >= 2, "another attempt")

    def fail() -> None:
        raise KeyError("another type")

    def logged_types() -> List[Any]:
        return [record.exc_info[0] for record in caplog.records if record.exc_info]

    # Hold the worker's mutex, so that it calls no `start` between these two changes.
    with scene.worker._lock:
        scene.work.on_start = fail
        scene.work.broken.clear()
    wait_until(lambda: KeyError in logged_types(), "the other type")
    assert logged_types() == [RuntimeError, KeyError]
    scene.work.on_start = lambda: None
    scene.wait_for_running(s4=12)


def test_an_outdated_view_of_the_same_incarnation_is_ignored(scene: Scene) -> None:
    scene.shards.set(s2=(5, False))
    scene.wait_for_running(s2=5)
    calls = len(scene.work.calls)
    polls = len(scene.node.requests)
    with scene.shards.changed:
        scene.shards.revision = 3
        scene.shards.held = {"s1": (2, False), "s2": (5, True)}
        scene.shards.changed.notify_all()
    wait_until(lambda: len(scene.node.requests) >= polls + 3, "more polls")
    assert (scene.work.calls[calls:], scene.releases()) == ([], [])
    with scene.shards.changed:
        scene.shards.revision = 50
    scene.shards.set(s2=(5, False), s5=(49, False))
    scene.wait_for_running(s2=5, s5=49)
    # After the worker has registered again (a new incarnation), it must accept the first list of
    # shards even if that list's version (epoch) is lower than the last one.
    with scene.shards.changed:
        scene.shards.revision = 4
        scene.shards.held = {"s1": (4, False)}
        scene.lease.incarnation = 60
        scene.shards.changed.notify_all()
    scene.wait_for_running(s1=4)


def test_all_work_stops_when_the_shard_set_is_deleted(scene: Scene) -> None:
    scene.shards.deleted = True
    scene.shards.set(s1=(5, False))
    scene.wait_for_running()
    # The set is created again with new assignments.
    scene.shards.deleted = False
    scene.shards.set(s1=(40, False))
    scene.wait_for_running(s1=40)
