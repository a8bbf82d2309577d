"""Starting, stopping and releasing the shards of a worker."""

from __future__ import annotations

import logging
import threading
import time
from typing import Any, Callable, Dict, Iterator, List, Optional, Set, Tuple, Union

import pytest

from roster_client import Client, InvalidRequest, ShardWorker, shard_worker

from .scripted_server import Reply, Request, ScriptedServer, Stream, problem, wait_until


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
        # Shards that are being handed over, each with its fencing token and the kind of handover.
        self.incoming: Dict[str, Tuple[int, str]] = {}
        self.events: List[Dict[str, Any]] = []
        # Watches cannot resume before this revision.
        self.compacted = 0
        # The number of shards, if the set routes keys.
        self.key_shards: Optional[int] = None
        self._published: Dict[Tuple[str, str], Dict[str, Any]] = {}

    def set(self, **held: Tuple[int, bool]) -> None:
        """Sets the shards, each with its fencing token and whether it is being revoked."""
        with self.changed:
            self.held = dict(held)
            self.incoming = {shard: it for shard, it in self.incoming.items() if shard not in held}
            self._publish()

    def hand_over(self, **incoming: Tuple[int, str]) -> None:
        with self.changed:
            self.incoming = dict(incoming)
            self._publish()

    def emit(self, *events: Dict[str, Any]) -> None:
        """Sends the events to all watches, as one revision."""
        with self.changed:
            self.revision += 1
            for event in events:
                more = event is not events[-1]
                self.events.append({**event, "revision": self.revision, "more": more})
            self.changed.notify_all()

    def compact(self) -> None:
        """Ends all watches with the news that the changes up to a new revision are compacted."""
        with self.changed:
            self.revision += 1
            self.compacted = self.revision
            self.changed.notify_all()

    def _assignments(self) -> Dict[Tuple[str, str], Dict[str, Any]]:
        """Returns the assignments by the kind of their events and by shard."""
        assignments: Dict[Tuple[str, str], Dict[str, Any]] = {}
        for shard, (fencing_token, revoking) in self.held.items():
            value = {"shard": shard, "fencing_token": fencing_token, "revoking": revoking}
            assignments["worker", shard] = {**value, "key_shards": self.key_shards}
        for shard, (fencing_token, handover) in self.incoming.items():
            value = {"shard": shard, "fencing_token": fencing_token, "revoking": False}
            assignments["handover", shard] = {**value, "handover": handover}
        return assignments

    def _publish(self) -> None:
        before, now = self._published, self._assignments()
        self._published = now
        ended = [assignment_event(*key, None) for key in before if key not in now]
        put = [assignment_event(*key, it) for key, it in now.items() if before.get(key) != it]
        self.emit(*ended, *put)

    def __call__(self, request: Request) -> Union[Reply, Stream]:
        with self.changed:
            if request.path == "/v1/watch":
                return Stream(self._lines(int(request.query["from"][0])))
            if self.deleted:
                return problem(404, "unknown-shard-set")
            if request.path.endswith("/release"):
                return self._release(request)
            if request.path.endswith("/ready"):
                return Reply({"results": [{"shard": it["shard"]} for it in request.body["shards"]]})
            if request.path.endswith("/costs"):
                return Reply({"reported": len(request.body["costs"])})
            if request.path.endswith("/transports"):
                return Reply({"workers": "fetchers"})
            return self._view()

    def _view(self) -> Reply:
        assignments = self._assignments()
        view = {
            "epoch": self.revision,
            "worker": "w1",
            "shards": [assignments["worker", shard] for shard in self.held],
            "incoming": [assignments["handover", shard] for shard in self.incoming],
        }
        return Reply(view, headers={"roster-revision": str(self.revision)})

    def _lines(self, position: int) -> Iterator[Dict[str, Any]]:
        while True:
            with self.changed:
                if self.revision == position:
                    self.changed.wait(1)
                if position < self.compacted:
                    break
                events = [event for event in self.events if event["revision"] > position]
                position = self.revision
            yield from events
            yield {"event": "bookmark", "revision": position}
        yield {"event": "compacted", "revision": position}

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
        self._publish()
        return Reply({"results": results, "revision": self.revision})


def assignment_event(kind: str, shard: str, value: Optional[Dict[str, Any]]) -> Dict[str, Any]:
    action = "delete" if value is None else "put"
    return {"event": action, "kind": kind, "set": "transports", "shard": shard, "value": value}


class Work:
    """Records the calls of the callbacks, which can be made to fail."""

    def __init__(self) -> None:
        self.calls: List[str] = []
        self.called_at: List[float] = []
        self.broken: Set[str] = set()
        self.on_start: Callable[[], None] = lambda: None

    def prepare(self, shard: str, fencing_token: int) -> None:
        self._record(f"prepare {shard} {fencing_token}")

    def discard(self, shard: str) -> None:
        self._record(f"discard {shard}")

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
        self,
        node: ScriptedServer,
        shards: Shards,
        lease: FakeLease,
        timeout: float = 0.2,
        prepares: bool = False,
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
            prepare=self.work.prepare if prepares else None,
            discard=self.work.discard if prepares else None,
            overlap=1.5,
        )

    def wait_for_running(self, **shards: int) -> None:
        wait_until(
            lambda: self.worker.running == shards, f"{shards} instead of {self.worker.running}"
        )

    def releases(self) -> List[Any]:
        return [request.body["shards"] for request in self.node.received("POST", "/release")]

    def reports(self, action: str) -> List[Any]:
        return [request.body for request in self.node.received("POST", f"/{action}")]

    def reads(self) -> int:
        return len(self.node.received("GET", "/workers/w1"))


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


@pytest.fixture
def preparing(monkeypatch: pytest.MonkeyPatch) -> Iterator[Harness]:
    """A worker without shards that has all callbacks, and makes only short pauses."""
    monkeypatch.setattr(shard_worker, "_ATTEMPT_PAUSE_SECONDS", 0.01)
    monkeypatch.setattr(shard_worker, "_REPORT_COSTS_SECONDS", 0.02)
    shards = Shards()
    with ScriptedServer(shards) as node:
        harness = Harness(node, shards, FakeLease(), timeout=20.0, prepares=True)
        wait_until(lambda: node.received("GET", "/v1/watch"), "the watch")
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
    def taken_over(request: Request) -> Union[Reply, Stream]:
        # Another process has registered with the worker's id, as incarnation 9.
        if request.one("incarnation") not in (None, "9"):
            return problem(409, "stale-incarnation", incarnation=9)
        return harness.shards(request)

    harness.node.script = taken_over
    reads = harness.reads()
    harness.shards.emit({"event": "delete", "kind": "instance"})
    harness.shards.set(s1=(13, False))
    harness.wait_for_running()
    wait_until(lambda: harness.reads() > reads + 1, "more reads")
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

    def slow(request: Request) -> Union[Reply, Stream]:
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


def test_a_start_that_fails_twice_is_retried(preparing: Harness) -> None:
    errors = [RuntimeError("first"), RuntimeError("second")]

    def fail_twice() -> None:
        if errors:
            raise errors.pop()

    preparing.work.on_start = fail_twice
    preparing.shards.set(s1=(12, False))
    preparing.wait_for_running(s1=12)
    assert preparing.work.calls == ["prepare s1 12", *["start s1 12"] * 3]
    assert preparing.releases() == []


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
    preparing: Harness, caplog: pytest.LogCaptureFixture
) -> None:
    errors = [RuntimeError("first"), RuntimeError("second"), KeyError("another type")]

    def fail() -> None:
        raise errors.pop(0)

    preparing.work.on_start = fail
    preparing.shards.set(s1=(12, False))
    wait_until(preparing.releases, "the last attempt")
    logged = [record.exc_info[0] for record in caplog.records if record.exc_info]
    assert logged == [RuntimeError, KeyError]


def test_an_outdated_view_of_the_same_incarnation_is_ignored(harness: Harness) -> None:
    harness.shards.set(s2=(5, False))
    harness.wait_for_running(s2=5)
    calls = len(harness.work.calls)
    reads = harness.reads()
    script = harness.node.script
    shards = [
        {"shard": "s1", "fencing_token": 2, "revoking": False},
        {"shard": "s2", "fencing_token": 5, "revoking": True},
    ]
    outdated = Reply({"epoch": 3, "worker": "w1", "shards": shards})
    harness.node.script = lambda it: outdated if it.path.endswith("/w1") else script(it)
    harness.shards.compact()
    wait_until(lambda: harness.reads() >= reads + 3, "more reads")
    assert (harness.work.calls[calls:], harness.releases()) == ([], [])
    harness.node.script = script
    harness.shards.set(s2=(5, False), s5=(49, False))
    harness.wait_for_running(s2=5, s5=49)
    # After the worker has registered again (a new incarnation), it must accept the first list of
    # shards even if that list's revision is lower than the last one.
    with harness.shards.changed:
        harness.shards.revision = harness.shards.compacted = 4
        harness.shards.events.clear()
        harness.shards.held = {"s1": (4, False)}
        harness.lease.incarnation = 60
        harness.shards.changed.notify_all()
    harness.wait_for_running(s1=4)


def test_all_work_stops_when_the_shard_set_is_deleted(harness: Harness) -> None:
    harness.shards.deleted = True
    harness.shards.compact()
    harness.wait_for_running()
    # The set is created again with new assignments.
    harness.shards.deleted = False
    harness.shards.set(s1=(40, False))
    harness.wait_for_running(s1=40)


def test_the_list_is_read_once_and_then_follows_a_watch(preparing: Harness) -> None:
    of_another_set = {"shard": "s9", "fencing_token": 11, "revoking": False}
    preparing.shards.emit({**assignment_event("worker", "s9", of_another_set), "set": "other"})
    preparing.shards.set(s1=(12, False))
    preparing.wait_for_running(s1=12)
    preparing.shards.set(s2=(13, False))
    preparing.wait_for_running(s2=13)
    assert preparing.reads() == 1
    query = preparing.node.received("GET", "/v1/watch")[0].query
    assert (query["app"], query["id"], query["from"]) == (["fetchers"], ["w1"], ["10"])
    assert "subscriber" in query and "kind" not in query


def test_the_list_is_read_again_after_a_compaction(harness: Harness) -> None:
    with harness.shards.changed:
        harness.shards.set(s1=(5, False), s4=(12, False))
        harness.shards.compact()
    harness.wait_for_running(s1=5, s4=12)
    assert "stop s1" not in harness.work.calls


def test_a_worker_leaves_a_node_that_falls_silent() -> None:
    shards = Shards()

    def freeze_in_watch(request: Request) -> Union[Reply, Stream]:
        return Stream([frozen.wait_until_closed]) if request.path == "/v1/watch" else shards(request)

    with ScriptedServer(freeze_in_watch) as frozen, ScriptedServer(shards) as sound:
        work = Work()
        client = Client([frozen.endpoint, sound.endpoint], shuffle_endpoints=False)
        worker = ShardWorker(
            client, "transports", "w1", start=work.start, stop=work.stop, lease=FakeLease()
        )
        wait_until(lambda: frozen.received("GET", "/v1/watch"), "the watch")
        shards.set(s1=(11, False))
        wait_until(lambda: worker.running == {"s1": 11}, "the change from the other node")
        worker.stop()


def test_an_incoming_shard_is_prepared_and_starts_only_when_it_is_held(preparing: Harness) -> None:
    preparing.shards.hand_over(s1=(11, "prepare"))
    wait_until(lambda: preparing.reports("ready"), "the report")
    assert preparing.work.calls == ["prepare s1 11"]
    preparing.shards.set(s1=(11, False))
    preparing.wait_for_running(s1=11)
    assert preparing.work.calls == ["prepare s1 11", "start s1 11"]
    assert preparing.reports("ready") == [{"shards": [{"shard": "s1", "fencing_token": 11}]}]


def test_a_shard_is_discarded_if_its_handover_is_cancelled(preparing: Harness) -> None:
    preparing.shards.hand_over(s1=(11, "prepare"))
    wait_until(lambda: preparing.reports("ready"), "the report")
    preparing.shards.hand_over()
    wait_until(lambda: preparing.work.calls == ["prepare s1 11", "discard s1"], "the discard")


def test_with_overlap_a_shard_starts_before_it_is_reported_ready(preparing: Harness) -> None:
    preparing.shards.hand_over(s1=(11, "overlap"))
    wait_until(lambda: preparing.reports("ready"), "the report")
    assert preparing.worker.running == {"s1": 11}
    assert preparing.reports("ready")[0]["delay"] == "1500ms"
    preparing.shards.set(s1=(11, False), s2=(12, False))
    preparing.wait_for_running(s1=11, s2=12)
    assert [it for it in preparing.work.calls if "s1" in it] == ["prepare s1 11", "start s1 11"]


@pytest.mark.parametrize("call", ["prepare s1 11", "start s1 11"])
def test_a_shard_is_released_with_the_error_after_three_failures(
    preparing: Harness, call: str
) -> None:
    preparing.work.broken.add(call)
    preparing.shards.set(s1=(11, False))
    wait_until(lambda: preparing.releases() and "discard s1" in preparing.work.calls, "the end")
    error = f"RuntimeError: cannot {call}"
    assert preparing.releases() == [[{"shard": "s1", "fencing_token": 11, "error": error}]]
    assert preparing.work.calls.count(call) == 3


def test_failed_work_is_not_released_before_it_has_stopped(preparing: Harness) -> None:
    preparing.shards.set(s1=(11, False))
    preparing.wait_for_running(s1=11)
    preparing.work.broken.add("stop s1")
    preparing.worker.fail("s1", "the disk is full")
    wait_until(lambda: preparing.work.calls.count("stop s1") > 3, "a fourth attempt")
    assert preparing.releases() == []
    preparing.work.broken.clear()
    wait_until(preparing.releases, "the release")
    assert preparing.releases()[0][0]["error"] == "the disk is full"


def test_an_older_node_gets_the_release_without_the_error(preparing: Harness) -> None:
    def older(request: Request) -> Union[Reply, Stream]:
        has_error = b'"error"' in request.raw_body
        return problem(400, "unknown-field") if has_error else preparing.shards(request)

    preparing.node.script = older
    preparing.shards.set(s1=(11, False))
    preparing.wait_for_running(s1=11)
    preparing.worker.fail("s1", OSError("the disk is full"))
    wait_until(lambda: not preparing.shards.held, "the release")
    assert preparing.releases()[1] == [{"shard": "s1", "fencing_token": 11}]


def test_the_latest_costs_of_held_shards_are_reported(preparing: Harness) -> None:
    preparing.shards.set(s1=(11, False), s2=(11, False))
    preparing.shards.hand_over(s3=(12, "overlap"))
    preparing.wait_for_running(s1=11, s2=11, s3=12)
    preparing.worker.set_cost("s3", 9)
    preparing.worker.set_cost("s1", 1)
    preparing.worker.set_cost("s1", 2.5)
    wait_until(lambda: {"costs": {"s1": 2.5}} in preparing.reports("costs"), "the report")


@pytest.mark.parametrize("cost", [-1, 1_000_001, float("nan"), float("inf")])
def test_an_invalid_cost_is_rejected(preparing: Harness, cost: float) -> None:
    with pytest.raises(InvalidRequest):
        preparing.worker.set_cost("s1", cost)
