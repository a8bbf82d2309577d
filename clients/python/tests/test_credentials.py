"""Tests how clients send and replace tokens, report rejected tokens, and pick up a new CA."""

from __future__ import annotations

import ssl
import subprocess
from pathlib import Path
from typing import Any, Dict, List

import pytest

from roster_client import (
    Call,
    Client,
    Forbidden,
    InvalidRequest,
    OpenedSession,
    Outcome,
    Registered,
    Registration,
    Unavailable,
    Untrusted,
)
from roster_client.transport import ApiResponse

from .scripted_server import (
    TIMEOUT_SECONDS,
    Reply,
    Request,
    ScriptedServer,
    Stream,
    problem,
    unexpected,
)
from .secured_node import ROSTER

OLD, NEW = "rst_ci_" + "a" * 43, "rst_ci_" + "b" * 43

SESSION = {"session": "3", "instances": []}


class Node:
    """A request handler for :class:`ScriptedServer` that acts as a node with one valid token."""

    def __init__(self, valid: str) -> None:
        self.valid = valid

    def __call__(self, request: Request) -> Reply:
        if request.headers.get("authorization") != f"Bearer {self.valid}":
            return problem(401, "unauthenticated")
        return Reply(SESSION)


def plain(*nodes: ScriptedServer) -> List[str]:
    """Returns endpoints with an explicit ``http://``, so that a client with a token does not
    default to TLS."""
    return [f"http://{node.endpoint}" for node in nodes]


@pytest.fixture
def token_file(tmp_path: Path) -> Path:
    file = tmp_path / "token"
    file.write_text(f"{OLD}\n")
    return file


def test_every_call_carries_the_token(token_file: Path) -> None:
    with ScriptedServer(Node(OLD)) as node:
        for client in (
            Client(f"http://{node.endpoint}", token=OLD),
            Client(f"http://{node.endpoint}", token_file=str(token_file)),
        ):
            assert client.session("3") == SESSION
        assert len(node.requests) == 2
        with pytest.raises(Forbidden):
            Client(node.endpoint).session("3")
    assert "authorization" not in node.requests[-1].headers


def test_a_rejected_call_is_retried_once_if_the_file_has_another_token(
    token_file: Path, caplog: pytest.LogCaptureFixture
) -> None:
    accepts = Node(NEW)
    with ScriptedServer(accepts) as node, ScriptedServer(accepts) as other:
        client = Client(plain(node, other), token_file=str(token_file), shuffle_endpoints=False)
        token_file.write_text(NEW)
        assert client.session("3") == client.session("3") == SESSION
        assert (len(node.requests), len(other.requests)) == (3, 0)
        accepts.valid = OLD
        token_file.unlink()
        with pytest.raises(Forbidden):
            client.session("3")
        assert len(node.requests) == 4 and "No such file" in caplog.text
        token_file.write_text(OLD)
        assert client.session("3") == SESSION


def test_a_node_that_is_cut_off_does_not_overrule_a_rejection_then_or_later() -> None:
    def cut_off(request: Request) -> Reply:
        return problem(503, "no-leader") if request.path == "/v1/whoami" else Reply(SESSION)

    with ScriptedServer(Node(NEW)) as node, ScriptedServer(cut_off) as other:
        client = Client(plain(node, other), token=OLD, timeout=0.5, shuffle_endpoints=False)
        with pytest.raises(Forbidden):
            client.session("3")
        node.script = lambda _: problem(503, "not-ready")
        with pytest.raises(Unavailable):
            client.session("3")
    assert {request.path for request in other.requests} == {"/v1/whoami"}


def test_a_single_address_is_asked_again_in_case_other_nodes_are_behind_it() -> None:
    replies = [problem(401, "unauthenticated")] * 2 + [Reply({}), Reply(SESSION)]
    with ScriptedServer(lambda _: replies.pop(0)) as balancer:
        assert Client(plain(balancer), token=OLD).session("3") == SESSION
    assert len({request.connection for request in balancer.requests[:3]}) == 3


@pytest.mark.skipif(not ROSTER, reason="ROSTER_BINARY is not set")
def test_a_node_of_a_new_ca_is_trusted_as_soon_as_the_file_has_that_ca(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    for name in ("old", "new"):
        subprocess.run([ROSTER, "cert", "create", tmp_path / name, "1=127.0.0.1"], check=True)
    old, new = ((tmp_path / name / "ca.crt").read_text() for name in ("old", "new"))
    file = tmp_path / "ca.crt"
    file.write_text(old)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(tmp_path / "new" / "1" / "tls.crt", tmp_path / "new" / "1" / "tls.key")
    with ScriptedServer(lambda _: Reply(SESSION), tls=tls) as node:
        client = Client(f"https://{node.endpoint}", ca_file=str(file))
        with pytest.raises(Untrusted):
            client.session("3")
        file.unlink()
        with pytest.raises(Untrusted):
            client.session("3")
        assert "No such file" in caplog.text
        file.write_text(old + new)
        # The very first attempt must trust the new CA, so bypass the client's retries.
        response = client._transport.current().send(Call("GET", "/v1/sessions/3"), TIMEOUT_SECONDS)
        assert response.json() == client.session("3") == SESSION


def test_a_port_without_tls_is_reported() -> None:
    with ScriptedServer(unexpected) as node, pytest.raises(Untrusted, match="does not use TLS"):
        Client(f"https://{node.endpoint}").session("3")


def test_with_a_token_an_endpoint_without_a_scheme_uses_tls() -> None:
    with ScriptedServer(Node(OLD)) as node, pytest.raises(Untrusted, match="does not use TLS"):
        Client(node.endpoint, token=OLD).session("3")
    assert not node.requests


def test_a_host_name_in_the_common_name_alone_is_rejected(tmp_path: Path) -> None:
    certificate, key = tmp_path / "tls.crt", tmp_path / "tls.key"
    create = "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=localhost".split()
    subprocess.run([*create, "-out", certificate, "-keyout", key], check=True)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(certificate, key)
    with ScriptedServer(lambda _: Reply(SESSION), tls=tls) as node:
        endpoint = node.endpoint.replace("127.0.0.1", "https://localhost")
        with pytest.raises(Untrusted, match="Hostname mismatch"):
            Client(endpoint, ca_file=str(certificate)).session("3")


@pytest.mark.parametrize("trusted", ["root", "intermediate"])
def test_any_ca_of_the_chain_is_enough(tmp_path: Path, trusted: str) -> None:
    def create(name: str, issuer: str, *extensions: str) -> None:
        command = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes".split()
        command += ["-subj", f"/CN={name}", "-out", f"{name}.crt", "-keyout", f"{name}.key"]
        command += ["-CA", f"{issuer}.crt", "-CAkey", f"{issuer}.key"] if issuer else []
        command += [part for extension in extensions for part in ("-addext", extension)]
        subprocess.run(command, cwd=tmp_path, check=True)

    create("root", "")
    create("intermediate", "root")
    create("sibling", "root")
    create("node", "intermediate", "basicConstraints=CA:FALSE", "subjectAltName=IP:127.0.0.1")
    chain = tmp_path / "chain.crt"
    chain.write_text("".join((tmp_path / f"{n}.crt").read_text() for n in ("node", "intermediate")))
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(chain, tmp_path / "node.key")
    with ScriptedServer(lambda _: Reply(SESSION), tls=tls) as node:
        client = Client(node.endpoint, ca_file=str(tmp_path / f"{trusted}.crt"))
        assert client.session("3") == SESSION
        with pytest.raises(Untrusted):
            Client(node.endpoint, ca_file=str(tmp_path / "sibling.crt")).session("3")


def test_a_repr_does_not_show_the_secret_of_a_session() -> None:
    session = "3.secret"
    values = [
        OpenedSession(session, 30, 10),
        Registration("10.0.0.1", 1, session=session),
        Registered("pay", "a", 1, session, 30, 10, 1),
        Call("PUT", f"/v1/sessions/{session}", [("session", session)], session.encode()),
        ApiResponse(200, 1, session.encode(), "a:1"),
    ]
    assert "secret" not in repr(values)


@pytest.mark.parametrize(
    ("status", "code", "asked"), [(401, "unauthenticated", ["/v1/whoami"]), (403, "forbidden", [])]
)
def test_a_rejection_that_stands_says_what_to_do(status: int, code: str, asked: List[str]) -> None:
    with ScriptedServer(lambda _: problem(status, code)) as node:
        with ScriptedServer(node.script) as other, pytest.raises(Forbidden) as raised:
            Client(plain(node, other), token=OLD, shuffle_endpoints=False).open_session()
    error = raised.value
    assert (error.status, error.code, error.outcome) == (status, code, Outcome.NONE)
    for part in (node.endpoint, f"detail of {code}", "token_file"):
        assert part in str(error)
    assert len(node.requests) == 1
    assert [request.path for request in other.requests] == asked


def test_errors_do_not_show_the_token(tmp_path: Path) -> None:
    unusable = tmp_path / "token"
    unusable.write_bytes(f"{OLD} {OLD}\n\xff".encode("latin-1"))
    settings: List[Dict[str, Any]] = [
        {"endpoints": "a:1", "token": f"{OLD}\n{OLD}"},
        {"endpoints": "a:1", "token": OLD, "token_file": str(unusable)},
        {"endpoints": "a:1", "token_file": str(unusable)},
        {"endpoints": "a:1", "token_file": OLD},
        {"endpoints": f"https://{OLD}@a:1"},
        {"endpoints": f"https://a:1/?token={OLD}"},
    ]
    for wrong in settings:
        with pytest.raises(InvalidRequest, match="token") as raised:
            Client(**wrong)
        assert "aaa" not in f"{raised.value!r} {raised.value.__cause__!r}"


def test_invalid_settings_are_rejected(tmp_path: Path) -> None:
    missing = str(tmp_path / "missing")
    no_certificate = tmp_path / "ca.crt"
    no_certificate.write_text("hello")
    settings: Dict[str, Dict[str, Any]] = {
        f"cannot read token_file '{missing}': .*No such file": {"token_file": missing},
        "token_file .* does not contain a token": {"token_file": "/dev/null"},
        f"ca_file '{missing}': .*No such file": {"ca_file": missing},
        "cannot read the CA certificates": {"ca_file": str(no_certificate)},
        "all endpoints must begin with https://": {"endpoints": "https://a:1,b:1"},
        "ca_file requires TLS": {"endpoints": "http://a:1", "ca_file": "/x"},
    }
    for why, wrong in settings.items():
        with pytest.raises(InvalidRequest, match=why):
            Client(**{"endpoints": "https://a:1", **wrong})


CHANGE = {"event": "put", "kind": "instance", "app": "pay", "id": "a"}


def test_a_watch_resumes_once_with_the_next_token(token_file: Path) -> None:
    tokens: List[str] = []

    def script(request: Request) -> Any:
        if request.path == "/v1/whoami":
            return Reply({})
        tokens.append(request.headers["authorization"][-1])
        revision = int(request.one("from") or 0) + 1
        # Send only a part of the next revision (`more` is true). The client must not deliver it,
        # because the rest never arrives.
        part = {**CHANGE, "revision": revision + 1, "more": True}
        lines = [{**CHANGE, "revision": revision}, part] if revision < 7 else []
        token_file.write_text(NEW)
        return Stream([*lines, {"event": "forbidden", "revision": revision + 1}])

    with ScriptedServer(script) as node, ScriptedServer(unexpected) as other:
        client = Client(plain(node, other), token_file=str(token_file), shuffle_endpoints=False)
        watch = client.watch(from_revision=4)
        assert [next(watch).revision, next(watch).revision] == [5, 6]
        with pytest.raises(Forbidden, match=f"{node.endpoint} .*token_file"):
            next(watch)
        assert watch.position == 6 and list(watch) == []
    assert [request.one("from") for request in node.received("GET", "/watch")] == ["4", "5", "6"]
    assert tokens == ["a", "b", "b"]
