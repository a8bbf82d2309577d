"""Parsing of coordination URLs, and connection errors."""

from __future__ import annotations

import contextlib
import socket
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any, Iterator, Optional

import pytest
from tooz import coordination

from roster_openstack.tooz_driver import RosterDriver
from roster_openstack.url import Settings

from ..cluster import ENDPOINT, needs_cluster


def settings(url: str, **options: Any) -> Settings:
    driver = coordination.get_coordinator(url, b"m", **options)
    assert isinstance(driver, RosterDriver)
    return driver._settings


def test_a_url_has_the_nodes_and_options() -> None:
    parsed = settings("roster://[::1]:7403,host1:7401,host2/?timeout=7.5&namespace=cloud/")
    assert parsed.endpoints == ("[::1]:7403", "host1:7401", "host2:7400")
    assert (parsed.timeout, parsed.namespace, parsed.token_file) == (7.5, "cloud/", None)


def test_the_nodes_are_shuffled_unless_an_option_keeps_their_order() -> None:
    assert settings("roster://a,b").shuffle_endpoints
    assert not settings("roster://a,b/?shuffle_endpoints=false").shuffle_endpoints


def test_options_of_the_caller_override_those_of_the_url() -> None:
    assert settings("roster://a:1/?timeout=7&timeout=8").timeout == 8
    assert settings("roster://a:1/?timeout=7", timeout=9).timeout == 9
    assert settings("roster://a:1").timeout == 15


def test_an_option_enables_tls() -> None:
    assert settings("roster://a,b:1/?tls=true").endpoints == ("https://a:7400", "https://b:1")
    assert settings("roster://a/?tls=false").endpoints == ("a:7400",)


def test_a_token_enables_tls_unless_the_url_disables_it(tmp_path: Path) -> None:
    file = tmp_path / "token"
    file.write_text("rst_ci_secret")
    assert settings(f"roster://a/?token_file={file}").endpoints == ("https://a:7400",)
    assert settings(f"roster://a/?token_file={file}&tls=false").endpoints == ("http://a:7400",)


def test_a_token_in_the_url_is_rejected_and_not_shown(tmp_path: Path) -> None:
    for url in ("roster://a/?token=rst_ci_secret", "roster://rst_ci_secret@a"):
        with pytest.raises(coordination.ToozConnectionError) as raised:
            coordination.get_coordinator(url, b"m")
        assert "secret" not in str(raised.value)
    file = tmp_path / "token"
    file.write_text("rst_ci_secret")
    assert settings(f"roster://a/?token_file={file}").token_file == str(file)


@pytest.mark.parametrize(
    ("url", "why"),
    [
        ("roster://", "has no host"),
        ("roster://,/", "has no host"),
        ("roster://a:b", "'a:b' is not HOST:PORT"),
        ("roster://a:", "'a:' is not HOST:PORT"),
        ("roster://a:0", "'a:0' is not HOST:PORT"),
        ("roster://a:99999", "'a:99999' is not HOST:PORT"),
        ("roster://a_b$%:1", "is not HOST:PORT"),
        (
            "roster://" + ",".join(f"a{n}:1" for n in range(69)),
            "69 endpoints; the number must be 1 to 64",
        ),
        ("roster://user@a:1", "contains a user name"),
        ("roster://a:1/?namespace=\ud800", "must be printable and have at most 256 bytes"),
        ("roster://a:1/?timeout=soon", "timeout=soon must be a number of seconds"),
        ("roster://a:1/?timeout=0.5", "timeout=0.5 must be a number of seconds"),
        ("roster://a:1/?timeout=nan", "timeout=nan must be a number of seconds"),
        ("roster://a:1/?ca_file=/no/such/file", "ca_file '/no/such/file': .*No such file"),
        ("roster://a:1/?token_file=/no/such/file", "token_file '/no/such/file': .*No such file"),
        ("roster://a:1/?ssl=true", "ssl= is unknown and does not enable TLS"),
        ("roster://a:1/?ca=/ca.crt", "ca= is unknown and does not enable TLS"),
        ("roster://a:1/?tls=maybe", "tls=maybe must be true or false"),
        ("roster://a:1/?token=rst_ci_x", "token= is not allowed, .* use token_file="),
    ],
)
def test_an_invalid_url_raises_an_error_of_tooz(url: str, why: str) -> None:
    with pytest.raises(coordination.ToozConnectionError, match=why):
        coordination.get_coordinator(url, b"m")


def test_ignored_parts_of_a_url_are_logged(caplog: pytest.LogCaptureFixture) -> None:
    coordination.get_coordinator("roster://a:1/cloud-1?timout=3", b"m")
    assert "the path '/cloud-1'" in caplog.text
    assert "timout" in caplog.text


@pytest.mark.parametrize("host", [None, "no-such-host.invalid:7401"])
def test_a_start_without_a_cluster_fails_and_can_be_retried(
    host: Optional[str],
) -> None:
    # Nothing listens on this port, and no other process can take it.
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        endpoint = host or f"127.0.0.1:{bound.getsockname()[1]}"
        coordinator = coordination.get_coordinator(f"roster://{endpoint}", b"m")
        for _ in range(2):
            with pytest.raises(coordination.ToozConnectionError):
                coordinator.start()
            assert not coordinator.is_started


@pytest.mark.parametrize("host", ["a..b:1", "a" * 70 + ":1"])
def test_an_invalid_host_name_raises_a_connection_error(host: str) -> None:
    coordinator = coordination.get_coordinator(f"roster://{host}", b"m")
    with pytest.raises(coordination.ToozConnectionError):
        coordinator.start()


@pytest.mark.parametrize("status", [200, 302, 403, 404, 500, 501])
def test_a_server_that_is_not_a_node_raises_an_error_of_tooz(status: int) -> None:
    with another_server(status) as address:
        coordinator = coordination.get_coordinator(f"roster://{address}", b"m")
        with pytest.raises(coordination.ToozConnectionError, match="not respond like a Roster"):
            coordinator.start()


@needs_cluster
@pytest.mark.parametrize("status", [302, 403, 404, 501])
def test_a_start_fails_over_from_a_server_that_is_not_a_node(status: int) -> None:
    with another_server(status) as address:
        url = f"roster://{address},{ENDPOINT}/?shuffle_endpoints=false"
        coordinator = coordination.get_coordinator(url, b"m")
        coordinator.start()
        coordinator.stop()


@contextlib.contextmanager
def another_server(status: int) -> Iterator[str]:
    class Other(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            self.send_response(status)
            self.end_headers()
            self.wfile.write(b"<html>")

        def log_message(self, format: str, *args: Any) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Other) as server:
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        try:
            yield f"127.0.0.1:{server.server_address[1]}"
        finally:
            server.shutdown()


@pytest.mark.parametrize("what", ["join_group", "leave_group", "elected_as_leader"])
def test_unwatching_an_unknown_callback_raises_for_any_group_id(what: str) -> None:
    coordinator = coordination.get_coordinator("roster://a:1", b"m")
    with pytest.raises(coordination.WatchCallbackNotFound):
        getattr(coordinator, f"unwatch_{what}")(b"\xff", print)
