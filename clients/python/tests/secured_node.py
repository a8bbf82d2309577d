"""A cluster of one real node with TLS and tokens. The environment variable ROSTER_BINARY is the
path of the ``roster`` executable."""

from __future__ import annotations

import hashlib
import http.client
import json
import os
import re
import secrets
import socket
import subprocess
import time
from pathlib import Path
from types import TracebackType
from typing import Any, List, Optional, Type

ROSTER = os.environ.get("ROSTER_BINARY", "")

TIMEOUT_SECONDS = 30.0


class SecuredNode:
    """A node that `roster dev --secure` runs. Tokens are managed through its admin socket."""

    def __init__(self, directory: Path) -> None:
        data = directory / "data"
        self.endpoints: List[str] = []
        self.ca_file = str(data / "certs" / "ca.crt")
        self._log = directory / "node.log"
        self._socket = data / "node-1" / "admin.sock"
        options = ["--secure", "--nodes=1", "--no-agent", "--api-port=0", "--log=warn"]
        with open(self._log, "wb") as log:
            self._process = subprocess.Popen(
                [ROSTER, "dev", *options, f"--data-dir={data}"], stdout=log, stderr=log
            )

    def __enter__(self) -> SecuredNode:
        # `roster dev` exits if the node does not become ready.
        while not self.endpoints:
            assert self._process.poll() is None, f"the node exited: {self._log.read_text()}"
            time.sleep(0.05)
            self.endpoints = re.findall(r"https://(\S+) +\(pid", self._log.read_text())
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
        # Write the file first: a client whose old secret is rejected rereads it immediately.
        file.write_text(f"{token}\n")
        digest = hashlib.sha256(token.encode()).hexdigest()
        status = self._call("PUT", f"/v1/tokens/{name}", {"grants": grants, "sha256": digest})
        assert status in (200, 201), status

    def revoke_token(self, name: str) -> None:
        assert self._call("DELETE", f"/v1/tokens/{name}") == 200

    def _call(self, method: str, path: str, body: Any = None) -> int:
        """Sends a request to the admin socket and returns the status of the response."""
        connection = http.client.HTTPConnection("localhost")
        connection.sock = socket.socket(socket.AF_UNIX)
        try:
            connection.sock.connect(str(self._socket))
            payload = None if body is None else json.dumps(body)
            connection.request(method, path, payload, {"content-type": "application/json"})
            return connection.getresponse().status
        finally:
            connection.close()
