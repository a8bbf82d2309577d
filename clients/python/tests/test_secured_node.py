"""TLS and tokens on a real node."""

from __future__ import annotations

import socket
import subprocess
import sys
from pathlib import Path
from typing import Any, Iterator

import pytest

from roster_client import Client, InvalidRequest, Untrusted

from .secured_node import ROSTER, SecuredNode

pytestmark = pytest.mark.skipif(not ROSTER, reason="ROSTER_BINARY is not set")


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SecuredNode]:
    with SecuredNode(tmp_path_factory.mktemp("secured")) as node:
        yield node


CLOSED_WATCH = """
import eventlet
eventlet.monkey_patch()
import sys
from roster_client import Client
watch = Client(sys.argv[1], ca_file=sys.argv[2], token_file=sys.argv[3]).watch(apps=["pay"])
for event in watch:
    if event.event == "initial-state-end":
        eventlet.spawn(watch.close)
"""


def test_green_threads_can_close_a_watch(node: SecuredNode, tmp_path: Path) -> None:
    pytest.importorskip("eventlet", reason="eventlet is not installed")
    node.write_token(tmp_path / "token", "green", "read pay")
    arguments = [f"https://{node.endpoints[0]}", node.ca_file, str(tmp_path / "token")]
    subprocess.run([sys.executable, "-c", CLOSED_WATCH, *arguments], check=True, timeout=60)


def test_a_rejected_connection_says_what_to_change(
    node: SecuredNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    resolve = socket.getaddrinfo
    monkeypatch.setattr(socket, "getaddrinfo", lambda _, *more: resolve("127.0.0.1", *more))
    port = node.endpoints[0].rpartition(":")[2]
    # The timeout is so long that the test hangs if the client retries instead of failing at once.
    settings: Any = {"timeout": 3600}
    with pytest.raises(Untrusted, match="certificate is rejected: .*; set ca_file"):
        Client(f"https://127.0.0.1:{port}", **settings).session("1")
    with pytest.raises(Untrusted, match="set ca_file"):
        next(Client(f"https://127.0.0.1:{port}", **settings).watch())
    settings["ca_file"] = node.ca_file
    with pytest.raises(Untrusted, match="not valid for 'a.example'; connect to a name"):
        Client(f"https://a.example:{port}", **settings).session("1")
    with pytest.raises(InvalidRequest, match="requires TLS: use https://"):
        Client(f"127.0.0.1:{port}").session("1")
