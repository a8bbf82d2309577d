"""Heartbeats of a registration, and its lease."""

from __future__ import annotations

from dataclasses import replace
from typing import Any, Iterator, List

import pytest

from roster_client import (
    Client,
    Ended,
    KeepAlive,
    PreconditionFailed,
    Registration,
)
from roster_client import keep_alive as module

from .scripted_server import (
    REGISTERED,
    Drop,
    Reply,
    Request,
    ScriptedServer,
    problem,
    wait_until,
)

HERE = Registration(ip="10.0.0.1", port=8719, ttl=15)
RENEWED = {"ttl": "15s", "heartbeat_interval": "10ms", "revision": 8}


class Clock:
    """A clock for leases that only advances when a test sets it."""

    def __init__(self) -> None:
        self.now = 1_000.0

    def __call__(self) -> float:
        return self.now


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Iterator[Clock]:
    clock = Clock()
    monkeypatch.setattr(module, "lease_now", clock)
    yield clock


class App:
    """The fake node's responses to registrations, heartbeats and deregistrations. Tests replace
    them as needed."""

    def __init__(self, interval: str = "10ms") -> None:
        self.register: Any = Reply({**REGISTERED, "heartbeat_interval": interval}, 201)
        self.heartbeat: Any = Reply({**RENEWED, "heartbeat_interval": interval})
        self.delete: Any = Reply({})

    def __call__(self, request: Request) -> Any:
        if request.method == "DELETE":
            return self.delete
        if request.path == "/v1/whoami":
            # A node that rejects the token in heartbeats rejects it here, too.
            return self.heartbeat
        return self.heartbeat if request.path.endswith("/heartbeat") else self.register


def registrations(node: ScriptedServer) -> List[Request]:
    return node.received("PUT", "/instances/a")


def heartbeats(node: ScriptedServer) -> List[Request]:
    return node.received("PUT", "/instances/a/heartbeat")


def keep_alive(node: ScriptedServer, **options: Any) -> KeepAlive:
    return Client(node.endpoint, timeout=0.5).keep_alive("pay", "a", HERE, **options)


def test_heartbeats_name_the_registered_incarnation() -> None:
    with ScriptedServer(App()) as node:
        keep = keep_alive(node)
        wait_until(lambda: len(heartbeats(node)) >= 3, "the third heartbeat")
        assert keep.safe_incarnation() == 7
        keep.stop()
    assert all(request.one("incarnation") == "7" for request in heartbeats(node))
    assert len(registrations(node)) == 1
    assert (keep.ended, keep.is_safe()) == (Ended.STOPPED, False)


def test_a_lease_starts_when_the_registration_was_sent(clock: Clock) -> None:
    app = App(interval="1h")

    def slow(request: Request) -> Any:
        clock.now += 4
        return app(request)

    with ScriptedServer(slow) as node:
        keep = keep_alive(node, margin=1)
        assert keep.safe_for() == pytest.approx(15 - 1 - 4)
        clock.now += 9.9
        assert keep.is_safe()
        clock.now += 0.2
        assert not keep.is_safe()
        keep.stop()


def test_a_lease_starts_when_the_last_acknowledged_heartbeat_was_sent(clock: Clock) -> None:
    app = App()
    acknowledged: List[bool] = []

    def script(request: Request) -> Any:
        if request.path.endswith("/heartbeat"):
            if acknowledged:
                return Drop()
            # The response takes 6 seconds.
            clock.now += 6
            acknowledged.append(True)
        return app(request)

    with ScriptedServer(script) as node:
        sent_at = clock.now
        keep = keep_alive(node)
        wait_until(lambda: keep.error is not None, "a heartbeat without a response")
        # The client's lease ends a fifth of the TTL (3 of 15 s) early, as a safety margin.
        assert keep.safe_for() == pytest.approx(sent_at + 15 - 3 - clock.now)
        clock.now = sent_at + 12.1
        assert not keep.is_safe()
        node.script = app
        wait_until(keep.is_safe, "a lease that is safe again")
        keep.stop()


def test_a_process_takes_over_from_the_one_that_has_its_id() -> None:
    rejections = [problem(412, "instance-exists"), problem(412, "precondition-failed"), Drop()]
    revisions = iter((5, 6, 9))
    app = App()

    def script(request: Request) -> Any:
        if request.method == "GET":
            return Reply({"incarnation": 5, "revision": next(revisions)})
        if request.path.endswith("/instances/a") and rejections:
            return rejections.pop(0)
        return app(request)

    with ScriptedServer(script) as node:
        keep = keep_alive(node)
        keep.stop()
    sent = [
        (request.headers.get("if-none-match"), request.headers.get("if-match"))
        for request in registrations(node)
    ]
    # The node dropped the third registration without a response, so the fourth one is a retry.
    assert sent == [("*", None), (None, '"r5"'), (None, '"r6"'), (None, '"r6"')]
    takeovers = [request.one("takeover") for request in registrations(node)]
    assert takeovers == [None, "true", "true", "true"]


def test_a_process_does_not_take_over_if_that_is_not_wanted() -> None:
    app = App()
    app.register = problem(412, "instance-exists", incarnation=5)
    with ScriptedServer(app) as node:
        with pytest.raises(PreconditionFailed) as raised:
            keep_alive(node, if_absent=True)
        assert (raised.value.code, raised.value.incarnation) == ("instance-exists", 5)
    assert len(node.requests) == 1


def test_changes_by_others_survive_an_eviction() -> None:
    app = App()
    changed = {
        **HERE.body(),
        "incarnation": 7,
        "revision": 8,
        "weight": 5,
        "metadata": {"built": "later"},
        "payload": "AAE=",
    }
    reads: List[Any] = [Drop(), Reply({**changed, "incarnation": 6}), Reply(changed)]

    def script(request: Request) -> Any:
        if request.method == "GET":
            return reads.pop(0) if len(reads) > 1 else reads[0]
        return app(request)

    with ScriptedServer(script) as node:
        app.heartbeat = Reply({**RENEWED, "record_revision": 8})
        keep = keep_alive(node)
        wait_until(lambda: keep._record_revision == 8, "the changed record")
        app.heartbeat = problem(404, "unknown-instance")
        wait_until(lambda: len(registrations(node)) >= 2, "the second registration")
        keep.stop()
    expected = {**HERE.body(), "weight": 5, "metadata": {"built": "later"}, "payload": "AAE="}
    assert registrations(node)[1].body == expected


def test_an_evicted_instance_is_registered_again_if_its_id_is_free() -> None:
    app = App()
    with ScriptedServer(app) as node:
        keep = keep_alive(node)
        app.register = Reply({**REGISTERED, "incarnation": 9, "heartbeat_interval": "10ms"}, 201)
        app.heartbeat = problem(404, "unknown-instance")
        wait_until(lambda: len(registrations(node)) >= 2, "the second registration")
        app.heartbeat = Reply(RENEWED)
        wait_until(lambda: keep.safe_incarnation() == 9, "the next incarnation")
        keep.stop()
    for request in registrations(node)[:2]:
        assert (request.one("takeover"), request.headers["if-none-match"]) == (None, "*")


def test_an_evicted_instance_is_not_safe_before_it_is_registered_again(clock: Clock) -> None:
    app = App()
    with ScriptedServer(app) as node:
        keep = keep_alive(node)
        app.register = problem(503, "no-leader")
        app.heartbeat = problem(404, "unknown-instance")
        wait_until(lambda: not keep.is_safe(), "the end of the lease")
        assert keep.ended is None
        keep.stop()


def test_a_replaced_instance_stops_its_heartbeats_and_leaves_the_newer_one_alone() -> None:
    app = App()
    with ScriptedServer(app) as node:
        keep = keep_alive(node)
        app.heartbeat = problem(409, "stale-incarnation", incarnation=12)
        assert keep.wait_ended(20) is Ended.REPLACED
        assert not keep.is_safe()
        assert keep.error is not None and keep.error.incarnation == 12
        keep.leave()
    assert len(registrations(node)) == 1
    assert not node.received("DELETE"), "the newer incarnation must stay"


def test_an_evicted_instance_does_not_replace_another_one_of_the_same_id() -> None:
    app = App()
    with ScriptedServer(app) as node:
        keep = keep_alive(node)
        app.register = problem(412, "instance-exists")
        app.heartbeat = problem(404, "unknown-instance")
        assert keep.wait_ended(20) is Ended.REPLACED


def test_after_a_registration_of_unknown_outcome_an_existing_instance_may_expire_first(
    clock: Clock,
) -> None:
    app = App()
    with ScriptedServer(app) as node:
        keep = keep_alive(node)
        app.register = Drop()
        app.heartbeat = problem(404, "unknown-instance")
        wait_until(lambda: len(registrations(node)) >= 2, "a registration of unknown outcome")
        app.register = problem(412, "instance-exists")
        wait_until(lambda: len(registrations(node)) >= 5, "more attempts")
        assert (keep.ended, keep.is_safe()) == (None, False)
        clock.now += 2 * 15 + 10
        assert keep.wait_ended(20) is Ended.REPLACED


def test_heartbeats_end_after_a_rejection_but_not_while_nodes_cannot_serve() -> None:
    app = App()
    with ScriptedServer(app) as node:
        keep = keep_alive(node)
        app.heartbeat = problem(503, "no-leader")
        wait_until(lambda: keep.error is not None, "an error")
        assert keep.ended is None
        app.heartbeat = Reply(RENEWED)
        wait_until(lambda: keep.error is None, "a good heartbeat")
        app.heartbeat = problem(400, "invalid-parameter")
        assert keep.wait_ended(20) is Ended.REJECTED
        assert keep.error is not None and keep.error.code == "invalid-parameter"


@pytest.mark.parametrize("rejection", [problem(401, "unauthenticated"), problem(403, "forbidden")])
def test_heartbeats_continue_while_access_is_rejected(
    rejection: Reply, caplog: pytest.LogCaptureFixture
) -> None:
    app = App()
    with ScriptedServer(app) as node:
        keep = keep_alive(node)
        app.heartbeat = rejection
        # An attempt with a rejected token takes three requests.
        rejected = len(node.requests) + 9
        wait_until(lambda: len(node.requests) >= rejected, "three rejected attempts")
        assert keep.ended is None
        app.heartbeat = Reply(RENEWED)
        wait_until(lambda: keep.error is None, "a good heartbeat")
        keep.stop()
    assert caplog.text.count("rejected this client") == 1


def test_leaving_deregisters_only_the_own_incarnation() -> None:
    app = App(interval="1h")
    with ScriptedServer(app) as node:
        for rejected in (None, "unknown-instance", "stale-incarnation"):
            app.delete = problem(409, rejected) if rejected else Reply({})
            keep = keep_alive(node)
            keep.leave()
            assert not keep.is_safe()
    assert [request.one("incarnation") for request in node.received("DELETE")] == ["7"] * 3


def test_retry_after_is_obeyed_within_the_lease(clock: Clock) -> None:
    overloaded = problem(503, "overloaded")
    app = App()
    app.heartbeat = replace(overloaded, headers={**overloaded.headers, "retry-after": "3600"})
    with ScriptedServer(app) as node:
        keep = keep_alive(node)
        wait_until(lambda: keep.error is not None, "a rejection")
        assert keep._pause(clock.now) == pytest.approx(keep.safe_for() / 2)
        clock.now += 15
        assert keep.safe_for() <= 0
        # Even after the lease has run out, the pause is at most half of the TTL. That is 1.5
        # heartbeat intervals, since an interval is a third of the TTL.
        assert keep._pause(clock.now) <= keep.registered.heartbeat_interval * 1.5
        keep.stop()


def test_a_longer_interval_from_a_response_is_used() -> None:
    app = App()
    with ScriptedServer(app) as node:
        keep = keep_alive(node)
        wait_until(lambda: heartbeats(node), "a heartbeat")
        app.heartbeat = Reply({**RENEWED, "ttl": "2h", "heartbeat_interval": "40m"})
        wait_until(lambda: keep.safe_for() > 3_600, "a longer TTL")
        assert keep.registered.heartbeat_interval == 40 * 60
        wait_until(lambda: keep._schedule.interval == 40 * 60, "a longer pause")
        keep.stop()


def test_heartbeats_of_instances_that_start_together_are_spread(clock: Clock) -> None:
    hour = 3_600.0
    app = App()
    app.register = Reply({**REGISTERED, "ttl": "3h", "heartbeat_interval": "1h"}, 201)
    with ScriptedServer(app) as node:
        keep = keep_alive(node)
        first = [keep._pause(clock.now) for _ in range(200)]
        keep._schedule.succeeded(hour, 0.0)
        later = [keep._pause(clock.now) for _ in range(200)]
        keep.stop()
    assert min(first) < hour / 3 and max(first) > hour * 2 / 3
    assert hour * 0.9 <= min(later) < hour * 0.97 and hour * 1.03 < max(later) <= hour * 1.1


def test_a_response_in_flight_does_not_extend_the_lease_after_a_stop() -> None:
    app = App()
    with ScriptedServer(app) as node:

        def script(request: Request) -> Any:
            if request.path.endswith("/heartbeat"):
                wait_until(keep._stop.is_set, "the stop")
            return app(request)

        keep = keep_alive(node)
        node.script = script
        seen = len(heartbeats(node))
        wait_until(lambda: len(heartbeats(node)) > seen, "a heartbeat")
        keep.stop()
        assert not keep.is_safe()
