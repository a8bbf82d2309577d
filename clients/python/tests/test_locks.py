"""Calls for locks and elections, against scripted nodes."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from typing import Any, Dict, List, Union

import pytest

from roster_client import (
    Cancellation,
    Client,
    Conflict,
    InvalidRequest,
    LockHeld,
    NotFound,
    Outcome,
    StaleFencingToken,
    Unavailable,
)
from roster_client.durations import parse_duration

from .scripted_server import (
    TIMEOUT_SECONDS,
    Drop,
    Reply,
    Request,
    ScriptedServer,
    problem,
    unexpected,
    wait_until,
)

ACQUIRED: Dict[str, Any] = {
    "name": "l/1",
    "fencing_token": 813,
    "mode": "exclusive",
    "revision": 813,
}


def client_of(*nodes: ScriptedServer, timeout: float = 10.0) -> Client:
    return Client([node.endpoint for node in nodes], timeout=timeout, shuffle_endpoints=False)


def drops(request: Request) -> Drop:
    return Drop()


def test_a_lock_request_has_the_owner_the_mode_and_the_wait() -> None:
    with ScriptedServer(lambda _: Reply({**ACQUIRED, "mode": "shared"})) as node:
        acquired = client_of(node).acquire_lock("l/1", "17", owner="me", shared=True)
    request = node.requests[0]
    assert (request.method, request.target) == ("POST", "/v1/locks/l%2F1/acquire")
    assert request.body == {"session": "17", "owner": "me", "mode": "shared", "wait": "0s"}
    assert (acquired.fencing_token, acquired.mode, acquired.revision) == (813, "shared", 813)


def test_a_lock_request_of_unknown_outcome_is_retried() -> None:
    with ScriptedServer(drops) as first, ScriptedServer(lambda _: Reply(ACQUIRED)) as second:
        assert client_of(first, second).acquire_lock("l", "17", owner="me").fencing_token == 813
    assert first.requests[0].body == second.requests[0].body


def test_an_interrupted_wait_continues_at_the_next_node_with_the_remaining_time() -> None:
    with ScriptedServer(drops) as first, ScriptedServer(lambda _: Reply(ACQUIRED)) as second:
        assert client_of(first, second).acquire_lock("l", "17", wait=60).fencing_token == 813
    waits = [parse_duration(node.requests[0].body["wait"]) for node in (first, second)]
    assert waits[0] <= 60
    assert 0 < waits[1] < waits[0]


@pytest.mark.parametrize("hangs", [False, True])
def test_a_silent_wait_stays_at_its_node_unless_that_hangs(
    hangs: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("roster_client.transport._SILENCE_SECONDS_MAX", 0.0)
    with ScriptedServer(unexpected) as first, ScriptedServer(lambda _: Reply(ACQUIRED)) as second:

        def script(request: Request) -> Reply:
            if hangs or request is first.requests[0]:
                first.wait_until_closed()
            return Reply(ACQUIRED)

        first.script = script
        client = client_of(first, second, timeout=4)
        assert client.acquire_lock("l", "17", wait=60).fencing_token == 813
    asked = [len(node.received("POST")) for node in (first, second)]
    assert asked == ([1, 1] if hangs else [2, 0])


def test_a_wait_that_fails_at_every_node_has_an_unknown_outcome() -> None:
    with ScriptedServer(drops) as first, ScriptedServer(drops) as second:
        with pytest.raises(Unavailable) as raised:
            client_of(first, second, timeout=0.3).acquire_lock("l", "17", wait=60)
    assert raised.value.outcome is Outcome.UNKNOWN


def test_a_wait_continues_if_an_interrupted_request_has_taken_the_owner_out_of_the_queue() -> None:
    replies: List[Union[Drop, Reply]] = [Drop(), problem(409, "lock-held"), Reply(ACQUIRED)]
    with ScriptedServer(lambda _: replies.pop(0)) as node:
        assert client_of(node).acquire_lock("l", "17", wait=60).fencing_token == 813
    assert len(node.requests) == 3
    # If no connection broke before, the client does not retry after `lock-held`: another thread may
    # have ended the wait on purpose.
    with ScriptedServer(lambda _: problem(409, "lock-held")) as node:
        with pytest.raises(LockHeld):
            client_of(node).acquire_lock("l", "17", wait=60)
    assert len(node.requests) == 1


def test_the_timeout_of_a_lock_request_includes_its_wait() -> None:
    with ScriptedServer(unexpected) as node:

        def slow(request: Request) -> Reply:
            node.closed.wait(0.6)
            return Reply(ACQUIRED)

        node.script = slow
        assert client_of(node, timeout=0.3).acquire_lock("l", "17", wait=5).fencing_token == 813


def test_held_locks_and_stale_fencing_tokens_have_errors_of_their_own() -> None:
    held, stale = problem(409, "lock-held"), problem(409, "stale-fencing-token")
    with ScriptedServer(lambda r: held if r.path.endswith("acquire") else stale) as node:
        client = client_of(node)
        with pytest.raises(LockHeld) as raised:
            client.acquire_lock("l", "17")
        with pytest.raises(StaleFencingToken):
            client.release_lock("l", 812)
        with pytest.raises(StaleFencingToken):
            client.leave_lock_queue("l", "17", "me")
        with pytest.raises(StaleFencingToken):
            client.resign("e", fencing_token=812)
    assert isinstance(raised.value, Conflict) and raised.value.outcome is Outcome.NONE


def test_retries_of_a_release_use_the_same_idempotency_key() -> None:
    with ScriptedServer(drops) as first, ScriptedServer(lambda _: Reply({"revision": 9})) as second:
        client_of(first, second).release_lock("l", 813, session="17", owner="")
    keys = {node.requests[0].headers["idempotency-key"] for node in (first, second)}
    assert len(keys) == 1
    assert second.requests[0].body == {"fencing_token": 813, "session": "17", "owner": ""}


def test_breaking_a_lock_is_retried_only_with_a_fencing_token() -> None:
    with ScriptedServer(drops) as first, ScriptedServer(unexpected) as second:
        with pytest.raises(Unavailable, match="may have taken effect"):
            client_of(first, second).break_lock("l")
        with pytest.raises(Unavailable, match="may have taken effect"):
            client_of(first, second).step_down("e")
        assert (len(first.requests), len(second.requests)) == (2, 0)
    with (
        ScriptedServer(drops) as first,
        ScriptedServer(lambda _: Reply({"revision": 9, "broken": []})) as second,
    ):
        client_of(first, second).break_lock("l", fencing_token=813)
    assert second.requests[0].target == "/v1/locks/l?fencing_token=813"


def test_locks_and_elections_can_be_listed_and_read() -> None:
    holder = {"owner": "me", "session": "17", "fencing_token": 813, "mode": "exclusive"}
    lock = {"name": "l", "holders": [holder], "waiting": 2, "revision": 813}
    election = {
        "name": "e",
        "leader": "17",
        "value": "10.0.0.1:80",
        "fencing_token": 814,
        "candidates": [{"session": "18", "value": "b"}],
        "waiting": 1,
        "revision": 815,
    }

    def script(request: Request) -> Reply:
        if request.path == "/v1/locks":
            more = "c" if request.one("cursor") is None else None
            return Reply({"locks": [lock], "next_cursor": more, "revision": 9})
        if request.path == "/v1/elections":
            return Reply({"elections": [election], "next_cursor": None, "revision": 9})
        if request.path.endswith("/check"):
            return Reply({"holds": request.one("fencing_token") == "813", "revision": 9})
        return Reply(lock if "locks" in request.path else election)

    with ScriptedServer(script) as node:
        client = client_of(node)
        assert [one.waiting for one in client.list_locks()] == [2, 2]
        assert client.get_lock("l", index=3, wait=1).holders[0].owner == "me"
        view = client.get_election("e")
        assert (view.leader, view.value, view.fencing_token) == ("17", "10.0.0.1:80", 814)
        assert client.list_elections()[0].candidates[0].session == "18"
        assert client.check_lock("l", 813, session="17", owner="")
        assert not client.check_election("e", 812)
    assert node.requests[2].target == "/v1/locks/l?index=3&wait=1s"
    assert node.requests[-2].target == "/v1/locks/l/check?fencing_token=813&session=17&owner="


def test_a_campaign_returns_whether_the_candidate_leads() -> None:
    responses = [
        {"name": "e", "leader": False, "fencing_token": None, "revision": 9},
        {"name": "e", "leader": True, "fencing_token": 813, "revision": 813},
    ]
    with ScriptedServer(lambda _: Reply(responses.pop(0))) as node:
        client = client_of(node)
        waiting = client.campaign("e", "17", value="here")
        leading = client.campaign("e", "17", value="here", wait=2)
    assert (waiting.leader, waiting.fencing_token) == (False, None)
    assert (leading.leader, leading.fencing_token) == (True, 813)
    assert node.requests[1].body == {"session": "17", "value": "here", "wait": "2s"}


def test_an_invalid_name_of_a_lock_is_not_sent() -> None:
    with ScriptedServer(unexpected) as node:
        for name in ("", ".", ".."):
            with pytest.raises(InvalidRequest):
                client_of(node).acquire_lock(name, "17")


def test_a_lock_request_fails_if_its_session_has_ended() -> None:
    with ScriptedServer(lambda _: problem(404, "unknown-session")) as node:
        with pytest.raises(NotFound) as raised:
            client_of(node).acquire_lock("l", "17", wait=1)
    assert raised.value.code == "unknown-session"


def test_a_cancelled_wait_ends_immediately_without_a_retry() -> None:
    cancellation = Cancellation()
    with ScriptedServer(unexpected) as first, ScriptedServer(unexpected) as second:

        def waits(request: Request) -> Reply:
            if request.body["wait"] != "0s":
                first.wait_until_closed()
            return Reply(ACQUIRED)

        first.script = waits
        client = client_of(first, second)
        # This call leaves an idle connection in the pool. The cancellation below must not close it.
        client.acquire_lock("l", "17")
        with ThreadPoolExecutor(1) as pool:
            acquired = pool.submit(
                client.acquire_lock, "l", "17", wait=600, cancellation=cancellation
            )
            wait_until(lambda: len(first.requests) == 2, "the request")
            cancellation.cancel()
            with pytest.raises(Unavailable, match="cancelled") as raised:
                acquired.result(timeout=TIMEOUT_SECONDS)
        assert raised.value.outcome is Outcome.UNKNOWN
        assert second.requests == []
        # A call that is cancelled before it starts sends nothing.
        with pytest.raises(Unavailable, match="cancelled"):
            client.acquire_lock("l", "17", cancellation=cancellation)
        assert (len(first.requests), len(second.requests)) == (2, 0)


def test_a_cancellation_does_not_close_the_connections_of_other_calls() -> None:
    with ScriptedServer(lambda _: Reply(ACQUIRED)) as node:
        client, cancellation = client_of(node), Cancellation()
        client.acquire_lock("l", "17")
        assert client.acquire_lock("l", "17", cancellation=cancellation).fencing_token == 813
        cancellation.cancel()
        assert client.acquire_lock("l", "17").fencing_token == 813
