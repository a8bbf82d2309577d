"""A cluster of one real node with TLS and tokens. The environment variable ROSTER_BINARY is the
path of the ``roster`` executable."""

from __future__ import annotations

import hashlib
import http.client
import json
import os
import secrets
import socket
import subprocess
import time
from pathlib import Path
from types import TracebackType
from typing import Any, Optional, Type

ROSTER = os.environ.get("ROSTER_BINARY", "")

TIMEOUT_SECONDS = 30.0


class SecuredNode:
    """A node that `roster serve --certs` runs. Tokens are managed through its admin socket."""

    def __init__(self, folder: Path) -> None:
        certificates = folder / "certs"
        subprocess.run(
            [ROSTER, "cert", "create", certificates, "1=127.0.0.1"],
            check=True,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )
        api, peer = _free_address(), _free_address()
        self.endpoints = [api]
        self.ca_file = str(certificates / "ca.crt")
        self._log = folder / "node.log"
        self._socket = folder / "data" / "admin.sock"
        with open(self._log, "wb") as log:
            self._process = subprocess.Popen(
                [
                    *(ROSTER, "serve", "--node-id", "1", "--cluster", f"1={peer}"),
                    *("--listen", api, "--peer-listen", peer, "--log", "warn"),
                    *("--data-dir", folder / "data", "--certs", certificates / "1"),
                ],
                stdout=log,
                stderr=log,
            )

    def __enter__(self) -> SecuredNode:
        until = time.monotonic() + TIMEOUT_SECONDS
        while not self._is_ready():
            assert self._process.poll() is None, f"the node exited: {self._log.read_text()}"
            assert time.monotonic() < until, f"the node is not ready: {self._log.read_text()}"
            time.sleep(0.05)
        return self

    def __exit__(
        self,
        kind: Optional[Type[BaseException]],
        error: Optional[BaseException],
        trace: Optional[TracebackType],
    ) -> None:
        self._process.terminate()
        self._process.wait(TIMEOUT_SECONDS)

    def write_token(self, file: Path, name: str, *grants: str) -> None:
        """Creates a token with these grants and writes it to a file. If a token of this name
        exists, it gets a new secret, and its earlier secret becomes invalid."""
        token = f"rst_{name}_{secrets.token_urlsafe(32)}"
        # Write the file first: a client whose old secret is refused rereads it at once.
        file.write_text(f"{token}\n")
        digest = hashlib.sha256(token.encode()).hexdigest()
        status = self._call("PUT", f"/v1/tokens/{name}", {"grants": grants, "sha256": digest})
        assert status in (200, 201), status

    def revoke_token(self, name: str) -> None:
        assert self._call("DELETE", f"/v1/tokens/{name}") == 200

    def _is_ready(self) -> bool:
        try:
            return self._call("GET", "/readyz") == 200
        except OSError:
            return False

    def _call(self, method: str, path: str, body: Any = None) -> int:
        """Sends a request to the admin socket and returns the status of the response."""
        connection = http.client.HTTPConnection("localhost")
        connection.sock = socket.socket(socket.AF_UNIX)
        try:
            connection.sock.connect(str(self._socket))
            text = None if body is None else json.dumps(body)
            connection.request(method, path, text, {"content-type": "application/json"})
            return connection.getresponse().status
        finally:
            connection.close()


def _free_address() -> str:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return f"127.0.0.1:{probe.getsockname()[1]}"
