"""Failover of calls from node to node, and their errors."""

from __future__ import annotations

from typing import Any, Dict, List, Type

import pytest

from roster_client import (
    ApiResponse,
    Call,
    Client,
    Compacted,
    Conflict,
    InvalidRequest,
    NotFound,
    Outcome,
    PreconditionFailed,
    Registration,
    RosterError,
    TooLarge,
    Unavailable,
    UnexpectedResponse,
    WorkerShard,
)
from roster_client.durations import format_duration, parse_duration
from roster_client.transport import Node, Transport

from .scripted_server import (
    REGISTERED,
    Drop,
    Reply,
    Request,
    ScriptedServer,
    closed_endpoint,
    problem,
    unexpected,
)

HERE = Registration(ip="10.0.0.1", port=8719)


def registers(request: Request) -> Reply:
    return Reply(REGISTERED, 201)


def drops(request: Request) -> Drop:
    return Drop()


def client_of(*nodes: Any, timeout: float = 10.0) -> Client:
    endpoints = [n if isinstance(n, str) else n.endpoint for n in nodes]
    return Client(endpoints, timeout=timeout, shuffle_endpoints=False)


def test_a_call_fails_over_if_a_connection_is_refused() -> None:
    with ScriptedServer(registers) as node:
        client = client_of(closed_endpoint(), node)
        registered = client.register("pay", "a", HERE, takeover=True)
    assert (registered.incarnation, registered.ttl, registered.heartbeat_interval) == (7, 15.0, 5.0)


def test_a_call_fails_over_if_a_node_cannot_serve_and_later_calls_stay_there() -> None:
    with (
        ScriptedServer(lambda _: problem(503, "no-leader")) as first,
        ScriptedServer(registers) as second,
    ):
        client = client_of(first, second)
        for _ in range(3):
            client.register("pay", "a", HERE, if_absent=True)
    assert (len(first.requests), len(second.requests)) == (1, 3)


def test_a_call_that_is_not_idempotent_is_not_retried_after_an_unknown_outcome() -> None:
    for more in ({"takeover": True}, {"if_absent": True}):
        with ScriptedServer(drops) as first, ScriptedServer(unexpected) as second:
            with pytest.raises(Unavailable, match="may have taken effect") as raised:
                client_of(first, second).register("pay", "a", HERE, **more)
        assert raised.value.outcome is Outcome.UNKNOWN
        assert (len(first.requests), len(second.requests)) == (1, 0)


def test_an_idempotent_call_is_retried_after_an_unknown_outcome() -> None:
    with ScriptedServer(drops) as first, ScriptedServer(registers) as second:
        client_of(first, second).register("pay", "a", HERE)
    assert (len(first.requests), len(second.requests)) == (1, 1)


def test_the_outcome_of_an_error_covers_earlier_attempts() -> None:
    gone = problem(404, "unknown-instance")
    with ScriptedServer(drops) as first, ScriptedServer(lambda _: gone) as second:
        with pytest.raises(NotFound) as raised:
            client_of(first, second).deregister("pay", "a")
    assert raised.value.outcome is Outcome.UNKNOWN


def test_retries_of_opening_a_session_use_the_same_idempotency_key() -> None:
    opened = {"session": "3", "ttl": "1m 30s", "heartbeat_interval": "500ms", "revision": 9}
    with ScriptedServer(drops) as first, ScriptedServer(lambda _: Reply(opened, 201)) as second:
        session = client_of(first, second).open_session(ttl=90, name="w")
    keys = {node.requests[0].headers["idempotency-key"] for node in (first, second)}
    assert len(keys) == 1
    assert second.requests[0].body == {"name": "w", "ttl": "90s"}
    assert (session.session, session.ttl, session.heartbeat_interval) == ("3", 90.0, 0.5)


def test_a_node_gets_its_share_of_the_timeout_and_a_single_address_three_attempts(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    given: List[float] = []

    def hangs(node: Node, call: Call, timeout: float) -> ApiResponse:
        given.append(timeout)
        raise Unavailable("no response", outcome=Outcome.UNKNOWN, retryable=True)

    monkeypatch.setattr(Node, "send", hangs)
    for nodes, idempotent, node_timeout in (
        (2, True, 5.0),
        (2, False, 10.0),
        (64, True, 2.0),
        (1, True, 2.0),
        (1, False, 10.0),
    ):
        transport = Transport(["a:1"] * nodes, 10.0)
        monkeypatch.setattr(transport, "leave", raising)
        with pytest.raises(LookupError):
            transport.send(Call("PUT", "/", idempotent=idempotent))
        assert given.pop() == node_timeout
        # A long poll extends the timeout per node by its wait time, but by at most 10 seconds.
        for wait, trusted in ((7.0, 7.0), (30.0, 10.0)):
            with pytest.raises(LookupError):
                transport.send(Call("GET", "/", idempotent=idempotent, wait=wait))
            assert given.pop() == node_timeout + trusted


def raising(failed: Node) -> Node:
    raise LookupError("left")


def test_if_no_node_can_serve_the_last_error_is_raised_with_outcome_none() -> None:
    with ScriptedServer(lambda _: problem(503, "no-leader", revision=12)) as node:
        with pytest.raises(Unavailable) as raised:
            client_of(node, closed_endpoint(), node, timeout=1.0).register("pay", "a", HERE)
    assert raised.value.outcome is Outcome.NONE
    assert raised.value.retryable
    assert len(node.requests) >= 2


@pytest.mark.parametrize(
    ("status", "kind"),
    [
        (400, InvalidRequest),
        (404, NotFound),
        (409, Conflict),
        (410, Compacted),
        (412, PreconditionFailed),
        (413, TooLarge),
        (500, Unavailable),
    ],
)
def test_the_http_status_selects_the_class_of_the_error(
    status: int, kind: Type[RosterError]
) -> None:
    response = problem(
        status,
        "some-code",
        outcome="unknown",
        revision=812,
        incarnation=640,
        restart_from=9,
        errors=[{"field": "ip"}, "odd"],
    )
    with (
        ScriptedServer(lambda _: response) as node,
        pytest.raises(kind, match="some-code") as raised,
    ):
        client_of(node).register("pay", "a", HERE)
    error = raised.value
    assert (error.status, error.code, error.detail) == (status, "some-code", "detail of some-code")
    assert (error.revision, error.incarnation, error.restart_from) == (812, 640, 9)
    assert error.outcome is Outcome.UNKNOWN
    assert error.fields == ({"field": "ip"},)


def test_an_error_without_a_problem_document_is_derived_from_the_http_status() -> None:
    def error_of(status: int, body: bytes) -> RosterError:
        with ScriptedServer(lambda _: Reply(body, status)) as node:
            with pytest.raises(RosterError) as raised:
                client_of(node, timeout=0.05).register("pay", "a", HERE, takeover=True)
        return raised.value

    bad_gateway = error_of(502, b"<html>")
    assert (bad_gateway.code, bad_gateway.outcome) == ("http-502", Outcome.UNKNOWN)
    assert (bad_gateway.retryable, bad_gateway.detail) == (True, "<html>")
    too_large = error_of(413, b"<html>")
    assert isinstance(too_large, TooLarge) and not too_large.retryable
    for status, outcome in ((400, Outcome.NONE), (404, Outcome.NONE), (501, Outcome.UNKNOWN)):
        other = error_of(status, b"<html>")
        assert isinstance(other, UnexpectedResponse)
        assert (other.code, other.outcome) == (f"http-{status}", outcome)


def test_a_call_fails_over_from_a_server_that_is_not_a_node() -> None:
    def script(request: Request) -> Reply:
        return Reply(REGISTERED)

    for status in (403, 404, 501):
        with (
            ScriptedServer(lambda _: Reply(b"<html>", status)) as other,
            ScriptedServer(script) as node,
        ):
            assert client_of(other, node).register("pay", "a", HERE).incarnation == 7
        assert len(other.requests) == 1


def test_an_invalid_response_raises_unexpected_response() -> None:
    for reply in (
        Reply(b"hello"),
        Reply([1]),
        Reply({**REGISTERED, "ttl": 15}),
        Reply({**REGISTERED, "ttl": "soon"}),
        Reply(None, 302, {"location": "http://127.0.0.1:1/"}),
    ):
        with ScriptedServer(lambda _: reply) as node:
            with pytest.raises(UnexpectedResponse, match="not respond like a Roster") as raised:
                client_of(node, timeout=0.05).register("pay", "a", HERE, takeover=True)
        assert raised.value.outcome is Outcome.UNKNOWN


def test_ids_and_keys_are_percent_encoded() -> None:
    owners = {"epoch": 42, "key": "k", "owners": []}
    with ScriptedServer(lambda _: Reply(owners)) as node:
        client_of(node).ring_owners("a/b c%应", b"\xff\x00+ &", replicas=2, epoch=42)
    [request] = node.requests
    assert request.path == "/v1/apps/a%2Fb%20c%25%E5%BA%94/ring/owners"
    assert "key=%FF%00%2B%20%26&" in request.target
    assert (request.one("replicas"), request.one("epoch")) == ("2", "42")


def test_an_invalid_request_is_not_sent() -> None:
    client = Client("127.0.0.1:1")
    for wrong in ("", ".", "..", "\ud800"):
        with pytest.raises(InvalidRequest):
            client.heartbeat("pay", wrong)
    with pytest.raises(InvalidRequest, match="must be a list of strings"):
        client.watch(apps="pay")
    with pytest.raises(InvalidRequest, match="not a valid duration"):
        client.open_session(ttl=float("inf"))
    with pytest.raises(InvalidRequest, match="as JSON"):
        client.put_shard_set("s", workers="w", apps=["*"], scaling={"min": float("nan")})


@pytest.mark.parametrize(
    "wrong",
    ["", " , ", "localhost", "ftp://a:1", "http://u@a:1", "a:b", ":7401", "a:1/v1", "a:99999"],
)
def test_an_invalid_address_is_rejected(wrong: str) -> None:
    with pytest.raises(InvalidRequest):
        Client(wrong)


def test_an_address_may_have_a_scheme() -> None:
    client = Client("127.0.0.1:7401, http://b:7402/,[::1]:80", shuffle_endpoints=False)
    names: List[str] = [node.name for node in client._transport.nodes]
    assert names == ["127.0.0.1:7401", "b:7402", "[::1]:80"]


def test_owners_of_many_keys_are_in_the_order_of_the_keys() -> None:
    response = {"epoch": 42, "results": [{"owners": ["f1", "f7"]}, {"owners": []}]}
    with ScriptedServer(lambda _: Reply(response)) as node:
        many = client_of(node).ring_owners_of("fetchers", ["k1", "k2"], replicas=2)
    assert (many.epoch, many.owners) == (42, (("f1", "f7"), ()))
    assert node.requests[0].body == {"keys": ["k1", "k2"], "replicas": 2}


def test_a_worker_view_has_the_revision_of_its_response() -> None:
    held = {"shard": "pay/a", "app": "pay", "instance": "a", "ip": "10.0.0.1", "port": 80}
    held.update(fencing_token=40, revoking=True, new=1)
    view = {"epoch": 42, "worker": "w1", "shards": [held]}
    for headers, revision in (({"roster-revision": "99"}, 99), ({}, 42)):
        with ScriptedServer(lambda _: Reply(view, headers=headers)) as node:
            response = client_of(node).worker_view("set", "w/1", index=7, wait=0.25)
        assert (response.epoch, response.revision, response.worker) == (42, revision, "w1")
        assert response.shards == (WorkerShard("pay/a", 40, True, "pay", "a", "10.0.0.1", 80),)
        assert node.requests[0].target == "/v1/shard-sets/set/workers/w%2F1?index=7&wait=250ms"


def test_the_timeout_of_a_long_poll_includes_its_wait(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    waits: List[float] = []

    def no_ring(node: Node, call: Call, timeout: float) -> ApiResponse:
        waits.append(call.wait)
        raise NotFound("no ring", code="no-ring")

    monkeypatch.setattr(Node, "send", no_ring)
    polls: List[Dict[str, Any]] = [{}, {"index": 5}, {"index": 5, "wait": 7.0}]
    for arguments in polls:
        with pytest.raises(NotFound):
            Client("a:1").ring("fetchers", **arguments)
    assert waits == [0.0, 30.0, 7.0]


def test_consecutive_long_polls_use_one_connection_and_later_ones_another(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    view = {"epoch": 42, "worker": "w1", "shards": []}
    with ScriptedServer(lambda _: Reply(view)) as node:
        client = client_of(node)
        for recent in (60.0, 60.0, 0.0):
            monkeypatch.setattr("roster_client.transport._RECENT_SECONDS", recent)
            client.worker_view("set", "w1", index=7, wait=1)
        first, second, third = (request.connection for request in node.requests)
    assert first == second != third


def test_a_list_contains_all_pages() -> None:
    def pages(request: Request) -> Reply:
        second = request.one("cursor") == "c1"
        return Reply(
            {"instances": [{"id": "b" if second else "a"}], "next_cursor": None if second else "c1"}
        )

    with ScriptedServer(pages) as node:
        listed = client_of(node).instances("pay", states=["up", "suspect"], filter="zone=a")
    assert [instance["id"] for instance in listed] == ["a", "b"]
    assert all(request.one("state") == "up,suspect" for request in node.requests)
    assert all(request.one("filter") == "zone=a" for request in node.requests)


def test_durations_use_the_format_of_the_api() -> None:
    expected = {"10s": 10.0, "500ms": 0.5, "1m 30s": 90.0, "1h2m3s4ms": 3723.004, "2days": 172800.0}
    for text, seconds in expected.items():
        assert parse_duration(text) == pytest.approx(seconds)
    for wrong in ("", "10", "s", "10 s x", "-1s", "1.5s", " "):
        with pytest.raises(ValueError):
            parse_duration(wrong)
    assert [format_duration(s) for s in (0, 90, 0.5, 1.25)] == ["0s", "90s", "500ms", "1250ms"]


def test_a_call_ends_at_its_timeout_even_if_some_nodes_were_not_asked() -> None:
    with ScriptedServer(unexpected) as node:

        def hangs(request: Request) -> Drop:
            node.wait_until_closed()
            return Drop()

        node.script = hangs
        client = Client([node.endpoint] * 40, timeout=0.6, node_timeout_min=0.2)
        with pytest.raises(Unavailable):
            client.session("3")
        assert len(node.requests) <= 4


@pytest.mark.parametrize("endpoint", ["a_b$%:1", "a b:1", "a%00:1"])
def test_an_endpoint_with_invalid_characters_is_rejected(endpoint: str) -> None:
    with pytest.raises(InvalidRequest, match="HOST:PORT"):
        Client(endpoint)
